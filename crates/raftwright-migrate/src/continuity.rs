//! Checks that the source (the cluster being replicated) still has the history that the standby
//! copied from it.
//!
//! An etcd cluster that was wiped or restored from a backup can come back with the same cluster ID
//! and with any revision. The standby must not follow such a source, because the standby may now
//! hold the only copy of the data.
//!
//! etcd's revisions carry no hash of the history before them. The standby therefore compares all
//! keys with the source, as of the standby's own revision. If they are equal, every later change
//! applies to the copy just as it did to the source.
//!
//! # Example
//!
//! 1. The standby is at revision 100 when it loses its connection.
//! 2. The source is restored from a backup of revision 80. Clients then write to it until it
//!    reaches revision 120.
//! 3. The standby reconnects. The cluster ID is unchanged and the revision has not decreased, so
//!    [`poll_source`] succeeds.
//! 4. [`compare_keys`] reads both sides at revision 100 and finds a key that differs. The standby
//!    stops replicating and keeps its data.

use bytes::Bytes;
use raftwright_store::standby::{Phase, Standby};
use raftwright_store::{Answer, Keys, Query, Range, Record};

use crate::{CURRENT_REVISION, Cluster, Error, Source, decode, read_following};

/// How many bytes of a key are included in an error message.
const SHOWN_BYTES: usize = 200;

/// Checks the source's cluster ID, revision, keys and users version against the standby.
pub(crate) async fn check_continuity(
    cluster: &impl Cluster,
    source: &impl Source,
) -> Result<(), Error> {
    let state = read_following(cluster).await?;
    poll_source(source, &state).await?;
    let ignore_progress = |_, _| {};
    compare_keys(cluster, source, CURRENT_REVISION, ignore_progress).await?;
    users_version(source, &state).await?;
    Ok(())
}

/// Returns the message of an [`Error::Gap`].
///
/// Do not change this text. The leader stores it in the standby's `problem` field, where
/// [`check_no_gap`] looks for it, so it is part of the stored format.
pub(crate) fn gap_text(revision: u64) -> String {
    format!(
        "the standby has stopped following: the source has compacted revision {revision}, so \
        nothing proves that it continues this copy; the standby was too far behind, or the source \
        was restored from a backup, or wiped"
    )
}

/// Fails if the leader has recorded an [`Error::Gap`].
///
/// A gap is not recorded as a divergence, because the source may be perfectly healthy and must not
/// be abandoned because of the gap.
pub(crate) fn check_no_gap(state: &Standby) -> Result<(), Error> {
    if state.problem.starts_with(&gap_text(state.revision)) {
        return Err(Error::Gap(state.revision));
    }
    Ok(())
}

/// Returns the source's current revision. Fails if the source has a different cluster ID or a lower
/// revision than the standby recorded in `before`.
///
/// `before` must have been read before this call. A newer state could contain a higher revision
/// than the source returns here.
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

/// Returns the version of the source's users and roles. Fails if it is lower than the version in
/// `before`, an earlier state of the standby.
///
/// Comparing the keys is not enough, because changes to users do not create revisions. A restored
/// backup could have the latest keys and still date from before authentication was enabled.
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

/// Compares all keys of the standby and the source as of `revision`, one page at a time. Returns
/// the number of keys.
///
/// If `revision` is [`CURRENT_REVISION`], each page is compared at the revision that the standby
/// has when the page is read. After each page, `report` receives the number of keys compared so far
/// and the total.
pub(crate) async fn compare_keys<C: Cluster>(
    cluster: &C,
    source: &impl Source,
    revision: u64,
    report: impl Fn(u64, u64),
) -> Result<u64, Error> {
    let mut from = Bytes::from_static(&[0]);
    let mut count = 0;
    loop {
        // At a past revision, the store scans the whole remaining range for each page. Set no limit
        // in that case, so that there are as few pages as possible.
        let limit = if revision == CURRENT_REVISION { C::PAGE_KEYS } else { 0 };
        let range = Range { revision, limit, ..Range::of(Keys::From(from.clone())) };
        let answer = decode(&cluster.read(Query::Range(range).encode()).await?)?;
        let Answer::Range { found, revision: newest } = answer else {
            return Err(Error::NoStandby);
        };
        let revision = if revision == CURRENT_REVISION { newest } else { revision };

        // End the source's range just after the last key of this page. etcd counts all keys in a
        // range, so an open-ended range would be expensive.
        let last = found.records.last().filter(|_| found.more);
        let end = last.map(|last| Bytes::from([last.key(), &[0]].concat()));
        let keys = match &end {
            Some(end) => Keys::Between(from, end.clone()),
            None => Keys::From(from),
        };
        // Request one extra key, to detect keys that exist only in the source.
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

/// Returns the smallest key at which two sorted lists of records differ.
fn first_difference<'a>(one: &'a [Record], other: &'a [Record]) -> Option<&'a [u8]> {
    let same = one.iter().zip(other).take_while(|(one, other)| one == other).count();
    one.get(same).into_iter().chain(other.get(same)).map(Record::key).min()
}
