//! The thread that merges and cleans the files of the store, beside the one for snapshots. Its work takes some time, and
//! the process may end in the middle of a step.

use std::sync::Arc;

use raftwright_log::SnapshotError;
use raftwright_server::FileWork;
use raftwright_server::storage::snapshots::{SnapshotDone, SnapshotJob, SnapshotWorker};

use super::state_machine::may_crash;
use super::{Host, Incoming, Process};
use crate::faults::disk::record_misdirected_write;
use crate::probes::Probe;
use crate::world::World;
use crate::world::clock::Work;
use crate::world::random::pick;

/// Numbers of steps in one job. A step with tiny sizes visits a single entry, so most jobs must do many.
const STEPS: [u64; 4] = [1, 8, 64, 64];

/// One job in this many waits for up to an election timeout, while checkpoints and compactions go on.
const SLOW_ONE_IN: u64 = 8;

/// One job in this many has a crash point.
const CRASH_ONE_IN: u64 = 32;

/// Upper limit for the disk operations that still succeed when a job is interrupted.
const OPERATIONS_MAX: u64 = 4;

/// The simulated thread for background work, and the work that it has been given.
#[derive(Debug)]
pub(super) struct FileThread {
    worker: SnapshotWorker,
    work: Option<Arc<dyn FileWork>>,
}

impl FileThread {
    pub(super) const fn new(worker: SnapshotWorker) -> Self {
        Self { worker, work: None }
    }

    /// Does up to this many steps of its work. Returns the result of the last one, if it had work.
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
    /// Returns `true` if a thread of the server works on snapshots or on the files of the store.
    pub(crate) fn works_on_files(&self) -> bool {
        let workers = self.process.as_ref().and_then(|process| process.workers.as_ref());
        workers.is_some_and(|it| it.files.work.is_some() || !it.snapshot_jobs.is_empty())
    }
}

impl Process {
    /// Begins background work, which ends after a random time.
    pub(super) fn begin_file_work(&mut self, world: &mut World, work: Arc<dyn FileWork>) {
        let Some(workers) = &mut self.workers else { return };
        if workers.files.work.replace(work).is_some() {
            world
                .checkers
                .fail("state files", format!("{} orders two steps at once", self.address));
        }
        let is_slow = !world.faults_ended && world.random.below(SLOW_ONE_IN) == 0;
        let usual = 1 + world.random.below(if is_slow { world.settings.t } else { 20 });
        let delay = self.sim_disk.operation_time(world.time(), usual);
        self.schedule(world, delay, Work::Files);
    }

    /// Does the background work, if there is any, and queues its result for the server.
    pub(crate) fn complete_file_work(&mut self, world: &mut World) {
        let Some(workers) = self.workers.as_mut().filter(|it| it.files.work.is_some()) else {
            return;
        };
        world.trace(format_args!("{} merges or cleans", self.address));
        let steps = pick(&mut world.random, STEPS);
        let result = match may_crash(world) && world.random.below(CRASH_ONE_IN) == 0 {
            true => {
                let operations = world.random.below(OPERATIONS_MAX);
                self.sim_disk.with_crash_point(operations, || workers.files.run(steps))
            }
            false => workers.files.run(steps),
        };
        record_misdirected_write(world, self.index, &self.sim_disk);
        world.checkers.probe_if(self.sim_disk.has_stopped(), Probe::FileWorkCut);
        match result {
            Ok(None) => {}
            Ok(Some(done)) => {
                let has_failed = matches!(done, SnapshotDone::Maintained { has_failed: true });
                world.checkers.probe_if(has_failed, Probe::FileWorkFails);
                self.queue_own_input(world, Incoming::Snapshot(done));
            }
            Err(error) => self.ends = Some(error.to_string()),
        }
    }

    /// Ends the server's process during background work: some, all or nothing of it takes effect.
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
