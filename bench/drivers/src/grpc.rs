//! A client for etcd's version 3 API, with the few calls and fields that the drivers need.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{self, ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::Request;
use prost::Message;
use tokio::net::TcpStream;
use tokio::{task, time};

use crate::Outcome;

const TIMEOUT: Duration = Duration::from_secs(60);

/// HTTP/2 flow-control window in bytes, large enough for many answers at once.
const WINDOW_BYTES: u32 = 16 << 20;

/// Length of the gRPC prefix of each message: a compression flag and the message's length.
const PREFIX_BYTES: usize = 5;

#[derive(Clone, PartialEq, Message)]
pub struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// Its first two fields are also a request to delete or to watch the keys.
#[derive(Clone, PartialEq, Message)]
pub struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub limit: i64,
    #[prost(int64, tag = "4")]
    pub revision: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct RangeResponse {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub kvs: Vec<Bytes>,
    #[prost(int64, tag = "4")]
    pub count: i64,
}

/// Any response, without the fields after its header.
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    #[prost(message, required, tag = "1")]
    pub header: Header,
}

#[derive(Clone, PartialEq, Message)]
pub struct Header {
    #[prost(int64, tag = "3")]
    pub revision: i64,
    #[prost(uint64, tag = "4")]
    pub raft_term: u64,
}

/// Connection to one server.
#[derive(Clone)]
pub struct Etcd {
    requests: SendRequest<Bytes>,
    server: String,
}

/// The responses of a streaming call.
pub struct Responses {
    body: RecvStream,
    buffer: BytesMut,
}

impl Etcd {
    pub async fn connect(server: &str) -> Outcome<Self> {
        let socket = TcpStream::connect(server).await?;
        socket.set_nodelay(true)?;
        let mut builder = client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder.handshake(socket).await?;
        task::spawn_local(async move {
            // Pending requests receive the error.
            let _ended = connection.await;
        });
        Ok(Self { requests, server: server.into() })
    }

    pub async fn put(&self, key: u64, value: Bytes) -> Outcome<Response> {
        self.call("/etcdserverpb.KV/Put", &PutRequest { key: key_name(key), value }).await
    }

    pub async fn get(&self, key: u64) -> Outcome<()> {
        let request = RangeRequest { key: key_name(key), ..Default::default() };
        let found: RangeResponse = self.call("/etcdserverpb.KV/Range", &request).await?;
        if found.count == 1 { Ok(()) } else { Err("a key is missing".into()) }
    }

    /// Makes a call with one request and one response.
    pub async fn call<A: Message + Default>(
        &self,
        path: &str,
        message: &impl Message,
    ) -> Outcome<A> {
        let answer = time::timeout(TIMEOUT, self.exchange(path, message)).await??;
        Ok(A::decode(answer.slice(PREFIX_BYTES.min(answer.len())..))?)
    }

    /// Begins a streaming call with its first request.
    pub async fn stream(
        &self,
        path: &str,
        first: &impl Message,
    ) -> Outcome<(SendStream<Bytes>, Responses)> {
        let (answer, mut requests) = self.begin(path).await?;
        requests.send_data(framed(first)?, false)?;
        let body = time::timeout(TIMEOUT, answer).await??.into_body();
        Ok((requests, Responses { body, buffer: BytesMut::new() }))
    }

    async fn begin(&self, path: &str) -> Outcome<(ResponseFuture, SendStream<Bytes>)> {
        let request = Request::post(format!("http://{}{path}", self.server))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        Ok(self.requests.clone().ready().await?.send_request(request, false)?)
    }

    async fn exchange(&self, path: &str, message: &impl Message) -> Outcome<Bytes> {
        let (answer, mut stream) = self.begin(path).await?;
        stream.send_data(framed(message)?, true)?;
        let (head, mut body) = answer.await?.into_parts();
        let mut bytes = BytesMut::new();
        while let Some(piece) = body.data().await {
            let piece = piece?;
            body.flow_control().release_capacity(piece.len())?;
            bytes.extend_from_slice(&piece);
        }
        let trailers = body.trailers().await?;
        // Without a body, the status is in the headers.
        let status = trailers.as_ref().unwrap_or(&head.headers);
        match status.get("grpc-status") {
            Some(code) if code == "0" => Ok(bytes.freeze()),
            _ => Err(format!("the server refused a request: {status:?}").into()),
        }
    }
}

impl Responses {
    /// Waits for the next response. The end of the stream is an error.
    pub async fn next<A: Message + Default>(&mut self) -> Outcome<A> {
        self.fill(PREFIX_BYTES).await?;
        self.buffer.advance(1);
        let length = self.buffer.get_u32() as usize;
        self.fill(length).await?;
        Ok(A::decode(self.buffer.split_to(length).freeze())?)
    }

    async fn fill(&mut self, bytes: usize) -> Outcome<()> {
        while self.buffer.len() < bytes {
            let piece = self.body.data().await.ok_or("the server ended a stream")??;
            self.body.flow_control().release_capacity(piece.len())?;
            self.buffer.extend_from_slice(&piece);
        }
        Ok(())
    }
}

/// Returns the key with this number, as `raft bench` names it.
pub fn key_name(key: u64) -> Bytes {
    format!("bench/{key:08}").into()
}

/// Encodes a message with its gRPC prefix.
pub fn framed(message: &impl Message) -> Outcome<Bytes> {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
    message.encode(&mut bytes)?;
    Ok(bytes.freeze())
}
