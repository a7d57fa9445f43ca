//! Snapshots that replace a part of the log (paper, section 7; thesis, chapter 5). Each member
//! compacts its own log. A follower that lacks entries which its leader compacted gets a snapshot,
//! on a separate connection. The core decides when one is needed and whether to install one that
//! arrived; the caller handles the files.
//!
//! A snapshot is bound to its leader's term like any other message. Otherwise, entries that a later
//! leader committed could be confirmed to an earlier one, which would count them as its own.

use alloc::sync::Arc;

use crate::interface::membership::Membership;
use crate::interface::output::{Output, SnapshotRefused};
use crate::interface::types::{Index, LogId, NoTerm, NodeId, Snapshot, Term};
use crate::interface::validate::{check_term, is_valid_snapshot};
use crate::raft::Raft;
use crate::state::progress::{ProgressState, SendPause};
use crate::state::role::RoleState;

impl Raft {
    // ---- compacting ----------------------------------------------------------------------------

    /// Removes log entries up to `through`, which a snapshot covers. They must be applied and
    /// durable.
    pub(crate) fn on_compacted(&mut self, through: LogId) {
        if through.index <= self.log.start().index {
            return;
        }
        let safe = self.applied_index.min(self.pending_writes.durable_index());
        assert!(through.index <= safe, "{through} is not applied and durable");
        assert_eq!(self.log.term_at(through.index), Ok(through.term), "{through} is another's");
        self.log.compact(through);
    }

    // ---- sending -------------------------------------------------------------------------------

    /// Continues to send entries to a peer that confirmed a snapshot. If its log does not continue
    /// there, its answer tells where it does.
    pub(crate) fn on_snapshot_sent(&mut self, peer: NodeId, through: Index) {
        let last_index = self.log.last_index();
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.progress.get_mut(&peer) {
            progress.snapshot_sent(through.min(last_index));
        }
    }

    pub(crate) fn on_snapshot_failed(&mut self, peer: NodeId) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&peer) else { return };
        progress.installing = false;
        if progress.state == ProgressState::Snapshot {
            progress.state = ProgressState::Probe;
            progress.pause = Some(SendPause::Retry);
        }
    }

    /// Counts bytes of a snapshot that a peer received as progress of the leader (rule R15).
    pub(crate) fn on_snapshot_progress(&mut self, peer: NodeId) {
        let now = self.now;
        let votes = self.history.current().is_voter(peer);
        let RoleState::Leader(leader) = &mut self.role else { return };
        if !leader.peers().get(&peer).is_some_and(|progress| progress.installing) {
            return;
        }
        leader.record_peer_progress(peer, now, votes);
    }

    // ---- installing ----------------------------------------------------------------------------

    /// Installs a snapshot: "If existing log entry has same index and term as snapshot's last
    /// included entry, retain log entries following it; discard the entire log; reset state machine
    /// using snapshot contents" (paper, figure 13, steps 6 to 8).
    pub(crate) fn on_install_snapshot(&mut self, from: NodeId, term: Term, snapshot: Snapshot) {
        let at = snapshot.at;
        if let Err(why) = self.check_snapshot(from, term, &snapshot) {
            if why == SnapshotRefused::Senseless {
                self.quarantine_peer(from, "sent an invalid snapshot");
            }
            return self.outputs.push(Output::SnapshotRefused { at, why });
        }
        self.restart_election_timeout();
        // Matching entries that are not durable were not confirmed to any leader, and may go as
        // well.
        let durable = self.pending_writes.durable_index() >= at.index;
        let kept = durable && self.log.term_at(at.index) == Ok(at.term);
        if kept {
            self.log.compact(at);
        } else {
            self.log.reset(at);
            self.pending_writes.record_log_reset(at);
        }
        self.outputs.push(Output::SnapshotInstalled { at, kept });
        self.apply_through = at.index;
        self.applied_index = at.index;
        if self.history.install_snapshot(
            at.index,
            (snapshot.membership_index, snapshot.membership),
            kept,
        ) {
            self.report_membership();
        }
        if let RoleState::Follower(follower) = &mut self.role {
            let beyond = if kept { follower.verified_index } else { Index(0) };
            follower.verified_index = at.index.max(beyond);
            // R9: a snapshot is confirmed like entries, so only once the log's new beginning is
            // durable.
            follower.owed = follower.owed.max(Some(at.index));
        }
        self.commit_to(at.index);
    }

    /// Checks a snapshot that a leader sent; returns an error if it must not be installed. Adopts a
    /// newer term of the sender.
    fn check_snapshot(
        &mut self,
        from: NodeId,
        term: Term,
        snapshot: &Snapshot,
    ) -> Result<(), SnapshotRefused> {
        let at = snapshot.at;
        let is_far = check_term(self.term(), term).is_err();
        if from == self.id || is_far || !is_valid_snapshot(term, snapshot) {
            return Err(SnapshotRefused::Senseless);
        }
        if term < self.term() {
            return Err(SnapshotRefused::StaleTerm { term: self.term() });
        }
        if term > self.term() {
            self.become_follower(term, Some(from));
        }
        if !self.accept_leader(from) {
            return Err(SnapshotRefused::Senseless);
        }
        if let Some(index) = self.contradicted_by(at) {
            self.report_contradiction(from, index);
            return Err(SnapshotRefused::Senseless);
        }
        if at.index <= self.commit_index {
            return Err(SnapshotRefused::NotNewer { commit_index: self.commit_index });
        }
        if at.index <= self.verified_index() && self.log.term_at(at.index) != Ok(at.term) {
            return Err(SnapshotRefused::Senseless);
        }
        Ok(())
    }

    // ---- accessors -----------------------------------------------------------------------------

    /// Returns the last compacted log entry; the log begins after it.
    #[must_use]
    pub const fn log_start(&self) -> LogId {
        self.log.start()
    }

    /// Returns the term of an entry, or of the last compacted one; zero before the first entry.
    ///
    /// # Errors
    /// Returns [`NoTerm`] if the entry was compacted or does not exist yet.
    pub fn term_at(&self, index: Index) -> Result<Term, NoTerm> {
        self.log.term_at(index)
    }

    /// Returns the configuration for a snapshot at `index`: the newest at or below it, with the
    /// index of its entry. Available from the last index reported as applied on.
    #[must_use]
    pub fn membership_at(&self, index: Index) -> Option<(Index, &Arc<Membership>)> {
        self.history.as_of(index)
    }
}
