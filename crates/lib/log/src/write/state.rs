//! The state that is derived from the log: its first and last entry, the terms of its entries, the
//! current term and vote, the commit hint, and the peer table. Recovery rebuilds this state block
//! by block. The writer keeps it up to date, because every new segment header stores it.

use raftwright_core::{HardState, Index, LogId, Term};

use crate::format::segment::PeerBoot;

/// The state of the log after a block was replayed or written.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogState {
    /// The first index of each term, in ascending order.
    runs: Vec<(Index, Term)>,
    /// The entry just before the first entry of the log.
    start: LogId,
    /// Index of the last entry.
    last: Index,
    pub(crate) hard_state: HardState,
    /// Lower bound of the commit index.
    pub(crate) commit_hint: Index,
    pub(crate) peers: Vec<PeerBoot>,
    /// See [`crate::RecoveredLog::last_lost_id`].
    pub(crate) last_lost_id: Option<LogId>,
}

impl LogState {
    pub(crate) fn last(&self) -> LogId {
        let term = self.runs.last().map_or(Term(0), |(_, term)| *term);
        LogId { term, index: self.last }
    }

    /// Returns the entry just before the first entry of the log.
    pub(crate) fn start(&self) -> LogId {
        self.start
    }

    /// Returns the term of the entry `index`, or `None` unless that entry is in the log or is
    /// `start`.
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        if index < self.start.index || index > self.last {
            return None;
        }
        let at = self.runs.partition_point(|(first, _)| *first <= index);
        Some(self.runs[..at].last().map_or(Term(0), |(_, term)| *term))
    }

    /// Empties the log, which then continues after the committed entry `at`.
    pub(crate) fn reset(&mut self, at: LogId) {
        self.runs.clear();
        if at.index > Index(0) {
            self.runs.push((at.index, at.term));
        }
        (self.start, self.last, self.commit_hint) = (at, at.index, at.index);
    }

    /// Forgets all entries up to `start`, which must be a committed entry of the log.
    pub(crate) fn compact(&mut self, start: LogId) {
        let below = self.runs.iter().take_while(|(first, _)| *first <= start.index).count();
        self.runs.splice(..below, [(start.index, start.term)]);
        self.start = start;
        self.observe_commit(start.index);
    }

    pub(crate) fn runs(&self) -> &[(Index, Term)] {
        &self.runs
    }

    /// Adds the index and term of an appended entry to the log's state.
    pub(crate) fn push_entry(&mut self, index: Index, term: Term) {
        if self.runs.last().is_none_or(|(_, last)| *last != term) {
            self.runs.push((index, term));
        }
        self.last = index;
    }

    /// Skips an unreadable part of the log, so that `last` becomes the last entry.
    pub(crate) fn skip_to(&mut self, last: LogId) {
        self.truncate_from(last.index.next());
        if self.last() != last && last.index > Index(0) {
            self.truncate_from(last.index);
            self.push_entry(last.index, last.term);
        }
    }

    /// Removes all entries with an index of `from` or higher.
    pub(crate) fn truncate_from(&mut self, from: Index) {
        self.last = self.last.min(from.previous());
        while self.runs.last().is_some_and(|(first, _)| *first >= from) {
            self.runs.pop();
        }
    }

    /// Raises the commit hint to `hint`, but not beyond the last entry. The commit hint is only a
    /// lower bound of the commit index.
    pub(crate) fn observe_commit(&mut self, hint: Index) {
        self.commit_hint = self.commit_hint.max(hint.min(self.last));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipping_to_an_entry_makes_it_the_last() {
        let mut state = LogState::default();
        (1..=3).for_each(|index| state.push_entry(Index(index), Term(1)));
        for last in [LogId::new(7, 2), LogId::new(5, 1), LogId::new(5, 2), LogId::default()] {
            state.skip_to(last);
            assert_eq!(state.last(), last);
        }
        assert_eq!(state.runs(), []);
    }

    #[test]
    fn a_commit_hint_is_clamped_and_never_falls() {
        let mut state = LogState::default();
        state.push_entry(Index(1), Term(1));
        state.observe_commit(Index(9));
        assert_eq!(state.commit_hint, Index(1));
        state.observe_commit(Index(0));
        assert_eq!(state.commit_hint, Index(1));
    }
}
