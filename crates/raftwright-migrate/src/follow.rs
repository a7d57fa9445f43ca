//! The work of a standby's leader: it copies revisions, leases, compactions and users. It only reads the source.
//!
//! Each connection begins with an import, or with the proof that the source continues the copy. Any call that fails
//! after that ends the connection: behind a proxy, the next one might reach another source.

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

/// Number of polls with progress that make up for one failure.
const GOOD_POLLS: u64 = 4;

/// Longest pause before the next connection.
const CONNECT_PAUSE_MS: u64 = 4000;

/// Longest pause before the next attempt of something that reads all data of the source.
const COPY_PAUSE_MS: u64 = 60_000;

/// Interval at which leases and compactions are copied. It grows by a millisecond for every ten leases.
const LEASES_MS: u64 = 1000;

/// Interval at which the version of the users is read. In etcd, that costs a log entry.
const USERS_MS: u64 = 5000;

/// Interval at which users without a version are copied.
const UNVERSIONED_USERS_MS: u64 = 3_600_000;

/// The pause after a comparison is so many times as long as the comparison.
const COMPARE_PAUSE_FACTOR: u64 = 100;

/// What a leader remembers from one connection to the next.
struct Follower<'a, C> {
    cluster: &'a C,
    connect_backoff: Backoff,
    /// For the import or the comparison with which a connection begins.
    start_backoff: Backoff,
    users: RecurringTask,
    comparison: RecurringTask,
}

/// Recurring work with a backoff of its own. Revisions are still copied while it waits to retry.
struct RecurringTask {
    name: &'static str,
    backoff: Backoff,
    problem: RefCell<Option<String>>,
}

/// Follows a source until the standby is promoted. `connect` opens a connection to the next member of the source that
/// answers. `log` gets each new problem, and the reason for the end.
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
            Err(error @ Error::Diverged(_)) => Some(error).filter(|it| logged.as_ref() != Some(it)),
            Err(_) => None,
            Ok(before) => {
                let Err(error) = follower.follow_member(&connect).await;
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
    /// Records why a connection has ended. Returns the reason, if it is new.
    async fn record_problem(&self, error: Error, before: &Standby) -> Result<Option<Error>, Error> {
        let state = read_following(self.cluster).await?;
        let error = match error {
            Error::Differs { .. } => Error::Diverged(error.to_string()),
            Error::Compacted => Error::Gap(state.revision),
            error => error,
        };

        let is_repeated = self.start_backoff.is_repeated() || self.connect_backoff.is_repeated();
        let step = match &error {
            // The new import was requested after this connection began, so this is not its failure.
            _ if matches!(state.reimport, Reimport::Requested { .. })
                && state.epoch != before.epoch =>
            {
                return Ok(None);
            }
            _ if state.reimport != Reimport::No => {
                Step::Problem(format!("the new import has failed: {error}"))
            }
            // In this phase the source is being stopped, so its errors are expected.
            Error::Source(_) if state.phase == Phase::Stopping => return Ok(None),
            Error::Cluster(_) | Error::StaleStep if !is_repeated => return Ok(None),
            Error::StaleStep => Step::Problem("the leader is interrupted again and again".into()),
            Error::Diverged(why) => Step::Diverged(why.clone()),
            Error::Gap(_) | Error::OtherSource { .. } => {
                Step::Problem(format!("{error}. {DIVERGENCE_ADVICE}"))
            }
            _ => Step::Problem(error.to_string()),
        };

        // A known problem needs no second entry, unless that has to end a new import.
        if state.reimport == Reimport::No && step == Step::Problem(state.problem) {
            return Ok(None);
        }
        apply_step(self.cluster, step).await?;
        Ok(Some(error))
    }

    async fn follow_member<S: Source>(
        &self,
        connect: impl AsyncFn() -> Result<S, Error>,
    ) -> Result<Infallible, Error> {
        let source = &connect().await?;
        self.await_start(source).await?;
        self.connect_backoff.reset();
        let Err(error) = self.copy(source).await;
        match error {
            Error::Unfit(_) => self.start_backoff.record_severe_failure(),
            _ => _ = self.start_backoff.record_failure(),
        }
        Err(error)
    }

    /// Waits until the backoff after a failure is over. A requested import or a cutover ends the
    /// wait at once.
    async fn await_start(&self, source: &impl Source) -> Result<(), Error> {
        loop {
            let state = read_following(self.cluster).await?;
            match state.reimport {
                Reimport::No => _ = poll_source(source, &state).await?,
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

    async fn import(
        &self,
        source: &impl Source,
        upload: &mut Upload<'_, C>,
        before: &Standby,
    ) -> Result<Standby, Error> {
        let is_first = before.phase == Phase::Importing;
        if is_first && !before.problem.is_empty() && !self.start_backoff.is_repeated() {
            apply_step(self.cluster, Step::Problem(String::new())).await?;
        }

        let (id, _) = source.revision().await?;
        // The version is read first, so a change of the users during the download leads to another copy.
        let version = source.users_version().await?;
        let mut snapshot = source.snapshot().await?;

        // The first import copies the users before the keys, so that the keys are never
        // unprotected. A later import copies them afterwards, so that the old users protect the old
        // keys.
        if is_first {
            // This is refused if another leader has imported meanwhile.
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

    /// Records the source's revision at each poll. Only progress ends a problem; answers alone do not.
    async fn measure_lag(&self, source: &impl Source) -> Result<Infallible, Error> {
        let mut before = read_following(self.cluster).await?;
        let mut good_polls = 0;
        loop {
            let date_ms = self.cluster.date_ms();
            let revision = poll_source(source, &before).await?;
            let state = apply_step(self.cluster, Step::Seen { revision, date_ms }).await?;
            if state.reimport != Reimport::No {
                // An import needs a new connection.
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

    /// Copies the users when they change. While the source waits to be stopped, a change aborts the cutover instead.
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
                    let is_old = now.abs_diff(copied_ms) >= UNVERSIONED_USERS_MS;
                    users_version(source, &state).await?.map_or(is_old, |version| version != copied)
                }
            };
            if is_due {
                copied_ms = now;
                self.users.attempt(refresh_users(cluster, source)).await?;
            }
        }
    }

    /// Compares all keys with the source at intervals. This detects damage, or a source that was
    /// replaced behind a proxy. `begun` is the date at which the last import or comparison began.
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

    /// Does the work, and returns `true` if it has succeeded. An error ends the connection.
    async fn attempt(&self, work: impl Future<Output = Result<(), Error>>) -> Result<bool, Error> {
        // The failure is counted first, because another task may end the connection, and this one with it.
        if self.backoff.is_repeated() {
            self.problem
                .borrow_mut()
                .get_or_insert_with(|| format!("{} is interrupted again and again", self.name));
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
            self.problem.replace(Some(format!("{} has failed: {error}", self.name)));
        }
        match error {
            Error::Unfit(_) | Error::Compacted | Error::StaleStep => Ok(false),
            error => Err(error),
        }
    }
}

/// Does some work, and meanwhile a task that ends only by failing.
async fn run_alongside<T>(
    work: impl Future<Output = Result<T, Error>>,
    task: impl Future<Output = Result<Infallible, Error>>,
) -> Result<T, Error> {
    match select(pin!(work), pin!(task)).await {
        Either::Left((result, _)) => result,
        Either::Right((Err(error), _)) => Err(error),
    }
}

/// Records that a source answers, so that it does not seem lost. It is not checked yet, so its revision means nothing.
async fn record_answer(cluster: &impl Cluster) -> Result<(), Error> {
    apply_step(cluster, Step::Seen { revision: 0, date_ms: cluster.date_ms() }).await.map(drop)
}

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

/// Checks that nobody has disarmed the fence of a cutover, or has changed what it does not protect.
pub(crate) async fn check_intact(source: &impl Source, state: &Standby) -> Result<(), Error> {
    if state.source_has_passed_fence() || !source.fences().await?.contains(&state.epoch) {
        return Err(Error::FenceLifted);
    }
    match source.users_version().await? {
        Some(version) if state.users != Some(version) => Err(Error::UsersChanged),
        _ => Ok(()),
    }
}

/// Aborts a cutover that fails [`check_intact`].
async fn abort_unless_intact(
    cluster: &impl Cluster,
    source: &impl Source,
    state: &Standby,
) -> Result<(), Error> {
    match check_intact(source, state).await {
        Err(Error::FenceLifted | Error::UsersChanged) => {
            apply_step(cluster, Step::Abort { epoch: state.epoch }).await?;
            Ok(())
        }
        result => result,
    }
}

/// Copies the revisions after one, until the source lacks the next.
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

/// Downloads a snapshot for its users: etcd has no other way to read the hashes of passwords.
async fn refresh_users(cluster: &impl Cluster, source: &impl Source) -> Result<(), Error> {
    let version = source.users_version().await?;
    let snapshot = source.snapshot().await?;
    // A proxy may have switched to another source, whose users could open the copy to everybody. So
    // verify the source before copying them.
    check_continuity(cluster, source).await?;
    copy_users(cluster, &snapshot, version).await
}

/// Gives the standby the users of a snapshot, which have this version or a newer one.
async fn copy_users(
    cluster: &impl Cluster,
    snapshot: &impl Snapshot,
    version: Option<u64>,
) -> Result<(), Error> {
    // Mark the users as invalid, so that no cutover begins while they are copied.
    apply_step(cluster, Step::InvalidateUsers).await?;
    snapshot.copy_users().await?;
    apply_step(cluster, Step::Users(version.unwrap_or(0))).await.map(drop)
}

async fn copy_leases_and_compactions(
    cluster: &impl Cluster,
    source: &impl Source,
) -> Result<Infallible, Error> {
    let mut compacted = 1;
    loop {
        let state = read_following(cluster).await?;
        let mut leases = 0;
        // During a cutover, its command copies the leases: only it knows when the source is
        // fenced, and so when the list is final.
        if state.phase == Phase::Following {
            leases = match copy_leases(cluster, source, state.epoch, 0).await {
                // A cutover has just begun, and must not wait for a new connection.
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

/// Gives the standby the leases of the source, which makes no events for them. Returns their number. The id of a known
/// lease may have been granted again with another time, so that of the `rechecked` shortest ones is read, too.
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

    // A member lists leases from its local state. This linearizable read brings it up to date.
    source.revision().await?;
    let listed = BTreeSet::from_iter(source.leases().await?);

    // Unknown leases have the time 0, so they come first, and the shortest ones next.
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
    let gone = own.keys().filter(|id| !listed.contains(id));
    changes.extend(gone.map(|id| LeaseTtl { id: *id, ttl_ms: 0 }));

    for ttls_ms in changes.chunks(LEASES_MAX) {
        apply_step(cluster, Step::Leases { epoch, ttls_ms: ttls_ms.into() }).await?;
    }
    Ok(listed.len() as u64)
}
