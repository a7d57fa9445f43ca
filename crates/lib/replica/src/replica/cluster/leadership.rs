//! Moves leadership away from a member that is clearly less fit to lead than another.
//!
//! Raft replaces a leader that is silent. It does not replace one that sends heartbeats, but cannot
//! serve, for example because its state machine is deadlocked. Each member therefore reports its
//! fitness in every Raft message, and the leader compares it with its own in every step.
//!
//! A follower reports the first sign of trouble, whereas the leader waits until its own trouble is
//! certain. Trouble that reaches all members at about the same time thus moves nothing, because no
//! other leader would do better. With an election timeout of 1 s:
//!
//! ```text
//! 0.0 s  the leader n1 starts a job of its state machine
//! 0.1 s  n2 and n3 start the same job
//! 1.1 s  n2 is still busy, and reports that it is stuck; n3 has finished
//! 5.0 s  n1 is still busy, and transfers leadership to n3
//! ```
//!
//! A leader that stops also hands over to the fittest voter. In three other cases, the Raft core picks the
//! successor, without regard to fitness: an operator names none, the leader is removed, or its log writes
//! hang. Only the core knows how long those take.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{Input, NodeId, Room, Time};
use raftwright_protocol::wire::FitnessReport;

use crate::replica::Replica;

/// A leader is stuck once a job of its state machine has run for this many election timeouts. A follower
/// says so after one.
const STUCK_TIMEOUTS: u64 = 5;

/// The pause between two transfers starts at two election timeouts, and doubles at most this often.
const DOUBLINGS_MAX: u32 = 8;

/// How well a member could lead, from worst to best. Each variant is displayed as a reason to give up
/// leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
enum Fitness {
    #[display("cannot apply entries")]
    Stuck,
    #[display("has no disk space for writes")]
    Full,
    /// A corrupt file can be replaced only by a leader's snapshot, so the member must be a follower.
    #[display("cannot repair a corrupt file")]
    Corrupt,
    #[display("cannot write the backup")]
    NoBackup,
    #[display("is fit to lead")]
    Fit,
}

/// A connected voter that could take over.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    id: NodeId,
    fitness: Fitness,
    /// Whether it keeps pace with the leader's log, so that a transfer would be quick.
    is_up: bool,
    /// Whether a transfer to it has failed already.
    is_tried: bool,
    free_bytes: u64,
}

/// The members' reports, and the backoff between transfers.
#[derive(Debug, Default)]
pub(crate) struct Leadership {
    election_timeout: u64,
    /// The time of the replica's last step.
    last_step: Time,
    /// The fitness that each connected peer has last reported, apart from its free space.
    reports: BTreeMap<NodeId, Fitness>,
    has_hanging_read: bool,
    /// The free space that a write has lacked in this step, in bytes.
    wanted_bytes: u64,
    /// When the last transfer began, and how often the pause after it has doubled.
    last_attempt: Option<(Time, u32)>,
    /// The targets of the transfers that have left this member in office.
    tried: BTreeSet<NodeId>,
    /// Why this member has asked the core for its latest transfer.
    transfer_reason: String,
}

impl Fitness {
    /// Returns `true` if such a leader serves writes. A transfer then costs clients time.
    fn serves_writes(self) -> bool {
        self > Self::Full
    }
}

/// Returns the member that should replace a leader with the fitness `own`, if one is fitter.
fn choose_successor(own: Fitness, candidates: &[Candidate]) -> Option<NodeId> {
    let is_better = |it: &&Candidate| it.fitness > own && (it.is_up || !own.serves_writes());
    let rank =
        |it: &&Candidate| (!it.is_tried, it.is_up, it.fitness, it.free_bytes, Reverse(it.id));
    candidates.iter().filter(is_better).max_by_key(rank).map(|it| it.id)
}

impl Leadership {
    pub(crate) fn new(election_timeout: u64) -> Self {
        Self { election_timeout, ..Self::default() }
    }

    pub(crate) fn note_report(&mut self, from: NodeId, report: FitnessReport) {
        let fitness = if report.is_stuck {
            Fitness::Stuck
        } else if report.is_corrupt {
            Fitness::Corrupt
        } else {
            Fitness::Fit
        };
        self.reports.insert(from, fitness);
    }

    /// Forgets the report of a peer that has disconnected, because it may return in another state.
    pub(crate) fn forget_report(&mut self, peer: NodeId) {
        self.reports.remove(&peer);
    }

    /// Returns `true` if a leader with the fitness `own` may start another transfer. One that serves no
    /// writes has nothing to lose, so its pause does not grow.
    fn is_due(&self, now: Time, own: Fitness) -> bool {
        let Some((at, doublings)) = self.last_attempt else { return true };
        now - at >= self.pause(if own.serves_writes() { doublings } else { 0 })
    }

    /// Forgets the attempts once the leader has needed none for a while, so that they neither delay
    /// nor misdirect the transfer for a later problem.
    fn forget_old_attempts(&mut self, now: Time) {
        if self.last_attempt.is_some_and(|(at, doublings)| now - at >= self.pause(doublings + 2)) {
            self.last_attempt = None;
            self.tried.clear();
        }
    }

    fn note_attempt(&mut self, now: Time, to: NodeId) {
        let doublings = self.last_attempt.map_or(0, |(_, doublings)| doublings + 1);
        self.last_attempt = Some((now, doublings.min(DOUBLINGS_MAX)));
        if !self.tried.insert(to) {
            // Every candidate has had its turn.
            self.tried = BTreeSet::from([to]);
        }
    }

    const fn pause(&self, doublings: u32) -> u64 {
        (2 * self.election_timeout) << doublings
    }
}

impl Replica {
    /// Returns what this member tells its peers about its fitness to lead.
    #[must_use]
    pub fn fitness_report(&self) -> FitnessReport {
        let Leadership { election_timeout: timeout, last_step: now, .. } = self.leadership;
        let lag_ms = self.leader_progress.lag_ms(now, self.machine.applied()).unwrap_or(0);
        let is_slow = self.jobs.running_ms(now) >= timeout || lag_ms >= timeout;
        FitnessReport {
            free_log_bytes: self.space.own_free,
            is_full: self.raft.room_of(self.raft.id()) < Room::Everything,
            is_stuck: self.cannot_apply() || is_slow || self.file_repair.is_replaying(),
            is_corrupt: self.file_repair.is_needed(),
            has_lost_entries: self.raft.last_lost_id().is_some(),
            needs_comparison: self.machine.needs_comparison(),
            is_suspicious: self.verifier.suspicion.is_own(),
            has_accepted_loss: self.has_accepted_loss(),
        }
    }

    /// Records whether a read from the data directory has been in progress for too long.
    pub const fn set_hanging_read(&mut self, is_hanging: bool) {
        self.leadership.has_hanging_read = is_hanging;
    }

    /// Transfers leadership to the fittest voter, if this member is the leader.
    pub fn give_up_leadership(&mut self, now: Time) {
        self.begin_call(now);
        if self.raft.is_leader() {
            // Without a preference, the core picks the voter with the longest log.
            let mut candidates = self.candidates(0);
            let are_equal = candidates.iter().all(|it| it.fitness == candidates[0].fitness);
            candidates.retain(|it| it.is_up && !are_equal);
            let to = choose_successor(Fitness::Stuck, &candidates);
            self.request_transfer(now, to, "it is stopping".into());
        }
    }

    /// Asks the core for a transfer. `reason` is logged if this member then loses its leadership.
    pub(crate) fn request_transfer(&mut self, now: Time, to: Option<NodeId>, reason: String) {
        if self.raft.handing_over().is_none() {
            self.leadership.transfer_reason = reason;
        }
        self.step_core(now, Input::TransferLeadership { to });
    }

    pub(crate) fn transfer_reason(&self) -> &str {
        &self.leadership.transfer_reason
    }

    /// Transfers leadership if another voter is clearly fitter than this leader.
    pub(crate) fn yield_to_fitter_member(&mut self, now: Time) {
        self.leadership.last_step = now;
        let mut wanted_bytes = std::mem::take(&mut self.leadership.wanted_bytes);
        self.leadership.forget_old_attempts(now);
        // A member that may not vote sends no messages, so an election replaces it.
        if !self.raft.is_leader() || !self.condition.may_vote() {
            return self.leadership.tried.clear();
        }
        // The state machine's timer needs an entry too. It would never fire, because the cluster time
        // pauses while the leader is out of space.
        if self.machine.next_wake.is_some() {
            wanted_bytes = wanted_bytes.max(self.log_bytes_to_admit(0));
        }
        let own = self.own_fitness(now, wanted_bytes);
        let is_due = self.leadership.is_due(now, own) && self.raft.handing_over().is_none();
        if own == Fitness::Fit || !is_due {
            return;
        }
        let Some(to) = choose_successor(own, &self.candidates(wanted_bytes)) else { return };
        self.leadership.note_attempt(now, to);
        let address = self.address_of(to).unwrap_or_default();
        self.ready.warning =
            Some(format!("this leader {own}, so it transfers leadership to {address}"));
        self.request_transfer(now, Some(to), format!("it {own}"));
    }

    /// Returns the voter that could take over a write which needs `bytes` of free space, if this leader
    /// lacks them.
    pub(crate) fn successor_with_room(&self, bytes: u64) -> Option<NodeId> {
        let is_full = self.space.own_free < bytes;
        if is_full { choose_successor(Fitness::Full, &self.candidates(bytes)) } else { None }
    }

    /// Records that a write was rejected because it needs `bytes` of free space.
    pub(crate) fn note_lack_of_space(&mut self, bytes: u64) {
        let wanted = &mut self.leadership.wanted_bytes;
        // The smallest write that does not fit here is the most likely to fit elsewhere.
        if self.space.own_free < bytes && (*wanted == 0 || bytes < *wanted) {
            *wanted = bytes;
        }
    }

    const fn cannot_apply(&self) -> bool {
        !self.condition.may_apply() || self.leadership.has_hanging_read
    }

    /// Returns this leader's fitness. `wanted_bytes` is the free space that it needs now.
    fn own_fitness(&self, now: Time, wanted_bytes: u64) -> Fitness {
        let timeout = self.leadership.election_timeout;
        if self.cannot_apply()
            || self.jobs.running_ms(now) >= STUCK_TIMEOUTS * timeout
            // Nothing is applied while a repaired state replays the log.
            || self.file_repair.replaying_ms(now) >= timeout
        {
            Fitness::Stuck
        } else if self.space.own_free < wanted_bytes {
            Fitness::Full
        } else if self.file_repair.needs_snapshot() {
            Fitness::Corrupt
        } else if self.backup_duty.fails_alone(now) {
            Fitness::NoBackup
        } else {
            Fitness::Fit
        }
    }

    /// Returns the connected voters, with their fitness to lead and to store `wanted_bytes`.
    fn candidates(&self, wanted_bytes: u64) -> Vec<Candidate> {
        let reports = &self.leadership.reports;
        let bytes = wanted_bytes.max(self.log_bytes_to_admit(0));
        let has_room = |id| reports.contains_key(&id) && !self.space.lacks(id, bytes, &self.raft);
        // A leader cannot commit anything unless a quorum has room.
        let is_me = |id| id == self.raft.id() && self.space.own_free >= bytes;
        let quorum_has_room = self.membership().is_quorum(|id| has_room(id) || is_me(id));

        let mut candidates = Vec::new();
        for &id in self.membership().voters.iter().filter(|id| self.peers.is_linked(**id)) {
            let Some(mut fitness) = reports.get(&id).copied() else { continue };
            if !has_room(id) || !quorum_has_room {
                fitness = fitness.min(Fitness::Full);
            }
            if !self.backup_duty.could_upload(id) {
                fitness = fitness.min(Fitness::NoBackup);
            }
            let (is_up, is_tried) = (self.raft.is_up(id), self.leadership.tried.contains(&id));
            let free_bytes = self.space.free.get(&id).copied().unwrap_or(0);
            candidates.push(Candidate { id, fitness, is_up, is_tried, free_bytes });
        }
        candidates
    }
}

#[cfg(test)]
mod tests {
    use super::Fitness::{Corrupt, Fit, Full, NoBackup, Stuck};
    use super::*;

    fn candidate(id: u64, fitness: Fitness) -> Candidate {
        Candidate { id: NodeId(id), fitness, is_up: true, is_tried: false, free_bytes: 0 }
    }

    #[test]
    fn leadership_moves_only_to_a_fitter_member() {
        for own in [Stuck, Full, Corrupt, NoBackup, Fit] {
            assert_eq!(choose_successor(own, &[candidate(2, own), candidate(3, Stuck)]), None);
        }
        let others = [candidate(2, Corrupt), candidate(3, NoBackup)];
        assert_eq!(choose_successor(Full, &others), Some(NodeId(3)));
    }

    #[test]
    fn a_leader_that_serves_writes_does_not_wait_for_a_lagging_successor() {
        let lagging = [Candidate { is_up: false, ..candidate(2, Fit) }];
        assert_eq!(choose_successor(NoBackup, &lagging), None);
        assert_eq!(choose_successor(Stuck, &lagging), Some(NodeId(2)));
    }

    #[test]
    fn a_leader_whose_transfers_fail_tries_every_candidate_in_turn() {
        let mut leadership = Leadership::new(10);
        for expected in [2, 3, 4, 2, 3] {
            let is_tried = |id| leadership.tried.contains(&NodeId(id));
            let others =
                [2, 3, 4].map(|id| Candidate { is_tried: is_tried(id), ..candidate(id, Fit) });
            assert_eq!(choose_successor(Stuck, &others), Some(NodeId(expected)));
            leadership.note_attempt(Time(0), NodeId(expected));
        }
    }

    #[test]
    fn a_failed_transfer_is_forgotten_after_a_quiet_period() {
        let mut leadership = Leadership::new(10);
        leadership.note_attempt(Time(0), NodeId(2));
        for (now, is_remembered) in [(79, true), (80, false)] {
            leadership.forget_old_attempts(Time(now));
            assert_eq!(leadership.tried.contains(&NodeId(2)), is_remembered);
        }
    }

    #[test]
    fn transfers_slow_down_unless_the_leader_serves_no_writes() {
        let attempts = |own| {
            let mut leadership = Leadership::new(10);
            let mut attempts = Vec::new();
            for now in (0..200).map(Time) {
                if leadership.is_due(now, own) {
                    leadership.note_attempt(now, NodeId(2));
                    attempts.push(now.0);
                }
            }
            attempts
        };
        assert_eq!(attempts(NoBackup), [0, 20, 60, 140]);
        assert_eq!(attempts(Stuck).len(), 10);
    }
}
