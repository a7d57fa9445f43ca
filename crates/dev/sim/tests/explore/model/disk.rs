//! A member's disk and its pending writes.

use std::sync::Arc;

use raftwright_core::{EntryKind, EntryMeta, HardState, Index, LogId, Membership, Recovered, Term};

use super::member::{EntryWithCreator, last_log_id};

/// The data that survives a crash, which is exactly what has been persisted.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct DurableState {
    pub(super) hard_state: HardState,
    pub(super) log: Vec<EntryWithCreator>,
    /// A lower bound on the commit index. Every write includes it (rule R10 in
    /// `docs/learn/paper-to-code.md`).
    pub(super) commit_hint: usize,
    /// The last entry that corruption may have removed from the log, until a write declares the log
    /// complete again.
    pub(super) last_lost_id: Option<LogId>,
    /// What corruption of the last write would leave. Only searches with corruption record this,
    /// because it makes otherwise equal states differ.
    pub(super) before_last_write: Option<EarlierLog>,
}

/// The log and its commit hint as they were before a write.
#[derive(Clone, Debug, Hash)]
pub(super) struct EarlierLog {
    pub(super) log: Vec<EntryWithCreator>,
    commit_hint: usize,
}

/// The part of the last write that a crash corrupts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Corruption {
    /// The entries. The block header still says which entries the write contained.
    Entries,
    /// The block header, so any number of entries may be lost.
    Header,
}

/// A pending write, with the entries as they were when it was issued.
#[derive(Clone, Debug, Hash)]
pub(super) struct UnfinishedWrite {
    pub(super) hard_state: Option<HardState>,
    pub(super) truncate_from: Option<usize>,
    pub(super) first: usize,
    pub(super) entries: Vec<EntryWithCreator>,
    pub(super) commit_hint: usize,
    /// Whether the core considered no entries lost when it issued the write.
    pub(super) is_log_complete: bool,
}

impl DurableState {
    /// Records the current log, so that corruption can undo the next write.
    pub(super) fn remember_log(&mut self) {
        let (log, commit_hint) = (self.log.clone(), self.commit_hint);
        self.before_last_write = Some(EarlierLog { log, commit_hint });
    }

    /// Corrupts the last write, and draws the same conclusions as the log's recovery does in
    /// `lib/log/src/recover/tail.rs`.
    ///
    /// The write's entries are lost. Its truncation is in the same block, so the entries that it
    /// replaced return. The term and the vote survive, because they are written twice (rule R16).
    pub(super) fn corrupt_last_write(&mut self, corruption: Corruption) {
        let Some(earlier) = self.before_last_write.take() else { return };
        let index = match corruption {
            Corruption::Header => Index::MAX,
            Corruption::Entries if earlier.log == self.log => return,
            Corruption::Entries => Index(self.log.len() as u64),
        };
        (self.log, self.commit_hint) = (earlier.log, earlier.commit_hint);
        let lost = LogId { term: self.hard_state.term, index };
        if lost > last_log_id(&self.log) {
            self.last_lost_id = self.last_lost_id.max(Some(lost));
        }
    }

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
        if write.is_log_complete {
            self.last_lost_id = None;
        }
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
            last_lost_id: self.last_lost_id,
        }
    }
}
