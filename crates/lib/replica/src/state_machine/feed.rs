//! The commands that this member has applied most recently, for the application's subscribers.
//!
//! The log cannot serve as this list. It also contains retries and denied commands, which were not
//! applied, and it contains no responses.
//!
//! Commands go missing when old ones are evicted, and when a snapshot takes the place of entries. Each
//! record therefore names the command before it. For example, a subscriber that has seen index 10 asks
//! for more, and the next record is 17 with the predecessor 14. The subscriber has missed the commands
//! through 14. If the predecessor were 10, then entries 11 to 16 would not have been commands.

mod file;

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use raftwright_core::Index;

use super::Entry;

pub use file::FeedFile;

/// Approximate memory use of a record apart from its command and response, in bytes.
const RECORD_BYTES: usize = 160;

/// The commands and responses share allocations of this many bytes.
const CHUNK_BYTES: usize = 64 * 1024;

/// Maximum number of records that a subscriber takes at once, while `apply` waits for the lock.
const BATCH_MAX: usize = 256;

/// An applied command and its response, both encoded.
#[derive(Clone, Debug)]
pub struct AppliedCommand {
    /// Index of the command that was applied before this one, or 0.
    previous: Index,
    /// The command with its position and time.
    pub entry: Entry,
    /// The response.
    pub response: Bytes,
}

/// Commands are missing from a feed, because this member no longer has them or has never applied them.
/// The feed continues after them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this member does not have the commands after index {after} through index {through}")]
#[non_exhaustive]
pub struct Gap {
    /// The index up to which the feed is complete.
    pub after: Index,
    /// The index of the last missing command.
    pub through: Index,
}

/// The most recently applied commands, in log order.
#[derive(Debug, Default)]
pub(super) struct RecentCommands {
    records: VecDeque<AppliedCommand>,
    /// The unused part of the newest allocation.
    spare: BytesMut,
    bytes: usize,
    /// Zero keeps nothing. Otherwise the newest record is kept even if it is larger.
    pub(super) bytes_max: usize,
    /// Index of the last command that the state includes.
    last: Index,
    /// The last command according to the state with which this buffer was loaded from its file. That can
    /// be later than `last`, because a snapshot counts the entry that set the cluster's format as a
    /// command. No real command lies between the two.
    loaded_at: Index,
}

impl Gap {
    #[doc(hidden)]
    #[must_use]
    pub const fn new(after: Index, through: Index) -> Self {
        Self { after, through }
    }
}

impl AppliedCommand {
    const fn bytes(&self) -> usize {
        RECORD_BYTES + self.entry.command.len() + self.response.len()
    }
}

impl RecentCommands {
    /// Adds the command that was applied after the one at `previous`.
    pub(super) fn push(&mut self, previous: Index, entry: &Entry, response: &Bytes) {
        // A job may still be applying old entries to a state that a snapshot has replaced.
        if entry.id.index <= self.last {
            return;
        }
        let previous = if previous == self.loaded_at { previous.min(self.last) } else { previous };
        self.last = entry.id.index;
        if self.bytes_max == 0 {
            return;
        }
        // A small command would otherwise keep the whole buffer alive in which it has arrived.
        let entry = entry.with(self.keep(&entry.command));
        let record = AppliedCommand { previous, entry, response: self.keep(response) };
        self.bytes += record.bytes();
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.records.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
        self.records.push_back(record);
    }

    fn keep(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.len() > CHUNK_BYTES / 8 {
            return Bytes::copy_from_slice(bytes);
        }
        if self.spare.capacity() < bytes.len() {
            self.spare = BytesMut::with_capacity(CHUNK_BYTES);
        }
        self.spare.extend_from_slice(bytes);
        self.spare.split().freeze()
    }

    pub(super) fn clear(&mut self) {
        (self.records, self.bytes) = Default::default();
    }

    /// Records that the state includes the command at `last`, which may have come with a snapshot.
    pub(super) fn skip_to(&mut self, last: Index) {
        if last > self.loaded_at {
            self.last = self.last.max(last);
        }
    }

    /// Returns the next commands after the index `after`, without a gap between them.
    pub(super) fn after(&self, mut after: Index) -> Result<Vec<AppliedCommand>, Gap> {
        let start = self.records.partition_point(|record| record.entry.id.index <= after);
        let through = self.records.get(start).map_or(self.last, |record| record.previous);
        if through > after {
            return Err(Gap { after, through });
        }
        let mut batch = Vec::new();
        for record in self.records.range(start..).take(BATCH_MAX) {
            if record.previous > after {
                break;
            }
            after = record.entry.id.index;
            batch.push(record.clone());
        }
        Ok(batch)
    }
}

#[cfg(test)]
mod tests {
    use raftwright_core::LogId;

    use super::*;

    fn recent(records_max: usize, commands: &[(u64, u64)]) -> RecentCommands {
        let mut recent =
            RecentCommands { bytes_max: records_max * RECORD_BYTES, ..RecentCommands::default() };
        for &(previous, index) in commands {
            let entry = Entry::new(LogId::new(index, 1), Bytes::new());
            recent.push(Index(previous), &entry, &Bytes::new());
        }
        recent
    }

    /// Returns the indexes of the next commands, or the end of the gap.
    fn after(recent: &RecentCommands, index: u64) -> Result<Vec<u64>, u64> {
        match recent.after(Index(index)) {
            Ok(batch) => Ok(batch.iter().map(|record| record.entry.id.index.0).collect()),
            Err(gap) => Err(gap.through.0),
        }
    }

    #[test]
    fn an_evicted_command_is_a_gap_and_another_kind_of_entry_is_not() {
        let recent = recent(2, &[(0, 3), (3, 7), (7, 9)]);
        assert_eq!(after(&recent, 2), Err(3));
        assert_eq!(after(&recent, 3), Ok(vec![7, 9]));
        assert_eq!(after(&recent, 8), Ok(vec![9]));
        assert_eq!(after(&recent, 20), Ok(vec![]));
    }

    #[test]
    fn the_commands_in_a_snapshot_are_a_gap() {
        let mut recent = recent(9, &[(0, 3), (14, 17), (3, 4)]);
        assert_eq!(after(&recent, 0), Ok(vec![3]));
        assert_eq!(after(&recent, 3), Err(14));
        recent.skip_to(Index(25));
        assert_eq!(after(&recent, 14), Ok(vec![17]));
        assert_eq!(after(&recent, 17), Err(25));
    }
}
