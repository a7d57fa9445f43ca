//! Mutual TLS between members, which replaces the cluster secret in the same way as etcd's peer
//! certificates.
//!
//! A peer certificate authorizes only traffic between members: the connection gets the user
//! [`UserId::PEER`]. Each member must also prove that it holds the private key of its data
//! directory, so a certificate alone does not let a server impersonate another member. The
//! handshake is:
//!
//! 1. Both ends run TLS and verify each other's certificate.
//! 2. The dialer sends its host names, the public key of its data directory, and a signature made
//!    with that key. The signed value is exported from this TLS session, so it cannot be replayed.
//! 3. The acceptor checks the names in the dialer's certificate, and compares them with the
//!    connection's source address. It sends the reason for a rejection, or an empty string.
//! 4. If the dialer is accepted, the acceptor proves its own key as in step 2.

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use raftwright_protocol::credential::{Credential, incarnation_of_key};
use raftwright_protocol::{Address, UserId};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::Accepted;
use rustls::{ClientConnection, Connection, ServerConnection};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use webpki::EndEntityCert;

use crate::net::transport::{HANDSHAKE_MAX, NewConnection};
use crate::security::certificates::{CertificateFiles, PEER_PROTOCOL, ServerCertificates};
use crate::security::handshake::SecuredSocket;
use crate::security::policy::{denied, new_connection};
use crate::security::tls::{self, TlsKey};
use crate::security::x509::fields::lacks_alternative_names;
use crate::security::x509::names::{AllowedNames, is_valid_for};
use crate::threads::lock;

/// TLS exporter labels for the values that the two ends sign. The labels differ so that neither end
/// can reflect the other's signature.
const DIALLER: &[u8] = b"EXPERIMENTAL raft key of the dialler";
const ACCEPTOR: &[u8] = b"EXPERIMENTAL raft key of the acceptor";

/// The certificate that a server presents to other members, and the CAs that it trusts for their
/// certificates. A running node reloads the files when they change.
#[derive(Clone, Debug)]
pub struct PeerCertificates {
    pub(crate) files: Arc<ServerCertificates>,
    allowed: AllowedPeers,
    own_host: String,
    /// The host name by which a member last dialed this server. After an address change that this
    /// server has missed, `own_host` is outdated.
    dialed_host: Arc<Mutex<String>>,
    is_optional: bool,
}

/// Requirements on each member's certificate, in addition to a trusted issuer.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AllowedPeers {
    /// If not empty, the certificate must contain one of these names.
    pub names: AllowedNames,
    /// Allows a member to connect from an IP address that its certificate does not cover, for
    /// example through NAT.
    pub from_any_address: bool,
}

impl PeerCertificates {
    /// Loads the certificate files for the server with the address `own`. `files.client_ca` must be
    /// set to the trusted CAs.
    ///
    /// # Errors
    /// Returns a message that explains why the certificates are unusable, with the name of the
    /// file.
    pub fn load(
        files: CertificateFiles,
        allowed: AllowedPeers,
        own: &Address,
    ) -> Result<Self, String> {
        if files.client_ca.is_none() {
            return Err("peer certificates require a trusted CA file".into());
        }
        let files = Arc::new(ServerCertificates::load(files)?);
        Ok(Self {
            files,
            allowed,
            own_host: host_of(own).into(),
            dialed_host: Arc::default(),
            is_optional: false,
        })
    }

    /// Sets whether servers without a certificate may also be members, as with
    /// [`PeerTrust::Everybody`](crate::PeerTrust::Everybody). This is insecure.
    ///
    /// Use this to migrate a running cluster to certificates. First restart each member with
    /// optional certificates, and then restart each member with required certificates.
    #[must_use]
    pub const fn optional(mut self, is_optional: bool) -> Self {
        self.is_optional = is_optional;
        self
    }

    /// Checks that a member with the same settings would accept this server, by running a TLS
    /// handshake with itself in memory.
    ///
    /// # Errors
    /// Returns the reason why the certificate would be rejected.
    pub fn check_own(&self) -> io::Result<()> {
        let config = self.files.peer_config()?;
        let name = ServerName::try_from(self.own_host.clone()).map_err(io::Error::other)?;
        let dialer = ClientConnection::new(config, name).map_err(io::Error::other)?;
        let acceptor =
            ServerConnection::new(self.files.own_port_config()).map_err(io::Error::other)?;
        let (mut dialer, mut acceptor) = (Connection::from(dialer), Connection::from(acceptor));
        while dialer.wants_write() {
            deliver(&mut dialer, &mut acceptor)?;
            deliver(&mut acceptor, &mut dialer)?;
        }
        match acceptor.peer_certificates() {
            Some([certificate, ..]) => self.check_allowed(certificate),
            _ => Err(denied("no certificate was presented")),
        }
    }

    pub(crate) const fn is_optional(&self) -> bool {
        self.is_optional
    }

    /// Runs the dialer's side of the handshake. The remote certificate must be valid for the host
    /// in `address`.
    pub(crate) async fn dial(
        &self,
        stream: TcpStream,
        address: &Address,
        key: &TlsKey,
    ) -> io::Result<NewConnection> {
        let config = self.files.peer_config()?;
        let tls = tls::connect(&stream, host_of(address), config).await?;
        if !tls.speaks(PEER_PROTOCOL) {
            return Err(tls::invalid_data_error(rustls::Error::NoApplicationProtocol));
        }
        self.check_allowed(tls.peer_certificate()?)?;
        let mut socket = SecuredSocket::new(&stream, tls);

        let dialed_host = lock(&self.dialed_host).clone();
        let hosts = format!("{},{dialed_host}", self.own_host);
        socket.send_parts(Vec::new(), &[hosts.as_bytes()]).await?;
        prove_key(&mut socket, key, DIALLER).await?;

        let rejection = socket.receive_part().await?;
        if !rejection.is_empty() {
            let why = String::from_utf8_lossy(&rejection);
            return Err(denied(&format!("it rejected this server: {}", why.escape_debug())));
        }
        let credential = receive_key(&mut socket, ACCEPTOR).await?;
        let tls = socket.tls;
        new_connection(stream, Some(tls), credential)
    }

    /// Runs the acceptor's side of the handshake, after the TLS `ClientHello` has been received.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        hello: Accepted,
        key: &TlsKey,
    ) -> io::Result<NewConnection> {
        let dialed_host = hello.client_hello().server_name().map(str::to_owned);
        let exchange = async {
            let tls = tls::answer_hello(&stream, hello, self.files.own_port_config()).await?;
            let mut socket = SecuredSocket::new(&stream, tls);
            let hosts = String::from_utf8_lossy(&socket.receive_part().await?).into_owned();
            let credential = receive_key(&mut socket, DIALLER).await?;
            io::Result::Ok((socket, hosts, credential))
        };
        // Only the DNS lookups below may take longer. The dialer does not retry while it waits.
        let (mut socket, hosts, credential) = timeout(HANDSHAKE_MAX, exchange).await??;

        let certificate = socket.tls.peer_certificate()?;
        let from = stream.peer_addr()?.ip();
        let checks_common_name = !self.allowed.names.common_names.is_empty();
        let checked = match self.check_allowed(certificate) {
            Ok(()) if self.allowed.from_any_address => Ok(()),
            // A certificate without subject alternative names has no address to check. Only its
            // allowed common name distinguishes it from a client certificate of the same CA.
            Ok(()) if checks_common_name && lacks_alternative_names(certificate) => Ok(()),
            Ok(()) => check_origin(certificate, from.to_canonical(), &hosts).await,
            rejected => rejected,
        };

        // Tell the dialer why it is rejected. An empty string means that it is accepted.
        let rejection = match &checked {
            Ok(()) => String::new(),
            Err(error) => error.to_string(),
        };
        socket.send_parts(Vec::new(), &[rejection.as_bytes()]).await?;
        checked?;
        if let Some(host) = dialed_host {
            *lock(&self.dialed_host) = host;
        }
        prove_key(&mut socket, key, ACCEPTOR).await?;
        let tls = socket.tls;
        new_connection(stream, Some(tls), credential)
    }

    fn check_allowed(&self, certificate: &CertificateDer<'_>) -> io::Result<()> {
        self.allowed.names.check(certificate).map_err(|why| denied(&why))
    }
}

/// Passes all pending TLS records from one end of a connection to the other.
fn deliver(from: &mut Connection, to: &mut Connection) -> io::Result<()> {
    let mut records = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut records)?;
    }
    let mut rest = &records[..];
    while !rest.is_empty() {
        to.read_tls(&mut rest)?;
        to.process_new_packets().map_err(io::Error::other)?;
    }
    Ok(())
}

/// Returns the host in the form that certificates use: without an IPv6 zone and without a trailing
/// dot.
pub(super) fn host_of(address: &Address) -> &str {
    let host = address.host().unwrap_or("localhost");
    host.split_once('%').map_or(host, |(ip, _)| ip).trim_end_matches('.')
}

/// Checks that a certificate covers the connection's source address `from`, either directly or
/// through a DNS name that resolves to it.
///
/// A wildcard name cannot be resolved, so the dialer also supplies up to two of its own names in
/// `hosts`, separated by a comma.
async fn check_origin(
    certificate: &CertificateDer<'_>,
    from: IpAddr,
    hosts: &str,
) -> io::Result<()> {
    if is_valid_for(certificate, &from.to_string()) {
        return Ok(());
    }
    if lacks_alternative_names(certificate) {
        return Err(denied("its certificate names no host, so it needs an allowed common name"));
    }
    let parsed = EndEntityCert::try_from(certificate).map_err(io::Error::other)?;
    let names = hosts.split(',').take(2).chain(parsed.valid_dns_names());
    let names: Vec<&str> = names.filter(|name| is_valid_for(certificate, name)).collect();
    for name in names {
        let Ok(mut addresses) = lookup_host((name, 0)).await else { continue };
        if addresses.any(|address| address.ip().to_canonical() == from) {
            return Ok(());
        }
    }
    Err(denied(&format!(
        "its certificate contains neither the address {from} nor a name that resolves to it"
    )))
}

/// Sends the data directory's public key, with a signature that is valid only on this connection.
async fn prove_key(socket: &mut SecuredSocket<'_>, key: &TlsKey, label: &[u8]) -> io::Result<()> {
    let (public_key, signature) = key.sign(&socket.tls.unique_value(label)?)?;
    socket.send_parts(Vec::new(), &[public_key, &signature]).await
}

/// Receives and verifies the message from the remote end's [`prove_key`].
async fn receive_key(socket: &mut SecuredSocket<'_>, label: &[u8]) -> io::Result<Credential> {
    let public_key = socket.receive_part().await?;
    let signature = socket.receive_part().await?;
    let hash = tls::verify(&public_key, &socket.tls.unique_value(label)?, &signature);
    let hash = hash.ok_or_else(|| denied("its signature does not match its public key"))?;
    Ok(Credential { user: UserId::PEER, ..Credential::of_key(incarnation_of_key(&hash)) })
}
