//! Checks that the newest snapshot is still on disk, because a restart would need it.
//!
//! The log, the term and the vote do not depend on the snapshot, and the running member still has
//! its state. A loss therefore does not stop the member:
//!
//! - If the snapshot's own file is missing or corrupt, the member writes a new snapshot.
//! - A listed file that is missing or truncated counts as corrupt, and `repair/file_repair.rs` replaces it.

use raftwright_core::{Index, LogId, Time};

use crate::replica::Replica;
use crate::state_machine::Persistence;
use crate::storage::snapshots::SnapshotJob;

#[derive(Debug, Default)]
pub(crate) struct SnapshotCheck {
    is_running: bool,
    /// Whether the last check found a loss, which has been logged then.
    has_failed: bool,
}

impl Replica {
    /// Starts a check of the newest snapshot's files. Call it about once per second.
    pub fn check_snapshot(&mut self, now: Time) {
        self.begin_call(now);
        let at = self.snapshots.newest();
        // A database needs no snapshot to restart.
        let is_needed = at.index > Index(0) && self.persistence() != Persistence::Database;
        if is_needed
            && self.condition.may_repair()
            && !self.snapshots.is_changing()
            && !self.snapshot_check.is_running
        {
            self.snapshot_check.is_running = true;
            self.ready.file_jobs.push(SnapshotJob::Check(at));
        }
    }

    /// Handles the result of [`SnapshotJob::Check`]. `loss` says why the snapshot is unusable.
    pub fn handle_snapshot_checked(&mut self, now: Time, at: LogId, loss: Option<String>) {
        self.begin_call(now);
        self.snapshot_check.is_running = false;
        // A newer snapshot may have replaced the checked one.
        let loss = loss.filter(|_| at == self.snapshots.newest() && !self.snapshots.is_changing());
        let was_logged = std::mem::replace(&mut self.snapshot_check.has_failed, loss.is_some());
        let Some(loss) = loss else { return };
        self.snapshots.request_file();
        if !was_logged {
            self.ready.warning = Some(format!("{loss}; writing a new snapshot"));
        }
    }
}
