//! Tracks which of the core's disk writes are durable.
//!
//! Disk writes are asynchronous: the core emits a `Persist` with a write ID, and the caller later
//! confirms that ID. Every message that depends on a write is held back in the core until then. The
//! caller therefore cannot send a vote or an acknowledgment too early.
//!
//! Writes are confirmed by ID instead of by log index, because entries can be replaced while a
//! write is in progress (rule R7). For example:
//!
//! 1. Write 1 contains the entries 5 to 7.
//! 2. A new leader replaces entries 6 and 7. Write 2 contains the replacements.
//! 3. Write 1 completes. The disk has an entry at index 7, but not the one that is now in the log,
//!    so the durable index advances only to 5.
//! 4. Write 2 completes, and the durable index advances to 7.

use alloc::collections::VecDeque;

use crate::interface::output::Persist;
use crate::interface::types::{HardState, Index, LogId, Term, Time, WriteId};

/// The disk writes in progress, and the changes of the current step that still need a write.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct PendingWrites {
    /// ID of the last write that was issued to the caller.
    issued: WriteId,
    /// ID of the last write that the caller confirmed as durable.
    durable: WriteId,
    pending: VecDeque<PendingWrite>,
    durable_index: Index,
    durable_term: Term,
    /// ID of the write that contains the current term and vote.
    hard_state: WriteId,
    /// Index of the last log entry that the issued writes leave on disk.
    issued_index: Index,
    /// `true` if the term or vote changed since the last write was issued.
    hard_state_changed: bool,
    /// Lowest log index that changed since the last write was issued.
    written_from: Option<Index>,
    /// Set if a snapshot replaced the log since the last write was issued. The log restarts after
    /// this entry.
    reset: Option<LogId>,
}

/// A write that was issued and is not durable yet.
#[derive(Clone, Copy, Debug, Hash)]
struct PendingWrite {
    write_id: WriteId,
    /// The durable index once this write completes. A later truncation lowers it.
    last_index: Index,
    term: Term,
    /// Time at which the write was issued.
    since: Time,
    /// Time at which the entries of this write were committed. Only a leader records this.
    committed_at: Option<Time>,
}

impl PendingWrites {
    pub(crate) fn restore(term: Term, last: Index) -> Self {
        Self { durable_index: last, durable_term: term, issued_index: last, ..Self::default() }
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

    /// Returns the ID of the write that covers all changes so far, including those of the current
    /// step, for which the write may not have been issued yet.
    pub(crate) const fn newest_write_id(&self) -> WriteId {
        if self.has_changed() { self.next() } else { self.issued }
    }

    /// Returns the ID of the write that contains the current term and vote. When that write is
    /// durable, all earlier writes are too.
    pub(crate) const fn hard_state(&self) -> WriteId {
        self.hard_state
    }

    pub(crate) fn is_durable(&self, write_id: WriteId) -> bool {
        write_id <= self.durable
    }

    /// Returns the time at which the oldest unfinished write was issued.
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

    /// Returns the longest time that the entries of any unfinished write took to commit, in
    /// milliseconds. For entries that are not committed yet, the time until `now` counts.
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

    /// Records that the log entries at and above `from` were removed. Writes in progress contain
    /// the old entries, so completing them must not advance the durable index to `from` (rule R7).
    pub(crate) fn record_truncation(&mut self, from: Index) {
        let kept = from.previous();
        for operation in &mut self.pending {
            operation.last_index = operation.last_index.min(kept);
        }
        self.durable_index = self.durable_index.min(kept);
        self.record_appended_entries(from);
    }

    /// Records that a snapshot replaced the log, which restarts after `at`. No entry counts as
    /// durable until this reset is durable (rules R7 and R9).
    pub(crate) fn record_log_reset(&mut self, at: LogId) {
        for operation in &mut self.pending {
            operation.last_index = Index(0);
        }
        self.durable_index = Index(0);
        self.issued_index = at.index;
        self.written_from = None;
        self.reset = Some(at);
    }

    const fn has_changed(&self) -> bool {
        self.hard_state_changed || self.written_from.is_some() || self.reset.is_some()
    }

    /// Issues one write for all changes that this step made to the term, the vote and the log.
    /// Returns `None` if nothing changed. `last` is the index of the last log entry.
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
            truncate_from: (first <= self.issued_index).then_some(first),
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
        self.issued_index = last;
        self.hard_state_changed = false;
        self.written_from = None;
        Some(persist)
    }

    /// Records that every disk write up to `write_id` is durable.
    pub(crate) fn confirm_writes(&mut self, write_id: WriteId) {
        assert!(
            write_id <= self.issued,
            "write {write_id} was reported as durable but was never issued"
        );
        while let Some(operation) = self.pending.pop_front_if(|write| write.write_id <= write_id) {
            self.durable = operation.write_id;
            self.durable_index = self.durable_index.max(operation.last_index);
            self.durable_term = self.durable_term.max(operation.term);
        }
    }

    /// Renumbers the writes so that the last durable one has ID zero, and clears their times, for
    /// [`crate::Raft::normalize`]. Returns the number that was subtracted from each ID.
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
