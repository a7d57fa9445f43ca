//! Connecting to an address, and the hello of a client.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use raftwright_protocol::hello::{Hello, HelloReason, Welcome};
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame};
use raftwright_protocol::{Address, Reason};
use raftwright_server::server::NoConnection;
use rand::seq::SliceRandom;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::net::handshake_socket::HandshakeSocket;
use crate::net::transport::Transport;
use crate::security::policy::{DeniedMember, Security};

/// Time after which the next address of a host is tried, too.
const HEAD_START: Duration = Duration::from_millis(250);

/// Reason why a client does not get through to a server.
#[derive(Debug)]
pub enum DialError {
    /// The server does not let this client in, or speaks another protocol.
    Denied(Reason),
    /// The server does not speak the protocol of a tunnel, so this may be the port of the members. The text is for people.
    NoTunnel(String),
    /// Any other error, as text for people.
    Failed(String),
}

impl From<io::Error> for DialError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Failed("nobody listens there".into()),
            io::ErrorKind::PermissionDenied => {
                Self::Denied(Reason::Denied { what: error.to_string() })
            }
            io::ErrorKind::Unsupported => Self::Denied(Reason::Invalid(error.to_string())),
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// Connects to an address, sends a hello, and waits for the welcome.
pub(crate) async fn dial_and_handshake(
    address: &str,
    security: &Security,
    hello: Hello,
    time_limit: Duration,
) -> Result<(HandshakeSocket, Welcome), DialError> {
    let conversation = async {
        let (stream, address) = connect(address, time_limit).await?;
        let connection = match &security.login {
            Some(certificate) => Security::log_in_with(certificate, stream, &address).await?,
            None => security.secure_dialled(stream, &address, false).await?,
        };
        let mut socket = HandshakeSocket::new(Transport::new(connection)?)?;
        socket.send_frame(&Frame::Hello(hello)).await?;
        match socket.receive_frame().await? {
            Frame::Welcome(welcome) => {
                socket.decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
                Ok((socket, welcome))
            }
            Frame::Refused(refused) => Err(match refused.reason {
                HelloReason::Denied(what) => DialError::Denied(Reason::Denied { what }),
                HelloReason::OtherStateMachine => DialError::Denied(Reason::OtherStateMachine {
                    name: refused.refuser.state_machine,
                }),
                _ => DialError::Failed(refused.to_string()),
            }),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "no welcome").into()),
        }
    };
    timeout(time_limit, conversation).await.map_err(io::Error::from)?
}

/// Connects to an address, whose machine must answer within `time_limit`. Also returns the alternative that has
/// answered. Host names are resolved at every attempt, because a member may move.
pub(crate) async fn connect(
    address: &str,
    time_limit: Duration,
) -> io::Result<(TcpStream, Address)> {
    let mut alternatives = parse(address)?.alternatives();
    // One of them may lead to another server, or have a host that the certificate lacks. It must not win each time.
    alternatives.shuffle(&mut rand::rng());
    let attempt = move |address: Address| async move {
        let unresolved =
            |error| io::Error::other(format!("its host name does not resolve ({error})"));
        let found = resolve(&address).await.map_err(unresolved)?;
        Ok((connect_to_any(found, time_limit).await?, address))
    };
    first_success(alternatives.into_iter().map(attempt).collect()).await
}

/// Returns the first connection to one of these addresses.
async fn connect_to_any(addresses: Vec<SocketAddr>, time_limit: Duration) -> io::Result<TcpStream> {
    let attempt = move |to: SocketAddr| async move {
        let silent = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer from {to}"));
        timeout(time_limit, TcpStream::connect(to)).await.map_err(silent)?
    };
    first_success(addresses.into_iter().map(attempt).collect()).await
}

/// Starts these attempts to connect in turn, until one succeeds. A silent one does not hold up the others (RFC 8305).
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
        let Ok(ended) = timeout(HEAD_START, attempts.join_next()).await else { continue };
        match ended.transpose()? {
            Some(Ok(stream)) => return Ok(stream),
            // Keep "connection refused" over other errors: it shows that the host is up and nothing
            // listens.
            Some(Err(_)) if last_error.kind() == io::ErrorKind::ConnectionRefused => {}
            Some(Err(error)) => last_error = error,
            None => return Err(last_error),
        }
    }
}

pub(crate) fn parse(address: &str) -> io::Result<Address> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidInput, format!("{error}"));
    address.parse().map_err(invalid)
}

/// Resolves an address to its current socket addresses. An error means that the host name does not
/// resolve.
pub(crate) async fn resolve(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let Some(host) = address.host() else {
        return Ok(vec![SocketAddr::from(([127, 0, 0, 1], address.port()))]);
    };
    lookup_host((host, address.port())).await.map(Iterator::collect)
}

/// Converts the I/O error of a failed dial to the error that the server gets.
pub(crate) fn no_connection(error: &io::Error) -> NoConnection {
    match (error.kind(), DeniedMember::in_error(error)) {
        (io::ErrorKind::ConnectionRefused, _) => NoConnection::Refused,
        (_, Some(DeniedMember { cluster, .. })) => NoConnection::Denied { cluster },
        _ => NoConnection::Failed(error.to_string()),
    }
}

// Only Linux lets a listener have an empty queue.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn a_silent_address_does_not_hold_up_the_next() {
        // A listener with a full queue answers nothing.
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
