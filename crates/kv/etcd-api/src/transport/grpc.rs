//! Serves etcd's API over gRPC.
//!
//! On the wire, each message is preceded by a 5-byte header with a compression flag and the length.
//! The status of the call follows the last message, as HTTP/2 trailers.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use raftwright_handlers::read::lazy_message::{BodyChunk, CHUNK_BYTES, LazyMessage};
use raftwright_handlers::read::long_responses::{chunks, read_chunks};
use raftwright_handlers::status::{Code, Status};

use crate::method::{Method, Shape};
use crate::services::auth::login::needs_leader;
use crate::services::{Call, routes};
use crate::transport::call_limits::{check_leader, within_time_limit};
use crate::transport::request_body::{BodyReader, discard};
use crate::transport::status::{add_reason, header_value};
use crate::transport::streams::{self, Encoding, Responses};
use crate::transport::{Response, ResponseBody, json};
use raftwright_handlers::Backend;

const STATUS: HeaderName = HeaderName::from_static("grpc-status");

type Frames = stream::BoxStream<'static, io::Result<Frame<BodyChunk>>>;

/// Handles a gRPC call, observing the client's timeout and its requirement for a leader.
pub(super) async fn answer(
    call: &Arc<Call>,
    method: Method,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, Status> {
    if needs_leader(headers)
        && let Err(status) = Box::pin(check_leader(call.etcd())).await
    {
        Box::pin(discard(body)).await;
        return Err(status);
    }

    let mut reader = BodyReader::new(&call.connection, body);
    if method.is_stream() {
        return Box::pin(answer_stream(Arc::clone(call), method, headers, reader)).await;
    }
    let answer = async {
        let request = reader.only_message().await?;
        call.connection.source.thread.counters.count_received(method, request.len());
        reader.run(pin!(routes::run(call, method, request))).await
    };
    let message = within_time_limit(headers, pin!(answer)).await?;

    let is_framed = method.row().shape == Shape::Pieces;
    if !is_framed && message.len() > i32::MAX as usize {
        let text =
            "the response exceeds gRPC's limit of 2 GiB; set a limit and read the keys in pages";
        return Err(Status::rejection(Code::OutOfRange, text));
    }

    call.connection.source.thread.counters.count_sent(method, message.len());
    let mut message = if is_framed { message } else { message.into_frame() };
    let end = Ok(Frame::trailers(status_headers(None)));
    // Stream a large response in chunks. A small one without unread records fits in a single
    // chunk.
    if message.len() > CHUNK_BYTES / 2 || message.unread_len() > 0 {
        let data = Box::pin(read_chunks(Arc::clone(call), message)).await?.map_ok(Frame::data);
        return Ok(response(data.chain(stream::iter([end]))));
    }
    let charge = call.caller().charge_response(&message);
    let chunk = message.next_chunk().with_charge(charge);
    Ok(response(stream::iter([Ok(Frame::data(chunk)), end])))
}

/// Handles a call whose response is a stream.
async fn answer_stream(
    call: Arc<Call>,
    method: Method,
    headers: &HeaderMap,
    reader: BodyReader,
) -> Result<Response, Status> {
    let responses =
        streams::open(Arc::clone(&call), method, headers, reader, Encoding::Grpc).await?;
    // An error is sent as trailers. The response body finishes at its first trailers, so the
    // success trailers appended below are then never sent.
    let complete = Arc::clone(&call);
    let end = stream::once(async move {
        complete.lock_record().is_complete = true;
        Ok(Frame::trailers(status_headers(None)))
    });
    let frames = responses.flat_map(move |responses| {
        frames_of(&call, method, responses).unwrap_or_else(|status| {
            streams::note_error(&call, &status);
            stream::iter([Ok(Frame::trailers(status_headers(Some(&status))))]).boxed()
        })
    });
    Ok(response(frames.chain(end)))
}

/// Encodes a group of stream responses as HTTP/2 data frames.
fn frames_of(call: &Arc<Call>, method: Method, responses: Responses) -> Result<Frames, Status> {
    let responses = responses?;
    for message in &responses {
        call.connection.source.thread.counters.count_sent(method, message.len());
    }
    let all = LazyMessage::framed(responses);
    Ok(chunks(Arc::clone(call), all).map_ok(Frame::data).boxed())
}

/// Returns `true` if the request has the gRPC content type. A cross-site web page cannot send this
/// content type without CORS permission.
pub(super) fn is_call(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Looks up the method for a path such as `/etcdserverpb.KV/Put`.
pub(super) fn call_of(path: &str) -> Result<Method, Status> {
    let (service, method) = path.trim_start_matches('/').rsplit_once('/').unwrap_or_default();
    let is_in_service = |known: &Method| {
        let known = known.row().service;
        service.rsplit_once('.') == Some((known.package(), known.name()))
    };
    let mut candidates = Method::ALL.iter().copied().filter(|known| known.row().name == method);
    if let Some(found) = candidates.find(is_in_service) {
        return Ok(found);
    }

    let text = if Method::ALL.iter().any(is_in_service) {
        format!("unknown method {method:.200} for service {service:.200}")
    } else {
        format!("unknown service {service:.200}")
    };
    Err(Status::with_text(Code::Unimplemented, text).because(json::UNKNOWN_CALL))
}

/// Builds the response for a failed call, with the status in the headers and no body.
///
/// The headers must also end the HTTP/2 stream. Otherwise clients report missing trailers instead
/// of the status.
pub(super) fn error_response(status: &Status) -> Response {
    with_headers(ResponseBody::default(), status_headers(Some(status)))
}

fn response(frames: impl Stream<Item = io::Result<Frame<BodyChunk>>> + Send + 'static) -> Response {
    with_headers(StreamBody::new(frames).boxed_unsync(), HeaderMap::with_capacity(1))
}

fn with_headers(body: ResponseBody, mut headers: HeaderMap) -> Response {
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut response = Response::new(body);
    *response.headers_mut() = headers;
    response
}

/// Returns the headers or trailers that carry the status of a call. `None` means success.
fn status_headers(status: Option<&Status>) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(1);
    let Some(status) = status else {
        headers.insert(STATUS, const { HeaderValue::from_static("0") });
        return headers;
    };
    headers.insert(STATUS, (status.code as u16).into());
    if let Some(text) = header_value(&status.text) {
        headers.insert(HeaderName::from_static("grpc-message"), text);
    }
    add_reason(status, &mut headers);
    headers
}
