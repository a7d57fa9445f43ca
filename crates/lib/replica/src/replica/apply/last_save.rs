//! Saves the state before a graceful shutdown, so that the next release has nothing to replay.
//!
//! A restart rebuilds the state by applying the log after the last snapshot. If the application has
//! changed `apply` in the meantime, the replay changes the past. For example, a new limit on transfers
//! would refuse a payment that was acknowledged last week. Four things guard against that:
//!
//! - A member that shuts down takes a snapshot, or commits its database.
//! - A crash replays little, because a small state gets a snapshot every minute (`snapshot/lifecycle.rs`).
//! - A new member starts from a snapshot, even if the log still has all entries.
//! - A replay under another commands version is logged.
//!
//! The built-in store keeps its state in files and needs none of this, because its releases never
//! change what a command does.

use raftwright_core::Time;
use raftwright_protocol::Answer;
use raftwright_protocol::format::commands_version;

use crate::replica::Replica;
use crate::replica::apply::jobs::AppliedEntry;
use crate::state_machine::Persistence;

/// How long a shutdown waits for the last save to begin, in commit intervals.
const STOP_INTERVALS: u64 = 10;

impl Replica {
    /// Returns `true` if a shutdown should wait for entries that were in the log when it began. Other
    /// members may have applied them already, and this member should do so with the same release.
    pub(crate) fn awaits_entries_before_stop(&self) -> bool {
        self.persistence() != Persistence::Files
            && self.condition.may_apply()
            && self.stopping > Some(self.machine.applied())
    }

    /// Stops applying entries, and schedules the last snapshot or database commit.
    ///
    /// Returns the deadline until which the shutdown should wait for it. Returns `None` if the state
    /// needs no last save, or if this was already called.
    pub(crate) fn begin_last_save(&mut self, now: Time) -> Option<Time> {
        if self.is_last_save_begun() || self.persistence() == Persistence::Files {
            return None;
        }
        match &mut self.database_commits {
            Some(commits) => commits.begin_last_commit(now),
            None => self.snapshots.begin_last_snapshot(),
        }
        self.step.is_needed = true;
        Some(self.last_save_deadline(now))
    }

    /// Returns a later deadline while a snapshot of a state in memory is being written, however long
    /// that takes. Giving up would waste the work, and leave the log to the next release.
    pub(crate) fn extend_last_save(&self, now: Time) -> Option<Time> {
        let is_writing = self.snapshots.is_stopping() && self.snapshots.is_writing();
        is_writing.then(|| self.last_save_deadline(now))
    }

    fn last_save_deadline(&self, now: Time) -> Time {
        now + STOP_INTERVALS * self.limits.commit_interval
    }

    /// Returns `true` after [`Self::begin_last_save`].
    pub(crate) fn is_last_save_begun(&self) -> bool {
        self.snapshots.is_stopping() || self.database_commits.as_ref().is_some_and(|it| it.is_final)
    }

    /// Returns `true` if the last save has begun, and has neither finished nor failed. A diverged
    /// member saves nothing.
    pub(crate) fn is_last_save_pending(&self) -> bool {
        let has_changes = match &self.database_commits {
            Some(commits) => commits.has_changes(),
            None => self.snapshots.wants_last_snapshot(self.machine.applied()),
        };
        self.is_last_save_begun()
            && self.condition.may_serve().is_ok()
            && (has_changes || self.is_machine_busy())
    }

    /// Returns `true` if a member that stopped now would have to replay commands, because its last
    /// save has failed or is not finished.
    pub(crate) fn is_unsaved(&self) -> bool {
        self.snapshots.has_last_snapshot_failed() || self.is_last_save_pending()
    }

    /// Logs once if a command from before the startup was written under an older commands version.
    /// `applied` are the entries of the job that has just finished.
    pub(crate) fn report_replay(&mut self, applied: &[AppliedEntry]) {
        let Some(last) = self.unreported_replay else { return };
        let running = commands_version(self.machine.newest_format);
        let is_command =
            |entry: &&AppliedEntry| matches!(entry.answer, Some(Answer::Written { .. }));
        let Some(entry) = applied.iter().find(is_command) else { return };
        let (first, written) = (entry.index, entry.commands_version);
        self.unreported_replay = None;
        if first <= last && written != running && self.persistence() != Persistence::Files {
            self.ready.warning = Some(format!(
                "replaying entries {first} to {last} with a release of commands version {running}, \
                 but they were written under version {written}; that is safe only if every change of \
                 `apply` checks `entry.version`"
            ));
        }
    }
}
