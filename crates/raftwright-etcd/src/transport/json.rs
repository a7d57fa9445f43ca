//! etcd's JSON gateway, which offers the gRPC methods as HTTP `POST` requests with JSON bodies.
//!
//! A request is converted to protobuf and passed to the same handler as a gRPC call, and the
//! response is converted back. The conversion uses the message descriptors that are generated from
//! `proto/`.

use std::future::ready;
use std::io;
use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions,
};
use serde_json::{Value, json};
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::timeout;

use crate::message::{CHUNK_BYTES, Chunk, Kind, Message, Piece};
use crate::messages::WatchRequest;
use crate::method::Method;
use crate::services::auth::login::needs_leader;
use crate::services::long_responses::{read_chunks, read_whole};
use crate::services::maintenance::ETCD_VERSION;
use crate::services::request_limits::RequestLimits;
use crate::services::watch::WatchService;
use crate::services::{Etcd, REQUEST_TIMEOUT, decode};
use crate::status::{Code, Status};
use crate::top::Recording;
use crate::transport::call_limits::limit_stream;
use crate::transport::request_body::BodyReader;
use crate::transport::streams::{Responses, STREAM_BYTES, observe, snapshot};
use crate::transport::{Response, whole_response};

pub(super) const UNKNOWN_CALL: &str =
    "this server does not implement this method; see docs/etcd/differences.md";

/// The work metered for each byte of JSON that is parsed or written, as a multiple of the work to
/// copy a byte.
const BYTE_WORK: usize = 8;

/// The memory charged for converting a response to JSON: per encoded byte, and per record or event.
const MEMORY_PER_BYTE: usize = 3;
const ITEM_BYTES: usize = 1024;

/// The memory charged for each JSON value in a request while the request is converted to protobuf.
const VALUE_BYTES: usize = 64;

/// A stream message above this size is charged like a read, so it can be rejected if the connection
/// is short of memory.
const STREAMED_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The text before and after each response on a stream.
const AROUND_LINE: [&str; 2] = ["{\"result\":", "}\n"];

static MESSAGES: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| {
    DescriptorPool::decode(&include_bytes!("../../proto/descriptors.bin")[..]).ok()
});

/// Strips the version prefix (`/v3/` or `/v3beta/`) from a gateway path. Returns `None` for any
/// other path.
pub(crate) fn below_version(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

/// Looks up the method for a path such as `/v3/kv/put`.
pub(crate) fn call_of(path: &str) -> Option<Method> {
    Method::of_json_path(below_version(path)?)
}

fn json_response(status: u16, json: impl Into<Chunk>) -> Response {
    whole_response(status, "application/json", json)
}

/// Builds the response for a failed call.
pub(crate) fn error_response(call: Option<Method>, status: &Status) -> Response {
    let text = json!(status.text);
    let code = status.code as u16;
    let json = if call.is_some_and(Method::is_stream) {
        stream_error(status)
    } else {
        // Send the text twice, because some clients read `error` and others read `message`.
        format!("{{\"error\":{text},\"message\":{text},\"code\":{code}}}")
    };
    let mut response = json_response(status.http_status(), Bytes::from(json));
    status.add_reason(response.headers_mut());
    response
}

/// Returns the JSON for an error that terminates a stream. Clients written for etcd before 3.6 read
/// the fields `grpc_code` and `http_code`.
fn stream_error(status: &Status) -> String {
    let text = &status.text;
    let code = status.code as u16;
    let http_code = status.http_status();
    let error = json!({ "code": code, "message": text, "grpc_code": code, "http_code": http_code });
    json!({ "error": error }).to_string()
}

fn invalid(what: &dyn std::fmt::Display) -> Status {
    Status::refusal(Code::InvalidArgument, format_args!("{what}; correct the JSON"))
}

/// Returns the descriptors of a method's request and response messages.
fn types_of(method: Method) -> Result<(MessageDescriptor, MessageDescriptor), Status> {
    let service = method.row().service.name();
    let name = method.row().name;
    let service = MESSAGES
        .as_ref()
        .and_then(|pool| pool.get_service_by_name(&format!("etcdserverpb.{service}")));
    let method = service.and_then(|service| service.methods().find(|method| method.name() == name));
    let method = method.ok_or_else(Status::unknown_method)?;
    Ok((method.input(), method.output()))
}

/// Converts a JSON request to protobuf. An empty body is treated as `{}`, and unknown fields are
/// ignored.
fn from_json(json: &[u8], kind: MessageDescriptor, limits: RequestLimits) -> Result<Bytes, Status> {
    let json = if json.trim_ascii().is_empty() { b"{}" } else { json };
    let mut from = serde_json::Deserializer::from_slice(json);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message = DynamicMessage::deserialize_with_options(kind, &mut from, &options);
    let message = message.map_err(|error| invalid(&error))?;
    limits.check_message(message.encoded_len())?;
    Ok(message.encode_to_vec().into())
}

/// Converts a protobuf message to JSON, with its fields ordered by field number. The two strings in
/// `around` are written before and after the JSON.
fn to_json(message: Bytes, kind: MessageDescriptor, around: [&str; 2]) -> Result<Bytes, Status> {
    let mut json = Vec::with_capacity(message.len() * 3 / 2 + 64);
    let message = DynamicMessage::decode(kind, message).map_err(|error| invalid(&error))?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(true)
        .skip_default_fields(true);
    json.extend(around[0].bytes());
    let written =
        message.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options);
    written.map_err(|error| invalid(&error))?;
    json.extend(around[1].bytes());
    Ok(json.into())
}

/// Returns the memory in bytes that [`convert`] needs.
const fn conversion_bytes(message: &Message) -> usize {
    MEMORY_PER_BYTE * message.len() + ITEM_BYTES * message.items() + message.working_bytes()
}

/// Converts a response whose records are all in the top-level field `list`, one chunk at a time.
async fn convert_in_chunks(
    etcd: Arc<Etcd>,
    mut message: Message,
    kind: MessageDescriptor,
    list: &str,
) -> Result<Response, Status> {
    let fields = to_json(message.take_fields().into(), kind.clone(), ["", ""])?;
    // Reopen the object. It is not empty, because every response has a header.
    let mut start = [&fields[..fields.len() - 1], format!(",\"{list}\":[").as_bytes()].concat();
    let chunks = read_chunks(Arc::clone(&etcd), message).await?;
    let account = Arc::clone(&etcd.caller.account);
    // A chunk has only whole records, so it is a valid response by itself: `{"kvs":[...]}`.
    let mut to_records = move |mut chunk: Chunk| -> io::Result<Frame<Chunk>> {
        let json = to_json(chunk.copy_to_bytes(chunk.remaining()), kind.clone(), ["", ""]);
        let json = json.map_err(|status| io::Error::other(status.text))?;
        let records = json.splitn(2, |byte| *byte == b'[').nth(1);
        let records = records.and_then(|rest| rest.strip_suffix(b"]}"));
        let mut text = std::mem::replace(&mut start, b",".to_vec());
        text.extend_from_slice(records.ok_or(io::ErrorKind::InvalidData)?);
        let mut charge = account.empty_charge();
        charge.set(text.len());
        let mut chunk = Chunk::from(Bytes::from(text));
        chunk.charge = Some(charge);
        Ok(Frame::data(chunk))
    };
    let throttled = chunks.and_then(move |chunk| {
        let etcd = Arc::clone(&etcd);
        async move {
            etcd.throttle(BYTE_WORK * chunk.remaining()).await;
            Ok(chunk)
        }
    });
    let records = throttled.and_then(move |chunk| ready(to_records(chunk)));
    let end = stream::iter([Ok(Frame::data(Bytes::from_static(b"]}").into()))]);
    let body = StreamBody::new(records.chain(end)).boxed_unsync();
    Ok(json_response(200, Chunk::default()).map(|_| body))
}

/// Cuts the line for one piece of a watch response down to its part of the whole response's line.
fn trim_to_piece(line: &[u8], piece: Piece) -> Bytes {
    let (comma, start) =
        if piece.is_first { ("", 0) } else { (",", r#"{"result":{"events":["#.len()) };
    let end = line.len() - if piece.later_len > 0 { "]}}\n".len() } else { 0 };
    [comma.as_bytes(), &line[start..end]].concat().into()
}

/// Converts a whole response to JSON. A large response is converted on a blocking thread, so that
/// it does not delay other connections.
async fn convert(
    etcd: &Etcd,
    message: Message,
    kind: MessageDescriptor,
    around: [&'static str; 2],
) -> Result<Chunk, Status> {
    let mut charge = match message.unread_len() {
        0 => etcd.charge_response(&message, conversion_bytes(&message))?,
        _ => etcd.reserve_response(message.kind, conversion_bytes(&message)).await?,
    };
    let piece = message.piece;
    let message = read_whole(etcd, message).await?;
    etcd.throttle(BYTE_WORK * message.len()).await;

    let is_large = message.len() > CHUNK_BYTES;
    let work = move || {
        let mut json = to_json(message.into_bytes(), kind, around)?;
        if let Some(piece) = piece {
            json = trim_to_piece(&json, piece);
        }
        charge.set(ITEM_BYTES + json.len());
        let mut chunk = Chunk::from(json);
        chunk.charge = Some(charge);
        Ok(chunk)
    };
    if is_large {
        spawn_blocking(work).await.map_err(|error| Status::refusal(Code::Internal, error))?
    } else {
        work()
    }
}

/// Reads the body of a request. Rejects a request that a browser has sent on behalf of another
/// site, to prevent cross-site request forgery.
async fn read_body(
    headers: &HeaderMap,
    reader: &mut BodyReader,
    bytes_max: usize,
) -> Result<Bytes, Status> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let host = text("host").unwrap_or_default();
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|(_, own)| own == host);
    // Prefer `Sec-Fetch-Site`. HTTP/2 requests have no `Host` header to compare `Origin` with, but
    // all browsers that use HTTP/2 send `Sec-Fetch-Site`.
    let is_foreign = match text("sec-fetch-site") {
        Some(site) => !matches!(site, "same-origin" | "none"),
        None => text("origin").is_some_and(|origin| !is_own(origin)),
    };
    if is_foreign {
        let text = "cross-site requests from a browser are not allowed; use an API client instead";
        return Err(Status::refusal(Code::PermissionDenied, text));
    }

    let json = timeout(REQUEST_TIMEOUT, reader.take(bytes_max + 1)).await;
    let json = json.map_err(|_| Status::incomplete())??;
    if json.len() > bytes_max {
        return Err(Status::too_large(format_args!(
            "the JSON request exceeds the limit of {bytes_max} bytes"
        )));
    }
    Ok(json)
}

/// Handles a request to the gateway or to `/version`. `call` is the result of [`call_of`] for the
/// request's path.
///
/// A streaming response continues until the client closes the connection.
pub(super) async fn answer(
    etcd: Arc<Etcd>,
    call: Option<Method>,
    head: &Parts,
    body: Body,
    recording: &mut Recording<'_>,
) -> Result<Response, Status> {
    let refusal = |code, text: &str, why| Err(Status::with_text(code, text.into()).because(why));
    let method = match call {
        None if head.uri.path() == "/version" => return Ok(version()),
        None => return refusal(Code::NotFound, "Not Found", UNKNOWN_CALL),
        Some(_) if head.method != axum::http::Method::POST => {
            return refusal(Code::Unimplemented, "Method Not Allowed", "use POST");
        }
        Some(method) => method,
    };

    let (request, response) = types_of(method)?;
    let mut reader = BodyReader::new(&etcd, body);
    let limits = etcd.options.limits;
    let json = read_body(&head.headers, &mut reader, limits.json_bytes()).await?;
    let converted = etcd.charge(VALUE_BYTES * limits.check_json(&json)?)?;
    etcd.throttle(BYTE_WORK * json.len()).await;

    let bytes = json.len();
    let responses = match method {
        Method::Watch => {
            WatchService { etcd: &etcd }.watch(watch_requests(json, request, limits)?).boxed()
        }
        Method::Snapshot => snapshot(
            Arc::clone(&etcd),
            needs_leader(&head.headers),
            from_json(&json, request, limits)?,
        )?
        .boxed(),
        Method::Observe => observe(Arc::clone(&etcd), from_json(&json, request, limits)?)?.boxed(),
        _ => {
            let message = etcd.call(method, from_json(&json, request, limits)?, recording).await?;
            // The response may have to wait for the memory that the requests hold.
            drop((reader, json, converted));
            let list = match method {
                Method::Range => Some("kvs"),
                Method::DeleteRange => Some("prev_kvs"),
                _ => None,
            };
            let bytes = conversion_bytes(&message);
            if let Some(list) = list
                && message.items() > 0
                && bytes > CHUNK_BYTES
                && etcd.try_reserve(bytes).is_err()
            {
                return convert_in_chunks(Arc::clone(&etcd), message, response, list).await;
            }
            let around = if method.is_stream() { ["{\"result\":", "}"] } else { ["", ""] };
            return Ok(json_response(200, convert(&etcd, message, response, around).await?));
        }
    };

    let charge = etcd.charge(STREAM_BYTES + bytes)?;
    let responses = responses.inspect(move |_| {
        let _charged_until_stream_ends = &charge;
    });
    Ok(stream_response(Arc::clone(&etcd), limit_stream(etcd, false, responses), response))
}

fn version() -> Response {
    let fields = ["etcdserver", "etcdcluster", "storage"];
    let fields = fields.map(|name| format!("\"{name}\":\"{ETCD_VERSION}\""));
    json_response(200, Bytes::from(format!("{{{}}}", fields.join(","))))
}

/// Decodes the watch requests in a body, which contains a sequence of JSON objects.
fn watch_requests(
    json: Bytes,
    kind: MessageDescriptor,
    limits: RequestLimits,
) -> Result<impl Stream<Item = Result<WatchRequest, Status>>, Status> {
    let values = serde_json::Deserializer::from_reader(json.reader());
    let mut requests = values.into_iter::<Value>().map(move |value| {
        let json = value.map_err(|error| invalid(&error))?.to_string();
        decode(from_json(json.as_bytes(), kind.clone(), limits)?)
    });
    // Decode the first request now, so that an error in it becomes the HTTP status of the response.
    let first = requests.next().transpose()?;
    // Yield before each further request, so that a body with many requests does not delay other
    // calls.
    let rest = stream::iter(requests).then(async |request| {
        yield_now().await;
        request
    });
    Ok(stream::iter(first.map(Ok)).chain(rest))
}

/// Builds a streaming response with one JSON object per message. Each object is sent as its own
/// HTTP chunk, because some clients parse every chunk as one object. Only a watch response that
/// comes in pieces takes several chunks.
fn stream_response(
    etcd: Arc<Etcd>,
    responses: impl Stream<Item = Responses> + Send + 'static,
    kind: MessageDescriptor,
) -> Response {
    let messages = responses.map_ok(|all| stream::iter(all).map(Ok)).try_flatten();
    let lines = stream::unfold(Some((messages.boxed(), etcd, kind)), async |state| {
        let (mut messages, etcd, kind) = state?;
        let line = match messages.next().await? {
            Ok(mut message) => {
                // The events of a very large revision may be rejected for lack of memory, like a
                // read.
                message.kind =
                    if message.len() > STREAMED_BYTES_MAX { Kind::Read } else { Kind::Stream };
                convert(&etcd, message, kind.clone(), AROUND_LINE).await
            }
            Err(status) => Err(status),
        };
        let continues = line.is_ok();
        let line = line.unwrap_or_else(|status| {
            if let Some(reason) = status.reason() {
                etcd.refusals.log("the rest of a stream", reason);
            }
            Bytes::from(stream_error(&status) + "\n").into()
        });
        Some((io::Result::Ok(Frame::data(line)), continues.then_some((messages, etcd, kind))))
    });
    json_response(200, Chunk::default()).map(|_| StreamBody::new(lines).boxed_unsync())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{Event, ResponseHeader, WatchResponse};

    #[test]
    fn the_pieces_of_a_watch_response_form_one_line() {
        let line = |has_header: bool, count| {
            let response = WatchResponse {
                header: has_header.then(ResponseHeader::default),
                watch_id: has_header.into(),
                events: vec![Event { r#type: 1, ..Event::default() }; count],
                ..Default::default()
            };
            let (_, kind) = types_of(Method::Watch).expect("a method");
            to_json(response.encode_to_vec().into(), kind, AROUND_LINE).expect("JSON")
        };
        let piece = |is_first, count, later_len| {
            trim_to_piece(&line(is_first, count), Piece { is_first, later_len })
        };
        let pieces = [piece(true, 2, 20), piece(false, 1, 10), piece(false, 3, 0)];
        assert_eq!(pieces.concat(), line(true, 6));
    }
}
