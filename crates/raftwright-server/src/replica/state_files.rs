//! The care for the files of a [`FileStorage`](crate::FileStorage): when checkpoints, background work and the scrub run,
//! and how a member with a damaged file gets a new state.
//!
//! Such a member heals by a resync. It stops serving, so that the leader's next snapshot is newer than its log, and asks
//! for that snapshot. Meanwhile it does not vote, so it gives up if nobody answers: the others may need it for a majority.

use raftwright_core::{NodeId, Time};
use raftwright_log::disk_budget::reserve_with_spares;
use raftwright_protocol::{ClientId, Request, UserId};

use super::jobs::Halt;
use super::{Divergence, Forward, Replica, URGENT};
use crate::state_machine::Persistence;
use crate::storage::snapshots::SnapshotJob;

/// Milliseconds from background work that has failed to the next attempt.
const RETRY_MS: u64 = 10_000;

/// Bytes of a checkpoint's own file for each millisecond before the state machine gets the next one. Sessions and leases
/// can make that file large, and it must not take more than 10 MB/s.
const CHECKPOINT_BYTES_PER_MS: u64 = 10_000;

/// Milliseconds between two steps of the scrub, and after its last one.
const SCRUB_STEP_MS: u64 = 10_000;
const SCRUB_PAUSE_MS: u64 = 3_600_000;

/// Election timeouts between two requests for a resync, and without a snapshot after which the member gives up.
const ASK_TIMEOUTS: u64 = 2;
const GIVE_UP_TIMEOUTS: u64 = 15;

/// Election timeouts for which a member then serves with its damage, before it tries again. Each member before it in the
/// configuration adds [`GIVE_UP_TIMEOUTS`]: members that stop together leave no majority, and must not do so again.
const SERVE_TIMEOUTS: u64 = 60;

/// The schedule of the work on the state machine's files.
#[derive(Debug, Default)]
pub(super) struct FileCare {
    election_timeout: u64,
    /// Something has changed the files, so the state machine must be asked for its needs again.
    pub(super) needs_refresh: bool,
    /// Earliest times for a checkpoint that the state machine wants, for a step of its work, and for one of the scrub.
    checkpoint_at: Time,
    work_at: Option<Time>,
    scrub_at: Option<Time>,
    /// Time of the last step of the replica.
    last_step: Time,
    healing: Option<Healing>,
    /// Earliest time to stop serving because of damage.
    heal_at: Time,
    /// The damage was reported to the operator.
    is_reported: bool,
}

/// A member that has stopped serving, and waits for its resync.
#[derive(Debug)]
struct Healing {
    ask_at: Time,
    give_up_at: Time,
    /// The failure of the command that has met the damage. The state may then have a part of it, and never serves again.
    failure: Option<Halt>,
}

impl FileCare {
    pub(super) fn new(now: Time, election_timeout: u64) -> Self {
        let scrub_at = Some(now + SCRUB_STEP_MS);
        Self { election_timeout, work_at: Some(now), scrub_at, ..Self::default() }
    }

    pub(super) const fn is_healing(&self) -> bool {
        self.healing.is_some()
    }

    /// Returns `true` if the state may have a part of a command that has met damage.
    pub(super) fn has_partial_state(&self) -> bool {
        self.healing.as_ref().is_some_and(|healing| healing.failure.is_some())
    }

    /// Records the end of a checkpoint whose own file has this size.
    pub(super) fn note_checkpoint(&mut self, now: Time, file_bytes: u64) {
        self.checkpoint_at = now + file_bytes / CHECKPOINT_BYTES_PER_MS;
        self.needs_refresh = true;
    }

    /// Records that a leader's snapshot has replaced the state.
    pub(super) fn note_replacement(&mut self) {
        self.healing = None;
        self.is_reported = false;
    }
}

impl Replica {
    /// Returns how the state is kept on disk.
    pub(super) fn persistence(&self) -> Persistence {
        self.machine.persistence()
    }

    /// Returns the free space that new data must leave to the files.
    pub(super) const fn bytes_reserved_for_files(&self) -> u64 {
        reserve_with_spares(self.machine.file_needs.reserved_bytes, self.limits.reserved_log_bytes)
    }

    /// Returns `true` if the state machine wants a checkpoint, and may have one now.
    pub(super) fn is_checkpoint_wanted(&self, now: Time) -> bool {
        self.machine.file_needs.wants_checkpoint && self.file_care.checkpoint_at <= now
    }

    /// Returns `true` if the next step has work for the files, unless that waits for its time.
    pub(super) fn has_file_work(&self) -> bool {
        let FileCare { needs_refresh, work_at, last_step, .. } = &self.file_care;
        let may_work = work_at.is_some_and(|at| at <= *last_step);
        *needs_refresh || may_work && self.machine.file_needs.work.is_some()
    }

    /// Orders the work on the state machine's files that is due.
    pub(super) fn care_for_files(&mut self, now: Time) {
        self.file_care.last_step = now;
        self.continue_healing(now);
        if self.has_stopped_applying() {
            return;
        }
        let care = &mut self.file_care;
        if care.work_at.is_some_and(|at| at <= now)
            && let Some(work) = self.machine.file_needs.work.take()
        {
            care.work_at = None;
            self.ready.file_jobs.push(SnapshotJob::Maintain(work));
        }
        if self.persistence() == Persistence::Files
            && self.file_care.scrub_at.take_if(|at| *at <= now).is_some()
        {
            self.ready.file_jobs.push(SnapshotJob::Scrub);
        }
    }

    /// Handles the end of a step of background work.
    pub fn handle_files_maintained(&mut self, now: Time, has_failed: bool) {
        self.begin_call(now);
        self.file_care.work_at = Some(if has_failed { now + RETRY_MS } else { now });
        self.file_care.needs_refresh = true;
    }

    /// Handles the end of a step of the scrub.
    pub fn handle_files_scrubbed(&mut self, now: Time, has_more: bool) {
        self.begin_call(now);
        let pause = if has_more { SCRUB_STEP_MS } else { SCRUB_PAUSE_MS };
        self.file_care.scrub_at = Some(now + pause);
    }

    /// Records that a snapshot is on its way to this member.
    pub fn note_incoming_snapshot(&mut self, now: Time) {
        let FileCare { healing, election_timeout, .. } = &mut self.file_care;
        if let Some(healing) = healing {
            healing.ask_at = now + ASK_TIMEOUTS * *election_timeout;
            healing.give_up_at = now + GIVE_UP_TIMEOUTS * *election_timeout;
        }
    }

    /// Returns `true` if this member's own files may serve a leader's snapshot: its state is not known to differ.
    #[must_use]
    pub const fn trusts_own_files(&self) -> bool {
        self.verifier.differs_at.is_none()
    }

    /// Begins to heal if damage has made a job fail. Otherwise halts.
    pub(super) fn heal_or_halt(&mut self, now: Time, failure: Halt) {
        if self.machine.damage().is_none() {
            return self.halt(failure);
        }
        let failure = Halt::Damaged(failure.to_string());
        match self.diverged_at.is_none() && self.has_majority_without_me(|_| true) {
            true => self.begin_healing(now, Some(failure)),
            false => self.halt(failure),
        }
    }

    fn has_majority_without_me(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.membership().is_quorum(|id| id != self.raft.id() && counts(id))
    }

    fn begin_healing(&mut self, now: Time, failure: Option<Halt>) {
        self.report_damage();
        self.stop_serving(Divergence::Damage(self.machine.applied()));
        let give_up_at = now + GIVE_UP_TIMEOUTS * self.file_care.election_timeout;
        self.file_care.healing = Some(Healing { ask_at: now, give_up_at, failure });
    }

    fn report_damage(&mut self) {
        if !std::mem::replace(&mut self.file_care.is_reported, true) {
            self.ready.damage = self.machine.damage();
        }
    }

    /// Stops serving if a file is damaged, asks for the resync, or gives up.
    fn continue_healing(&mut self, now: Time) {
        if !self.has_stopped_applying() && self.machine.damage().is_some() {
            self.report_damage();
            let can_heal = self.has_majority_without_me(|id| self.peers.is_linked(id));
            let is_idle = !self.is_machine_busy() && !self.stopping;
            if can_heal && is_idle && self.file_care.heal_at <= now {
                self.begin_healing(now, None);
            }
        }

        let FileCare { healing, election_timeout, heal_at, .. } = &mut self.file_care;
        if let Some(ended) = healing.take_if(|it| it.give_up_at <= now) {
            let rank = self.raft.membership().members.range(..self.raft.id()).count() as u64;
            *heal_at = now + (SERVE_TIMEOUTS + rank * GIVE_UP_TIMEOUTS) * *election_timeout;
            match ended.failure {
                Some(failure) => self.halt(failure),
                None => self.resume_serving(),
            }
        } else if let Some(healing) = healing.as_mut().filter(|it| it.ask_at <= now) {
            healing.ask_at = now + ASK_TIMEOUTS * *election_timeout;
            self.ask_for_resync();
        }
    }

    /// Asks all peers for a resync, because this member does not hear who leads. The others refuse.
    fn ask_for_resync(&mut self) {
        let Some(address) = self.address_of(self.raft.id()).map(str::to_owned) else { return };
        let number = self.next_number();
        for &to in &self.peers.linked {
            self.ready.forwards.push(Forward {
                to,
                number,
                client: URGENT,
                owner: ClientId::default(),
                user: UserId::ROOT,
                request: Request::Resync { member: address.clone() },
            });
        }
    }
}
