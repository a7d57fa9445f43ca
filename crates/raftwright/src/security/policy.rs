//! Rules for new connections: which of them are encrypted, and who may connect.
//!
//! Servers prove their keys to each other on every connection. Within a machine the connection goes
//! on without encryption afterwards, and clients need no key, because the system tells which user
//! connects; where it does not, they prove the [local secret](super::local_secret). From and to other machines everything is encrypted, and both ends prove that they know
//! the secret of the cluster. [Other rules](PeerTrust) apply if members recognise each other without it.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftwright_protocol::UserId;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::{HelloReason, HelloRefused, PeerIdentity};
use raftwright_protocol::wire::Frame;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::net::foreign_peers::{ForeignPeers, refuse_http};
use crate::net::handshake_socket::HandshakeSocket;
use crate::net::transport::{NewConnection, Transport};
use crate::security::certificates::{ClientCertificate, ServerCertificates};
use crate::security::join_tokens::JoinTokens;
use crate::security::local_secret;
use crate::security::local_users::{LocalAccess, LocalUsers, is_local};
use crate::security::peers::PeerCertificates;
use crate::security::secret::Secret;
use crate::security::tls::{TlsKey, TlsStream};

/// First bytes of a TLS connection. As the length of a frame they would be more than the first frame
/// of a connection may have.
const TLS_START: [u8; 3] = [0x16, 0x03, 0x01];

/// First bytes of HTTP/2 and of the usual requests of HTTP/1.1. They are too large for that length, too.
const HTTP_STARTS: [&[u8; 3]; 3] = [b"PRI", b"GET", b"POS"];

/// Reason to refuse a client of a front end, or a browser.
pub(crate) const WRONG_PORT: &str =
    "it speaks HTTP at the port of the members; clients and browsers need a client URL";

/// Reason to refuse a server or a client where members have certificates.
const NO_CERTIFICATE: &str =
    "members need a peer certificate here, and clients a client URL or the secret";

/// Pause before the first bytes are looked at again, if fewer than three have arrived.
const FIRST_BYTES_RETRY: Duration = Duration::from_millis(500);

/// How a server recognises the other members. Except with [`Self::Secret`], its port serves only those clients
/// that have the secret, also on its own machine.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum PeerTrust {
    /// They know the secret, or run on the same machine.
    #[default]
    Secret,
    /// They have certificates of the same issuers.
    Certificates(PeerCertificates),
    /// Everybody who reaches the server may act as a member. This is insecure.
    Everybody,
}

impl PeerTrust {
    /// Returns `true` if everybody who reaches the server may act as a member.
    #[must_use]
    pub const fn admits_everybody(&self) -> bool {
        match self {
            Self::Secret => false,
            Self::Certificates(certificates) => certificates.is_optional(),
            Self::Everybody => true,
        }
    }
}

/// Settings that decide about new connections.
#[derive(Debug, Default)]
pub(crate) struct Security {
    /// Key of this process; without one, each connection gets a new key.
    pub(crate) key: Option<TlsKey>,
    pub(crate) secret: Secret,
    /// File whose changes the secret follows.
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) local_users: LocalUsers,
    /// Other machines may connect without encryption and without the secret.
    pub(crate) insecure: bool,
    pub(crate) peers: PeerTrust,
    pub(crate) foreign_peers: Option<&'static ForeignPeers>,
    pub(crate) join_tokens: JoinTokens,
    /// Certificates with which clients can log in to this server.
    pub(crate) certificates: Option<Arc<ServerCertificates>>,
    /// Certificate with which this client logs in.
    pub(crate) login: Option<ClientCertificate>,
    /// Cluster of which this server is a member. It is told even to servers with another secret, so
    /// that a server which has lost both its data and its secret notices its old cluster.
    pub(crate) cluster: Mutex<Option<u128>>,
}

/// Cause of a denied connection: the other end has another secret or is of another system, and says that it is a
/// member of this cluster. Nothing proves that.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeniedMember {
    pub(crate) cluster: u128,
    pub(crate) foreign: Option<&'static ForeignPeers>,
}

impl DeniedMember {
    /// Returns the cause of an error, if it is this one.
    pub(crate) fn in_error(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl fmt::Display for DeniedMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.cluster;
        match self.foreign {
            Some(ForeignPeers { name, advice, .. }) => {
                write!(f, "it is a member of the {name} cluster {:x}; {advice}", id >> 64)
            }
            None => write!(f, "it has another secret, and is a member of cluster {id:032x}"),
        }
    }
}

impl std::error::Error for DeniedMember {}

impl From<DeniedMember> for io::Error {
    fn from(cause: DeniedMember) -> Self {
        Self::new(ErrorKind::PermissionDenied, cause)
    }
}

/// Purpose of a connection, in the message that both ends send after the TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Frames follow. If `is_plain` is set by both ends, they are not encrypted.
    Frames { is_plain: bool },
    /// The acceptor answers with a new join token, for the user in the message.
    CreateJoinToken { uses: u16, seconds: u32 },
    /// The dialler has a join token, and the acceptor answers with the secret of the cluster.
    RedeemJoinToken,
}

impl Security {
    /// Returns `true` if the servers that this process dials need not prove anything.
    pub(crate) const fn trusts_everybody(&self) -> bool {
        self.insecure || self.peers.admits_everybody()
    }

    /// Returns the user of those who get in without the secret.
    pub(super) const fn user_without_secret(&self) -> UserId {
        if matches!(self.peers, PeerTrust::Secret) { UserId::ROOT } else { UserId::PEER }
    }

    /// Returns `true` if the user of this server gets in with the local secret, because nothing else identifies that user.
    pub(crate) fn accepts_local_secret(&self) -> bool {
        matches!(self.peers, PeerTrust::Secret)
            && !self.local_users.is_nobody()
            && !LocalUsers::are_identified()
    }

    /// Returns what the other end of a connection may do if it does not prove that it knows the secret.
    async fn access_without_secret(&self, stream: &TcpStream) -> io::Result<LocalAccess> {
        if self.peers.admits_everybody() {
            return Ok(LocalAccess::Allowed);
        }
        if matches!(self.peers, PeerTrust::Certificates(_)) {
            return Ok(LocalAccess::Denied(NO_CERTIFICATE.into()));
        }
        let own = stream.local_addr()?;
        let peer = stream.peer_addr()?;
        let access = if is_local(own, peer) {
            let users = self.local_users.clone();
            spawn_blocking(move || users.access(own, peer)).await?
        } else {
            let what = "other machines must encrypt their connections, and know the secret";
            LocalAccess::Denied(what.into())
        };
        Ok(match access {
            LocalAccess::Denied(_) if self.insecure => LocalAccess::Allowed,
            LocalAccess::Denied(_) if is_local(own, peer) && self.accepts_local_secret() => {
                LocalAccess::Denied(needs_local_secret())
            }
            access => access,
        })
    }

    /// Does the handshake on a connection that another process opened. `address` is that of this
    /// server. Returns `None` if the exchange is complete. An error of the kind `PermissionDenied`
    /// contains the reason for a refusal.
    pub(crate) async fn secure_accepted(
        &self,
        stream: TcpStream,
        address: &str,
    ) -> io::Result<Option<NewConnection>> {
        let access = self.access_without_secret(&stream).await?;
        match (first_bytes(&stream).await?, &access) {
            (Beginning::Tls, _) => self.accept_tls(stream, &access, address).await,
            (Beginning::Http, _) => {
                Err(refuse_http(Transport::plain(stream), self.foreign_peers).await?)
            }
            (Beginning::Frame, LocalAccess::Denied(why)) => {
                Err(refuse(Transport::plain(stream), address, why.clone()).await?)
            }
            (Beginning::Frame, _) => {
                let credential = Credential { key: None, user: self.user_without_secret() };
                new_connection(stream, None, credential).map(Some)
            }
        }
    }
}

/// Returns the reason to refuse a process on this machine that has not proved the local secret.
pub(super) fn needs_local_secret() -> String {
    format!(
        "this system does not tell which user connects, so the server admits only those who have its secret, or the file \
         {} of its own user",
        local_secret::NAME
    )
}

/// Returns the error for a connection that is not allowed.
pub(crate) fn denied(what: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, what)
}

pub(crate) fn new_connection(
    stream: TcpStream,
    tls: Option<TlsStream>,
    credential: Credential,
) -> io::Result<NewConnection> {
    Ok(NewConnection { stream: stream.into_std()?, tls: tls.map(Box::new), credential })
}

/// What the other end of a connection sends first.
enum Beginning {
    Tls,
    Http,
    Frame,
}

async fn first_bytes(stream: &TcpStream) -> io::Result<Beginning> {
    let mut first = [0; TLS_START.len()];
    loop {
        match stream.peek(&mut first).await? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            _ if HTTP_STARTS.contains(&&first) => return Ok(Beginning::Http),
            count if first[..count] != TLS_START[..count] => return Ok(Beginning::Frame),
            count if count == first.len() => return Ok(Beginning::Tls),
            _ => sleep(FIRST_BYTES_RETRY).await,
        }
    }
}

/// Tells the other end why it is refused, without any information about the cluster. Returns the
/// reason as an error.
pub(super) async fn refuse(
    transport: Transport,
    address: &str,
    why: String,
) -> io::Result<io::Error> {
    let refuser = PeerIdentity { address: address.to_owned(), ..PeerIdentity::default() };
    let reason = HelloReason::Denied(why.clone());
    let refused = HelloRefused { reason, refuser, refused: PeerIdentity::default() };
    let mut socket = HandshakeSocket::new(transport)?;
    // The hello is read first: closing a socket with unread bytes would discard the answer.
    let _hello = socket.receive_frame().await?;
    socket.send_frame(&Frame::Refused(Box::new(refused))).await?;
    Ok(io::Error::new(ErrorKind::PermissionDenied, why))
}
