//! Simulates the environment of an operator's command in a standby run: its options, the stop
//! command for the source, and the probes of the source's addresses.
//!
//! This module also checks the guarantees about the *pause*, the time during which a cutover has
//! *fenced* the source so that it rejects writes. The pause may start only when the replication lag
//! is small, and the cutover must lift the fence if it cannot proceed within the maximum pause.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use raftwright_migrate::{Cluster, Error, MAX_PAUSE_MS, Operator, Probe, Progress, StopCommand};
use raftwright_store::standby::{Phase, Step};

use super::process::{Process, THEIRS, WRITE};
use super::world::World;

/// The options of one command, and what the checkers have observed of it so far.
#[derive(Default)]
pub(super) struct Invocation {
    max_pause_ms: u64,
    has_checked_servers: Cell<bool>,
    /// When the command first saw each revision of the source, in milliseconds. The key is the
    /// index of the source's life (which changes when the source is wiped or restored) and the
    /// revision.
    written_ms: RefCell<BTreeMap<(usize, u64), u64>>,
    /// The ID of the command's fence and the time at which it was set. Cleared when the command
    /// lifts the fence or sends [`Step::Stop`].
    fence: Cell<Option<(u64, u64)>>,
    /// The time at which the command that stops the source finishes, and its result.
    stop: RefCell<Option<(u64, StopCommand)>>,
    /// Whether this command aborted a cutover in [`Phase::Stopping`].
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
    /// Runs the cutover `work`, and checks that it neither exceeds the maximum pause nor aborts
    /// while the source may already be stopping.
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
            world.require(!is_over, "standby pause", "the cutover exceeded the maximum pause");
            drop(world);
            work.as_mut().poll(context)
        });
        let result = watched.await;
        let world = &mut *self.world();
        let is_spoilt = matches!(result, Err(Error::FenceLifted | Error::UsersChanged));
        let what = "the cutover aborted although the source may already be stopping";
        world.require(is_spoilt || !own.has_aborted_stopping.get(), "standby pause", what);
        if matches!(result, Err(Error::PauseTooLong(_))) {
            *world.report.probes.entry("pause too long").or_default() += 1;
        }
        result
    }

    /// Delays a message to the standby by a random time if the link is congested.
    pub(super) async fn cross_link(self) {
        let until = self.world().congested_until;
        if self.date_ms() < until {
            let ms = self.world().below(200);
            self.sleep(ms).await;
        }
    }

    /// Checks that this command may set the fence `id` now, and starts to time the pause.
    pub(super) fn begin_pause(self, id: u64) {
        let own = self.invocation;
        let world = &mut *self.world();
        let written_ms = own.written_ms.borrow();
        let oldest_missing =
            written_ms.range((self.connection.1, world.standby.revision() + 1)..).next();
        let lag_ms = oldest_missing.map_or(0, |(_, since)| world.now - since);
        world.require(
            lag_ms <= own.max_pause_ms / 5,
            "standby pause",
            "the source was fenced while the replication lag was too high",
        );
        world.require(
            own.has_checked_servers.get(),
            "standby fence",
            "the source was fenced without checking the standby's servers",
        );
        own.fence.set(Some((id, world.now)));
        // Inject faults after the command's last checks, which cannot anticipate them.
        congest(world);
        if world.fault("users changed", 16) {
            world.source.users += 1;
            world.source.users_at_fence = world.source.users;
        }
    }

    /// Stops timing the pause. Returns `true` if `id` is the fence that this command has set, and
    /// the command has neither lifted it nor sent [`Step::Stop`] for it yet.
    pub(super) fn take_fence(self, id: u64) -> bool {
        self.invocation.fence.take().is_some_and(|(own, _)| own == id)
    }

    /// Checks a step that is about to be sent to the standby. Returns a second check, which the
    /// caller must run just before the step is applied.
    pub(super) fn watch_step(self, step: &Step) -> impl FnOnce(&World, &Step) + use<> {
        let world = &mut *self.world();
        match step {
            Step::Stop { epoch, .. } => {
                world.require(
                    self.take_fence(*epoch),
                    "standby fence",
                    "the cutover sent the step Stop for a fence that it does not hold",
                );
            }
            Step::Fence { .. } => congest(world),
            Step::PromoteAlone => {
                world.require(
                    !answers(world),
                    "standby alone",
                    "the promotion was forced although the source still responds",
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

/// Randomly injects a burst of client writes that congests the link to the standby.
fn congest(world: &mut World) {
    if world.fault("link congested", 8) {
        world.congested_until = world.now + world.below(1000);
        for _ in 0..4 {
            world.run_client();
        }
    }
}

/// Returns `true` if any member of the source is running, even if the source has no quorum or
/// rejects the standby's credentials.
fn answers(world: &World) -> bool {
    !world.is_lost && world.is_up.contains(&true)
}

/// Simulates the command that stops the source. During the fault phase, it may stop only some
/// members. Returns the time at which the command finishes, and its result.
fn start_stop_command(world: &mut World) -> (u64, StopCommand) {
    let stopping = if world.has_faults { world.below(6).min(3) } else { 3 };
    for member in 0..stopping as usize {
        let ms = world.below(30) + world.delay("member stops slowly", 3);
        world.after(ms, move |world| world.is_up[member] = false);
    }
    // The result is random even after the faults have ended, because a cutover must complete once
    // the source has stopped, whatever the stop command reports.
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
        let member: usize = address.parse().expect("a simulated address is a member index");
        let is_open = move |world: &mut World| Some(world.is_up[member] || world.is_held[member]);
        match self.call(THEIRS, WRITE, is_open).await {
            Ok(true) => Probe::Accepts,
            Ok(false) => Probe::Refuses,
            Err(_) => Probe::Unknown("timeout".into()),
        }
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
