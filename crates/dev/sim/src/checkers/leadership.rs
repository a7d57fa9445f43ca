//! Checks that a leader steps down when it can no longer do its job.
//!
//! No other member can win an election while the leader keeps sending heartbeats. A leader that
//! does not step down can therefore block a cluster that would otherwise work. It must step down in
//! these cases:
//!
//! - No quorum has responded to it for an election timeout (thesis 6.2).
//! - Its disk hangs while the other members commit entries (rule R15 in
//!   `docs/learn/paper-to-code.md`).
//! - It was removed from the cluster (thesis 4.2.2).

use std::collections::{BTreeMap, VecDeque};

use raftwright_core::{Index, Message, NodeId, Raft, Term, Time};
use raftwright_log::Write;

use super::CheckResult;
use super::commits::is_quorum;

/// Checks that a leader steps down in time.
#[derive(Debug, Default)]
pub(super) struct LeadershipChecker {
    /// Election timeout T, in milliseconds.
    pub(super) t: u64,
    leaders: BTreeMap<usize, CurrentLeader>,
    /// For each server, the submission times of the log writes that are not durable yet.
    writes: BTreeMap<usize, VecDeque<Time>>,
}

/// The timing information that is tracked for a leader.
#[derive(Debug, Default)]
struct CurrentLeader {
    term: Term,
    /// Time of the election.
    since: Time,
    /// Time of the last response from each peer.
    answered: BTreeMap<NodeId, Time>,
    /// The last log index and the time of each step that appended entries. An element is removed
    /// when its index is committed.
    uncommitted: VecDeque<(Index, Time)>,
    /// The last time at which an entry had been uncommitted for over a quarter of the election
    /// timeout.
    slow_commit_at: Time,
    /// The last time at which the leader could keep a hung write only because of slow commits. When
    /// that write completes, the next one may be overdue at once.
    excused_at: Time,
    stepped_at: Time,
    /// End of the last gap between two steps that was long enough to be a process pause.
    resumed_at: Time,
}

impl CurrentLeader {
    fn record_step(&mut self, raft: &Raft, now: Time, t: u64) {
        if now - self.stepped_at > t / 5 {
            self.resumed_at = now;
        }
        self.stepped_at = now;
        if self.uncommitted.front().is_some_and(|(_, since)| now - *since > t / 4) {
            self.slow_commit_at = now;
        }
        let last = raft.last_log_id().index;
        if self.uncommitted.back().is_none_or(|(index, _)| *index < last) {
            self.uncommitted.push_back((last, now));
        }
        while self.uncommitted.pop_front_if(|(index, _)| *index <= raft.commit_index()).is_some() {}
    }
}

impl LeadershipChecker {
    /// Forgets a member's leadership and pending writes when the member restarts.
    pub(super) fn member_started(&mut self, host: usize) {
        self.leaders.remove(&host);
        self.writes.remove(&host);
    }

    /// Records a new leader and the time of its election.
    pub(super) fn leader_elected(&mut self, host: usize, term: Term, now: Time) {
        self.leaders.insert(host, CurrentLeader { term, since: now, ..CurrentLeader::default() });
    }

    /// Records the time at which a server submitted a write to its log.
    pub(super) fn write_submitted(&mut self, host: usize, now: Time) {
        self.writes.entry(host).or_default().push_back(now);
    }

    /// Removes the pending writes that are now durable. Writes of the list of peer boots are
    /// ignored, because they do not come from the consensus core and nothing waits for them.
    pub(super) fn writes_persisted(&mut self, host: usize, writes: &[Write]) {
        let done = writes.iter().filter(|write| write.peers.is_none()).count();
        if let Some(out) = self.writes.get_mut(&host) {
            out.drain(..done.min(out.len()));
        }
    }

    /// Records the time at which a leader receives an AppendEntries response from a peer.
    pub(super) fn answer_received(
        &mut self,
        host: usize,
        from: NodeId,
        message: &Message,
        now: Time,
    ) {
        let Message::AppendEntriesResponse(response) = message else { return };
        if let Some(leading) = self.leaders.get_mut(&host)
            && leading.term == response.term
        {
            leading.answered.insert(from, now);
        }
    }

    /// Checks that a member is not still the leader after it should have stepped down.
    ///
    /// `left_out` is `true` if the member's current configuration is committed and the member is
    /// not a voter in it.
    pub(super) fn check_leader(
        &mut self,
        host: usize,
        me: NodeId,
        raft: &Raft,
        left_out: bool,
        now: Time,
    ) -> CheckResult {
        if !raft.is_leader() {
            self.leaders.remove(&host);
            return Ok(());
        }
        if left_out {
            return Err(format!(
                "{me} is still the leader, but not a voter in {}",
                raft.membership()
            ));
        }
        let Some(leading) = self.leaders.get_mut(&host) else { return Ok(()) };
        leading.record_step(raft, now, self.t);

        // If the commit index is ahead of the leader's durable index, the followers are committing
        // entries without the leader's disk. The leader gets more time if commits have been slow
        // too, or if it has just resumed from a pause.
        let since = self.writes.get(&host).and_then(VecDeque::front).copied();
        if let Some(since) = since
            && raft.commit_index() > raft.durable_index()
        {
            let mut limit = since + 3 * self.t;
            if leading.slow_commit_at < since {
                limit = limit.max(leading.excused_at + 2 * self.t);
            } else {
                if now > limit {
                    leading.excused_at = now;
                }
                limit = leading.slow_commit_at + 12 * self.t;
            }
            if now > limit.max(leading.resumed_at + 2 * self.t) {
                return Err(format!(
                    "{me} is still the leader, but its disk has hung for {} ms while others commit",
                    now - since
                ));
            }
        }

        // A leader may go without responses from a quorum for one election timeout. Allow twice
        // that, because the clocks run at different speeds.
        let silence_max = 2 * self.t;
        let heard = |id: NodeId| {
            let answered = leading.answered.get(&id).copied().unwrap_or(leading.since);
            id == me || now - answered <= silence_max
        };
        if !is_quorum(raft.membership(), heard) && now > leading.resumed_at + self.t {
            return Err(format!(
                "{me} is still the leader, but no quorum has responded for {silence_max} ms"
            ));
        }
        Ok(())
    }
}
