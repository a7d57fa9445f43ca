//! Simulation of a standby and its source. It runs the production code that follows and takes over, and a `Store` for
//! each side. Their logs are models: a call takes effect at one moment, or never.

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

/// The command that promotes the standby: with its source, and without.
const PROMOTIONS: [&str; 2] = ["cutover", "promotion alone"];

/// Whether a task is a follower, the time at which it is killed, and its work.
type Task<'a> = (bool, u64, Pin<Box<dyn Future<Output = ()> + 'a>>);

pub(crate) fn run(plan: &Plan, is_tracing: bool) -> Result<RunReport, Box<RunFailure>> {
    let world = RefCell::new(World::new(plan, is_tracing));
    let length = plan.length.unwrap_or(world.borrow_mut().below(10_000));
    let invocation = &Invocation::default();
    let process = Process { world: &world, is_follower: false, invocation, connection: (0, 0, 1) };
    let ran = catch_unwind(AssertUnwindSafe(|| run_tasks(process, length)));
    let mut world = world.into_inner();
    ran.unwrap_or_else(|panic| world.require(false, "panic", &panic_text(&*panic)));
    let report = RunReport { time: world.now, hash: world.hash.digest(), ..world.report };
    let Some(violation) = world.violation else { return Ok(report) };
    let RunReport { time, faults, trace, .. } = report;
    Err(Box::new(RunFailure { violation, time, length, members: 1, faults, trace }))
}

fn run_tasks(process: Process<'_>, length: u64) {
    let (mut tasks, context) = (Vec::new(), &mut Context::from_waker(Waker::noop()));
    let (mut end, mut tick_ms) = (Box::pin(finish(process, length)), 0);
    while process.world().violation.is_none() {
        let now = process.world().advance(tick_ms);
        if now == tick_ms {
            tick_ms += process.world().tick();
            start_tasks(process, &mut tasks);
        }
        tasks.retain(|(is_follower, ..)| *is_follower || !process.world().is_hidden);
        tasks.retain_mut(|(_, killed_ms, work)| {
            let goes_on = now < *killed_ms && work.as_mut().poll(context).is_pending();
            !std::mem::take(&mut process.world().is_task_killed) && goes_on
        });
        let result = end.as_mut().poll(context);
        if result.is_ready() || now > length + 30_000 {
            let what = format!("after the faults, the promotion is {result:?}");
            return process.world().require(result == Ok(()).into(), "standby liveness", &what);
        }
    }
}

fn start_tasks<'a>(process: Process<'a>, tasks: &mut Vec<Task<'a>>) {
    let (world, commands) = (&mut *process.world(), tasks.iter().filter(|task| !task.0).count());
    let (is_alone, until) = (world.busy_ms < world.now, world.now + world.below(2000));
    if commands == tasks.len() || world.fault("second follower", 60) {
        tasks.iter_mut().for_each(|task| task.1 = task.1.min(until));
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

/// Runs a command of the operator. `alone` is its number, if all earlier ones have had their effects.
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
        world.require(!was_promoted, "standby final", "an abort succeeds after the promotion");
        let aborted = world.earlier.get(life.get()).unwrap_or(&world.source);
        let is_open = aborted.store.fences().all(|id| id == SOURCE);
        world.require(is_open || alone != Some(world.commands), "standby abort", "a fence is left");
    }
    result
}

/// Ends the faults, and promotes the standby.
async fn finish(process: Process<'_>, length: u64) -> Result<(), Error> {
    process.until(|world| world.now >= length || world.state().phase == Phase::Promoted).await;
    process.world().has_faults = false;
    process.sleep(2000).await;
    process.until(|world| world.busy_ms + 500 < world.now).await;
    if process.world().is_hidden {
        process.until(|world| world.source.fits(&world.standby) || must_reimport(world)).await;
        return Ok(());
    }
    reimport_if_needed(process).await?;
    let (phase, is_lost) = (migrate::read_state(&process).await?.phase, process.world().is_lost);
    match command(process, PROMOTIONS[usize::from(is_lost)], None).await {
        Err(_) if is_lost && matches!(phase, Phase::Importing | Phase::Promoted) => {}
        // They have changed since an earlier attempt began.
        Err(Error::UsersChanged) => command(process, "cutover", None).await?,
        result => result?,
    }
    command(process, "abort", None).await.or(Ok(()))
}

/// Waits until a standby follows again. If it cannot, it must say so, and an operator has it import the source again.
async fn reimport_if_needed(process: Process<'_>) -> Result<(), Error> {
    let since = process.date_ms();
    let is_settled = |world: &World| {
        let is_over =
            world.is_lost || matches!(world.state().phase, Phase::Stopping | Phase::Promoted);
        is_over || world.state().complete_ms > since && world.state().problem.is_empty()
    };
    process.until(|world| is_settled(world) || must_reimport(world)).await;
    if must_reimport(&process.world()) {
        // It ends a cutover, but leaves the fences of an unknown source alone.
        _ = command(process, "abort", None).await;
        process.until(|world| world.is_up == [true; 3]).await;
        command(process, "reimport", None).await?;
    }
    Ok(())
}

/// Returns `true` if the standby advises a new import, and has a reason.
fn must_reimport(world: &World) -> bool {
    let state = world.state();
    let has_reason = state.has_diverged
        || state.source != world.source.id
        || state.revision < world.source.compacted;
    let advises = state.diagnose(world.now).is_some_and(|text| text.contains(DIVERGENCE_ADVICE));
    has_reason && advises && !world.is_lost && state.phase != Phase::Promoted
}
