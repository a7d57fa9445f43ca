//! Reads keys from a consistent view of the store, on behalf of a user.
//!
//! Handlers read through a [`View`]. Each of its read methods checks the user's permission for the
//! requested keys, so a handler cannot forget that check.
//!
//! A view also keeps a long read from blocking the other calls on its thread. For example, a scan
//! of 100,000 keys works like this:
//!
//! 1. The view checks that the user may read the whole range.
//! 2. It reads a batch of up to [`BATCH_KEYS`] keys on the serving thread. If the batch needs the
//!    disk, the read is repeated on a thread that may block.
//! 3. It passes the records to the handler, and charges the connection for the records that the
//!    handler keeps.
//! 4. It pauses so that other calls can run, and then continues with step 2.
//!
//! Writes proceed during the pauses, but the view does not see them. Because the view pins the old
//! state, it expires after [`VIEW_TIMEOUT`]. A view of a store on disk gets extra time in
//! proportion to the work that it has done.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftwright::budget::Charge;
use raftwright::frontend::Frontend;
use raftwright::users::{Access, Permissions, Users};
use raftwright_protocol::Consistency;
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{
    BATCH_BYTES, BATCH_KEYS, Batch, Keys, Only, Range, ReadError, ReadMode, ReadView, Record,
    Refusal, Store,
};
use tokio::time::Instant;

use crate::services::Etcd;
use crate::status::Status;
use crate::unread::{Listed, Source};

/// Work units for each key that a scan visits, and for each revision that it goes back in the
/// history. One unit is roughly the time that it takes to copy one byte.
const KEY_WORK: usize = 64;
const REVISION_WORK: usize = 16;

/// Work units for a read that misses the cache, which costs two thread switches and a disk read.
const DISK_WORK: usize = 32 * 1024;

/// Bytes of memory that a view is charged at its first pause. This covers the tree nodes that the
/// store has to copy on write while the view exists.
pub(crate) const VIEW_BYTES: usize = 128 * 1024;

/// Bytes of memory for each record that a read keeps: one pointer, doubled to allow for the spare
/// capacity of a `Vec`.
pub(crate) const FOUND_BYTES: usize = 2 * size_of::<Record>();

/// A read with more work units than this stops filling the cache, because it would evict more
/// useful data.
const CACHED_WORK_MAX: usize = 16 << 20;

/// A view of a store on disk gets one extra second for each this many work units. A large read may
/// therefore take a long time, as long as it makes steady progress.
const WORK_PER_SECOND: usize = 128 * 1024;

/// Pass this to [`Etcd::view`] if the view needs only the latest revision.
pub(crate) const NEWEST_ONLY: u64 = u64::MAX;

/// How long a view may be used after its first pause.
const VIEW_TIMEOUT: Duration = Duration::from_secs(30);

/// A consistent view of the keys and values, restricted to what the calling user may read.
pub(crate) struct View<'a> {
    etcd: &'a Etcd,
    map: Arc<ReadView>,
    /// The users and their permissions. These are at least as recent as `map`.
    users: Arc<Users>,
    memory: ViewMemory,
}

/// Tracks the memory and the work of a view, including the records that were read from it.
struct ViewMemory {
    charge: Charge,
    /// Number of keys visited since the last pause. Every [`KEY_WORK`] bytes that are read from
    /// disk count as one more key.
    visited: usize,
    /// Total work units up to the last pause.
    work: usize,
    /// Time of the first pause.
    paused: Option<Instant>,
}

/// The range of revisions in the store's history.
pub(crate) struct HistoryBounds {
    pub(crate) newest: u64,
    /// The history contains all changes after this revision.
    pub(crate) oldest: u64,
    /// The compacted revision as it is reported to etcd clients.
    pub(crate) compacted: u64,
}

/// Chooses the mode for a disk read, given the total work of its call. Large reads do not fill the
/// cache.
pub(crate) const fn mode_for(work: usize) -> ReadMode {
    if work > CACHED_WORK_MAX { ReadMode::Streaming } else { ReadMode::Blocking }
}

/// Returns how much longer a view of a store on disk may live after it has done `work` units of
/// work.
pub(crate) const fn extra_time_for(work: usize) -> Duration {
    Duration::from_secs((work / WORK_PER_SECOND) as u64)
}

impl Etcd {
    /// Returns a view that can read every revision from `oldest_wanted` to the latest one.
    pub(crate) async fn view(
        &self,
        consistency: Consistency,
        oldest_wanted: u64,
    ) -> Result<View<'_>, Status> {
        if consistency == Consistency::Local {
            self.wait_for_own_writes().await?;
        }
        let read = |store: &Store| (store.read_view(oldest_wanted), store.is_standby());
        // No permission is needed yet, because each read from the view checks its own keys.
        let (map, is_standby) = self.node.read_inline_for_any_user(consistency, read).await?;
        if is_standby && consistency == Consistency::Linearizable {
            // A standby cannot serve linearizable reads, because its source cluster may have
            // acknowledged newer writes.
            return Err(Refusal::Standby.into());
        }

        let charge = self.caller.account.empty_charge();
        let memory = ViewMemory { charge, visited: 0, work: 0, paused: None };
        Ok(View { etcd: self, map: Arc::new(map), users: self.node.users(), memory })
    }

    /// Runs `read` against a view of the store. The first attempt runs on the current thread and
    /// uses only memory. If the read needs the disk, it is repeated on a thread that may block.
    pub(crate) async fn read_view<T: Send + 'static>(
        &self,
        view: &Arc<ReadView>,
        read: impl Fn(&ReadView, ReadMode) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        self.read_view_in(ReadMode::Blocking, view, read).await
    }

    /// Like [`Self::read_view`], but uses `mode` if the read needs the disk.
    pub(crate) async fn read_view_in<T: Send + 'static>(
        &self,
        mode: ReadMode,
        view: &Arc<ReadView>,
        read: impl Fn(&ReadView, ReadMode) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        match read(view, ReadMode::Fast) {
            Err(ReadError::WouldBlock) => {}
            result => return result,
        }
        let view = Arc::clone(view);
        let from_disk = async {
            self.throttle(DISK_WORK).await;
            let permit = Arc::clone(&self.caller.disk_reads).acquire_owned().await;
            let work = move || {
                // Hold the permit inside the closure, because the read occupies its thread even if
                // the call is canceled.
                let _permit = permit;
                read(&view, mode)
            };
            self.node.run_blocking(work).await
        };
        Box::pin(from_disk).await.map_err(|error| ReadError::Failed(error.to_string()))?
    }

    /// Rejects a call if this cluster is a standby. The check reads local state, so after a
    /// promotion it keeps failing until this member has caught up.
    pub(crate) async fn check_not_standby(&self) -> Result<(), Status> {
        if self.read_own(Store::is_standby).await? { Err(Refusal::Standby.into()) } else { Ok(()) }
    }

    /// Returns the range of revisions in the history. This requires no permission for any key.
    pub(crate) async fn history_bounds(
        &self,
        consistency: Consistency,
    ) -> Result<HistoryBounds, Status> {
        let read = |store: &Store| HistoryBounds {
            newest: store.revision(),
            oldest: store.oldest_revision(),
            compacted: compacted_revision(store),
        };
        Ok(self.node.read_inline_for_any_user(consistency, read).await?)
    }
}

impl View<'_> {
    pub(crate) fn revision(&self) -> u64 {
        self.map.revision()
    }

    /// Returns the compacted revision, or 0 if the history has never been compacted.
    pub(crate) fn compacted(&self) -> u64 {
        self.map.compacted()
    }

    /// Checks that `permits` accepts the user's permissions. Administrators always pass.
    pub(crate) fn check(&self, permits: impl FnOnce(&Permissions) -> bool) -> Result<(), Status> {
        self.users.check(self.etcd.node.user(), permits).map_err(Status::permission_denied)
    }

    fn check_keys(&self, keys: &Keys) -> Result<(), Status> {
        self.check(|user| user.allow(Access::Read, &keys.scope()))
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.map.is_in_memory()
    }

    /// Returns the value of `Message::shared_at` for a response that is built from this view. That
    /// is the view's revision if the records share their memory with the store, and `None`
    /// otherwise.
    pub(crate) fn shared_at(&self) -> Option<u64> {
        self.map.is_in_memory().then(|| self.revision())
    }

    /// Counts the keys in `keys` at `revision`. A revision of 0 means the latest one.
    pub(crate) async fn count(&self, keys: &Keys, revision: u64) -> Result<u64, Status> {
        self.check_keys(keys)?;
        let keys = keys.clone();
        let count = move |map: &ReadView, mode| map.count(&keys, revision, mode);
        let count = self.etcd.read_view(&self.map, count).await?;
        if revision != 0 && revision != self.revision() {
            // Counting at an older revision has to visit every key.
            self.etcd.throttle(count as usize * KEY_WORK).await;
        }
        Ok(count)
    }

    /// Calls `visit` for each record in `range`, in key order and up to the range's limit. Returns
    /// `true` if the scan reached the end of the range.
    ///
    /// `visit` returns one of these values:
    ///
    /// - `None` to stop the scan.
    /// - `Some(0)` if it has dropped the record.
    /// - `Some(bytes)` if it keeps the record and uses `bytes` of memory to do so. The connection
    ///   is charged for those bytes, and also for the record itself if the store is on disk.
    pub(crate) async fn scan(
        &mut self,
        range: &Range,
        mut visit: impl FnMut(Record) -> Option<usize>,
    ) -> Result<bool, Status> {
        let is_shared = self.is_in_memory();
        let mut charged = |record: Record| {
            let own_bytes = if is_shared { 0 } else { record.as_bytes().len() };
            let taken = visit(record)?;
            Some(if taken > 0 { taken + own_bytes } else { 0 })
        };
        let visit_batch =
            |batch: Batch, _: &mut Only| batch.records.into_iter().map(&mut charged).sum();
        self.scan_batches(range, visit_batch).await
    }

    /// Like [`Self::scan`], but for a response that includes every record in the range.
    ///
    /// If the store is on disk, only the first batch is read in full. For the remaining records,
    /// this reads just the keys and the value lengths from the index. Their values are loaded
    /// later, while the response is being sent.
    pub(crate) async fn list(
        &mut self,
        range: &Range,
        mut visit: impl FnMut(Listed<'_>),
    ) -> Result<bool, Status> {
        let mut files = (!self.is_in_memory()).then(|| Arc::clone(&self.map));
        let mut source = None;
        let visit_batch = |batch: Batch, only: &mut Only| {
            // `source` is set after the first batch from disk. All later records stay unread.
            if let Some(source) = &source {
                for (head, value_len) in batch.records.into_iter().zip(batch.value_lengths) {
                    visit(Listed::Unread { head, value_len, source });
                }
                return Some(0);
            }
            if let Some(view) = files.take() {
                source = Some(Source { view, range: range.clone() });
                *only = Only::Keys;
            }
            let taken = batch.records.len() * FOUND_BYTES + batch.read_bytes as usize;
            for record in batch.records {
                visit(Listed::Read(record));
            }
            Some(taken)
        };
        self.scan_batches(range, visit_batch).await
    }

    /// Reads the full records for `heads`, which an earlier scan at `revision` returned without
    /// their values.
    pub(crate) async fn add_values(
        &mut self,
        heads: &[Record],
        revision: u64,
    ) -> Result<Vec<Record>, Status> {
        let mut records = Vec::with_capacity(heads.len());
        while records.len() < heads.len() {
            let rest: Vec<_> = heads[records.len()..].iter().take(BATCH_KEYS).cloned().collect();
            let read = move |map: &ReadView, mode| read_values_batch(map, &rest, revision, mode);
            let batch = self.etcd.read_view_in(mode_for(self.memory.work), &self.map, read).await?;
            let taken = batch.records.len() * FOUND_BYTES + batch.read_bytes as usize;
            self.memory.charge.grow(taken)?;
            self.count_work(batch.records.len(), batch.read_bytes).await?;
            records.extend(batch.records);
        }
        Ok(records)
    }

    /// Calls `visit` for each batch of records in `range`. Returns `true` if the scan reached the
    /// end of the range.
    ///
    /// `visit` returns the bytes of memory that it keeps, or `None` to stop the scan. It can change
    /// its `Only` argument to select what the later batches contain.
    async fn scan_batches(
        &mut self,
        range: &Range,
        mut visit: impl FnMut(Batch, &mut Only) -> Option<usize>,
    ) -> Result<bool, Status> {
        self.check_keys(&range.keys)?;
        // An in-memory store has to go back through its history to reach an old revision, so
        // throttle for the distance. There is no such cost on disk, or for a compacted revision,
        // which is rejected immediately.
        if self.map.is_in_memory() && range.revision >= self.compacted().max(1) {
            let distance = self.revision().saturating_sub(range.revision);
            self.etcd.throttle(distance as usize * REVISION_WORK).await;
        }

        let mut rest = range.clone();
        loop {
            let part = rest.clone();
            let read = move |map: &ReadView, mode| map.read(&part, mode);
            let mut batch =
                self.etcd.read_view_in(mode_for(self.memory.work), &self.map, read).await?;
            let Batch { visited, read_bytes, .. } = batch;
            let found = batch.records.len() as u64;
            let next = batch.next.take();
            let Some(taken) = visit(batch, &mut rest.only) else { return Ok(false) };
            self.memory.charge.grow(taken)?;
            self.count_work(visited, read_bytes).await?;

            let Some(next) = next else { return Ok(true) };
            if rest.limit == found && found > 0 {
                return Ok(false);
            }
            rest.keys = rest.keys.starting_at(next);
            rest.limit = rest.limit.saturating_sub(found);
        }
    }

    /// Accounts for the work of one batch, and pauses for other calls once enough work has
    /// accumulated. Fails if the view has expired.
    async fn count_work(&mut self, keys: usize, read_bytes: u64) -> Result<(), Status> {
        let memory = &mut self.memory;
        memory.visited += keys + read_bytes as usize / KEY_WORK;
        if memory.visited < BATCH_KEYS {
            return Ok(());
        }
        let work = std::mem::take(&mut memory.visited) * KEY_WORK;
        memory.work += work;
        if memory.paused.is_none() {
            memory.charge.grow(VIEW_BYTES)?;
        }
        let first_pause = memory.paused.get_or_insert_with(Instant::now);
        let earned =
            if self.map.is_in_memory() { Duration::ZERO } else { extra_time_for(memory.work) };
        if first_pause.elapsed() > VIEW_TIMEOUT + earned {
            let why = "the read was throttled and did not finish within 30 s";
            return Err(Status::too_many_requests(why));
        }
        self.etcd.throttle(work).await;
        Ok(())
    }
}

/// Reads the full records for as many of `heads` as fit into one batch. All of the keys must exist
/// at `revision`.
fn read_values_batch(
    map: &ReadView,
    heads: &[Record],
    revision: u64,
    mode: ReadMode,
) -> Result<Batch, ReadError> {
    let mut all = Batch::default();
    for head in heads {
        let keys = Keys::One(Bytes::copy_from_slice(head.key()));
        let mut one = map.read(&Range { revision, ..Range::of(keys) }, mode)?;
        let missing = || ReadError::Failed("a scanned key is missing from the index".into());
        all.records.push(one.records.pop().ok_or_else(missing)?);
        all.read_bytes += one.read_bytes;
        if all.read_bytes >= BATCH_BYTES {
            break;
        }
    }
    Ok(all)
}
