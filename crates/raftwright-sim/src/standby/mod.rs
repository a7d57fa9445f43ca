//! Simulates a *standby* and its *source*. A standby is a read-only cluster that replicates another
//! cluster, the source. A *cutover* then *fences* the source so that it rejects writes, waits until
//! the source has stopped, and promotes the standby.
//!
//! The simulation runs the production code of `raftwright_migrate`, with a real `Store` for each
//! cluster. Raft itself is not simulated: each request either takes effect atomically at some
//! moment, or never.
//!
//! Two kinds of tasks run concurrently, and can be killed at any request:
//!
//! - A *follower* is the task on the standby's leader that replicates the source. It is unrelated
//!   to a Raft follower.
//! - A *command* is one invocation by an operator: a cutover, an abort, a reimport, or a forced
//!   promotion.
//!
//! For example, a run could go like this:
//!
//! ```text
//!    0 ms  a follower imports the source and starts to replicate it
//!  900 ms  a cutover fences the source; the response is lost, and the command is killed
//! 1400 ms  an abort lifts the fence
//! 5000 ms  the faults end
//! 7000 ms  a final cutover starts, and must promote the standby without losing a write
//! ```
//!
//! `world` holds the state of both clusters, injects most faults and checks the guarantees.
//! `process` and `operator` implement the traits through which the production code does its I/O.

mod life;
mod operator;
mod process;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{cell::Cell, cell::RefCell, pin::Pin, task::Context, task::Waker};

use crate::{Plan, RunFailure, RunReport, run::panic_text};
use raftwright_migrate::{self as migrate, Cluster, Error};
use raftwright_store::standby::{DIVERGENCE_ADVICE, Phase};
use {operator::Invocation, process::Process, world::Aim, world::SOURCE, world::World};

/// The command that promotes the standby, indexed by whether the source is lost. These names are
/// part of the trace hash.
const PROMOTIONS: [&str; 2] = ["cutover", "promotion alone"];

/// A running task: whether it is a follower, the time at which it will be killed, and its future.
type Task<'a> = (bool, u64, Pin<Box<dyn Future<Output = ()> + 'a>>);

/// Executes a standby run. Returns the first violation as an error.
pub(crate) fn run(plan: &Plan, is_tracing: bool) -> Result<RunReport, Box<RunFailure>> {
    let world = RefCell::new(World::new(plan, is_tracing));
    let length = plan.length.unwrap_or(world.borrow_mut().below(10_000));
    let invocation = &Invocation::default();
    let process = Process { world: &world, is_follower: false, invocation, connection: (0, 0, 1) };
    let ran = catch_unwind(AssertUnwindSafe(|| run_tasks(process, length)));
    let mut world = world.into_inner();
    if let Err(panic) = ran {
        world.require(false, "panic", &panic_text(&*panic));
    }
    let report = RunReport { time: world.now, hash: world.hash.digest(), ..world.report };
    let Some(violation) = world.violation else { return Ok(report) };
    let RunReport { time, faults, trace, .. } = report;
    Err(Box::new(RunFailure { violation, time, length, members: 1, faults, trace }))
}

/// Polls all tasks, and advances the time, until the final promotion has finished or a checker has
/// found a violation. Faults are injected for the first `length` milliseconds.
fn run_tasks(process: Process<'_>, length: u64) {
    let (mut tasks, context) = (Vec::new(), &mut Context::from_waker(Waker::noop()));
    let (mut end, mut tick_ms) = (Box::pin(finish(process, length)), 0);
    while process.world().violation.is_none() {
        let now = process.world().advance(tick_ms);
        if now == tick_ms {
            tick_ms += process.world().tick();
            start_tasks(process, &mut tasks);
        }
        // No commands run once a proxy hides a replaced source.
        tasks.retain(|(is_follower, ..)| *is_follower || !process.world().is_hidden);
        tasks.retain_mut(|(_, killed_ms, work)| {
            let is_pending = now < *killed_ms && work.as_mut().poll(context).is_pending();
            let is_killed = std::mem::take(&mut process.world().is_task_killed);
            is_pending && !is_killed
        });
        let result = end.as_mut().poll(context);
        if result.is_ready() || now > length + 30_000 {
            let what = format!("the final promotion did not succeed after the faults: {result:?}");
            return process.world().require(result == Ok(()).into(), "standby liveness", &what);
        }
    }
}

/// Starts a follower if none is running, and randomly starts a second follower or an operator's
/// command.
fn start_tasks<'a>(process: Process<'a>, tasks: &mut Vec<Task<'a>>) {
    let (world, commands) = (&mut *process.world(), tasks.iter().filter(|task| !task.0).count());
    let (is_alone, until) = (world.busy_ms < world.now, world.now + world.below(2000));
    if commands == tasks.len() || world.fault("second follower", 60) {
        for (_, killed_ms, _) in tasks.iter_mut() {
            *killed_ms = until.min(*killed_ms);
        }
        let follower = Process { is_follower: true, ..process };
        let connect = async move || follower.connect().await;
        let work = async move { migrate::follow(&follower, connect, |_| {}).await };
        tasks.push((true, u64::MAX, Box::pin(work)));
    }
    if commands == 0 && world.refuses_until > world.now && world.fault("source taken for lost", 8) {
        let work = async move { _ = command(process, PROMOTIONS[1], None).await };
        tasks.push((false, world.refuses_until, Box::pin(work)));
    }

    let is_first = commands == 0 && world.has_faults && world.below(5) == 0;
    if is_first || commands == 1 && world.fault("second command", 12) {
        world.commands += 1;
        let alone = (is_first && is_alone).then_some(world.commands);
        let kind =
            ["abort", "cutover", PROMOTIONS[usize::from(world.is_lost)]][world.below(3) as usize];
        let has_problem = !world.state().problem.is_empty();
        let kind = if has_problem && world.below(4) == 0 { "reimport" } else { kind };
        if world.aim == Aim::Source && kind != "reimport" {
            return;
        }
        tasks.push((
            false,
            until,
            Box::pin(async move { _ = command(process, kind, alone).await }),
        ));
    }
}

/// Runs an operator's command, and checks the result of an abort.
///
/// `alone` is the command's sequence number, if no earlier command or delayed request was still in
/// progress when it started. If no later command has started either, a successful abort must leave
/// none of the standby's fences on the source.
async fn command(process: Process<'_>, kind: &str, alone: Option<u64>) -> Result<(), Error> {
    let invocation = &Invocation::new(&mut process.world());
    let process = Process { invocation, ..process };
    let life = Cell::new(0);
    let connect = async || process.connect().await.inspect(|source| life.set(source.connection.1));
    let was_promoted = process.world().state().phase == Phase::Promoted;
    let result = match kind {
        "abort" => migrate::abort(&process, connect).await.map(drop),
        "reimport" => {
            let before = migrate::read_state(&process).await?;
            migrate::reimport(&process, &before, || {}).await.map(drop)
        }
        "cutover" => {
            process.watch_pause(migrate::cutover(&process, connect, &process)).await.map(drop)
        }
        _ => migrate::promote_without_source(&process, &process).await.map(drop),
    };
    let world = &mut *process.world();
    world.note(format_args!("the {kind} ends: {result:?}"));
    if kind == "abort" && result.is_ok() {
        world.require(!was_promoted, "standby final", "an abort succeeded after the promotion");
        let aborted = world.earlier.get(life.get()).unwrap_or(&world.source);
        let is_open = aborted.store.fences().all(|id| id == SOURCE);
        world.require(
            is_open || alone != Some(world.commands),
            "standby abort",
            "the source is still fenced after a successful abort",
        );
    }
    result
}

/// Waits for the end of the fault phase, and then acts as an operator who promotes the standby.
/// This must succeed for the run to pass.
async fn finish(process: Process<'_>, length: u64) -> Result<(), Error> {
    process.until(|world| world.now >= length || world.state().phase == Phase::Promoted).await;
    process.world().has_faults = false;
    process.sleep(2000).await;
    process.until(|world| world.busy_ms + 500 < world.now).await;
    if process.world().is_hidden {
        // Behind a proxy, it is enough that the standby reports the difference.
        process.until(|world| world.source.fits(&world.standby) || must_reimport(world)).await;
        return Ok(());
    }
    reimport_if_needed(process).await?;
    let (phase, is_lost) = (migrate::read_state(&process).await?.phase, process.world().is_lost);
    match command(process, PROMOTIONS[usize::from(is_lost)], None).await {
        // A standby without data cannot be promoted, and a promoted one does not need to be.
        Err(_) if is_lost && matches!(phase, Phase::Importing | Phase::Promoted) => {}
        // The users have changed since an earlier cutover attempt began, so try once more.
        Err(Error::UsersChanged) => command(process, "cutover", None).await?,
        result => result?,
    }
    // An abort must fail after the promotion, which `command` checks.
    _ = command(process, "abort", None).await;
    Ok(())
}

/// Waits until the standby replicates the source again. If it cannot, it must report that, and the
/// operator then runs a reimport.
async fn reimport_if_needed(process: Process<'_>) -> Result<(), Error> {
    let since = process.date_ms();
    let is_settled = |world: &World| {
        let is_over =
            world.is_lost || matches!(world.state().phase, Phase::Stopping | Phase::Promoted);
        is_over || world.state().complete_ms > since && world.state().problem.is_empty()
    };
    process.until(|world| is_settled(world) || must_reimport(world)).await;
    if must_reimport(&process.world()) {
        // The abort ends any cutover in progress. It does not lift the fences of a source that the
        // standby does not recognize, so its result is ignored.
        _ = command(process, "abort", None).await;
        process.until(|world| world.is_up == [true; 3]).await;
        command(process, "reimport", None).await?;
    }
    Ok(())
}

/// Returns `true` if the standby recommends a reimport, and the recommendation is justified.
fn must_reimport(world: &World) -> bool {
    let state = world.state();
    let has_reason = state.has_diverged
        || state.source != world.source.id
        || state.revision < world.source.compacted;
    let advises = state.diagnose(world.now).is_some_and(|text| text.contains(DIVERGENCE_ADVICE));
    has_reason && advises && !world.is_lost && state.phase != Phase::Promoted
}
