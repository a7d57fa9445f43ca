//! Opens outbound connections: resolves an address, connects to it, and runs the client's side of
//! the hello exchange.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use raftwright_protocol::health::{Absence, NoAnswer};
use raftwright_protocol::hello::{HelloReason, PeerIdentity, Welcome};
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame};
use raftwright_protocol::{Address, Denial, ProblemKind, Reason};
use raftwright_replica::server::NoConnection;
use rand::seq::SliceRandom;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::net::handshake_socket::HandshakeSocket;
use crate::net::transport::Transport;
use crate::security::policy::{DeniedMember, Security};
use crate::security::tls::is_untrusted;

/// Key in the data of a rejecting server, which marks the reason as the activity of an import.
pub(super) const IMPORTING: &str = "importing";

/// How long a connection attempt may run before the next address is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(250);

/// The reason why a client could not connect to a server.
#[derive(Debug)]
pub enum DialError {
    /// The server denied access to this client, or it speaks a different protocol.
    Denied(Reason),
    /// The server does not support tunneling, so the address may be a peer port rather than a
    /// client URL.
    NoTunnel(NoAnswer),
    /// Any other error.
    Failed(NoAnswer),
}

#[derive(Debug, thiserror::Error)]
#[error("its host name does not resolve ({0})")]
struct Unresolved(io::Error);

impl DialError {
    /// Creates the error for a failure that says nothing about the state of the server.
    pub fn failed(what: impl Into<String>) -> Self {
        Self::Failed(NoAnswer::silence(what))
    }
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        let what = error.to_string();
        let (absence, what) = match error.kind() {
            _ if is_untrusted(&error) => {
                return Self::Denied(Reason::Denied { what, cause: Denial::UntrustedServer });
            }
            io::ErrorKind::PermissionDenied => return Self::Denied(Reason::denied(what)),
            io::ErrorKind::Unsupported => return Self::Denied(Reason::Invalid(what)),
            io::ErrorKind::ConnectionRefused => (Absence::Stopped, "connection refused".into()),
            BrokenPipe | ConnectionReset | UnexpectedEof => (Absence::Closed, what),
            _ if error.get_ref().is_some_and(|it| it.is::<Unresolved>()) => {
                (Absence::Stopped, what)
            }
            _ => (Absence::Silent, what),
        };
        Self::Failed(NoAnswer { absence, what })
    }
}

/// Connects to `address` as the client `from`, sends a hello, and waits for the server's welcome.
/// The whole exchange must finish within `time_limit`.
pub(crate) async fn dial_and_handshake(
    address: &str,
    security: &Security,
    from: PeerIdentity,
    time_limit: Duration,
) -> Result<(HandshakeSocket, Welcome), DialError> {
    let conversation = async {
        let (stream, reached) = connect(address, time_limit).await?;
        let connection = match &security.login {
            Some(certificate) => Security::log_in_with(certificate, stream, &reached).await?,
            None => security.secure_dialled(stream, &reached, false).await?,
        };
        let mut socket = HandshakeSocket::new(Transport::new(connection)?)?;
        socket.send_hello(from, address).await?;
        match socket.receive_frame().await? {
            Frame::Welcome(welcome) => {
                socket.decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
                Ok((socket, welcome))
            }
            Frame::Rejected(rejected) => Err(match rejected.reason {
                HelloReason::Denied(what) => DialError::Denied(Reason::denied(what)),
                HelloReason::Invalid(what) if rejected.rejecter.data.contains_key(IMPORTING) => {
                    let absence = Absence::OutOfService(ProblemKind::Importing);
                    DialError::Failed(NoAnswer { absence, what })
                }
                HelloReason::OtherStateMachine => DialError::Denied(Reason::OtherStateMachine {
                    name: rejected.rejecter.state_machine,
                }),
                _ => DialError::failed(rejected.to_string()),
            }),
            _ => Err(DialError::failed("unexpected frame in response to the hello")),
        }
    };
    timeout(time_limit, conversation).await.map_err(io::Error::from)?
}

/// Opens a TCP connection to `address`. Each connection attempt times out after `time_limit`.
///
/// An address can list several alternatives, so this also returns the alternative that was reached.
/// Host names are resolved on every call, because a member's IP address can change.
pub(crate) async fn connect(
    address: &str,
    time_limit: Duration,
) -> io::Result<(TcpStream, Address)> {
    let mut alternatives = parse(address)?.alternatives();
    // Try the alternatives in random order. One of them may lead to a different server, or use a
    // host name that the certificate does not cover, and it must not be chosen every time.
    alternatives.shuffle(&mut rand::rng());
    let attempt = move |address: Address| async move {
        let found = resolve(&address).await.map_err(|it| io::Error::other(Unresolved(it)))?;
        Ok((connect_to_any(found, time_limit).await?, address))
    };
    first_success(alternatives.into_iter().map(attempt).collect()).await
}

/// Connects to whichever of `addresses` accepts a connection first.
async fn connect_to_any(addresses: Vec<SocketAddr>, time_limit: Duration) -> io::Result<TcpStream> {
    let attempt = move |to: SocketAddr| async move {
        let silent = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer from {to}"));
        timeout(time_limit, TcpStream::connect(to)).await.map_err(silent)?
    };
    first_success(addresses.into_iter().map(attempt).collect()).await
}

/// Runs staggered connection attempts and returns the first one that succeeds.
///
/// The next attempt starts as soon as an earlier one fails, or after [`HEAD_START`]. An
/// unresponsive address therefore does not block the others ("Happy Eyeballs", RFC 8305).
async fn first_success<T: Send + 'static>(
    waiting: Vec<impl Future<Output = io::Result<T>> + Send + 'static>,
) -> io::Result<T> {
    let mut waiting = waiting.into_iter();
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::other("its host name has no address");
    loop {
        if let Some(attempt) = waiting.next() {
            attempts.spawn(attempt);
        }
        let Ok(finished) = timeout(HEAD_START, attempts.join_next()).await else { continue };
        // An empty set means that every attempt has failed.
        let Some(joined) = finished else { return Err(last_error) };
        match joined? {
            Ok(stream) => return Ok(stream),
            // Prefer "connection refused" to other errors, because it proves that the host is up
            // and that no process is listening.
            Err(_) if last_error.kind() == io::ErrorKind::ConnectionRefused => {}
            Err(error) => last_error = error,
        }
    }
}

pub(crate) fn parse(address: &str) -> io::Result<Address> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, format!("{error}"));
    address.parse().map_err(invalid)
}

/// Resolves an address to its current socket addresses. An address without a host resolves to
/// `127.0.0.1`. Fails if the host name does not resolve.
pub(crate) async fn resolve(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let Some(host) = address.host() else {
        return Ok(vec![SocketAddr::from(([127, 0, 0, 1], address.port()))]);
    };
    lookup_host((host, address.port())).await.map(Iterator::collect)
}

/// Converts the I/O error of a failed connection attempt to the form that the server expects.
pub(crate) fn no_connection(error: &io::Error) -> NoConnection {
    match (error.kind(), DeniedMember::in_error(error)) {
        (io::ErrorKind::ConnectionRefused, _) => NoConnection::Refused,
        (_, Some(DeniedMember { cluster, .. })) => NoConnection::Denied { cluster },
        (io::ErrorKind::PermissionDenied, _) => NoConnection::Untrusted(error.to_string()),
        _ => NoConnection::Failed(error.to_string()),
    }
}

// The test needs a listener with a backlog of zero, which only Linux supports.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[test]
    fn an_error_is_classified_by_its_cause() {
        let absence = |error: io::Error| match error.into() {
            DialError::Failed(error) => error.absence,
            other => panic!("{other:?}"),
        };
        let unresolved = Unresolved(io::Error::other("no such name"));
        assert_eq!(absence(io::Error::other(unresolved)), Absence::Stopped);
        assert_eq!(absence(io::ErrorKind::ConnectionRefused.into()), Absence::Stopped);
        assert_eq!(absence(io::ErrorKind::UnexpectedEof.into()), Absence::Closed);
        assert_eq!(absence(io::Error::other("refused, closed")), Absence::Silent);
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hold_up_the_next() {
        // A listener whose backlog is full does not respond to new connection attempts.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let full = socket.listen(0).unwrap();
        let silent = full.local_addr().unwrap();
        let _queued = TcpStream::connect(silent).await.unwrap();
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let good = open.local_addr().unwrap();

        let connected = connect_to_any(vec![silent, good], Duration::from_secs(3600));
        let stream = timeout(Duration::from_secs(30), connected).await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), good);
        let error = connect_to_any(vec![silent], Duration::from_millis(1)).await.unwrap_err();
        assert_eq!(error.to_string(), format!("no answer from {silent}"));
    }
}
