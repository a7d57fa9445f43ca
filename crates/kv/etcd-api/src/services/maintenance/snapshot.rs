//! The `Snapshot` call, which streams the store as an etcd database file. `raft backup restore` and
//! `etcdutl snapshot restore` can create the data directory of a new cluster from that file.
//!
//! The server never stores the file. It generates the file twice from the same view of the store.
//! The first pass discards its output and only computes the layout. The second pass streams the
//! bytes to the client.
//!
//! After quorum loss, an operator rescues the data by taking a snapshot of a surviving member. A
//! member without a quorum therefore sends its local state, which may be missing acknowledged
//! writes. A client that needs every write prevents this by requiring a leader in its call.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftwright_handlers::Backend;
use raftwright_handlers::status::{Code, Status};
use raftwright_protocol::{CANNOT_REPAIR_ADVICE, Consistency};
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{Store, StoreRejection};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::database::export::Export;
use crate::messages::{ResponseHeader, SnapshotResponse};
use crate::services::Call;
use crate::services::maintenance::ETCD_VERSION;

/// Maximum number of file bytes in one response.
const BLOB_BYTES: usize = 64 * 1024;

/// How often an empty response is sent during the layout pass. For a large store that pass takes
/// minutes, and clients disconnect from a server that stays silent.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of snapshots that are sent concurrently. Each snapshot occupies a thread and pins
/// an old state in memory.
pub(crate) const SNAPSHOTS_MAX: usize = 2;

/// A snapshot is aborted if its client reads nothing for this long, because others wait for it.
const STALL_MAX: Duration = Duration::from_secs(60);

/// A snapshot pins old files, so its client must keep reading. It may make the server wait for
/// [`STALL_MAX`] in total, plus one second for each this many bytes that it has received.
const BYTES_PER_SECOND_MIN: f64 = 128.0 * 1024.0;

/// The sending side of the response stream. An error terminates the stream.
type Responses = mpsc::Sender<Result<SnapshotResponse, Status>>;

/// Streams a snapshot to `responses`. If `needs_leader` is set or this member has a quorum, the
/// snapshot contains every write that was acknowledged before the call.
pub(crate) async fn snapshot(
    call: Arc<Call>,
    needs_leader: bool,
    responses: Responses,
) -> Result<(), Status> {
    let _permit = tokio::select! {
        permit = call.etcd().snapshots.acquire() => permit,
        () = responses.closed() => return Ok(()),
    };
    let is_local = !needs_leader && call.etcd().lacks_quorum().await;
    let consistency = if is_local { Consistency::Local } else { Consistency::Linearizable };
    let read = |store: &Store| (store.map_view(), compacted_revision(store));
    // A member that has lost its files rejects every client's read, but not its own.
    let node = if is_local { &call.etcd().own } else { call.node() };
    let read = node.read_inline_for_any_user(consistency, read).await;
    // Check again, because the user may have lost the permission since the call started.
    call.etcd().check_administrator(call.node().user())?;
    let (map, compacted) = read?;
    let users = call.node().users();
    let header = call.header(map.revision()).await?;
    let cluster = call.etcd().cluster_id().await?;
    let (revision, client) = (map.revision(), call.connection.source.client.describe());
    tracing::info!(target: "raft", "sending a snapshot of all data at revision {revision} to {client}");
    if is_local {
        tracing::warn!(
            target: "raft",
            "this member cannot reach a quorum; sending a snapshot of its local state at \
             revision {}, which may be missing acknowledged writes",
            map.revision()
        );
    }
    // If the client disconnects or stops reading, `send` stops with `BrokenPipe`.
    let date_ms = crate::date_ms();
    let send =
        move || send(&Export::new(&map, compacted, &users, cluster, date_ms), header, responses);
    let sent =
        spawn_blocking(send).await.map_err(|error| Status::rejection(Code::Internal, error))?;
    sent.map_err(|error| {
        if error.kind() != io::ErrorKind::BrokenPipe {
            // etcd's client would retry `Unavailable` forever, on the same member.
            let text = format_args!(
                "the snapshot is incomplete because {}; take it from another member, or again \
                 after the repair (see: raft why); {CANNOT_REPAIR_ADVICE}",
                StoreRejection::Unreadable
            );
            return Status::rejection(Code::DataLoss, text);
        }
        let text = "the snapshot is incomplete because the client stopped reading for 60 s, or \
                    read less than 128 KiB/s; take a new snapshot";
        Status::rejection(Code::Unavailable, text)
    })
}

/// Sends the database file, followed by its SHA-256 hash.
fn send(
    export: &Export<'_>,
    header: Option<ResponseHeader>,
    responses: Responses,
) -> io::Result<()> {
    let mut blobs = Blobs::new(responses, header);
    let layout = export.layout(&mut KeepAlive { blobs: &mut blobs, last: Instant::now() })?;
    blobs.remaining_bytes = layout.bytes();
    let mut to = BufWriter::with_capacity(BLOB_BYTES, blobs);
    export.write(layout, &mut to)?;
    let mut blobs = to.into_inner()?;
    let hash = blobs.hash.clone().finalize();
    blobs.send(&hash)
}

/// A writer that hashes its input and sends it to the client as snapshot responses.
struct Blobs {
    responses: Responses,
    /// The header for the first response, which contains the snapshot's revision.
    header: Option<ResponseHeader>,
    remaining_bytes: u64,
    hash: Sha256,
    /// How much longer the client may make the server wait.
    wait_budget: Duration,
}

impl Blobs {
    fn new(responses: Responses, header: Option<ResponseHeader>) -> Self {
        // The size is not known yet. Report 1 remaining byte, because 0 would signal the end of the
        // file.
        Self { responses, header, remaining_bytes: 1, hash: Sha256::new(), wait_budget: STALL_MAX }
    }

    fn send(&mut self, blob: &[u8]) -> io::Result<()> {
        let remaining_bytes = self.remaining_bytes;
        self.wait_budget += Duration::from_secs_f64(blob.len() as f64 / BYTES_PER_SECOND_MIN);
        let blob = Bytes::copy_from_slice(blob);
        let header = self.header.take();
        let version = ETCD_VERSION.into();
        let response = SnapshotResponse { header, remaining_bytes, blob, version };
        let (began, limit) = (Instant::now(), self.wait_budget.min(STALL_MAX));
        let sent = Handle::current().block_on(self.responses.send_timeout(Ok(response), limit));
        self.wait_budget = self.wait_budget.saturating_sub(began.elapsed());
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for Blobs {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (blob, _) = bytes.split_at(bytes.len().min(BLOB_BYTES));
        self.hash.update(blob);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
        self.send(blob)?;
        Ok(blob.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A writer for the layout pass. It discards its input, and sends an empty response every
/// [`KEEP_ALIVE_INTERVAL`]. The write fails if the client has disconnected.
struct KeepAlive<'a> {
    blobs: &'a mut Blobs,
    last: Instant,
}

impl Write for KeepAlive<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.last.elapsed() >= KEEP_ALIVE_INTERVAL {
            self.blobs.send(&[])?;
            self.last = Instant::now();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_layout_pass_sends_empty_responses_until_the_client_disconnects() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime");
        let _entered = runtime.enter();
        let (responses, mut client) = mpsc::channel(2);
        let blobs = &mut Blobs::new(responses, None);
        let mut sink = KeepAlive { blobs, last: Instant::now() - KEEP_ALIVE_INTERVAL };
        sink.write_all(b"one").and_then(|()| sink.write_all(b"two")).expect("sent");
        assert!(client.try_recv().expect("a response").expect("no error").blob.is_empty());
        assert!(client.try_recv().is_err());

        drop(client);
        sink.last -= KEEP_ALIVE_INTERVAL;
        assert!(sink.write_all(b"three").is_err());
    }
}
