//! The streaming calls, shared by gRPC and the JSON gateway. `Snapshot` and `Observe` run in their
//! own tasks, and send their responses through a bounded channel.

use std::sync::Arc;

use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use prost_reflect::MessageDescriptor;
use raftwright_handlers::read::lazy_message::LazyMessage;
use raftwright_handlers::status::Status;
use raftwright_handlers::watch::{StreamOptions, watch};
use raftwright_handlers::{Backend, lease};
use tokio::sync::mpsc;

use crate::messages::{HealthCheckRequest, LeaseKeepAliveRequest};
use crate::method::{Decoded, Method};
use crate::services::auth::login::needs_leader;
use crate::services::lock::queue::NAME_COPIES;
use crate::services::maintenance::snapshot::snapshot;
use crate::services::{Call, Etcd, election, encode, health};
use crate::top::Load;
use crate::transport::call_limits::limit_stream;
use crate::transport::json;
use crate::transport::request_body::BodyReader;

/// How many responses a handler may queue before it has to wait for the client to read.
const RESPONSES_AHEAD: usize = 1;

/// The extra memory charged for a streaming call, in addition to the charge for every call. A stream
/// of lease renewals is smaller than the others.
const STREAM_BYTES: usize = 8 * 1024;
const RENEWAL_STREAM_BYTES: usize = 5 * 1024;

/// The memory charged for a batch of lease renewals: a fixed part, and a part per lease.
const RENEWAL_BYTES: usize = 1024;
const LEASE_BYTES: usize = 128;

/// The leases in a batch of renewals, and the batches that a stream has in progress. Together they
/// fit into a client's reserve in the fair queue, so they never wait there.
const REQUEST_IDS_MAX: usize = 1000;
const BATCHES_MAX: usize = 8;

/// A group of responses that are ready to be sent together, or the error that terminates the
/// stream.
pub(super) type Responses = Result<Vec<LazyMessage>, Status>;

/// How the requests of a stream are encoded.
pub(super) enum Encoding {
    Grpc,
    /// JSON objects of this message type.
    Json(MessageDescriptor),
}

/// Starts a streaming call, and returns its responses. They end after the first error.
pub(super) async fn open(
    call: Arc<Call>,
    method: Method,
    headers: &HeaderMap,
    mut reader: BodyReader,
    encoding: Encoding,
) -> Result<impl Stream<Item = Responses> + Send + use<>, Status> {
    let needs_leader = needs_leader(headers);
    let bytes = if method == Method::LeaseKeepAlive { RENEWAL_STREAM_BYTES } else { STREAM_BYTES };
    call.caller().account.check_lasting_room(bytes)?;
    let mut charge = call.caller().account.charge_lasting(bytes);
    let responses = match method {
        Method::Watch => {
            let copies = if matches!(encoding, Encoding::Grpc) { 1 } else { json::COPIES };
            let options = StreamOptions {
                client: Arc::clone(&call.connection.source.client),
                copies,
                progress_interval: call.etcd().options.progress_interval,
                logs_in_again: call.connection.credentials.is_go_client,
            };
            watch(&call, requests(&call, method, reader, encoding), options).boxed()
        }
        Method::LeaseKeepAlive => {
            keep_leases_alive(Arc::clone(&call), requests(&call, method, reader, encoding)).boxed()
        }
        _ => {
            let count = |request: &Bytes| {
                call.connection.source.thread.counters.count_received(method, request.len())
            };
            let request = match encoding {
                Encoding::Grpc => reader.only_message().await.inspect(count)?,
                Encoding::Json(kind) => {
                    json::only_request(&call, headers, &mut reader, kind).await?
                }
            };
            drop(reader);
            charge.grow(NAME_COPIES * request.len());
            let call = call.authenticate(method).await?;
            match call.decode(method, request)? {
                Decoded::HealthWatch(request) => {
                    watch_health(Arc::clone(call.etcd()), request).boxed()
                }
                Decoded::Observe(request) => {
                    spawn(call, method, move |call, to| election::observe(call, request, to))
                        .boxed()
                }
                _ => spawn(call, method, move |call, to| snapshot(call, needs_leader, to)).boxed(),
            }
        }
    };
    let token = call.etcd().hold_token(&call.connection.credentials);
    Ok(limit_stream(Arc::clone(call.etcd()), needs_leader, responses).inspect(move |_| {
        let _held_until_stream_ends = (&charge, &token, &call);
    }))
}

/// Notes the error that ends a stream.
pub(super) fn note_error(call: &Call, status: &Status) {
    call.lock_record().error = Some(status.clone().into());
    if let Some(reason) = status.reason() {
        call.etcd().log_limit.log_refusal("the rest of a stream", reason);
    }
}

/// Returns the decoded requests of a client stream. The stream finishes after its first error.
fn requests<M: prost::Message + Default>(
    call: &Arc<Call>,
    method: Method,
    reader: BodyReader,
    encoding: Encoding,
) -> impl Stream<Item = Result<M, Status>> + use<M> {
    let state = (Arc::clone(call), reader, encoding);
    stream::try_unfold(state, move |(call, mut reader, encoding)| async move {
        let count = |request: &Bytes| {
            call.connection.source.thread.counters.count_received(method, request.len())
        };
        let request = match &encoding {
            Encoding::Grpc => reader.next_in_stream().await?.inspect(count),
            Encoding::Json(kind) => json::next_request(&call, &mut reader, kind.clone()).await?,
        };
        let Some(request) = request else { return Ok(None) };
        Ok(Some((M::decode(request).map_err(Status::malformed)?, (call, reader, encoding))))
    })
}

fn watch_health(etcd: Arc<Etcd>, request: HealthCheckRequest) -> impl Stream<Item = Responses> {
    stream::unfold((etcd, request, None), async |(etcd, request, last)| {
        let next = health::next_change(&etcd, &request, last).await;
        Some((Ok(vec![encode(&next)]), (etcd, request, Some(next))))
    })
}

fn keep_leases_alive(
    call: Arc<Call>,
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>>,
) -> impl Stream<Item = Responses> {
    // A client with many leases sends its renewals in a burst, so handle them in batches.
    let groups = requests.ready_chunks(REQUEST_IDS_MAX);
    let renew = move |requests: Vec<Result<_, Status>>| {
        let call = Arc::clone(&call);
        async move {
            let _guard = call.caller().charge(RENEWAL_BYTES + requests.len() * LEASE_BYTES);
            let requests = requests.into_iter().collect::<Result<Vec<_>, _>>()?;
            let call = call.authenticate(Method::LeaseKeepAlive).await?;
            let responses = lease::renew_leases(&*call, &requests).await?;
            let load = Load {
                calls: requests.len() as u64,
                received_bytes: encoded_bytes(&requests) as u64,
                sent_bytes: encoded_bytes(&responses) as u64,
                ..Load::default()
            };
            call.record_messages("LeaseKeepAlive", b"", load);
            Ok(responses.iter().map(encode).collect())
        }
    };
    // Run batches concurrently, because a lease could expire while its renewal waits for the
    // responses to earlier ones.
    groups.map(renew).buffered(BATCHES_MAX)
}

fn encoded_bytes(messages: &[impl prost::Message]) -> usize {
    messages.iter().map(prost::Message::encoded_len).sum()
}

/// Runs a handler in its own task. Encodes its responses, and records them for `raft top`.
fn spawn<M: prost::Message + 'static, F: Future<Output = Result<(), Status>> + Send + 'static>(
    call: Arc<Call>,
    method: Method,
    handler: impl FnOnce(Arc<Call>, mpsc::Sender<Result<M, Status>>) -> F,
) -> impl Stream<Item = Responses> {
    let (sender, mut receiver) = mpsc::channel(RESPONSES_AHEAD);
    let handled = handler(Arc::clone(&call), sender.clone());
    tokio::spawn(async move {
        if let Err(status) = handled.await {
            // The client may have disconnected.
            let _sent = sender.send(Err(status)).await;
        }
    });
    stream::poll_fn(move |context| receiver.poll_recv(context)).and_then(move |message| {
        let call = Arc::clone(&call);
        async move {
            // Responses outlast the expiry of a token, but not its revocation.
            if call.etcd().authorize(call.connection.login, method).is_err() {
                call.authenticate(method).await?;
            }
            let load = Load { sent_bytes: message.encoded_len() as u64, ..Load::default() };
            call.record_messages(method.row().name, b"", load);
            Ok(vec![encode(&message)])
        }
    })
}
