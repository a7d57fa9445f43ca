//! Takes the place of the modules that need the feature `tls`, so that no other module has to know of it.
//!
//! Certificates and encrypted streams are types without values here. Whatever else needs TLS is refused: it never goes
//! on without encryption.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use bytes::{Bytes, BytesMut};
use raftwright_log::{DataDir, NewIdentity};
use raftwright_protocol::credential::{Credential, has_key, incarnation_without_key};
use raftwright_protocol::{Address, UserId};
use tokio::net::TcpStream;

use crate::net::foreign_peers::ForeignPeers;
use crate::net::transport::NewConnection;
use crate::security::local_users::{LocalAccess, is_local};
use crate::security::policy::{Purpose, Security, denied, new_connection};
use crate::security::secret::{KeyHash, Proof, Secret};
use crate::{Failure, FailureClass};

/// Certificates of a server for its clients. Only the feature `tls` can load them.
#[derive(Debug)]
#[non_exhaustive]
pub enum ServerCertificates {}

/// Certificate of a client. Only the feature `tls` can read one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ClientCertificate {}

/// Certificate of a server for the other members. Only the feature `tls` can load one.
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

/// The key that a data directory does not have.
#[derive(Debug)]
pub(crate) struct TlsKey;

fn needs_tls(what: &str) -> String {
    format!("{what} needs TLS, and this program was built without the feature `tls` of raftwright")
}

impl Security {
    /// Checks that a node that listens at this address, and perhaps `joins` with a token, needs no TLS.
    pub(crate) fn check_without_tls(&self, open: &Address, joins: bool) -> Result<(), Failure> {
        if joins {
            return Err(Failure::new(FailureClass::Usage, needs_tls("a join token")));
        }
        if !self.secret.is_empty() || self.secret_file.is_some() {
            return Err(Failure::new(FailureClass::Usage, needs_tls("a secret")));
        }
        if !open.is_loopback() && !self.trusts_everybody() {
            let what = needs_tls(&format!("{open} can be reached from other machines: that"));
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
            return Err(denied(&needs_tls("a server on another machine")));
        }
        // No key is proved, so the server refuses each member that has one.
        new_connection(stream, None, Credential::default())
    }

    pub(super) async fn accept_tls(
        &self,
        _stream: TcpStream,
        _access: &LocalAccess,
        _address: &str,
    ) -> io::Result<Option<NewConnection>> {
        Err(denied(&needs_tls("it has a key or a secret: that")))
    }

    pub(crate) async fn ask_for_text(
        &self,
        _stream: &TcpStream,
        _purpose: Purpose,
        _user: UserId,
    ) -> io::Result<String> {
        Err(denied(&needs_tls("a join token")))
    }

    /// A node has no secret, and so no join token.
    pub(crate) fn create_join_token(
        &self,
        _address: &str,
        _secret: Option<Secret>,
        _user: UserId,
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

impl Secret {
    pub(crate) fn proven_by(&self, _proof: &Proof, _key: &KeyHash) -> Option<Self> {
        None
    }
}

impl TlsKey {
    pub(crate) fn with_identity(state_machine: &'static str) -> io::Result<(Self, NewIdentity)> {
        let incarnation = incarnation_without_key(rand::random());
        Ok((
            Self,
            NewIdentity { incarnation, private_key: None, state_machine: Some(state_machine) },
        ))
    }

    pub(crate) fn of_directory(dir: &DataDir) -> io::Result<Option<Self>> {
        if has_key(dir.identity().incarnation()) {
            let what = needs_tls("the other members know this server by this key: that");
            return Err(io::Error::other(what));
        }
        Ok(None)
    }
}

impl ServerCertificates {
    pub(crate) fn seconds_left(&self) -> i64 {
        match *self {}
    }

    pub(crate) async fn reload_on_change(self: Arc<Self>, _users: &str) {}
}

impl TlsStream {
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

/// No dial fails in a TLS handshake.
pub(crate) fn explain_answer(error: io::Error, _: Option<&ForeignPeers>) -> io::Error {
    error
}
