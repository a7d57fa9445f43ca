//! Snapshots in golden scripts: taking one and compacting the log, and installing one on another
//! member.

use std::sync::Arc;

use raftwright_core::{EntryKind, Index, Input, LogId, Membership, NodeId, Snapshot, Term};

use super::cluster::Cluster;
use super::node::Entry;

type Done = Result<(), String>;

impl Cluster {
    /// Writes a snapshot at `at`, and compacts all entries up to it except the last `keep`.
    pub(crate) fn compact(&mut self, id: NodeId, at: u64, keep: u64) -> Done {
        let node = self.node_mut(id)?;
        if at > node.applied {
            return Err(format!("{id} has applied {}", node.applied));
        }
        let index = at.saturating_sub(keep);
        let term = node.entry(index).map_or(Term(0), |entry| entry.meta.term);
        let through = LogId { term, index: Index(index) };
        node.disk.snapshots.insert(at);
        node.disk.log_start = through;
        self.step(id, Input::Compacted { through })
    }

    /// Delivers the sender's newest snapshot, or the snapshot at index `at`. The receiver is told
    /// that the sender is the leader of `term`.
    pub(crate) fn install(
        &mut self,
        from: NodeId,
        to: NodeId,
        at: Option<u64>,
        term: Option<u64>,
    ) -> Done {
        let sender = self.node(from)?;
        let newest = at.or_else(|| sender.disk.snapshots.last().copied());
        let at = newest.ok_or_else(|| format!("{from} has no snapshot"))?;
        let led = sender.raft.as_ref().map_or(Term(0), |raft| raft.hard_state().term);
        let entry = sender.entry(at).ok_or_else(|| format!("{from} does not reach {at}"))?;
        let (membership_index, membership) =
            membership_at(&sender.log, &sender.initial_members, at);
        let at = LogId { term: entry.meta.term, index: Index(at) };
        let snapshot = Snapshot { at, membership_index, membership };
        self.node_mut(to)?.disk.snapshots.insert(at.index.0);
        let term = term.map_or(led, Term);
        self.step(to, Input::InstallSnapshot { from, term, snapshot })
    }

    /// Replaces the state machine with the snapshot. The log continues after it.
    pub(crate) fn installed(&mut self, id: NodeId, at: u64, kept: bool) -> Done {
        let below = self.safety.committed.get(..at as usize).map(<[Entry]>::to_vec);
        let below = below.ok_or_else(|| format!("{id} installs {at}, which is not committed"))?;
        let node = self.node_mut(id)?;
        node.applied = at;
        if !kept {
            node.log = below;
        }
        Ok(())
    }
}

fn membership_at(
    log: &[Entry],
    initial_members: &Arc<Membership>,
    at: u64,
) -> (Index, Arc<Membership>) {
    let below = log.iter().zip(1..=at).filter_map(|(entry, index)| match &entry.meta.kind {
        EntryKind::Membership(membership) => Some((Index(index), Arc::clone(membership))),
        EntryKind::Noop | EntryKind::Command => None,
    });
    below.last().unwrap_or_else(|| (Index(0), Arc::clone(initial_members)))
}
