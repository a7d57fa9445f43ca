//! One command of an operator: its options, its machine, and the promises about the pause that it causes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use raftwright_migrate::{Cluster, Error, MAX_PAUSE_MS, Operator, Probe, Progress, StopCommand};
use raftwright_store::standby::{Phase, Step};

use super::process::{Process, THEIRS, WRITE};
use super::world::World;

/// The options of a command, and what it has done.
#[derive(Default)]
pub(super) struct Invocation {
    max_pause_ms: u64,
    has_checked_servers: Cell<bool>,
    /// Time at which each life of the source was first seen with each revision.
    written_ms: RefCell<BTreeMap<(usize, u64), u64>>,
    /// Id and time of its fence, until it lifts that or sends the step `Stop`.
    fence: Cell<Option<(u64, u64)>>,
    /// Time at which its stop command ends, and how.
    stop: RefCell<Option<(u64, StopCommand)>>,
    has_aborted_stopping: Rc<Cell<bool>>,
}

impl Invocation {
    pub(super) fn new(world: &mut World) -> Self {
        let is_short = world.fault("short maximum pause", 5);
        let max_pause_ms = if is_short { 40 << world.below(4) } else { MAX_PAUSE_MS };
        Self { max_pause_ms, ..Self::default() }
    }
}

impl Process<'_> {
    /// Runs a cutover, and watches its pause.
    pub(super) async fn watch_pause<T>(
        self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let own = self.invocation;
        let mut work = pin!(work);
        let watched = poll_fn(|context| {
            let mut world = self.world();
            let newest = (world.earlier.len(), world.source.store.revision());
            own.written_ms.borrow_mut().entry(newest).or_insert(world.now);
            let is_over =
                own.fence.get().is_some_and(|(_, since)| world.now > since + own.max_pause_ms);
            world.require(!is_over, "standby pause", "writes pause for longer than the maximum");
            drop(world);
            work.as_mut().poll(context)
        });
        let result = watched.await;
        let world = &mut *self.world();
        let is_spoilt = matches!(result, Err(Error::FenceLifted | Error::UsersChanged));
        let what = "it aborts although the source may be stopping";
        world.require(is_spoilt || !own.has_aborted_stopping.get(), "standby pause", what);
        if matches!(result, Err(Error::PauseTooLong(_))) {
            *world.report.probes.entry("pause too long").or_default() += 1;
        }
        result
    }

    /// Waits as long as a message to the standby takes on a congested link.
    pub(super) async fn cross_link(self) {
        let until = self.world().congested_until;
        if self.date_ms() < until {
            let ms = self.world().below(200);
            self.sleep(ms).await;
        }
    }

    /// Checks a fence that this command is about to set.
    pub(super) fn begin_pause(self, id: u64) {
        let own = self.invocation;
        let world = &mut *self.world();
        let written_ms = own.written_ms.borrow();
        let oldest_missing =
            written_ms.range((self.connection.1, world.standby.revision() + 1)..).next();
        let lag_ms = oldest_missing.map_or(0, |(_, since)| world.now - since);
        world.require(lag_ms <= own.max_pause_ms / 5, "standby pause", "it fences at a large lag");
        world.require(own.has_checked_servers.get(), "standby fence", "the servers are unchecked");
        own.fence.set(Some((id, world.now)));
        // No check can foresee what happens in this last moment.
        congest(world);
        if world.fault("users changed", 16) {
            world.source.users += 1;
            world.source.users_at_fence = world.source.users;
        }
    }

    /// Returns `true` if this command has set a fence, and has neither lifted it nor relied on it so far.
    pub(super) fn take_fence(self, id: u64) -> bool {
        self.invocation.fence.take().is_some_and(|(own, _)| own == id)
    }

    /// Checks a step that is about to be sent. Returns the check for the moment before its effect.
    pub(super) fn watch_step(self, step: &Step) -> impl FnOnce(&World, &Step) + use<> {
        let world = &mut *self.world();
        match step {
            Step::Stop { epoch, .. } => {
                world.require(
                    self.take_fence(*epoch),
                    "standby fence",
                    "it relies on a lifted fence",
                );
            }
            Step::Fence { .. } => congest(world),
            Step::PromoteAlone => {
                world.require(
                    !answers(world),
                    "standby alone",
                    "a source that answers is given up",
                );
            }
            _ => {}
        }
        let has_aborted = Rc::clone(&self.invocation.has_aborted_stopping);
        move |world, step| {
            let state = world.state();
            if state.phase == Phase::Stopping && *step == (Step::Abort { epoch: state.epoch }) {
                has_aborted.set(true);
            }
        }
    }
}

/// May let clients write more than the link to the standby carries.
fn congest(world: &mut World) {
    if world.fault("link congested", 8) {
        world.congested_until = world.now + world.below(1000);
        (0..4).for_each(|_| world.run_client());
    }
}

/// Returns `true` if a member of the source runs. It may have no quorum, or refuse the standby's login.
fn answers(world: &World) -> bool {
    !world.is_lost && world.is_up.contains(&true)
}

/// Lets members of the source stop. Returns the time at which the command for that ends, and how.
fn start_stop_command(world: &mut World) -> (u64, StopCommand) {
    for member in 0..if world.has_faults { world.below(6).min(3) } else { 3 } as usize {
        let ms = world.below(30) + world.delay("member stops slowly", 3);
        world.after(ms, move |world| world.is_up[member] = false);
    }
    // However it ends, even after the faults, a source that has stopped must be replaced.
    match world.below(4) {
        0 => (0, StopCommand::Manual),
        1 => (world.now + world.below(60), StopCommand::Succeeded),
        2 => (world.now + world.below(60), StopCommand::Failed("no route".into())),
        _ => (u64::MAX, StopCommand::Running),
    }
}

impl Operator for Process<'_> {
    fn report(&self, progress: Progress) {
        if matches!(progress, Progress::Lagging(_)) {
            *self.world().report.probes.entry("lag too large").or_default() += 1;
        }
    }

    async fn probe(&self, address: &str) -> Probe {
        let member: usize = address.parse().expect("a member");
        let is_open = move |world: &mut World| Some(world.is_up[member] || world.is_held[member]);
        let answer = |is_open| if is_open { Probe::Accepts } else { Probe::Refuses };
        self.call(THEIRS, WRITE, is_open).await.map_or(Probe::Unknown("timeout".into()), answer)
    }

    fn max_pause_ms(&self) -> u64 {
        self.invocation.max_pause_ms
    }

    async fn check_servers(&self) -> Result<(), Error> {
        let differ = self.world().fault("servers differ", 40);
        self.invocation.has_checked_servers.set(!differ);
        if differ { Err(Error::ServersDiffer(Vec::new())) } else { Ok(()) }
    }

    async fn find_answer(&self, _source: u64) -> Result<Option<String>, Error> {
        Ok(answers(&self.world()).then(|| "a member answers".into()))
    }

    fn stop_source(&self) -> StopCommand {
        let world = &mut *self.world();
        let mut stop = self.invocation.stop.borrow_mut();
        let (end_ms, result) = stop.get_or_insert_with(|| start_stop_command(world));
        if world.now < *end_ms { StopCommand::Running } else { result.clone() }
    }
}
