//! The kept history of a simulated server: its period, how its files give way on a short disk, the faults
//! that hit only those files, and the moments at which an administrator reads it.

use raftwright_core::Random;
use raftwright_log::Space;
use raftwright_replica::disk_budget::Volume;
use raftwright_store::{Keys, Selection};

use super::state_machine::may_crash;
use super::{Host, Process};
use crate::checkers::KeptState;
use crate::client::workload::random_keys;
use crate::probes::Probe;
use crate::schedule::Schedule;
use crate::world::World;
use crate::world::clock::{ScheduledEvent, Work};
use crate::world::random::{pick, random_stream};

const DAY_MS: u64 = 86_400_000;

/// With less free space in bytes, no file may be kept.
const SHORT_BYTES: u64 = 1 << 20;

/// Draws for how many milliseconds a starting server keeps compacted history. An operator seldom
/// changes that.
pub(super) fn draw_undo_period(world: &World, host: usize) -> u64 {
    let (t, random) = (world.settings.t, &mut random_now(world, "undo period", host));
    let usual = &mut random_stream(world.plan.seed, "usual undo period", host as u64);
    let random = if random.below(8) == 0 { random } else { usual };
    pick(random, [DAY_MS, DAY_MS, DAY_MS, DAY_MS, DAY_MS, 5 * t, t, 0])
}

impl Host {
    /// Compares all that the server knows of its past with the model.
    pub(crate) fn check_past(&self, world: &mut World) {
        if let Some(process) = &self.process {
            process.read_past(world, Keys::prefix(""));
        }
    }
}

impl Process {
    /// Lets the kept files give way, as a server does before it measures the free space.
    pub(super) fn fit_kept_files(&self, world: &mut World) {
        let Some(workers) = self.workers.as_ref().filter(|_| world.settings.has_files) else {
            return;
        };
        let Some(kept) = workers.state_files.kept() else { return };
        let free = self.free_disk_space(world);
        let has_given_way = kept.fit_to_disk(Volume { size: Space::Unknown, free });
        world.checkers.probe_if(has_given_way, Probe::KeptFilesGiveWay);
        world.checkers.kept_history_of(self.index).disk_measured(self.sim_disk.is_filled());

        // After an error, the server may not know of a file, or may have failed to remove it.
        if self.resources.undo_ms.is_none()
            || self.sim_disk.has_stopped()
            || self.sim_disk.counters().errors > 0
        {
            return;
        }
        let bytes = self.sim_disk.kept_bytes();
        let bytes_max = if free.as_limit() < SHORT_BYTES { 0 } else { kept.bytes() };
        if bytes > bytes_max {
            let what = format!(
                "{} keeps {bytes} bytes instead of {bytes_max}, with {free:?} free",
                self.address
            );
            world.checkers.fail("history gives way", what);
        }
    }

    /// Checks how far the history reaches after a step. Sometimes reads it after a restart.
    pub(super) fn observe_kept_history(&self, world: &mut World) {
        if !world.settings.has_files || !self.is_past_readable() {
            return;
        }
        let Some(member) = self.server.member() else { return };
        let (raft, counters) = (member.replica().raft(), self.sim_disk.counters());
        let state = KeptState {
            now: world.now(),
            undo_ms: self.resources.undo_ms.unwrap_or(0),
            is_disk_filled: self.sim_disk.is_filled(),
            disk_errors: counters.errors + counters.rejected_writes,
            leads_in: raft.is_leader().then(|| raft.term()),
        };
        self.resources.store_observer.read_store(|it| {
            world.checkers.check_reach(self.index, it.store, state);
        });

        if let Some(lost_power) = world.checkers.kept_history_of(self.index).stopped.take()
            && self.sim_disk.kept_bytes() > 0
            && random_now(world, "read after a restart", self.index).below(2) == 0
            && self.read_past(world, Keys::prefix(""))
        {
            world.checkers.probe(Probe::KeptFilesReadAfterRestart);
            world.checkers.probe_if(lost_power, Probe::KeptFilesReadAfterPowerCut);
        }
    }

    /// Occasionally takes kept files away, or reads them.
    pub(super) fn disturb_or_read_kept_history(&self, world: &mut World) {
        let Some(kept) = self.workers.as_ref().and_then(|it| it.state_files.kept()) else { return };
        if kept.bytes() == 0 || !self.is_past_readable() {
            return;
        }
        let random = &mut random_now(world, "kept files", self.index);
        match random.below(24) {
            // A full disk has room for no file, so this lowers the limit to discard only some.
            0 | 1 if may_crash(world) => {
                kept.set_limits(random.below(kept.bytes()), 0);
                kept.fit_to_disk(Volume::default());
                kept.set_limits(u64::MAX, 0);
                world.trace(format_args!("{} discards kept files", self.address));
                world.checkers.probe_if(kept.bytes() > 0, Probe::SomeKeptFilesDiscarded);
                world.checkers.kept_history_of(self.index).excuse();
            }
            2 if may_crash(world) => {
                let Some(name) = self.sim_disk.corrupt_kept_file(random) else { return };
                world.trace(format_args!("{}: {name} is lost or corrupted", self.address));
                world.checkers.probe(Probe::KeptFileCorrupted);
                world.checkers.kept_history_of(self.index).excuse();
            }
            // The scheduled faults seldom fill a disk while it has kept files.
            3 if may_crash(world) && world.settings.schedule == Schedule::Random => {
                let time = random.below(world.settings.t);
                world.trace(format_args!("the disk of {} is full for {time} ms", self.address));
                self.sim_disk.fill_with_other_data(0);
                self.schedule(world, random.below(time + 1), Work::FreeSpace);
                world.schedule_after(time, ScheduledEvent::RoomAgain { host: self.index });
            }
            4 => drop(self.read_past(world, random_keys(random))),
            5 => drop(self.read_past(world, Keys::prefix(""))),
            6 if may_crash(world) && random.below(2) == 0 => {
                world.trace(format_args!("{} defragments its store", self.address));
                self.resources.store_observer.read_store(|it| it.store.defragment());
                world.checkers.probe(Probe::KeptHistoryErased);
                world.checkers.kept_history_of(self.index).is_erasing = true;
            }
            _ => {}
        }
    }

    /// Returns `true` if the member would serve a query.
    fn is_past_readable(&self) -> bool {
        self.server.member().is_some_and(|it| !it.replica().summary().is_blocked())
            && self.ends.is_none()
            && !self.sim_disk.has_stopped()
            && self.resources.store_observer.is_readable()
    }

    /// Reads the past of some keys as an administrator, and compares it with the model. Returns `true` if
    /// that has needed a kept file.
    fn read_past(&self, world: &mut World, keys: Keys) -> bool {
        if !self.is_past_readable() {
            return false;
        }
        let opened = self.sim_disk.counters().opened_kept_files;
        let (view, applied) = self.resources.store_observer.past();
        world.checkers.check_past(self.index, view, applied, Selection::of(keys));
        let has_opened = self.sim_disk.counters().opened_kept_files > opened;
        world.checkers.probe_if(has_opened, Probe::KeptFilesRead);
        has_opened
    }
}

/// Returns a random stream for this instant, whose use affects no other decision.
fn random_now(world: &World, purpose: &str, host: usize) -> Random {
    random_stream(world.plan.seed, purpose, world.time().0 * 64 + host as u64)
}
