//! The server-streaming calls `Snapshot` and `Observe`, shared by gRPC and the JSON gateway. Each
//! handler runs in its own task and sends its responses through a bounded channel.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, stream};
use tokio::sync::mpsc;

use crate::message::Message;
use crate::messages::SnapshotRequest;
use crate::services::election::ElectionService;
use crate::services::maintenance::MaintenanceService;
use crate::services::{Etcd, decode, encode};
use crate::status::Status;

/// How many responses a handler may queue before it has to wait for the client to read.
const RESPONSES_AHEAD: usize = 1;

/// The extra memory charged for a streaming call, in addition to the charge for every call.
pub(super) const STREAM_BYTES: usize = 8 * 1024;

/// A group of responses that are ready to be sent together, or the error that terminates the
/// stream.
pub(super) type Responses = Result<Vec<Message>, Status>;

pub(super) fn snapshot(
    etcd: Arc<Etcd>,
    needs_leader: bool,
    request: Bytes,
) -> Result<impl Stream<Item = Responses>, Status> {
    let SnapshotRequest {} = decode(request)?;
    let (sender, receiver) = mpsc::channel(RESPONSES_AHEAD);
    let in_task = Arc::clone(&etcd);
    tokio::spawn(async move {
        MaintenanceService { etcd: &in_task }.snapshot(needs_leader, sender).await
    });
    Ok(encoded(etcd, "Snapshot", receiver))
}

pub(super) fn observe(
    etcd: Arc<Etcd>,
    request: Bytes,
) -> Result<impl Stream<Item = Responses>, Status> {
    let (sender, receiver) = mpsc::channel(RESPONSES_AHEAD);
    let request = decode(request)?;
    let in_task = Arc::clone(&etcd);
    tokio::spawn(async move { ElectionService { etcd: &in_task }.observe(request, sender).await });
    Ok(encoded(etcd, "Observe", receiver))
}

/// Encodes the responses from a handler's channel and records them for `raft top`.
fn encoded<M: prost::Message>(
    etcd: Arc<Etcd>,
    call: &'static str,
    mut receiver: mpsc::Receiver<Result<M, Status>>,
) -> impl Stream<Item = Responses> {
    stream::poll_fn(move |context| {
        receiver.poll_recv(context).map_ok(|message| {
            etcd.record_stream_response(call, b"", message.encoded_len());
            vec![encode(&message)]
        })
    })
}
