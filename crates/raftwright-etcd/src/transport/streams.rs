//! The streaming calls `LeaseKeepAlive`, `Snapshot` and `Observe`, shared by gRPC and the JSON
//! gateway. The last two run in their own tasks, and send their responses through a bounded channel.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;

use crate::message::Message;
use crate::messages::{LeaseKeepAliveRequest, SnapshotRequest};
use crate::method::Method;
use crate::services::{Etcd, decode, election, encode, lease, maintenance};
use crate::status::Status;
use crate::top::Traffic;

/// How many responses a handler may queue before it has to wait for the client to read.
const RESPONSES_AHEAD: usize = 1;

/// The extra memory charged for a streaming call, in addition to the charge for every call.
pub(super) const STREAM_BYTES: usize = 8 * 1024;

/// The memory charged for a batch of lease renewals: a fixed part, and a part per lease.
const RENEWAL_BYTES: usize = 1024;
const LEASE_BYTES: usize = 128;

/// The leases in a batch of renewals, and the batches that a stream has in progress. Together they
/// fit into a client's reserve in the fair queue, so they never wait there.
const REQUEST_IDS_MAX: usize = 1000;
const BATCHES_MAX: usize = 8;

/// A group of responses that are ready to be sent together, or the error that terminates the
/// stream.
pub(super) type Responses = Result<Vec<Message>, Status>;

pub(super) fn keep_leases_alive(
    etcd: Arc<Etcd>,
    requests: impl Stream<Item = Result<LeaseKeepAliveRequest, Status>>,
) -> impl Stream<Item = Responses> {
    // A client with many leases sends its renewals in a burst, so handle them in batches.
    let groups = requests.ready_chunks(REQUEST_IDS_MAX);
    let renew = move |requests: Vec<Result<_, Status>>| {
        let etcd = Arc::clone(&etcd);
        async move {
            let _charge = etcd.charge(RENEWAL_BYTES + requests.len() * LEASE_BYTES);
            let requests = requests.into_iter().collect::<Result<Vec<_>, _>>()?;
            let etcd = etcd.authenticate(Method::LeaseKeepAlive).await?;
            let responses = lease::renew_leases(&etcd, &requests).await?;
            let traffic = Traffic {
                requests: requests.len(),
                received_bytes: encoded_bytes(&requests),
                sent_bytes: encoded_bytes(&responses),
            };
            etcd.record_messages("LeaseKeepAlive", b"", traffic);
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

pub(super) fn snapshot(
    etcd: Arc<Etcd>,
    needs_leader: bool,
    request: Bytes,
) -> Result<impl Stream<Item = Responses>, Status> {
    let SnapshotRequest {} = decode(request)?;
    let (sender, receiver) = mpsc::channel(RESPONSES_AHEAD);
    let in_task = Arc::clone(&etcd);
    tokio::spawn(
        async move { maintenance::snapshot::snapshot(&in_task, needs_leader, sender).await },
    );
    Ok(encoded(etcd, Method::Snapshot, receiver))
}

pub(super) fn observe(
    etcd: Arc<Etcd>,
    request: Bytes,
) -> Result<impl Stream<Item = Responses>, Status> {
    let (sender, receiver) = mpsc::channel(RESPONSES_AHEAD);
    let request = decode(request)?;
    let in_task = Arc::clone(&etcd);
    tokio::spawn(async move { election::observe(&in_task, request, sender).await });
    Ok(encoded(etcd, Method::Observe, receiver))
}

/// Encodes the responses from a handler's channel and records them for `raft top`.
fn encoded<M: prost::Message>(
    etcd: Arc<Etcd>,
    call: Method,
    mut receiver: mpsc::Receiver<Result<M, Status>>,
) -> impl Stream<Item = Responses> {
    stream::poll_fn(move |context| receiver.poll_recv(context)).and_then(move |message| {
        let etcd = Arc::clone(&etcd);
        async move {
            // Responses outlast the expiry of a token, but not its revocation.
            if etcd.authorize(etcd.login, call).is_err() {
                etcd.authenticate(call).await?;
            }
            etcd.record_stream_response(call.row().name, b"", message.encoded_len());
            Ok(vec![encode(&message)])
        }
    })
}
