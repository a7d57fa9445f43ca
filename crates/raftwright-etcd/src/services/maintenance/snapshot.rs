//! Snapshots: a file of etcd's database, from which `raft backup restore` and `etcdutl snapshot restore` make the
//! data directory of a new cluster.
//!
//! The file is never stored here. It is written twice from the same state: first to find its layout, and then
//! to the client.
//!
//! Without a quorum, a snapshot of a survivor is the operator's way to the data, so it has this member's own state.
//! A client that must get all writes, such as a standby, requires a leader in its call.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftwright_protocol::Consistency;
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{Refusal, Store};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::database::export::Export;
use crate::messages::{ResponseHeader, SnapshotResponse};
use crate::services::long_responses::STALL_MAX;
use crate::services::maintenance::{ETCD_VERSION, MaintenanceService};
use crate::status::{Code, Status};

/// Maximum bytes of the file in a response.
const BLOB_BYTES: usize = 64 * 1024;

/// Interval of the empty responses while the layout is found. For a large store that takes minutes, and clients give up
/// on a server that is silent.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Number of snapshots that are sent at the same time. Each takes a thread, and keeps an old state in memory.
pub(crate) const SNAPSHOTS_MAX: usize = 2;

/// Responses of a stream; an error ends it.
type Responses = mpsc::Sender<Result<SnapshotResponse, Status>>;

impl MaintenanceService<'_> {
    /// Sends a snapshot. With `needs_leader` or a quorum, it has all writes that were acknowledged before.
    pub(crate) async fn snapshot(&self, needs_leader: bool, responses: Responses) {
        let permit = tokio::select! {
            permit = Arc::clone(&self.etcd.snapshots).acquire_owned() => permit,
            () = responses.closed() => return,
        };
        let sent = self.read_and_send(needs_leader, responses.clone()).await;
        drop(permit);
        if let Err(status) = sent {
            _ = responses.send(Err(status)).await;
        }
    }

    async fn read_and_send(&self, needs_leader: bool, responses: Responses) -> Result<(), Status> {
        let is_local = !needs_leader && self.etcd.lacks_quorum().await;
        let consistency = if is_local { Consistency::Local } else { Consistency::Linearizable };
        let read =
            |store: &Store| (store.map_view(), compacted_revision(store), store.awaits_import());
        let read = self.etcd.node.read(consistency, read).await;
        // The user may have lost the rights since the request began.
        self.etcd.check_administrator(self.etcd.node.user())?;
        let (map, compacted, awaits_import) = read?;
        if awaits_import {
            // A valid file without keys could take the place of a good backup.
            let text = "this standby has no data yet; wait for its import, or take the snapshot at its source";
            return Err(Status::refusal(Code::FailedPrecondition, text));
        }
        let users = self.etcd.node.users();
        let header = self.etcd.header(map.revision()).await?;
        if is_local {
            tracing::warn!(
                target: "raft",
                "this member reaches no quorum, and sends a snapshot of its own state at revision {}; it may lack \
                 acknowledged writes",
                map.revision()
            );
        }
        // The client may have gone; then the rest is not sent.
        let send = move || send(&Export::new(&map, compacted, &users), header, responses);
        let sent =
            spawn_blocking(send).await.map_err(|error| Status::refusal(Code::Internal, error))?;
        sent.map_err(|error| {
            if error.kind() != io::ErrorKind::BrokenPipe {
                return Refusal::Unreadable.into();
            }
            let text =
                "the snapshot is incomplete, because it was not read for a minute; take another";
            Status::refusal(Code::Unavailable, text)
        })
    }
}

/// Sends a snapshot, and then the hash of its bytes.
fn send(
    export: &Export<'_>,
    header: Option<ResponseHeader>,
    responses: Responses,
) -> io::Result<()> {
    // The size is not known yet, but 0 would mean the end.
    let mut blobs = Blobs { responses, header, remaining_bytes: 1, hash: Sha256::new() };
    let layout = export.layout(&mut KeepAlive { blobs: &mut blobs, last: Instant::now() })?;
    blobs.remaining_bytes = layout.bytes();
    let mut to = BufWriter::with_capacity(BLOB_BYTES, blobs);
    export.write(layout, &mut to)?;
    let mut blobs = to.into_inner()?;
    let hash = blobs.hash.clone().finalize();
    blobs.send(&hash)
}

/// Sends the bytes that are written to it.
struct Blobs {
    responses: Responses,
    /// Header of the first response, with the revision of the snapshot.
    header: Option<ResponseHeader>,
    remaining_bytes: u64,
    hash: Sha256,
}

impl Blobs {
    fn send(&mut self, blob: &[u8]) -> io::Result<()> {
        let remaining_bytes = self.remaining_bytes;
        let blob = Bytes::copy_from_slice(blob);
        let header = self.header.take();
        let version = ETCD_VERSION.into();
        let response = SnapshotResponse { header, remaining_bytes, blob, version };
        let sent = Handle::current().block_on(self.responses.send_timeout(Ok(response), STALL_MAX));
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

/// Drops the bytes that are written to it, and sends an empty response now and then. That fails if the client has gone.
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
    fn a_long_search_for_the_layout_sends_empty_responses_until_the_client_has_gone() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime");
        let _entered = runtime.enter();
        let (responses, mut client) = mpsc::channel(2);
        let blobs = &mut Blobs { responses, header: None, remaining_bytes: 1, hash: Sha256::new() };
        let mut sink = KeepAlive { blobs, last: Instant::now() - KEEP_ALIVE_INTERVAL };
        sink.write_all(b"one").and_then(|()| sink.write_all(b"two")).expect("sent");
        assert!(client.try_recv().expect("a response").expect("no error").blob.is_empty());
        assert!(client.try_recv().is_err());

        drop(client);
        sink.last -= KEEP_ALIVE_INTERVAL;
        assert!(sink.write_all(b"three").is_err());
    }
}
