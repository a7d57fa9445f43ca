//! Disks that lose what they have confirmed, which the paper assumes away.
//!
//! A member that knows of such a loss votes as if it still had the entries, and does not campaign. So it helps to
//! elect no log without them (Alagappan et al., FAST 2018). A loss that nobody knows of can break Leader
//! Completeness, and only a member that still has the committed entry can notice that.

use crate::interface::message::{AppendEntries, VoteRefusal};
use crate::interface::output::Output;
use crate::interface::types::{Index, LogId, NoTerm, NodeId};
use crate::raft::Raft;

impl Raft {
    /// Returns how far this member's log may have reached before damage shortened it; `None` if it lacks nothing.
    /// The caller stores the change to `None` with the next [`Output::Persist`].
    #[must_use]
    pub const fn lost_through(&self) -> Option<LogId> {
        self.lost_through
    }

    /// Refuses a candidate whose log may lack an entry that this member has lost.
    pub(crate) fn refusal_for_lost_entries(&self, candidate: LogId) -> Option<VoteRefusal> {
        let lost = self.lost_through.filter(|lost| candidate < *lost)?;
        // The end of the loss may be unknown, and people read this number.
        let index = lost.index.min(candidate.index.next());
        Some(VoteRefusal::LogBehind { last_log_id: LogId { index, ..lost } })
    }

    /// Limits the loss to the leader's commit index, if that is in the leader's own term. No earlier leader has
    /// committed more. This one counts only acknowledgements on the present connection (rule R13), so it commits no
    /// later entry with one that this member gave before the loss.
    pub(crate) fn limit_loss_to(&mut self, leader_commit: Index) {
        let Some(lost) = self.lost_through else { return };
        if self.log.term_at(leader_commit) == Ok(self.term()) {
            self.lost_through = Some(lost.min(LogId { term: self.term(), index: leader_commit }));
        }
    }

    /// Ends the loss once the log on disk is as up-to-date as the lost one.
    pub(crate) fn end_loss_if_caught_up(&mut self) {
        let Some(lost) = self.lost_through else { return };
        let index = self.durable_index();
        if self.log.term_at(index).is_ok_and(|term| LogId { term, index } >= lost) {
            self.end_loss();
        }
    }

    /// Lets this member vote and campaign with the log that it has.
    pub(crate) fn end_loss(&mut self) {
        if self.lost_through.take().is_some() {
            // In an idle cluster, no other write would record it.
            self.pending_writes.record_hard_state_change();
        }
    }

    /// Returns the index of a committed entry that the leader, by this message, does not have.
    pub(crate) fn find_contradiction(&self, append: &AppendEntries) -> Option<Index> {
        let prev = append.prev_log_id;
        let entries = append.entries.iter().zip(prev.index.0 + 1..=self.commit_index.0);
        let ids = entries.map(|(entry, index)| LogId { term: entry.term, index: Index(index) });
        core::iter::once(prev).chain(ids).find_map(|id| self.contradicted_by(id))
    }

    /// Returns the index of a committed entry that cannot be in the same log as the entry `theirs`. Terms never
    /// fall within a log, which also decides some entries that this member does not have.
    pub(crate) fn contradicted_by(&self, theirs: LogId) -> Option<Index> {
        let index = theirs.index.min(self.commit_index);
        let is_contradiction = match self.log.term_at(index) {
            Ok(term) if index < theirs.index => theirs.term < term,
            Ok(term) => theirs.term != term,
            Err(NoTerm::Compacted) => theirs.term > self.log.start().term,
            Err(NoTerm::Missing) => unreachable!("only what is in the log is committed"),
        };
        is_contradiction.then_some(index)
    }

    pub(crate) fn report_contradiction(&mut self, leader: NodeId, at: Index) {
        self.quarantined.insert(leader);
        self.outputs.push(Output::Contradicted { at });
    }
}
