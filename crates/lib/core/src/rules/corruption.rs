//! Rules for a disk that loses acknowledged log entries. The Raft paper assumes that this never
//! happens.
//!
//! Suppose that n1 and n2 have committed entry 3, n3 does not have it yet, and corruption then
//! destroys n2's copy:
//!
//! ```text
//! n1  1 2 3
//! n2  1 2      lost entry 3
//! n3  1 2
//! ```
//!
//! Under the usual rules, n2 and n3 could elect one of themselves and overwrite a committed entry.
//! To prevent this, a member that knows it lost entries votes as if it still had them, and does not
//! start elections (Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST
//! 2018). In the example, only n1 can win. The restriction is lifted when n2 has caught up, or when
//! an operator accepts the loss.
//!
//! A loss that goes undetected can still violate Leader Completeness. Only a member that still has
//! the committed entry can notice the violation, and it then reports [`Output::Contradicted`].

use core::ops::RangeInclusive;

use crate::interface::message::{AppendEntries, AppendResult, Message, VoteRejection};
use crate::interface::output::Output;
use crate::interface::types::{Index, LogId, NoTerm, NodeId};
use crate::raft::Raft;
use crate::state::role::RoleState;

impl Raft {
    /// Returns the last entry that this member's log may have contained before disk corruption
    /// shortened it, or `None` if no entries are missing.
    ///
    /// While entries are missing, the member starts no elections and votes only for a candidate
    /// whose log reaches this entry. When the value changes to `None`, the caller must store that
    /// with the next [`Output::Persist`].
    #[must_use]
    pub const fn last_lost_id(&self) -> Option<LogId> {
        self.last_lost_id
    }

    /// Returns the entries that the follower `from` has acknowledged to this leader, if `message`
    /// proves that it no longer has them. Call this before the message is passed to the core, which
    /// simply sends the entries again.
    ///
    /// Only an acknowledgment from an earlier connection is compared, because it is certain to be
    /// older than the rejection. On one connection, a rejection that has waited for the disk can
    /// arrive after a later acknowledgment.
    #[must_use]
    pub fn dropped_entries(
        &self,
        from: NodeId,
        message: &Message,
    ) -> Option<RangeInclusive<Index>> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let Message::AppendEntriesResponse(response) = message else { return None };
        let AppendResult::Conflict { prev_index, hint } = response.result else { return None };
        let progress = leader.progress.get(&from)?;
        let is_proof = response.term == self.term()
            && progress.match_index < progress.confirmed.min(prev_index)
            && hint.index < progress.confirmed;
        is_proof.then(|| hint.index.next()..=progress.confirmed)
    }

    /// Returns a rejection if a candidate whose log ends at `candidate` may lack an entry that this
    /// member has lost.
    pub(crate) fn rejection_for_lost_entries(&self, candidate: LogId) -> Option<VoteRejection> {
        let lost = self.last_lost_id.filter(|lost| candidate < *lost)?;
        // If the extent of the loss is unknown, `lost.index` is only a large upper bound. Operators
        // read the reported index, so cap it just past the candidate's log.
        let index = lost.index.min(candidate.index.next());
        Some(VoteRejection::LogBehind { last_log_id: LogId { index, ..lost } })
    }

    /// Lowers `last_lost_id` to the leader's commit index, if the entry at that index is from the
    /// leader's own term.
    ///
    /// Only committed entries need protection, and no lost entry above that index can be committed
    /// on the strength of this member's old acknowledgments. Earlier leaders committed nothing
    /// beyond the index. The current leader counts only acknowledgments from the current connection
    /// (rule R13), which was opened after the loss.
    pub(crate) fn limit_loss_to(&mut self, leader_commit: Index) {
        let Some(lost) = self.last_lost_id else { return };
        if self.log.term_at(leader_commit) == Ok(self.term()) {
            self.last_lost_id = Some(lost.min(LogId { term: self.term(), index: leader_commit }));
        }
    }

    /// Clears `last_lost_id` once the durable log is at least as up to date as the log was before
    /// the loss.
    pub(crate) fn end_loss_if_caught_up(&mut self) {
        let Some(lost) = self.last_lost_id else { return };
        let index = self.durable_index();
        if self.log.term_at(index).is_ok_and(|term| LogId { term, index } >= lost) {
            self.end_loss();
        }
    }

    /// Clears `last_lost_id`, so that this member votes and starts elections based on its actual
    /// log.
    pub(crate) fn end_loss(&mut self) {
        if self.last_lost_id.take().is_some() {
            // Force a disk write. In an idle cluster, nothing else would store the change.
            self.pending_writes.record_hard_state_change();
        }
    }

    /// Returns the index of a committed entry that contradicts the leader's log as `append`
    /// describes it, or `None` if there is no contradiction.
    pub(crate) fn find_contradiction(&self, append: &AppendEntries) -> Option<Index> {
        let prev = append.prev_log_id;
        let entries = append.entries.iter().zip(prev.index.0 + 1..=self.commit_index.0);
        let ids = entries.map(|(entry, index)| LogId { term: entry.term, index: Index(index) });
        core::iter::once(prev).chain(ids).find_map(|id| self.contradicted_by(id))
    }

    /// Returns the index of a committed entry that cannot be in the same log as the leader's entry
    /// `theirs`.
    ///
    /// Terms never decrease along a log, so a contradiction can be detected even if `theirs` is
    /// above the commit index or in the compacted part of the log. For example, a committed entry
    /// `5@3` contradicts `7@2`.
    pub(crate) fn contradicted_by(&self, theirs: LogId) -> Option<Index> {
        let index = theirs.index.min(self.commit_index);
        let is_contradiction = match self.log.term_at(index) {
            Ok(term) if index < theirs.index => theirs.term < term,
            Ok(term) => theirs.term != term,
            Err(NoTerm::Compacted) => theirs.term > self.log.start().term,
            Err(NoTerm::Missing) => unreachable!("the commit index must not exceed the log"),
        };
        is_contradiction.then_some(index)
    }

    /// Reports that the logs have diverged at index `at`, and ignores the leader's further
    /// messages.
    pub(crate) fn report_contradiction(&mut self, leader: NodeId, at: Index) {
        self.quarantined.insert(leader);
        self.outputs.push(Output::Contradicted { at });
    }
}
