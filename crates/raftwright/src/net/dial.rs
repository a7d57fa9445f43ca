//! Connecting to an address, and the hello of a client.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use raftwright_protocol::hello::{Hello, HelloReason, Welcome};
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame};
use raftwright_protocol::{Address, Reason};
use raftwright_server::server::NoConnection;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::net::handshake_socket::HandshakeSocket;
use crate::net::transport::Transport;
use crate::security::policy::{DeniedMember, Security};

/// Reason why connecting to a server did not lead to a welcome.
#[derive(Debug)]
pub(crate) enum DialError {
    /// The server does not let this client in, or speaks another protocol.
    Denied(Reason),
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
        let stream = connect(address).await?;
        let connection = match &security.login {
            Some(certificate) => {
                Security::log_in_with(certificate, stream, &parse(address)?).await?
            }
            None => security.secure_dialled(stream, address, !security.secret.is_empty()).await?,
        };
        let mut talk = HandshakeSocket::new(Transport::new(connection)?)?;
        talk.send_frame(&Frame::Hello(hello)).await?;
        match talk.receive_frame().await? {
            Frame::Welcome(welcome) => {
                talk.decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
                Ok((talk, welcome))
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

/// Connects to an address. Host names are resolved at every attempt, because a member may move.
pub(crate) async fn connect(address: &str) -> io::Result<TcpStream> {
    TcpStream::connect(&*resolve(&parse(address)?).await?).await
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
