//! One member of a golden script's cluster: its Raft core, its in-memory log and its simulated
//! disk.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use raftwright_core::{
    Config, EntryKind, EntryMeta, HardState, Index, LogId, Membership, NodeId, Persist, Raft,
    Recovered, Term, Time, WriteId,
};

/// A log entry, with a number that stands in for its payload. The number distinguishes different
/// entries with the same metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) meta: EntryMeta,
    pub(crate) payload: u64,
}

/// The persisted data, which survives a crash.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) hard_state: HardState,
    pub(crate) log: Vec<Entry>,
    /// A lower bound for the commit index, which is stored with every write (rule R10).
    pub(crate) commit_hint: u64,
    /// The last compacted entry. `log` still contains the compacted entries, but only so that the
    /// safety checks can compare them.
    pub(crate) log_start: LogId,
    /// The last index of each complete snapshot.
    pub(crate) snapshots: BTreeSet<u64>,
}

/// A disk write in progress. It has its own copy of the entries, so later changes to the log do not
/// affect it.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) persist: Persist,
    pub(crate) entries: Vec<Entry>,
    /// If the write resets the log, the entries that the snapshot covers.
    pub(crate) below: Vec<Entry>,
    pub(crate) commit_hint: u64,
}

/// A range that the core wants to read from the disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Read {
    pub(crate) request: u64,
    pub(crate) first: Index,
    pub(crate) last: Index,
    pub(crate) bytes_max: u64,
}

/// A member of the cluster, running or stopped.
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) initial_members: Arc<Membership>,
    /// The Raft core, or `None` while the member is stopped.
    pub(crate) raft: Option<Raft>,
    pub(crate) disk: Disk,
    pub(crate) writes: VecDeque<Write>,
    pub(crate) reads: VecDeque<Read>,
    /// The log in memory. Only outputs of the core change it.
    pub(crate) log: Vec<Entry>,
    pub(crate) applied: u64,
    /// `true` if the member is the leader according to the outputs processed so far.
    pub(crate) leads: bool,
    pub(crate) last_write_id: WriteId,
    /// Index of the last log entry that the writes submitted so far leave on disk.
    pub(crate) handed_over: u64,
    pub(crate) last_lost_id: Option<LogId>,
    starts: u64,
}

impl Node {
    pub(crate) fn new(config: Config, initial_members: Arc<Membership>) -> Self {
        Self {
            config,
            initial_members,
            raft: None,
            disk: Disk::default(),
            writes: VecDeque::new(),
            reads: VecDeque::new(),
            log: Vec::new(),
            applied: 0,
            leads: false,
            last_write_id: WriteId(0),
            handed_over: 0,
            last_lost_id: None,
            starts: 0,
        }
    }

    pub(crate) const fn id(&self) -> NodeId {
        self.config.id
    }

    /// Starts the member from its disk.
    pub(crate) fn start(&mut self, seed: u64, now: Time) {
        self.starts += 1;
        self.log = self.disk.log.clone();
        self.applied = self.snapshot_index();
        self.leads = false;
        self.last_write_id = WriteId(0);
        self.handed_over = self.log.len() as u64;
        let seed = seed.wrapping_mul(1000) + self.starts * 100 + self.id().0;
        let recovered = self.recovered();
        self.raft = Some(Raft::restore(self.config.clone(), recovered, seed, now));
    }

    /// Returns the index of the newest snapshot whose last entry is in the log or immediately
    /// before it, or zero if there is none.
    fn snapshot_index(&self) -> u64 {
        let (start, last) = (self.disk.log_start.index.0, self.disk.log.len() as u64);
        self.disk.snapshots.range(start..=last).next_back().copied().unwrap_or(0)
    }

    fn recovered(&self) -> Recovered {
        let mut term_starts: Vec<(Index, Term)> = Vec::new();
        let mut memberships = vec![(Index(0), Arc::clone(&self.initial_members))];
        for (entry, index) in self.disk.log.iter().zip(1..) {
            if term_starts.last().is_none_or(|run| run.1 != entry.meta.term) {
                term_starts.push((Index(index), entry.meta.term));
            }
            if let EntryKind::Membership(membership) = &entry.meta.kind {
                if index <= self.snapshot_index() {
                    memberships.clear();
                }
                memberships.push((Index(index), Arc::clone(membership)));
            }
        }
        Recovered {
            hard_state: self.disk.hard_state,
            log_start: self.disk.log_start,
            snapshot_index: Index(self.snapshot_index()),
            last_index: Index(self.disk.log.len() as u64),
            term_starts,
            commit_index: Index(self.disk.commit_hint.min(self.disk.log.len() as u64)),
            memberships,
            last_lost_id: self.last_lost_id,
        }
    }

    /// Stops the member and discards its unfinished writes, except that the oldest `kept` of them
    /// reach the disk without being confirmed.
    pub(crate) fn crash(&mut self, kept: usize) {
        for _ in 0..kept {
            self.write_one();
        }
        self.raft = None;
        self.writes.clear();
        self.reads.clear();
    }

    /// Completes the oldest write and returns its ID.
    pub(crate) fn write_one(&mut self) -> Option<WriteId> {
        let write = self.writes.pop_front()?;
        if let Some(hard_state) = write.persist.hard_state {
            self.disk.hard_state = hard_state;
        }
        if let Some(at) = write.persist.reset {
            self.disk.log = write.below;
            self.disk.log_start = at;
        }
        if let Some(from) = write.persist.truncate_from {
            self.disk.log.truncate(from.previous().0 as usize);
        }
        if !write.entries.is_empty() {
            let first = write.persist.first.0 as usize;
            assert!(first <= self.disk.log.len() + 1, "{} writes a log with a gap", self.id());
            self.disk.log.truncate(first - 1);
            self.disk.log.extend(write.entries);
        }
        self.disk.commit_hint = write.commit_hint.min(self.disk.log.len() as u64);
        Some(write.persist.write_id)
    }

    /// Starts a write with the current entries of the log.
    pub(crate) fn submit(&mut self, persist: Persist, commit: Index) {
        let (first, last) = (persist.first.0, persist.last.0);
        let entries = if first <= last {
            self.log[first as usize - 1..last as usize].to_vec()
        } else {
            Vec::new()
        };
        let below = persist.reset.map_or(0, |at| at.index.0);
        if below > 0 {
            self.handed_over = below;
        }
        let below = self.log[..below as usize].to_vec();
        if let Some(from) = persist.truncate_from {
            self.handed_over = from.previous().0;
        }
        self.handed_over = self.handed_over.max(last);
        self.last_write_id = persist.write_id;
        let commit_hint = commit.0.min(self.log.len() as u64);
        self.writes.push_back(Write { persist, entries, below, commit_hint });
    }

    /// Returns the entry at `index` in the in-memory log.
    pub(crate) fn entry(&self, index: u64) -> Option<&Entry> {
        index.checked_sub(1).and_then(|offset| self.log.get(offset as usize))
    }

    pub(crate) fn last_log_id(&self) -> LogId {
        last_log_id(&self.log)
    }

    /// Returns the current configuration according to the in-memory log.
    pub(crate) fn membership(&self) -> &Arc<Membership> {
        let latest = self.log.iter().rev().find_map(|entry| match &entry.meta.kind {
            EntryKind::Membership(membership) => Some(membership),
            EntryKind::Noop | EntryKind::Command => None,
        });
        latest.unwrap_or(&self.initial_members)
    }
}

/// Returns the index and term of the last entry of a log.
pub(crate) fn last_log_id(log: &[Entry]) -> LogId {
    let term = log.last().map_or(Term(0), |entry| entry.meta.term);
    LogId { term, index: Index(log.len() as u64) }
}
