//! A minimal gRPC client that makes calls over a single HTTP/2 connection.
//!
//! Each call sends one request message, and receives either one response or a stream of responses.
//! The client does not reconnect or retry, and it sets no timeouts. Those are left to the caller.

use std::error::Error;

use axum::http::{HeaderMap, Request};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::RecvStream;
use h2::client::SendRequest;
use prost::Message;
use raftwright_protocol::ProblemKind;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::ClientUrl;
use crate::method::Method;
use crate::services::auth::login::DIAGNOSIS_HEADER;

/// HTTP/2 flow-control window of each stream: how much data the server may send before the client
/// reads it.
const WINDOW_BYTES: u32 = 32 << 20;

/// Size of the header that precedes each gRPC message: a compression flag (1 byte) and the message
/// length (4 bytes).
const HEAD_BYTES: usize = 5;

/// How many canceled calls `h2` remembers.
///
/// Responses to a canceled call can still arrive. If `h2` has already forgotten the call, it treats
/// these responses as an attack.
const DROPPED_CALLS_MAX: usize = 1024;

/// Any error of a connection or a call.
pub type Failure = Box<dyn Error + Send + Sync>;

/// The [`Failure`] of a call to which the server responded with a gRPC error status.
#[derive(Debug, derive_more::Display)]
#[display("{text} (code {code})")]
pub struct CallError {
    /// The gRPC status code.
    pub code: u8,
    /// The gRPC status message.
    pub text: String,
    /// The cause of the error and how to fix it, from the `raft-reason` header. etcd does not send
    /// this header.
    pub reason: Option<String>,
    /// What keeps the server from serving, from the `raft-problem` header.
    pub problem: Option<ProblemKind>,
}

impl Error for CallError {}

/// An HTTP/2 connection to one server. If the connection fails, the channel does not reconnect.
pub struct Channel {
    url: ClientUrl,
    sender: SendRequest<Bytes>,
    /// The task that drives the connection. Dropping the channel aborts this task.
    _task: JoinSet<()>,
}

/// The request metadata (HTTP/2 headers) of a call.
pub struct Metadata {
    /// The authentication token, or an empty string if the client has not authenticated.
    pub token: String,
    /// Whether to send the `hasleader` header. A member that has no leader then rejects the call,
    /// or cancels it if it is already running.
    pub needs_leader: bool,
    /// Whether to send the `raft-diagnosis` header. A member that has no quorum then rejects wrong
    /// credentials according to its own copy of the users, instead of waiting for a leader.
    pub is_diagnosis: bool,
}

/// The stream of response messages of a call.
pub struct Messages {
    body: RecvStream,
    buffer: BytesMut,
}

impl Channel {
    /// Connects to a URL. Uses `tls` only if the scheme is `https`. Otherwise, a server on this machine
    /// must belong to one of the `local_servers`, if they are given.
    pub(super) async fn open(
        url: &ClientUrl,
        tls: &TlsConnector,
        local_servers: Option<&raftwright::LocalUsers>,
    ) -> Result<Self, Failure> {
        let stream = TcpStream::connect((url.host(), url.address.port())).await?;
        stream.set_nodelay(true)?;
        if !url.is_tls {
            if let Some(users) = local_servers {
                users.check_listener(stream.local_addr()?, stream.peer_addr()?)?;
            }
            return Self::on(stream, url).await;
        }
        let name = ServerName::try_from(url.host().to_owned())?;
        Self::on(tls.connect(name, stream).await?, url).await
    }

    /// Starts an HTTP/2 connection on a stream that is already connected.
    pub async fn on(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        url: &ClientUrl,
    ) -> Result<Self, Failure> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(3 * WINDOW_BYTES);
        builder.max_concurrent_reset_streams(DROPPED_CALLS_MAX);
        let (sender, connection) = builder.handshake(stream).await?;
        let mut task = JoinSet::new();
        // A connection error can be ignored here, because each call on the connection also fails
        // with it.
        task.spawn(async { _ = connection.await });
        Ok(Self { url: url.clone(), sender, _task: task })
    }

    /// Makes a unary call, which has exactly one response.
    pub async fn call<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
        metadata: Metadata,
    ) -> Result<R, Failure> {
        let mut responses = self.begin(method, request, metadata).await?;
        let response = responses.read().await?;
        // Read to the end of the stream, because dropping an unfinished call would reset the
        // stream.
        responses.read::<R>().await?;
        Ok(response.ok_or("the server ended the call without a response")?)
    }

    /// Starts a call: sends the request and waits for the response headers. The responses can then
    /// be read from the returned stream.
    pub async fn begin(
        &self,
        method: Method,
        request: &impl Message,
        metadata: Metadata,
    ) -> Result<Messages, Failure> {
        let package = method.row().service.package();
        let mut head = Request::post(format!("{}/{package}.{method}", self.url))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", "raft");
        if metadata.needs_leader {
            head = head.header("hasleader", "true");
        }
        if metadata.is_diagnosis {
            head = head.header(&DIAGNOSIS_HEADER, "true");
        }
        if !metadata.token.is_empty() {
            head = head.header("token", metadata.token);
        }

        // The first byte is the compression flag, and 0 means uncompressed.
        let mut message = vec![0];
        message.put_u32(request.encoded_len() as u32);
        request.encode(&mut message)?;
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut requests) = sender.send_request(head.body(())?, false)?;
        // Sending fails if the server has already rejected the call. Ignore that failure, because
        // the response contains the actual error.
        let _sent = requests.send_data(message.into(), true);

        let (head, body) = response.await?.into_parts();
        check_status(&head.headers)?;
        if !head.status.is_success() {
            return Err(format!("HTTP status {}; is this a client URL?", head.status).into());
        }
        Ok(Messages { body, buffer: BytesMut::new() })
    }
}

impl Messages {
    /// Returns the next response, or `None` at the end of the stream.
    ///
    /// This method is cancel safe: if the future is dropped, no data is lost.
    pub async fn read<R: Message + Default>(&mut self) -> Result<Option<R>, Failure> {
        loop {
            let length = self.buffer.get(1..HEAD_BYTES).map(|mut head| head.get_u32() as usize);
            if let Some(length) = length
                && HEAD_BYTES + length <= self.buffer.len()
            {
                self.buffer.advance(HEAD_BYTES);
                return Ok(Some(R::decode(self.buffer.split_to(length).freeze())?));
            }

            // The buffer does not contain a complete message yet.
            let Some(data) = self.body.data().await else {
                if let Some(trailers) = self.body.trailers().await? {
                    check_status(&trailers)?;
                }
                return Ok(None);
            };
            let data = data?;
            self.body.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
    }
}

/// Fails with a [`CallError`] if the headers or trailers of a response contain a gRPC error status.
fn check_status(headers: &HeaderMap) -> Result<(), Failure> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => Err(Box::new(CallError {
            code: code.parse()?,
            text: text("grpc-message").unwrap_or_default().into(),
            reason: text("raft-reason").map(Into::into),
            // A newer server may name a problem that this version does not know.
            problem: text("raft-problem").and_then(|kind| serde_json::from_str(kind).ok()),
        })),
    }
}
