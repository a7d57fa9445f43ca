//! The work of a standby's leader: it copies revisions, leases, compactions and users. It only reads the source.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use bytes::Bytes;
use futures_util::future::try_join4;

use super::step::LEASES_MAX;
use super::{
    Cluster, Error, Phase, Records, Source, Standby, Step, apply_step, decode, read_state,
};
use crate::command::codec::put_piece;
use crate::{Answer, Query, Record};

/// Interval of the looks at the source from which the lag follows, and pause before the next connection.
pub(super) const LOOK_MS: u64 = 250;

/// Number of looks after which a connection counts as working.
const GOOD_LOOKS: u64 = 4;

/// Pause after a failure that would only be repeated.
const UNFIT_MS: u64 = 60_000;

/// Interval at which leases and compactions are copied. It grows by a millisecond for every ten leases.
const LEASES_MS: u64 = 1000;

/// Interval at which the version of the users is read. In etcd, that costs a log entry.
const USERS_MS: u64 = 5000;

/// Interval at which users without a version are copied.
const UNVERSIONED_USERS_MS: u64 = 3_600_000;

/// Follows a source until the standby is promoted, or has diverged. `connect` opens a connection to the next member of
/// the source that answers. `log` gets each new problem, and the reason for the end.
pub async fn follow<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
    log: impl Fn(&Error),
) {
    loop {
        let Err(error) = follow_member(cluster, &connect).await;
        match (&error, read_state(cluster).await) {
            (_, Ok(state)) if state.phase == Phase::Promoted => return log(&Error::Promoted),
            (_, Ok(state)) if state.has_diverged => return log(&Error::Diverged(state.problem)),
            // The source is meant to stop then.
            (Error::Source(_), Ok(state)) if state.phase == Phase::Stopping => {}
            (Error::Cluster(_) | Error::OutOfTurn, _) | (_, Err(_)) => {}
            (Error::Diverged(why), _) => _ = apply_step(cluster, Step::Diverged(why.clone())).await,
            (_, Ok(state)) if state.problem == error.to_string() => {}
            (_, Ok(_)) => {
                log(&error);
                let _for_display = apply_step(cluster, Step::Problem(error.to_string())).await;
            }
        }
        if matches!(error, Error::Unfit(_)) {
            let _tried_again = only_look(cluster, &connect).await;
        }
        cluster.sleep(LOOK_MS).await;
    }
}

/// Pauses after a failure that would only be repeated. The looks go on, so that the source does not seem lost.
async fn only_look<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
) -> Result<(), Error> {
    let (source, mut state) = (connect().await?, read_following(cluster).await?);
    for _ in 0..UNFIT_MS / LOOK_MS {
        state = record_look(cluster, &source, &state).await?;
    }
    Ok(())
}

async fn follow_member<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
) -> Result<Infallible, Error> {
    let source = &connect().await?;
    // While this connects, the first import may end, and the source be wiped.
    let state = read_following(cluster).await?;
    let (id, _) = look(source, &state).await?;
    let is_importing = &Cell::new(false);
    let all = try_join4(
        copy_revisions(cluster, source, id, state, is_importing),
        beside_import(cluster, is_importing, async || measure_lag(cluster, source).await),
        beside_import(cluster, is_importing, async || {
            copy_leases_and_compactions(cluster, source).await
        }),
        beside_import(cluster, is_importing, async || {
            watch_users_and_fence(cluster, source, is_importing).await
        }),
    );
    Ok(all.await?.0)
}

/// Runs a task, whose passing failures do not end an import. That may have taken minutes, and has its own time limits.
async fn beside_import(
    cluster: &impl Cluster,
    is_importing: &Cell<bool>,
    task: impl AsyncFn() -> Result<Infallible, Error>,
) -> Result<Infallible, Error> {
    loop {
        match task().await {
            Err(Error::Source(_) | Error::Cluster(_)) if is_importing.get() => {
                cluster.sleep(LOOK_MS).await
            }
            end => return end,
        }
    }
}

/// Returns the state of a standby that can still follow.
pub(super) async fn read_following(cluster: &impl Cluster) -> Result<Standby, Error> {
    match read_state(cluster).await? {
        Standby { phase: Phase::Promoted, .. } => Err(Error::Promoted),
        Standby { has_diverged: true, problem, .. } => Err(Error::Diverged(problem)),
        state => Ok(state),
    }
}

/// Returns the id and the revision of the source, if it is the one that a state from before is a copy of. A source that
/// was wiped or restored must not overwrite its standby, which may be the only copy.
pub(super) async fn look(source: &impl Source, before: &Standby) -> Result<(u64, u64), Error> {
    let (id, revision) = source.revision().await?;
    if before.phase != Phase::Importing && id != before.source {
        return Err(Error::OtherSource { found: id, wanted: before.source });
    }
    if revision < before.revision {
        let why = format!("the source went back from revision {} to {revision}", before.revision);
        return Err(Error::Diverged(why));
    }
    Ok((id, revision))
}

async fn measure_lag(cluster: &impl Cluster, source: &impl Source) -> Result<Infallible, Error> {
    let (mut state, mut looks) = (read_following(cluster).await?, 0);
    loop {
        looks += 1;
        if looks >= GOOD_LOOKS && !state.problem.is_empty() {
            apply_step(cluster, Step::Problem(String::new())).await?;
        }
        state = record_look(cluster, source, &state).await?;
    }
}

/// Looks at the source, records its revision, and waits until the next look is due.
async fn record_look(
    cluster: &impl Cluster,
    source: &impl Source,
    before: &Standby,
) -> Result<Standby, Error> {
    let date_ms = cluster.date_ms();
    let (_, revision) = look(source, before).await?;
    let state = apply_step(cluster, Step::Seen { revision, date_ms }).await?;
    cluster.sleep(LOOK_MS).await;
    Ok(state)
}

/// Checks that nobody has disarmed the fence of a take-over, or has changed what it does not protect.
pub(super) async fn check_intact(source: &impl Source, state: &Standby) -> Result<(), Error> {
    let has_grown = state.phase == Phase::Stopping && state.source_revision > state.final_revision;
    if has_grown || !source.fences().await?.contains(&state.epoch) {
        return Err(Error::FenceLifted);
    }
    match source.users_version().await? {
        Some(version) if state.users != Ok(version) => Err(Error::UsersChanged),
        _ => Ok(()),
    }
}

async fn copy_revisions(
    cluster: &impl Cluster,
    source: &impl Source,
    id: u64,
    mut state: Standby,
    is_importing: &Cell<bool>,
) -> Result<Infallible, Error> {
    loop {
        if state.phase != Phase::Importing {
            copy_watched(cluster, source, state.revision).await?;
        }
        // The source has compacted its last changes before the fence. Writes must not pause for an import.
        let Standby { phase, epoch, .. } = read_following(cluster).await?;
        if phase == Phase::Fencing {
            apply_step(cluster, Step::Abort { epoch }).await?;
        }
        is_importing.set(true);
        state = import(cluster, source, id).await?;
        is_importing.set(false);
    }
}

/// Copies the revisions after one, until the source lacks the next.
async fn copy_watched(
    cluster: &impl Cluster,
    source: &impl Source,
    mut revision: u64,
) -> Result<(), Error> {
    let mut watch = source.watch(revision).await?;
    // Before 3.5.16, etcd leaves the deletions of its compacted revision out of a watch, without an error.
    if source.compacted_above(revision).await?.is_some() {
        return Ok(());
    }
    while let Some(records) = watch.next().await? {
        for record in &records {
            if record.mod_revision() > revision + 1 {
                return Ok(());
            }
            revision = record.mod_revision();
        }
        let mut upload = Upload::default();
        upload.add(cluster, records).await?;
        let step = Step::Publish { after: upload.after, bytes: upload.rest.into() };
        if let Standby { has_diverged: true, problem, .. } = apply_step(cluster, step).await? {
            return Err(Error::Diverged(problem));
        }
    }
    Ok(())
}

async fn import(cluster: &impl Cluster, source: &impl Source, id: u64) -> Result<Standby, Error> {
    let (compacted, mut records) = copy_users(cluster, source).await?;
    let mut upload = Upload::default();
    while let Some(records) = records.next().await? {
        upload.add(cluster, records).await?;
    }
    let (after, bytes) = (upload.after, upload.rest.into());
    let state = apply_step(cluster, Step::Import { after, source: id, compacted, bytes }).await?;
    match state.problem.is_empty() {
        true => Ok(state),
        false if state.has_diverged => Err(Error::Diverged(state.problem)),
        false => Err(Error::Unfit(state.problem)),
    }
}

/// Records on their way into the log. All but the last piece are staged.
#[derive(Default)]
struct Upload {
    /// Number of the last staged piece.
    after: u64,
    rest: Vec<u8>,
}

impl Upload {
    async fn add<C: Cluster>(&mut self, cluster: &C, records: Vec<Record>) -> Result<(), Error> {
        for record in records {
            put_piece(&mut self.rest, record.as_bytes());
            while self.rest.len() > C::PIECE_BYTES {
                let rest = self.rest.split_off(C::PIECE_BYTES);
                let bytes = Bytes::from(std::mem::replace(&mut self.rest, rest));
                self.after =
                    apply_step(cluster, Step::Stage { after: self.after, bytes }).await?.piece;
            }
        }
        Ok(())
    }
}

/// Copies the users, and returns the rest of their snapshot: etcd has no other way to read the hashes of passwords.
async fn copy_users(
    cluster: &impl Cluster,
    source: &impl Source,
) -> Result<(u64, impl Records), Error> {
    let version = source.users_version().await?;
    // No take-over begins meanwhile.
    apply_step(cluster, Step::Users(Err(String::new()))).await?;
    let snapshot = source.snapshot().await?;
    apply_step(cluster, Step::Users(Ok(version.unwrap_or(0)))).await?;
    Ok(snapshot)
}

/// Copies the users when they change. While the source waits to be stopped, a change aborts the take-over instead.
async fn watch_users_and_fence(
    cluster: &impl Cluster,
    source: &impl Source,
    is_importing: &Cell<bool>,
) -> Result<Infallible, Error> {
    let [mut checked_ms, mut copied_ms] = [cluster.date_ms(); 2];
    loop {
        cluster.sleep(LOOK_MS).await;
        let (state, now) = (read_following(cluster).await?, cluster.date_ms());
        if state.phase == Phase::Stopping {
            match check_intact(source, &state).await {
                Err(Error::FenceLifted | Error::UsersChanged) => {
                    apply_step(cluster, Step::Abort { epoch: state.epoch }).await?;
                }
                result => result?,
            }
        }
        let is_due = match state.users {
            // An import copies them, too.
            _ if is_importing.get() || state.phase != Phase::Following => false,
            Err(why) => why.is_empty() || now.abs_diff(copied_ms) >= UNFIT_MS,
            Ok(_) if now.abs_diff(checked_ms) < USERS_MS => false,
            Ok(copied) => {
                checked_ms = now;
                let is_old = now.abs_diff(copied_ms) >= UNVERSIONED_USERS_MS;
                source.users_version().await?.map_or(is_old, |version| version != copied)
            }
        };
        if is_due {
            copied_ms = now;
            match copy_users(cluster, source).await {
                // The keys can be followed all the same.
                Err(error @ Error::Unfit(_)) => {
                    apply_step(cluster, Step::Users(Err(error.to_string()))).await?;
                }
                result => drop(result?),
            }
        }
    }
}

async fn copy_leases_and_compactions(
    cluster: &impl Cluster,
    source: &impl Source,
) -> Result<Infallible, Error> {
    let mut compacted = 1;
    loop {
        let (state, mut leases) = (read_following(cluster).await?, 0);
        // Only a take-over knows when the source is fenced, and its list is final.
        if state.phase == Phase::Following {
            leases = match copy_leases(cluster, source, state.epoch, 0).await {
                // A take-over has just begun, and must not wait for a new connection.
                Err(Error::OutOfTurn) => 0,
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
pub(super) async fn copy_leases(
    cluster: &impl Cluster,
    source: &impl Source,
    epoch: u64,
    rechecked: usize,
) -> Result<u64, Error> {
    let Answer::Leases(own) = decode(&cluster.read(Query::Leases.encode()).await?)? else {
        return Err(Error::NoStandby);
    };
    let own: BTreeMap<u64, u64> = own.into_iter().map(Into::into).collect();
    let known = |id: &u64| own.get(id).copied().unwrap_or(0);
    // A member lists its own leases, so it must be up to date.
    source.revision().await?;
    let listed = BTreeSet::from_iter(source.leases().await?);
    let mut asked = Vec::from_iter(listed.iter().copied());
    asked.sort_by_key(known);
    asked.truncate(asked.partition_point(|id| known(id) == 0).saturating_add(rechecked));
    let ttls_ms = asked.iter().zip(source.ttls_ms(&asked).await?);
    let changed = ttls_ms.filter(|(id, ttl_ms)| known(id) != *ttl_ms).map(|(id, ttl)| [*id, ttl]);
    let gone = own.keys().filter(|id| !listed.contains(id)).map(|id| [*id, 0]);
    for ttls_ms in changed.chain(gone).collect::<Vec<_>>().chunks(LEASES_MAX) {
        apply_step(cluster, Step::Leases { epoch, ttls_ms: ttls_ms.into() }).await?;
    }
    Ok(listed.len() as u64)
}
