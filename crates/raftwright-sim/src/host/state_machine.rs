//! The work of a simulated server's state machine. In some runs it takes time. Meanwhile the server
//! goes on, and may be killed, or receive a snapshot that replaces the state machine.

use raftwright_server::replica::MachineJob;
use raftwright_server::server::Member;

use super::{Host, Process};
use crate::host::observed_store::StoreState;
use crate::world::World;
use crate::world::clock::ScheduledEvent;

impl Host {
    /// Returns the index of this host and the start of its server, if that runs as a member. Each start has
    /// its own state machine.
    pub(crate) fn member_start(&self) -> Option<(usize, u64)> {
        self.member().and(self.process.as_ref()).map(|process| (self.index, process.start))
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
        let (host, start) = (self.index, self.start);
        let delay = 1 + world.random.below(delay_max);
        world.schedule_after(delay, ScheduledEvent::MachineWorked { host, start });
        world.checkers.probe("state machine busy");
    }

    /// Ends the work of the state machine that takes time, if there is any. Then runs the server, which
    /// may have been suspended meanwhile and have timers that are due.
    pub fn complete_machine_job(&mut self, world: &mut World) {
        let Some(job) = self.machine_job.take() else { return };
        world.checkers.step_begins(self.index, world.now());
        self.finish_machine_job(world, *job);
        self.run_server_step(world);
    }

    /// Does the work of the state machine, and passes the result to the server.
    fn finish_machine_job(&mut self, world: &mut World, job: MachineJob) {
        let Some(member) = self.server.member_mut() else { return };
        if !member.replica().is_working_on(&job) {
            world.checkers.probe("busy state machine replaced");
        }
        let result = job.run();
        self.observe_server(world, |server, now, observer| {
            if let Some(member) = server.member_mut() {
                member.finish_job(now, result, observer);
            }
        });
    }
}
