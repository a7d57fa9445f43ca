//! The rules for new connections: who may connect, and which connections are encrypted.
//!
//! The default rules depend on where the two ends are:
//!
//! - Between machines, everything is encrypted, and both ends prove that they know the cluster
//!   secret.
//! - On the same machine, traffic is not encrypted. Clients need no credentials, because the OS
//!   identifies the connecting user. If the OS cannot do that, clients authenticate with the [local
//!   secret](super::local_secret). A server of an unrelated user must prove the secret, as if it ran
//!   on another machine.
//!
//! A server that has a secret demands it from other servers, wherever they run and whichever side
//! dials. Only a peer certificate can take its place.
//!
//! In both cases, two servers first prove to each other that they hold the keys of their data
//! directories. Different rules apply if members do not use the cluster secret to authenticate each
//! other. See [`PeerTrust`].

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftwright_protocol::UserId;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::HelloReason;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::net::foreign_peers::{ForeignPeers, reject_http};
use crate::net::handshake_socket::HandshakeSocket;
use crate::net::transport::{NewConnection, Transport};
use crate::security::certificates::{ClientCertificate, ServerCertificates};
use crate::security::join_tokens::JoinTokens;
use crate::security::local_secret;
use crate::security::local_users::{LocalAccess, LocalUsers, is_local};
use crate::security::peers::PeerCertificates;
use crate::security::secret::Secret;
use crate::security::tls::{TlsKey, TlsStream};

/// The first bytes of a TLS connection. They cannot be confused with a frame, because as a frame
/// length they would exceed the limit for a connection's first frame.
const TLS_START: [u8; 3] = [0x16, 0x03, 0x01];

/// The first bytes of an HTTP/2 connection and of common HTTP/1.1 requests. Like [`TLS_START`],
/// they are not a valid frame length.
const HTTP_STARTS: [&[u8; 3]; 3] = [b"PRI", b"GET", b"POS"];

/// The reason for rejecting a browser or another HTTP client on the peer port.
pub(crate) const WRONG_PORT: &str =
    "it sent HTTP to the peer port; clients and browsers need a client URL";

/// The reason for rejecting a connection without credentials when members use peer certificates.
const NO_CERTIFICATE: &str =
    "members need a peer certificate on this port; clients must use a client URL or the secret";

/// Delay before peeking at a new connection again if fewer than three bytes have arrived.
const FIRST_BYTES_RETRY: Duration = Duration::from_millis(500);

/// How a server authenticates the other members.
///
/// With any variant other than [`Self::Secret`], the peer port serves clients only if they have the
/// cluster secret, even if they are on the same machine.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum PeerTrust {
    /// Members know the cluster secret. Without a secret, they must run on the same machine.
    #[default]
    Secret,
    /// Members present certificates from a trusted CA.
    Certificates(PeerCertificates),
    /// Unless the server has a secret, members need only the keys of their data directories. A server
    /// that has no data yet trusts anyone who can reach it, which is insecure.
    Everybody,
}

impl PeerTrust {
    /// Returns `true` if a server without a secret needs no credentials to reach this one.
    #[must_use]
    pub const fn admits_everybody(&self) -> bool {
        match self {
            Self::Secret => false,
            Self::Certificates(certificates) => certificates.is_optional(),
            Self::Everybody => true,
        }
    }
}

/// The credentials and access rules that a server or client applies to new connections.
#[derive(Debug, Default)]
pub(crate) struct Security {
    /// The TLS key of this process. If it is `None`, a new key is generated for each connection.
    pub(crate) key: Option<TlsKey>,
    pub(crate) secret: Secret,
    /// The file from which `secret` is reloaded when it changes.
    pub(crate) secret_file: Option<PathBuf>,
    /// Whether other servers must prove `secret`, if there is one. This is never set for a client.
    pub(crate) demands_secret: bool,
    pub(crate) local_users: LocalUsers,
    /// The local users whose servers this process trusts without a proof. `None` trusts all of them.
    pub(crate) local_servers: Option<LocalUsers>,
    /// Allows other machines to connect without encryption and without the secret.
    pub(crate) insecure: bool,
    pub(crate) peers: PeerTrust,
    pub(crate) foreign_peers: Option<&'static ForeignPeers>,
    pub(crate) join_tokens: JoinTokens,
    /// The certificates that let clients authenticate to this server with mutual TLS.
    pub(crate) certificates: Option<Arc<ServerCertificates>>,
    /// The certificate that this process authenticates with as a client.
    pub(crate) login: Option<ClientCertificate>,
    /// The cluster that this server is a member of. The ID is revealed even to servers with a
    /// different secret. A server that has lost both its data and its secret can then still
    /// discover its old cluster.
    pub(crate) cluster: Mutex<Option<u128>>,
    /// The IDs of the clusters that this one replaces.
    pub(crate) replaced: Mutex<Vec<u128>>,
}

/// The cause of a denied connection whose remote end claims to be a member of `cluster`, but has a
/// different secret or belongs to another system such as etcd. The claim is not authenticated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeniedMember {
    pub(crate) cluster: u128,
    pub(crate) foreign: Option<&'static ForeignPeers>,
}

impl DeniedMember {
    /// Extracts a `DeniedMember` from an I/O error, if that is its cause.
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
            None => write!(f, "it has a different secret and is a member of cluster {id:032x}"),
        }
    }
}

impl std::error::Error for DeniedMember {}

impl From<DeniedMember> for io::Error {
    fn from(cause: DeniedMember) -> Self {
        Self::new(ErrorKind::PermissionDenied, cause)
    }
}

/// What a connection will be used for. Both ends state this in the message that follows the TLS
/// handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The connection carries protocol frames. They are not encrypted if both ends set `is_plain`.
    Frames { is_plain: bool },
    /// The acceptor responds with a new join token.
    CreateJoinToken { uses: u16, seconds: u32 },
    /// The dialer presents a join token, and the acceptor responds with the secret that it grants.
    RedeemJoinToken,
}

impl Security {
    /// Returns `true` if this process connects to servers without authenticating them.
    pub(crate) fn trusts_everybody(&self) -> bool {
        self.insecure || self.peers.admits_everybody() && !self.members_need_secret()
    }

    /// Returns `true` if a server without a peer certificate must prove the secret to be a member.
    pub(crate) fn members_need_secret(&self) -> bool {
        self.demands_secret && !self.insecure && !self.secret.is_empty()
    }

    /// Fails if an outbound connection has reached a process of an unrelated local user.
    pub(super) fn check_listener(&self, stream: &TcpStream) -> io::Result<()> {
        let Some(users) = self.local_servers.as_ref().filter(|_| !self.trusts_everybody()) else {
            return Ok(());
        };
        users.check_listener(stream.local_addr()?, stream.peer_addr()?)
    }

    /// Returns the credential of a connection that is allowed in without the secret.
    pub(super) fn without_secret(&self, key: Option<u128>) -> Credential {
        let user =
            if matches!(self.peers, PeerTrust::Secret) { UserId::ROOT } else { UserId::PEER };
        Credential { key, user, lacks_secret: self.members_need_secret(), address: None }
    }

    /// Returns `true` if this server accepts the local secret from processes of its own OS user. It
    /// does so only if the OS cannot identify that user.
    pub(crate) fn accepts_local_secret(&self) -> bool {
        matches!(self.peers, PeerTrust::Secret)
            && !self.local_users.is_nobody()
            && !LocalUsers::are_identified()
    }

    /// Returns the rights that the remote end has if it does not prove that it knows the secret.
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
            let what = "other machines must encrypt their connections and know the secret";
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

    /// Runs the handshake on an inbound connection. `address` is this server's own address.
    ///
    /// Returns `None` if the connection was only used to create or redeem a join token. If the
    /// connection is rejected, the error has the kind `PermissionDenied` and contains the reason.
    pub(crate) async fn secure_accepted(
        &self,
        stream: TcpStream,
        address: &str,
    ) -> io::Result<Option<NewConnection>> {
        let access = self.access_without_secret(&stream).await?;
        match (detect_protocol(&stream).await?, &access) {
            (InitialProtocol::Tls, _) => self.accept_tls(stream, &access, address).await,
            (InitialProtocol::Http, _) => Err(reject_http(Transport::plain(stream), self).await?),
            (InitialProtocol::Frame, LocalAccess::Denied(why)) => {
                Err(reject(Transport::plain(stream), address, why.clone()).await?)
            }
            (InitialProtocol::Frame, _) => {
                new_connection(stream, None, self.without_secret(None)).map(Some)
            }
        }
    }
}

/// Returns the reason for rejecting a local process that did not prove that it knows the local
/// secret.
pub(super) fn needs_local_secret() -> String {
    format!(
        "this system cannot identify the connecting user, so the server accepts only clients that \
         have its secret or can read its user's {} file",
        local_secret::NAME
    )
}

/// Returns a `PermissionDenied` error with the given reason.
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

/// The protocol that an inbound connection starts with.
enum InitialProtocol {
    Tls,
    Http,
    Frame,
}

/// Detects the protocol of an inbound connection by peeking at its first three bytes.
async fn detect_protocol(stream: &TcpStream) -> io::Result<InitialProtocol> {
    let mut first = [0; TLS_START.len()];
    loop {
        match stream.peek(&mut first).await? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            _ if HTTP_STARTS.contains(&&first) => return Ok(InitialProtocol::Http),
            count if first[..count] != TLS_START[..count] => return Ok(InitialProtocol::Frame),
            count if count == first.len() => return Ok(InitialProtocol::Tls),
            _ => sleep(FIRST_BYTES_RETRY).await,
        }
    }
}

/// Tells the remote end why it is rejected, without revealing anything about the cluster.
///
/// The `Ok` value is the rejection as an error, for logging. `Err` means that the exchange itself
/// failed.
pub(super) async fn reject(
    transport: Transport,
    address: &str,
    why: String,
) -> io::Result<io::Error> {
    let mut socket = HandshakeSocket::new(transport)?;
    // Read the hello first. Closing a socket with unread data resets the connection, which could
    // discard the response.
    let _hello = socket.receive_frame().await?;
    socket.reject(address, HelloReason::Denied(why.clone())).await?;
    Ok(io::Error::new(ErrorKind::PermissionDenied, why))
}
