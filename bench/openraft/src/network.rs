//! The transport: postcard messages with a length prefix, over TCP. Appends are pipelined on a
//! persistent connection. Votes and snapshots are rare, so each opens its own connection.

use std::{io, pin::pin};

use bytes::{Buf, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult, StreamAppendResult};
use openraft::raft::{SnapshotResponse, VoteRequest, VoteResponse};
use openraft::type_config::alias::{SnapshotMetaOf, VoteOf};
use openraft::{BasicNode, RaftNetworkFactory, RaftNetworkV2};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::{Failure, Raft, Types, storage::Snapshot};

type Append = AppendEntriesRequest<Types>;
type Answer<T> = Result<T, RPCError<Types>>;

/// The first message on a connection.
#[derive(Serialize, Deserialize)]
enum Opening {
    Appends,
    Vote(VoteRequest<Types>),
    Snapshot(VoteOf<Types>, SnapshotMetaOf<Types>, u64),
}

struct Reader(OwnedReadHalf, BytesMut);
struct Writer(OwnedWriteHalf, Vec<u8>);

fn split(socket: TcpStream) -> io::Result<(Reader, Writer)> {
    socket.set_nodelay(true)?;
    let (read, write) = socket.into_split();
    Ok((Reader(read, BytesMut::with_capacity(1 << 18)), Writer(write, Vec::new())))
}

impl Reader {
    /// Can be canceled, because a partial message stays in the buffer.
    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let Self(socket, buffer) = self;
        loop {
            if let Some((length, rest)) = buffer.split_first_chunk()
                && let Some(body) = rest.get(..u32::from_le_bytes(*length) as usize)
            {
                let message = postcard::from_bytes(body).map_err(io::Error::other);
                buffer.advance(4 + body.len());
                return message;
            }
            buffer.reserve(1 << 17);
            if socket.read_buf(buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

impl Writer {
    async fn send(&mut self, message: impl Serialize) -> io::Result<()> {
        let Self(socket, buffer) = self;
        buffer.resize(4, 0);
        postcard::to_extend(&message, buffer).map_err(io::Error::other)?;
        let length = buffer.len() as u32 - 4;
        buffer[..4].copy_from_slice(&length.to_le_bytes());
        socket.write_all(buffer).await
    }
}

pub async fn serve(listener: TcpListener, raft: Raft) -> io::Result<()> {
    loop {
        tokio::spawn(answer(listener.accept().await?.0, raft.clone()));
    }
}

async fn answer(socket: TcpStream, raft: Raft) -> Result<(), Failure> {
    let (mut reader, mut writer) = split(socket)?;
    match reader.receive().await? {
        Opening::Appends => {
            let requests = stream::unfold(reader, async |mut reader| {
                Some((reader.receive::<Append>().await.ok()?, reader))
            });
            let mut results = pin!(raft.stream_append(requests));
            while let Some(result) = results.next().await {
                let result: StreamAppendResult<Types> = result?.map_err(Into::into);
                writer.send(result).await?;
            }
        }
        Opening::Vote(request) => writer.send(raft.vote(request).await?).await?,
        Opening::Snapshot(vote, meta, snapshot) => {
            let response = raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await?;
            writer.send(response).await?;
        }
    }
    Ok(())
}

pub struct Peers;

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, _: u64, node: &BasicNode) -> Peer {
        Peer { address: node.addr.clone(), idle: None }
    }
}

pub struct Peer {
    address: String,
    /// The connection of the previous stream of appends, if all of them were accepted.
    idle: Option<(Reader, Writer)>,
}

fn failed(error: io::Error) -> RPCError<Types> {
    Unreachable::new(&error).into()
}

impl Peer {
    async fn open(&self, opening: Opening) -> io::Result<(Reader, Writer)> {
        let (reader, mut writer) = split(TcpStream::connect(&self.address).await?)?;
        writer.send(opening).await?;
        Ok((reader, writer))
    }

    async fn call<T: DeserializeOwned>(&self, opening: Opening) -> Answer<T> {
        let (mut reader, _writer) = self.open(opening).await.map_err(failed)?;
        reader.receive().await.map_err(failed)
    }
}

/// Sends appends without waiting for the answers to earlier ones.
struct Pipeline<'a, S> {
    peer: &'a mut Peer,
    connection: (Reader, Writer),
    requests: stream::Fuse<S>,
    unanswered: usize,
}

impl<S: Stream<Item = Append> + Unpin> Pipeline<'_, S> {
    /// Returns the next answer, and the pipeline unless the answer is a rejection.
    async fn next(mut self) -> Answer<Option<(AppendResult<Types>, Option<Self>)>> {
        loop {
            tokio::select! {
                biased;
                result = self.connection.0.receive(), if self.unanswered > 0 => {
                    let result: StreamAppendResult<Types> = result.map_err(failed)?;
                    self.unanswered -= 1;
                    let rest = result.is_ok().then_some(self);
                    return Ok(Some((result.map_err(Into::into), rest)));
                }
                Some(request) = self.requests.next() => {
                    self.connection.1.send(request).await.map_err(failed)?;
                    self.unanswered += 1;
                }
                else => {
                    self.peer.idle = Some(self.connection);
                    return Ok(None);
                }
            }
        }
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = u64;

    async fn append_entries(&mut self, _: Append, _: RPCOption) -> Answer<AppendResult<Types>> {
        unreachable!("only the default `stream_append` calls this")
    }

    fn stream_append<'s, S: Stream<Item = Append> + Send + Unpin + 'static>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Answer<BoxStream<'s, Answer<AppendResult<Types>>>>> {
        Box::pin(async move {
            let connection = match self.idle.take() {
                Some(connection) => connection,
                None => self.open(Opening::Appends).await.map_err(failed)?,
            };
            let requests = requests.fuse();
            let pipeline = Pipeline { peer: self, connection, requests, unanswered: 0 };
            let answers = stream::try_unfold(Some(pipeline), |rest| async move {
                let Some(pipeline) = rest else { return Ok(None) };
                pipeline.next().await
            });
            Ok(Box::pin(answers) as BoxStream<_>)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Answer<VoteResponse<Types>> {
        self.call(Opening::Vote(request)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.call(Opening::Snapshot(vote, snapshot.meta, snapshot.snapshot)).await?)
    }
}
