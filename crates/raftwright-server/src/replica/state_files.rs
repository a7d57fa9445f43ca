//! Schedules the work on the files of a [`FileStorage`](crate::FileStorage) state machine, and
//! recovers from a corrupt file.
//!
//! The state machine reports what its files need, and the replica decides when the work runs. There
//! are three kinds of work: checkpoints (snapshots that only list the files), background work such
//! as LSM compaction, and the *scrub*, which slowly reads all files to detect corruption.
//!
//! A member with a corrupt file recovers by a *resync*, in which a snapshot from the leader
//! replaces its state. A member installs only a snapshot that is newer than its log, so it stops
//! serving and replicating before it requests the snapshot. It does not vote during that time, and
//! the other members may need its vote for a quorum. If no snapshot arrives, it therefore gives up
//! and resumes serving for a while.
//!
//! # Example
//!
//! The second of three members, with an election timeout of 1 s:
//!
//! ```text
//!  0 s   The scrub finds a corrupt file. The member stops serving and requests a resync.
//!  2 s   No snapshot has arrived. The member repeats the request, and does so every 2 s.
//! 15 s   Still no snapshot. The member gives up, and serves again with the corrupt file.
//! 90 s   After 60 s, plus 15 s for the one member before it, it stops and tries again.
//! ```
//!
//! If the corruption made a command fail, the state may be inconsistent. In that case, the member
//! halts when it gives up.

use raftwright_core::{NodeId, Time};
use raftwright_log::disk_budget::reserve_with_spares;
use raftwright_protocol::{ClientId, Request, UserId};

use super::jobs::Halt;
use super::{Divergence, Forward, Replica, URGENT};
use crate::state_machine::Persistence;
use crate::storage::snapshots::SnapshotJob;

/// Delay before retrying failed background work, in milliseconds.
const RETRY_MS: u64 = 10_000;

/// Rate limit for writing checkpoint files, in bytes per millisecond (10 MB/s).
///
/// Sessions and leases can make a checkpoint's own file large. After each checkpoint, the state
/// machine has to wait in proportion to that file's size before it gets another.
const CHECKPOINT_BYTES_PER_MS: u64 = 10_000;

/// Interval between two steps of the scrub, in milliseconds.
const SCRUB_STEP_MS: u64 = 10_000;
/// Pause between the end of one scrub and the start of the next, in milliseconds.
const SCRUB_PAUSE_MS: u64 = 3_600_000;

/// Interval between two requests for a resync, in election timeouts.
const REQUEST_TIMEOUTS: u64 = 2;
/// How long a member waits for a snapshot before it gives up on the resync, in election timeouts.
const GIVE_UP_TIMEOUTS: u64 = 15;

/// How long a member keeps serving with a corrupt file before it retries the resync, in election
/// timeouts.
///
/// Members add [`GIVE_UP_TIMEOUTS`] for each member that precedes them in the configuration. This
/// staggers the retries, because members that stop serving at the same time could cause quorum
/// loss.
const SERVE_TIMEOUTS: u64 = 60;

/// Decides when work on the state machine's files runs, and when to attempt a resync.
#[derive(Debug, Default)]
pub(super) struct FileScheduler {
    election_timeout: u64,
    /// Whether the files or the free space have changed, so that the state machine must be asked
    /// again what its files need.
    pub(super) needs_refresh: bool,
    /// Earliest time for the next checkpoint that the state machine requests.
    checkpoint_at: Time,
    /// Earliest time for the next step of background work. `None` while a step is running.
    work_at: Option<Time>,
    /// Earliest time for the next step of the scrub. `None` while a step is running.
    scrub_at: Option<Time>,
    /// Time of the replica's last step.
    last_step: Time,
    /// Set while this member has stopped serving because of a corrupt file.
    resync_wait: Option<ResyncWait>,
    /// Earliest time at which this member may stop serving to attempt a resync.
    next_resync_at: Time,
    /// Whether the corruption was already reported to the operator.
    is_reported: bool,
}

/// The state of a member that has stopped serving and is waiting for a resync.
#[derive(Debug)]
struct ResyncWait {
    next_request_at: Time,
    give_up_at: Time,
    /// Set if the corruption made a command fail. The command may be partially applied, so this
    /// state must never be served again.
    failure: Option<Halt>,
}

impl FileScheduler {
    pub(super) fn new(now: Time, election_timeout: u64) -> Self {
        let scrub_at = Some(now + SCRUB_STEP_MS);
        Self { election_timeout, work_at: Some(now), scrub_at, ..Self::default() }
    }

    pub(super) const fn is_awaiting_resync(&self) -> bool {
        self.resync_wait.is_some()
    }

    /// Returns `true` if the state may contain a partially applied command that failed on a corrupt
    /// file.
    pub(super) fn has_partial_state(&self) -> bool {
        self.resync_wait.as_ref().is_some_and(|wait| wait.failure.is_some())
    }

    /// Records a finished checkpoint. `file_bytes` is the size of the checkpoint's own file,
    /// without the files that it lists.
    pub(super) fn note_checkpoint(&mut self, now: Time, file_bytes: u64) {
        self.checkpoint_at = now + file_bytes / CHECKPOINT_BYTES_PER_MS;
        self.needs_refresh = true;
    }

    /// Records that a leader's snapshot has replaced the state.
    pub(super) fn note_replacement(&mut self) {
        self.resync_wait = None;
        self.is_reported = false;
    }
}

impl Replica {
    /// Returns how the state is kept on disk.
    pub(super) fn persistence(&self) -> Persistence {
        self.machine.persistence()
    }

    /// Returns the disk space, in bytes, that writes must leave free for checkpoints and background
    /// work.
    pub(super) const fn bytes_reserved_for_files(&self) -> u64 {
        reserve_with_spares(self.machine.file_needs.reserved_bytes, self.limits.reserved_log_bytes)
    }

    /// Returns `true` if the state machine wants a checkpoint and the rate limit allows one now.
    pub(super) fn is_checkpoint_wanted(&self, now: Time) -> bool {
        self.machine.file_needs.wants_checkpoint && self.file_scheduler.checkpoint_at <= now
    }

    /// Returns `true` if the next step has work to do for the files. Background work that is
    /// waiting for its retry delay does not count.
    pub(super) fn has_file_work(&self) -> bool {
        let FileScheduler { needs_refresh, work_at, last_step, .. } = &self.file_scheduler;
        let may_work = work_at.is_some_and(|at| at <= *last_step);
        *needs_refresh || may_work && self.machine.file_needs.work.is_some()
    }

    /// Starts the background work and the scrub step that are due, and advances a resync.
    pub(super) fn schedule_file_work(&mut self, now: Time) {
        self.file_scheduler.last_step = now;
        if self.has_lost_files() {
            return;
        }
        self.continue_resync_wait(now);
        if self.has_stopped_applying() {
            return;
        }

        if self.file_scheduler.work_at.is_some_and(|at| at <= now)
            && let Some(work) = self.machine.file_needs.work.take()
        {
            self.file_scheduler.work_at = None;
            self.ready.file_jobs.push(SnapshotJob::Maintain(work));
        }
        if self.persistence() == Persistence::Files
            && self.file_scheduler.scrub_at.take_if(|at| *at <= now).is_some()
        {
            self.ready.file_jobs.push(SnapshotJob::Scrub);
        }
    }

    /// Handles a finished step of background work, and schedules the next.
    pub fn handle_files_maintained(&mut self, now: Time, has_failed: bool) {
        self.begin_call(now);
        self.file_scheduler.work_at = Some(if has_failed { now + RETRY_MS } else { now });
        self.file_scheduler.needs_refresh = true;
    }

    /// Handles a finished step of the scrub, and schedules the next. `has_more` is `false` if the
    /// step completed the scrub.
    pub fn handle_files_scrubbed(&mut self, now: Time, has_more: bool) {
        self.begin_call(now);
        let pause = if has_more { SCRUB_STEP_MS } else { SCRUB_PAUSE_MS };
        self.file_scheduler.scrub_at = Some(now + pause);
    }

    /// Records that this member is receiving a snapshot, which extends the deadlines of a pending
    /// resync.
    pub fn note_incoming_snapshot(&mut self, now: Time) {
        let FileScheduler { resync_wait, election_timeout, .. } = &mut self.file_scheduler;
        if let Some(wait) = resync_wait {
            wait.next_request_at = now + REQUEST_TIMEOUTS * *election_timeout;
            wait.give_up_at = now + GIVE_UP_TIMEOUTS * *election_timeout;
        }
    }

    /// Returns `true` if this member may reuse its own files instead of fetching them with a
    /// leader's snapshot. Reuse is allowed unless this member's state is known to differ from
    /// another member's.
    #[must_use]
    pub const fn trusts_own_files(&self) -> bool {
        self.verifier.differs_at.is_none()
    }

    /// Handles a failed job. Waits for a resync if a file is corrupt and the other members can form
    /// a quorum without this one. Otherwise halts.
    pub(super) fn resync_or_halt(&mut self, now: Time, failure: Halt) {
        if self.machine.damage().is_none() {
            return self.halt(failure);
        }
        let failure = Halt::Damaged(failure.to_string());
        if self.diverged_at.is_none() && self.has_quorum_without_self(|_| true) {
            self.begin_resync_wait(now, Some(failure));
        } else {
            self.halt(failure);
        }
    }

    /// Returns `true` if the other members for which `counts` is `true` form a quorum.
    fn has_quorum_without_self(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.membership().is_quorum(|id| id != self.raft.id() && counts(id))
    }

    fn begin_resync_wait(&mut self, now: Time, failure: Option<Halt>) {
        self.report_damage();
        self.stop_serving(Divergence::Damage(self.machine.applied()));
        let give_up_at = now + GIVE_UP_TIMEOUTS * self.file_scheduler.election_timeout;
        self.file_scheduler.resync_wait =
            Some(ResyncWait { next_request_at: now, give_up_at, failure });
    }

    fn report_damage(&mut self) {
        if !std::mem::replace(&mut self.file_scheduler.is_reported, true) {
            self.ready.damage = self.machine.damage();
        }
    }

    /// Advances the recovery from a corrupt file: stops serving, requests the resync, or gives up,
    /// depending on what is due.
    fn continue_resync_wait(&mut self, now: Time) {
        if !self.has_stopped_applying() && self.machine.damage().is_some() {
            self.report_damage();
            let can_resync = self.has_quorum_without_self(|id| self.peers.is_linked(id));
            let is_idle = !self.is_machine_busy() && !self.stopping;
            if can_resync && is_idle && self.file_scheduler.next_resync_at <= now {
                self.begin_resync_wait(now, None);
            }
        }

        let FileScheduler { resync_wait, election_timeout, next_resync_at, .. } =
            &mut self.file_scheduler;
        if let Some(expired) = resync_wait.take_if(|wait| wait.give_up_at <= now) {
            let rank = self.raft.membership().members.range(..self.raft.id()).count() as u64;
            *next_resync_at = now + (SERVE_TIMEOUTS + rank * GIVE_UP_TIMEOUTS) * *election_timeout;
            match expired.failure {
                Some(failure) => self.halt(failure),
                None => self.resume_serving(),
            }
        } else if let Some(wait) = resync_wait
            && wait.next_request_at <= now
        {
            wait.next_request_at = now + REQUEST_TIMEOUTS * *election_timeout;
            self.ask_for_resync();
        }
    }

    /// Sends a resync request to all connected peers. A member that has stopped serving ignores
    /// Raft messages, so it does not know which peer is the leader. All peers except the leader
    /// reject the request.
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
