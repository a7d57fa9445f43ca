//! The cutover, which switches from the source (the old cluster) to the standby that replicates it.
//!
//! No acknowledged write may be lost, the two clusters must never both accept writes, and writes
//! should pause only briefly. The cutover first *fences* the source by raising etcd's `CORRUPT`
//! alarm, which makes the source reject writes. It then copies the remaining changes, waits until
//! the source has stopped, and promotes the standby.
//!
//! The standby commits each phase before anything is done to the source. If the command is killed,
//! the next one can therefore resume or abort the cutover. Each attempt has its own *epoch*, a
//! number that is also the ID of its fence. The standby rejects steps from any other epoch, so a
//! delayed command cannot interfere with a later attempt.
//!
//! # Example
//!
//! ```text
//!    action of the command            standby              source
//! 1  compare all keys, wait for       Following, epoch 7   accepts writes
//!    a small replication lag
//! 2  commit Step::Fence               Fencing, epoch 8     accepts writes
//! 3  set fence 8                      Fencing, epoch 8     fenced at revision 120
//! 4  wait for revision 120, copy      Fencing, epoch 8     fenced
//!    the leases
//! 5  commit Step::Stop                Stopping, epoch 8    fenced
//! 6  run the stop command, probe      Stopping, epoch 8    stopped
//!    the source's addresses
//! 7  commit Step::Promote             Promoted             stopped
//! ```
//!
//! Writes pause from step 3 to step 7. If steps 3 and 4 fail or exceed [`Operator::max_pause_ms`],
//! the command lifts fence 8 and aborts. The standby then returns to `Following` in a new epoch.

use std::pin::pin;

use futures_util::future::{Either, join_all, select};
use raftwright_store::standby::{Phase, Standby, Step};
use raftwright_store::{Answer, LeaseTtl, Query};

use crate::backoff::Backoff;
use crate::continuity::{check_no_gap, compare_keys, poll_source, users_version};
use crate::follow::{check_intact, copy_leases};
use crate::{Cluster, Error, POLL_MS, Source, apply_step, decode, read_following, read_state};

/// The default for [`Operator::max_pause_ms`].
pub const MAX_PAUSE_MS: u64 = 5000;

/// The source is fenced only when the replication lag is at most 1/5 of the maximum pause. The rest
/// of the pause is a reserve for load spikes and for copying the leases.
const LAG_DIVISOR: u64 = 5;

/// How long a cutover waits for a standby that makes no progress: one that reports a problem, does
/// not poll the source, or does not reduce its lag.
const STALL_TIMEOUT_MS: u64 = 15_000;

/// How long the source may keep running after the stop command has succeeded. etcd has been
/// observed to take up to 14 s to exit after SIGTERM.
const STOP_MS: u64 = 30_000;

/// How long the stop command may run while the source is still up.
const STOP_COMMAND_MS: u64 = 60_000;

/// How long the source must leave the standby's polls unanswered before it can be declared lost.
/// This is also the grace period for the source to exit after the stop command has failed.
const SILENCE_MS: u64 = 8 * POLL_MS;

/// For how many known leases the TTL is read again after the source is fenced. The limit keeps the
/// write pause short.
const RECHECKED_LEASES: usize = 1000;

/// The environment of the cutover command: its settings, its output, and the network as seen from
/// its machine.
pub trait Operator {
    /// Reports progress to the user.
    fn report(&self, progress: Progress);

    /// Tests whether an address accepts TCP connections.
    async fn probe(&self, address: &str) -> Probe;

    /// Returns how long the standby may take to catch up once the source is fenced, in
    /// milliseconds. The cutover is aborted if it takes longer.
    fn max_pause_ms(&self) -> u64;

    /// Checks that each server of the standby would treat clients as the source does, for example
    /// regarding TLS and authentication.
    async fn check_servers(&self) -> Result<(), Error>;

    /// Tries to get any response, even an error, from the cluster whose ID is `source`. Returns a
    /// description of which address responded to whom, or `None` if there was no response.
    async fn find_answer(&self, source: u64) -> Result<Option<String>, Error>;

    /// Returns the state of the command that stops the source, without blocking. The first call
    /// starts the command.
    fn stop_source(&self) -> StopCommand;
}

/// The state of the user's command that stops the source.
///
/// A successful command does not prove that the source has stopped. The cutover relies only on
/// probing the source's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopCommand {
    /// No command was given, and the user was asked to stop the source by hand.
    Manual,
    /// The command is still running.
    Running,
    /// The command exited successfully.
    Succeeded,
    /// The command failed or could not be started. The string describes the failure.
    Failed(String),
}

/// The result of an attempt to connect to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// A process is listening at the address.
    Accepts,
    /// The connection was refused, which proves that no process is listening.
    Refuses,
    /// The attempt failed in another way, such as a timeout. A process may or may not be listening.
    Unknown(String),
}

/// A progress event of a cutover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The standby has not finished its initial import yet.
    Importing,
    /// The number of keys compared so far, and the total number of keys.
    Compared(u64, u64),
    /// The replication lag in milliseconds, which is still too high to fence the source.
    Lagging(u64),
    /// The source is about to be fenced, which pauses writes.
    Fencing,
    /// The standby has copied everything from the fenced source, up to this revision.
    Copied(u64),
    /// A fence was lifted, either after a failure or because an interrupted attempt had left it.
    Lifted,
    /// The cutover failed and was aborted. The source accepts writes again.
    Aborted,
    /// The cutover failed, and so did the abort, for this reason. The source may still be fenced.
    NotAborted(String),
}

/// The result of the checks before a cutover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The revision at which all keys were compared and found equal.
    pub revision: u64,
    /// The number of keys at that revision.
    pub keys: u64,
    /// The number of leases in the source.
    pub leases: u64,
    /// The addresses of the source. Before the promotion, each must either refuse connections or be
    /// bound by a server of the standby.
    pub addresses: Vec<String>,
}

/// Checks all preconditions of a cutover and compares all keys. Does not modify the source.
///
/// # Errors
/// Returns the first check that fails.
pub async fn check(
    cluster: &impl Cluster,
    source: &impl Source,
    operator: &impl Operator,
) -> Result<Plan, Error> {
    if read_following(cluster).await?.phase == Phase::Importing {
        operator.report(Progress::Importing);
    }
    let state = wait_for_state(cluster, |state| state.phase != Phase::Importing).await?;

    poll_source(source, &state).await?;
    check_fences_are_own(source, &state).await?;
    let addresses = live_addresses(source, operator).await?;

    await_users(cluster, source).await?;
    let revision = catch_up(cluster, source).await?;
    let report = |done, all| operator.report(Progress::Compared(done, all));
    let keys = compare_keys(cluster, source, revision, report).await?;

    operator.check_servers().await?;
    await_small_lag(cluster, source, operator).await?;
    let leases = source.leases().await?.len() as u64;
    Ok(Plan { revision, keys, leases, addresses })
}

/// Runs a cutover, or resumes an interrupted one. Returns the standby's state after the promotion.
///
/// # Errors
/// If the cutover fails before [`Phase::Stopping`], this function tries to abort it, and reports
/// the outcome to `operator`. In that phase, it aborts only if the fence was lifted or the source's
/// users changed.
pub async fn cutover<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    operator: &impl Operator,
) -> Result<Standby, Error> {
    let state = read_state(cluster).await?;
    let source = match state.phase {
        Phase::Promoted => return Ok(state),
        // A member of the source has already stopped. Do not try to connect, because that could
        // prolong the write pause.
        Phase::Stopping if open_addresses(operator, &state).await.len() < state.addresses.len() => {
            None
        }
        // The old cluster is being stopped in this phase, so it may be unreachable.
        Phase::Stopping => connect().await.ok(),
        _ => Some(connect().await?),
    };

    let epoch = match (state.phase, &source) {
        (Phase::Importing | Phase::Following, Some(source)) => {
            prepare(cluster, source, operator).await?
        }
        // An earlier attempt was interrupted. Its checks may be outdated, and writes must not stay
        // paused while they are repeated, so abort that attempt and start over.
        (Phase::Fencing, Some(source)) => {
            abort_before_stop(cluster, &connect, state.epoch).await?;
            operator.report(Progress::Lifted);
            prepare(cluster, source, operator).await?
        }
        _ => state.epoch,
    };

    let finish = async {
        if state.phase != Phase::Stopping
            && let Some(source) = &source
        {
            fence_and_copy(cluster, source, operator, epoch).await?;
        }
        stop_and_promote(cluster, source.as_ref(), operator, epoch).await
    };
    let result = finish.await;
    if let Err(error) = &result {
        match abort_after_failure(cluster, connect, epoch, error).await {
            Ok(false) => {}
            Ok(true) => operator.report(Progress::Aborted),
            Err(why) => operator.report(Progress::NotAborted(why.to_string())),
        }
    }
    result
}

/// Aborts the cutover in progress, if any, and then lifts all fences that this standby has set.
/// Returns the number of fences lifted.
///
/// # Errors
/// Fails if the standby is already promoted, if another command changed its state first, or if
/// either cluster does not respond. It is safe to retry.
pub async fn abort<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
) -> Result<usize, Error> {
    abort_epoch(cluster, connect, read_state(cluster).await?.epoch).await
}

/// Aborts the attempt with this epoch, unless it has reached [`Phase::Stopping`].
///
/// The attempt's [`Step::Stop`] may still be in flight. Once that step is committed, any command
/// may kill the source, so an automatic abort is no longer safe. A plain [`Step::Abort`] would be
/// accepted in either phase. This function therefore first commits [`Step::Fence`], which fails if
/// the `Stop` arrived first, and otherwise starts a new epoch in which the `Stop` is rejected.
async fn abort_before_stop<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    epoch: u64,
) -> Result<usize, Error> {
    let unused = apply_step(cluster, Step::Fence { epoch }).await?.epoch;
    abort_epoch(cluster, connect, unused).await
}

/// Aborts the attempt with this epoch and lifts its fences.
///
/// The epoch prevents a delayed abort from canceling a later attempt, in which the source may
/// already have been stopped.
async fn abort_epoch<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    epoch: u64,
) -> Result<usize, Error> {
    match apply_step(cluster, Step::Abort { epoch }).await {
        Err(Error::StaleStep) => match read_state(cluster).await? {
            Standby { phase: Phase::Promoted, .. } => Err(Error::Promoted),
            // The standby's leader noticed the same problem and has already aborted the attempt.
            state @ Standby { phase: Phase::Following, .. } => {
                lift_fences(cluster, &connect().await?, &state).await
            }
            _ => Err(Error::StaleStep),
        },
        state => lift_fences(cluster, &connect().await?, &state?).await,
    }
}

/// Checks that the source is lost and that the standby can be promoted without it. Returns the
/// standby's state.
///
/// # Errors
/// Fails if the standby has no data yet or is already promoted, or if the source still responds.
pub async fn check_lost(
    cluster: &impl Cluster,
    operator: &impl Operator,
) -> Result<Standby, Error> {
    let mut state = read_state(cluster).await?;
    let mut polls = 0;
    for _ in 0..SILENCE_MS / POLL_MS {
        match state.phase {
            Phase::Promoted => return Err(Error::Promoted),
            Phase::Importing => return Err(Error::Stalled("it has no data yet".into())),
            _ => cluster.sleep(POLL_MS).await,
        }

        // Commit a no-op. The absence of recorded polls indicates a lost source only if the standby
        // is able to commit.
        let seen_before_ms = state.seen_ms;
        state = apply_step(cluster, Step::NoOp).await?;
        if state.seen_ms != seen_before_ms {
            polls += 1;
        }
        // Tolerate one poll, because it may have been in flight when the source was lost.
        if polls > 1 {
            return Err(Error::NotLost("it still responds to the standby".into()));
        }
    }

    // Polls also fail if the source merely rejects the standby's password or certificate. Such a
    // source may still be serving its own clients.
    match operator.find_answer(state.source).await? {
        Some(answer) => Err(Error::NotLost(answer)),
        None => Ok(state),
    }
}

/// Promotes a standby whose source is permanently lost. Returns the standby's final state.
///
/// # Errors
/// Fails in the same cases as [`check_lost`].
pub async fn promote_without_source(
    cluster: &impl Cluster,
    operator: &impl Operator,
) -> Result<Standby, Error> {
    check_lost(cluster, operator).await?;
    apply_step(cluster, Step::PromoteAlone).await
}

/// Does all the work that does not require a write pause, and then commits [`Phase::Fencing`].
/// Returns the epoch of the new attempt.
async fn prepare(
    cluster: &impl Cluster,
    source: &impl Source,
    operator: &impl Operator,
) -> Result<u64, Error> {
    let epoch = read_following(cluster).await?.epoch;
    check(cluster, source, operator).await?;
    // Force a new copy of the users. They may have been edited on the standby, and etcd 3.4 does
    // not report whether they have changed on the source.
    apply_step(cluster, Step::InvalidateUsers).await?;
    await_users(cluster, source).await?;
    copy_leases(cluster, source, epoch, usize::MAX).await?;
    await_small_lag(cluster, source, operator).await?;
    Ok(apply_step(cluster, Step::Fence { epoch }).await?.epoch)
}

/// Fences the source, copies the remaining changes within the maximum pause, and commits
/// [`Phase::Stopping`].
async fn fence_and_copy(
    cluster: &impl Cluster,
    source: &impl Source,
    operator: &impl Operator,
    epoch: u64,
) -> Result<(), Error> {
    let state = read_following(cluster).await?;
    if state.epoch != epoch {
        return Err(Error::StaleStep);
    }

    // Measure the lag again, because committing the `Fencing` phase may have taken a long time.
    await_small_lag(cluster, source, operator).await?;
    operator.report(Progress::Fencing);
    let limit_ms = operator.max_pause_ms();
    let copied = within(cluster, limit_ms, copy_fenced(cluster, source, operator, &state)).await;
    let copied = copied.unwrap_or(Err(Error::PauseTooLong(limit_ms)));

    // Only this command can send `Step::Stop` for this epoch, and after a failure it never will. It
    // is therefore safe to lift the fence at once, even if the standby cannot commit the abort.
    if copied.is_err() && source.set_fence(epoch, false).await.is_ok() {
        operator.report(Progress::Lifted);
    }

    let (revision, addresses) = copied?;
    match apply_step(cluster, Step::Stop { epoch, revision, addresses }).await {
        Err(Error::StaleStep) => Err(explain_refusal(cluster, epoch).await?),
        result => result.map(|_| operator.report(Progress::Copied(revision))),
    }
}

/// Sets the fence and waits until the standby has copied everything from the source. Returns the
/// source's final revision and its addresses.
async fn copy_fenced(
    cluster: &impl Cluster,
    source: &impl Source,
    operator: &impl Operator,
    state: &Standby,
) -> Result<(u64, Vec<String>), Error> {
    let epoch = state.epoch;
    // Each attempt sets its own fence exactly once. If the fence is still set at the end, it was
    // therefore set the whole time.
    source.set_fence(epoch, true).await?;
    let revision = catch_up(cluster, source).await?;
    copy_leases(cluster, source, epoch, RECHECKED_LEASES).await?;
    let addresses = live_addresses(source, operator).await?;
    // If two standbys cut over at the same time, at least one of them sees the other's fence here.
    check_fences_are_own(source, state).await?;
    check_intact(source, state).await?;
    Ok((revision, addresses))
}

/// Aborts a cutover that failed with `error`. In [`Phase::Stopping`], aborts only if the source
/// has changed. Returns `true` if the cutover is aborted.
async fn abort_after_failure<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    epoch: u64,
    error: &Error,
) -> Result<bool, Error> {
    let state = read_state(cluster).await?;
    match state.phase {
        Phase::Fencing if state.epoch == epoch => {
            abort_before_stop(cluster, connect, epoch).await?;
        }
        Phase::Stopping if error.is_change_of_source() && state.epoch == epoch => {
            abort_epoch(cluster, connect, epoch).await?;
        }
        // The attempt is already aborted, but this command may have set its fence after that abort.
        Phase::Following => {
            lift_fences(cluster, &connect().await?, &state).await?;
        }
        _ => return Ok(false),
    }
    Ok(true)
}

/// Lifts this standby's fences from epochs before `state.epoch`, and returns their number. A
/// cutover that starts concurrently has a later epoch, so its fence stays.
async fn lift_fences(
    cluster: &impl Cluster,
    source: &impl Source,
    state: &Standby,
) -> Result<usize, Error> {
    poll_source(source, state).await?;
    let mut fences = source.fences().await?;
    fences.retain(|id| (state.first_epoch..state.epoch).contains(id));
    for id in &fences {
        source.set_fence(*id, false).await?;
    }
    match apply_step(cluster, Step::Lifted { epoch: state.epoch }).await {
        Ok(_) | Err(Error::StaleStep) => Ok(fences.len()),
        Err(error) => Err(error),
    }
}

/// Runs the stop command, waits until the source serves at none of its addresses, and promotes the
/// standby.
async fn stop_and_promote(
    cluster: &impl Cluster,
    source: Option<&impl Source>,
    operator: &impl Operator,
    epoch: u64,
) -> Result<Standby, Error> {
    let begun = cluster.date_ms();
    let mut last_stop = None;
    let mut changed_ms = begun;
    loop {
        let state = read_state(cluster).await?;
        match state.phase {
            Phase::Promoted => return Ok(state),
            Phase::Stopping if state.epoch == epoch => {}
            _ => return Err(Error::StaleStep),
        }

        let open = open_addresses(operator, &state).await;
        let Some((address, why)) = open.first().cloned() else {
            return match apply_step(cluster, Step::Promote { epoch }).await {
                Err(Error::StaleStep) => Err(explain_refusal(cluster, epoch).await?),
                result => result,
            };
        };

        // Before stopping the source, check that it is still fenced, because an operator who sees
        // the alarm may disarm it. Use a short timeout once the stop has been requested: a source
        // that is shutting down does not respond, and the promotion must not wait for it.
        let limit_ms = if last_stop.is_some() { POLL_MS } else { STALL_TIMEOUT_MS };
        if open.len() == state.addresses.len()
            && let Some(source) = source
            && let Some(Err(error)) = within(cluster, limit_ms, check_intact(source, &state)).await
            && error.is_change_of_source()
        {
            return Err(error);
        }

        // Each state of the stop command has its own timeout, counted from when that state began. A
        // manual stop has no timeout.
        let stop = operator.stop_source();
        if last_stop.as_ref() != Some(&stop) {
            last_stop = Some(stop.clone());
            changed_ms = cluster.date_ms();
        }
        let waited_ms = cluster.date_ms().abs_diff(changed_ms);
        match stop {
            StopCommand::Failed(why) if waited_ms > SILENCE_MS => {
                return Err(Error::StopFailed(why));
            }
            StopCommand::Succeeded if waited_ms > STOP_MS => {
                return Err(Error::NotStopped(address, why));
            }
            StopCommand::Running if waited_ms > STOP_COMMAND_MS => {
                return Err(Error::NotStopped(address, why));
            }
            _ => cluster.sleep(pause_ms(cluster, begun)).await,
        }
    }
}

/// Returns the addresses at which the source may still be serving, each with a description of the
/// probe result. Skips the addresses that a server of the standby has bound.
async fn open_addresses(operator: &impl Operator, state: &Standby) -> Vec<(String, String)> {
    let others = || state.addresses.iter().filter(|old| !old.is_held).map(|old| &old.address);
    let probes = join_all(others().map(|address| operator.probe(address))).await;
    let open = |(address, probe): (&String, Probe)| match probe {
        Probe::Refuses => None,
        Probe::Accepts => Some((address.clone(), "still accepts connections".into())),
        Probe::Unknown(why) => Some((address.clone(), format!("does not respond ({why})"))),
    };
    others().zip(probes).filter_map(open).collect()
}

/// Finds out why the standby rejected [`Step::Stop`] or [`Step::Promote`], and returns the matching
/// error.
async fn explain_refusal(cluster: &impl Cluster, epoch: u64) -> Result<Error, Error> {
    let state = read_following(cluster).await?;
    let leases = decode(&cluster.read(Query::Leases.encode()).await?)?;
    if state.epoch != epoch {
        return Ok(Error::StaleStep);
    }
    if state.source_has_passed_fence() {
        return Ok(Error::FenceLifted);
    }
    if let Answer::Leases(all) = leases
        && let Some(LeaseTtl { id, .. }) = all.iter().find(|lease| lease.ttl_ms == 0)
    {
        let why = format!("it has keys attached to lease {id:x}, but that lease does not exist");
        return Ok(Error::Unfit(why));
    }
    Ok(Error::StaleStep)
}

/// Returns the addresses of the source, after checking that each one accepts connections.
///
/// Later, a refused connection is taken as proof that the source has stopped. That is valid only
/// for an address that accepted connections before.
async fn live_addresses(
    source: &impl Source,
    operator: &impl Operator,
) -> Result<Vec<String>, Error> {
    let addresses = source.addresses().await?;
    let probes = join_all(addresses.iter().map(|address| operator.probe(address))).await;
    for (address, probe) in addresses.iter().cloned().zip(probes) {
        match probe {
            Probe::Accepts => {}
            Probe::Refuses => return Err(Error::Unreachable(address, "connection refused".into())),
            Probe::Unknown(why) => return Err(Error::Unreachable(address, why)),
        }
    }
    Ok(addresses)
}

/// Returns the source's fences. Fails if any of them was not set by this standby.
async fn check_fences_are_own(source: &impl Source, state: &Standby) -> Result<Vec<u64>, Error> {
    let fences = source.fences().await?;
    match fences.iter().find(|id| !(state.first_epoch..=state.epoch).contains(id)) {
        Some(id) => Err(Error::ForeignFence(*id)),
        None => Ok(fences),
    }
}

/// Reads the source's current revision and waits until the standby has reached it. Returns that
/// revision.
async fn catch_up(cluster: &impl Cluster, source: &impl Source) -> Result<u64, Error> {
    let before = read_following(cluster).await?;
    let revision = poll_source(source, &before).await?;
    wait_for_state(cluster, |state| state.revision >= revision).await?;
    Ok(revision)
}

/// Waits until the standby can catch up with the source in a small fraction of the maximum pause.
/// The standby then lacks only the writes made during that short time.
///
/// The lag is measured here, by timing [`catch_up`]. The lag in the standby's state is not
/// suitable, because it dates from the last poll and was measured with another machine's clock.
async fn await_small_lag(
    cluster: &impl Cluster,
    source: &impl Source,
    operator: &impl Operator,
) -> Result<(), Error> {
    let allowed_ms = operator.max_pause_ms() / LAG_DIVISOR;
    let mut best_lag_ms = u64::MAX;
    let mut improved_ms = cluster.date_ms();
    loop {
        let begun = cluster.date_ms();
        catch_up(cluster, source).await?;
        let lag_ms = cluster.date_ms().abs_diff(begun);
        if lag_ms <= allowed_ms {
            return Ok(());
        }

        // Only an improvement of more than 10% counts as progress, so that the wait times out if
        // the lag merely fluctuates.
        if lag_ms < best_lag_ms - best_lag_ms / 10 {
            operator.report(Progress::Lagging(lag_ms));
            best_lag_ms = lag_ms;
            improved_ms = cluster.date_ms();
        } else if cluster.date_ms().abs_diff(improved_ms) > STALL_TIMEOUT_MS {
            // Try once more before giving up, because the load may have stopped during this long
            // round.
            let Some(result) = within(cluster, allowed_ms, catch_up(cluster, source)).await else {
                return Err(Error::Lagging { lag_ms, allowed_ms });
            };
            result?;
            return Ok(());
        }
        cluster.sleep(pause_ms(cluster, improved_ms)).await;
    }
}

/// Waits until the standby has the source's current users and roles. Fails if they keep changing.
async fn await_users(cluster: &impl Cluster, source: &impl Source) -> Result<(), Error> {
    let backoff = Backoff::up_to(STALL_TIMEOUT_MS);
    loop {
        let state = wait_for_state(cluster, |state| state.users.is_some()).await?;
        if users_version(source, &state).await?.is_none_or(|version| state.users == Some(version)) {
            return Ok(());
        }
        // Back off, because each new copy of the users downloads a whole snapshot.
        let pause_ms = backoff.record_failure();
        if pause_ms == STALL_TIMEOUT_MS {
            return Err(Error::UsersChanged);
        }
        apply_step(cluster, Step::InvalidateUsers).await?;
        if backoff.is_repeated() {
            cluster.sleep(pause_ms).await;
        }
    }
}

/// Polls the standby until its state satisfies `is_reached`. Fails if the epoch changes, or if
/// replication stops or stalls.
async fn wait_for_state(
    cluster: &impl Cluster,
    is_reached: impl Fn(&Standby) -> bool,
) -> Result<Standby, Error> {
    let begun = cluster.date_ms();
    let mut last_progress = None;
    let mut progressed_ms = begun;
    let mut epoch = None;
    loop {
        let state = read_following(cluster).await?;
        let first_epoch = *epoch.get_or_insert(state.epoch);
        if state.epoch != first_epoch {
            return Err(Error::StaleStep);
        }
        if is_reached(&state) {
            return Ok(state);
        }
        check_no_gap(&state)?;

        // If the standby is behind or the source may be fenced, only copied data counts as
        // progress. Otherwise it is enough that the leader keeps polling the source.
        let must_copy = state.phase == Phase::Fencing || state.lag_revisions() > 0;
        let progress = if must_copy { state.revision + state.piece } else { state.seen_ms };
        let has_progressed = last_progress != Some(progress);
        last_progress = Some(progress);
        if has_progressed && state.trouble().is_none() {
            progressed_ms = cluster.date_ms();
        } else if cluster.date_ms().abs_diff(progressed_ms) > STALL_TIMEOUT_MS {
            let why = state.trouble().unwrap_or("its leader receives no data from the source");
            return Err(Error::Stalled(why.into()));
        }
        cluster.sleep(pause_ms(cluster, begun)).await;
    }
}

/// Runs `work` with a timeout of `ms` milliseconds. Cancels the work and returns `None` if the
/// timeout expires.
async fn within<T>(cluster: &impl Cluster, ms: u64, work: impl Future<Output = T>) -> Option<T> {
    match select(pin!(cluster.sleep(ms)), pin!(work)).await {
        Either::Left(_) => None,
        Either::Right((result, _)) => Some(result),
    }
}

/// Returns how long to sleep between two polls: a tenth of the time waited since `begun`, within
/// limits. Polling therefore prolongs a wait by only about 10%.
fn pause_ms(cluster: &impl Cluster, begun: u64) -> u64 {
    (cluster.date_ms().abs_diff(begun) / 10).clamp(2, POLL_MS)
}
