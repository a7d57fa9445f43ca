//! The core's view of the Raft log, which contains metadata but no payloads.
//!
//! The core must know the term of every entry, but a log can have millions of entries. Terms change
//! rarely, so only the first index of each term is stored. Sizes and kinds are stored only for the
//! *tail*: the most recent entries, whose payloads the caller keeps in memory.
//!
//! ```text
//! index   1  2  3 | 4  5  6  7  8  9
//! term    1  1  1 | 1  2  2  2  5  5
//!       compacted |          '-----'  tail
//!
//! start = 3@1    term_starts = [(4, 1), (5, 2), (8, 5)]    last = 9    sizes = those of 7, 8, 9
//! ```

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::interface::types::{EntryKind, EntryMeta, Index, LogId, NoTerm, Term};

/// The index and term of every log entry, and the size and kind of the entries in memory.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct LogMetadata {
    /// Last compacted entry. The log begins after this entry.
    start: LogId,
    /// The first index of each term, as `(first index, term)` in ascending order. Looking up a term
    /// is a binary search, so its cost is logarithmic in the number of elections.
    term_starts: Vec<(Index, Term)>,
    last: Index,
    /// Sizes of the entries in memory, in bytes. The last element belongs to the entry at `last`.
    sizes: VecDeque<u32>,
    /// The no-op and configuration entries in memory. All other entries in memory are commands.
    non_commands: BTreeMap<Index, EntryKind>,
    /// The sum of `sizes`.
    bytes: u64,
}

/// Result of comparing the entries of an `AppendEntries` with the follower's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryComparison {
    /// Number of entries at the start of the message that the log already contains.
    pub(crate) known: usize,
    /// `true` if the log has an entry with a different term at the first new index. That entry and
    /// all later entries must be removed (paper, figure 2, `AppendEntries` step 3).
    pub(crate) conflict: bool,
}

impl LogMetadata {
    pub(crate) fn restore(start: LogId, last: Index, term_starts: Vec<(Index, Term)>) -> Self {
        let mut log = Self { term_starts, last, ..Self::default() };
        log.compact(start);
        log
    }

    pub(crate) const fn start(&self) -> LogId {
        self.start
    }

    pub(crate) const fn last_index(&self) -> Index {
        self.last
    }

    pub(crate) fn last_log_id(&self) -> LogId {
        let term = self.term_starts.last().map_or(self.start.term, |(_, term)| *term);
        LogId { term, index: self.last }
    }

    /// Returns the index of the first log entry whose payload the caller must keep in memory.
    pub(crate) fn tail_start(&self) -> Index {
        Index(self.last.0 + 1 - self.sizes.len() as u64)
    }

    /// Returns the term of the entry at `index`. Index 0 has term 0.
    pub(crate) fn term_at(&self, index: Index) -> Result<Term, NoTerm> {
        if index < self.start.index {
            return Err(NoTerm::Compacted);
        }
        if index > self.last {
            return Err(NoTerm::Missing);
        }
        let begun = self.term_starts.partition_point(|(first, _)| *first <= index);
        let newest = begun.checked_sub(1).and_then(|at| self.term_starts.get(at));
        Ok(newest.map_or(self.start.term, |(_, term)| *term))
    }

    /// Returns as many entries from `first` on as fit into `bytes_max`, and their total size.
    ///
    /// If the entry at `first` is in memory, it is returned even if it exceeds the limit. If it is
    /// not in memory, the result is empty.
    pub(crate) fn entries(&self, first: Index, bytes_max: u64) -> (Vec<EntryMeta>, u64) {
        let tail_start = self.tail_start();
        if first < tail_start || first > self.last {
            return (Vec::new(), 0);
        }

        // The offset is less than `sizes.len()`, so it fits into a `usize`.
        let begin = (first.0 - tail_start.0) as usize;
        let (mut count, mut bytes) = (0, 0);
        for size in self.sizes.range(begin..) {
            let size = u64::from(*size);
            if count > 0 && bytes + size > bytes_max {
                break;
            }
            (count, bytes) = (count + 1, bytes + size);
        }

        // Walk the terms and kinds alongside the entries, instead of searching for each entry.
        let mut term = self.term_at(first).unwrap_or_default();
        let begun = self.term_starts.partition_point(|(start, _)| *start <= first);
        let mut later_terms = self.term_starts.iter().skip(begun).peekable();
        let mut non_commands = self.non_commands.range(first..).peekable();
        let mut index = first;
        let mut entries = Vec::with_capacity(count);
        for &size in self.sizes.range(begin..begin + count) {
            if let Some((_, next)) = later_terms.next_if(|(start, _)| *start == index) {
                term = *next;
            }
            let kind = match non_commands.next_if(|(at, _)| **at == index) {
                Some((_, kind)) => kind.clone(),
                None => EntryKind::Command,
            };
            entries.push(EntryMeta { term, size, kind });
            index = index.next();
        }
        (entries, bytes)
    }

    pub(crate) fn append(&mut self, entry: EntryMeta) -> Index {
        let last_term = self.last_log_id().term;
        assert!(
            entry.term >= last_term,
            "term {} must not follow term {last_term} in the log",
            entry.term
        );
        self.last = self.last.next();
        if entry.term > last_term || self.term_starts.is_empty() {
            self.term_starts.push((self.last, entry.term));
        }
        self.sizes.push_back(entry.size);
        self.bytes += u64::from(entry.size);
        if entry.kind != EntryKind::Command {
            self.non_commands.insert(self.last, entry.kind);
        }
        self.last
    }

    /// Removes the log entry at `from` and all later entries.
    pub(crate) fn truncate_from(&mut self, from: Index) {
        while self.last >= from && self.last > Index(0) {
            if let Some(size) = self.sizes.pop_back() {
                self.bytes -= u64::from(size);
                self.last = self.last.previous();
            } else {
                self.last = from.previous();
            }
        }
        self.non_commands.split_off(&from);
        let kept = self.term_starts.partition_point(|(first, _)| *first < from);
        self.term_starts.truncate(kept);
    }

    /// Removes the entry `through` and all earlier entries, because a snapshot covers them. The
    /// term of `through` remains available.
    pub(crate) fn compact(&mut self, through: LogId) {
        let compacted = self.term_starts.partition_point(|(first, _)| *first <= through.index);
        let newest = self.term_starts.drain(..compacted).next_back();
        let next = through.index.next();
        // If the last removed term continues after `through`, it now starts at `next`.
        if let Some((_, term)) = newest
            && next <= self.last
            && self.term_starts.first().is_none_or(|(first, _)| *first > next)
        {
            self.term_starts.insert(0, (next, term));
        }
        while self.tail_start() <= through.index && !self.sizes.is_empty() {
            self.pop_front();
        }
        self.start = through;
    }

    /// Removes all log entries, because a snapshot replaced them. The log continues after `at`.
    pub(crate) fn reset(&mut self, at: LogId) {
        *self = Self::restore(at, at.index, Vec::new());
    }

    /// Evicts the oldest entries from memory until the rest fits into `bytes_max`. Entries above
    /// `limit` are never evicted. Evicted entries remain on disk.
    pub(crate) fn evict_oldest_entries(&mut self, limit: Index, bytes_max: u64) {
        while self.bytes > bytes_max && self.tail_start() <= limit && !self.sizes.is_empty() {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        let first = self.tail_start();
        if self.non_commands.first_key_value().is_some_and(|(at, _)| *at == first) {
            self.non_commands.pop_first();
        }
        if let Some(size) = self.sizes.pop_front() {
            self.bytes -= u64::from(size);
        }
    }

    /// Compares received `entries` with this log's entries after `prev`, and finds the first entry
    /// that is new or conflicts.
    pub(crate) fn compare_entries(&self, prev: Index, entries: &[EntryMeta]) -> EntryComparison {
        let mut index = prev;
        for (known, entry) in entries.iter().enumerate() {
            index = index.next();
            match self.term_at(index) {
                Ok(term) if term == entry.term => {}
                Ok(_) => return EntryComparison { known, conflict: true },
                Err(_) => return EntryComparison { known, conflict: false },
            }
        }
        EntryComparison { known: entries.len(), conflict: false }
    }

    /// Returns the last entry at or below `id.index` whose term is at most `id.term`, or `0@0` if
    /// that entry was compacted.
    ///
    /// This lets a leader skip whole terms when it searches for the point where two logs agree
    /// (paper, end of section 5.3). If another log contains `id`, none of its earlier entries has a
    /// higher term than `id`. The entries of this log between the result and `id.index` do have
    /// higher terms, so they cannot match.
    ///
    /// A follower uses this function to compute the hint in a rejection, and the leader applies it
    /// again to that hint. For example, if the follower's terms are `1 1 3 3 3` and the leader
    /// sends `prev_log_id = 5@2`, the hint is `2@1`.
    pub(crate) fn last_at_or_below(&self, id: LogId) -> LogId {
        let mut index = id.index.min(self.last);
        for &(first, term) in self.term_starts.iter().rev() {
            if first > index {
                continue;
            }
            if term <= id.term {
                return LogId { term, index };
            }
            index = first.previous();
        }
        let at_start = self.start.index <= index && self.start.term <= id.term;
        if at_start { self.start } else { LogId::default() }
    }

    /// Returns `true` if a candidate whose log ends at `candidate` is at least as up to date as
    /// this log.
    ///
    /// "The voter denies its vote if its own log is more up-to-date than that of the candidate"
    /// (paper, section 5.4.1). The log whose last entry has the later term is more up to date. If
    /// the terms are equal, the longer log is. [`LogId`] is ordered in exactly this way.
    pub(crate) fn is_up_to_date(&self, candidate: LogId) -> bool {
        candidate >= self.last_log_id()
    }

    /// Returns the kinds of the no-op and configuration entries, so that [`crate::Raft::rename`]
    /// can replace their member IDs.
    #[cfg(feature = "model-check")]
    pub(crate) fn non_commands_mut(&mut self) -> impl Iterator<Item = &mut EntryKind> {
        self.non_commands.values_mut()
    }

    /// Returns `true` if `term_starts` is in ascending order and within the log, and an empty tail
    /// has zero bytes.
    pub(crate) fn is_consistent(&self) -> bool {
        let starts = &self.term_starts;
        let rising = starts.windows(2).all(|w| matches!(w, [a, b] if a.0 < b.0 && a.1 < b.1));
        let within = starts.last().is_none_or(|(first, _)| *first <= self.last)
            && starts.first().is_none_or(|(first, _)| *first > self.start.index)
            && self.start.index <= self.last;
        rising && within && (self.bytes == 0 || !self.sizes.is_empty())
    }
}
