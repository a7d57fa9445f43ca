//! Durable operations under way. Everything that must wait for the disk checks the write ids here, so
//! that no caller can proceed too early.
//!
//! Unlike an index, a write id stays correct after a truncation: an operation that wrote entries
//! which were replaced since only proves that the entries below them are durable (rule R7).

use alloc::collections::VecDeque;

use crate::interface::output::Persist;
use crate::interface::types::{HardState, Index, LogId, Term, Time, WriteId};

/// Numbers of the disk writes that the core requested, and of those that are durable.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct PendingWrites {
    issued: WriteId,
    durable: WriteId,
    pending: VecDeque<PendingWrite>,
    durable_index: Index,
    durable_term: Term,
    /// Write id of the operation that carries the hard state in force.
    hard_state: WriteId,
    /// Index of the last entry that was handed over and not truncated since.
    handed_over: Index,
    hard_state_changed: bool,
    written_from: Option<Index>,
    /// Entry after which the log begins anew, if a snapshot was just installed.
    reset: Option<LogId>,
}

#[derive(Clone, Copy, Debug, Hash)]
struct PendingWrite {
    write_id: WriteId,
    last_index: Index,
    term: Term,
    since: Time,
    /// Time at which a quorum had its entries, if this member leads.
    committed_at: Option<Time>,
}

impl PendingWrites {
    pub(crate) fn restore(term: Term, last: Index) -> Self {
        Self { durable_index: last, durable_term: term, handed_over: last, ..Self::default() }
    }

    pub(crate) const fn durable_index(&self) -> Index {
        self.durable_index
    }

    pub(crate) const fn durable_term(&self) -> Term {
        self.durable_term
    }

    pub(crate) const fn last_issued_write_id(&self) -> WriteId {
        self.issued
    }

    /// Returns the write id of the disk write that covers everything up to and including the changes
    /// of this step.
    pub(crate) const fn newest_write_id(&self) -> WriteId {
        if self.has_changed() { self.next() } else { self.issued }
    }

    /// Returns the write id of the disk write that covers the current term and vote, and so
    /// everything written before it.
    pub(crate) const fn hard_state(&self) -> WriteId {
        self.hard_state
    }

    pub(crate) fn is_durable(&self, write_id: WriteId) -> bool {
        write_id <= self.durable
    }

    /// Returns the time when the oldest disk write that is not yet durable was requested.
    pub(crate) fn oldest_write_time(&self) -> Option<Time> {
        self.pending.front().map(|operation| operation.since)
    }

    /// Records that the entries up to `index` are committed.
    pub(crate) fn record_commit(&mut self, index: Index, now: Time) {
        let known = self.pending.partition_point(|write| write.committed_at.is_some());
        for write in self.pending.range_mut(known..).take_while(|write| write.last_index <= index) {
            write.committed_at = Some(now);
        }
    }

    /// Returns the most milliseconds for which an unfinished write has waited for its commit, or still waits.
    pub(crate) fn longest_wait_for_commit(&self, now: Time) -> u64 {
        let waits =
            self.pending.iter().map(|write| write.committed_at.unwrap_or(now) - write.since);
        waits.max().unwrap_or(0)
    }

    pub(crate) const fn record_hard_state_change(&mut self) {
        self.hard_state_changed = true;
        self.hard_state = self.next();
    }

    /// Records that log entries from `first` on were appended and must be written to disk.
    pub(crate) fn record_appended_entries(&mut self, first: Index) {
        self.written_from = Some(self.written_from.map_or(first, |from| from.min(first)));
    }

    /// Records that log entries at and above `from` are replaced. No disk write under way can prove
    /// them durable (rule R7).
    pub(crate) fn record_truncation(&mut self, from: Index) {
        let kept = from.previous();
        for operation in &mut self.pending {
            operation.last_index = operation.last_index.min(kept);
        }
        self.durable_index = self.durable_index.min(kept);
        self.record_appended_entries(from);
    }

    /// Records that a snapshot replaced the log up to `at`, and the log begins anew after it. Until
    /// that is durable, nothing is (rules R7 and R9).
    pub(crate) fn record_log_reset(&mut self, at: LogId) {
        for operation in &mut self.pending {
            operation.last_index = Index(0);
        }
        self.durable_index = Index(0);
        self.handed_over = at.index;
        self.written_from = None;
        self.reset = Some(at);
    }

    const fn has_changed(&self) -> bool {
        self.hard_state_changed || self.written_from.is_some() || self.reset.is_some()
    }

    /// Returns the disk write that a step requires, if the step changed term, vote or log.
    pub(crate) fn issue_write(
        &mut self,
        state: HardState,
        last: Index,
        now: Time,
    ) -> Option<Persist> {
        if !self.has_changed() {
            return None;
        }
        self.issued = self.next();
        let first = self.written_from.unwrap_or_else(|| last.next());
        let persist = Persist {
            write_id: self.issued,
            hard_state: self.hard_state_changed.then_some(state),
            reset: self.reset.take(),
            truncate_from: (first <= self.handed_over).then_some(first),
            first,
            last,
        };
        let term = state.term;
        self.pending.push_back(PendingWrite {
            write_id: self.issued,
            last_index: last,
            term,
            since: now,
            committed_at: None,
        });
        self.handed_over = last;
        self.hard_state_changed = false;
        self.written_from = None;
        Some(persist)
    }

    /// Records that every disk write up to `write_id` is durable.
    pub(crate) fn confirm_writes(&mut self, write_id: WriteId) {
        assert!(write_id <= self.issued, "{write_id} was never issued");
        while let Some(operation) = self.pending.pop_front_if(|it| it.write_id <= write_id) {
            self.durable = operation.write_id;
            self.durable_index = self.durable_index.max(operation.last_index);
            self.durable_term = self.durable_term.max(operation.term);
        }
    }

    /// Renumbers the write ids of disk writes so that the last durable one is zero, and clears the
    /// times of writes, for [`crate::Raft::normalize`]. Returns the number that was subtracted.
    #[cfg(feature = "model-check")]
    pub(crate) fn renumber_from_zero(&mut self) -> WriteId {
        let durable = self.durable;
        self.issued = self.issued.counted_from(durable);
        self.hard_state = self.hard_state.counted_from(durable);
        self.durable = WriteId(0);
        for operation in &mut self.pending {
            operation.write_id = operation.write_id.counted_from(durable);
            operation.since = Time(0);
            operation.committed_at = None;
        }
        durable
    }

    const fn next(&self) -> WriteId {
        WriteId(self.issued.0 + 1)
    }
}
