//! A member's disk and its pending writes.

use std::sync::Arc;

use raftwright_core::{EntryKind, EntryMeta, HardState, Index, LogId, Membership, Recovered, Term};

use super::member::EntryWithCreator;

/// The data that survives a crash, which is exactly what has been persisted.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct DurableState {
    pub(super) hard_state: HardState,
    pub(super) log: Vec<EntryWithCreator>,
    /// A lower bound on the commit index. Every write includes it (rule R10 in
    /// `docs/learn/paper-to-code.md`).
    commit_hint: usize,
}

/// A pending write, with the entries as they were when it was issued.
#[derive(Clone, Debug, Hash)]
pub(super) struct UnfinishedWrite {
    pub(super) hard_state: Option<HardState>,
    pub(super) truncate_from: Option<usize>,
    pub(super) first: usize,
    pub(super) entries: Vec<EntryWithCreator>,
    pub(super) commit_hint: usize,
}

impl DurableState {
    /// Applies a completed write to the disk.
    pub(super) fn apply_write(&mut self, write: UnfinishedWrite) -> Result<(), String> {
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        if let Some(from) = write.truncate_from {
            self.log.truncate(from - 1);
        }
        if !write.entries.is_empty() {
            if write.first > self.log.len() + 1 {
                return Err("a log with a gap is written".to_owned());
            }
            self.log.truncate(write.first - 1);
            self.log.extend(write.entries);
        }
        self.commit_hint = write.commit_hint.min(self.log.len());
        Ok(())
    }

    /// Reads log entries from the disk.
    pub(super) fn read_entries(&self, first: Index, last: Index) -> Vec<EntryMeta> {
        let range = first.0 as usize - 1..last.0 as usize;
        self.log.get(range).unwrap_or_default().iter().map(|entry| entry.meta.clone()).collect()
    }

    /// Returns the state from which the consensus core restarts.
    pub(super) fn recover(&self, initial_members: &Arc<Membership>) -> Recovered {
        let mut term_starts: Vec<(Index, Term)> = Vec::new();
        let mut memberships = vec![(Index(0), Arc::clone(initial_members))];
        for (entry, index) in self.log.iter().zip(1..) {
            if term_starts.last().is_none_or(|run| run.1 != entry.meta.term) {
                term_starts.push((Index(index), entry.meta.term));
            }
            if let EntryKind::Membership(membership) = &entry.meta.kind {
                memberships.push((Index(index), Arc::clone(membership)));
            }
        }
        Recovered {
            hard_state: self.hard_state,
            log_start: LogId::default(),
            snapshot_index: Index(0),
            last_index: Index(self.log.len() as u64),
            term_starts,
            commit_index: Index(self.commit_hint as u64),
            memberships,
            lost_through: None,
        }
    }
}
