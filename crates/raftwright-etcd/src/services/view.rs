//! Reads of keys. A handler names the keys that it reads, and so cannot forget to check the permission for them.

use std::sync::Arc;
use std::time::Duration;

use raftwright::budget::Charge;
use raftwright::frontend::Frontend;
use raftwright::users::{Access, Permissions, Users};
use raftwright_protocol::Consistency;
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{Keys, ReadView, Record, Refusal, Store};
use tokio::time::Instant;

use crate::services::Etcd;
use crate::status::Status;

/// Number of keys that a scan visits without a pause.
const SLICE_KEYS: usize = 2048;

/// Work for a key of a scan, and for a revision through which it goes back.
const KEY_WORK: usize = 64;
const REVISION_WORK: usize = 16;

/// Memory that a view is charged once it pauses, for the nodes of the tree that the store copies meanwhile.
const VIEW_BYTES: usize = 128 * 1024;

/// Argument of [`Etcd::view`] for a view without older revisions.
pub(crate) const NEWEST_ONLY: u64 = u64::MAX;

/// Time after which a view expires.
const VIEW_TIMEOUT: Duration = Duration::from_secs(30);

/// The keys and values at one revision, as the user of a call may read them.
pub(crate) struct View<'a> {
    etcd: &'a Etcd,
    map: ReadView,
    /// Never older than `map`.
    users: Arc<Users>,
    memory: ViewMemory,
}

/// The memory that a view and the records found in it take.
struct ViewMemory {
    charge: Charge,
    /// Keys visited since the last pause.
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
        Ok(View { etcd: self, map, users: self.node.users(), memory })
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
    pub(crate) const fn revision(&self) -> u64 {
        self.map.revision()
    }

    /// Returns the revision up to which the history is compacted; 0 if it is not.
    pub(crate) const fn compacted(&self) -> u64 {
        self.map.compacted()
    }

    /// Checks that the user has the permissions that `permits` needs.
    pub(crate) fn check(&self, permits: impl FnOnce(&Permissions) -> bool) -> Result<(), Status> {
        self.users.check(self.etcd.node.user(), permits).map_err(Status::permission_denied)
    }

    fn check_keys(&self, keys: &Keys) -> Result<(), Status> {
        self.check(|user| user.allow(Access::Read, &keys.scope()))
    }

    /// Returns the number of some keys at the newest revision.
    pub(crate) fn count(&self, keys: &Keys) -> Result<usize, Status> {
        self.check_keys(keys).map(|()| self.map.count(keys))
    }

    /// Calls `visit` for the records of some keys at a revision, in order, until it returns `None`. Otherwise it
    /// returns the bytes of memory that it has taken. Revision 0 is the newest.
    pub(crate) async fn scan(
        &mut self,
        keys: &Keys,
        revision: u64,
        mut visit: impl FnMut(&Record) -> Option<usize>,
    ) -> Result<(), Status> {
        self.check_keys(keys)?;
        let is_newest = revision == 0 || revision == self.revision();
        if let Keys::One(key) = keys
            && is_newest
        {
            if let Some(record) = self.map.get(key) {
                visit(record);
            }
            return Ok(());
        }

        let records = self.map.scan(keys, revision)?;
        if !is_newest {
            self.etcd.throttle((self.revision() - revision) as usize * REVISION_WORK).await;
        }

        let mut bytes = 0;
        for record in records {
            self.memory.visited += 1;
            if self.memory.visited == SLICE_KEYS {
                self.memory.pause(self.etcd, std::mem::take(&mut bytes)).await?;
            }
            let Some(taken) = record.map_or(Some(0), &mut visit) else { break };
            bytes += taken;
        }
        Ok(self.memory.charge.grow(bytes)?)
    }
}

impl ViewMemory {
    /// Charges more bytes, and lets other calls run.
    async fn pause(&mut self, etcd: &Etcd, bytes: usize) -> Result<(), Status> {
        self.visited = 0;
        let view_bytes = if self.paused.is_none() { VIEW_BYTES } else { 0 };
        self.charge.grow(bytes + view_bytes)?;
        let first_pause = self.paused.get_or_insert_with(Instant::now);
        if first_pause.elapsed() > VIEW_TIMEOUT {
            return Err(Status::too_many_requests("the read has waited 30 s for its turns"));
        }
        etcd.throttle(SLICE_KEYS * KEY_WORK).await;
        Ok(())
    }
}
