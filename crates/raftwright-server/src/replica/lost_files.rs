//! Takes a member out of service when its log or its identity is gone, and lets an operator
//! rescue its state.
//!
//! Such a member must not acknowledge entries or vote, because it would forget both at its next
//! restart. It must not exit either. If a majority has lost its files, for example to a wrong
//! `rm -rf`, the running processes hold the last copies of the data.
//!
//! The member therefore behaves as if it were partitioned, like a diverged member. Unlike the state
//! of a diverged member, its state is correct, so the application can still read it locally and a
//! client can still request a snapshot. The loss lasts until the process restarts, because only
//! recovery can tell whether files that have come back are complete.

use std::io;

use raftwright_core::{Index, RoleKind, Time};
use raftwright_protocol::{Outcome, Reason};

use super::{FrozenState, Origin, Replica, RoleChange};

/// The loss that took this member out of service.
#[derive(Debug)]
pub(super) struct LostFiles {
    /// Describes what was lost.
    pub(super) what: String,
    /// The index at which the member had already diverged before the loss, if it had.
    pub(super) diverged_at: Option<Index>,
}

impl Replica {
    /// Stops serving for good, because files of the data directory are gone. `what` describes the
    /// loss.
    ///
    /// From now on, the driver must leave the data directory alone, must not report the results of
    /// earlier snapshot jobs, and must write [`Ready::frozen`](super::Ready::frozen) elsewhere.
    pub fn lose_files(&mut self, now: Time, what: String) {
        self.begin_call(now);
        let diverged_at = self.diverged_at;
        self.lost_files = Some(LostFiles { what, diverged_at });
        self.diverged_at = diverged_at.or(Some(self.machine.applied()));
        self.leader_digest = None;
        self.fail_all_requests(&Reason::FilesLost);
        self.abandon_snapshot(&Reason::FilesLost);
        let change = RoleChange { role: RoleKind::Follower, term: self.raft.term(), leader: None };
        self.ready.role_changes.push(change);
    }

    /// Returns `true` after [`Self::lose_files`].
    #[must_use]
    pub const fn has_lost_files(&self) -> bool {
        self.lost_files.is_some()
    }

    /// Returns the reason with which this member rejects all requests, if it has stopped serving.
    pub(super) fn stop_reason(&self) -> Option<Reason> {
        if self.has_lost_files() {
            return Some(Reason::FilesLost);
        }
        self.diverged_at.map(|at| Reason::Diverged { at })
    }

    /// Handles a client's request for a snapshot after the loss.
    pub(super) fn rescue_state(&mut self, origin: Origin) {
        if self.is_machine_busy() || self.snapshots.is_writing() {
            let what = "a command or an earlier snapshot has not finished yet".into();
            return self.ready.refuse(origin, Outcome::NotApplied, Reason::Busy { what });
        }
        match self.freeze_whole_state() {
            Ok(frozen) => {
                self.queue_snapshot_request(origin);
                self.write_snapshot(frozen);
            }
            Err(error) => {
                let reason = Reason::Invalid(format!("snapshot failed: {error}"));
                self.ready.refuse(origin, Outcome::NotApplied, reason);
            }
        }
    }

    /// Captures the state in a form that lists no files. This runs outside of a job, because a
    /// member that is out of service has no heartbeats that it could delay.
    fn freeze_whole_state(&mut self) -> io::Result<FrozenState> {
        let is_intact = !self.jobs.has_halted() && !self.machine.is_blocked();
        let Some(position) = self.applied_position().filter(|_| is_intact) else {
            return Err(io::Error::other("the member has no consistent state"));
        };
        self.machine.commit(&position)?;
        self.machine.freeze_for_hash(position)
    }
}
