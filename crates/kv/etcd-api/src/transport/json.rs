//! etcd's JSON gateway, which offers the gRPC methods as HTTP `POST` requests with JSON bodies.
//!
//! A request is [converted](super::transcoder) to protobuf and passed to the same handler as a gRPC
//! call. The response is read in the same chunks as for gRPC, and each chunk is converted back.
//!
//! On a stream, the request body is a sequence of JSON objects, which are handled as they arrive.
//! The response has one line for each message.

use std::future::ready;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, HeaderMap};
use axum::http::request::Parts;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost_reflect::MessageDescriptor;
use raftwright::internal::budget::Charge;
use raftwright_handlers::read::lazy_message::{BodyChunk, CHUNK_BYTES, LazyMessage};
use raftwright_handlers::read::long_responses::read_chunks;
use raftwright_handlers::status::{Code, Status};
use serde_json::json;

use crate::method::Method;
use crate::services::auth::login::needs_leader;
use crate::services::maintenance::ETCD_VERSION;
use crate::services::{Call, routes};
use crate::transport::call_limits::{check_leader, within_time_limit};
use crate::transport::request_body::BodyReader;
use crate::transport::status::{add_reason, http_status};
use crate::transport::streams::{self, Encoding};
use crate::transport::transcoder::{Transcoder, from_json, types_of};
use crate::transport::{Response, whole_response};
use raftwright_handlers::Backend;

pub(super) const UNKNOWN_CALL: &str =
    "this server does not implement this method; see docs/etcd/differences.md";

/// The work metered for each byte of JSON that is parsed or written, as a multiple of the work to
/// copy a byte.
const BYTE_WORK: usize = 8;

/// The work metered for each request on a stream, in addition to its bytes.
const REQUEST_WORK: usize = 2048;

/// The memory for converting a message of a stream, as a multiple of the message's size.
pub(super) const COPIES: usize = 3;

/// The memory charged for a chunk of JSON, in addition to its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 1024;

/// Converts the response to a unary call, one chunk at a time.
struct Chunks {
    call: Arc<Call>,
    input: BoxStream<'static, io::Result<BodyChunk>>,
    /// The memory that came with the last chunk of the input.
    input_charge: Option<Charge>,
    transcoder: Transcoder,
}

/// Converts the messages of a stream to lines.
struct Lines {
    call: Arc<Call>,
    messages: BoxStream<'static, Result<LazyMessage, Status>>,
    kind: MessageDescriptor,
    /// Set between the pieces of a large watch response.
    unfinished: Option<Transcoder>,
}

/// Strips the version prefix (`/v3/` or `/v3beta/`) from a gateway path. Returns `None` for any
/// other path.
pub(crate) fn below_version(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

/// Looks up the method for a path such as `/v3/kv/put`.
pub(crate) fn call_of(path: &str) -> Option<Method> {
    Method::of_json_path(below_version(path)?)
}

fn json_response(status: u16, json: impl Into<BodyChunk>) -> Response {
    whole_response(status, "application/json", json)
}

/// Builds the response for a failed call.
pub(crate) fn error_response(method: Option<Method>, status: &Status) -> Response {
    let text = json!(status.text);
    let code = status.code as u16;
    let json = if method.is_some_and(Method::is_stream) {
        stream_error(status)
    } else {
        // Send the text twice, because some clients read `error` and others read `message`.
        format!("{{\"error\":{text},\"message\":{text},\"code\":{code}}}")
    };
    let mut response = json_response(http_status(status), Bytes::from(json));
    add_reason(status, response.headers_mut());
    response
}

/// Returns the JSON for an error that terminates a stream. Clients written for etcd before 3.6 read
/// the fields `grpc_code` and `http_code`.
fn stream_error(status: &Status) -> String {
    let text = &status.text;
    let code = status.code as u16;
    let http_code = http_status(status);
    let error = json!({ "code": code, "message": text, "grpc_code": code, "http_code": http_code });
    json!({ "error": error }).to_string()
}

/// Handles a request to the gateway or to `/version`. `method` is the result of [`call_of`] for the
/// request's path.
pub(super) async fn answer(
    call: Arc<Call>,
    method: Option<Method>,
    head: &Parts,
    body: Body,
) -> Result<Response, Status> {
    let rejection = |code, text: &str, why| Err(Status::with_text(code, text.into()).because(why));
    let method = match method {
        None if head.uri.path() == "/version" => return Ok(version()),
        None => return rejection(Code::NotFound, "Not Found", UNKNOWN_CALL),
        Some(_) if head.method != axum::http::Method::POST => {
            return rejection(Code::Unimplemented, "Method Not Allowed", "use POST");
        }
        Some(method) => method,
    };
    if needs_leader(&head.headers) {
        check_leader(call.etcd()).await?;
    }

    let mut reader = BodyReader::new(&call.connection, body);
    if method.is_stream() {
        return answer_stream(call, method, head, reader).await;
    }
    let (request, response) = types_of(method)?;
    let request = only_request(&call, &head.headers, &mut reader, request).await?;
    let run = routes::run(&call, method, request);
    let message = reader.run(pin!(within_time_limit(&head.headers, pin!(run)))).await?;

    let transcoder = Transcoder::new(response, message.len());
    let input = read_chunks(Arc::clone(&call), message).await?.boxed();
    let mut chunks = Chunks { call, input, input_charge: None, transcoder };
    let first = match chunks.next().await {
        Ok(whole) if chunks.transcoder.is_finished() => return Ok(json_response(200, whole)),
        first => first,
    };
    let rest = stream::try_unfold(chunks, async |mut chunks| {
        if chunks.transcoder.is_finished() {
            return Ok(None);
        }
        Ok(Some((chunks.next().await?, chunks)))
    });
    Ok(streamed_response(stream::once(ready(first)).chain(rest)))
}

/// Handles a call whose response is a stream. It continues until the client closes the connection,
/// except that `LeaseKeepAlive` ends with the request body.
async fn answer_stream(
    call: Arc<Call>,
    method: Method,
    head: &Parts,
    reader: BodyReader,
) -> Result<Response, Status> {
    let (request, kind) = types_of(method)?;
    let encoding = Encoding::Json(request);
    let responses =
        streams::open(Arc::clone(&call), method, &head.headers, reader, encoding).await?;
    let messages = responses.map_ok(|all| stream::iter(all).map(Ok)).try_flatten().fuse().boxed();
    let mut lines = Lines { call, messages, kind, unfinished: None };

    // As in etcd, an error in place of the first message becomes the HTTP status of the response.
    let first = lines.next().await.transpose()?;
    let rest = stream::unfold(Some(lines), async |lines| {
        let mut lines = lines?;
        match lines.next().await? {
            Ok(line) => Some((Ok(line), Some(lines))),
            Err(status) => Some((lines.error_line(&status), None)),
        }
    });
    Ok(streamed_response(stream::iter(first.map(Ok)).chain(rest)))
}

fn streamed_response(
    chunks: impl Stream<Item = io::Result<BodyChunk>> + Send + 'static,
) -> Response {
    let body = StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync();
    json_response(200, BodyChunk::default()).map(|_| body)
}

fn version() -> Response {
    let fields = ["etcdserver", "etcdcluster", "storage"];
    let fields = fields.map(|name| format!("\"{name}\":\"{ETCD_VERSION}\""));
    json_response(200, Bytes::from(format!("{{{}}}", fields.join(","))))
}

/// Reads the body of a call that has a single request, and converts it to protobuf.
pub(super) async fn only_request(
    call: &Call,
    headers: &HeaderMap,
    reader: &mut BodyReader,
    kind: MessageDescriptor,
) -> Result<Bytes, Status> {
    // The HTTP server has already rejected a malformed length.
    let length = headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    let json = reader.whole_json(length).await?;
    call.caller().throttle(BYTE_WORK * json.len()).await;
    convert_request(call, &json, kind)
}

fn convert_request(call: &Call, json: &[u8], kind: MessageDescriptor) -> Result<Bytes, Status> {
    let limits = call.etcd().options.limits;
    limits.check_json(json)?;
    from_json(json, kind, limits)
}

/// Reads the next request of a stream, and converts it to protobuf. Returns `None` at its end.
pub(super) async fn next_request(
    call: &Call,
    reader: &mut BodyReader,
    kind: MessageDescriptor,
) -> Result<Option<Bytes>, Status> {
    let Some(json) = reader.next_json().await? else { return Ok(None) };
    call.caller().add_work(REQUEST_WORK + BYTE_WORK * json.len()).await;
    convert_request(call, &json, kind).map(Some)
}

/// Wraps JSON as a chunk, and charges its memory.
fn charged(call: &Call, json: Vec<u8>) -> BodyChunk {
    let charge = call.caller().account.charge_buffer(CHUNK_OVERHEAD_BYTES + json.capacity());
    BodyChunk::from(Bytes::from(json)).with_charge(charge)
}

impl Chunks {
    /// Returns about [`CHUNK_BYTES`] of JSON, or the rest of the response.
    async fn next(&mut self) -> io::Result<BodyChunk> {
        let mut json = Vec::new();
        while json.len() < CHUNK_BYTES && !self.transcoder.is_finished() {
            if !self.transcoder.step(&mut json).map_err(|status| io::Error::other(status.text))? {
                let mut chunk = self.input.next().await.ok_or(io::ErrorKind::UnexpectedEof)??;
                self.input_charge = chunk.charge.take();
                if let Some(charge) = &mut self.input_charge {
                    charge.await_client(false);
                }
                self.transcoder.push(chunk);
            }
        }
        let work = BYTE_WORK * json.len();
        let chunk = charged(&self.call, json);
        self.call.caller().throttle(work).await;
        Ok(chunk)
    }
}

impl Lines {
    /// Converts the next message. Each line becomes one HTTP chunk, because some clients parse every
    /// chunk as one object. A watch response that comes in pieces takes several chunks only if the
    /// spare memory cannot hold it.
    async fn next(&mut self) -> Option<Result<BodyChunk, Status>> {
        let mut json = Vec::new();
        // Not charged as a buffer, or the next piece could wait for memory that this line holds.
        let mut held = self.call.caller().account.charge(0);
        loop {
            let message = match self.messages.next().await? {
                Ok(message) => message,
                Err(status) => return Some(Err(status)),
            };
            if let Err(status) = self.convert(message, &mut json).await {
                return Some(Err(status));
            }
            // The vector may double for the next piece.
            if self.unfinished.is_none()
                || self.call.caller().budget().spare_bytes() < json.capacity()
            {
                break;
            }
            held.set(json.capacity());
        }
        drop(held);
        json.shrink_to_fit();
        Some(Ok(charged(&self.call, json)))
    }

    /// Appends the JSON for a message, or for a piece of one.
    async fn convert(
        &mut self,
        mut message: LazyMessage,
        json: &mut Vec<u8>,
    ) -> Result<(), Status> {
        let _guard = self.call.caller().account.charge_buffer(COPIES * message.len());
        let mut transcoder = self.unfinished.take().unwrap_or_else(|| {
            json.extend(b"{\"result\":");
            let later_len = message.piece.map_or(0, |piece| piece.later_len);
            Transcoder::new(self.kind.clone(), message.len() + later_len)
        });
        while message.len() > 0 {
            let before = json.len();
            transcoder.push(message.next_chunk());
            while transcoder.step(json)? {}
            self.call.caller().throttle(BYTE_WORK * (json.len() - before)).await;
        }
        if transcoder.is_finished() {
            json.extend(b"}\n");
        } else {
            self.unfinished = Some(transcoder);
        }
        Ok(())
    }

    /// Returns the line for an error that ends the stream. Within a line, an error can be reported
    /// only by aborting the response.
    fn error_line(&self, status: &Status) -> io::Result<BodyChunk> {
        streams::note_error(&self.call, status);
        if self.unfinished.is_some() {
            return Err(io::Error::other(status.text.clone()));
        }
        Ok(Bytes::from(stream_error(status) + "\n").into())
    }
}
