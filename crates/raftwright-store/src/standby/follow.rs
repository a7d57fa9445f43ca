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
            (Error::Diverged(_), _) => return log(&error),
            (_, Ok(state)) if state.phase == Phase::Promoted => return log(&Error::Promoted),
            // The source is meant to stop then.
            (Error::Source(_), Ok(state)) if state.phase == Phase::Stopping => {}
            (Error::Cluster(_) | Error::OutOfTurn, _) | (_, Err(_)) => {}
            (_, Ok(state)) if state.problem == error.to_string() => {}
            (_, Ok(_)) => {
                log(&error);
                let _for_display = apply_step(cluster, Step::Problem(error.to_string())).await;
            }
        }
        cluster.sleep(if matches!(error, Error::Unfit(_)) { UNFIT_MS } else { LOOK_MS }).await;
    }
}

async fn follow_member<S: Source>(
    cluster: &impl Cluster,
    connect: impl AsyncFn() -> Result<S, Error>,
) -> Result<Infallible, Error> {
    let state = read_following(cluster).await?;
    let source = &connect().await?;
    let (id, _) = look(cluster, source, &state).await?;
    let is_importing = &Cell::new(false);
    let all = try_join4(
        copy_revisions(cluster, source, id, state, is_importing),
        measure_lag(cluster, source),
        copy_leases_and_compactions(cluster, source),
        copy_changed_users(cluster, source, is_importing),
    );
    Ok(all.await?.0)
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
pub(super) async fn look(
    cluster: &impl Cluster,
    source: &impl Source,
    before: &Standby,
) -> Result<(u64, u64), Error> {
    let (id, revision) = source.revision().await?;
    if before.phase != Phase::Importing && id != before.source {
        return Err(Error::OtherSource { found: id, wanted: before.source });
    }
    if revision < before.revision {
        let why = format!("the source went back from revision {} to {revision}", before.revision);
        apply_step(cluster, Step::Diverged(why.clone())).await?;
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
        let date_ms = cluster.date_ms();
        let (_, revision) = look(cluster, source, &state).await?;
        state = apply_step(cluster, Step::Seen { revision, date_ms }).await?;
        cluster.sleep(LOOK_MS).await;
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
    while let Some(records) = watch.next().await? {
        for record in &records {
            // Some versions of etcd skip a compacted deletion without an error.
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
    if state.problem.is_empty() { Ok(state) } else { Err(Error::Unfit(state.problem)) }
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
    // No take-over ends meanwhile.
    apply_step(cluster, Step::Users(Err(String::new()))).await?;
    let snapshot = source.snapshot().await?;
    apply_step(cluster, Step::Users(Ok(version.unwrap_or(0)))).await?;
    Ok(snapshot)
}

async fn copy_changed_users(
    cluster: &impl Cluster,
    source: &impl Source,
    is_importing: &Cell<bool>,
) -> Result<Infallible, Error> {
    let [mut checked_ms, mut copied_ms] = [cluster.date_ms(); 2];
    loop {
        cluster.sleep(LOOK_MS).await;
        let (state, now) = (read_following(cluster).await?, cluster.date_ms());
        let is_due = match state.users {
            // An import copies them, too.
            _ if is_importing.get() => false,
            Err(why) => why.is_empty() || now.abs_diff(copied_ms) >= UNFIT_MS,
            Ok(_) if state.phase == Phase::Following && now.abs_diff(checked_ms) < USERS_MS => {
                false
            }
            Ok(copied) => {
                checked_ms = now;
                let is_old = now.abs_diff(copied_ms) >= UNVERSIONED_USERS_MS;
                let is_old = is_old && state.phase == Phase::Following;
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
            leases = copy_leases(cluster, source, state.epoch, 0).await?;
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
