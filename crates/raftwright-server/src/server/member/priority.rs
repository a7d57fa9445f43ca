//! Leader priorities. A leader transfers leadership to a voter with a higher priority once that
//! voter has kept up with the log for a probation period.
//!
//! This is an ordinary leadership transfer (Raft thesis, section 3.10), and elections ignore
//! priorities. Priorities therefore do not affect safety, and a preferred member that is down does
//! not delay an election.

use raftwright_core::{Index, Input, NodeId, Time};

use super::Member;

/// Key in a member's published data that holds its leader priority as a decimal number. A missing
/// or invalid value counts as 0.
pub const LEADER_PRIORITY: &str = "leader-priority";

/// How long a successor must keep up with the log before leadership is transferred to it, in
/// election timeouts.
///
/// Each attempt doubles this period, up to [`PROBATION_MAX`], because each transfer delays clients
/// and may have to be repeated. The successor may fail to take over, or may give leadership back
/// because its disk is slow.
const PROBATION: u64 = 5;
/// Maximum probation period, in election timeouts.
const PROBATION_MAX: u64 = 640;

/// The leader's observations of its preferred successor.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// Time of the last check.
    checked_at: Time,
    /// The commit index at the last check.
    commit_index: Index,
    /// The highest-priority voter that is keeping up, and the time since which it has kept up.
    candidate: Option<(NodeId, Time)>,
    /// Time of the last transfer attempt, and the probation period for the next attempt in election
    /// timeouts.
    attempt: Option<(Time, u64)>,
}

impl Succession {
    /// Records `best`, the highest-priority voter that is keeping up, and returns it once its
    /// probation has passed. `timeout` is the election timeout in milliseconds.
    fn update_candidate(
        &mut self,
        now: Time,
        best: Option<NodeId>,
        timeout: u64,
    ) -> Option<NodeId> {
        if best != self.candidate.map(|(id, _)| id) {
            self.candidate = best.map(|id| (id, now));
        }
        // The backoff is reset after a long time without an attempt.
        let probation = match self.attempt {
            Some((at, probation)) if now - at < 2 * PROBATION_MAX * timeout => probation,
            _ => PROBATION,
        };
        let (successor, _) =
            self.candidate.take_if(|(_, since)| now - *since >= probation * timeout)?;
        self.attempt = Some((now, PROBATION_MAX.min(2 * probation)));
        Some(successor)
    }
}

impl Member {
    /// Transfers leadership if a voter with a higher priority is ready. This needs no timer,
    /// because a leader runs a step for each heartbeat.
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

    /// Returns the voter with the highest priority, if that priority is higher than this leader's.
    /// A voter qualifies only if it has responded since the last check and has all entries that
    /// were committed at that check. A voter that cannot write the backup would give leadership
    /// back, so it does not qualify.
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
            .filter(|id| !self.replica.would_stop_backup(*id))
            .max_by_key(|id| priority(*id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a transfer is attempted, if every attempt fails. `keeps_up`
    /// says whether the successor is keeping up in a given second.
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
