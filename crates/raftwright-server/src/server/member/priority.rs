//! Priorities for leadership. A leader transfers leadership to a voter with a higher priority that has kept up with
//! the log for a while.
//!
//! This is an ordinary transfer (thesis 3.10), and elections ignore priorities. So priorities do not affect safety,
//! and a preferred member that is down delays no election.

use raftwright_core::{Index, Input, NodeId, Time};

use super::Member;

/// Name of the member data that has a member's priority, as a decimal number.
pub const LEADER_PRIORITY: &str = "leader-priority";

/// Election timeouts for which a successor must keep up with the log before a transfer. Each attempt doubles this
/// period, up to [`PROBATION_MAX`]: the successor may fail to take over, or may give leadership back because its disk
/// is slow, and each transfer delays the clients.
const PROBATION: u64 = 5;
const PROBATION_MAX: u64 = 640;

/// What a leader has seen of its preferred successor.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// Time of the last check, and the commit index then.
    checked_at: Time,
    commit_index: Index,
    /// The voter with the highest priority that keeps up, and the time since which it does.
    candidate: Option<(NodeId, Time)>,
    /// Time of the last transfer attempt, and the election timeouts that the next successor must keep up.
    attempt: Option<(Time, u64)>,
}

impl Succession {
    /// Records the best voter that keeps up. Returns that voter once its probation has passed. `timeout` is the
    /// election timeout in milliseconds.
    fn update_candidate(
        &mut self,
        now: Time,
        best: Option<NodeId>,
        timeout: u64,
    ) -> Option<NodeId> {
        if best != self.candidate.map(|(id, _)| id) {
            self.candidate = best.map(|id| (id, now));
        }
        let recent = self.attempt.filter(|(at, _)| now - *at < 2 * PROBATION_MAX * timeout);
        let probation = recent.map_or(PROBATION, |(_, probation)| probation);
        let (successor, _) =
            self.candidate.take_if(|(_, since)| now - *since >= probation * timeout)?;
        self.attempt = Some((now, PROBATION_MAX.min(2 * probation)));
        Some(successor)
    }
}

impl Member {
    /// Transfers leadership if a voter with a higher priority is ready. This needs no timer, because a leader steps
    /// for each heartbeat.
    pub(super) fn follow_priorities(&mut self, now: Time) {
        let timeout = self.settings.election_timeout;
        if now < self.succession.checked_at + timeout / 2 {
            return;
        }
        let best = self.preferred_voter();
        self.succession.checked_at = now;
        self.succession.commit_index = self.replica.raft().commit_index();
        if let Some(successor) = self.succession.update_candidate(now, best, timeout) {
            self.replica.handle_input(now, Input::TransferLeadership { to: Some(successor) });
        }
    }

    /// Returns the voter with the highest priority above this leader's. Only voters count that have answered since
    /// the last check, and have all entries that were committed then.
    fn preferred_voter(&self) -> Option<NodeId> {
        let priority = |id| -> u32 {
            self.published.get(id, LEADER_PRIORITY).and_then(|text| text.parse().ok()).unwrap_or(0)
        };
        let Succession { checked_at, commit_index, .. } = self.succession;
        let peers = self.replica.raft().status().peers.into_iter();
        peers
            .filter(|peer| peer.answered >= Some(checked_at) && peer.match_index >= commit_index)
            .map(|peer| peer.id)
            .filter(|id| self.members().voters.contains(id) && priority(*id) > priority(self.me.id))
            .max_by_key(|id| priority(*id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of all attempts, if the successor keeps up in the chosen seconds and never takes over.
    fn attempts(keeps_up: fn(u64) -> bool) -> Vec<u64> {
        let mut succession = Succession::default();
        let attempts = |second: &u64| {
            succession
                .update_candidate(Time(second * 1000), keeps_up(*second).then_some(NodeId(2)), 1000)
                .is_some()
        };
        (0..100).filter(attempts).collect()
    }

    #[test]
    fn attempts_back_off_and_need_a_steady_successor() {
        assert_eq!(attempts(|_| true), [5, 16, 37, 78]);
        assert!(attempts(|second| second % 5 != 0).is_empty());
    }
}
