//! Simulates a server's snapshot thread, which runs one job at a time. Each job takes simulated
//! time, and the process may crash in the middle of a job.

use raftwright_replica::storage::file_repair::{RepairDone, RepairStep};
use raftwright_replica::storage::snapshots::{SnapshotDone, SnapshotJob};

use super::{Incoming, Process};
use crate::disk::FailureMode;
use crate::faults::disk::record_misdirected_write;
use crate::probes::Probe;
use crate::world::World;
use crate::world::clock::Work;

/// When a job is interrupted, fewer than this many disk operations succeed before the crash.
const OPERATIONS_MAX: u64 = 16;

impl Process {
    /// Returns the snapshot job that is running.
    pub(super) fn snapshot_job(&self) -> Option<&SnapshotJob> {
        self.workers.as_ref()?.snapshot_jobs.front()
    }

    /// Queues a snapshot job, and starts it if no other job is running.
    pub(super) fn queue_snapshot(&mut self, world: &mut World, job: SnapshotJob) {
        let Some(workers) = &mut self.workers else { return };
        if let SnapshotJob::Begin { keeps_files: true, .. } = job {
            world.checkers.check_may_keep_files(self.index);
        }
        workers.snapshot_jobs.push_back(job);
        if workers.snapshot_jobs.len() == 1 {
            self.schedule_snapshot_job(world);
        }
    }

    /// Schedules the completion of the job at the front of the queue, after a random duration.
    fn schedule_snapshot_job(&self, world: &mut World) {
        let restores = matches!(self.snapshot_job(), Some(SnapshotJob::Finish(_)));
        let limit = match (world.faults_ended, world.random.below(4)) {
            (true, _) => 3,
            (false, _) if restores && world.settings.slow_restore => 4 * world.settings.t,
            // Take long enough for the cluster to change in the meantime.
            (false, 0) => world.settings.t / 2,
            (false, _) => world.settings.sync,
        };
        let usual = 1 + world.random.below(limit);
        // An injected fault may delay this host's jobs until a given time.
        let delay_min = match world.injected_faults.snapshot_delay {
            Some((host, until)) if host == self.index && !world.faults_ended => {
                until.0.saturating_sub(world.time().0)
            }
            _ => 0,
        };
        let delay = self.sim_disk.operation_time(world.time(), usual).max(delay_min);
        self.schedule(world, delay, Work::Snapshot);
    }

    /// Completes the running snapshot job, and starts the next one.
    pub(crate) fn complete_snapshot_job(&mut self, world: &mut World) {
        self.run_next_snapshot_job(world);
        if self.snapshot_job().is_some() && self.ends.is_none() {
            self.schedule_snapshot_job(world);
        }
    }

    /// Runs the first snapshot job in the queue, and queues its result for the server.
    fn run_next_snapshot_job(&mut self, world: &mut World) {
        let Some(workers) = &mut self.workers else { return };
        let Some(job) = workers.snapshot_jobs.pop_front() else { return };
        world.trace(format_args!("{} works on {job:?}", self.address));
        let discards = matches!(job, SnapshotJob::Discard(_));
        let hashed_at = if let SnapshotJob::Hash(frozen) = &job { Some(frozen.at()) } else { None };
        if let SnapshotJob::Begin { info, .. } = job {
            world.checkers.snapshot_offered(self.index, info);
            world.checkers.kept_history_of(self.index).received.insert(info.id);
        }
        let result = workers.snapshots.run(job);
        if let (Some(at), Ok(Some(SnapshotDone::Hashed(hash)))) = (hashed_at, &result) {
            world.checkers.check_hash(self.index, at, &hash.clone().map(|it| it.state));
        }
        record_misdirected_write(world, self.index, &self.sim_disk);
        match result {
            Ok(None) if discards => world.checkers.files_discarded(self.index, &self.sim_disk),
            Ok(None) => {}
            Ok(Some(done)) => {
                self.check_snapshot_result(world, &done);
                // Some of the checkpoints end a defragmentation.
                if let SnapshotDone::Written(Ok(info)) = &done
                    && world.settings.has_files
                    && info.id.index.0.is_multiple_of(8)
                {
                    self.erase_log(world);
                }
                self.queue_own_input(world, Incoming::Snapshot(done));
            }
            Err(error) => self.ends = Some(error.to_string()),
        }
    }

    /// Passes the result of a snapshot job to the checkers.
    fn check_snapshot_result(&self, world: &mut World, done: &SnapshotDone) {
        match done {
            SnapshotDone::Written(Ok(info)) => {
                world.checkers.probe(Probe::SnapshotTaken);
                world.checkers.check_snapshots_on_disk(self.index, &self.sim_disk);
                world.checkers.check_files_precede_snapshot(self.index, &self.sim_disk);
                world.checkers.check_written_snapshot(self.index, info.id, &self.sim_disk);
            }
            SnapshotDone::Written(Err(_)) => world.checkers.probe(Probe::SnapshotFull),
            SnapshotDone::Unencodable(error) => world.checkers.fail("snapshot", error.clone()),
            SnapshotDone::Hashed(_) => world.checkers.probe(Probe::StateHashed),
            SnapshotDone::Received(Ok(machine)) => {
                world.checkers.check_snapshots_on_disk(self.index, &self.sim_disk);
                world.checkers.check_files_precede_snapshot(self.index, &self.sim_disk);
                world.checkers.check_restored_machine(self.index, machine);
            }
            SnapshotDone::SetAside(..) => world.checkers.state_set_aside(self.index),
            SnapshotDone::Scrubbed { .. } => world.checkers.probe(Probe::Scrubbed),
            SnapshotDone::Repair(RepairDone::Step(_, RepairStep::Loaded(machine, _))) => {
                world.checkers.check_snapshots_on_disk(self.index, &self.sim_disk);
                world.checkers.check_files_precede_snapshot(self.index, &self.sim_disk);
                world.checkers.check_restored_machine(self.index, machine);
            }
            SnapshotDone::Repair(RepairDone::Response(_, Ok(_))) => {
                world.checkers.probe(Probe::DataFetched)
            }
            SnapshotDone::Maintained { .. }
            | SnapshotDone::Checked(..)
            | SnapshotDone::Repair(_)
            | SnapshotDone::Opened { .. }
            | SnapshotDone::Read { .. }
            | SnapshotDone::Answered(_)
            | SnapshotDone::Wanted(..)
            | SnapshotDone::Received(Err(_)) => {}
        }
    }

    /// Finishes all snapshot jobs, before the server stops being a member.
    pub(super) fn finish_snapshot_jobs(&mut self, world: &mut World) {
        while self.snapshot_job().is_some() && self.ends.is_none() {
            self.run_next_snapshot_job(world);
        }
    }

    /// Simulates a crash during the running snapshot job. None, some or all of the job takes
    /// effect.
    pub(super) fn interrupt_snapshot_job(&mut self, world: &mut World) {
        let Some(workers) = &mut self.workers else { return };
        let Some(job) = workers.snapshot_jobs.pop_front() else { return };
        if self.sim_disk.has_stopped() || world.random.below(2) == 0 {
            return;
        }
        self.sim_disk.set_crash_point(world.random.below(OPERATIONS_MAX), FailureMode::Stop);
        // The crash happens during this job or just after it.
        let _ended = workers.snapshots.run(job);
        world.checkers.probe_if(self.sim_disk.has_stopped(), Probe::SnapshotCut);
        self.sim_disk.clear_crash_point();
    }
}
