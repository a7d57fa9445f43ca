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
//! 3. It passes the records to the handler.
//! 4. It pauses so that other calls can run, and then continues with step 2.
//!
//! Writes proceed during the pauses, but the view does not see them.
//!
//! A list keeps its first records in memory, as far as memory is plentiful, so that
//! an ordinary response is read only once. The other records are [read while they are
//! sent](crate::read::unread).

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright::internal::Users;
use raftwright::internal::budget::Charge;
use raftwright_protocol::Consistency;
use raftwright_protocol::users::{Access, Permissions};
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{
    BATCH_BYTES, BATCH_KEYS, Batch, Keys, Only, Range, ReadError, ReadMode, ReadView, Record,
    Store, StoreRejection,
};

use crate::backend::{Backend, Observation};
use crate::caller::ITEM_BYTES;
use crate::locked;
use crate::read::lazy_message::CHUNK_BYTES;
use crate::read::sort::{Head, Sort};
use crate::read::source::ViewSource;
use crate::read::unread::{Listed, RangeSelection, ScanCursor, UnreadScan, continue_at};
use crate::status::Status;

/// Work units for each key that a scan visits. One unit is roughly the time that it takes to copy
/// one byte.
const KEY_WORK: usize = 64;

/// Work units for a read that misses the cache, which costs two thread switches and a disk read.
const DISK_WORK: usize = 32 * 1024;

/// A call may always keep this many bytes of records, which is less than it is charged anyway.
const KEPT_BYTES_MIN: usize = 4096;

/// The memory that a sort asks for per key, in bytes. Longer keys make it scan more often.
const SORT_BYTES_PER_KEY: usize = 512;

/// One sort may use this part of the client budget.
const SORT_SHARE: usize = 16;

/// A read with more work units than this stops filling the cache, because it would evict more
/// useful data.
const CACHED_WORK_MAX: usize = 16 << 20;

/// Pass this to [`View::open`] if the view needs only the latest revision.
pub const NEWEST_ONLY: u64 = u64::MAX;

/// A consistent view of the keys and values, restricted to what the calling user may read.
pub struct View<'a, B> {
    etcd: &'a B,
    source: Arc<ViewSource>,
    compacted: u64,
    /// The users and their permissions. These are at least as recent as `source`.
    users: Arc<Users>,
    /// Pays for the records that [`Self::list`] has kept in memory.
    kept: Charge,
    /// Work units since the last pause.
    recent_work: usize,
    /// Total work units up to the last pause.
    work: usize,
    /// `true` once `source` is [renewed](crate::read::source) regularly.
    is_long: bool,
}

/// The `count` and `more` fields of a range response.
pub(crate) struct Totals {
    pub(crate) count: u64,
    pub(crate) more: bool,
}

/// The range of revisions in the store's history.
pub(crate) struct HistoryBounds {
    pub(crate) newest: u64,
    /// The history contains all changes after this revision.
    pub(crate) oldest: u64,
    /// The compacted revision as it is reported to etcd clients.
    pub compacted: u64,
}

/// Chooses the mode for a disk read, given the total work of its call. Large reads do not fill the
/// cache.
pub(crate) const fn mode_for(work: usize) -> ReadMode {
    if work > CACHED_WORK_MAX { ReadMode::Streaming } else { ReadMode::Blocking }
}

/// Returns the work units that it took to read `batch`.
pub(crate) const fn work_of(batch: &Batch) -> usize {
    batch.visited * KEY_WORK + batch.read_bytes as usize
}

/// Runs `read` against a view of the store. The first attempt runs on the current thread and
/// uses only memory. If the read needs the disk, it is repeated on a thread that may block.
pub async fn read_view<T: Send + 'static>(
    etcd: &impl Backend,
    view: &Arc<ReadView>,
    read: impl Fn(&ReadView, ReadMode) -> Result<T, ReadError> + Send + 'static,
) -> Result<T, ReadError> {
    read_view_in(etcd, ReadMode::Blocking, view, read).await
}

/// Like [`read_view`], but uses `mode` if the read needs the disk.
pub(crate) async fn read_view_in<T: Send + 'static>(
    etcd: &impl Backend,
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
        etcd.caller().throttle(DISK_WORK).await;
        let of_connection = Arc::clone(&etcd.caller().disk_reads).acquire_owned().await;
        let of_server = Arc::clone(&etcd.shared().disk_reads).acquire_owned().await;
        let work = move || {
            // Hold the permits inside the closure, because the read occupies its thread even if
            // the call is canceled.
            let _permits = (of_connection, of_server);
            read(&view, mode)
        };
        etcd.run_blocking(work).await
    };
    Box::pin(from_disk).await.map_err(|error| ReadError::Failed(error.to_string()))?
}

impl HistoryBounds {
    /// Returns the range of revisions in the history of `store`.
    #[must_use]
    pub(crate) const fn of(store: &Store) -> Self {
        Self {
            newest: store.revision(),
            oldest: store.oldest_revision(),
            compacted: compacted_revision(store),
        }
    }
}

impl<'a, B: Backend> View<'a, B> {
    /// Returns a view that can read every revision from `oldest_wanted` to the latest one.
    pub async fn open(
        etcd: &'a B,
        consistency: Consistency,
        oldest_wanted: u64,
    ) -> Result<Self, Status> {
        Self::with_source(etcd, consistency, |store| Ok(store.read_view(oldest_wanted))).await
    }

    /// Returns a local view that can read every revision from `oldest` on. A large write may cause a
    /// compaction at once, so this also uses the compacted history that is held for watchers.
    pub(crate) async fn of_own_write(etcd: &'a B, oldest: u64) -> Result<Self, Status> {
        Self::with_source(etcd, Consistency::Local, |store| store.changes_view(oldest)).await
    }

    async fn with_source(
        etcd: &'a B,
        consistency: Consistency,
        take: impl FnOnce(&Store) -> Result<ReadView, StoreRejection>,
    ) -> Result<Self, Status> {
        // A newly added member is empty until its snapshot arrives. Wait for the snapshot, or
        // clients would think that all keys have been deleted.
        if !etcd.shared().is_current() && etcd.read_own(Store::revision).await? == 1 {
            etcd.read(Consistency::Linearizable, |_| ()).await?;
        }
        let read =
            |store: &Store| take(store).map(|view| (view.compacted(), ViewSource::new(view)));
        // No permission is needed yet, because each read from the view checks its own keys.
        let (compacted, source) = etcd.read(consistency, read).await??;
        Ok(Self {
            etcd,
            source,
            compacted,
            users: etcd.users(),
            kept: etcd.caller().charge(0),
            recent_work: 0,
            work: 0,
            is_long: false,
        })
    }

    /// Returns the newest revision in this view.
    pub fn revision(&self) -> u64 {
        self.source.newest
    }

    /// Returns the compacted revision, or 0 if the history has never been compacted.
    pub fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Checks that `permits` accepts the user's permissions. Administrators always pass.
    pub(crate) fn check(&self, permits: impl FnOnce(&Permissions) -> bool) -> Result<(), Status> {
        self.users.check(self.etcd.user(), permits).map_err(Status::permission_denied)
    }

    fn check_keys(&self, keys: &Keys) -> Result<(), Status> {
        self.check(|user| user.allow(Access::Read, &keys.scope()))
    }

    /// Checks that this view can read `revision`, and resolves 0 to the latest revision.
    fn resolve(&self, revision: u64) -> Result<u64, StoreRejection> {
        let ViewSource { oldest, newest, .. } = *self.source;
        match revision {
            0 => Ok(newest),
            _ if revision > newest => Err(StoreRejection::Future { revision: newest }),
            _ if revision < oldest => Err(StoreRejection::Compacted { oldest }),
            _ => Ok(revision),
        }
    }

    /// Runs one step of a read.
    async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&ReadView, ReadMode) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        Ok(read_view_in(self.etcd, mode_for(self.work), &self.source.view()?, read).await?)
    }

    /// Counts the keys in `keys` at `revision`. A revision of 0 means the latest one.
    pub async fn count(&self, keys: &Keys, revision: u64) -> Result<u64, Status> {
        self.check_keys(keys)?;
        let (keys, revision) = (keys.clone(), self.resolve(revision)?);
        let count = self.read(move |view, mode| view.count(&keys, revision, mode)).await?;
        if revision != self.revision() {
            // Counting at an older revision has to visit every key.
            self.etcd.caller().throttle(count as usize * KEY_WORK).await;
        }
        Ok(count)
    }

    /// Calls `visit` for each record in `range`, in key order and up to the range's limit, until it
    /// returns `false`. The records are not charged, so `visit` must not collect them.
    pub async fn scan(
        &mut self,
        range: &Range,
        mut visit: impl FnMut(Record) -> bool,
    ) -> Result<(), Status> {
        self.check_keys(&range.keys)?;
        let mut rest = Range { revision: self.resolve(range.revision)?, ..range.clone() };
        loop {
            let part = rest.clone();
            let batch = self.read(move |view, mode| view.read(&part, mode)).await?;
            let (found, work) = (batch.records.len() as u64, work_of(&batch));
            // `visit` may look at every byte.
            let work = work + batch.bytes as usize;
            if !batch.records.into_iter().all(&mut visit) {
                return Ok(());
            }
            self.count_work(work).await;

            let is_at_limit = rest.limit == found && found > 0;
            let Some(next) = batch.next.filter(|_| !is_at_limit) else { return Ok(()) };
            rest.keys = rest.keys.starting_at(next);
            rest.limit = rest.limit.saturating_sub(found);
        }
    }

    /// Passes the selected records to `visit`, for a response that includes all of them.
    pub(crate) async fn list(
        &mut self,
        mut selection: RangeSelection,
        mut visit: impl FnMut(Listed<'_>),
    ) -> Result<Totals, Status> {
        self.etcd.record(Observation::Range);
        for part in &mut selection.parts {
            self.check_keys(&part.keys)?;
            part.revision = self.resolve(part.revision)?;
        }
        if selection.parts.iter().any(|part| part.only == Only::Count) {
            return Ok(Totals { count: self.count_all(&selection.parts).await?, more: false });
        }
        if selection.order.is_some() || !selection.filter.passes_all() {
            return Box::pin(self.list_some(selection, visit)).await;
        }

        let RangeSelection { parts: mut rest, filter, limit, .. } = selection;
        let mut found = 0;
        while found < limit
            && let Some(part) = rest.front()
        {
            let part = Range { limit: (limit - found) as u64, ..part.clone() };
            let batch = self.read_to_keep(part).await?;
            let work = work_of(&batch);
            found += batch.records.len();
            visit(Listed::Read(batch.records));
            continue_at(&mut rest, batch.next);
            self.count_work(work).await;
            if batch.is_full {
                let cursor = ScanCursor::new(rest.clone(), filter, None);
                let pending = self.pending(cursor.clone());
                let measure = self.measure(cursor, limit - found, &pending, &mut visit);
                let (measured, has_more) = Box::pin(measure).await?;
                let left = if has_more { self.count_all(&rest).await? } else { measured as u64 };
                return Ok(Totals { count: found as u64 + left, more: has_more });
            }
        }
        let left = self.count_all(&rest).await?;
        Ok(Totals { count: found as u64 + left, more: left > 0 })
    }

    /// Implements [`Self::list`] for a selection that sorts or filters.
    async fn list_some(
        &mut self,
        RangeSelection { parts, filter, order, limit }: RangeSelection,
        mut visit: impl FnMut(Listed<'_>),
    ) -> Result<Totals, Status> {
        let count = self.count_all(&parts).await?;
        // One more record is needed to set `more`. A sort trims itself less often if it has room
        // for more records than it keeps.
        let wanted = limit.saturating_add(1);
        let keys = (count as usize).min(wanted.saturating_add(256).saturating_mul(2));
        let bytes_max = self.etcd.caller().budget().bytes_max() / SORT_SHARE;
        let bytes = keys.saturating_add(8).saturating_mul(SORT_BYTES_PER_KEY).min(bytes_max);
        let sort = order.map(|order| Sort::new(order, wanted, bytes));

        let pending = self.pending(ScanCursor::new(parts.clone(), filter, sort.clone()));
        // The order changes the length of the response only if the limit leaves records out.
        let sort = sort.filter(|_| (limit as u64) < count);
        let _guard = self.etcd.caller().admit(if sort.is_some() { bytes } else { 0 }).await;
        let cursor = ScanCursor::new(parts, filter, sort);
        let (_, more) = self.measure(cursor, limit, &pending, &mut visit).await?;
        Ok(Totals { count, more })
    }

    async fn count_all(&self, parts: &VecDeque<Range>) -> Result<u64, Status> {
        let mut count = 0;
        for part in parts {
            count += self.count(&part.keys, part.revision).await?;
        }
        Ok(count)
    }

    /// Returns how many more bytes of records this view may keep in memory to be faster.
    fn spare_bytes(&self) -> usize {
        self.etcd.caller().spare_bytes().saturating_sub(self.kept.bytes())
    }

    /// Reads and charges as many of the first records of `range` as this view may keep.
    async fn read_to_keep(&mut self, range: Range) -> Result<Batch, Status> {
        let (kept, spare) = (self.kept.bytes(), self.spare_bytes());
        // A small result takes no more memory than the buffer for reading it later.
        let small = if self.etcd.caller().account.has_room(CHUNK_BYTES) {
            CHUNK_BYTES
        } else {
            KEPT_BYTES_MIN
        };
        let room = spare.max(small.saturating_sub(kept)) as u64;
        // Records that are in memory already can be charged afterward.
        let cached = self.source.view()?.read_within(&range, room, ReadMode::Fast);
        let mut batch = match cached {
            Err(ReadError::WouldBlock) => {
                let room = room.min(BATCH_BYTES);
                self.kept.set(kept + room as usize);
                Box::pin(self.read(move |view, mode| view.read_within(&range, room, mode))).await?
            }
            batch => batch?,
        };
        // Without values, a batch has one record even if there is no room for it.
        batch.is_full |= batch.bytes > room;
        if batch.is_full && batch.bytes > spare as u64 {
            // The response will wait for its buffer. If waiting responses held the memory, none of
            // them would get one.
            batch.next = batch.records.first().map(|first| Bytes::copy_from_slice(first.key()));
            (batch.records, batch.bytes) = (Vec::new(), 0);
        }
        self.kept.set(kept + batch.bytes as usize + batch.records.len() * ITEM_BYTES);
        Ok(batch)
    }

    /// Prepares to read the records of `cursor` while the response is sent.
    fn pending(&mut self, cursor: ScanCursor) -> Arc<UnreadScan> {
        self.make_long();
        let charge = Mutex::new(self.etcd.caller().charge(cursor.part_bytes()));
        Arc::new(UnreadScan { source: Arc::clone(&self.source), cursor: cursor.into(), charge })
    }

    /// Passes up to `limit` records of `cursor` to `visit` as unread. Returns their number, and
    /// whether more records follow.
    async fn measure(
        &mut self,
        cursor: ScanCursor,
        limit: usize,
        pending: &Arc<UnreadScan>,
        visit: &mut impl FnMut(Listed<'_>),
    ) -> Result<(usize, bool), Status> {
        // Pay in advance, or a burst of lists would all take their first step without a pause.
        self.etcd.caller().throttle(limit.min(BATCH_KEYS) * KEY_WORK).await;
        let is_sorted = cursor.is_sorted();
        let cursor = Arc::new(Mutex::new(cursor));
        let mut count = 0;
        while !locked(&cursor).has_found_all() {
            let (shared, wanted) = (Arc::clone(&cursor), (limit - count).saturating_add(1));
            let find = move |view: &ReadView, mode| locked(&shared).find(wanted, view, mode);
            let batch = self.read(find).await?;
            let work = work_of(&batch) + batch.bytes as usize;
            drop(batch);

            let found = {
                let mut cursor = locked(&cursor);
                if is_sorted && count == 0 && cursor.has_found_all() {
                    // One pass was enough. Keep its result if there is room, to save a second sort.
                    let bytes: usize = cursor.found.iter().map(Head::memory_bytes).sum();
                    if bytes <= self.spare_bytes() {
                        locked(&pending.charge).grow(bytes);
                        *locked(&pending.cursor) = cursor.clone();
                    }
                }
                std::mem::take(&mut cursor.found)
            };
            for head in found {
                if count == limit {
                    return Ok((count, true));
                }
                visit(Listed::Unread { head: &head, pending });
                count += 1;
            }
            self.count_work(work).await;
        }
        Ok((count, false))
    }

    fn make_long(&mut self) {
        if !std::mem::replace(&mut self.is_long, true) {
            self.etcd.shared().sources.add(&self.source);
        }
    }

    /// Accounts for the work of one batch, and pauses for other calls once enough work has
    /// accumulated.
    async fn count_work(&mut self, work: usize) {
        self.recent_work += work;
        if self.recent_work < BATCH_KEYS * KEY_WORK {
            return;
        }
        let work = std::mem::take(&mut self.recent_work);
        self.work += work;
        self.make_long();
        self.etcd.caller().throttle(work).await;
    }
}

/// Checks that the user may read `keys`.
///
/// Call this after reading. Only then is this member guaranteed to have applied every permission change
/// that preceded the read.
pub fn check_read(etcd: &impl Backend, keys: &Keys) -> Result<(), Status> {
    let checked = etcd.users().check(etcd.user(), |user| user.allow(Access::Read, &keys.scope()));
    checked.map_err(Status::permission_denied)
}
