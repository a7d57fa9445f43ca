//! The checks that a source continues the history of its standby.
//!
//! An etcd that was wiped or restored can have the same cluster id, and any revision. It must not overwrite its standby,
//! which may be the only copy. Revisions carry no hash of their past, so the proof is that all keys are equal at the
//! standby's revision: then each later change fits the copy.

use bytes::Bytes;
use raftwright_store::standby::{Phase, Standby};
use raftwright_store::{Answer, Keys, Query, Range, Record};

use crate::{CURRENT_REVISION, Cluster, Error, Source, decode, read_following};

/// Bytes of a key that an error shows.
const SHOWN_BYTES: usize = 200;

/// Checks that the source has all that the standby has.
pub(crate) async fn check_continuity(
    cluster: &impl Cluster,
    source: &impl Source,
) -> Result<(), Error> {
    let state = read_following(cluster).await?;
    poll_source(source, &state).await?;
    let ignore_progress = |_, _| {};
    compare_keys(cluster, source, CURRENT_REVISION, ignore_progress).await?;
    users_version(source, &state).await.map(drop)
}

/// Returns the text of an [`Error::Gap`]. The leader stores it in the standby's `problem`, where [`check_no_gap`] looks
/// for it. So the text is part of the stored format, and must not change.
pub(crate) fn gap_text(revision: u64) -> String {
    format!(
        "the standby has stopped following: the source has compacted revision {revision}, so nothing proves that it \
        continues this copy; the standby was too far behind, or the source was restored from a backup, or wiped"
    )
}

/// Fails if the leader has recorded an [`Error::Gap`]. That is no divergence: the source may be sound, and must not be given
/// up for it.
pub(crate) fn check_no_gap(state: &Standby) -> Result<(), Error> {
    if state.problem.starts_with(&gap_text(state.revision)) {
        return Err(Error::Gap(state.revision));
    }
    Ok(())
}

/// Returns the revision of the source, unless its id or its revision contradicts a state from before.
pub(crate) async fn poll_source(source: &impl Source, before: &Standby) -> Result<u64, Error> {
    let (id, revision) = source.revision().await?;
    if before.phase == Phase::Importing {
        return Ok(revision);
    }
    if id != before.source {
        return Err(Error::OtherSource { found: id, wanted: before.source });
    }
    let known = before.source_revision;
    if revision < known {
        return Err(Error::Diverged(format!(
            "the source went back from revision {known} to {revision}"
        )));
    }
    Ok(revision)
}

/// Returns the version of the source's users, unless it is below that of a state from before. Changes of users make no
/// revisions, so a backup can have the newest keys, and yet need no login.
pub(crate) async fn users_version(
    source: &impl Source,
    before: &Standby,
) -> Result<Option<u64>, Error> {
    match (source.users_version().await?, before.users) {
        (Some(version), Some(copied)) if version < copied => Err(Error::Diverged(
            "the users and roles of the source went back to an older state".into(),
        )),
        (version, _) => Ok(version),
    }
}

/// Compares all keys at a revision, page by page, and returns their number. With [`CURRENT_REVISION`], each page is
/// compared at the revision that the standby has then. `report` gets the numbers of the compared keys, and of all.
pub(crate) async fn compare_keys<C: Cluster>(
    cluster: &C,
    source: &impl Source,
    revision: u64,
    report: impl Fn(u64, u64),
) -> Result<u64, Error> {
    let mut from = Bytes::from_static(&[0]);
    let mut count = 0;
    loop {
        // At an older revision, the store scans all the rest for each page. So those pages are as large as possible.
        let limit = if revision == CURRENT_REVISION { C::PAGE_KEYS } else { 0 };
        let range = Range { revision, limit, ..Range::of(Keys::From(from.clone())) };
        let answer = decode(&cluster.read(Query::Range(range).encode()).await?)?;
        let Answer::Range { found, revision: newest } = answer else {
            return Err(Error::NoStandby);
        };
        let revision = if revision == CURRENT_REVISION { newest } else { revision };

        // etcd counts all keys of a range, so this one ends with the page.
        let last = found.records.last().filter(|_| found.more);
        let end = last.map(|last| Bytes::from([last.key(), &[0]].concat()));
        let keys = end.clone().map_or(Keys::From(from.clone()), |end| Keys::Between(from, end));
        // One more key shows if the source has any that the standby lacks.
        let theirs = source.range(keys, revision, found.records.len() as u64 + 1).await?;
        if let Some(key) = first_difference(&found.records, &theirs) {
            let key = key.get(..SHOWN_BYTES).unwrap_or(key).escape_ascii().to_string();
            return Err(Error::Differs { key, revision });
        }

        report(count + theirs.len() as u64, count + found.count);
        count += theirs.len() as u64;
        let Some(end) = end else { return Ok(count) };
        from = end;
    }
}

fn first_difference<'a>(one: &'a [Record], other: &'a [Record]) -> Option<&'a [u8]> {
    let same = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    one.get(same).into_iter().chain(other.get(same)).map(Record::key).min()
}
