//! The follower's side of log replication (paper, figure 2, `AppendEntries`, receiver
//! implementation).
//!
//! In the paper, a follower writes the entries to disk and then responds. Here the disk write is
//! asynchronous, so the follower tracks two indexes and acknowledges the lower one:
//!
//! - the *verified* index, up to which its log is known to match the current leader's;
//! - the *durable* index, up to which its log is on disk.
//!
//! For example, a follower has the entries `1@1 2@1 3@2 4@2` (written as `index@term`), and the
//! leader of term 3 sends the entry `3@3` with `prev_log_id = 2@1`:
//!
//! 1. The follower has `2@1`, so the consistency check passes.
//! 2. Its entry `3@2` conflicts with `3@3`, so it removes entries 3 and 4 and appends `3@3`. The
//!    verified index is now 3, and the durable index is 2.
//! 3. When the disk write completes, the durable index reaches 3, and the follower responds with
//!    `Match(3)`.

use alloc::vec::Vec;

use crate::interface::message::{AppendEntries, AppendEntriesResponse, AppendResult, Message};
use crate::interface::output::Output;
use crate::interface::types::{EntryMeta, Index, LogId, NodeId};
use crate::raft::Raft;
use crate::state::rejections::RejectedRequest;
use crate::state::role::{Follower, RoleState};

impl Raft {
    /// Handles an `AppendEntries` of the current term (paper, figure 2, receiver steps 2 to 5). The
    /// term rule has already performed step 1.
    ///
    /// The follower accepts the entries only if its log contains the preceding entry with the same
    /// term. It does not respond here: `acknowledge` does that once the entries are durable.
    pub(crate) fn on_append_entries(&mut self, from: NodeId, mut append: AppendEntries) {
        if !self.accept_leader(from) {
            return self.quarantine_peer(from, "claims to lead a term that has another leader");
        }
        self.restart_election_timeout();
        let new_round = self.record_read_round(append.round);
        if let Some(at) = self.find_contradiction(&append) {
            return self.report_contradiction(from, at);
        }

        // Step 2: the consistency check. The hint tells the leader how far to back up.
        append.skip_to(self.log.start());
        let prev = append.prev_log_id;
        if self.log.term_at(prev.index) != Ok(prev.term) {
            let hint = self.log.last_at_or_below(prev);
            let result = AppendResult::Conflict { prev_index: prev.index, hint };
            let round = self.follower().map_or(0, |follower| follower.round);
            return self.reject_append(from, &append, result, round);
        }

        // Steps 3 and 4: remove conflicting entries and append new ones.
        let last = append.last_index();
        let leader_commit = self.follower().map_or(Index(0), |follower| follower.leader_commit);
        let commit_index = append.commit_index.max(leader_commit);
        let heartbeat = append.entries.is_empty();
        if !self.merge_entries(from, prev.index, append.entries) {
            return;
        }

        // Record what `acknowledge` has to respond to.
        if let RoleState::Follower(follower) = &mut self.role {
            follower.verified_index = follower.verified_index.max(last);
            follower.heartbeat_owed |= heartbeat || new_round;
            if !heartbeat {
                follower.owed = follower.owed.max(Some(last));
            }
        }
        self.schedule_keepalive();
        self.limit_loss_to(append.commit_index);

        // Step 5: "commitIndex = min(leaderCommit, index of last new entry)". Entries beyond this
        // message may be left over from an earlier leader, so they must not be committed.
        self.commit_to(commit_index.min(last));
    }

    /// Advances the commit index after the leader acknowledged a client's command that this
    /// follower forwarded.
    ///
    /// `at` is the command's entry. It is ignored unless it is from the current term. An entry of
    /// another term may have been committed by a later leader, and this follower could then commit
    /// a different entry that it holds at the same index.
    pub(crate) fn on_committed(&mut self, from: NodeId, at: LogId) {
        let is_from_leader = self.leader() == Some(from) && !self.quarantined.contains(&from);
        if is_from_leader && at.term == self.term() {
            self.learn_leader_commit(at.index);
        }
    }

    /// Records that the leader has committed its log up to `index`, and commits this follower's log
    /// as far as it is verified to match.
    pub(crate) fn learn_leader_commit(&mut self, index: Index) {
        let RoleState::Follower(follower) = &mut self.role else { return };
        follower.leader_commit = follower.leader_commit.max(index);
        let known = index.min(follower.verified_index);
        self.commit_to(known);
    }

    /// Adds the entries of an `AppendEntries` to the log. `prev` is the index before the first
    /// entry.
    ///
    /// "If an existing entry conflicts with a new one (same index but different terms), delete the
    /// existing entry and all that follow it; append any new entries not already in the log"
    /// (paper, figure 2). Only an actual conflict truncates the log. A message that is delayed,
    /// duplicated or empty must not remove the entries that follow it.
    ///
    /// Returns `false` if the message contradicts an entry that the same leader sent earlier.
    fn merge_entries(&mut self, from: NodeId, prev: Index, entries: Vec<EntryMeta>) -> bool {
        let compared = self.log.compare_entries(prev, &entries);
        let first = Index(prev.0 + compared.known as u64).next();
        if compared.conflict {
            if first <= self.verified_index() {
                self.quarantine_peer(from, "sent entries that contradict its earlier messages");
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

    /// Removes the log entry at `from` and all later entries, because they conflict with the
    /// leader's log. Committed entries are never removed (rule R7).
    fn truncate_from(&mut self, from: Index) {
        assert!(from > self.commit_index, "committed entry {from} must not be truncated");
        self.log.truncate_from(from);
        self.pending_writes.record_truncation(from);
        if self.history.truncate_from(from) {
            self.report_membership();
        }
    }

    /// Sends the leader an acknowledgment if one is due.
    ///
    /// The acknowledgment covers only entries that are both durable and verified to match the
    /// leader's log (rule R3). One acknowledgment covers all entries that an fsync completed. A
    /// heartbeat gets its response without waiting for pending entries, but no response is sent
    /// before the current term is durable (rule R1).
    pub(crate) fn acknowledge(&mut self) {
        let durable_index = self.pending_writes.durable_index();
        let term_is_durable = self.pending_writes.durable_term() >= self.term();
        let RoleState::Follower(follower) = &mut self.role else { return };
        let Some(leader) = follower.leader else { return };
        if !term_is_durable {
            return;
        }

        // Respond to a heartbeat at once. Respond to entries when more of them have become durable.
        // A duplicate message adds no entries, so also respond if all its entries are durable.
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

    /// Rejects an `AppendEntries` that failed the consistency check or has an outdated term.
    pub(crate) fn reject_append(
        &mut self,
        from: NodeId,
        append: &AppendEntries,
        result: AppendResult,
        round: u64,
    ) {
        let (term, prev_log_id) = (append.term, append.prev_log_id);
        self.record_rejection(from, RejectedRequest::Append { term, prev_log_id, result });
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

    /// Accepts `from` as the leader of the current term. A candidate gives up its election and
    /// becomes a follower (paper, section 5.2).
    ///
    /// Returns `false` if the term already has a different leader, which would violate Election
    /// Safety.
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

    /// Treats a partially received message from the leader like a heartbeat.
    ///
    /// On a slow link, a large entry can take longer than an election timeout to arrive, and
    /// heartbeats are stuck behind it. Without this rule, a follower would win an election without
    /// the entry, and the entry would have to be sent again.
    pub(crate) fn on_partial_message(&mut self, from: NodeId) {
        if self.follower().is_some_and(|follower| follower.leader == Some(from)) {
            self.restart_election_timeout();
            self.schedule_keepalive();
        }
    }

    /// Records the leader's read round (see `reads.rs`), and returns `true` if the round is new.
    /// The follower responds to a new round immediately, even if the entries in the same message
    /// are not durable yet.
    fn record_read_round(&mut self, round: u64) -> bool {
        let RoleState::Follower(follower) = &mut self.role else { return false };
        let is_new = round > follower.round;
        follower.round = follower.round.max(round);
        is_new
    }

    /// Returns the index up to which this follower's log is known to match the current leader's.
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
    /// Drops the entries up to `start` from this message, because the receiver has compacted them.
    ///
    /// Compacted entries are committed, and every later leader has all committed entries, so they
    /// are known to match (Leader Completeness, paper, figure 3).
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
