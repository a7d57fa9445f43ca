//! gRPC calls on one connection.

use std::error::Error;

use axum::http::{HeaderMap, Request};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::ClientUrl;
use crate::method::{Method, Shape};

/// Bytes that the server may send ahead on a stream. New events wait there while a standby fetches older ones.
const WINDOW_BYTES: u32 = 256 << 20;

/// Bytes before each message: a flag for compression, and the length.
const HEAD_BYTES: usize = 5;

/// Dropped calls that are remembered. Their responses still arrive, and `h2` would take those of others for an attack.
const DROPPED_CALLS_MAX: usize = 1024;

/// Text of the error of a call that gets an error of HTTP.
pub const NO_GRPC: &str = "is this a client URL?";

/// Any error of a connection or a call.
pub type Failure = Box<dyn Error + Send + Sync>;

/// The [`Failure`] of a call that the server has answered with an error.
#[derive(Debug, derive_more::Display)]
#[display("{text} (code {code})")]
pub struct CallError {
    /// Status code of gRPC.
    pub code: u8,
    /// Status message of gRPC.
    pub text: String,
    /// Cause and remedy, which etcd does not send.
    pub reason: Option<String>,
}

impl Error for CallError {}

/// A plain or an encrypted stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// An HTTP/2 connection to one server. It is never opened again.
pub struct Channel {
    url: ClientUrl,
    sender: SendRequest<Bytes>,
    /// Runs the connection, until it is dropped.
    _task: JoinSet<()>,
}

/// Metadata of a call.
pub struct Metadata {
    /// Name of the calling program.
    pub user_agent: &'static str,
    /// Empty without a login.
    pub token: String,
    /// A member without a leader refuses the call, or ends it.
    pub needs_leader: bool,
}

/// The responses of a call.
pub struct Messages {
    body: RecvStream,
    buffer: BytesMut,
    _requests: SendStream<Bytes>,
}

/// Opens a TCP connection to the address of a URL.
pub async fn dial(url: &ClientUrl) -> Result<TcpStream, Failure> {
    let stream = TcpStream::connect((url.host(), url.address.port())).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl Channel {
    /// Connects to a URL. `tls` is called for `https`.
    pub async fn open(
        url: &ClientUrl,
        tls: impl FnOnce() -> Result<TlsConnector, Failure>,
    ) -> Result<Self, Failure> {
        let stream = dial(url).await?;
        if !url.is_tls {
            return Self::on(stream, url).await;
        }
        let name = ServerName::try_from(url.host().to_owned())?;
        Self::on(tls()?.connect(name, stream).await?, url).await
    }

    /// Begins HTTP/2 on a stream.
    pub async fn on(stream: impl Stream, url: &ClientUrl) -> Result<Self, Failure> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(3 * WINDOW_BYTES);
        builder.max_concurrent_reset_streams(DROPPED_CALLS_MAX);
        let (sender, connection) = builder.handshake(stream).await?;
        let mut task = JoinSet::new();
        // Each call gets the error, too.
        task.spawn(async { _ = connection.await });
        Ok(Self { url: url.clone(), sender, _task: task })
    }

    /// Makes a call with one response.
    pub async fn call<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
        metadata: Metadata,
    ) -> Result<R, Failure> {
        let mut responses = self.begin(method, request, metadata).await?;
        let response = responses.read().await?;
        // To drop the call before its end would reset the stream.
        responses.read::<R>().await?;
        Ok(response.ok_or("the call has no response")?)
    }

    /// Sends a request, and waits for the headers of the response.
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
            .header("user-agent", metadata.user_agent);
        if metadata.needs_leader {
            head = head.header("hasleader", "true");
        }
        if !metadata.token.is_empty() {
            head = head.header("token", metadata.token);
        }
        let mut message = vec![0];
        message.put_u32(request.encoded_len() as u32);
        request.encode(&mut message)?;
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut requests) = sender.send_request(head.body(())?, false)?;
        // A call that was refused at once takes no request. Its response says why.
        let _sent = requests.send_data(message.into(), method.row().shape != Shape::Bidi);
        let (head, body) = response.await?.into_parts();
        check_status(&head.headers)?;
        if !head.status.is_success() {
            return Err(format!("HTTP status {}; {NO_GRPC}", head.status).into());
        }
        Ok(Messages { body, buffer: BytesMut::new(), _requests: requests })
    }
}

impl Messages {
    /// Returns the next response, or `None` at the end. Nothing is lost if this is cancelled.
    pub async fn read<R: Message + Default>(&mut self) -> Result<Option<R>, Failure> {
        loop {
            let length = self.buffer.get(1..HEAD_BYTES).map(|mut head| head.get_u32() as usize);
            if let Some(length) = length.filter(|length| HEAD_BYTES + length <= self.buffer.len()) {
                self.buffer.advance(HEAD_BYTES);
                return Ok(Some(R::decode(self.buffer.split_to(length).freeze())?));
            }
            let Some(data) = self.body.data().await.transpose()? else {
                self.body.trailers().await?.iter().try_for_each(check_status)?;
                return Ok(None);
            };
            self.body.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
    }
}

/// Returns the error in the headers or trailers of a response.
fn check_status(headers: &HeaderMap) -> Result<(), Failure> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => Err(Box::new(CallError {
            code: code.parse()?,
            text: text("grpc-message").unwrap_or_default().into(),
            reason: text("raft-reason").map(Into::into),
        })),
    }
}
