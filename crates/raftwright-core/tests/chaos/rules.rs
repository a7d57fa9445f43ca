//! Checks of the safety rules at every sent message and at every commit.

use std::sync::Arc;

use raftwright_core::{AppendResult, EntryKind, HardState, Index, Membership, Message, NodeId};

use crate::sim::Sim;

impl Sim {
    /// The data that a message refers to is durable when the message is sent (rules R1 to R4).
    pub(crate) fn check_send(&self, from: NodeId, to: NodeId, message: &Message) {
        let disk = &self.machines[&from].disk;
        let durable = |term, vote: Option<NodeId>| {
            let HardState { term: held, voted_for } = disk.hard_state;
            held > term || held == term && (vote == voted_for || vote.is_none())
        };
        let term = message.term();
        match message {
            Message::PreVote(_) | Message::PreVoteResponse(_) => return,
            Message::RequestVote(request) => {
                assert!(
                    durable(term, Some(from)),
                    "{from} asks for votes before its own vote is durable"
                );
                assert!(disk.log.len() as u64 >= request.last_log_id.index.0, "R2");
            }
            Message::RequestVoteResponse(response) if response.refusal.is_none() => {
                assert!(durable(term, Some(to)), "{from} grants a vote before it is durable");
            }
            Message::AppendEntriesResponse(response) => {
                if let AppendResult::Match(index) = response.result {
                    let held = disk.log.get(..index.0 as usize);
                    assert!(
                        held.is_some_and(|held| self.machines[&from].log.starts_with(held)),
                        "R3"
                    );
                }
            }
            Message::RequestVoteResponse(_)
            | Message::AppendEntries(_)
            | Message::TimeoutNow { .. }
            | Message::ReadIndex(_)
            | Message::ReadIndexResponse(_) => {}
        }
        assert!(durable(term, None), "R1: {from} sends {message} before its term is durable");
    }

    /// An entry is committed only if it is on the disks of a quorum, and all members commit the
    /// same entries.
    pub(crate) fn check_commit(
        &mut self,
        id: NodeId,
        before: Index,
        after: Index,
        membership: &Membership,
    ) {
        let Some(raft) = self.machines[&id].raft.as_ref() else { return };
        let (now, term) = (Arc::clone(raft.membership()), raft.hard_state().term);
        for index in before.0..after.0.min(self.machines[&id].log.len() as u64) {
            let i = index as usize;
            let entry = self.machines[&id].log[i].clone();
            if let Some(known) = self.committed.get(i) {
                assert!(*known == entry, "{id} commits a different entry at {}", i + 1);
                continue;
            }
            let holds =
                |peer| self.machines.get(&peer).is_some_and(|m| m.disk.log.get(i) == Some(&entry));
            assert!(
                membership.is_quorum(holds) || now.is_quorum(holds),
                "{id} commits {}, which is not on the disks of a quorum",
                i + 1
            );
            self.committed.push(entry.clone());
            self.committed_in.push(term);
            if let EntryKind::Membership(membership) = &entry.0.kind {
                let new: Vec<NodeId> = membership
                    .members
                    .keys()
                    .copied()
                    .filter(|id| !self.machines.contains_key(id))
                    .collect();
                new.into_iter().for_each(|id| self.boot(id));
            }
        }
    }
}
