//! The cutover: fence the source, copy the rest, have it stopped, and promote the standby.
//!
//! The standby commits each phase before anything is done to the source. So a command that is killed leaves a state from
//! which the next one goes on, or aborts.

use std::pin::pin;

use futures_util::future::{Either, join_all, select};
use raftwright_store::standby::{Phase, Standby, Step};
use raftwright_store::{Answer, LeaseTtl, Query};

use crate::backoff::Backoff;
use crate::continuity::{check_no_gap, compare_keys, poll_source, users_version};
use crate::follow::{check_intact, copy_leases};
use crate::{Cluster, Error, POLL_MS, Source, apply_step, decode, read_following, read_state};

/// Default of [`Operator::max_pause_ms`].
pub const MAX_PAUSE_MS: u64 = 5000;

/// The lag at the fence may be the maximum pause divided by this. The rest is for a rising load, and for the leases.
const LAG_SHARE: u64 = 5;

/// Time for which a standby may have a problem, not poll its source, or get no closer to it, before a cutover gives up.
const STALL_TIMEOUT_MS: u64 = 15_000;

/// Time for which the source may go on after the command that stops it. After SIGTERM, etcd has taken up to 14 s.
const STOP_MS: u64 = 30_000;

/// Time for which that command may run while the source does.
const STOP_COMMAND_MS: u64 = 60_000;

/// Time without a poll of the source after which it can be declared lost.
const SILENCE_MS: u64 = 8 * POLL_MS;

/// Number of known leases whose time is read again while writes pause.
const RECHECKED_LEASES: usize = 1000;

/// The machine on which a cutover runs, and its user.
pub trait Operator {
    /// Shows progress.
    fn report(&self, progress: Progress);

    /// Tries to connect to an address.
    async fn probe(&self, address: &str) -> Probe;

    /// Returns the time from the fence within which the standby must have all of the source.
    fn max_pause_ms(&self) -> u64;

    /// Checks that each server of the standby would treat clients as the source does.
    async fn check_servers(&self) -> Result<(), Error>;

    /// Tries to get any answer of the source with this cluster id, even an error. Says who has got one, and where.
    async fn find_answer(&self, source: u64) -> Result<Option<String>, Error>;

    /// Starts the command that stops the source, at the first call. Returns its state without waiting.
    fn stop_source(&self) -> StopCommand;
}

/// State of the command that stops the source. Only the addresses of the source show that it has stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopCommand {
    /// There is none. The user was asked to stop the source.
    Manual,
    /// It has not ended.
    Running,
    /// It has ended with success.
    Succeeded,
    /// It has ended in this way, or could not be started.
    Failed(String),
}

/// Result of an attempt to connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Some program listens.
    Accepts,
    /// The machine says that none does.
    Refuses,
    /// Anything else, such as a timeout. It proves nothing.
    Unknown(String),
}

/// Progress of a cutover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The standby has not finished its first import.
    Importing,
    /// So many keys of so many are compared.
    Compared(u64, u64),
    /// The standby is so many milliseconds behind, which is too much for the fence.
    Lagging(u64),
    /// Writes are about to pause.
    Fencing,
    /// The standby has all of the fenced source, up to this revision.
    Copied(u64),
    /// The fence is lifted after a failure, or that of an interrupted attempt.
    Lifted,
    /// A failure has aborted the cutover, and the source accepts writes again.
    Aborted,
    /// The abort after a failure has failed, too.
    NotAborted,
}

/// What the checks before a cutover have found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Revision at which all keys are equal.
    pub revision: u64,
    /// Number of those keys.
    pub keys: u64,
    /// Number of leases.
    pub leases: u64,
    /// Addresses that must be ours, or refuse connections, before the promotion.
    pub addresses: Vec<String>,
}

/// Checks everything that a cutover needs, and compares all keys. Changes nothing at the source.
///
/// # Errors
/// The first obstacle.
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

/// Takes over from the source, or goes on with a cutover. Returns the state after the promotion.
///
/// # Errors
/// The obstacle. If it has come up before the source was to be stopped, an abort was attempted.
pub async fn cutover<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    operator: &impl Operator,
) -> Result<Standby, Error> {
    let state = read_state(cluster).await?;
    let source = match state.phase {
        Phase::Promoted => return Ok(state),
        // If a member has stopped, an attempt to reach it could prolong the pause.
        Phase::Stopping if open_addresses(operator, &state).await.len() < state.addresses.len() => {
            None
        }
        Phase::Stopping => connect().await.ok(),
        _ => Some(connect().await?),
    };

    let epoch = match (state.phase, &source) {
        (Phase::Importing | Phase::Following, Some(source)) => {
            prepare(cluster, source, operator).await?
        }
        // The checks of the interrupted attempt may be old, and writes must not pause for new ones.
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
            Err(_) => operator.report(Progress::NotAborted),
        }
    }
    result
}

/// Ends a cutover, if there is one, and then lifts all fences of this standby. Returns their number.
///
/// # Errors
/// The standby is promoted, another command came first, or one of the clusters does not answer. The abort can be repeated.
pub async fn abort<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
) -> Result<usize, Error> {
    abort_epoch(cluster, connect, read_state(cluster).await?.epoch).await
}

/// Aborts an attempt, unless it has reached [`Phase::Stopping`]: its [`Step::Stop`] may still be on its way, and then any
/// command may kill the source. [`Step::Fence`] ends the epoch, and is refused in that phase.
async fn abort_before_stop<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    epoch: u64,
) -> Result<usize, Error> {
    let unused = apply_step(cluster, Step::Fence { epoch }).await?.epoch;
    abort_epoch(cluster, connect, unused).await
}

/// Aborts the attempt with this epoch, and lifts its fences. The epoch keeps a late abort from
/// ending a later attempt, whose source may have stopped already.
async fn abort_epoch<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    epoch: u64,
) -> Result<usize, Error> {
    match apply_step(cluster, Step::Abort { epoch }).await {
        Err(Error::StaleStep) => match read_state(cluster).await? {
            Standby { phase: Phase::Promoted, .. } => Err(Error::Promoted),
            // The standby has seen the same obstacle, and was faster.
            state @ Standby { phase: Phase::Following, .. } => {
                lift_fences(cluster, &connect().await?, &state).await
            }
            _ => Err(Error::StaleStep),
        },
        state => lift_fences(cluster, &connect().await?, &state?).await,
    }
}

/// Returns the state of a standby that has data, and gets no answer from its source.
///
/// # Errors
/// It has no data, or the source answers.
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

        // Commit a no-op: missing polls show a lost source only if the standby is able to commit.
        let seen_before_ms = state.seen_ms;
        state = apply_step(cluster, Step::NoOp).await?;
        if state.seen_ms != seen_before_ms {
            polls += 1;
        }
        // One poll from before the loss may have been on its way into the log.
        if polls > 1 {
            return Err(Error::NotLost("it still answers the standby".into()));
        }
    }

    // A source that refuses the standby's login or certificate may well serve its own clients.
    match operator.find_answer(state.source).await? {
        Some(answer) => Err(Error::NotLost(answer)),
        None => Ok(state),
    }
}

/// Promotes a standby whose source is lost for good. Returns the state with which it ended.
///
/// # Errors
/// The same as for [`check_lost`].
pub async fn promote_without_source(
    cluster: &impl Cluster,
    operator: &impl Operator,
) -> Result<Standby, Error> {
    check_lost(cluster, operator).await?;
    apply_step(cluster, Step::PromoteAlone).await
}

/// Does all that is possible before writes pause, and begins the cutover. Returns its epoch.
async fn prepare(
    cluster: &impl Cluster,
    source: &impl Source,
    operator: &impl Operator,
) -> Result<u64, Error> {
    let epoch = read_following(cluster).await?.epoch;
    check(cluster, source, operator).await?;
    // The standby's own users may have been changed, and etcd 3.4 does not tell if its users have.
    apply_step(cluster, Step::InvalidateUsers).await?;
    await_users(cluster, source).await?;
    copy_leases(cluster, source, epoch, usize::MAX).await?;
    await_small_lag(cluster, source, operator).await?;
    Ok(apply_step(cluster, Step::Fence { epoch }).await?.epoch)
}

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

    // The commit of the phase may have taken long.
    await_small_lag(cluster, source, operator).await?;
    operator.report(Progress::Fencing);
    let limit_ms = operator.max_pause_ms();
    let copied = within(cluster, limit_ms, copy_fenced(cluster, source, operator, &state)).await;
    let copied = copied.unwrap_or(Err(Error::PauseTooLong(limit_ms)));

    // Only this command sends the next step of its epoch, and now it never will. So the pause can end at once, even if
    // the standby is unable to commit the abort.
    if copied.is_err() && source.set_fence(epoch, false).await.is_ok() {
        operator.report(Progress::Lifted);
    }

    let (revision, addresses) = copied?;
    match apply_step(cluster, Step::Stop { epoch, revision, addresses }).await {
        Err(Error::StaleStep) => Err(explain_refusal(cluster, epoch).await?),
        result => result.map(|_| operator.report(Progress::Copied(revision))),
    }
}

/// Sets the fence, and waits until the standby has all of the source. Returns the source's revision and addresses.
async fn copy_fenced(
    cluster: &impl Cluster,
    source: &impl Source,
    operator: &impl Operator,
    state: &Standby,
) -> Result<(u64, Vec<String>), Error> {
    let epoch = state.epoch;
    // Each attempt sets a fence of its own, once. So one that is there at the end was there all the time.
    source.set_fence(epoch, true).await?;
    let revision = catch_up(cluster, source).await?;
    copy_leases(cluster, source, epoch, RECHECKED_LEASES).await?;
    let addresses = live_addresses(source, operator).await?;
    // Of two standbys that take over at once, at least one sees the fence of the other.
    check_fences_are_own(source, state).await?;
    check_intact(source, state).await?;
    Ok((revision, addresses))
}

/// Aborts a cutover that has failed. In [`Phase::Stopping`], it does so only if the fence was
/// lifted or the users have changed. Returns `true` if the cutover is aborted.
async fn abort_after_failure<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    epoch: u64,
    error: &Error,
) -> Result<bool, Error> {
    let state = read_state(cluster).await?;
    let source_has_changed = matches!(error, Error::FenceLifted | Error::UsersChanged);
    match state.phase {
        Phase::Fencing if state.epoch == epoch => {
            abort_before_stop(cluster, connect, epoch).await.map(|_| true)
        }
        Phase::Stopping if source_has_changed && state.epoch == epoch => {
            abort_epoch(cluster, connect, epoch).await.map(|_| true)
        }
        // This fence may have been set after another command's abort.
        Phase::Following => lift_fences(cluster, &connect().await?, &state).await.map(|_| true),
        _ => Ok(false),
    }
}

/// Lifts the fences of the epochs that have ended. A cutover that begins meanwhile keeps its own.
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

        // An operator who sees the alarm may disarm it. A source that is stopping gives no answer, and the promotion
        // must not wait for one.
        let limit_ms = if last_stop.is_some() { POLL_MS } else { STALL_TIMEOUT_MS };
        if open.len() == state.addresses.len()
            && let Some(source) = source
            && let Some(Err(error @ (Error::FenceLifted | Error::UsersChanged))) =
                within(cluster, limit_ms, check_intact(source, &state)).await
        {
            return Err(error);
        }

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

/// Returns the addresses at which the source may still serve, each with the reason.
async fn open_addresses(operator: &impl Operator, state: &Standby) -> Vec<(String, String)> {
    let others = || state.addresses.iter().filter(|old| !old.is_held).map(|old| &old.address);
    let probes = join_all(others().map(|address| operator.probe(address))).await;
    let open = |(address, probe): (&String, Probe)| match probe {
        Probe::Refuses => None,
        Probe::Accepts => Some((address.clone(), "accepts connections".into())),
        Probe::Unknown(why) => Some((address.clone(), format!("gives no answer ({why})"))),
    };
    others().zip(probes).filter_map(open).collect()
}

/// Returns the reason why the standby refuses to go on with a cutover.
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
        return Ok(Error::Unfit(format!("it has keys of the lease {id:x}, but no such lease")));
    }
    Ok(Error::StaleStep)
}

/// Returns the addresses of the source. Each must accept connections now, or its refusal later would prove nothing.
async fn live_addresses(
    source: &impl Source,
    operator: &impl Operator,
) -> Result<Vec<String>, Error> {
    let addresses = source.addresses().await?;
    let probes = join_all(addresses.iter().map(|address| operator.probe(address))).await;
    for (address, probe) in addresses.iter().cloned().zip(probes) {
        match probe {
            Probe::Accepts => {}
            Probe::Refuses => return Err(Error::Unreachable(address, "refused".into())),
            Probe::Unknown(why) => return Err(Error::Unreachable(address, why)),
        }
    }
    Ok(addresses)
}

/// Returns the fences of the source, if all are of this standby.
async fn check_fences_are_own(source: &impl Source, state: &Standby) -> Result<Vec<u64>, Error> {
    let fences = source.fences().await?;
    match fences.iter().find(|id| !(state.first_epoch..=state.epoch).contains(id)) {
        Some(id) => Err(Error::ForeignFence(*id)),
        None => Ok(fences),
    }
}

/// Waits until the standby has the revision that the source has now, and returns it.
async fn catch_up(cluster: &impl Cluster, source: &impl Source) -> Result<u64, Error> {
    let before = read_following(cluster).await?;
    let revision = poll_source(source, &before).await?;
    wait_for_state(cluster, |state| state.revision >= revision).await?;
    Ok(revision)
}

/// Waits until the standby catches up in a small part of the maximum pause. It then lacks only the writes of that time.
/// The lag in its state would not do: that is as old as its last poll, and by the clock of another machine.
async fn await_small_lag(
    cluster: &impl Cluster,
    source: &impl Source,
    operator: &impl Operator,
) -> Result<(), Error> {
    let allowed_ms = operator.max_pause_ms() / LAG_SHARE;
    let mut least_ms = u64::MAX;
    let mut gained_ms = cluster.date_ms();
    loop {
        let begun = cluster.date_ms();
        catch_up(cluster, source).await?;
        let lag_ms = cluster.date_ms().abs_diff(begun);
        if lag_ms <= allowed_ms {
            return Ok(());
        }

        // Only a gain of a tenth counts as progress, so the wait ends if the lag merely varies.
        if lag_ms < least_ms - least_ms / 10 {
            operator.report(Progress::Lagging(lag_ms));
            least_ms = lag_ms;
            gained_ms = cluster.date_ms();
        } else if cluster.date_ms().abs_diff(gained_ms) > STALL_TIMEOUT_MS {
            // The load may have ended during this long round.
            let last = within(cluster, allowed_ms, catch_up(cluster, source)).await;
            return last.unwrap_or(Err(Error::Lagging { lag_ms, allowed_ms })).map(drop);
        }
        cluster.sleep(pause_ms(cluster, gained_ms)).await;
    }
}

/// Waits until the standby has the users that the source has now.
async fn await_users(cluster: &impl Cluster, source: &impl Source) -> Result<(), Error> {
    let backoff = Backoff::up_to(STALL_TIMEOUT_MS);
    loop {
        let state = wait_for_state(cluster, |state| state.users.is_some()).await?;
        if users_version(source, &state).await?.is_none_or(|version| state.users == Some(version)) {
            return Ok(());
        }
        // Each round costs a snapshot.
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

/// Waits for a state, as long as the standby follows its source.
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

        // If it lacks revisions, or writes may pause, it is not enough that the standby polls the source.
        let must_copy = state.phase == Phase::Fencing || state.lag_revisions() > 0;
        let progress = if must_copy { state.revision + state.piece } else { state.seen_ms };
        let has_progressed = last_progress != Some(progress);
        last_progress = Some(progress);
        if has_progressed && state.trouble().is_none() {
            progressed_ms = cluster.date_ms();
        } else if cluster.date_ms().abs_diff(progressed_ms) > STALL_TIMEOUT_MS {
            let why = state.trouble().unwrap_or("its leader gets nothing from the source");
            return Err(Error::Stalled(why.into()));
        }
        cluster.sleep(pause_ms(cluster, begun)).await;
    }
}

/// Returns the result of some work, or cancels it after some milliseconds.
async fn within<T>(cluster: &impl Cluster, ms: u64, work: impl Future<Output = T>) -> Option<T> {
    match select(pin!(cluster.sleep(ms)), pin!(work)).await {
        Either::Left(_) => None,
        Either::Right((result, _)) => Some(result),
    }
}

/// Returns the pause between two polls. It adds at most a tenth to a wait.
fn pause_ms(cluster: &impl Cluster, begun: u64) -> u64 {
    (cluster.date_ms().abs_diff(begun) / 10).clamp(2, POLL_MS)
}
