//! The authentication handshake for connections that start with TLS.
//!
//! Both ends have to show that they know the cluster secret without sending it, and a man in the
//! middle must not be able to reuse what they send. Each proof is therefore bound to the sender's
//! TLS key. When A (the dialer) connects to B (the acceptor):
//!
//! 1. A and B run a TLS 1.3 handshake with raw public keys. Each now knows that the other holds the
//!    private key for the public key that it presented.
//! 2. A sends an `Opening` message. Its proof is an HMAC of the hash of A's public key, keyed with
//!    the secret.
//! 3. B verifies the proof against the key from step 1. It responds with its own `Opening`, which
//!    contains either B's proof or a denial.
//! 4. A verifies B's proof in the same way.
//!
//! An attacker who captures A's proof cannot use it without A's private key.
//!
//! The [`Purpose`] in the `Opening` determines what follows: protocol frames, or the creation or
//! redemption of a join token. The rules in [`policy`](super::policy) determine when a proof is not
//! required. Connections that use X.509 certificates skip steps 2 to 4. The byte layout is in
//! `docs/reference/wire-format.md`.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftwright_protocol::Address;
use raftwright_protocol::credential::{Credential, LACKS_SECRET, incarnation_of_key};
use rustls::server::Accepted;
use rustls::{AlertDescription, InvalidMessage};
use tokio::net::TcpStream;

use crate::net::foreign_peers::{ForeignPeers, reject_http};
use crate::net::transport::{NewConnection, Transport};
use crate::security::certificates::{
    ClientCertificate, PEER_PROTOCOL, PROTOCOL, ServerCertificates, user_of_certificate,
};
use crate::security::local_secret;
use crate::security::local_users::{LocalAccess, LocalUsers, is_local};
use crate::security::peers::host_of;
use crate::security::policy::{
    DeniedMember, PeerTrust, Purpose, Security, WRONG_PORT, denied, needs_local_secret,
    new_connection, reject,
};
use crate::security::secret::{KeyHash, Proof, Secret};
use crate::security::tls::{self, KEY_PROTOCOL, TlsKey, TlsStream};
use crate::threads::lock;

/// Read buffer size for the first messages after the TLS handshake, in bytes.
const OPENING_ROOM: usize = 1024;

/// The message that each end sends after the TLS handshake. The dialer sends it first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Opening {
    purpose: Purpose,
    proof: Proof,
    /// The cluster that the sender is a member of, if any.
    cluster: Option<u128>,
    /// Set in the acceptor's response if it denies access.
    is_denied: bool,
}

impl Opening {
    const BYTES: usize = 72;

    fn encode(self) -> Vec<u8> {
        let (kind, uses, seconds) = match self.purpose {
            Purpose::Frames { is_plain: false } => (0, 0, 0),
            Purpose::Frames { is_plain: true } => (1, 0, 0),
            Purpose::CreateJoinToken { uses, seconds } => (2, uses, seconds),
            Purpose::RedeemJoinToken => (3, 0, 0),
        };
        let cluster = self.cluster.unwrap_or(0).to_le_bytes();
        let first = [kind, self.is_denied.into()];
        let reserved = [0; 16];
        [&first[..], &uses.to_le_bytes(), &seconds.to_le_bytes(), &reserved, &cluster, &self.proof]
            .concat()
    }

    fn decode(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let [kind, denied @ (0 | 1), u0, u1, s0, s1, s2, s3, ref rest @ ..] = *bytes else {
            return None;
        };
        let uses = u16::from_le_bytes([u0, u1]);
        let seconds = u32::from_le_bytes([s0, s1, s2, s3]);
        // Another version may restrict its request in the reserved bytes. Ignoring them would grant
        // more access than it asked for.
        let rest = rest.strip_prefix(&[0; 16])?;
        let (cluster, proof) = rest.split_first_chunk()?;
        let cluster = Some(u128::from_le_bytes(*cluster)).filter(|cluster| *cluster != 0);
        let proof = proof.try_into().ok()?;
        let purpose = match kind {
            0 | 1 => Purpose::Frames { is_plain: kind == 1 },
            2 => Purpose::CreateJoinToken { uses, seconds },
            3 => Purpose::RedeemJoinToken,
            _ => return None,
        };
        Some(Self { purpose, proof, cluster, is_denied: denied == 1 })
    }
}

/// A connection that has completed the TLS handshake and is exchanging authentication messages.
pub(crate) struct SecuredSocket<'a> {
    stream: &'a TcpStream,
    pub(crate) tls: TlsStream,
    /// Decrypted bytes that have been received but not consumed yet.
    received: BytesMut,
}

impl<'a> SecuredSocket<'a> {
    pub(crate) fn new(stream: &'a TcpStream, tls: TlsStream) -> Self {
        Self { stream, tls, received: BytesMut::new() }
    }

    async fn send(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        let mut slices = VecDeque::from([Bytes::from(bytes)]);
        loop {
            match self.tls.write(self.stream, &mut slices) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.stream.writable().await?;
                }
                written => return written.map(drop),
            }
        }
    }

    /// Sends `bytes`, followed by each of `parts` with a 16-bit length prefix.
    pub(crate) async fn send_parts(
        &mut self,
        mut bytes: Vec<u8>,
        parts: &[&[u8]],
    ) -> io::Result<()> {
        for part in parts {
            let length = u16::try_from(part.len()).map_err(|_| ErrorKind::InvalidData)?;
            bytes.extend(length.to_le_bytes());
            bytes.extend_from_slice(part);
        }
        self.send(bytes).await
    }

    /// Receives one length-prefixed part from [`Self::send_parts`].
    pub(crate) async fn receive_part(&mut self) -> io::Result<BytesMut> {
        let length = self.receive(2).await?;
        self.receive(u16::from_le_bytes([length[0], length[1]]).into()).await
    }

    async fn receive(&mut self, bytes: usize) -> io::Result<BytesMut> {
        self.tls.take_decrypted(&mut self.received)?;
        while self.received.len() < bytes {
            self.stream.readable().await?;
            self.tls.read(self.stream, &mut self.received, OPENING_ROOM)?;
        }
        Ok(self.received.split_to(bytes))
    }

    async fn receive_opening(&mut self) -> io::Result<Opening> {
        let bytes = self.receive(Opening::BYTES).await?;
        let opening = <&[u8; Opening::BYTES]>::try_from(&bytes[..]).ok().and_then(Opening::decode);
        opening.ok_or_else(|| ErrorKind::InvalidData.into())
    }
}

impl Security {
    fn key(&self) -> io::Result<TlsKey> {
        match &self.key {
            Some(key) => Ok(key.clone()),
            None => TlsKey::create(),
        }
    }

    /// Returns this server's sets of certificates, each with a label for log messages: "clients" or
    /// "members".
    pub(crate) fn all_certificates(
        &self,
    ) -> impl Iterator<Item = (&Arc<ServerCertificates>, &'static str)> {
        let for_members = match &self.peers {
            PeerTrust::Certificates(peers) => {
                Some((&peers.files, super::certificates::FOR_MEMBERS))
            }
            PeerTrust::Secret | PeerTrust::Everybody => None,
        };
        self.certificates.iter().map(|certificates| (certificates, "clients")).chain(for_members)
    }

    /// Builds the message that this process sends after the TLS handshake.
    fn opening(&self, purpose: Purpose, proof: Proof) -> Opening {
        let cluster = *lock(&self.cluster);
        Opening { purpose, proof, cluster, is_denied: false }
    }

    /// Tells the dialer that access is denied, and returns the reason as an error.
    async fn deny(&self, mut socket: SecuredSocket<'_>, dialler: Opening) -> io::Error {
        let answer = self.opening(dialler.purpose, Proof::default());
        // Reveal the cluster ID only if the dialer also claims to be a member of a cluster.
        let cluster = answer.cluster.filter(|_| dialler.cluster.is_some());
        // Access is denied even if the response cannot be delivered.
        let _sent = socket.send(Opening { cluster, is_denied: true, ..answer }.encode()).await;
        match (dialler.purpose, dialler.cluster) {
            (Purpose::RedeemJoinToken, _) => denied("it has no valid join token"),
            (_, Some(cluster)) => DeniedMember { cluster, foreign: None }.into(),
            (_, None) => denied("it did not prove that it knows the secret"),
        }
    }

    /// Creates a join token that can be redeemed at `address`, this server's address, for the
    /// cluster secret.
    ///
    /// The token grants `secret` if it is given, and otherwise the current cluster secret. Returns
    /// `None` if there is no secret to grant.
    pub(crate) fn create_join_token(
        &self,
        address: &str,
        secret: Option<Secret>,
        uses: u16,
        valid: Duration,
    ) -> Option<String> {
        let granted_secret = secret.or_else(|| self.secret.first())?;
        Some(format!("{}@{address}", self.join_tokens.create(granted_secret, uses, valid)))
    }

    /// Returns the secret that this process uses to authenticate to a server. It may be empty.
    fn secret_to_prove(&self, is_local: bool) -> Secret {
        if is_local && self.secret.is_empty() && matches!(self.peers, PeerTrust::Secret) {
            // The file exists only if a server on this machine has needed it.
            return local_secret::read().unwrap_or_default();
        }
        self.secret.clone()
    }

    /// Runs the dialer's side of the handshake: TLS, and then the exchange of proofs.
    ///
    /// Returns the socket, the hash of the acceptor's public key, and the purpose that the acceptor
    /// agreed to.
    async fn open<'a>(
        &self,
        stream: &'a TcpStream,
        purpose: Purpose,
    ) -> io::Result<(SecuredSocket<'a>, KeyHash, Purpose)> {
        let is_local = is_local(stream.local_addr()?, stream.peer_addr()?);
        let stranger = self.check_listener(stream).err();
        let is_local = is_local && stranger.is_none();
        let is_trusted = self.trusts_everybody() || is_local && !self.members_need_secret();
        let needs_secret = purpose == Purpose::RedeemJoinToken || !is_trusted;
        if needs_secret && self.secret.is_empty() {
            return Err(stranger.unwrap_or_else(|| {
                denied("a server on another machine requires credentials, but no secret is set")
            }));
        }

        let key = self.key()?;
        let mut socket = SecuredSocket::new(stream, key.dial(stream).await?);
        let peer = socket.tls.peer_key()?;
        let secret = self.secret_to_prove(is_local);
        let proof = secret.proof(&key.hash);
        socket.send(self.opening(purpose, proof).encode()).await?;

        let answer = socket.receive_opening().await?;
        if answer.is_denied {
            return Err(match (purpose, answer.cluster) {
                (Purpose::RedeemJoinToken, _) => {
                    denied("the join token is invalid, expired or used up")
                }
                (_, Some(cluster)) => DeniedMember { cluster, foreign: None }.into(),
                (_, None) if secret != self.secret && !LocalUsers::are_identified() => {
                    denied(&needs_local_secret())
                }
                (_, None) if self.secret.is_empty() => denied(
                    "the server accepts only permitted local users and clients with its secret",
                ),
                (_, None) => {
                    denied("the server did not accept the secret: it uses a different or newer one")
                }
            });
        }
        if needs_secret && self.secret.proven_by(&answer.proof, &peer).is_none() {
            return Err(match answer.cluster {
                _ if !self.members_need_secret() => {
                    stranger.unwrap_or_else(|| denied("it did not prove that it knows the secret"))
                }
                Some(cluster) if Some(cluster) != *lock(&self.cluster) => {
                    DeniedMember { cluster, foreign: None }.into()
                }
                _ => denied(LACKS_SECRET),
            });
        }
        Ok((socket, peer, answer.purpose))
    }

    /// Runs the handshake on an outbound connection. If `with_keys` is set, both ends prove
    /// ownership of their keys even if the connection needs no encryption.
    pub(crate) async fn secure_dialled(
        &self,
        stream: TcpStream,
        address: &Address,
        with_keys: bool,
    ) -> io::Result<NewConnection> {
        let PeerTrust::Certificates(peers) = &self.peers else {
            return self.secure_without_certificate(stream, with_keys).await;
        };
        let to = stream.peer_addr()?;
        match peers.dial(stream, address, &self.key()?).await {
            // The other member may not have a certificate yet, so retry without certificates. If
            // that fails too, report the original error.
            Err(error) if peers.is_optional() => {
                let again = async {
                    self.secure_without_certificate(TcpStream::connect(to).await?, with_keys).await
                };
                again.await.map_err(|_| error)
            }
            result => result,
        }
    }

    async fn secure_without_certificate(
        &self,
        stream: TcpStream,
        with_keys: bool,
    ) -> io::Result<NewConnection> {
        // The connection to another user's process stays encrypted, because that process could relay the
        // handshake to a real server.
        let is_local = is_local(stream.local_addr()?, stream.peer_addr()?)
            && self.check_listener(&stream).is_ok();
        let is_trusted = is_local || self.trusts_everybody();
        if is_trusted && !with_keys && self.secret_to_prove(is_local).is_empty() {
            return new_connection(stream, None, Credential::default());
        }

        let purpose = Purpose::Frames { is_plain: is_local };
        let (socket, peer, agreed) = self.open(&stream, purpose).await?;
        let is_plain = is_local && agreed == Purpose::Frames { is_plain: true };
        let tls = (!is_plain).then_some(socket.tls);
        new_connection(stream, tls, Credential::of_key(incarnation_of_key(&peer)))
    }

    /// Runs the handshake on an outbound connection in order to create or redeem a join token.
    /// Returns the server's response, which is the new token or the granted secret.
    pub(crate) async fn ask_for_text(
        &self,
        stream: &TcpStream,
        purpose: Purpose,
    ) -> io::Result<String> {
        let (mut socket, ..) = self.open(stream, purpose).await?;
        let text = socket.receive_part().await?;
        String::from_utf8(text.to_vec()).map_err(|_| ErrorKind::InvalidData.into())
    }

    /// Runs the acceptor's side of the handshake for the ALPN protocol that the dialer offers.
    /// Returns `None` if the connection was only used to create or redeem a join token.
    pub(super) async fn accept_tls(
        &self,
        stream: TcpStream,
        access: &LocalAccess,
        address: &str,
    ) -> io::Result<Option<NewConnection>> {
        let hello = tls::receive_hello(&stream).await?;
        let offers = |protocol: &[u8]| {
            hello.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == protocol))
        };
        if offers(PROTOCOL) {
            return self.accept_certificate(stream, hello, address).await.map(Some);
        }
        if offers(b"h2") || offers(b"http/1.1") {
            return Err(denied(WRONG_PORT));
        }
        match &self.peers {
            PeerTrust::Certificates(peers) if offers(PEER_PROTOCOL) => {
                peers.accept(stream, hello, &self.key()?).await.map(Some)
            }
            // A dialer that offers `PEER_PROTOCOL` reaches this arm only if this server has no peer
            // certificates. That dialer receives a TLS alert.
            _ if offers(KEY_PROTOCOL) || offers(PEER_PROTOCOL) => {
                self.accept_key(stream, hello, access, address).await
            }
            // Members of another system, such as etcd, may not use ALPN at all. Complete the TLS
            // handshake in order to read their HTTP request and explain the rejection.
            PeerTrust::Certificates(peers) => {
                let tls = tls::answer_hello(&stream, hello, peers.files.own_port_config()).await?;
                let connection = new_connection(stream, Some(tls), Credential::default())?;
                Err(reject_http(Transport::new(connection)?, self).await?)
            }
            _ => {
                let hint = match self.foreign_peers {
                    Some(ForeignPeers { name, advice, .. }) => {
                        format!(", so it may be a member of {name}; {advice}")
                    }
                    None => String::new(),
                };
                Err(denied(&format!("it offers no supported ALPN protocol{hint}")))
            }
        }
    }

    /// Completes the handshake with a server or client that presents a raw public key.
    async fn accept_key(
        &self,
        stream: TcpStream,
        hello: Accepted,
        access: &LocalAccess,
        address: &str,
    ) -> io::Result<Option<NewConnection>> {
        let is_local = is_local(stream.local_addr()?, stream.peer_addr()?);
        let is_denied = matches!(access, LocalAccess::Denied(_));
        let key = self.key()?;
        let tls = tls::answer_hello(&stream, hello, key.server).await?;
        let peer = tls.peer_key()?;
        let mut socket = SecuredSocket::new(&stream, tls);
        let opening @ Opening { purpose, .. } = socket.receive_opening().await?;

        // If the OS cannot identify local users, the local secret proves that the dialer runs as
        // the same user as this server.
        let is_own_user = is_local
            && self.accepts_local_secret()
            && local_secret::read().is_ok_and(|own| own.proven_by(&opening.proof, &peer).is_some());
        let access = if is_own_user { &LocalAccess::Owner } else { access };
        // `secret` is the secret or join token that the dialer has proved it knows. Redeeming a
        // join token consumes one of its uses, and grants the dialer a secret.
        let (secret, granted_secret) = match purpose {
            Purpose::RedeemJoinToken => self.join_tokens.redeem(&opening.proof, &peer).unzip(),
            _ => (self.secret.proven_by(&opening.proof, &peer), None),
        };
        let is_allowed_without_proof = match purpose {
            Purpose::RedeemJoinToken => false,
            // A join token can be exchanged for the secret, so creating one requires more than
            // permission to connect.
            Purpose::CreateJoinToken { .. } => *access == LocalAccess::Owner,
            Purpose::Frames { .. } => !matches!(access, LocalAccess::Denied(_)),
        };
        if secret.is_none() && !is_allowed_without_proof {
            return Err(self.deny(socket, opening).await);
        }

        let credential = match secret {
            Some(_) => Credential::of_key(incarnation_of_key(&peer)),
            None => self.without_secret(Some(incarnation_of_key(&peer))),
        };
        let gains_rights = is_denied || credential.user != self.without_secret(None).user;
        let agreed = match purpose {
            // If the dialer has access only because it proved a secret, stay encrypted even on the
            // same machine. Otherwise another local user could relay the handshake of someone who
            // knows the secret, and then send its own plaintext messages.
            Purpose::Frames { is_plain } => {
                Purpose::Frames { is_plain: is_plain && is_local && !gains_rights }
            }
            _ => purpose,
        };
        let proof = secret.clone().unwrap_or_default().proof(&key.hash);

        let answer = self.opening(agreed, proof).encode();
        let text = match agreed {
            Purpose::Frames { is_plain } => {
                socket.send(answer).await?;
                let tls = (!is_plain).then_some(socket.tls);
                return new_connection(stream, tls, credential).map(Some);
            }
            Purpose::CreateJoinToken { uses, seconds } => {
                let valid = Duration::from_secs(seconds.into());
                self.create_join_token(address, secret, uses, valid).unwrap_or_default()
            }
            Purpose::RedeemJoinToken => granted_secret.unwrap_or_default().text(),
        };
        socket.send_parts(answer, &[text.as_bytes()]).await?;
        Ok(None)
    }

    /// Authenticates with a client certificate on an outbound connection. The server's certificate
    /// must be valid for the host name or IP address in `address`.
    pub(crate) async fn log_in_with(
        certificate: &ClientCertificate,
        stream: TcpStream,
        address: &Address,
    ) -> io::Result<NewConnection> {
        let tls = tls::connect(&stream, host_of(address), Arc::clone(&certificate.0)).await?;
        new_connection(stream, Some(tls), Credential::default())
    }

    /// Completes the handshake with a client that presents a certificate.
    async fn accept_certificate(
        &self,
        stream: TcpStream,
        hello: Accepted,
        address: &str,
    ) -> io::Result<NewConnection> {
        let (Some(certificates), PeerTrust::Secret) = (&self.certificates, &self.peers) else {
            return Err(denied("this server does not accept client certificates on its peer port"));
        };
        let tls = tls::answer_hello(&stream, hello, certificates.own_port_config()).await?;
        let Some(user) = user_of_certificate(tls.peer_certificate()?) else {
            let why = "the certificate names no user: it needs a URI or a DNS name";
            let connection = new_connection(stream, Some(tls), Credential::default())?;
            return Err(reject(Transport::new(connection)?, address, why.into()).await?);
        };
        new_connection(stream, Some(tls), Credential { user, ..Credential::default() })
    }
}

/// Replaces the error of an outbound handshake with an explanation, if the remote server speaks a
/// different protocol.
pub(crate) fn explain_answer(error: io::Error, foreign: Option<&ForeignPeers>) -> io::Error {
    let other = match foreign {
        Some(ForeignPeers { name, advice, .. }) => format!(", or it is {name}; {advice}"),
        None => String::new(),
    };
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)
            | rustls::Error::NoApplicationProtocol
            | rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol),
        ) => denied(&format!(
            "it speaks a different protocol: only one of the two servers has peer \
             certificates{other}"
        )),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserved_bytes_of_an_opening_must_be_zero() {
        let purpose = Purpose::CreateJoinToken { uses: 1, seconds: 60 };
        let opening = Opening { purpose, proof: [7; 32], cluster: Some(9), is_denied: false };
        let mut bytes: [u8; Opening::BYTES] = opening.encode().try_into().unwrap();
        assert_eq!(Opening::decode(&bytes), Some(opening));
        bytes[8] = 17;
        assert_eq!(Opening::decode(&bytes), None);
    }
}
