//! Snapshots: a file of etcd's database with all keys and leases, from which `etcdutl snapshot restore` makes the
//! data directory of a new etcd.
//!
//! The file is never stored here. It is written twice from the same state: first to find its layout, and then
//! to the client.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use raftwright_protocol::Consistency;
use raftwright_store::{MapView, Record, Store};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::messages::SnapshotResponse;
use crate::services::Etcd;
use crate::services::kv::key_value;
use crate::services::maintenance::ETCD_VERSION;
use crate::services::maintenance::bolt::{Bucket, Layout};
use crate::status::{Code, Status};
use crate::transport::long_responses::STALL_MAX;

/// Maximum bytes of the file in a response.
const BLOB_BYTES: usize = 64 * 1024;

/// Number of snapshots that are sent at the same time. Each takes a thread, and keeps an old state in memory.
pub(crate) const SNAPSHOTS_MAX: usize = 2;

/// Responses of a stream; an error ends it.
type Responses = mpsc::Sender<Result<SnapshotResponse, Status>>;

/// A lease in etcd's database, with its time in seconds.
#[derive(Clone, PartialEq, Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// Sends a snapshot, which has all writes that were acknowledged before.
pub(crate) async fn serve(etcd: Arc<Etcd>, responses: Responses) {
    let place = tokio::select! {
        place = Arc::clone(&etcd.snapshots).acquire_owned() => place,
        () = responses.closed() => return,
    };
    let view = etcd.node.read(Consistency::Linearizable, Store::map_view).await;
    // The user may have lost the rights since the request began.
    if let Err(status) = etcd.check_administrator(etcd.node.user()) {
        return drop(responses.send(Err(status)).await);
    }
    match view {
        // The client may have gone; then the rest is not sent.
        Ok(view) => {
            let blobs = responses.clone();
            let sent = spawn_blocking(move || send(&view, blobs)).await;
            drop(place);
            if !matches!(sent, Ok(Ok(()))) {
                let text = "the snapshot is incomplete, because it was not read for a minute; take another";
                _ = responses.send(Err(Status::refusal(Code::Unavailable, text))).await;
            }
        }
        Err(error) => _ = responses.send(Err(error.into())).await,
    }
}

/// Returns the key of a change in etcd's database: its revision, and its place among the changes of that revision.
fn revision_key(revision: u64, place: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &place.to_be_bytes()].concat()
}

/// Returns the content of the file. `records` are in the order of their revisions.
fn buckets<'a>(view: &'a MapView, records: &'a [&'a Record]) -> [Bucket<'a>; 3] {
    let revisions = records.chunk_by(|one, next| one.mod_revision() == next.mod_revision());
    let changes = revisions.flat_map(|changes| (0..).zip(changes)).map(|(place, record)| {
        (revision_key(record.mod_revision(), place), key_value(record).encode_to_vec())
    });
    let leases = view.leases().map(|(id, ttl_ms)| {
        let ttl = ttl_ms.div_ceil(1000).cast_signed();
        let lease = StoredLease { id: id.cast_signed(), ttl };
        (id.to_be_bytes().to_vec(), lease.encode_to_vec())
    });
    // The older revisions are missing, as after a compaction. etcd continues from the compacted revision, even
    // if the last changes were deletions, which have no record.
    let compacted = ["finishedCompactRev", "scheduledCompactRev"]
        .map(|name| (name.into(), revision_key(view.revision(), 0)));
    [
        ("key", Box::new(changes)),
        ("lease", Box::new(leases)),
        ("meta", Box::new(compacted.into_iter())),
    ]
}

/// Sends a snapshot, and then the hash of its bytes.
fn send(view: &MapView, responses: Responses) -> io::Result<()> {
    let mut records: Vec<&Record> = view.records().collect();
    records.sort_by_cached_key(|record| record.mod_revision());
    let layout = Layout::of(buckets(view, &records))?;
    let blobs = Blobs { responses, remaining_bytes: layout.bytes(), hash: Sha256::new() };
    let mut to = BufWriter::with_capacity(BLOB_BYTES, blobs);
    layout.write(buckets(view, &records), &mut to)?;
    let blobs = to.into_inner()?;
    let hash = blobs.hash.clone().finalize();
    blobs.send(&hash)
}

/// Sends the bytes that are written to it.
struct Blobs {
    responses: Responses,
    remaining_bytes: u64,
    hash: Sha256,
}

impl Blobs {
    fn send(&self, blob: &[u8]) -> io::Result<()> {
        let (remaining_bytes, blob) = (self.remaining_bytes, Bytes::copy_from_slice(blob));
        let response = SnapshotResponse { remaining_bytes, blob, version: ETCD_VERSION.into() };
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
