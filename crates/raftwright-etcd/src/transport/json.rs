//! The JSON gateway: the same calls as `POST` requests, with messages as JSON. The descriptions of the
//! messages come from `proto/`.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions,
};
use serde_json::{Value, json};
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::messages::WatchRequest;
use crate::services::health::HealthQuery;
use crate::services::maintenance::ETCD_VERSION;
use crate::services::request_limits::check_json;
use crate::services::{Etcd, REQUEST_TIMEOUT, decode};
use crate::services::{auth, watch};
use crate::status::{Code, Status};
use crate::transport::grpc::check_message_size;
use crate::transport::streams::{Responses, observe, snapshot};
use crate::{LongStream, log_refusal};

/// Maximum bytes of a request: more than in gRPC, because bytes are in base64.
const REQUEST_BYTES_MAX: usize = 3 * 1024 * 1024;

/// Paths below `/v3/`, and the calls behind them.
const CALLS: [(&str, &str); 30] = [
    ("kv/range", "KV/Range"),
    ("kv/put", "KV/Put"),
    ("kv/deleterange", "KV/DeleteRange"),
    ("kv/txn", "KV/Txn"),
    ("kv/compaction", "KV/Compact"),
    ("lease/grant", "Lease/LeaseGrant"),
    ("lease/revoke", "Lease/LeaseRevoke"),
    ("kv/lease/revoke", "Lease/LeaseRevoke"),
    ("lease/keepalive", "Lease/LeaseKeepAlive"),
    ("lease/timetolive", "Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "Lease/LeaseTimeToLive"),
    ("lease/leases", "Lease/LeaseLeases"),
    ("kv/lease/leases", "Lease/LeaseLeases"),
    ("cluster/member/add", "Cluster/MemberAdd"),
    ("cluster/member/remove", "Cluster/MemberRemove"),
    ("cluster/member/update", "Cluster/MemberUpdate"),
    ("cluster/member/list", "Cluster/MemberList"),
    ("cluster/member/promote", "Cluster/MemberPromote"),
    ("maintenance/alarm", "Maintenance/Alarm"),
    ("maintenance/status", "Maintenance/Status"),
    ("maintenance/defragment", "Maintenance/Defragment"),
    ("maintenance/hash", "Maintenance/Hash"),
    ("maintenance/hashkv", "Maintenance/HashKV"),
    ("maintenance/transfer-leadership", "Maintenance/MoveLeader"),
    ("lock/lock", "Lock/Lock"),
    ("lock/unlock", "Lock/Unlock"),
    ("election/campaign", "Election/Campaign"),
    ("election/proclaim", "Election/Proclaim"),
    ("election/leader", "Election/Leader"),
    ("election/resign", "Election/Resign"),
];

/// The same for calls with a stream of responses.
const STREAMS: [(&str, &str); 3] = [
    ("watch", "Watch/Watch"),
    ("election/observe", "Election/Observe"),
    ("maintenance/snapshot", "Maintenance/Snapshot"),
];

static MESSAGES: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| {
    DescriptorPool::decode(&include_bytes!(concat!(env!("OUT_DIR"), "/etcd.bin"))[..]).ok()
});

/// Returns the routes. Their state is only for `/health`: a call has the service for its user as an extension.
pub(crate) fn routes() -> Router<Arc<Etcd>> {
    let mut router = Router::new();
    for version in ["/v3", "/v3beta"] {
        for (path, method) in calls() {
            let call = async move |Extension(etcd): Extension<Arc<Etcd>>,
                                   headers: HeaderMap,
                                   body: Body| {
                let response = answer(etcd, method, &headers, body).await;
                response.unwrap_or_else(|status| error_response(method, status))
            };
            router = router.route(&format!("{version}/{path}"), post(call));
        }
    }
    let refuse = |code, text: &str, why: &str| {
        let status = Status::with_text(code, text.into()).because(why);
        async move || error_response("", status)
    };
    let unknown =
        "this server does not have the call; docs/etcd.md lists the differences from etcd";
    router
        .method_not_allowed_fallback(refuse(Code::Unimplemented, "Method Not Allowed", "use POST"))
        .fallback(refuse(Code::NotFound, "Not Found", unknown))
        .route("/version", get(get_version))
        .route("/health", get(get_health))
}

/// Returns the rest of a path of the gateway, after the version.
pub(crate) fn below_version(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

/// Returns the call behind a path.
pub(crate) fn call_of(path: &str) -> Option<&'static str> {
    let path = below_version(path)?;
    calls().find(|(known, _)| *known == path).map(|(_, call)| call)
}

/// Returns all paths below `/v3/`, with their calls.
pub(crate) fn calls() -> impl Iterator<Item = (&'static str, &'static str)> {
    CALLS.iter().chain(&STREAMS).chain(&auth::CALLS).copied()
}

async fn get_version() -> Response {
    let fields = ["etcdserver", "etcdcluster", "storage"];
    let fields = fields.map(|name| format!("\"{name}\":\"{ETCD_VERSION}\""));
    json_response(200, format!("{{{}}}", fields.join(",")))
}

async fn get_health(State(etcd): State<Arc<Etcd>>, uri: Uri) -> Response {
    let query = HealthQuery::parse(uri.query().unwrap_or_default());
    let (status, json) = match etcd.health(query).await {
        Ok(()) => (200, json!({ "health": "true", "reason": "" })),
        Err(reason) => (503, json!({ "health": "false", "reason": reason })),
    };
    json_response(status, json.to_string())
}

fn json_response(status: u16, json: String) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    (status, [(header::CONTENT_TYPE, "application/json")], json).into_response()
}

/// Returns the response to a call that failed.
pub(crate) fn error_response(call: &str, status: Status) -> Response {
    let (text, code) = (json!(status.text), status.code as u16);
    let json = match is_stream(call) {
        true => stream_error(&status),
        // Some clients read the text from one field, some from the other.
        false => format!("{{\"error\":{text},\"message\":{text},\"code\":{code}}}"),
    };
    let mut response = json_response(status.http_status(), json);
    status.add_reason(response.headers_mut());
    response.extensions_mut().insert(status);
    response
}

/// Returns `true` if a call is a stream in gRPC. Its responses and its error are then each within an object.
fn is_stream(call: &str) -> bool {
    call == "Lease/LeaseKeepAlive" || STREAMS.iter().any(|(_, stream)| *stream == call)
}

/// Returns the JSON of the error that ends a stream. Clients for etcd before 3.6 read the last two fields.
fn stream_error(status: &Status) -> String {
    let (text, code, http_code) = (&status.text, status.code as u16, status.http_status());
    let error = json!({ "code": code, "message": text, "grpc_code": code, "http_code": http_code });
    json!({ "error": error }).to_string()
}

fn invalid(what: &dyn std::fmt::Display) -> Status {
    Status::refusal(Code::InvalidArgument, format_args!("{what}; correct the JSON"))
}

/// Returns the types of the request and of the response of a call.
fn types_of(method: &str) -> Result<(MessageDescriptor, MessageDescriptor), Status> {
    let (service, name) = method.split_once('/').unwrap_or_default();
    let service = MESSAGES
        .as_ref()
        .and_then(|pool| pool.get_service_by_name(&format!("etcdserverpb.{service}")));
    let method = service.and_then(|service| service.methods().find(|method| method.name() == name));
    let method = method.ok_or_else(|| Status::new(Code::Unimplemented, "unknown method"))?;
    Ok((method.input(), method.output()))
}

fn from_json(json: &[u8], kind: MessageDescriptor) -> Result<Bytes, Status> {
    let json = if json.trim_ascii().is_empty() { b"{}" } else { json };
    let mut from = serde_json::Deserializer::from_slice(json);
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let message = DynamicMessage::deserialize_with_options(kind, &mut from, &options);
    let message = message.map_err(|error| invalid(&error))?;
    check_message_size(message.encoded_len())?;
    Ok(message.encode_to_vec().into())
}

/// Returns a message as JSON, with its fields in the order of their numbers.
fn to_json(message: Bytes, kind: MessageDescriptor) -> Result<String, Status> {
    let message = DynamicMessage::decode(kind, message).map_err(|error| invalid(&error))?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(true)
        .skip_default_fields(true);
    let mut json = Vec::new();
    let written =
        message.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options);
    written.map_err(|error| invalid(&error))?;
    String::from_utf8(json).map_err(|error| invalid(&error))
}

/// Reads the body of a request, unless a page of another site may have sent it.
async fn read_body(headers: &HeaderMap, body: Body) -> Result<Bytes, Status> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let host = text("host").unwrap_or_default();
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|(_, own)| own == host);
    let is_foreign = text("origin").is_some_and(|origin| !is_own(origin))
        || text("sec-fetch-site").is_some_and(|site| !matches!(site, "same-origin" | "none"));
    if is_foreign {
        let text = "a page of another site asked; call the API from a program, not from a browser";
        return Err(Status::refusal(Code::PermissionDenied, text));
    }
    let json = timeout(REQUEST_TIMEOUT, to_bytes(body, REQUEST_BYTES_MAX)).await;
    let too_large = |_| Status::too_large("a JSON request has at most 3 MiB");
    let json = json.map_err(|_| Status::incomplete())?.map_err(too_large)?;
    check_json(&json).map(|()| json)
}

/// Returns the JSON of a message in a stream.
fn result_of(json: &str) -> String {
    format!("{{\"result\":{json}}}")
}

/// Answers a call. A stream continues until the client ends the connection.
async fn answer(
    etcd: Arc<Etcd>,
    method: &str,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response, Status> {
    let (request, response) = types_of(method)?;
    let json = read_body(headers, body).await?;
    if method == "Watch/Watch" {
        let responses = watch::serve(etcd, watch_requests(json, request)?);
        let encode =
            |responses: Vec<_>| responses.into_iter().map(watch::Response::into_bytes).collect();
        return Ok(stream_response(responses.map_ok(encode), response));
    }
    let request = from_json(&json, request)?;
    Ok(match method {
        "Maintenance/Snapshot" => stream_response(snapshot(etcd, request)?, response),
        "Election/Observe" => stream_response(observe(etcd, request)?, response),
        _ => {
            let json = to_json(etcd.call(method, request).await?, response)?;
            json_response(200, if is_stream(method) { result_of(&json) } else { json })
        }
    })
}

/// Decodes the requests of a watch, which follow each other in the body.
fn watch_requests(
    json: Bytes,
    kind: MessageDescriptor,
) -> Result<impl Stream<Item = Result<WatchRequest, Status>>, Status> {
    let values = serde_json::Deserializer::from_reader(json.reader());
    let mut requests = values.into_iter::<Value>().map(move |value| {
        let json = value.map_err(|error| invalid(&error))?.to_string();
        decode(from_json(json.as_bytes(), kind.clone())?)
    });
    // An error in the first request is the status of the response.
    let first = requests.next().transpose()?;
    // A body may have many requests, which must not delay other calls.
    let rest = stream::iter(requests).then(async |request| {
        yield_now().await;
        request
    });
    Ok(stream::iter(first.map(Ok)).chain(rest))
}

/// Returns a response with one JSON object for each message.
fn stream_response(
    messages: impl Stream<Item = Responses> + Send + 'static,
    kind: MessageDescriptor,
) -> Response {
    let lines = messages.flat_map(move |messages| {
        let to_json = |message| to_json(message, kind.clone());
        let values = messages.and_then(|messages| messages.into_iter().map(to_json).collect());
        let lines = match values {
            Ok::<Vec<String>, _>(values) => values.iter().map(|json| result_of(json)).collect(),
            Err(status) => {
                status.reason().inspect(|reason| log_refusal("the rest of a stream", reason));
                vec![stream_error(&status)]
            }
        };
        // Some clients parse each chunk of the response as one object.
        stream::iter(lines).map(|line| Ok::<String, Infallible>(line + "\n"))
    });
    let kind = [(header::CONTENT_TYPE, "application/json")];
    (kind, Extension(LongStream), Body::from_stream(lines)).into_response()
}
