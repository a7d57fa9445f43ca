//! Merges all `Persist` outputs that the Raft core emits in one step into a single log write.
//!
//! The write is built from the state of the log at the end of the step, so entries that are
//! appended and truncated within one step never reach the disk. For example, a follower whose log
//! on disk ends at index 10 handles messages from two successive leaders:
//!
//! ```text
//! Persist 7:     append 11..=12
//! Persist 8:     new term, truncate from 9, append 9..=10
//! merged write:  new term, truncate from 9, append 9..=10   (write ID 8)
//! ```

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, Persist, WriteId};
use raftwright_log::Write;

/// The accumulated `Persist` outputs of the current step.
#[derive(Debug, Default)]
pub(crate) struct MergedPersist {
    write_id: Option<WriteId>,
    hard_state: Option<HardState>,
    /// If set, the whole log is discarded and restarts after this entry, because a snapshot was
    /// installed.
    reset: Option<LogId>,
    /// Lowest index that was written or truncated in this step.
    first: Option<Index>,
}

impl MergedPersist {
    /// Adds one `Persist` output of the Raft core to the merged write.
    pub(crate) fn add(&mut self, persist: Persist) {
        self.write_id = self.write_id.max(Some(persist.write_id));
        self.hard_state = persist.hard_state.or(self.hard_state);
        if persist.reset.is_some() {
            // A reset discards the whole log, including the entries of this step so far.
            self.reset = persist.reset;
            self.first = None;
        }
        let wrote = (persist.first <= persist.last).then_some(persist.first);
        for index in [wrote, persist.truncate_from].into_iter().flatten() {
            self.first = Some(self.first.map_or(index, |first| first.min(index)));
        }
    }

    /// Returns the merged write, or `None` if there is nothing to persist.
    ///
    /// - `last` is the current last index of the log.
    /// - `handed` is the highest index submitted to the disk so far. This call updates it.
    /// - `slice` returns the encoded entries of an inclusive index range.
    pub(crate) fn take(
        &mut self,
        last: Index,
        handed: &mut Index,
        commit_hint: Index,
        slice: impl FnOnce(Index, Index) -> Vec<Bytes>,
    ) -> Option<(WriteId, Write)> {
        let Self { write_id, hard_state, reset, first } = std::mem::take(self);
        let write_id = write_id?;
        let start = first.unwrap_or_else(|| last.next());
        let entries = if start <= last { slice(start, last) } else { Vec::new() };
        assert_eq!(entries.is_empty(), start > last, "a write must have the bytes of its entries");
        // The disk needs a truncation only if an earlier write stored an entry at `first`.
        let truncate_from = first.filter(|first| reset.is_none() && *first <= *handed);
        if first.is_some() {
            *handed = last;
        }
        let write = Write {
            hard_state,
            reset,
            truncate_from,
            first: start,
            count: (last.0 + 1).saturating_sub(start.0),
            entries,
            // The hint is a lower bound of the commit index, and never exceeds the last entry of
            // this write (rule R10 in `docs/learn/paper-to-code.md`).
            commit_hint: commit_hint.min(last),
            ..Write::default()
        };
        Some((write_id, write))
    }
}
