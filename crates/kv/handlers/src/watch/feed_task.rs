//! The background work for watchers: fills the [feed](super::feed), and lets the store free the history
//! that watchers have read.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join;
use raftwright_protocol::Consistency;
use raftwright_protocol::client_core::ClientError;
use raftwright_store::watcher::{ChangeLimits, ChangeReader, EventBatch, KeySet};
use raftwright_store::{Keys, ReadError, ReadView, Store, StoreRejection};
use tokio::time::{Instant, sleep, timeout};

use crate::backend::{Backend, REQUEST_TIMEOUT};
use crate::read::view::read_view;
use crate::watch::feed::shared_limits;
use crate::watch::shared_pass::run_shared_pass;

/// How long to wait before retrying a failed request to the node.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// After a change that affects at least this many watchers, the feed pauses. The pause lasts
/// [`PAUSE_PER_WATCHER`] for each affected watcher, up to a total of [`PAUSE_MAX`].
///
/// Watch responses use the same thread as the responses to writes. The pause gives writes time to
/// proceed, and lets the next watch response carry the events of all those writes at once.
const MANY_WATCHERS: usize = 50;
const PAUSE_PER_WATCHER: Duration = Duration::from_micros(30);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// What the feed has read from the store.
enum NewChanges {
    Whole(EventBatch),
    /// The next revision is too large for the feed. These are its lowest and its highest key.
    Bounds(Vec<u8>, Vec<u8>),
}

/// Copies every change from the store into the feed, so that each change is read only once for all
/// watchers. Never completes, so drop the future when the member has stopped.
pub async fn run_feed(etcd: &impl Backend) {
    // After startup, the member first replays old commands. Wait for that to finish, so that they are
    // not reported as new changes.
    while etcd.read(Consistency::Linearizable, |_| ()).await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
    etcd.shared().is_current.store(true, Ordering::Relaxed);

    let follow = async {
        let mut version = 0;
        loop {
            match update_feed(etcd, version).await {
                Ok(newer) => version = newer,
                // The diagnosis reports why the member cannot read.
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    };
    join(follow, run_shared_pass(etcd)).await;
}

/// Lets the store free the compacted changes that watchers have had time to read, and makes long reads
/// release old memtables and files. Call this once per second.
pub async fn release_history(etcd: &impl Backend) {
    let shared = etcd.shared();
    let through = shared.feed().release();
    let release = |store: &Store| {
        let replaced = shared.sources.renew(store);
        store.release_changes(through);
        replaced
    };
    // If the state cannot be read, the next call tries again.
    let _replaced = etcd.read_own(release).await;
    shared.sources.expire(Instant::now(), etcd.caller().budget().bytes_max() as u64 / 4);
}

/// Returns the pause after a batch that has `marked` this many watchers. A feed that is behind must not
/// pause, or it would read only one batch per pause, and all watchers would fall behind with it.
pub(super) fn pause_after(marked: usize, is_behind: bool) -> Option<Duration> {
    let pause = PAUSE_PER_WATCHER.mul_f64(marked as f64).min(PAUSE_MAX);
    (marked >= MANY_WATCHERS && !is_behind).then_some(pause)
}

/// Brings the feed up to date with the store, and then waits until the state has changed from
/// `version`. Returns the new version of the state.
async fn update_feed(etcd: &impl Backend, version: u64) -> Result<u64, ClientError> {
    loop {
        let (after, has_watchers) = {
            let feed = etcd.shared().feed();
            (feed.through(), feed.watchers() > 0)
        };
        let read = |store: &Store| {
            // Prevent a compaction from discarding changes that the feed has not read yet.
            store.hold_changes(after);
            // Without watchers, only the revision is needed.
            let view = has_watchers.then(|| store.changes_view(after));
            (view, store.revision())
        };
        let (view, revision) = etcd.read_own(read).await?;
        let changes = match view {
            Some(view) => Some(read_all_changes(etcd, view, after).await),
            None => None,
        };

        let (through, marked) = match changes {
            Some(Ok(NewChanges::Whole((changes, through)))) => {
                (through, etcd.shared().feed().push(changes, through))
            }
            Some(Ok(NewChanges::Bounds(first, last))) => {
                etcd.shared().feed().skip_revision(&first, &last);
                (after + 1, 0)
            }
            // The history no longer contains these changes.
            Some(Err(ReadError::Rejected(StoreRejection::Compacted { oldest }))) => {
                etcd.shared().feed().restart(oldest);
                (oldest, 0)
            }
            // There are no watchers, or the read failed. Skip the changes, so that each watcher
            // tries to read them from the store and reports the error to its client.
            Some(Err(_)) | None => {
                etcd.shared().feed().restart(revision);
                (revision, 0)
            }
        };
        etcd.shared().feed_revision.send_replace(through);

        if let Some(pause) = pause_after(marked, through < revision) {
            sleep(pause).await;
        }
        if !has_watchers {
            // Following every change would wake this thread for nothing. A new watcher ends the pause.
            let _has_watcher = timeout(PAUSE_MAX, etcd.shared().has_new_watcher.notified()).await;
        }
        if through >= revision {
            // A repair replaces the store without changing its version, and the new store must
            // be told to hold changes too.
            let changed = timeout(REQUEST_TIMEOUT / 2, etcd.changed(version)).await;
            return changed.unwrap_or(Ok(version));
        }
    }
}

/// Reads the next batch of changes to any key after the revision `after`.
async fn read_all_changes(
    etcd: &impl Backend,
    view: Result<ReadView, StoreRejection>,
    after: u64,
) -> Result<NewChanges, ReadError> {
    let view = Arc::new(view?);
    let read = |reader: ChangeReader, limits| {
        read_view(etcd, &view, move |map, mode| reader.read(map, limits, mode))
    };
    let all = KeySet::of([&Keys::ALL]);
    let limits = shared_limits(etcd.caller().budget().bytes_max());
    let mut reader = ChangeReader::scanning(all.clone(), KeySet::default(), after);
    let mut batch = read(reader.clone(), limits).await?;
    let previous = etcd.shared().feed().previous_keys(&batch.changes);
    if batch.is_whole() && !previous.is_empty() {
        batch = read(ChangeReader::scanning(all, KeySet::of(&previous), after), limits).await?;
    }
    if batch.is_whole() {
        return Ok(NewChanges::Whole((batch.changes, batch.rest.after())));
    }
    drop(batch);

    let limits =
        ChangeLimits { last_revision: after + 1, ..ChangeLimits::of_bytes(limits.bytes_max) };
    // No key is empty, so an empty `first` means that there was no key yet.
    let (mut first, mut last) = (Vec::new(), Vec::new());
    while reader.after() == after {
        let batch = read(reader, limits).await?;
        for key in batch.changes.iter().map(|change| change.record.key()) {
            if first.is_empty() || *key < *first {
                key.clone_into(&mut first);
            }
            if *key > *last {
                key.clone_into(&mut last);
            }
        }
        reader = batch.rest;
        etcd.caller().throttle(limits.bytes_max).await;
    }
    Ok(NewChanges::Bounds(first, last))
}
