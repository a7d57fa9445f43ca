//! Servers that are no members yet talk to each other at the port of the members, under its rules of access.
//!
//! A question is a client's hello with the text in its data. The answer is a sequence of chunks, and a ping ends
//! it. A node that runs at the address takes the hello for that of a client, and so tells its cluster.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftwright_protocol::hello::{
    ExpectedIdentity, Hello, HelloReason, HelloRefused, PeerIdentity, Protocols, Role,
};
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame};
use raftwright_protocol::{Address, UserId};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::net::dial;
use crate::net::handshake_socket::HandshakeSocket;
use crate::net::handshake_threads::{ACCEPT_RETRY, RuntimeThread};
use crate::net::transport::Transport;
use crate::runtime::listen::ListenAddress;
use crate::security::policy::Security;
use crate::{Builder, Failure};

/// Name of the question in the data of a hello.
const QUESTION: &str = "question";

/// Time in which the machine at an address must answer.
const CONNECT_MAX: Duration = Duration::from_secs(2);

/// Time without progress after which a conversation ends. A handshake may wait for several name servers.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Inbound connections at the same time, at most.
const CONNECTIONS_MAX: usize = 256;

const CHUNK_BYTES: u64 = 256 * 1024;

/// Gives the answer to a question.
type Answerer = dyn Fn(&str) -> io::Result<Box<dyn Read + Send>> + Send + Sync;

/// Answers the questions of future members until it is dropped, and asks them. See
/// [`FrontendBuilder::rendezvous`](crate::frontend::FrontendBuilder::rendezvous).
#[derive(Debug)]
pub struct Rendezvous {
    thread: RuntimeThread,
    security: Arc<Security>,
}

/// Who was found at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Met {
    /// A [`Rendezvous`], which has answered.
    Rendezvous,
    /// A node, with the id of its cluster if it has one.
    Node(Option<u128>),
}

impl Rendezvous {
    /// See [`FrontendBuilder::rendezvous`](crate::frontend::FrontendBuilder::rendezvous).
    pub(crate) fn open(builder: Builder, answer: Box<Answerer>) -> Result<Option<Self>, Failure> {
        let own = builder.own_address()?.clone();
        let Some(listeners) = ListenAddress::open(&own, builder.bind)?.listeners else {
            return Ok(None);
        };
        let thread =
            RuntimeThread::start("raft-rendezvous").map_err(Failure::cannot("start a thread"))?;
        let security = Arc::new(builder.security);
        let host = Arc::new(Host { security: Arc::clone(&security), own, answer });
        for listener in listeners {
            let _runtime = thread.runtime.enter();
            let listener =
                TcpListener::from_std(listener).map_err(Failure::cannot("watch sockets"))?;
            tokio::spawn(Arc::clone(&host).accept_from(listener));
        }
        Ok(Some(Self { thread, security }))
    }

    /// Asks the server at an address a short question, and writes its answer to `to`. This blocks.
    ///
    /// # Errors
    /// The server cannot be reached, refuses this one, or breaks off. `to` may have a part of the answer.
    pub fn ask(&self, address: &str, question: &str, to: &mut dyn Write) -> io::Result<Met> {
        self.thread.runtime.block_on(async {
            let mut socket = timeout(SILENCE_MAX, self.send(address, question)).await??;
            loop {
                match timeout(SILENCE_MAX, socket.receive_frame()).await?? {
                    Frame::Ping { .. } => return Ok(Met::Rendezvous),
                    Frame::SnapshotChunk { bytes, .. } => to.write_all(&bytes)?,
                    Frame::Welcome(welcome) => return Ok(Met::Node(welcome.from.cluster)),
                    Frame::Refused(refused) => return Err(io::Error::other(refused.why())),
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
        let hello = Hello {
            protocol: Protocols::OURS,
            role: Role::Client,
            from: PeerIdentity { data, ..PeerIdentity::default() },
            to: ExpectedIdentity { address: address.to_owned(), ..ExpectedIdentity::default() },
            starts: Vec::new(),
        };
        socket.send_frame(&Frame::Hello(hello)).await?;
        Ok(socket)
    }
}

/// What the tasks for inbound connections share.
struct Host {
    security: Arc<Security>,
    own: Address,
    answer: Box<Answerer>,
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
                // The dialler reports a failure, and asks again.
                let _answered = host.converse(stream).await;
                drop(permit);
            });
        }
    }

    async fn converse(&self, stream: TcpStream) -> io::Result<()> {
        let (mut socket, question) = timeout(SILENCE_MAX, self.receive_question(stream)).await??;
        let mut answer = (self.answer)(&question)?;
        let mut offset = 0;
        loop {
            let mut bytes = Vec::new();
            let length = answer.by_ref().take(CHUNK_BYTES).read_to_end(&mut bytes)?;
            if length == 0 {
                return timeout(SILENCE_MAX, socket.send_frame(&Frame::Ping { nonce: 0 })).await?;
            }
            let chunk = Frame::SnapshotChunk { offset, bytes: Bytes::from(bytes) };
            timeout(SILENCE_MAX, socket.send_frame(&chunk)).await??;
            offset += length as u64;
        }
    }

    /// Returns the question of a future member, and refuses all others.
    async fn receive_question(&self, stream: TcpStream) -> io::Result<(HandshakeSocket, String)> {
        let address = self.own.to_string();
        let connection = self.security.secure_accepted(stream, &address).await?;
        let connection = connection.ok_or(ErrorKind::UnexpectedEof)?;
        let may_be_member = [UserId::ROOT, UserId::PEER].contains(&connection.credential.user);
        let mut socket = HandshakeSocket::new(Transport::new(connection)?)?;
        if let Frame::Hello(mut hello) = socket.receive_frame().await?
            && may_be_member
            && let Some(question) = hello.from.data.remove(QUESTION)
        {
            return Ok((socket, question));
        }
        let refused = HelloRefused {
            reason: HelloReason::Invalid(
                "it is still preparing its data, and no member yet".into(),
            ),
            refuser: PeerIdentity { address, ..PeerIdentity::default() },
            refused: PeerIdentity::default(),
        };
        socket.send_frame(&Frame::Refused(Box::new(refused))).await?;
        Err(ErrorKind::PermissionDenied.into())
    }
}
