//! Stubs that replace the TLS modules when the `tls` feature is disabled, so that the rest of the
//! crate needs no feature checks.
//!
//! Certificates and TLS streams are uninhabited types here. Any operation that requires TLS fails.
//! It never falls back to an unencrypted connection.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use bytes::{Bytes, BytesMut};
use raftwright_log::{DataDir, NewIdentity};
use raftwright_protocol::Address;
use raftwright_protocol::credential::{Credential, has_key, incarnation_without_key};
use raftwright_protocol::report::stats::Stats;
use tokio::net::TcpStream;

use crate::net::foreign_peers::ForeignPeers;
use crate::net::transport::NewConnection;
use crate::security::local_users::{LocalAccess, is_local};
use crate::security::policy::{Purpose, Security, denied, new_connection};
use crate::security::secret::{KeyHash, Proof, Secret};
use crate::{Failure, FailureClass};

/// A server's certificates. They cannot be loaded without the `tls` feature.
#[derive(Debug)]
#[non_exhaustive]
pub enum ServerCertificates {}

/// A client's certificate. It cannot be loaded without the `tls` feature.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ClientCertificate {}

/// A server's peer certificates. They cannot be loaded without the `tls` feature.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum PeerCertificates {}

impl PeerCertificates {
    pub(crate) const fn is_optional(&self) -> bool {
        match *self {}
    }
}

#[derive(Debug)]
pub(crate) enum TlsStream {}

/// A placeholder, because data directories have no key without TLS.
#[derive(Debug)]
pub(crate) struct TlsKey;

fn needs_tls(what: &str) -> String {
    format!("{what} needs TLS, but raftwright was built without the feature `tls`")
}

impl Security {
    /// Checks that a node's configuration works without TLS. `open` is its listen address, and
    /// `joins` is set if it has a join token.
    pub(crate) fn check_without_tls(&self, open: &Address, joins: bool) -> Result<(), Failure> {
        if joins {
            return Err(Failure::new(FailureClass::Usage, needs_tls("a join token")));
        }
        if !self.secret.is_empty() || self.secret_file.is_some() {
            return Err(Failure::new(FailureClass::Usage, needs_tls("a secret")));
        }
        if !open.is_loopback() && !self.trusts_everybody() {
            let what = needs_tls(&format!("{open} can be reached from other machines, so it"));
            return Err(Failure::new(FailureClass::Exposed, what));
        }
        Ok(())
    }

    pub(crate) async fn secure_dialled(
        &self,
        stream: TcpStream,
        _address: &Address,
        _with_keys: bool,
    ) -> io::Result<NewConnection> {
        if !self.secret.is_empty() {
            return Err(denied(&needs_tls("a secret")));
        }
        if !self.trusts_everybody() && !is_local(stream.local_addr()?, stream.peer_addr()?) {
            return Err(denied(&needs_tls("connecting to another machine")));
        }
        self.check_listener(&stream)?;
        // This process cannot prove a key, so the server rejects any member whose data directory
        // has one.
        new_connection(stream, None, Credential::default())
    }

    pub(super) async fn accept_tls(
        &self,
        _stream: TcpStream,
        _access: &LocalAccess,
        _address: &str,
    ) -> io::Result<Option<NewConnection>> {
        Err(denied(&needs_tls("accepting a connection that uses a key or a secret")))
    }

    pub(crate) async fn ask_for_text(
        &self,
        _stream: &TcpStream,
        _purpose: Purpose,
    ) -> io::Result<String> {
        Err(denied(&needs_tls("a join token")))
    }

    /// Returns `None`, because without TLS a node has no secret that a join token could grant.
    pub(crate) fn create_join_token(
        &self,
        _address: &str,
        _secret: Option<Secret>,
        _uses: u16,
        _valid: Duration,
    ) -> Option<String> {
        None
    }

    pub(crate) async fn log_in_with(
        certificate: &ClientCertificate,
        _stream: TcpStream,
        _address: &Address,
    ) -> io::Result<NewConnection> {
        match *certificate {}
    }

    pub(crate) fn all_certificates(
        &self,
    ) -> impl Iterator<Item = (&Arc<ServerCertificates>, &'static str)> {
        iter::empty()
    }
}

pub(crate) const fn is_untrusted(_error: &io::Error) -> bool {
    false
}

impl Secret {
    pub(crate) fn proven_by(&self, _proof: &Proof, _key: &KeyHash) -> Option<Self> {
        None
    }
}

impl TlsKey {
    pub(crate) const fn incarnation(&self) -> u128 {
        0
    }

    pub(crate) fn with_identity(state_machine: &'static str) -> io::Result<(Self, NewIdentity)> {
        let incarnation = incarnation_without_key(rand::random());
        Ok((
            Self,
            NewIdentity { incarnation, private_key: None, state_machine: Some(state_machine) },
        ))
    }

    pub(crate) fn of_directory(dir: &DataDir) -> io::Result<Option<Self>> {
        if has_key(dir.identity().incarnation()) || dir.private_key()?.is_some() {
            let what = needs_tls("proving this key to the other members");
            return Err(io::Error::other(what));
        }
        Ok(None)
    }
}

impl ServerCertificates {
    pub(crate) fn describe(&self, _users: &str, _stats: &mut Stats) {
        match *self {}
    }

    pub(crate) async fn reload_on_change(self: Arc<Self>, _users: &str, _: impl Fn(&Arc<Self>)) {}
}

impl TlsStream {
    pub(crate) const fn is_revoked_by(&self, _: &ServerCertificates) -> bool {
        match *self {}
    }

    pub(crate) fn read(&mut self, _: &TcpStream, _: &mut BytesMut, _: usize) -> io::Result<usize> {
        match *self {}
    }

    pub(crate) fn take_decrypted(&mut self, _: &mut BytesMut) -> io::Result<()> {
        match *self {}
    }

    pub(crate) fn write(&mut self, _: &TcpStream, _: &mut VecDeque<Bytes>) -> io::Result<usize> {
        match *self {}
    }
}

/// Returns the error unchanged, because there are no TLS handshake errors to explain.
pub(crate) fn explain_answer(error: io::Error, _: Option<&ForeignPeers>) -> io::Error {
    error
}
