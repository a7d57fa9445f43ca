//! Measures *service time*: the time during which a leader can accept lease renewals.
//! [`super::leases`] compares the lifetime of each lease with it.
//!
//! The measurement is based on the leaders' steps. It never uses the cluster time, which is the
//! clock under test. An outside observer cannot see every reason why a leader stops serving, so
//! there are two totals:
//!
//! - An upper bound, the time in which a leader *may* have served. A lease must not expire before
//!   this total has grown by its TTL.
//! - A lower bound, the time in which a leader *certainly* served. A lease must have expired once
//!   this total has grown by its TTL.

use std::collections::BTreeMap;

use raftwright_core::{Index, Term, Time};
use raftwright_protocol::{Answer, Reason, Rejection, Reply};
use raftwright_replica::replica::{Origin, Ready, Replica};

use crate::probes::Probe;

/// A leader that makes no progress for this many milliseconds no longer counts as serving.
const STALL: u64 = 1000;

/// A leader that takes no step for this many milliseconds counts as suspended.
const SUSPENDED: u64 = 400;

/// The total time in which leaders served, in milliseconds on their own clocks.
#[derive(Debug, Default)]
pub(super) struct ServiceTime {
    /// Time in which any leader may have served.
    pub(super) possible: u64,
    /// Time in which the leader of each term certainly served.
    certain: BTreeMap<Term, u64>,
    /// Leaders by host.
    leaders: BTreeMap<usize, Leader>,
    /// Renewal requests that have no response yet, each with the host that received it.
    renewals: Vec<(usize, Origin)>,
}

/// The state of a leader at the end of its last step.
#[derive(Debug, Default)]
struct Leader {
    term: Term,
    stepped: Time,
    /// Without another step, the leader may be serving until this time.
    possible_until: Time,
    /// Without another step, the leader is certainly serving until this time.
    certain_until: Time,
    commit: Wait,
    apply: Wait,
    /// How long requests have been waiting for the state machine, including requests that have no
    /// log entry.
    answers: Wait,
}

/// An index, and the time since which something has been waiting for that index to advance. `None`
/// if nothing is waiting.
#[derive(Debug, Default)]
struct Wait(Option<(Index, Time)>);

impl Wait {
    /// Records the current index and whether anything is waiting for it to advance. Returns the
    /// time at which the index will count as stalled.
    fn stalls_at(&mut self, now: Time, index: Index, is_awaited: bool) -> Time {
        let unchanged = self.0.filter(|(before, _)| *before == index);
        self.0 = is_awaited.then(|| unchanged.unwrap_or((index, now)));
        self.0.map_or(Time(u64::MAX), |(_, since)| since + STALL)
    }
}

impl ServiceTime {
    /// Returns the time in which the leader of a term has certainly served.
    pub(super) fn certain(&self, term: Term) -> u64 {
        self.certain.get(&term).copied().unwrap_or_default()
    }

    /// Records that a renewal request has reached a leader.
    pub(super) fn renewal_arrived(&mut self, host: usize, origin: Origin) {
        self.renewals.push((host, origin));
    }

    /// Adds the time since a member's last step to the totals, if the member was the leader then.
    ///
    /// If the member is the leader but cannot serve because of full disks or a stall, returns the
    /// probe for that cause.
    pub(super) fn record_step(
        &mut self,
        host: usize,
        now: Time,
        replica: &Replica,
        ready: &Ready,
    ) -> Option<Probe> {
        let raft = replica.raft();
        let before = self.leaders.remove(&host);
        let served =
            |leader: &Leader, until: Time| now.min(until).0.saturating_sub(leader.stepped.0);
        if let Some(leader) = &before {
            self.possible += served(leader, leader.possible_until);
        }
        if !raft.is_leader() {
            self.renewals.retain(|(at, _)| *at != host);
            return None;
        }
        let (term, commit, applied) = (raft.term(), raft.commit_index(), replica.applied_index());
        let mut leader = before.filter(|leader| leader.term == term).unwrap_or_default();
        *self.certain.entry(term).or_default() += served(&leader, leader.certain_until);

        // Determine how long the leader keeps serving if it takes no further step.
        let commit_stalls = leader.commit.stalls_at(now, commit, raft.last_log_id().index > commit);
        let apply_stalls = leader.apply.stalls_at(now, applied, commit > applied);
        let may_wait = commit > applied || replica.has_unanswered_requests();
        let answers_stall = leader.answers.stalls_at(now, applied, may_wait);
        let is_full = self.has_rejected_renewal(host, ready)
            || replica.free_log_bytes() < replica.limits().reserved_log_bytes;
        let is_ready = raft.term_at(applied) == Ok(term);
        let rejects = is_full || raft.handing_over().is_some();
        let until =
            if rejects { now } else { commit_stalls.min(apply_stalls).min(now + SUSPENDED) };
        let is_certain = is_ready && replica.accepts_writes();
        leader.certain_until = if is_certain { until.min(answers_stall) } else { now };
        (leader.term, leader.stepped, leader.possible_until) = (term, now, until);
        self.leaders.insert(host, leader);

        let causes = [
            (is_full, Probe::LeaseWithFullDisks),
            (commit_stalls <= now, Probe::LeaseWithStalledCommit),
            (apply_stalls <= now, Probe::LeaseWithStalledApply),
        ];
        causes.into_iter().find_map(|(holds, cause)| holds.then_some(cause))
    }

    /// Forgets the renewals that this step responds to. Returns `true` if the step rejects one of
    /// them because the disks are full.
    fn has_rejected_renewal(&mut self, host: usize, ready: &Ready) -> bool {
        let mut is_rejected = false;
        for (origin, Reply { answer, .. }) in &ready.replies {
            let is_renewal =
                self.renewals.extract_if(.., |open| *open == (host, *origin)).count() > 0;
            is_rejected |= is_renewal
                && matches!(answer, Answer::Rejected(Rejection { reason: Reason::DiskFull, .. }));
        }
        is_rejected
    }
}
