//! Reads of keys. A handler names the keys that it reads, and so cannot forget to check the permission for them.

use std::sync::Arc;
use std::time::Duration;

use raftwright::budget::Charge;
use raftwright::frontend::Frontend;
use raftwright::users::{Access, Permissions, Users};
use raftwright_protocol::Consistency;
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{
    BATCH_KEYS, Keys, Range, ReadError, ReadMode, ReadView, Record, Refusal, Store,
};
use tokio::time::Instant;

use crate::services::Etcd;
use crate::status::Status;

/// Work for a key of a scan, and for a revision through which it goes back.
const KEY_WORK: usize = 64;
const REVISION_WORK: usize = 16;

/// Work for a read that misses the cache: two switches of threads, and a read of the disk.
const DISK_WORK: usize = 32 * 1024;

/// Memory that a view is charged once it pauses, for the nodes of the tree that the store copies meanwhile.
const VIEW_BYTES: usize = 128 * 1024;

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
        let memory = ViewMemory { charge, visited: 0, paused: None };
        Ok(View { etcd: self, map: Arc::new(map), users: self.node.users(), memory })
    }

    /// Reads a view of the store: on this thread if that needs only memory, and else on one that may wait for the disk.
    pub(crate) async fn read_view<T: Send + 'static>(
        &self,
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
            self.node.run_blocking(move || read(&view, ReadMode::Blocking)).await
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
        self.check_keys(&range.keys)?;
        // A compacted revision is refused at once, and files find any revision as fast as the newest.
        if self.map.is_in_memory() && range.revision >= self.compacted().max(1) {
            let distance = self.revision().saturating_sub(range.revision);
            self.etcd.throttle(distance as usize * REVISION_WORK).await;
        }

        let mut rest = range.clone();
        loop {
            let part = rest.clone();
            let batch =
                self.etcd.read_view(&self.map, move |map, mode| map.read(&part, mode)).await?;
            let found = batch.records.len() as u64;
            let Some(taken) = batch.records.into_iter().map(&mut visit).sum::<Option<usize>>()
            else {
                return Ok(false);
            };
            self.memory.charge.grow(if taken > 0 {
                taken + batch.read_bytes as usize
            } else {
                0
            })?;
            self.memory.visited += batch.visited + batch.read_bytes as usize / KEY_WORK;
            if self.memory.visited >= BATCH_KEYS {
                self.memory.pause(self.etcd).await?;
            }

            let Some(next) = batch.next else { return Ok(true) };
            if rest.limit == found && found > 0 {
                return Ok(false);
            }
            rest.keys = rest.keys.starting_at(next);
            rest.limit = rest.limit.saturating_sub(found);
        }
    }
}

impl ViewMemory {
    /// Lets other calls run.
    async fn pause(&mut self, etcd: &Etcd) -> Result<(), Status> {
        let visited = std::mem::take(&mut self.visited);
        if self.paused.is_none() {
            self.charge.grow(VIEW_BYTES)?;
        }
        let first_pause = self.paused.get_or_insert_with(Instant::now);
        if first_pause.elapsed() > VIEW_TIMEOUT {
            return Err(Status::too_many_requests("the read has waited 30 s for its turns"));
        }
        etcd.throttle(visited * KEY_WORK).await;
        Ok(())
    }
}
