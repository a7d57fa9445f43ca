//! Metadata of the log: the first index of each term, and the size and kind of each entry in the
//! tail that is still in memory. Never a payload.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::interface::types::{EntryKind, EntryMeta, Index, LogId, NoTerm, Term};

/// Index, term, size and kind of the log's entries, without their payloads, which the core does not
/// need.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct LogMetadata {
    /// Last compacted entry; the log begins after it.
    start: LogId,
    /// First index of each term: `(first index, term)`, both rising. The cost of a term lookup is
    /// logarithmic in the number of elections.
    term_starts: Vec<(Index, Term)>,
    last: Index,
    /// Sizes of the entries in memory; the last one belongs to `last`.
    sizes: VecDeque<u32>,
    /// Entries in memory that are not plain commands.
    non_commands: BTreeMap<Index, EntryKind>,
    bytes: u64,
}

/// Result of comparing the entries of an `AppendEntries` with the follower's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryComparison {
    /// Number of leading entries that the log already has.
    pub(crate) known: usize,
    /// `true` if the log has an entry of another term at the first new index. That entry and all
    /// after it must be removed (paper, figure 2, `AppendEntries` step 3).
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

    /// Returns the index of the first log entry whose payload must still be in memory.
    pub(crate) fn tail_start(&self) -> Index {
        Index(self.last.0 + 1 - self.sizes.len() as u64)
    }

    /// Returns the term of the entry at `index`; zero before the first entry.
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

    /// Returns log entries from `first` on, as many as are in memory and fit into `bytes_max`, and
    /// their total size. Returns at least one entry if `first` is in memory.
    pub(crate) fn entries(&self, first: Index, bytes_max: u64) -> (Vec<EntryMeta>, u64) {
        let begin =
            first.0.checked_sub(self.tail_start().0).and_then(|at| usize::try_from(at).ok());
        let Some(begin) = begin.filter(|begin| *begin < self.sizes.len()) else {
            return (Vec::new(), 0);
        };
        let (mut count, mut bytes) = (0, 0);
        for size in self.sizes.range(begin..) {
            let size = u64::from(*size);
            if count > 0 && bytes + size > bytes_max {
                break;
            }
            (count, bytes) = (count + 1, bytes + size);
        }
        // Terms and kinds are looked up once, not for each entry.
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
            let kind = non_commands.next_if(|(at, _)| **at == index);
            let kind = kind.map_or(EntryKind::Command, |(_, kind)| kind.clone());
            entries.push(EntryMeta { term, size, kind });
            index = index.next();
        }
        (entries, bytes)
    }

    pub(crate) fn append(&mut self, entry: EntryMeta) -> Index {
        let last_term = self.last_log_id().term;
        assert!(entry.term >= last_term, "terms never fall along a log");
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

    /// Removes the log entry at `from` and all after it.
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

    /// Removes the log entry at `through` and all before it, because a snapshot covers them. The
    /// term of `through` remains known.
    pub(crate) fn compact(&mut self, through: LogId) {
        let compacted = self.term_starts.partition_point(|(first, _)| *first <= through.index);
        let newest = self.term_starts.drain(..compacted).next_back();
        let next = through.index.next();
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

    /// Removes the oldest log entries from memory while the entries there take more than
    /// `bytes_max` in total, but none above `limit`. They remain on disk.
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

    /// Compares received `entries` with the follower's entries after `prev`, to find those that are
    /// new and those that conflict.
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

    /// Returns the last entry at or below `id.index` whose term is at most `id.term`, or "before
    /// the log" if that entry is compacted. A follower answers a conflict with it, and the leader
    /// resumes from its own such entry: entries between cannot match, because terms never fall
    /// along a log (paper, end of section 5.3).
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

    /// Returns `true` if the candidate's log is at least as up-to-date as this one: "The voter
    /// denies its vote if its own log is more up-to-date than that of the candidate". The later
    /// last term wins, then the longer log (paper, section 5.4.1).
    pub(crate) fn is_up_to_date(&self, candidate: LogId) -> bool {
        candidate >= self.last_log_id()
    }

    /// Returns the kinds of the log entries that are not plain commands, to replace member ids in
    /// [`crate::Raft::rename`].
    #[cfg(feature = "model-check")]
    pub(crate) fn non_commands_mut(&mut self) -> impl Iterator<Item = &mut EntryKind> {
        self.non_commands.values_mut()
    }

    /// Checks the log's metadata: terms rise and begin within the log, and an empty tail has no
    /// bytes.
    pub(crate) fn is_consistent(&self) -> bool {
        let starts = &self.term_starts;
        let rising = starts.windows(2).all(|w| matches!(w, [a, b] if a.0 < b.0 && a.1 < b.1));
        let within = starts.last().is_none_or(|(first, _)| *first <= self.last)
            && starts.first().is_none_or(|(first, _)| *first > self.start.index)
            && self.start.index <= self.last;
        rising && within && (self.bytes == 0 || !self.sizes.is_empty())
    }
}
