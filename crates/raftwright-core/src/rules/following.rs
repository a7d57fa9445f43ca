//! The follower's side of replication (paper, figure 2, `AppendEntries`, receiver implementation).

use alloc::vec::Vec;

use crate::interface::message::{AppendEntries, AppendEntriesResponse, AppendResult, Message};
use crate::interface::output::Output;
use crate::interface::types::{EntryMeta, Index, LogId, NodeId};
use crate::raft::Raft;
use crate::state::refusals::RefusedRequest;
use crate::state::role::{Follower, RoleState};

impl Raft {
    pub(crate) fn on_append_entries(&mut self, from: NodeId, mut append: AppendEntries) {
        if !self.accept_leader(from) {
            return self.quarantine_peer(from, "claims to lead a term that has another leader");
        }
        self.restart_election_timeout();
        let new_round = self.record_read_round(append.round);
        if let Some(at) = self.find_contradiction(&append) {
            return self.report_contradiction(from, at);
        }
        append.skip_to(self.log.start());
        let prev = append.prev_log_id;
        if self.log.term_at(prev.index) != Ok(prev.term) {
            let hint = self.log.last_at_or_below(prev);
            let result = AppendResult::Conflict { prev_index: prev.index, hint };
            let round = self.follower().map_or(0, |follower| follower.round);
            return self.refuse_append(from, &append, result, round);
        }
        let last = append.last_index();
        let leader_commit = self.follower().map_or(Index(0), |follower| follower.leader_commit);
        let commit_index = append.commit_index.max(leader_commit);
        let heartbeat = append.entries.is_empty();
        if !self.merge_entries(from, prev.index, append.entries) {
            return;
        }
        if let RoleState::Follower(follower) = &mut self.role {
            follower.verified_index = follower.verified_index.max(last);
            follower.heartbeat_owed |= heartbeat || new_round;
            if !heartbeat {
                follower.owed = follower.owed.max(Some(last));
            }
        }
        self.break_silence();
        self.limit_loss_to(append.commit_index);
        // "commitIndex = min(leaderCommit, index of last new entry)": what lies beyond this
        // message may still be another leader's (paper, figure 2, step 5).
        self.commit_to(commit_index.min(last));
    }

    /// Raises the commit index to a forwarded write that the leader has answered. Only an entry of this term
    /// counts: any other may have been committed in a later term, and be missing from this leader's log.
    pub(crate) fn on_committed(&mut self, from: NodeId, at: LogId) {
        let is_from_leader = self.leader() == Some(from) && !self.quarantined.contains(&from);
        if is_from_leader && at.term == self.term() {
            self.learn_leader_commit(at.index);
        }
    }

    /// Records that the leader's log is committed up to `index`. That holds for this follower's log as far as
    /// it is known to be equal.
    pub(crate) fn learn_leader_commit(&mut self, index: Index) {
        let RoleState::Follower(follower) = &mut self.role else { return };
        follower.leader_commit = follower.leader_commit.max(index);
        let known = index.min(follower.verified_index);
        self.commit_to(known);
    }

    /// Adds the entries of a message to the log: "If an existing entry conflicts with a new one
    /// (same index but different terms), delete the existing entry and all that follow it; append
    /// any new entries not already in the log." Only a proven conflict truncates: a message that is
    /// short, old or empty never does. Returns `false` if the message contradicts an entry
    /// that this leader has sent before.
    fn merge_entries(&mut self, from: NodeId, prev: Index, entries: Vec<EntryMeta>) -> bool {
        let compared = self.log.compare_entries(prev, &entries);
        let first = Index(prev.0 + compared.known as u64).next();
        if compared.conflict {
            if first <= self.verified_index() {
                self.quarantine_peer(from, "asks to replace a confirmed entry");
                return false;
            }
            self.truncate_from(first);
        }
        if compared.known == entries.len() {
            return true;
        }
        let last = Index(prev.0 + entries.len() as u64);
        self.outputs.push(Output::Received { first, last });
        for entry in entries.into_iter().skip(compared.known) {
            self.append_entry(entry);
        }
        true
    }

    /// Removes the log entry at `from` and all after it, because they conflict with the leader's.
    /// Committed entries are never removed (rule R7).
    fn truncate_from(&mut self, from: Index) {
        assert!(from > self.commit_index, "a committed entry is never removed");
        self.log.truncate_from(from);
        self.pending_writes.record_truncation(from);
        if self.history.truncate_from(from) {
            self.report_membership();
        }
    }

    /// Acknowledges the entries that are durable *and* equal to the leader's, up to `min(durable,
    /// verified)` (rule R3). One answer covers everything that one sync completed; heartbeats are
    /// answered without waiting for the disk. By rule R1, every answer waits until the term itself
    /// is durable.
    pub(crate) fn acknowledge(&mut self) {
        let durable_index = self.pending_writes.durable_index();
        let term_is_durable = self.pending_writes.durable_term() >= self.term();
        let RoleState::Follower(follower) = &mut self.role else { return };
        let Some(leader) = follower.leader.filter(|_| term_is_durable) else { return };
        let matched = durable_index.min(follower.verified_index);
        let has_more = |owed: Index| matched > follower.acked || matched >= owed;
        if !follower.heartbeat_owed && !follower.owed.is_some_and(has_more) {
            return;
        }
        follower.acked = follower.acked.max(matched);
        follower.heartbeat_owed = false;
        follower.answered = self.now;
        follower.owed = follower.owed.filter(|&owed| owed > matched);
        let response = AppendEntriesResponse {
            term: self.hard_state.term,
            result: AppendResult::Match(matched),
            last_index: self.log.last_index(),
            commit_index: self.commit_index,
            round: follower.round,
        };
        let message = Message::AppendEntriesResponse(response);
        self.outputs.push(Output::Send { to: leader, message });
    }

    /// Refuses an `AppendEntries` whose entries do not follow this log, or that the leader of an
    /// old term sent.
    pub(crate) fn refuse_append(
        &mut self,
        from: NodeId,
        append: &AppendEntries,
        result: AppendResult,
        round: u64,
    ) {
        let (term, prev_log_id) = (append.term, append.prev_log_id);
        self.record_refusal(from, RefusedRequest::Append { term, prev_log_id, result });
        let response = AppendEntriesResponse {
            term: self.term(),
            result,
            last_index: self.log.last_index(),
            commit_index: self.commit_index,
            round,
        };
        let until = self.pending_writes.hard_state();
        self.answer_when_durable(from, Message::AppendEntriesResponse(response), until);
    }

    /// Accepts `from` as leader of the current term, and makes a candidate a follower (paper,
    /// section 5.2). Returns `false` if this term has another leader, because there is at most one
    /// (Election Safety).
    pub(crate) fn accept_leader(&mut self, from: NodeId) -> bool {
        match &self.role {
            RoleState::Leader(_) => return false,
            RoleState::Follower(follower) if follower.leader == Some(from) => return true,
            RoleState::Follower(follower) if follower.leader.is_some() => return false,
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {}
        }
        self.become_follower(self.term(), Some(from));
        true
    }

    /// Treats a partly received message as a sign of life of the leader. On a slow link a large
    /// entry takes longer than an election timeout, and heartbeats wait behind it. A member that
    /// campaigned meanwhile would win without the entry, which would then have to be sent again.
    pub(crate) fn on_partial_message(&mut self, from: NodeId) {
        if self.follower().is_some_and(|follower| follower.leader == Some(from)) {
            self.restart_election_timeout();
            self.break_silence();
        }
    }

    /// Records the round number with which the leader confirms linearizable reads. Returns `true`
    /// if it is new: it is then answered at once, even if the entries of the same message wait for
    /// the disk.
    fn record_read_round(&mut self, round: u64) -> bool {
        let RoleState::Follower(follower) = &mut self.role else { return false };
        let is_new = round > follower.round;
        follower.round = follower.round.max(round);
        is_new
    }

    /// Returns the index up to which this follower's log is known to equal that of this term's
    /// leader.
    pub(crate) fn verified_index(&self) -> Index {
        self.follower().map_or(Index(0), |follower| follower.verified_index)
    }

    const fn follower(&self) -> Option<&Follower> {
        match &self.role {
            RoleState::Follower(follower) => Some(follower),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) | RoleState::Leader(_) => None,
        }
    }
}

impl AppendEntries {
    /// Removes the entries from an `AppendEntries` that are compacted here. They were committed,
    /// and every later leader has them, so they match without a check (Leader Completeness, paper,
    /// figure 3).
    fn skip_to(&mut self, start: LogId) {
        let skipped = start.index.0.saturating_sub(self.prev_log_id.index.0);
        if skipped == 0 {
            return;
        }
        let known = usize::try_from(skipped).unwrap_or(usize::MAX).min(self.entries.len());
        self.entries.drain(..known);
        self.prev_log_id = start;
    }
}
