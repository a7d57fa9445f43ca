//! What a member may do: vote, apply entries, and serve clients.
//!
//! A member that can no longer trust a part of its data stops using that part. It keeps running, so
//! that it can be repaired, or so that an operator can rescue the rest. This file contains every
//! change of the [`Condition`]. The member's status, and with it readiness and the diagnosis, report it.
//!
//! ```text
//! condition    cause                            vote  apply  serve  ends with
//! Healthy                                       yes   yes    yes
//! Blocked      a corrupt file of the state      yes   no     relays a repair, or a leader's snapshot
//! Halted       an entry cannot be applied       yes   no     relays the exit of the process
//! Overruled    an operator chose another state  yes   no     no     a leader's snapshot
//! WrongState   a majority has another state     no    no     no     `raft member resync`
//! DivergedLog  the leader has another log       no    no     no     the replacement of the member
//! FilesLost    the log or the identity is gone  no    no     no     a restart
//! ```
//!
//! A member that *relays* forwards writes to the leader, and rejects reads. A new cause only moves a
//! member down this table. A member that has both halted and diverged has the restrictions of both,
//! until its process exits. A divergence is stored, so a restart does not end it. A member that has lost
//! its files never exits, because an operator may need its state (see `repair/rescue.rs`).
//!
//! A member that may not vote neither sends nor receives Raft messages, as if it were partitioned. Raft
//! tolerates partitions, so the member can safely resume from a leader's snapshot.

use raftwright_core::{Index, RoleKind, Time};
use raftwright_protocol::Reason;

use super::{Divergence, Halt, Replica, RoleChange};

/// The state of a member's data, which determines what the member may do. Later variants are worse.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// The member works normally. It may have a corrupt file that no command has needed yet.
    Healthy,
    /// The state is incomplete, because a corrupt file kept it from loading or interrupted a command.
    Blocked,
    /// A committed entry could not be applied. Skipping it would make the state diverge.
    Halted,
    /// The state at this index differs from the one that an operator has chosen.
    Overruled(Index),
    /// The state at this index differs from that of a majority of the voters.
    WrongState(Index),
    /// The log differs from the leader's at this committed index.
    DivergedLog(Index),
    /// The member has both halted and diverged at this index. Its state may contain half of a command,
    /// so a resync must not revive it.
    HaltedAndDiverged(Index),
    /// The member would forget its votes and acknowledgments at its next restart.
    FilesLost {
        /// Describes what was lost.
        what: String,
        /// The condition of the state in memory, which an operator may want to rescue.
        in_memory: Box<Self>,
    },
}

impl Condition {
    /// Returns `true` if the member takes part in Raft: it votes, and appends entries to its log.
    #[must_use]
    pub const fn may_vote(&self) -> bool {
        matches!(self, Self::Healthy | Self::Blocked | Self::Halted | Self::Overruled(_))
    }

    /// Returns `true` if the member applies entries, and answers queries from its state.
    #[must_use]
    pub const fn may_apply(&self) -> bool {
        matches!(self, Self::Healthy)
    }

    /// Checks that the member may accept a client's request, if only to forward it to the leader.
    ///
    /// # Errors
    /// Returns the reason with which the member rejects all requests, except those for its status and
    /// for a rescue.
    pub const fn may_serve(&self) -> Result<(), Reason> {
        match self {
            Self::Healthy | Self::Blocked | Self::Halted => Ok(()),
            Self::Overruled(at)
            | Self::WrongState(at)
            | Self::DivergedLog(at)
            | Self::HaltedAndDiverged(at) => Err(Reason::Diverged { at: *at }),
            Self::FilesLost { .. } => Err(Reason::FilesLost),
        }
    }

    /// Checks that the member may install a leader's snapshot, and otherwise says why not.
    pub(super) const fn may_install_snapshot(&self) -> Result<(), &'static str> {
        match self {
            Self::Healthy
            | Self::Blocked
            | Self::Halted
            | Self::Overruled(_)
            | Self::WrongState(_) => Ok(()),
            // The snapshot would discard entries that exist only here, and the operator may need them.
            Self::DivergedLog(_) => Err("its log has diverged from the leader's"),
            Self::HaltedAndDiverged(_) => Err("it has halted, because it could not apply an entry"),
            Self::FilesLost { .. } => Err("files of its data directory are gone"),
        }
    }

    /// Returns `true` if the member has lost its files, but its state in memory is worth saving. A
    /// diverged log may hold the only copy of acknowledged writes.
    pub(super) fn may_rescue(&self) -> bool {
        let Self::FilesLost { in_memory, .. } = self else { return false };
        matches!(**in_memory, Self::Healthy | Self::DivergedLog(_))
    }

    /// Returns `true` if the member may check and repair the files of its state.
    pub(super) const fn may_repair(&self) -> bool {
        matches!(self, Self::Healthy | Self::Blocked)
    }

    /// Returns the index at which the member's log or state has diverged, if it has.
    #[must_use]
    pub fn diverged_at(&self) -> Option<Index> {
        match self {
            Self::Healthy | Self::Blocked | Self::Halted => None,
            Self::Overruled(at)
            | Self::WrongState(at)
            | Self::DivergedLog(at)
            | Self::HaltedAndDiverged(at) => Some(*at),
            Self::FilesLost { in_memory, .. } => in_memory.diverged_at(),
        }
    }

    /// Returns a description of the files that are gone, if any.
    #[must_use]
    pub fn lost_files(&self) -> Option<&str> {
        match self {
            Self::FilesLost { what, .. } => Some(what),
            _ => None,
        }
    }

    fn worsen(&mut self, to: Self) {
        if let Self::FilesLost { in_memory, .. } = self {
            return in_memory.worsen(to);
        }
        let has_halted =
            [&*self, &to].iter().any(|it| matches!(it, Self::Halted | Self::HaltedAndDiverged(_)));
        *self = to.max(self.clone());
        if has_halted && let Some(at) = self.diverged_at() {
            *self = Self::HaltedAndDiverged(at);
        }
    }
}

impl Replica {
    /// Returns what this member may do.
    #[must_use]
    pub const fn condition(&self) -> &Condition {
        &self.condition
    }

    /// Sets the condition for a state that was just loaded: at startup, by a repair, or from a leader's
    /// snapshot. This is the only way back to [`Condition::Healthy`].
    pub(super) fn start_with_new_state(&mut self) {
        self.examine_new_state();
        if let Condition::Healthy
        | Condition::Blocked
        | Condition::Overruled(_)
        | Condition::WrongState(_) = self.condition
        {
            if self.verifier.outvoted_at.take().is_some() {
                // The responses came from the wrong state.
                self.machine.machine_type.forget_commands();
            }
            self.condition =
                if self.machine.is_blocked() { Condition::Blocked } else { Condition::Healthy };
        }
    }

    /// Handles a job of the state machine that has failed. The member is blocked until the next repair
    /// if a corrupt file can explain the failure. Otherwise it halts.
    pub(super) fn block_or_halt(&mut self, failure: Halt) {
        if !matches!(failure, Halt::StateMachine(_, Some(_))) || self.machine.corruption().is_none()
        {
            return self.halt(failure);
        }
        let machine = self.machine.idle_mut().expect("the failed job has returned the machine");
        machine.summary.blocked_by = Some(failure.to_string());
        machine.make_current();
        self.condition.worsen(Condition::Blocked);
        self.file_repair.note_block(self.machine.applied());
        self.step.is_needed = true;
    }

    /// Stops applying entries for good, and tells the driver to exit.
    pub(super) fn halt(&mut self, why: Halt) {
        self.condition.worsen(Condition::Halted);
        self.ready.halt = Some(why);
    }

    /// Keeps the application from reading the state directly, until another state is published.
    pub(crate) fn hide_state(&self) {
        self.machine.machine_type.hide();
    }

    /// Takes this member out of service, because its log or its state has diverged.
    pub(super) fn stop_serving(&mut self, divergence: Divergence) {
        let at = divergence.index();
        let condition = match divergence {
            Divergence::Log(_) => Condition::DivergedLog(at),
            Divergence::Overruled(_) => Condition::Overruled(at),
            Divergence::State(_) | Divergence::Undecided(_) => Condition::WrongState(at),
        };
        self.verifier.outvoted_at = (divergence != Divergence::Log(at)).then_some(at);
        self.condition.worsen(condition);
        self.hide_state();
        self.fail_all_requests(&Reason::Diverged { at });
        self.ready.divergence = Some(divergence);
    }

    /// Takes this member out of service for good, because files of the data directory are gone. `what`
    /// describes the loss. Only a restart can tell whether files that have come back are complete.
    ///
    /// From now on, the driver must leave the data directory alone, must not report the results of
    /// earlier snapshot jobs, and must write [`Ready::frozen`](super::Ready::frozen) elsewhere.
    pub fn lose_files(&mut self, now: Time, what: String) {
        self.begin_call(now);
        let in_memory = Box::new(self.condition.clone());
        self.condition = Condition::FilesLost { what, in_memory };
        self.fail_all_requests(&Reason::FilesLost);
        self.snapshots.abandon(&Reason::FilesLost, &mut self.ready);
        let change = RoleChange {
            role: RoleKind::Follower,
            term: self.raft.term(),
            leader: None,
            cause: None,
        };
        self.ready.role_changes.push(change);
    }

    /// Fails all requests in progress, because this member will never learn their outcome.
    fn fail_all_requests(&mut self, reason: &Reason) {
        self.leader_progress.forget_digest();
        self.fail_pending_requests();
        self.forwards.handle_leader_change(None, &mut self.ready);
        self.queries.reject_all(reason, &mut self.ready);
        self.snapshots.reject_requests(reason, &mut self.ready);
        self.verifier.stop_hashing(reason, &mut self.ready);
    }
}

#[cfg(test)]
mod tests {
    use super::Condition::{
        Blocked, DivergedLog, FilesLost, Halted, HaltedAndDiverged, Healthy, WrongState,
    };
    use super::Index;

    #[test]
    fn a_state_that_is_known_to_be_wrong_is_not_rescued() {
        let may_rescue =
            |it| FilesLost { what: "wal".into(), in_memory: Box::new(it) }.may_rescue();
        assert_eq!([Healthy, DivergedLog(Index(7))].map(may_rescue), [true; 2]);
        assert_eq!([Blocked, Halted, WrongState(Index(7))].map(may_rescue), [false; 3]);
    }

    #[test]
    fn a_member_that_halts_and_diverges_has_the_restrictions_of_both() {
        let wrong = WrongState(Index(7));
        for (mut condition, cause) in [(Halted, wrong.clone()), (wrong, Halted)] {
            condition.worsen(cause);
            assert_eq!(condition, HaltedAndDiverged(Index(7)));
            assert!(!condition.may_vote());
            assert!(condition.may_serve().is_err());
            assert!(condition.may_install_snapshot().is_err(), "a resync would revive it");
        }
    }

    #[test]
    fn a_less_severe_condition_does_not_replace_a_more_severe_one() {
        let mut condition = Healthy;
        for cause in [WrongState(Index(7)), Blocked] {
            condition.worsen(cause);
            assert_eq!(condition, WrongState(Index(7)));
        }

        let mut condition = FilesLost { what: "wal".into(), in_memory: Box::new(Healthy) };
        assert_eq!(condition.diverged_at(), None);
        condition.worsen(DivergedLog(Index(9)));
        assert_eq!(
            (condition.lost_files(), condition.diverged_at()),
            (Some("wal"), Some(Index(9)))
        );
        assert!(!condition.may_vote() && !condition.may_apply() && condition.may_serve().is_err());
    }
}
