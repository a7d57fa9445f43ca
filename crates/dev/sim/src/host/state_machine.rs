//! Runs the jobs of a simulated server's state machine.
//!
//! In some runs, a job takes simulated time. The server keeps running in the meantime, so it may be
//! killed, or receive a snapshot that replaces the state machine, before the job finishes.

use raftwright_replica::Persistence;
use raftwright_replica::replica::{MachineJob, MachineResult};
use raftwright_replica::server::Member;

use super::{Host, Process};
use crate::faults::disk::record_misdirected_write;
use crate::host::observed_store::{StoreObserver, StoreState};
use crate::probes::Probe;
use crate::schedule::Schedule;
use crate::world::World;
use crate::world::clock::Work;

/// The maximum number of disk operations in one database commit.
const COMMIT_OPERATIONS: u64 = 6;

/// The maximum number of disk operations in one memtable flush.
const FLUSH_OPERATIONS: u64 = 12;

impl Host {
    /// Returns the host index and the current start number, if the server is running as a member.
    /// The start number changes with every restart, so the pair identifies one running member.
    pub(crate) fn member_start(&self) -> Option<(usize, u64)> {
        let process = self.process.as_ref()?;
        self.member().is_some().then_some((self.index, process.start))
    }

    /// Returns the observer of the server's state machine, if the server runs as a member.
    pub(crate) fn store_observer(&self) -> Option<&StoreObserver> {
        let process = self.process.as_ref()?;
        self.member().is_some().then_some(&process.resources.store_observer)
    }

    /// Returns `true` if the server is a member that has stopped serving because its state or log
    /// diverged from the rest of the cluster.
    pub(crate) fn has_stopped_serving(&self) -> bool {
        self.member().is_some_and(|member| member.replica().status().diverged_at.is_some())
    }

    /// Calls `read` on the server's store, if the server is running.
    pub(crate) fn read_store(&self, read: impl FnOnce(StoreState<'_>)) {
        if let Some(process) = &self.process {
            process.resources.store_observer.read_store(read);
        }
    }

    /// Returns the revision of the snapshot that the store was restored from, which is 0 if there was
    /// none. Returns `None` if the store is not readable.
    pub(crate) fn restored_revision(&self) -> Option<u64> {
        let mut revision = None;
        self.read_store(|state| revision = Some(state.restored_revision));
        revision
    }

    /// Returns the index of the last entry that the member has applied, or 0 if there is no member.
    pub(crate) fn applied_index(&self) -> raftwright_core::Index {
        self.member().map(|member| member.replica().applied_index()).unwrap_or_default()
    }

    /// Completes the state machine's pending job immediately.
    pub(crate) fn complete_machine_job(&mut self, world: &mut World) {
        world.set_current_actor(self.participant());
        if let Some(process) = &mut self.process {
            process.complete_machine_job(world);
        }
        self.handle_process_end(world);
    }
}

impl Process {
    /// Starts the state machine's next job, if there is one. Most jobs complete immediately, and
    /// some are delayed.
    pub(super) fn start_machine_job(&mut self, world: &mut World) {
        let Some(job) = self.server.member_mut().and_then(Member::take_job) else { return };
        if world.stuck_machines.contains(&self.index) {
            self.machine_job = Some(job);
            return;
        }
        let delay_max = world.settings.machine_delay_max;
        if delay_max == 0 || world.faults_ended || world.random.below(4) > 0 {
            return self.finish_machine_job(world, *job);
        }
        self.machine_job = Some(job);
        let delay = 1 + world.random.below(delay_max);
        self.schedule(world, delay, Work::Machine);
        world.checkers.probe(Probe::MachineBusy);
    }

    /// Completes the delayed job, if there is one. Then runs a server step, because the server may
    /// have been paused and have timers that are due.
    pub(crate) fn complete_machine_job(&mut self, world: &mut World) {
        let Some(job) = self.machine_job.take() else { return };
        world.checkers.step_begins(self.index, world.now());
        self.finish_machine_job(world, *job);
        self.run_server_step(world);
    }

    /// Runs a state machine job, and passes the result to the server.
    fn finish_machine_job(&mut self, world: &mut World, job: MachineJob) {
        let Some(replica) = self.server.member().map(Member::replica) else { return };
        let is_replaced = !replica.is_working_on(&job);
        world.checkers.probe_if(is_replaced, Probe::MachineReplaced);
        let result = if replica.summary().persistence() == Persistence::Database {
            let base = replica.summary().restored_snapshot().map(|base| base.at.index);
            let restores = base > Some(world.checkers.entry_in_database(self.index).index);
            let Some(result) = self.run_on_disk(world, job, restores && !is_replaced) else {
                return;
            };
            if is_replaced {
                // Discard what the replaced state machine did. With an in-memory state machine, the
                // checkers would not see it either.
                drop(self.resources.store_observer.take_activity());
            }
            result
        } else if world.settings.has_files {
            let Some(result) = self.run_with_files(world, job) else { return };
            result
        } else {
            job.run()
        };
        self.observe_server(world, |server, now, observer| {
            if let Some(member) = server.member_mut() {
                member.finish_job(now, result, observer);
            }
        });
    }

    /// Runs a job of a state machine that has a database on disk. `restores` is `true` if the job
    /// restores a leader's snapshot into the database. Returns `None` if the process crashes during
    /// a commit.
    fn run_on_disk(
        &self,
        world: &mut World,
        job: MachineJob,
        restores: bool,
    ) -> Option<MachineResult> {
        let crash_one_in = if restores { 2 } else { 100 };
        let result = if may_crash(world) && world.random.below(crash_one_in) == 0 {
            self.sim_disk.with_crash_point(world.random.below(COMMIT_OPERATIONS), || job.run())
        } else {
            job.run()
        };
        let has_committed = world.checkers.check_database(self.index, &self.sim_disk);
        let has_stopped = self.sim_disk.has_stopped();
        match (has_stopped, has_committed, restores) {
            (true, _, true) => world.checkers.probe(Probe::FillingCut),
            (true, _, false) => world.checkers.probe(Probe::CommitCut),
            (false, true, true) => world.checkers.probe(Probe::DatabaseFilled),
            (false, true, false) => world.checkers.probe(Probe::DatabaseCommitted),
            (false, false, _) => {}
        }
        (!has_stopped).then_some(result)
    }

    /// Runs a job of a store that uses files. The job may read those files or flush the memtable.
    /// Returns `None` if the process crashes during the job.
    fn run_with_files(&self, world: &mut World, job: MachineJob) -> Option<MachineResult> {
        let before = self.sim_disk.counters();
        let result = if may_crash(world) && world.random.below(16) == 0 {
            self.sim_disk.with_crash_point(world.random.below(FLUSH_OPERATIONS), || job.run())
        } else {
            job.run()
        };
        record_misdirected_write(world, self.index, &self.sim_disk);
        let (after, has_stopped) = (self.sim_disk.counters(), self.sim_disk.has_stopped());
        let has_flushed = after.created_files > before.created_files;
        world.checkers.probe_if(after.reads > before.reads, Probe::ColdRead);
        world.checkers.probe_if(has_flushed, Probe::ApplyFlushes);
        world.checkers.probe_if(has_flushed && has_stopped, Probe::FlushCut);
        world.checkers.probe_if(after.rejected_writes > before.rejected_writes, Probe::FlushFull);
        (!has_stopped).then_some(result)
    }
}

/// Returns `true` if the simulator may add crashes during state machine jobs and file maintenance,
/// on top of the scheduled faults.
pub(super) const fn may_crash(world: &World) -> bool {
    // These schedules check exactly what happens to the leader, and extra crashes would disturb
    // that.
    let is_exact = matches!(
        world.settings.schedule,
        Schedule::SlowLeaderDisk | Schedule::FullWindow | Schedule::SlowNotDown
    );
    !is_exact && !world.faults_ended
}
