//! Schedules the work on the files of a [state machine](crate::StoreHooks::HAS_FILES).
//!
//! The state machine reports what its files need, and the replica decides when the work runs. There
//! are three kinds of work: checkpoints (snapshots that only list the files), background work such
//! as LSM compaction, and the *scrub*, which slowly reads all files to detect corruption.
//! `repair/file_repair.rs` handles the corruption that is found.
//!
//! # Staggered checkpoints
//!
//! All members apply the same entries, so they would all take their checkpoints at the same moment,
//! and no quorum would be fast. Each member therefore picks a random moment for each checkpoint:
//!
//! - If log growth triggers it, the threshold is between 3/4 of the limit and the limit.
//! - If the state machine asks for it, it is delayed. For example, if the request comes 1,000
//!   entries after the last checkpoint, the member waits for up to 500 more entries, but for at
//!   most two seconds.

use raftwright_core::{Index, Random, Time};
use raftwright_log::ScrubStep;
use raftwright_log::disk_budget::reserve_with_spares;
use raftwright_protocol::fill;
use raftwright_protocol::report::files::FilesStatus;

use crate::replica::Replica;
use crate::state_machine::Persistence;
use crate::storage::snapshots::{SCRUB_BYTES, SnapshotJob};

/// Delay before retrying failed background work, in milliseconds.
const RETRY_MS: u64 = 10_000;

/// Rate limit for writing checkpoint files, in bytes per millisecond (10 MB/s).
///
/// Sessions and leases can make a checkpoint's own file large. After each checkpoint, the state
/// machine has to wait in proportion to that file's size before it gets another.
const CHECKPOINT_BYTES_PER_MS: u64 = 10_000;

/// Maximum random delay of a checkpoint that the state machine has asked for, in milliseconds.
const CHECKPOINT_DELAY_MS_MAX: u64 = 2000;

/// The scrub speeds up as the files grow, so that a pass takes at most this many milliseconds.
const SCRUB_PASS_MS: u64 = 3 * 3_600_000;
/// Limits of the pause between two steps of the scrub, in milliseconds. With the shortest pause, it
/// reads 32 MiB/s.
const SCRUB_PAUSE_MIN_MS: u64 = 500;
const SCRUB_PAUSE_MAX_MS: u64 = 10_000;
/// The first pass of the scrub takes up to this many steps with the shortest pause, so that a small
/// store is verified within seconds after startup.
const FIRST_SCRUB_STEPS: u32 = 16;

/// [Backpressure](crate::FileStats::backpressure_percent) counts as strong from when it reaches the
/// first percentage until it falls below the second. It fluctuates with every flush, so a single
/// threshold would never be exceeded for long. Writes at full speed can cause a few hundred percent.
const STRONG_BACKPRESSURE_BEGINS: u64 = 1600;
const STRONG_BACKPRESSURE_ENDS: u64 = 800;

/// Decides when work on the state machine's files runs.
#[derive(Debug)]
pub(crate) struct FileScheduler {
    /// Whether the files or the free space have changed, so that the state machine must be asked
    /// again what its files need.
    pub(crate) needs_refresh: bool,
    /// Earliest time for the next checkpoint that the state machine requests.
    checkpoint_at: Time,
    /// The checkpoint that the state machine has asked for is due at this time or at this applied
    /// index, whichever comes first.
    wanted_checkpoint: Option<(Time, Index)>,
    /// Percentage of the limit for log growth at which the next checkpoint is due.
    log_percent: u64,
    random: Random,
    /// Earliest time for the next step of background work. `None` while a step is running.
    work_at: Option<Time>,
    /// Whether the last step of background work has failed.
    has_work_failed: bool,
    /// Earliest time for the next step of the scrub. `None` while a step is running.
    scrub_at: Option<Time>,
    /// Number of scrub steps that may still follow the shortest pause.
    first_scrub_steps: u32,
    /// Bytes that the scrub has verified.
    scrubbed_bytes: u64,
    /// When the scrub last finished a pass over all files.
    scrubbed_at: Option<Time>,
    /// Since when the backpressure has been strong, if it is.
    backpressure_since: Option<Time>,
    /// Time of the replica's last step.
    last_step: Time,
}

impl FileScheduler {
    pub(crate) fn new(now: Time, seed: u64) -> Self {
        let mut scheduler = Self {
            needs_refresh: false,
            checkpoint_at: Time(0),
            wanted_checkpoint: None,
            log_percent: 100,
            // The Raft core uses `seed` itself.
            random: Random::new(!seed),
            work_at: Some(now),
            has_work_failed: false,
            scrub_at: Some(now + SCRUB_PAUSE_MIN_MS),
            first_scrub_steps: FIRST_SCRUB_STEPS,
            last_step: Time(0),
            scrubbed_bytes: 0,
            scrubbed_at: None,
            backpressure_since: None,
        };
        scheduler.plan_next_checkpoint();
        scheduler
    }

    /// Picks the threshold for the next checkpoint. Called whenever a checkpoint starts.
    pub(crate) const fn plan_next_checkpoint(&mut self) {
        self.wanted_checkpoint = None;
        self.log_percent = 100 - self.random.below(26);
    }

    /// Returns the log growth, at most `limit`, at which the next checkpoint is due.
    pub(crate) const fn stagger(&self, limit: u64) -> u64 {
        limit - limit / 100 * (100 - self.log_percent)
    }

    /// Returns the time at which the delay of a wanted checkpoint ends, unless it has passed.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.wanted_checkpoint.map(|(at, _)| at).filter(|at| *at > self.last_step)
    }

    /// Records a finished checkpoint. `file_bytes` is the size of the checkpoint's own file,
    /// without the files that it lists.
    pub(crate) fn note_checkpoint(&mut self, now: Time, file_bytes: u64) {
        self.checkpoint_at = now + file_bytes / CHECKPOINT_BYTES_PER_MS;
        self.needs_refresh = true;
    }

    fn note_backpressure(&mut self, now: Time, percent: u64) {
        if percent >= STRONG_BACKPRESSURE_BEGINS {
            self.backpressure_since.get_or_insert(now);
        } else if percent < STRONG_BACKPRESSURE_ENDS {
            self.backpressure_since = None;
        }
    }

    fn note_scrub_step(&mut self, now: Time, step: ScrubStep) {
        // Reads can change what the files need, even on a member that applies no commands.
        self.needs_refresh = true;
        self.scrubbed_bytes += step.verified_bytes;
        if step.is_full_pass {
            self.scrubbed_at = Some(now);
        }

        let first_steps = &mut self.first_scrub_steps;
        *first_steps = if step.has_more { first_steps.saturating_sub(1) } else { 0 };
        let steps_per_pass = step.total_bytes.div_ceil(SCRUB_BYTES).max(1);
        let pause = if *first_steps > 0 { 0 } else { SCRUB_PASS_MS / steps_per_pass };
        self.scrub_at = Some(now + pause.clamp(SCRUB_PAUSE_MIN_MS, SCRUB_PAUSE_MAX_MS));
    }
}

impl Replica {
    /// Returns how the state is kept on disk.
    pub(crate) fn persistence(&self) -> Persistence {
        self.machine.persistence()
    }

    /// Returns the disk space, in bytes, that writes must leave free for checkpoints and background
    /// work.
    pub(crate) fn bytes_reserved_for_files(&self) -> u64 {
        reserve_with_spares(self.machine.file_space.reserved_bytes, self.limits.reserved_log_bytes)
    }

    /// Returns the disk space, in bytes, that background work and the next checkpoint are about to
    /// free. Returns `None` while either of them has failed and waits for a retry.
    pub(crate) fn reclaimable_bytes(&self) -> Option<u64> {
        let FileScheduler { has_work_failed, work_at, last_step, .. } = self.file_scheduler;
        let awaits_retry = |at: Option<Time>| at.is_some_and(|at| at > last_step);
        if has_work_failed && awaits_retry(work_at) || awaits_retry(self.snapshots.file_due_at()) {
            return None;
        }
        let compacts_log = self.wants_checkpoint() || self.snapshots.is_writing();
        let log_bytes = if compacts_log { self.snapshots.log_bytes() } else { 0 };
        Some(self.machine.file_space.reclaimable_bytes + log_bytes)
    }

    /// Returns `true` if the state machine has asked for a checkpoint, which no job may be taking.
    fn wants_checkpoint(&self) -> bool {
        self.machine.idle().is_some_and(|machine| machine.wants_checkpoint)
    }

    /// Returns `true` if the state machine wants a checkpoint, and neither the rate limit nor the
    /// random delay holds it back.
    pub(crate) fn is_checkpoint_wanted(&self, now: Time) -> bool {
        let FileScheduler { checkpoint_at, wanted_checkpoint, .. } = self.file_scheduler;
        let Some((at, index)) = wanted_checkpoint else { return false };
        let is_due = at <= now || index <= self.machine.applied() || self.is_short_of_space();
        self.wants_checkpoint() && checkpoint_at <= now && is_due
    }

    /// Picks the random delay for a checkpoint that the state machine has just asked for.
    fn delay_wanted_checkpoint(&mut self, now: Time) {
        let Some(is_wanted) = self.idle_machine().map(|it| it.wants_checkpoint) else { return };
        let FileScheduler { wanted_checkpoint, random, .. } = &mut self.file_scheduler;
        if !is_wanted {
            *wanted_checkpoint = None;
        } else if wanted_checkpoint.is_none() {
            let applied = self.machine.applied().0;
            let entries = applied.saturating_sub(self.snapshots.last_started().0);
            let index = Index(applied + random.below(entries / 2 + 1));
            *wanted_checkpoint = Some((now + random.below(CHECKPOINT_DELAY_MS_MAX), index));
        }
    }

    /// Returns `true` if the next step has work to do for the files. Background work that is
    /// waiting for its retry delay does not count.
    pub(crate) fn has_file_work(&self) -> bool {
        let FileScheduler { needs_refresh, work_at, last_step, .. } = &self.file_scheduler;
        let may_work = work_at.is_some_and(|at| at <= *last_step);
        *needs_refresh || may_work && self.machine.idle().is_some_and(|it| it.file_work.is_some())
    }

    /// Starts the background work and the scrub step that are due.
    pub(crate) fn schedule_file_work(&mut self, now: Time) {
        self.file_scheduler.last_step = now;
        if let Some(files) = &self.machine.files {
            files.set_running_ms(now.0);
        }
        self.file_scheduler.note_backpressure(now, self.machine.file_stats.backpressure_percent);
        self.delay_wanted_checkpoint(now);
        // A blocked state machine does not stop the scrub, which may find more files to repair.
        if !self.condition.may_repair() {
            return;
        }

        if self.condition.may_apply()
            && self.file_scheduler.work_at.is_some_and(|at| at <= now)
            && let Some(work) = self.machine.idle_mut().and_then(|it| it.file_work.take())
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

    /// Asks the state machine again what its files need, because that has changed without a command.
    pub fn refresh_file_needs(&mut self, now: Time) {
        self.begin_call(now);
        self.file_scheduler.needs_refresh = true;
    }

    /// Returns the state of the files as of the last step, or `None` if the state is not in files.
    pub(crate) fn files_status(&self) -> Option<FilesStatus> {
        if self.persistence() != Persistence::Files {
            return None;
        }
        let scheduler = &self.file_scheduler;
        let age = |since: Time| scheduler.last_step.max(since) - since;
        // Reads change the statistics of the cache without a job.
        let current = self.idle_machine().and_then(|machine| machine.apply.statistics());
        Some(fill!(FilesStatus {
            stats: current.map_or(self.machine.file_stats, |(.., stats)| stats),
            backpressure_ms: scheduler.backpressure_since.map_or(0, age),
            scrubbed_bytes: scheduler.scrubbed_bytes,
            scrub_age_ms: scheduler.scrubbed_at.map(age),
        }))
    }

    /// Handles a finished step of background work, and schedules the next.
    pub fn handle_files_maintained(&mut self, now: Time, has_failed: bool) {
        self.begin_call(now);
        self.file_scheduler.has_work_failed = has_failed;
        self.file_scheduler.work_at = Some(if has_failed { now + RETRY_MS } else { now });
        self.file_scheduler.needs_refresh = true;
    }

    /// Handles a finished step of the scrub, and schedules the next.
    pub fn handle_files_scrubbed(&mut self, now: Time, step: ScrubStep) {
        self.begin_call(now);
        self.file_scheduler.note_scrub_step(now, step);
    }

    /// Returns `true` if this member may reuse its own files instead of fetching them with a
    /// leader's snapshot. Reuse is allowed unless this member's state is known to differ from
    /// another member's.
    #[must_use]
    pub fn trusts_own_files(&self) -> bool {
        self.state_differs_at().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many minutes the scrub pauses in one pass over `gib` GiB.
    fn minutes_per_pass(gib: u64) -> u64 {
        let step = ScrubStep { has_more: true, total_bytes: gib << 30, ..ScrubStep::default() };
        let mut scheduler =
            FileScheduler { first_scrub_steps: 0, ..FileScheduler::new(Time(0), 0) };
        scheduler.note_scrub_step(Time(0), step);
        scheduler.scrub_at.unwrap().0 * (step.total_bytes / SCRUB_BYTES) / 60_000
    }

    #[test]
    fn the_scrub_speeds_up_for_a_large_store() {
        assert_eq!([1, 20, 100, 300, 1000].map(minutes_per_pass), [10, 179, 179, 179, 533]);
    }
}
