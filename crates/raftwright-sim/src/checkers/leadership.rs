//! Checks that leadership ends by itself. A leader steps down if no quorum answers it for an
//! election timeout (thesis 6.2), if its disk hangs while the others commit (rule R15), or if it was removed (thesis
//! 4.2.2). Otherwise a cluster that could work does not, because no other member is elected while
//! the leader sends messages.

use std::collections::{BTreeMap, VecDeque};

use raftwright_core::{Index, Message, NodeId, Raft, Term, Time};
use raftwright_log::Write;

use super::CheckResult;
use super::commits::is_quorum;

/// Checks that a leader steps down in time if it cannot lead.
#[derive(Debug, Default)]
pub(super) struct LeadershipChecker {
    /// Election timeout T, in milliseconds.
    pub(super) t: u64,
    leaders: BTreeMap<usize, CurrentLeader>,
    /// Times at which the unconfirmed writes of each server were given to its log.
    writes: BTreeMap<usize, VecDeque<Time>>,
}

/// A member that leads, and the last answer that it got from each peer.
#[derive(Debug, Default)]
struct CurrentLeader {
    term: Term,
    since: Time,
    answered: BTreeMap<NodeId, Time>,
    /// Last index after each step that has appended entries, until it is committed.
    uncommitted: VecDeque<(Index, Time)>,
    /// Last time at which an entry had waited long for its commit.
    slow_commit_at: Time,
    stepped_at: Time,
    /// End of the last gap between two steps that may have been a suspension.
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
    /// Forgets the leadership and the unconfirmed writes of a member that starts again.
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

    /// Removes writes that the log confirmed as durable. Tables of peers do not count: they do not
    /// come from the consensus core, and nothing waits for them.
    pub(super) fn writes_persisted(&mut self, host: usize, writes: &[Write]) {
        let done = writes.iter().filter(|write| write.peers.is_none()).count();
        if let Some(out) = self.writes.get_mut(&host) {
            out.drain(..done.min(out.len()));
        }
    }

    /// Records the time at which a leader receives an answer of a peer.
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

    /// Checks that a leader that must step down has done so. `left_out`: a committed configuration
    /// is in force in which this member does not vote.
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
            return Err(format!("{me} leads, and is no voter of {}", raft.membership()));
        }
        let Some(leading) = self.leaders.get_mut(&host) else { return Ok(()) };
        leading.record_step(raft, now, self.t);
        let since = self.writes.get(&host).and_then(VecDeque::front).copied();
        if let Some(since) = since.filter(|_| raft.commit_index() > raft.durable_index()) {
            let limit = match leading.slow_commit_at < since {
                true => since + 3 * self.t,
                false => leading.slow_commit_at + 12 * self.t,
            };
            if now > limit.max(leading.resumed_at + 2 * self.t) {
                return Err(format!(
                    "{me} leads, and only its disk hangs since {} ms",
                    now - since
                ));
            }
        }
        // Maximum time without answers from a quorum: T, and as much again for differences between
        // clocks.
        let silence_max = 2 * self.t;
        let heard = |id: NodeId| {
            let answered = leading.answered.get(&id).copied().unwrap_or(leading.since);
            id == me || now - answered <= silence_max
        };
        if !is_quorum(raft.membership(), heard) && now > leading.resumed_at + self.t {
            return Err(format!("{me} leads, and no quorum has answered for {silence_max} ms"));
        }
        Ok(())
    }
}
