//! Reads of keys. A handler names the keys that it reads, and so cannot forget to check the permission for them.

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

/// Work for a key of a scan, and for a revision through which it goes back.
const KEY_WORK: usize = 64;
const REVISION_WORK: usize = 16;

/// Work for a read that misses the cache: two switches of threads, and a read of the disk.
const DISK_WORK: usize = 32 * 1024;

/// Memory that a view is charged once it pauses, for the nodes of the tree that the store copies meanwhile.
pub(crate) const VIEW_BYTES: usize = 128 * 1024;

/// Memory for a record that was found: its pointer, in a list that grows by doubling.
pub(crate) const FOUND_BYTES: usize = 2 * size_of::<Record>();

/// Work of a read above which it would displace more useful contents of the cache.
const CACHED_WORK_MAX: usize = 16 << 20;

/// Work for which a view of files lives a second longer. So a read may take long, but not because it crawls.
const WORK_PER_SECOND: usize = 128 * 1024;

/// Argument of [`Etcd::view`] for a view without older revisions.
pub(crate) const NEWEST_ONLY: u64 = u64::MAX;

/// Time after which a view expires.
const VIEW_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys and values at one revision, as the user of a call may read them.
pub(crate) struct View<'a> {
    etcd: &'a Etcd,
    map: Arc<ReadView>,
    /// Never older than `map`.
    users: Arc<Users>,
    memory: ViewMemory,
}

/// The memory that a view and the records found in it take.
struct ViewMemory {
    charge: Charge,
    /// Keys visited since the last pause. Bytes from files count as keys, too.
    visited: usize,
    /// Work before the last pause.
    work: usize,
    /// Time of the first pause.
    paused: Option<Instant>,
}

/// The revisions that bound the history of the store.
pub(crate) struct HistoryBounds {
    pub(crate) newest: u64,
    /// Revision after which the history begins.
    pub(crate) oldest: u64,
    /// Revision that clients know as the compacted one.
    pub(crate) compacted: u64,
}

/// Returns the mode in which a read with this much work waits for the disk.
pub(crate) const fn mode_for(work: usize) -> ReadMode {
    if work > CACHED_WORK_MAX { ReadMode::Streaming } else { ReadMode::Blocking }
}

/// Returns the additional time for a view of files that has done this much work.
pub(crate) const fn time_for(work: usize) -> Duration {
    Duration::from_secs((work / WORK_PER_SECOND) as u64)
}

impl Etcd {
    /// Returns a view for the newest revision, and for older ones from `oldest_wanted` on.
    pub(crate) async fn view(
        &self,
        consistency: Consistency,
        oldest_wanted: u64,
    ) -> Result<View<'_>, Status> {
        if consistency == Consistency::Local {
            self.wait_for_own_writes().await?;
        }
        let read = |store: &Store| (store.read_view(oldest_wanted), store.is_standby());
        // Each read of the view checks its keys.
        let (map, is_standby) = self.node.read_inline_for_any_user(consistency, read).await?;
        if is_standby && consistency == Consistency::Linearizable {
            // The source may have acknowledged newer writes.
            return Err(Refusal::Standby.into());
        }

        let charge = self.caller.account.empty_charge();
        let memory = ViewMemory { charge, visited: 0, work: 0, paused: None };
        Ok(View { etcd: self, map: Arc::new(map), users: self.node.users(), memory })
    }

    /// Reads a view of the store: on this thread if that needs only memory, and else on one that may wait for the disk.
    pub(crate) async fn read_view<T: Send + 'static>(
        &self,
        view: &Arc<ReadView>,
        read: impl Fn(&ReadView, ReadMode) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        self.read_view_in(ReadMode::Blocking, view, read).await
    }

    /// Like [`Self::read_view`], with this mode for the disk.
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
                // The read keeps its thread even if the call is cancelled.
                let _permit = permit;
                read(&view, mode)
            };
            self.node.run_blocking(work).await
        };
        Box::pin(from_disk).await.map_err(|error| ReadError::Failed(error.to_string()))?
    }

    /// Refuses a call if this member is a standby. To know that it is none any more, it must have caught up.
    pub(crate) async fn check_not_standby(&self) -> Result<(), Status> {
        if self.read_own(Store::is_standby).await? { Err(Refusal::Standby.into()) } else { Ok(()) }
    }

    /// Returns the bounds of the history. They need no permission for any key.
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

    /// Returns the revision up to which the history is compacted; 0 if it is not.
    pub(crate) fn compacted(&self) -> u64 {
        self.map.compacted()
    }

    /// Checks that the user has the permissions that `permits` needs.
    pub(crate) fn check(&self, permits: impl FnOnce(&Permissions) -> bool) -> Result<(), Status> {
        self.users.check(self.etcd.node.user(), permits).map_err(Status::permission_denied)
    }

    fn check_keys(&self, keys: &Keys) -> Result<(), Status> {
        self.check(|user| user.allow(Access::Read, &keys.scope()))
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.map.is_in_memory()
    }

    /// Returns the revision of a response with records of this view, if the store keeps those in memory anyway.
    pub(crate) fn shared_at(&self) -> Option<u64> {
        self.map.is_in_memory().then(|| self.revision())
    }

    /// Returns the number of some keys at a revision; 0 is the newest.
    pub(crate) async fn count(&self, keys: &Keys, revision: u64) -> Result<u64, Status> {
        self.check_keys(keys)?;
        let keys = keys.clone();
        let count = move |map: &ReadView, mode| map.count(&keys, revision, mode);
        let count = self.etcd.read_view(&self.map, count).await?;
        if ![0, self.revision()].contains(&revision) {
            // Only the keys of the newest revision are counted without a visit.
            self.etcd.throttle(count as usize * KEY_WORK).await;
        }
        Ok(count)
    }

    /// Calls `visit` for the records of a range, in order, up to its limit or until `visit` returns `None`. Otherwise that
    /// returns the bytes of memory that it has taken; if any, it keeps the record. Returns `true` if there are no others.
    pub(crate) async fn scan(
        &mut self,
        range: &Range,
        mut visit: impl FnMut(Record) -> Option<usize>,
    ) -> Result<bool, Status> {
        let is_shared = self.is_in_memory();
        let mut charged = |record: Record| {
            let own_bytes = if is_shared { 0 } else { record.as_bytes().len() };
            visit(record).map(|taken| if taken > 0 { taken + own_bytes } else { 0 })
        };
        let visit_batch =
            |batch: Batch, _: &mut Only| batch.records.into_iter().map(&mut charged).sum();
        self.scan_batches(range, visit_batch).await
    }

    /// Like [`Self::scan`], for a response with all these records. Of a view of files, it reads only the first batch, and
    /// finds the lengths of the others in the index.
    pub(crate) async fn list(
        &mut self,
        range: &Range,
        mut visit: impl FnMut(Listed<'_>),
    ) -> Result<bool, Status> {
        let mut files = (!self.is_in_memory()).then(|| Arc::clone(&self.map));
        let mut source = None;
        let visit_batch = |batch: Batch, only: &mut Only| {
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
            batch.records.into_iter().map(Listed::Read).for_each(&mut visit);
            Some(taken)
        };
        self.scan_batches(range, visit_batch).await
    }

    /// Returns the whole records for some that a scan at this revision has found without their values.
    pub(crate) async fn add_values(
        &mut self,
        heads: &[Record],
        revision: u64,
    ) -> Result<Vec<Record>, Status> {
        let mut records = Vec::with_capacity(heads.len());
        while records.len() < heads.len() {
            let rest: Vec<_> = heads[records.len()..].iter().take(BATCH_KEYS).cloned().collect();
            let read = move |map: &ReadView, mode| read_first_of(map, &rest, revision, mode);
            let batch = self.etcd.read_view_in(mode_for(self.memory.work), &self.map, read).await?;
            self.memory
                .charge
                .grow(batch.records.len() * FOUND_BYTES + batch.read_bytes as usize)?;
            self.count_work(batch.records.len(), batch.read_bytes).await?;
            records.extend(batch.records);
        }
        Ok(records)
    }

    /// Calls `visit` for the batches of a range. It returns the bytes that it keeps, and may change what the later batches
    /// have.
    async fn scan_batches(
        &mut self,
        range: &Range,
        mut visit: impl FnMut(Batch, &mut Only) -> Option<usize>,
    ) -> Result<bool, Status> {
        self.check_keys(&range.keys)?;
        // A compacted revision is refused at once, and files find any revision as fast as the newest.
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

    /// Counts the work for a batch, and lets other calls run when that adds up.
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
        let earned = if self.map.is_in_memory() { Duration::ZERO } else { time_for(memory.work) };
        if first_pause.elapsed() > VIEW_TIMEOUT + earned {
            return Err(Status::too_many_requests("the read has waited 30 s for its turns"));
        }
        self.etcd.throttle(work).await;
        Ok(())
    }
}

/// Reads a batch with the records of the first of these keys, which exist at the revision.
fn read_first_of(
    map: &ReadView,
    heads: &[Record],
    revision: u64,
    mode: ReadMode,
) -> Result<Batch, ReadError> {
    let mut all = Batch::default();
    for head in heads {
        let keys = Keys::One(Bytes::copy_from_slice(head.key()));
        let mut one = map.read(&Range { revision, ..Range::of(keys) }, mode)?;
        let missing = || ReadError::Failed("the index has lost a key".into());
        all.records.push(one.records.pop().ok_or_else(missing)?);
        all.read_bytes += one.read_bytes;
        if all.read_bytes >= BATCH_BYTES {
            break;
        }
    }
    Ok(all)
}
