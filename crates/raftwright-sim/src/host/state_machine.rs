//! The work of a simulated server's state machine. In some runs it takes time. Meanwhile the server
//! goes on, and may be killed, or receive a snapshot that replaces the state machine.

use raftwright_server::Persistence;
use raftwright_server::replica::{MachineJob, MachineResult};
use raftwright_server::server::Member;

use super::{Host, Process};
use crate::faults::disk::record_misdirected_write;
use crate::host::observed_store::{StoreObserver, StoreState};
use crate::probes::Probe;
use crate::schedule::Schedule;
use crate::world::World;
use crate::world::clock::Work;

/// Number of disk operations in the commit of a database, at most.
const COMMIT_OPERATIONS: u64 = 6;

/// Number of disk operations in a flush, at most.
const FLUSH_OPERATIONS: u64 = 12;

impl Host {
    /// Returns the index of this host and the start of its server, if that runs as a member. Each start has
    /// its own state machine.
    pub(crate) fn member_start(&self) -> Option<(usize, u64)> {
        self.member().and(self.process.as_ref()).map(|process| (self.index, process.start))
    }

    /// Returns the observer of the server's state machine, if the server runs as a member.
    pub(crate) fn store_observer(&self) -> Option<&StoreObserver> {
        self.member().and(self.process.as_ref()).map(|process| &process.resources.store_observer)
    }

    /// Returns `true` if the server runs as a member that has found itself to differ from the others.
    pub(crate) fn has_stopped_serving(&self) -> bool {
        self.member().is_some_and(|member| member.replica().status().diverged_at.is_some())
    }

    /// Reads the store of the server, if it runs.
    pub(crate) fn read_store(&self, read: impl FnOnce(StoreState<'_>)) {
        if let Some(process) = &self.process {
            process.resources.store_observer.read_store(read);
        }
    }

    /// Ends the work of the server's state machine at once.
    pub(crate) fn complete_machine_job(&mut self, world: &mut World) {
        if let Some(process) = &mut self.process {
            process.complete_machine_job(world);
        }
        self.handle_process_end(world);
    }
}

impl Process {
    /// Gives the state machine its next work, if there is any.
    pub(super) fn start_machine_job(&mut self, world: &mut World) {
        let Some(job) = self.server.member_mut().and_then(Member::take_job) else { return };
        let delay_max = world.settings.machine_delay_max;
        if delay_max == 0 || world.faults_ended || world.random.below(4) > 0 {
            return self.finish_machine_job(world, *job);
        }
        self.machine_job = Some(job);
        let delay = 1 + world.random.below(delay_max);
        self.schedule(world, delay, Work::Machine);
        world.checkers.probe(Probe::MachineBusy);
    }

    /// Ends the work of the state machine that takes time, if there is any. Then runs the server, which
    /// may have been suspended meanwhile and have timers that are due.
    pub(crate) fn complete_machine_job(&mut self, world: &mut World) {
        let Some(job) = self.machine_job.take() else { return };
        world.checkers.step_begins(self.index, world.now());
        self.finish_machine_job(world, *job);
        self.run_server_step(world);
    }

    /// Does the work of the state machine, and passes the result to the server.
    fn finish_machine_job(&mut self, world: &mut World, job: MachineJob) {
        let Some(replica) = self.server.member().map(Member::replica) else { return };
        let is_replaced = !replica.is_working_on(&job);
        world.checkers.probe_if(is_replaced, Probe::MachineReplaced);
        let result = if replica.machine().persistence() == Persistence::Database {
            let base = replica.machine().restored_snapshot().map(|base| base.at.index);
            let fills = base > Some(world.checkers.entry_in_database(self.index).index);
            let Some(result) = self.run_on_disk(world, job, fills && !is_replaced) else { return };
            if is_replaced {
                // As with a state in memory, nobody sees what the replaced machine did.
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

    /// Does the work of a state machine on disk; `fills` if that is to restore a leader's snapshot. Returns `None` if
    /// the process ends at a step of a commit.
    fn run_on_disk(
        &self,
        world: &mut World,
        job: MachineJob,
        fills: bool,
    ) -> Option<MachineResult> {
        let result = match may_crash(world) && world.random.below(if fills { 2 } else { 100 }) == 0
        {
            true => {
                self.sim_disk.with_crash_point(world.random.below(COMMIT_OPERATIONS), || job.run())
            }
            false => job.run(),
        };
        let has_committed = world.checkers.check_database(self.index, &self.sim_disk);
        let has_stopped = self.sim_disk.has_stopped();
        match (has_stopped, has_committed, fills) {
            (true, _, true) => world.checkers.probe(Probe::FillingCut),
            (true, _, false) => world.checkers.probe(Probe::CommitCut),
            (false, true, true) => world.checkers.probe(Probe::DatabaseFilled),
            (false, true, false) => world.checkers.probe(Probe::DatabaseCommitted),
            (false, false, _) => {}
        }
        (!has_stopped).then_some(result)
    }

    /// Does the work of a store that reads its files, and may flush. Returns `None` if the process ends meanwhile.
    fn run_with_files(&self, world: &mut World, job: MachineJob) -> Option<MachineResult> {
        let before = self.sim_disk.counters();
        let result = match may_crash(world) && world.random.below(16) == 0 {
            true => {
                self.sim_disk.with_crash_point(world.random.below(FLUSH_OPERATIONS), || job.run())
            }
            false => job.run(),
        };
        record_misdirected_write(world, self.index, &self.sim_disk);
        let (after, has_stopped) = (self.sim_disk.counters(), self.sim_disk.has_stopped());
        let has_flushed = after.created_files > before.created_files;
        world.checkers.probe_if(after.reads > before.reads, Probe::ColdRead);
        world.checkers.probe_if(has_flushed, Probe::ApplyFlushes);
        world.checkers.probe_if(has_flushed && has_stopped, Probe::FlushCut);
        world.checkers.probe_if(after.refused_writes > before.refused_writes, Probe::FlushFull);
        (!has_stopped).then_some(result)
    }
}

/// Returns `true` if a process may end in the work of its state machine or on its files, without a fault of the schedule.
pub(super) const fn may_crash(world: &World) -> bool {
    // These schedules define what must happen to leaders.
    let is_exact = matches!(
        world.settings.schedule,
        Schedule::SlowLeaderDisk | Schedule::FullWindow | Schedule::SlowNotDown
    );
    !is_exact && !world.faults_ended
}
