//! The handshake of a connection that begins with TLS: both ends prove their keys, and that they know the secret.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftwright_protocol::credential::{Credential, incarnation_of_key};
use raftwright_protocol::{Address, UserId};
use rustls::server::Accepted;
use rustls::{AlertDescription, InvalidMessage};
use tokio::net::TcpStream;

use crate::net::foreign_peers::{ForeignPeers, refuse_http};
use crate::net::transport::{NewConnection, Transport};
use crate::security::certificates::{
    ClientCertificate, PROTOCOL, ServerCertificates, user_of_certificate,
};
use crate::security::local_secret;
use crate::security::local_users::{LocalAccess, LocalUsers, is_local};
use crate::security::peers::{PEER_PROTOCOL, host_of};
use crate::security::policy::{
    DeniedMember, PeerTrust, Purpose, Security, WRONG_PORT, denied, needs_local_secret,
    new_connection, refuse,
};
use crate::security::secret::{KeyHash, Proof, Secret};
use crate::security::tls::{self, KEY_PROTOCOL, TlsKey, TlsStream};
use crate::threads::lock;

/// Buffer space for the first messages after the TLS handshake, in bytes.
const OPENING_ROOM: usize = 1024;

/// The message that both ends send after the TLS handshake, the dialler first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Opening {
    purpose: Purpose,
    user: UserId,
    proof: Proof,
    /// Cluster of which the sender is a member.
    cluster: Option<u128>,
    /// Only in an answer: the acceptor does not let the dialler in.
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
        let user = self.user.0.to_le_bytes();
        let cluster = self.cluster.unwrap_or(0).to_le_bytes();
        let first = [kind, self.is_denied.into()];
        [&first[..], &uses.to_le_bytes(), &seconds.to_le_bytes(), &user, &cluster, &self.proof]
            .concat()
    }

    fn decode(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let [kind, denied @ (0 | 1), u0, u1, s0, s1, s2, s3, ref rest @ ..] = *bytes else {
            return None;
        };
        let uses = u16::from_le_bytes([u0, u1]);
        let seconds = u32::from_le_bytes([s0, s1, s2, s3]);
        let (user, rest) = rest.split_first_chunk()?;
        let (cluster, proof) = rest.split_first_chunk()?;
        let cluster = Some(u128::from_le_bytes(*cluster)).filter(|cluster| *cluster != 0);
        let user = UserId(u128::from_le_bytes(*user));
        let proof = proof.try_into().ok()?;
        let purpose = match kind {
            0 | 1 => Purpose::Frames { is_plain: kind == 1 },
            2 => Purpose::CreateJoinToken { uses, seconds },
            3 => Purpose::RedeemJoinToken,
            _ => return None,
        };
        Some(Self { purpose, user, proof, cluster, is_denied: denied == 1 })
    }
}

/// What a dialler may do, according to its [`Opening`].
struct Rights {
    /// The secret or join token that it has proved to know.
    secret: Option<Secret>,
    /// It gets in even without one.
    is_allowed: bool,
    /// The secret that its join token gives.
    granted_secret: Option<Secret>,
}

/// A connection on which the TLS handshake is done.
pub(crate) struct SecuredSocket<'a> {
    stream: &'a TcpStream,
    pub(crate) tls: TlsStream,
    /// Bytes that were received too early.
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

    /// Sends some bytes, followed by parts with their lengths.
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
        self.key.clone().map_or_else(TlsKey::create, Ok)
    }

    /// Returns the certificates of this server, each with those who are shown it.
    pub(crate) fn all_certificates(
        &self,
    ) -> impl Iterator<Item = (&Arc<ServerCertificates>, &'static str)> {
        let for_members = match &self.peers {
            PeerTrust::Certificates(peers) => Some((&peers.files, "members")),
            PeerTrust::Secret | PeerTrust::Everybody => None,
        };
        self.certificates.iter().map(|certificates| (certificates, "clients")).chain(for_members)
    }

    /// Returns the message that this process sends after the TLS handshake.
    fn opening(&self, purpose: Purpose, user: UserId, proof: Proof) -> Opening {
        let cluster = *lock(&self.cluster);
        Opening { purpose, user, proof, cluster, is_denied: false }
    }

    /// Tells a dialler that its proof is not accepted. Returns the reason as an error.
    async fn deny(&self, mut socket: SecuredSocket<'_>, dialler: Opening) -> io::Error {
        let answer = self.opening(dialler.purpose, dialler.user, Proof::default());
        // Only members compare their clusters.
        let cluster = answer.cluster.filter(|_| dialler.cluster.is_some());
        // The denial holds even if the dialler has gone.
        let _sent = socket.send(Opening { cluster, is_denied: true, ..answer }.encode()).await;
        match (dialler.purpose, dialler.cluster) {
            (Purpose::RedeemJoinToken, _) => denied("it has no valid join token"),
            (_, Some(cluster)) => DeniedMember { cluster, foreign: None }.into(),
            (_, None) => denied("it did not prove that it knows the secret"),
        }
    }

    /// Returns a new join token for the server with this address, which leads to the secret of `user`. It is
    /// derived from `secret`, or else from the one in use. Returns `None` if the server has no secret.
    pub(crate) fn create_join_token(
        &self,
        address: &str,
        secret: Option<Secret>,
        user: UserId,
        uses: u16,
        valid: Duration,
    ) -> Option<String> {
        let granted_secret = secret.or_else(|| self.secret.first())?.of_user(user);
        Some(format!("{}@{address}", self.join_tokens.create(granted_secret, uses, valid)))
    }

    /// Returns the secret that this process proves to a server. It may be empty.
    fn secret_to_prove(&self, is_local: bool) -> Secret {
        match is_local && self.secret.is_empty() && matches!(self.peers, PeerTrust::Secret) {
            // It exists only where a server has needed it.
            true => local_secret::read().unwrap_or_default(),
            false => self.secret.clone(),
        }
    }

    /// Opens a connection that this process dialled: does the TLS handshake, and exchanges the proofs.
    /// Returns the purpose on which both ends agree, too. The message names `user`.
    async fn open<'a>(
        &self,
        stream: &'a TcpStream,
        purpose: Purpose,
        user: UserId,
    ) -> io::Result<(SecuredSocket<'a>, KeyHash, Purpose)> {
        let is_local = is_local(stream.local_addr()?, stream.peer_addr()?);
        let is_trusted = self.trusts_everybody() || is_local;
        let needs_secret = purpose == Purpose::RedeemJoinToken || !is_trusted;
        if needs_secret && self.secret.is_empty() {
            return Err(denied("a server on another machine needs a login, and no secret is set"));
        }
        let key = self.key()?;
        let mut socket = SecuredSocket::new(stream, key.dial(stream).await?);
        let peer = socket.tls.peer_key()?;
        let secret = self.secret_to_prove(is_local);
        let proof = secret.proof(&key.hash);
        socket.send(self.opening(purpose, user, proof).encode()).await?;

        let answer = socket.receive_opening().await?;
        if answer.is_denied {
            return Err(match (purpose, answer.cluster) {
                (Purpose::RedeemJoinToken, _) => {
                    denied("the join token is not valid, or not any more")
                }
                (_, Some(cluster)) => DeniedMember { cluster, foreign: None }.into(),
                (_, None) if secret != self.secret && !LocalUsers::are_identified() => {
                    denied(&needs_local_secret())
                }
                (_, None) if self.secret.is_empty() => denied(
                    "the server admits only its own local users, and those who have its secret",
                ),
                (_, None) => denied(
                    "the server did not accept the secret: it has another one, or a newer one",
                ),
            });
        }
        if needs_secret && self.secret.proven_by(&answer.proof, &peer).is_none() {
            return Err(denied("it did not prove that it knows the secret"));
        }
        Ok((socket, peer, answer.purpose))
    }

    /// Does the handshake on a connection that this process opened. With `with_keys`, both ends prove
    /// their keys even where nothing has to be encrypted.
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
            // The other member may have no certificate yet.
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
        let is_local = is_local(stream.local_addr()?, stream.peer_addr()?);
        let is_trusted = is_local || self.trusts_everybody();
        if is_trusted && !with_keys && self.secret_to_prove(is_local).is_empty() {
            return new_connection(stream, None, Credential::default());
        }

        let purpose = Purpose::Frames { is_plain: is_local };
        let (socket, peer, agreed) = self.open(&stream, purpose, self.secret.user()).await?;
        let is_plain = is_local && agreed == Purpose::Frames { is_plain: true };
        let tls = (!is_plain).then_some(socket.tls);
        new_connection(stream, tls, Credential::of_key(incarnation_of_key(&peer)))
    }

    /// Does the handshake on a connection that this process opened to create or redeem a join token. Returns
    /// the answer of the server.
    pub(crate) async fn ask_for_text(
        &self,
        stream: &TcpStream,
        purpose: Purpose,
        user: UserId,
    ) -> io::Result<String> {
        let (mut socket, ..) = self.open(stream, purpose, user).await?;
        let text = socket.receive_part().await?;
        String::from_utf8(text.to_vec()).map_err(|_| ErrorKind::InvalidData.into())
    }

    /// Does the TLS handshake for the protocol that the dialler offers.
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
            // A dialler with `PEER_PROTOCOL` gets a TLS alert, because this server has no peer
            // certificates.
            _ if offers(KEY_PROTOCOL) || offers(PEER_PROTOCOL) => {
                self.accept_key(stream, hello, access, address).await
            }
            // Members of another system may name no protocol.
            PeerTrust::Certificates(peers) => {
                let tls = tls::answer_hello(&stream, hello, peers.files.own_port_config()).await?;
                let connection = new_connection(stream, Some(tls), Credential::default())?;
                Err(refuse_http(Transport::new(connection)?, self.foreign_peers).await?)
            }
            _ => {
                let like = self
                    .foreign_peers
                    .map(|it| format!(", like a member of {}; {}", it.name, it.advice));
                Err(denied(&format!("it names no protocol{}", like.unwrap_or_default())))
            }
        }
    }

    /// Does the rest of the handshake with a server or client that has a bare public key.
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
        let opening @ Opening { purpose, user, .. } = socket.receive_opening().await?;

        let is_own_user = is_local
            && self.accepts_local_secret()
            && local_secret::read().is_ok_and(|own| own.proven_by(&opening.proof, &peer).is_some());
        let access = if is_own_user { &LocalAccess::Owner } else { access };
        let Rights { secret, is_allowed, granted_secret } =
            self.authenticate_dialler(&opening, &peer, access);
        if secret.is_none() && !is_allowed {
            return Err(self.deny(socket, opening).await);
        }

        let gains_rights = is_denied || (secret.is_some() && !self.user_without_secret().is_root());
        let agreed = match purpose {
            // Another user of this machine could pass on the handshake of somebody who knows the secret,
            // and then send messages of its own.
            Purpose::Frames { is_plain } => {
                Purpose::Frames { is_plain: is_plain && is_local && !gains_rights }
            }
            _ => purpose,
        };
        let proof = secret.clone().unwrap_or_default().proof(&key.hash);
        let user = match agreed {
            // A client that needs no secret gets in, also with the login for another cluster.
            Purpose::Frames { .. } if secret.is_none() => self.user_without_secret(),
            _ => user,
        };

        let answer = self.opening(agreed, user, proof).encode();
        let text = match agreed {
            Purpose::Frames { is_plain } => {
                socket.send(answer).await?;
                let tls = (!is_plain).then_some(socket.tls);
                let credential = Credential { key: Some(incarnation_of_key(&peer)), user };
                return new_connection(stream, tls, credential).map(Some);
            }
            Purpose::CreateJoinToken { uses, seconds } => {
                let valid = Duration::from_secs(seconds.into());
                self.create_join_token(address, secret, user, uses, valid).unwrap_or_default()
            }
            Purpose::RedeemJoinToken => granted_secret.unwrap_or_default().text(),
        };
        socket.send_parts(answer, &[text.as_bytes()]).await?;
        Ok(None)
    }

    /// Checks the proof of the dialler with the key `peer`. This uses its join token once.
    fn authenticate_dialler(
        &self,
        opening: &Opening,
        peer: &KeyHash,
        access: &LocalAccess,
    ) -> Rights {
        match opening.purpose {
            Purpose::RedeemJoinToken => {
                let (secret, granted_secret) =
                    self.join_tokens.redeem(&opening.proof, peer).unzip();
                Rights { secret, is_allowed: false, granted_secret }
            }
            // A join token leads to the secret, so the right to connect is not enough.
            Purpose::CreateJoinToken { .. } => Rights {
                secret: self.secret.proven_by(&opening.proof, peer),
                is_allowed: *access == LocalAccess::Owner,
                granted_secret: None,
            },
            Purpose::Frames { .. } => Rights {
                secret: self.secret.of_user(opening.user).proven_by(&opening.proof, peer),
                is_allowed: !matches!(access, LocalAccess::Denied(_)),
                granted_secret: None,
            },
        }
    }

    /// Logs in with a certificate on a connection that this process opened. The certificate of the server must
    /// contain the host name or the IP address.
    pub(crate) async fn log_in_with(
        certificate: &ClientCertificate,
        stream: TcpStream,
        address: &Address,
    ) -> io::Result<NewConnection> {
        let tls = tls::connect(&stream, host_of(address), Arc::clone(&certificate.0)).await?;
        new_connection(stream, Some(tls), Credential::default())
    }

    /// Does the rest of the handshake with a client that has a certificate.
    async fn accept_certificate(
        &self,
        stream: TcpStream,
        hello: Accepted,
        address: &str,
    ) -> io::Result<NewConnection> {
        let (Some(certificates), PeerTrust::Secret) = (&self.certificates, &self.peers) else {
            return Err(denied("this server accepts no certificates"));
        };
        let tls = tls::answer_hello(&stream, hello, certificates.own_port_config()).await?;
        let Some(user) = user_of_certificate(tls.peer_certificate()?) else {
            let why = "the certificate names no user: it needs a URI or a DNS name";
            let connection = new_connection(stream, Some(tls), Credential::default())?;
            return Err(refuse(Transport::new(connection)?, address, why.into()).await?);
        };
        new_connection(stream, Some(tls), Credential { key: None, user })
    }
}

/// Explains the error of a dial that a server with another protocol has answered.
pub(crate) fn explain_answer(error: io::Error, foreign: Option<&ForeignPeers>) -> io::Error {
    let other =
        foreign.map(|it| format!(", or it is {}; {}", it.name, it.advice)).unwrap_or_default();
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)
            | rustls::Error::NoApplicationProtocol
            | rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol),
        ) => denied(&format!(
            "it speaks another protocol: only one of the two has peer certificates{other}"
        )),
        _ => error,
    }
}
