//! Simulates the background thread that runs LSM compaction and value-log GC on the store's files.
//! It is separate from the snapshot thread. Each job takes simulated time, and the process may
//! crash in the middle of a step.

use std::sync::Arc;

use raftwright_log::SnapshotError;
use raftwright_replica::FileWork;
use raftwright_replica::storage::snapshots::{SnapshotDone, SnapshotJob, SnapshotWorker};

use super::state_machine::may_crash;
use super::{Host, Incoming, Process};
use crate::faults::disk::record_misdirected_write;
use crate::probes::Probe;
use crate::world::World;
use crate::world::clock::Work;
use crate::world::random::pick;

/// The possible numbers of steps in one job. With the tiny sizes that the simulator uses, a step
/// visits only one entry, so most jobs need many steps to make progress.
const STEPS: [u64; 4] = [1, 8, 64, 64];

/// One in this many jobs is delayed by up to an election timeout, so that checkpoints and history
/// compactions happen in the meantime.
const SLOW_ONE_IN: u64 = 8;

/// One in this many jobs gets a crash point.
const CRASH_ONE_IN: u64 = 32;

/// When a job is interrupted, fewer than this many disk operations succeed before the crash.
const OPERATIONS_MAX: u64 = 4;

/// The simulated compaction thread, and its current job.
#[derive(Debug)]
pub(super) struct FileThread {
    worker: SnapshotWorker,
    work: Option<Arc<dyn FileWork>>,
}

impl FileThread {
    pub(super) const fn new(worker: SnapshotWorker) -> Self {
        Self { worker, work: None }
    }

    /// Runs up to `steps` steps of the current job, and stops early if one fails. Returns the
    /// result of the last step, or `None` if there was no job.
    fn run(&mut self, steps: u64) -> Result<Option<SnapshotDone>, SnapshotError> {
        let Some(work) = self.work.take() else { return Ok(None) };
        let mut step = || self.worker.run(SnapshotJob::Maintain(Arc::clone(&work)));
        for _ in 1..steps {
            let done = step()?;
            if matches!(done, Some(SnapshotDone::Maintained { has_failed: true })) {
                return Ok(done);
            }
        }
        step()
    }
}

impl Host {
    /// Returns `true` if the server has a snapshot, LSM compaction or value-log GC job in progress.
    pub(crate) fn works_on_files(&self) -> bool {
        let workers = self.process.as_ref().and_then(|process| process.workers.as_ref());
        workers.is_some_and(|it| it.files.work.is_some() || !it.snapshot_jobs.is_empty())
    }
}

impl Process {
    /// Accepts a job, and schedules it to run after a random delay.
    pub(super) fn begin_file_work(&mut self, world: &mut World, work: Arc<dyn FileWork>) {
        let Some(workers) = &mut self.workers else { return };
        if workers.files.work.replace(work).is_some() {
            let what = format!("{} requested two file maintenance jobs at once", self.address);
            world.checkers.fail("state files", what);
        }
        let is_slow = !world.faults_ended && world.random.below(SLOW_ONE_IN) == 0;
        let usual = 1 + world.random.below(if is_slow { world.settings.t } else { 20 });
        let delay = self.sim_disk.operation_time(world.time(), usual);
        self.schedule(world, delay, Work::Files);
    }

    /// Runs the pending job, if there is one, and queues its result for the server.
    pub(crate) fn complete_file_work(&mut self, world: &mut World) {
        let Some(workers) = self.workers.as_mut().filter(|it| it.files.work.is_some()) else {
            return;
        };
        world.trace(format_args!("{} runs LSM compaction or value-log GC", self.address));
        let steps = pick(&mut world.random, STEPS);
        let result = if may_crash(world) && world.random.below(CRASH_ONE_IN) == 0 {
            let operations = world.random.below(OPERATIONS_MAX);
            self.sim_disk.with_crash_point(operations, || workers.files.run(steps))
        } else {
            workers.files.run(steps)
        };
        record_misdirected_write(world, self.index, &self.sim_disk);
        world.checkers.probe_if(self.sim_disk.has_stopped(), Probe::FileWorkCut);
        match result {
            Ok(None) => {}
            Ok(Some(done)) => {
                let has_failed = matches!(done, SnapshotDone::Maintained { has_failed: true });
                world.checkers.probe_if(has_failed, Probe::FileWorkFails);
                self.queue_own_input(world, Incoming::Snapshot(done));
                self.disturb_or_read_kept_history(world);
            }
            Err(error) => self.ends = Some(error.to_string()),
        }
    }

    /// Simulates a crash during the pending job. None, some or all of the job takes effect.
    pub(super) fn interrupt_file_work(&mut self, world: &mut World) {
        let Some(workers) = self.workers.as_mut().filter(|it| it.files.work.is_some()) else {
            return;
        };
        if !self.sim_disk.has_stopped() && world.random.below(4) > 0 {
            let operations = world.random.below(OPERATIONS_MAX);
            let steps = pick(&mut world.random, STEPS);
            let _ended = self.sim_disk.with_crash_point(operations, || workers.files.run(steps));
            world.checkers.probe_if(self.sim_disk.has_stopped(), Probe::FileWorkCut);
        }
    }
}
