//! gRPC: each message has five bytes before it, and the status follows the last one as a trailer.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::Response;
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, Limited, StreamBody};
use prost::Message;
use tokio::time::timeout;

use crate::services::health::HEALTH_CHECK;
use crate::services::lease::renewals::{REQUEST_IDS_MAX, STREAM_REQUESTS_MAX};
use crate::services::watch;
use crate::services::{Etcd, REQUEST_TIMEOUT, decode, encode};
use crate::status::{Code, Status, header_value};
use crate::transport::json;
use crate::transport::streams::{Responses, observe, snapshot};
use crate::{LongStream, log_refusal};

/// Maximum bytes of a request, as in etcd.
const REQUEST_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Bytes before each message: a byte for the compression, and the length.
const HEAD_BYTES: usize = 5;

/// Size of an event at or above which it is sent without a copy.
const SHARED_BYTES: usize = 16 * 1024;

/// Maximum time for the rest of a request that is refused. The request for a stream has no end.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Answers a call for the user of `etcd`.
pub(crate) async fn answer(etcd: &Arc<Etcd>, call: &str, body: Body) -> Result<Response, Status> {
    match call {
        "Watch/Watch" => return Ok(serve_watches(Arc::clone(etcd), body)),
        "Lease/LeaseKeepAlive" => return Ok(keep_leases_alive(Arc::clone(etcd), body)),
        _ => {}
    }
    let request = MessageReader::new(body).only_one().await?;
    Ok(match call {
        "Election/Observe" => stream_response(observe(Arc::clone(etcd), request)?),
        "Maintenance/Snapshot" => stream_response(snapshot(Arc::clone(etcd), request)?),
        _ => {
            let message = etcd.call(call, request).await?;
            let frames = [Frame::data(frame(&message)), Frame::trailers(status_headers(None))];
            let frames = frames.map(Ok::<_, Infallible>);
            response(Body::new(StreamBody::new(stream::iter(frames))), HeaderMap::new())
        }
    })
}

/// Returns `true` if a request is a gRPC call. A web page of another site cannot send this type without
/// permission.
pub(crate) fn is_call(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the call behind a path, such as `KV/Put`.
pub(crate) fn call_of(path: &str) -> Result<&str, Status> {
    let packages = ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb.", "/grpc.health.v1."];
    let call = packages.iter().find_map(|package| path.strip_prefix(package)).unwrap_or_default();
    let known = || json::calls().map(|(_, call)| call).chain([HEALTH_CHECK]);
    if known().any(|known| known == call) {
        return Ok(call);
    }
    let service_of = |call: &str| call.split('/').next().map(str::to_owned);
    let (service, method) = path.trim_start_matches('/').rsplit_once('/').unwrap_or_default();
    let text = match known().any(|known| service_of(known) == service_of(call)) {
        true => format!("unknown method {method} for service {service}"),
        false => format!("unknown service {service}"),
    };
    Err(Status::with_text(Code::Unimplemented, text).because(
        "this server does not have the call; docs/etcd.md lists the differences from etcd",
    ))
}

/// Checks the bytes of an encoded request.
pub(crate) fn check_message_size(bytes: usize) -> Result<(), Status> {
    if bytes <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    let text = format!("grpc: received message larger than max ({bytes} vs. {REQUEST_BYTES_MAX})");
    let status = Status::with_text(Code::ResourceExhausted, text);
    Err(status.because("a message has at most 2 MiB; send smaller requests"))
}

/// Reads the messages of a request.
struct MessageReader {
    body: BodyDataStream,
    buffer: BytesMut,
}

impl MessageReader {
    fn new(body: Body) -> Self {
        Self { body: body.into_data_stream(), buffer: BytesMut::new() }
    }

    /// Waits for this many bytes. Returns `false` if the request ends before.
    async fn fill(&mut self, bytes: usize) -> bool {
        while self.buffer.len() < bytes {
            match self.body.next().await {
                Some(Ok(data)) => self.buffer.put(data),
                _ => return false,
            }
        }
        true
    }

    /// Waits for the next message. Returns `None` after the last one.
    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if !self.fill(HEAD_BYTES).await {
            return None;
        }
        let [compression, length @ ..] = *self.buffer.first_chunk::<HEAD_BYTES>()?;
        if compression != 0 {
            let text = "compressed messages are not supported; turn compression off in the client";
            return Some(Err(Status::refusal(Code::Unimplemented, text)));
        }
        let length = u32::from_be_bytes(length) as usize;
        if let Err(status) = check_message_size(length) {
            return Some(Err(status));
        }
        if !self.fill(HEAD_BYTES + length).await {
            return Some(Err(Status::incomplete()));
        }
        let mut message = self.buffer.split_to(HEAD_BYTES + length);
        if self.buffer.is_empty() {
            // The empty rest would keep the memory of the message.
            self.buffer = BytesMut::new();
        }
        Some(Ok(message.split_off(HEAD_BYTES).freeze()))
    }

    /// Returns the decoded messages.
    fn into_stream<M: Message + Default>(self) -> impl Stream<Item = Result<M, Status>> {
        stream::unfold(Some(self), async |messages| {
            let mut messages = messages?;
            let message = messages.next().await?.and_then(decode);
            let rest = message.is_ok().then_some(messages);
            Some((message, rest))
        })
    }

    async fn only_one(&mut self) -> Result<Bytes, Status> {
        let message = timeout(REQUEST_TIMEOUT, self.next()).await;
        message.ok().flatten().unwrap_or_else(|| Err(Status::incomplete()))
    }
}

/// Reads a short request that is going to be refused. Some HTTP/2 clients fail if the response comes first.
pub(crate) async fn discard_request(body: Body) {
    let chunks = Limited::new(body, REQUEST_BYTES_MAX).into_data_stream();
    // Whatever arrives, the request is refused.
    let _request = timeout(REFUSAL_TIMEOUT, chunks.try_for_each(async |_| Ok(()))).await;
}

/// Returns the response to a call that failed. Its headers must end the stream, so nothing may wrap its empty body:
/// clients would report missing trailers instead of the status.
pub(crate) fn error_response(status: &Status) -> Response {
    response(Body::empty(), status_headers(Some(status)))
}

/// Returns the end of a stream that failed.
pub(crate) fn error_trailers(status: &Status) -> Frame<Bytes> {
    status.reason().inspect(|reason| log_refusal("the rest of a stream", reason));
    Frame::trailers(status_headers(Some(status)))
}

fn serve_watches(etcd: Arc<Etcd>, body: Body) -> Response {
    let requests = MessageReader::new(body).into_stream();
    let frames = watch::serve(etcd, requests).flat_map(|responses| {
        stream::iter(match responses {
            Ok(responses) => frame_events(responses).into_iter().map(Frame::data).collect(),
            Err(status) => vec![error_trailers(&status)],
        })
    });
    long_response(frames)
}

/// Returns the bytes of responses to a watch. Large events are not copied, because many clients may get them.
fn frame_events(responses: Vec<watch::Response>) -> Vec<Bytes> {
    let (mut chunks, mut chunk) = (Vec::new(), BytesMut::new());
    for response in responses {
        chunk.put_u8(0);
        chunk.put_u32(response.len() as u32);
        for part in response.into_parts() {
            if part.len() < SHARED_BYTES {
                chunk.put(part);
            } else {
                chunks.extend([chunk.split().freeze(), part]);
            }
        }
    }
    chunks.push(chunk.freeze());
    chunks.retain(|chunk| !chunk.is_empty());
    chunks
}

fn keep_leases_alive(etcd: Arc<Etcd>, body: Body) -> Response {
    // A client with many leases sends their renewals at once.
    let groups = MessageReader::new(body).into_stream().ready_chunks(REQUEST_IDS_MAX);
    let renew = move |requests: Vec<Result<_, Status>>| {
        let etcd = Arc::clone(&etcd);
        async move { etcd.renew_leases(&requests.into_iter().collect::<Result<Vec<_>, _>>()?).await }
    };
    // A renewal does not wait for the answers to earlier ones, because its lease may end meanwhile.
    let answers = groups.map(renew).buffered(STREAM_REQUESTS_MAX);
    stream_response(answers.map_ok(|responses| responses.iter().map(encode).collect()))
}

/// Returns a response with all messages of a stream. An error ends it.
fn stream_response(messages: impl Stream<Item = Responses> + Send + 'static) -> Response {
    let frames = stream::unfold(Some(Box::pin(messages)), async |messages| {
        let mut messages = messages?;
        Some(match messages.next().await {
            Some(Ok(ready)) if ready.len() == 1 => (Frame::data(frame(&ready[0])), Some(messages)),
            Some(Ok(ready)) => {
                let frames: Vec<Bytes> = ready.iter().map(|message| frame(message)).collect();
                (Frame::data(frames.concat().into()), Some(messages))
            }
            Some(Err(status)) => (error_trailers(&status), None),
            None => (Frame::trailers(status_headers(None)), None),
        })
    });
    long_response(frames)
}

fn long_response(frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> Response {
    let frames = StreamBody::new(frames.map(Ok::<_, Infallible>));
    let mut response = response(Body::new(frames), HeaderMap::new());
    response.extensions_mut().insert(LongStream);
    response
}

fn response(body: Body, mut headers: HeaderMap) -> Response {
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut response = Response::new(body);
    *response.headers_mut() = headers;
    response
}

fn frame(message: &[u8]) -> Bytes {
    let mut framed = BytesMut::with_capacity(HEAD_BYTES + message.len());
    framed.put_u8(0);
    framed.put_u32(message.len() as u32);
    framed.put_slice(message);
    framed.freeze()
}

/// Returns the headers with the result of a call.
fn status_headers(status: Option<&Status>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("grpc-status", status.map_or(0, |status| status.code as u16).into());
    if let Some(status) = status {
        headers.extend(
            header_value(&status.text).map(|text| (HeaderName::from_static("grpc-message"), text)),
        );
        status.add_reason(&mut headers);
    }
    headers
}
