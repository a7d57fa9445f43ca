//! Merges everything that the core wants to persist in one step into a single write, built from the
//! final state.

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, Persist, WriteId};
use raftwright_log::Write;

/// Merges the Raft core's `Persist` outputs of one step into a single write to the log.
#[derive(Debug, Default)]
pub(super) struct MergedPersist {
    write_id: Option<WriteId>,
    hard_state: Option<HardState>,
    reset: Option<LogId>,
    /// Lowest index that was written or truncated.
    first: Option<Index>,
}

impl MergedPersist {
    /// Adds one `Persist` output of the Raft core to the merged write.
    pub(super) fn add(&mut self, persist: Persist) {
        self.write_id = self.write_id.max(Some(persist.write_id));
        self.hard_state = persist.hard_state.or(self.hard_state);
        if persist.reset.is_some() {
            // A reset drops the whole log, including what this step has written so far.
            self.reset = persist.reset;
            self.first = None;
        }
        let wrote = (persist.first <= persist.last).then_some(persist.first);
        for index in [wrote, persist.truncate_from].into_iter().flatten() {
            self.first = Some(self.first.map_or(index, |first| first.min(index)));
        }
    }

    /// Returns the merged write, or `None` if nothing durable changed. `last` is the current last
    /// index of the log. `handed` is the highest index handed to the log before, and is updated.
    pub(super) fn take(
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
        // The disk has something to truncate only if an earlier write gave it an entry at `first`.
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
            // The hint is a lower bound, and never beyond the entries of this write (rule R10).
            commit_hint: commit_hint.min(last),
            ..Write::default()
        };
        Some((write_id, write))
    }
}
