//! Log compaction and snapshot installation (paper, section 7; thesis, chapter 5).
//!
//! Each member compacts its own log. If a follower needs entries that the leader has compacted, the
//! leader sends it a snapshot over a separate connection. The core decides when a snapshot is
//! needed and whether to install one that has arrived. The caller handles the files.
//!
//! For example, the leader has compacted its log up to index 100, and a follower's log ends at
//! index 40:
//!
//! 1. The leader's core emits `SendSnapshot`, and sends the follower only heartbeats for now.
//! 2. The follower's caller stores the file durably and passes `InstallSnapshot`.
//! 3. The follower's core discards its log and emits `SnapshotInstalled`. Once the log reset is
//!    durable, it acknowledges index 100.
//! 4. The leader continues with entry 101.
//!
//! The term rule applies to a snapshot as it does to any message. Otherwise, a follower could
//! install a snapshot from a later leader and then acknowledge its index to an earlier leader,
//! which would take that as a match with its own, different entries.

use alloc::sync::Arc;

use crate::interface::membership::Membership;
use crate::interface::output::{Output, SnapshotRejected};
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
        assert!(
            through.index <= safe,
            "cannot compact the log: entry {through} is not applied and durable"
        );
        assert_eq!(
            self.log.term_at(through.index),
            Ok(through.term),
            "cannot compact the log: entry {through} is not in it"
        );
        self.log.compact(through);
    }

    // ---- sending -------------------------------------------------------------------------------

    /// Resumes sending entries to a peer that acknowledged a snapshot. The first message is a
    /// probe, so the leader finds out if the peer's log does not end where the snapshot does.
    pub(crate) fn on_snapshot_sent(&mut self, peer: NodeId, through: Index) {
        let last_index = self.log.last_index();
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.progress.get_mut(&peer) {
            progress.snapshot_sent(through.min(last_index));
        }
    }

    /// Schedules another attempt to send a snapshot to `peer`, at the next heartbeat.
    ///
    /// If the peer has a newer `term`, the leader steps down instead (paper, figure 13, step 1, and
    /// section 5.1). It may have no other way to learn of that term, because a member that needs a
    /// snapshot to replace a wrong state sends no Raft messages.
    pub(crate) fn on_snapshot_failed(&mut self, peer: NodeId, term: Option<Term>) {
        let own = self.term();
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&peer) else { return };
        if let Some(term) = term
            && term > own
            && check_term(own, term).is_ok()
        {
            return self.become_follower(term, None);
        }
        progress.installing = false;
        if progress.state == ProgressState::Snapshot {
            progress.state = ProgressState::Probe;
            progress.pause = Some(SendPause::Retry);
        }
    }

    /// Counts the progress of a snapshot transfer to a voter as progress for the leader (rule R15).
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

    /// Installs a snapshot from the leader, or rejects it.
    ///
    /// "If existing log entry has same index and term as snapshot's last included entry, retain log
    /// entries following it; discard the entire log; reset state machine using snapshot contents"
    /// (paper, figure 13, steps 6 to 8).
    pub(crate) fn on_install_snapshot(&mut self, from: NodeId, term: Term, snapshot: Snapshot) {
        let at = snapshot.at;
        if let Err(why) = self.check_snapshot(from, term, &snapshot) {
            if why == SnapshotRejected::Invalid {
                self.quarantine_peer(from, "sent an invalid snapshot");
            }
            return self.outputs.push(Output::SnapshotRejected { at, why });
        }
        self.restart_election_timeout();

        // Keep the log only if the snapshot's last entry is in it and is durable. Otherwise, even
        // matching entries may be discarded, because no leader was sent an acknowledgment for them.
        let durable = self.pending_writes.durable_index() >= at.index;
        let kept = durable && self.log.term_at(at.index) == Ok(at.term);
        if kept {
            self.log.compact(at);
        } else {
            self.log.reset(at);
            self.pending_writes.record_log_reset(at);
        }
        self.outputs.push(Output::SnapshotInstalled { at, kept });

        // The snapshot replaces the state machine and brings its own configuration.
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
            // A snapshot is acknowledged like entries, so the acknowledgment waits until the log
            // reset is durable (rule R9).
            follower.owed = follower.owed.max(Some(at.index));
        }
        self.commit_to(at.index);
    }

    /// Returns an error if a snapshot must not be installed. Also applies the term rule, so this
    /// member adopts the sender's term if it is newer.
    fn check_snapshot(
        &mut self,
        from: NodeId,
        term: Term,
        snapshot: &Snapshot,
    ) -> Result<(), SnapshotRejected> {
        let at = snapshot.at;
        let is_far = check_term(self.term(), term).is_err();
        if from == self.id || is_far || !is_valid_snapshot(term, snapshot) {
            return Err(SnapshotRejected::Invalid);
        }

        if term < self.term() {
            return Err(SnapshotRejected::StaleTerm { term: self.term() });
        }
        if term > self.term() {
            self.become_follower(term, Some(from));
        }
        if !self.accept_leader(from) {
            return Err(SnapshotRejected::Invalid);
        }

        if let Some(index) = self.contradicted_by(at) {
            self.report_contradiction(from, index);
            return Err(SnapshotRejected::Invalid);
        }
        if at.index <= self.commit_index {
            return Err(SnapshotRejected::NotNewer { commit_index: self.commit_index });
        }
        // A leader's snapshot must agree with the entries that the same leader sent earlier.
        if at.index <= self.verified_index() && self.log.term_at(at.index) != Ok(at.term) {
            return Err(SnapshotRejected::Invalid);
        }
        Ok(())
    }

    // ---- accessors -----------------------------------------------------------------------------

    /// Returns the last compacted entry. The log begins after this entry.
    #[must_use]
    pub const fn log_start(&self) -> LogId {
        self.log.start()
    }

    /// Returns the term of the entry at `index`. The term of the last compacted entry is also
    /// available, and index 0 has term 0.
    ///
    /// # Errors
    /// Returns [`NoTerm`] if the entry was compacted or does not exist yet.
    pub fn term_at(&self, index: Index) -> Result<Term, NoTerm> {
        self.log.term_at(index)
    }

    /// Returns the configuration to store in a snapshot at `index`, together with its log index.
    /// This is the latest configuration at or below `index`.
    ///
    /// The result may be `None` if `index` is below the last index that the caller reported as
    /// applied.
    #[must_use]
    pub fn membership_at(&self, index: Index) -> Option<(Index, &Arc<Membership>)> {
        self.history.as_of(index)
    }
}
