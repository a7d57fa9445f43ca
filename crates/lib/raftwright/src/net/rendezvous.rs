//! A small request/response protocol for servers that are not cluster members yet, for example
//! while they agree on an import from etcd. It uses the peer port and that port's access rules.
//!
//! The protocol reuses the existing frame types:
//!
//! ```text
//! request    Hello with the client role, and the request text in its data
//! response   any number of SnapshotChunk frames, then a Ping that marks the end
//! ```
//!
//! If a regular node is already running at the address, it treats the request as an ordinary client
//! hello. The caller then asks for its status. Conversely, an ordinary client that reaches a
//! [`Rendezvous`] is rejected with a description of what the server is doing.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftwright_protocol::hello::{HelloReason, HelloRejected, PeerIdentity, Role};
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame};
use raftwright_protocol::{Address, Answer, NodeStatus, Reply, Request};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::net::dial::{self, IMPORTING};
use crate::net::handshake_socket::HandshakeSocket;
use crate::net::handshake_threads::{ACCEPT_RETRY, LOOKUPS_MAX, RuntimeThread};
use crate::net::transport::{HANDSHAKE_MAX, Transport};
use crate::runtime::listen::ListenAddress;
use crate::security::policy::Security;
use crate::{Builder, Failure};

/// Key of the request text in the data of a hello.
const QUESTION: &str = "question";

/// Timeout for establishing a TCP connection.
const CONNECT_MAX: Duration = Duration::from_secs(2);

/// An exchange is aborted after this long without progress. The timeout is generous because a
/// handshake may have to wait for several unresponsive name servers.
const IDLE_TIMEOUT: Duration = HANDSHAKE_MAX.saturating_add(LOOKUPS_MAX);

/// Maximum number of concurrent inbound connections.
const CONNECTIONS_MAX: usize = 256;

const CHUNK_BYTES: u64 = 256 * 1024;

/// A function that returns the response to a request.
type Answerer = dyn Fn(&str) -> io::Result<Box<dyn Read + Send>> + Send + Sync;

/// A function that says what the server is doing or waiting for.
type Activity = dyn Fn() -> String + Send + Sync;

/// Exchanges requests with the other members of a future cluster, before any node is started. It
/// serves incoming requests until it is dropped.
///
/// Created by [`Builder::rendezvous`].
#[derive(Debug)]
pub struct Rendezvous {
    thread: RuntimeThread,
    security: Arc<Security>,
}

/// The kind of server that responded to [`Rendezvous::ask`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Responder {
    /// Another [`Rendezvous`]. Its complete response was received.
    Rendezvous,
    /// A running node. The value is its status.
    Node(Box<NodeStatus>),
}

impl Rendezvous {
    /// See [`Builder::rendezvous`].
    pub(crate) fn open(
        builder: Builder,
        answer: Box<Answerer>,
        activity: Box<Activity>,
    ) -> Result<Option<Self>, Failure> {
        let own = builder.own_address()?.clone();
        let Some(listeners) = ListenAddress::open(&own, builder.bind)?.listeners else {
            return Ok(None);
        };
        let thread =
            RuntimeThread::start("raft-rendezvous").map_err(Failure::cannot("start a thread"))?;
        let security = Arc::new(builder.security);
        let host = Arc::new(Host { security: Arc::clone(&security), own, answer, activity });
        for listener in listeners {
            let _guard = thread.runtime.enter();
            let listener = TcpListener::from_std(listener)
                .map_err(Failure::cannot("register the listening sockets"))?;
            tokio::spawn(Arc::clone(&host).accept_from(listener));
        }
        Ok(Some(Self { thread, security }))
    }

    /// Sends a short request to the server at `address` and writes the response to `to`. Blocks
    /// until the response is complete.
    ///
    /// # Errors
    /// Fails if the server is unreachable, rejects this server, disconnects, or makes no progress
    /// for 30 s. In that case, `to` may have received part of the response.
    pub fn ask(&self, address: &str, question: &str, to: &mut dyn Write) -> io::Result<Responder> {
        self.thread.runtime.block_on(async {
            let mut socket = timeout(IDLE_TIMEOUT, self.send(address, question)).await??;
            loop {
                match timeout(IDLE_TIMEOUT, socket.receive_frame()).await?? {
                    Frame::Ping { .. } => return Ok(Responder::Rendezvous),
                    Frame::SnapshotChunk { bytes, .. } => to.write_all(&bytes)?,
                    Frame::Welcome(_) => {
                        let request = Frame::Request { id: 1, request: Request::STATUS };
                        timeout(IDLE_TIMEOUT, socket.send_frame(&request)).await??;
                    }
                    Frame::Reply {
                        reply: Reply { answer: Answer::Report(report), .. }, ..
                    } => {
                        return Ok(Responder::Node(Box::new(report.status)));
                    }
                    Frame::Rejected(rejected) => return Err(io::Error::other(rejected.why())),
                    _ => return Err(ErrorKind::InvalidData.into()),
                }
            }
        })
    }

    async fn send(&self, address: &str, question: &str) -> io::Result<HandshakeSocket> {
        let (stream, reached) = dial::connect(address, CONNECT_MAX).await?;
        let connection = self.security.secure_dialled(stream, &reached, true).await?;
        let mut socket = HandshakeSocket::new(Transport::new(connection)?)?;
        socket.decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        let data = [(QUESTION.to_owned(), question.to_owned())].into();
        socket.send_hello(PeerIdentity { data, ..PeerIdentity::default() }, address).await?;
        Ok(socket)
    }
}

/// State shared by the tasks that handle inbound connections.
struct Host {
    security: Arc<Security>,
    own: Address,
    answer: Box<Answerer>,
    activity: Box<Activity>,
}

impl Host {
    async fn accept_from(self: Arc<Self>, listener: TcpListener) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY).await;
                continue;
            };
            let host = Arc::clone(&self);
            tokio::spawn(async move {
                // Errors can be ignored here, because the requester reports them and retries.
                let _answered = host.serve_request(stream).await;
                drop(permit);
            });
        }
    }

    /// Receives one request and streams the response back in chunks.
    async fn serve_request(&self, stream: TcpStream) -> io::Result<()> {
        let (mut socket, question) = timeout(IDLE_TIMEOUT, self.receive_question(stream)).await??;
        let mut answer = match (self.answer)(&question) {
            Ok(answer) => answer,
            Err(error) => {
                let reason = HelloReason::Invalid(error.to_string());
                return timeout(IDLE_TIMEOUT, socket.reject(&self.own.to_string(), reason)).await?;
            }
        };
        let mut offset = 0;
        loop {
            let mut bytes = Vec::new();
            let length = answer.by_ref().take(CHUNK_BYTES).read_to_end(&mut bytes)?;
            if length == 0 {
                return timeout(IDLE_TIMEOUT, socket.send_frame(&Frame::Ping { nonce: 0 })).await?;
            }
            let chunk = Frame::SnapshotChunk { offset, bytes: Bytes::from(bytes) };
            timeout(IDLE_TIMEOUT, socket.send_frame(&chunk)).await??;
            offset += length as u64;
        }
    }

    /// Runs the handshake and returns the request. Rejects ordinary hellos, and anyone who would
    /// not be allowed to connect as a member.
    async fn receive_question(&self, stream: TcpStream) -> io::Result<(HandshakeSocket, String)> {
        let address = self.own.to_string();
        let connection = self.security.secure_accepted(stream, &address).await?;
        let connection = connection.ok_or(ErrorKind::UnexpectedEof)?;
        let may_be_member = connection.credential.is_server();
        let mut socket = HandshakeSocket::new(Transport::new(connection)?)?;
        let mut why = "the server is still preparing its data and is not a member yet".to_owned();
        if let Frame::Hello(mut hello) = socket.receive_frame().await?
            && may_be_member
        {
            if let Some(question) = hello.from.data.remove(QUESTION) {
                return Ok((socket, question));
            }
            if matches!(hello.role, Role::Client) {
                why = (self.activity)();
            }
        }

        let data = [(IMPORTING.to_owned(), String::new())].into();
        let rejected = HelloRejected {
            reason: HelloReason::Invalid(why),
            rejecter: PeerIdentity { address, data, ..PeerIdentity::default() },
            rejected: PeerIdentity::default(),
        };
        socket.send_frame(&Frame::Rejected(Box::new(rejected))).await?;
        Err(ErrorKind::PermissionDenied.into())
    }
}
