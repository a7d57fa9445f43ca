//! The JSON gateway over WebSocket (RFC 6455).
//!
//! As in etcd, a WebSocket carries one call of the gateway. The client's messages form the body of a
//! `POST` to the same path, and each line of the response becomes a text message. That request takes
//! the same route as any other, so it has the same authentication and limits.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Mutex;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::body::{Body, HttpBody};
use axum::http::request::Parts;
use axum::http::{self, HeaderMap, HeaderValue, StatusCode, header};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use fastwebsockets::{
    Frame, OpCode, Payload, Role, WebSocketError, WebSocketRead, WebSocketWrite,
    after_handshake_split,
};
use futures_util::stream;
use http_body_util::BodyExt;
use raftwright::internal::budget::Charge;
use raftwright_handlers::read::lazy_message::CHUNK_BYTES;
use raftwright_handlers::status::{Code, Status};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::locked;
use crate::method::Shape;
use crate::transport::{Api, Response, ResponseBody, json};

/// The constant from which the handshake's response is computed (RFC 6455, section 1.3).
const HANDSHAKE_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Close codes (RFC 6455, section 7.4.1).
const NORMAL: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;
const TOO_LARGE: u16 = 1009;
const INTERNAL_ERROR: u16 = 1011;

/// A frame is in the read buffer, and in the message that is passed to the handler.
const COPIES: usize = 2;

/// How long the client has to confirm that the WebSocket is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The sending half of a WebSocket, which responses and pongs share.
struct Output<W>(tokio::sync::Mutex<WebSocketWrite<W>>);

/// Charges the bytes of a frame to the connection while they arrive.
struct ChargedInput<'a, R> {
    stream: R,
    memory: &'a Mutex<InputMemory>,
}

struct InputMemory {
    /// Never shrinks, because the read buffer keeps the size of the largest frame.
    charge: Charge,
    /// Bytes that have arrived since the last complete frame.
    frame_bytes: usize,
}

/// Returns `true` if a request asks for a WebSocket to the JSON gateway.
#[must_use]
pub fn is_websocket(head: &Parts) -> bool {
    let upgrade = head.headers.get(header::UPGRADE);
    upgrade.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
        && json::below_version(head.uri.path()).is_some()
}

/// Returns the response that completes the handshake of a WebSocket.
///
/// # Errors
/// Fails if the request is not a handshake for version 13 of the protocol.
pub fn accept_websocket(head: &Parts) -> Result<Response, Status> {
    let invalid = || {
        let text = "a WebSocket handshake must be a GET with the headers Sec-WebSocket-Key and \
                    Sec-WebSocket-Version: 13";
        Status::rejection(Code::InvalidArgument, text)
    };
    let key = head.headers.get(header::SEC_WEBSOCKET_KEY).ok_or_else(invalid)?;
    let version = head.headers.get(header::SEC_WEBSOCKET_VERSION).ok_or_else(invalid)?;
    if head.method != http::Method::GET || version != "13" {
        return Err(invalid());
    }
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), HANDSHAKE_GUID].concat());
    let mut response = http::Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_ACCEPT, BASE64_STANDARD.encode(hash));
    if subprotocol_token(&head.headers).is_some() {
        response = response.header(header::SEC_WEBSOCKET_PROTOCOL, "Bearer");
    }
    response.body(ResponseBody::default()).map_err(|error| Status::rejection(Code::Internal, error))
}

/// Returns the token in the header `Sec-WebSocket-Protocol: Bearer, TOKEN`. Browsers cannot set any
/// other header on a WebSocket.
fn subprotocol_token(headers: &HeaderMap) -> Option<&[u8]> {
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?;
    Some(protocols.as_bytes().strip_prefix(b"Bearer,")?.trim_ascii())
}

fn cookie_token(headers: &HeaderMap) -> Option<&[u8]> {
    let mut cookies = headers.get(header::COOKIE)?.as_bytes().split(|byte| *byte == b';');
    cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(b"token="))
}

/// Converts the handshake to the head of the request that the WebSocket carries.
fn into_request(mut head: Parts) -> Parts {
    head.method = http::Method::POST;
    head.headers.remove(header::CONTENT_TYPE);
    head.headers.remove(header::CONTENT_LENGTH);
    let token = cookie_token(&head.headers).or(subprotocol_token(&head.headers));
    if let Some(Ok(token)) = token.map(HeaderValue::from_bytes) {
        head.headers.insert(header::AUTHORIZATION, token);
    }
    head
}

impl Api {
    /// Serves a WebSocket after [its handshake](accept_websocket), until either side closes it.
    /// `answer` must check and handle the request like any other on this connection.
    pub async fn serve_websocket<F: Future<Output = Response>>(
        &self,
        stream: impl AsyncRead + AsyncWrite,
        handshake: Parts,
        answer: impl FnOnce(Parts, Body) -> F,
    ) {
        let connection = self.any_connection();
        let memory =
            Mutex::new(InputMemory { charge: connection.caller.charge(0), frame_bytes: 0 });
        let (stream, output) = tokio::io::split(stream);
        let input = ChargedInput { stream, memory: &memory };
        let (mut input, output) = after_handshake_split(input, output, Role::Server);
        input.set_max_message_size(connection.etcd.options.limits.json_bytes());
        let output = Output(output.into());

        let method = json::call_of(handshake.uri.path());
        let has_many_requests = method.is_some_and(|method| method.row().shape == Shape::Bidi);
        let (requests, mut received) = mpsc::channel(1);
        let (is_wanted, wanted) = oneshot::channel::<()>();
        let mut is_wanted = Some(is_wanted);
        let body = stream::poll_fn(move |context| {
            drop(is_wanted.take());
            received.poll_recv(context).map(|piece| piece.map(io::Result::<Bytes>::Ok))
        });

        let mut receive = pin!(async {
            // Read no message before the client has been authenticated, which is when the handler
            // reads or drops the body.
            let _closed = wanted.await;
            receive(&mut input, &output, &memory, requests, has_many_requests).await
        });
        let send = async {
            let response = answer(into_request(handshake), Body::from_stream(body)).await;
            output.send_lines(response.into_body()).await
        };
        let (code, has_input) = tokio::select! {
            received = &mut receive => (close_code(received), false),
            sent = send => (close_code(sent), true),
        };
        let close = async {
            let close = output.send(Frame::close(code, b""));
            if has_input { tokio::join!(close, receive).0 } else { close.await }
        };
        // The client may have disconnected, or may never confirm.
        let _closed = timeout(CLOSE_TIMEOUT, close).await;
    }
}

fn close_code(result: Result<(), WebSocketError>) -> u16 {
    match result {
        Ok(()) => NORMAL,
        Err(WebSocketError::FrameTooLarge) => TOO_LARGE,
        Err(WebSocketError::IoError(_)) => INTERNAL_ERROR,
        Err(_) => PROTOCOL_ERROR,
    }
}

/// Passes the client's messages to `requests`, and answers pings, until the client closes the
/// WebSocket. Unless `has_many_requests` is set, only the first message is passed on.
async fn receive<W: AsyncWrite + Unpin>(
    input: &mut WebSocketRead<impl AsyncRead + Unpin>,
    output: &Output<W>,
    memory: &Mutex<InputMemory>,
    requests: mpsc::Sender<Bytes>,
    has_many_requests: bool,
) -> Result<(), WebSocketError> {
    input.set_auto_pong(false);
    let mut requests = Some(requests);
    loop {
        let frame = input.read_frame(&mut |close| output.send(close)).await?;
        let (opcode, is_last) = (frame.opcode, frame.fin);
        let payload = Bytes::copy_from_slice(&frame.payload);
        drop(frame);
        locked(memory).frame_bytes = 0;
        locked(memory).charge.await_client(false);
        match (opcode, &requests) {
            (OpCode::Close, _) => return Ok(()),
            (OpCode::Ping, _) => output.send(Frame::pong(Payload::Borrowed(&payload))).await?,
            (OpCode::Pong, _) | (_, None) => {}
            (_, Some(sender)) => {
                if sender.send(payload).await.is_err() || is_last && !has_many_requests {
                    requests = None;
                }
            }
        }
        tokio::task::consume_budget().await;
    }
}

impl<W: AsyncWrite + Unpin> Output<W> {
    async fn send(&self, frame: Frame<'_>) -> Result<(), WebSocketError> {
        let mut output = self.0.lock().await;
        output.write_frame(frame).await?;
        output.flush().await
    }

    /// Sends each line of a response as a message. A line that takes several chunks is fragmented.
    async fn send_lines(&self, mut body: ResponseBody) -> Result<(), WebSocketError> {
        let mut opcode = OpCode::Text;
        while let Some(frame) = body.frame().await {
            let Ok(mut chunk) = frame?.into_data() else { continue };
            // Send a long line in pieces, so that a slow client's progress is counted.
            while chunk.has_remaining() {
                let text = chunk.copy_to_bytes(chunk.remaining().min(CHUNK_BYTES));
                let line = text.strip_suffix(b"\n");
                let is_last = line.is_some() || !chunk.has_remaining() && body.is_end_stream();
                let payload = Payload::Borrowed(line.unwrap_or(&text));
                self.send(Frame::new(is_last, opcode, None, payload)).await?;
                opcode = if is_last { OpCode::Text } else { OpCode::Continuation };
            }
        }
        if opcode == OpCode::Continuation {
            self.send(Frame::new(true, opcode, None, Payload::Borrowed(b""))).await?;
        }
        Ok(())
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for ChargedInput<'_, R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let bytes = buffer.filled().len() - before;
        let InputMemory { charge, frame_bytes } = &mut *locked(self.memory);
        *frame_bytes += bytes;
        if let Err(error) = charge.raise_to(COPIES * *frame_bytes) {
            buffer.set_filled(before);
            return Poll::Ready(Err(io::Error::other(error)));
        }
        charge.await_client(true);
        charge.count_transferred(bytes);
        Poll::Ready(Ok(()))
    }
}
