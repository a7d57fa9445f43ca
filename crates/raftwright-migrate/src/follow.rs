//! Replicates the source (the cluster being migrated) into a standby. This code runs on the
//! standby's leader, and never modifies the source.
//!
//! The leader copies revisions, leases, history compactions, users and roles. Only revisions can be
//! watched, so the rest is polled.
//!
//! The source could be wiped or restored at any time, and the standby must not overwrite its data
//! in that case. Each connection therefore starts with either a full import or a continuity check
//! (`continuity.rs`). After that, a failed request closes the connection instead of being retried,
//! because behind a proxy the retry might reach a different cluster.
//!
//! # Example
//!
//! A standby at revision 100 reconnects to a source that has reached revision 130:
//!
//! 1. The leader starts a new upload (`upload.rs`), which invalidates any delayed writes from
//!    earlier connections.
//! 2. It opens a watch for the changes after revision 100.
//! 3. It checks that all keys at revision 100 are equal in the source and the standby. A standby
//!    that has no data yet imports a snapshot instead.
//! 4. It runs five tasks concurrently. One commits revisions 101, 102 and so on from the watch. The
//!    others measure the lag, copy leases and compactions, copy users, and periodically compare all
//!    keys.
//! 5. When any task fails, the leader records the problem in the standby's state, backs off, and
//!    reconnects.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::pin::pin;

use futures_util::future::{Either, select, try_join5};
use raftwright_store::standby::{DIVERGENCE_ADVICE, LEASES_MAX, Phase, Reimport, Standby, Step};
use raftwright_store::{Answer, LeaseTtl, Query};

use crate::backoff::Backoff;
use crate::continuity::{check_continuity, poll_source, users_version};
use crate::upload::Upload;
use crate::{
    CURRENT_REVISION, Cluster, Error, POLL_MS, Records, Snapshot, Source, apply_step, decode,
    read_following,
};

/// How many polls must show progress to undo the backoff from one failure.
const GOOD_POLLS: u64 = 4;

/// Maximum backoff before reconnecting.
const CONNECT_PAUSE_MS: u64 = 4000;

/// Maximum backoff before retrying an operation that reads all data from the source.
const COPY_PAUSE_MS: u64 = 60_000;

/// How often leases and compactions are copied. The interval grows by 1 ms for every 10 leases.
const LEASES_MS: u64 = 1000;

/// How often the version of the source's users is read. Each such read appends an entry to etcd's
/// log.
const USERS_MS: u64 = 5000;

/// How often the users are copied if the source does not report a version for them (etcd 3.4).
const UNVERSIONED_USERS_MS: u64 = 3_600_000;

/// After a comparison of all keys, the leader waits this many times as long as the comparison took.
const COMPARE_PAUSE_FACTOR: u64 = 100;

/// The leader's retry state, which outlives the individual connections to the source.
struct Follower<'a, C> {
    cluster: &'a C,
    connect_backoff: Backoff,
    /// Backoff for the import or continuity check at the start of a connection.
    start_backoff: Backoff,
    users: RecurringTask,
    comparison: RecurringTask,
}

/// A periodic task with its own backoff, so that revisions are still copied while the task waits to
/// retry.
struct RecurringTask {
    /// Describes the task in error messages.
    name: &'static str,
    backoff: Backoff,
    /// The problem to report in the standby's state, once the task has failed repeatedly.
    problem: RefCell<Option<String>>,
}

/// Replicates the source until the standby is promoted.
///
/// `connect` must open a connection to the next member of the source that responds. `log` is called
/// once for each new problem, and with [`Error::Promoted`] just before this function returns.
pub async fn follow<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    log: impl Fn(&Error),
) {
    let follower = Follower {
        cluster,
        connect_backoff: Backoff::up_to(CONNECT_PAUSE_MS),
        start_backoff: Backoff::up_to(COPY_PAUSE_MS),
        users: RecurringTask::new("copying the users"),
        comparison: RecurringTask::new("comparing the keys"),
    };
    let mut logged = None;
    loop {
        let new_problem = match read_following(cluster).await {
            Err(Error::Promoted) => return log(&Error::Promoted),
            Err(error @ Error::Diverged(_)) if logged.as_ref() != Some(&error) => Some(error),
            // The divergence is already logged, or the standby has no leader, which it reports.
            Err(_) => None,
            Ok(before) => {
                let Err(error) = follower.follow_member(&connect).await;
                // If the problem cannot be recorded now, the next failed attempt records it.
                follower.record_problem(error, &before).await.ok().flatten()
            }
        };
        if let Some(error) = new_problem {
            log(&error);
            logged = Some(error);
        }
        cluster.sleep(follower.connect_backoff.record_failure()).await;
    }
}

impl<C: Cluster> Follower<'_, C> {
    /// Records in the standby's state why a connection failed. Returns the error if it was
    /// recorded, or `None` if it is already known or not worth reporting.
    ///
    /// `before` is the standby's state from before the connection was opened.
    async fn record_problem(&self, error: Error, before: &Standby) -> Result<Option<Error>, Error> {
        let state = read_following(self.cluster).await?;
        let error = match error {
            Error::Differs { .. } => Error::Diverged(error.to_string()),
            Error::Compacted => Error::Gap(state.revision),
            error => error,
        };

        // A source that was restored or replaced is no longer fenced, so it may have accepted writes
        // that a promotion would lose.
        if state.phase == Phase::Stopping
            && matches!(error, Error::Gap(_) | Error::OtherSource { .. })
        {
            apply_step(self.cluster, Step::Abort { epoch: state.epoch }).await?;
        }

        let is_repeated = self.start_backoff.is_repeated() || self.connect_backoff.is_repeated();
        let step = match &error {
            // The reimport was requested after this connection was opened, so this error must not
            // count as its failure.
            _ if matches!(state.reimport, Reimport::Requested { .. })
                && state.epoch != before.epoch =>
            {
                return Ok(None);
            }
            _ if state.reimport != Reimport::No => {
                Step::Problem(format!("the reimport failed: {error}"))
            }
            // In this phase the source is being stopped, so its errors are expected.
            Error::Source(_) if state.phase == Phase::Stopping => return Ok(None),
            Error::Cluster(_) | Error::StaleStep if !is_repeated => return Ok(None),
            Error::StaleStep => {
                Step::Problem("replication from the source keeps being interrupted".into())
            }
            Error::Diverged(why) => Step::Diverged(why.clone()),
            Error::Gap(_) | Error::OtherSource { .. } => {
                Step::Problem(format!("{error}. {DIVERGENCE_ADVICE}"))
            }
            _ => Step::Problem(error.to_string()),
        };

        // Do not commit the same problem twice, unless the step is needed to cancel a reimport.
        if state.reimport == Reimport::No && step == Step::Problem(state.problem) {
            return Ok(None);
        }
        apply_step(self.cluster, step).await?;
        Ok(Some(error))
    }

    /// Connects to one member of the source and replicates from it until an error occurs.
    async fn follow_member<S: Source>(
        &self,
        connect: impl AsyncFn() -> Result<S, Error>,
    ) -> Result<Infallible, Error> {
        let source = &connect().await?;
        self.await_start(source).await?;
        self.connect_backoff.reset();
        let Err(error) = self.copy(source).await;
        if matches!(error, Error::Unfit(_)) {
            self.start_backoff.record_severe_failure();
        } else {
            self.start_backoff.record_failure();
        }
        Err(error)
    }

    /// Waits until `start_backoff` has elapsed, and keeps polling the source meanwhile. A reimport
    /// request or a cutover ends the wait at once.
    async fn await_start(&self, source: &impl Source) -> Result<(), Error> {
        loop {
            let state = read_following(self.cluster).await?;
            match state.reimport {
                Reimport::No => {
                    poll_source(source, &state).await?;
                }
                Reimport::Requested { .. } => self.start_backoff.reset(),
                Reimport::Running => return Err(Error::Cluster("the leader has changed".into())),
            }
            if self.start_backoff.tick() || state.phase == Phase::Fencing {
                return Ok(());
            }
            record_answer(self.cluster).await?;
            self.cluster.sleep(POLL_MS).await;
        }
    }

    /// Imports or verifies the source, and then runs the replication tasks until one of them fails.
    async fn copy(&self, source: &impl Source) -> Result<Infallible, Error> {
        let cluster = self.cluster;
        let begun = cluster.date_ms();
        let (mut upload, mut state) = Upload::begin(cluster).await?;
        let imports = state.phase == Phase::Importing || state.reimport == Reimport::Running;

        // Open the watch first. It then buffers the changes during an import, even if the source
        // compacts them. It also fails if the source is replaced after the continuity check.
        let watch = source.watch(if imports { CURRENT_REVISION } else { state.revision }).await?;
        if imports {
            let import = self.import(source, &mut upload, &state);
            state = run_alongside(import, record_liveness_with_retries(cluster, source)).await?;
        } else {
            let check = check_continuity(cluster, source);
            run_alongside(check, record_liveness(cluster, source)).await?;
        }

        let all = try_join5(
            copy_revisions(watch, upload, state.revision),
            self.measure_lag(source),
            copy_leases_and_compactions(cluster, source),
            self.watch_users_and_fence(source),
            self.compare_regularly(source, begun),
        );
        Ok(all.await?.0)
    }

    /// Replaces the standby's data with a snapshot of the source. Returns the standby's new state.
    async fn import(
        &self,
        source: &impl Source,
        upload: &mut Upload<'_, C>,
        before: &Standby,
    ) -> Result<Standby, Error> {
        // Clear the problem left by an earlier attempt, unless the attempts keep failing.
        let is_first = before.phase == Phase::Importing;
        if is_first && !before.problem.is_empty() && !self.start_backoff.is_repeated() {
            apply_step(self.cluster, Step::Problem(String::new())).await?;
        }

        let (id, _) = source.revision().await?;
        // Read the version before the snapshot. If the users change during the download, the
        // recorded version is then outdated and triggers another copy.
        let version = source.users_version().await?;
        let mut snapshot = source.snapshot().await?;

        // The initial import copies the users before the keys, so that the keys are never
        // unprotected. A reimport copies the users afterwards, so that the old keys stay protected
        // by the old users.
        if is_first {
            // Check that this upload is still current. The step is rejected if another leader has
            // imported in the meantime.
            upload.send(|after, bytes| Step::Stage { after, bytes }).await?;
            copy_users(self.cluster, &snapshot, version).await?;
        }

        while let Some(records) = snapshot.next().await? {
            upload.add(records).await?;
        }
        let compacted = snapshot.compacted();
        let state = upload
            .send(|after, bytes| Step::Import { after, source: id, compacted, bytes })
            .await?;
        if !state.problem.is_empty() {
            return Err(Error::Unfit(state.problem));
        }

        if !is_first {
            copy_users(self.cluster, &snapshot, version).await?;
        }
        self.start_backoff.reset();
        self.users.record_success();
        Ok(state)
    }

    /// Polls the source's revision and commits it to the standby's state, from which the
    /// replication lag is computed.
    ///
    /// Also clears a recorded problem, but only once replication makes progress. Responses from the
    /// source are not enough for that.
    async fn measure_lag(&self, source: &impl Source) -> Result<Infallible, Error> {
        let mut before = read_following(self.cluster).await?;
        let mut good_polls = 0;
        loop {
            let date_ms = self.cluster.date_ms();
            let revision = poll_source(source, &before).await?;
            let state = apply_step(self.cluster, Step::Seen { revision, date_ms }).await?;
            if state.reimport != Reimport::No {
                // A reimport was requested, and it needs a new connection.
                return Err(Error::StaleStep);
            }

            if state.revision > before.revision || state.revision >= revision {
                good_polls += 1;
            }
            if good_polls == GOOD_POLLS {
                good_polls = 0;
                self.start_backoff.forget_one_failure();
                let problem =
                    self.users.problem().or(self.comparison.problem()).unwrap_or_default();
                if problem != state.problem {
                    apply_step(self.cluster, Step::Problem(problem)).await?;
                }
            }
            before = state;
            self.cluster.sleep(POLL_MS).await;
        }
    }

    /// Copies the users and roles whenever they change. In [`Phase::Stopping`], instead aborts the
    /// cutover if the users change or the fence is lifted.
    async fn watch_users_and_fence(&self, source: &impl Source) -> Result<Infallible, Error> {
        let cluster = self.cluster;
        let mut checked_ms = cluster.date_ms();
        let mut copied_ms = checked_ms;
        loop {
            cluster.sleep(POLL_MS).await;
            let state = read_following(cluster).await?;
            let now = cluster.date_ms();
            if state.phase == Phase::Stopping {
                abort_unless_intact(cluster, source, &state).await?;
            }

            let is_pause_over = self.users.backoff.tick();
            if !is_pause_over || state.phase != Phase::Following {
                continue;
            }
            let is_due = match state.users {
                None => true,
                Some(_) if self.users.problem().is_some() => true,
                Some(_) if now.abs_diff(checked_ms) < USERS_MS => false,
                Some(copied) => {
                    checked_ms = now;
                    match users_version(source, &state).await? {
                        Some(version) => version != copied,
                        None => now.abs_diff(copied_ms) >= UNVERSIONED_USERS_MS,
                    }
                }
            };
            if is_due {
                copied_ms = now;
                self.users.attempt(refresh_users(cluster, source)).await?;
            }
        }
    }

    /// Periodically compares all keys with the source. This detects corruption, or a source that
    /// was replaced behind a proxy.
    ///
    /// `begun` is the wall-clock time at which the last import or comparison started.
    async fn compare_regularly(
        &self,
        source: &impl Source,
        mut begun: u64,
    ) -> Result<Infallible, Error> {
        let cluster = self.cluster;
        let [shortest, longest] = C::COMPARE_PAUSES_MS;
        loop {
            let pause_ms = cluster.date_ms().abs_diff(begun).saturating_mul(COMPARE_PAUSE_FACTOR);
            self.comparison.record_success();
            cluster.sleep(pause_ms.clamp(shortest, longest)).await;
            let mut is_done = false;
            while !is_done {
                cluster.sleep(POLL_MS).await;
                // Do not compare during a cutover, which needs the bandwidth.
                if self.comparison.backoff.tick()
                    && read_following(cluster).await?.phase == Phase::Following
                {
                    begun = cluster.date_ms();
                    is_done = self.comparison.attempt(check_continuity(cluster, source)).await?;
                }
            }
        }
    }
}

impl RecurringTask {
    const fn new(name: &'static str) -> Self {
        Self { name, backoff: Backoff::up_to(COPY_PAUSE_MS), problem: RefCell::new(None) }
    }

    fn problem(&self) -> Option<String> {
        self.problem.borrow().clone()
    }

    fn record_success(&self) {
        self.backoff.reset();
        self.problem.take();
    }

    /// Runs `work` once, and updates the backoff and the problem. Returns `Ok(true)` on success,
    /// `Ok(false)` if the work can be retried on the same connection, and an error if the
    /// connection must be closed.
    async fn attempt(&self, work: impl Future<Output = Result<(), Error>>) -> Result<bool, Error> {
        // Count the attempt as a failure in advance. If another task closes the connection, this
        // future is dropped and gets no chance to do so later.
        if self.backoff.is_repeated() {
            self.problem
                .borrow_mut()
                .get_or_insert_with(|| format!("{} keeps being interrupted", self.name));
        }
        self.backoff.record_failure();
        let Err(error) = work.await else {
            self.record_success();
            return Ok(true);
        };
        if matches!(error, Error::Unfit(_)) {
            self.backoff.record_severe_failure();
        }
        if self.backoff.is_repeated() {
            self.problem.replace(Some(format!("{} failed: {error}", self.name)));
        }
        match error {
            Error::Unfit(_) | Error::Compacted | Error::StaleStep => Ok(false),
            error => Err(error),
        }
    }
}

/// Runs `work` to completion while running the endless `task` concurrently. If `task` fails,
/// cancels `work` and returns that error.
async fn run_alongside<T>(
    work: impl Future<Output = Result<T, Error>>,
    task: impl Future<Output = Result<Infallible, Error>>,
) -> Result<T, Error> {
    match select(pin!(work), pin!(task)).await {
        Either::Left((result, _)) => result,
        Either::Right((Err(error), _)) => Err(error),
    }
}

/// Records that the source has responded, so that it is not considered lost. The recorded revision
/// is 0, because the source has not passed the continuity check yet and its revision cannot be
/// trusted.
async fn record_answer(cluster: &impl Cluster) -> Result<(), Error> {
    apply_step(cluster, Step::Seen { revision: 0, date_ms: cluster.date_ms() }).await?;
    Ok(())
}

/// Polls the source and records each response, until a request fails.
async fn record_liveness(
    cluster: &impl Cluster,
    source: &impl Source,
) -> Result<Infallible, Error> {
    loop {
        cluster.sleep(POLL_MS).await;
        source.revision().await?;
        record_answer(cluster).await?;
    }
}

/// Like [`record_liveness`], but retries after errors of the source or the cluster. A transient
/// error must not cancel an import, which may take minutes and has its own time limits.
async fn record_liveness_with_retries(
    cluster: &impl Cluster,
    source: &impl Source,
) -> Result<Infallible, Error> {
    let backoff = Backoff::up_to(CONNECT_PAUSE_MS);
    loop {
        match record_liveness(cluster, source).await {
            Err(Error::Source(_) | Error::Cluster(_)) => {
                cluster.sleep(backoff.record_failure()).await
            }
            end => return end,
        }
    }
}

/// Checks that the cutover's fence is still set and that the source's users and members have not
/// changed. The fence blocks writes to keys and leases, but not to users or members.
pub(crate) async fn check_intact(source: &impl Source, state: &Standby) -> Result<(), Error> {
    if state.source_has_passed_fence() || !source.fences().await?.contains(&state.epoch) {
        return Err(Error::FenceLifted);
    }
    match source.users_version().await? {
        Some(version) if state.users != Some(version) => return Err(Error::UsersChanged),
        _ => {}
    }
    // The promotion waits only for the recorded addresses, so a new member would keep serving.
    if state.phase == Phase::Stopping {
        let is_recorded = |peer: &String| state.addresses.iter().any(|old| old.address == *peer);
        if !source.peer_addresses().await?.iter().all(is_recorded) {
            return Err(Error::MembersChanged);
        }
    }
    Ok(())
}

/// Aborts the cutover if [`check_intact`] finds that the source has changed.
async fn abort_unless_intact(
    cluster: &impl Cluster,
    source: &impl Source,
    state: &Standby,
) -> Result<(), Error> {
    match check_intact(source, state).await {
        Err(error) if error.is_change_of_source() => {
            apply_step(cluster, Step::Abort { epoch: state.epoch }).await?;
            Ok(())
        }
        result => result,
    }
}

/// Commits the revisions after `start` as they arrive from the watch. Fails with
/// [`Error::Compacted`] if a revision is missing.
async fn copy_revisions(
    mut watch: impl Records,
    mut upload: Upload<'_, impl Cluster>,
    start: u64,
) -> Result<Infallible, Error> {
    let mut revision = start;
    while let Some(mut records) = watch.next().await? {
        records.retain(|record| record.mod_revision() > start);
        for record in &records {
            if record.mod_revision() > revision + 1 {
                return Err(Error::Compacted);
            }
            revision = record.mod_revision();
        }
        upload.add(records).await?;
        let state = upload.send(|after, bytes| Step::Publish { after, bytes }).await?;
        if state.has_diverged {
            return Err(Error::Diverged(state.problem));
        }
    }
    Err(Error::Compacted)
}

/// Copies the source's users and roles. This downloads a whole snapshot, because etcd offers no
/// other way to read password hashes.
async fn refresh_users(cluster: &impl Cluster, source: &impl Source) -> Result<(), Error> {
    let version = source.users_version().await?;
    let snapshot = source.snapshot().await?;
    // Verify the source before copying its users. A proxy may have switched to a different cluster,
    // whose users could give anybody access to the standby's data.
    check_continuity(cluster, source).await?;
    copy_users(cluster, &snapshot, version).await
}

/// Replaces the standby's users and roles with those in `snapshot`. `version` must have been read
/// before the snapshot was taken, so that the snapshot is at least that recent.
async fn copy_users(
    cluster: &impl Cluster,
    snapshot: &impl Snapshot,
    version: Option<u64>,
) -> Result<(), Error> {
    // Mark the users as invalid, so that no cutover begins while they are copied.
    apply_step(cluster, Step::InvalidateUsers).await?;
    snapshot.copy_users().await?;
    apply_step(cluster, Step::Users(version.unwrap_or(0))).await?;
    Ok(())
}

/// Periodically copies the source's leases and its compacted revision.
async fn copy_leases_and_compactions(
    cluster: &impl Cluster,
    source: &impl Source,
) -> Result<Infallible, Error> {
    let mut compacted = 1;
    loop {
        let state = read_following(cluster).await?;
        let mut leases = 0;
        // During a cutover, the cutover command copies the leases instead. Only that command knows
        // when the source is fenced, and therefore when the list of leases is final.
        if state.phase == Phase::Following {
            leases = match copy_leases(cluster, source, state.epoch, 0).await {
                // A cutover has just started. Keep the connection, so that the cutover does not
                // have to wait for a new one.
                Err(Error::StaleStep) => 0,
                result => result?,
            };
            if let Some(first) = source.compacted_above(compacted).await?
                && first <= state.revision
            {
                apply_step(cluster, Step::Compact(first.saturating_sub(1))).await?;
                compacted = first;
            }
        }
        cluster.sleep(LEASES_MS + leases / 10).await;
    }
}

/// Makes the standby's leases match the source's, and returns the number of leases in the source.
/// Leases have to be polled because they generate no watch events.
///
/// The TTL is read for each new lease. It is also read again for the `rechecked` known leases with
/// the shortest TTLs, because a lease may have expired and its ID may have been granted again with
/// a different TTL.
pub(crate) async fn copy_leases(
    cluster: &impl Cluster,
    source: &impl Source,
    epoch: u64,
    rechecked: usize,
) -> Result<u64, Error> {
    let Answer::Leases(own) = decode(&cluster.read(Query::Leases.encode()).await?)? else {
        return Err(Error::NoStandby);
    };
    let own: BTreeMap<u64, u64> = own.iter().map(|lease| (lease.id, lease.ttl_ms)).collect();
    let known_ttl_ms = |id: &u64| own.get(id).copied().unwrap_or(0);

    // A member lists leases from its local state, which may be stale. This linearizable read brings
    // the member up to date first.
    source.revision().await?;
    let listed = BTreeSet::from_iter(source.leases().await?);

    // Sort by known TTL. New leases count as 0 and come first, followed by the known leases with
    // the shortest TTLs.
    let mut ids_to_read = Vec::from_iter(listed.iter().copied());
    ids_to_read.sort_by_key(known_ttl_ms);
    let unknown = ids_to_read.partition_point(|id| known_ttl_ms(id) == 0);
    ids_to_read.truncate(unknown.saturating_add(rechecked));
    let answers = source.ttls_ms(&ids_to_read).await?;

    let mut changes = Vec::new();
    for (id, ttl_ms) in ids_to_read.into_iter().zip(answers) {
        if known_ttl_ms(&id) != ttl_ms {
            changes.push(LeaseTtl { id, ttl_ms });
        }
    }
    // A TTL of 0 removes the lease from the standby.
    let gone = own.keys().filter(|id| !listed.contains(id));
    changes.extend(gone.map(|id| LeaseTtl { id: *id, ttl_ms: 0 }));

    for ttls_ms in changes.chunks(LEASES_MAX) {
        apply_step(cluster, Step::Leases { epoch, ttls_ms: ttls_ms.into() }).await?;
    }
    Ok(listed.len() as u64)
}
