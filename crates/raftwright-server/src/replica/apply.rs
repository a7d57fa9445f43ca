//! Application of committed entries. Entries that are no longer in memory are read from the log.

use std::collections::VecDeque;

use raftwright_core::{EntryKind, EntryMeta, Index, Time};
use raftwright_log::{Entry, Kind, encoded_len};
use raftwright_protocol::wire::{WireError, decode_membership};

use super::{LogRead, Replica};

/// Progress of applying committed entries: the limit up to which they may be applied, and entries
/// that were read from disk in advance.
#[derive(Debug)]
pub(super) struct ApplyProgress {
    pub(super) bound: Index,
    pub(super) ahead: VecDeque<Entry>,
    /// A committed entry cannot be applied, so none after it may be.
    pub(super) halted: bool,
}

impl ApplyProgress {
    pub(super) const fn new(bound: Index) -> Self {
        Self { bound, ahead: VecDeque::new(), halted: false }
    }

    /// Skips all log entries up to `index`, because an installed snapshot covers them.
    pub(super) fn skip_to(&mut self, index: Index) {
        self.bound = self.bound.max(index);
        self.ahead.clear();
    }
}

impl Replica {
    /// Returns the next committed entries for the state machine, within a budget of bytes.
    pub(super) fn entries_to_apply(&mut self, now: Time) -> Vec<Entry> {
        let (mut budget, bound) = (self.limits.apply_bytes_max, self.apply_bound(now));
        let (mut index, mut entries) = (self.machine.applied(), Vec::new());
        while index < bound && budget > 0 {
            index = index.next();
            let Some(entry) = self.next_to_apply(index, bound) else {
                self.read_ahead(index);
                break;
            };
            budget = budget.saturating_sub(encoded_len(entry.payload.len()) as u64);
            entries.push(entry);
        }
        entries
    }

    /// Returns the next committed entry to apply. Committed entries never change, so a whole run of
    /// them is read at once.
    fn next_to_apply(&mut self, index: Index, bound: Index) -> Option<Entry> {
        let ahead = &mut self.progress.ahead;
        while ahead.front().is_some_and(|entry| entry.index < index) {
            ahead.pop_front();
        }
        if ahead.front().is_none_or(|entry| entry.index > index) {
            ahead.clear();
            ahead.extend(self.buffer.read(index, bound));
        }
        ahead.pop_front()
    }

    /// Requests committed entries from the log on disk before they are applied. They never change,
    /// so they can be read at any time.
    fn read_ahead(&mut self, first: Index) {
        if self.reads.for_machine.is_some() {
            return;
        }
        let request = self.reads.next();
        self.reads.for_machine = Some(request);
        let last = self.progress.bound.min(self.raft.tail_start().previous());
        let bytes_max = self.limits.apply_bytes_max;
        self.ready.log_reads.push(LogRead { request, first, last, bytes_max });
    }
}

/// Returns the metadata of log entries that the Raft core needs.
///
/// # Errors
/// Returns an error if a configuration cannot be decoded.
pub fn entry_metadata(entries: &[Entry]) -> Result<Vec<EntryMeta>, WireError> {
    let meta = |entry: &Entry| {
        let kind = match entry.kind {
            Kind::NOOP => EntryKind::Noop,
            Kind::MEMBERSHIP => EntryKind::Membership(decode_membership(&entry.payload)?.into()),
            _ => EntryKind::Command,
        };
        let size = u32::try_from(encoded_len(entry.payload.len())).unwrap_or(u32::MAX);
        Ok(EntryMeta { term: entry.term, size, kind })
    };
    entries.iter().map(meta).collect()
}
