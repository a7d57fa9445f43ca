//! The Console service: paginated lists of keys, changes and leases for the web console. etcd has no
//! such service.
//!
//! With only the etcd API, the browser would need one request per folder and per lease, and would
//! have to download all keys to search them. The etcd API also rejects a range that the user may
//! read only in part, whereas this service omits the keys that the user may not read.
//!
//! Keys are grouped into folders at each `/`. For example, with the keys `app/db/host`,
//! `app/db/port` and `app/name`, listing the prefix `app/` returns two rows:
//!
//! ```text
//! app/db/     a folder with 2 keys
//! app/name    a key
//! ```

pub(super) mod history;

use std::ops::Bound;

use bytes::Bytes;
use raftwright_handlers::lease::remaining_ms;
use raftwright_handlers::read::view::{NEWEST_ONLY, View};
use raftwright_handlers::status::Status;
use raftwright_handlers::{Backend, LISTED_BYTES};
use raftwright_protocol::Consistency;
use raftwright_protocol::users::{Access, Scope, end_of_prefix};
use raftwright_store::{Command, Keys, Lease, Only, Range, Record, Store};

use crate::messages::{
    KeyListRequest, KeyListResponse, KeyRow, LeaseListRequest, LeaseListResponse, LeaseRow,
};
use crate::services::Call;

/// Maximum number of rows in a response.
const ROWS_MAX: usize = 100;

/// Work units for examining a key (in addition to its length), and for building a row.
const KEY_WORK: usize = 32;
const ROW_WORK: usize = 2048;

/// Work units after which a page of keys is returned, even if the search has found no match yet.
/// The limit exceeds the work for any single key, so every page makes progress.
const WORK_MAX: usize = 4 << 20;

/// Maximum number of keys that are listed in a lease's row, and the maximum length of a listed key
/// in bytes.
const LEASE_KEYS_MAX: usize = 10;
const LEASE_KEY_BYTES_MAX: usize = 1024;

/// A key range with an inclusive start and an exclusive end. An end of `None` means that the range
/// is unbounded.
type Span = (Bytes, Option<Bytes>);

/// Returns the key ranges that the user may read, and whether the user is an administrator.
///
/// As with a check of permissions, call this after reading.
fn readable(call: &Call) -> Result<(Vec<Span>, bool), Status> {
    let mut readable = (vec![(Bytes::new(), None)], true);
    // The closure runs only for users with limited permissions.
    let checked = call.node().users().check(call.node().user(), |permissions| {
        let spans = permissions.scopes(Access::Read).iter().filter_map(|scope| match scope {
            Scope::Keys(from, until) => Some((from.clone(), until.clone())),
            Scope::Log => None,
        });
        readable = (spans.collect(), false);
        true
    });
    checked.map(|()| readable).map_err(Status::permission_denied)
}

/// Lists one page of the keys and folders under a prefix. Each row costs one tree lookup,
/// regardless of how many keys a folder contains.
pub(crate) async fn list_keys(
    call: &Call,
    request: KeyListRequest,
) -> Result<KeyListResponse, Status> {
    // The work is quadratic in the number of spans, because each span's read is checked against
    // all of the user's permissions.
    let span_count = readable(call)?.0.len();
    call.caller().throttle(request.prefix.len() + span_count * span_count * KEY_WORK).await;

    let mut view = View::open(call, Consistency::Linearizable, NEWEST_ONLY).await?;
    let (spans, _) = readable(call)?;
    let header = call.header(view.revision()).await?;
    let within = span_of(&request.prefix);
    let count = count_keys(&view, &spans, &within).await?;
    let mut response = KeyListResponse { header, count, ..KeyListResponse::default() };

    let mut from = request.from.clone();
    let mut work = 0;
    let mut memory = call.caller().charge(0);
    'spans: for span in &spans {
        while let Some(keys) = intersect(span, &within, &from) {
            let found = find_match(&mut view, &keys, &request.search, &mut work).await?;
            let Some(record) = found else { break };
            memory.grow(record.key().len());
            if response.rows.len() == ROWS_MAX || work > WORK_MAX {
                response.next = Bytes::copy_from_slice(record.key());
                break 'spans;
            }
            let (row, after) = key_row(&mut view, &spans, &request, &record).await?;
            response.rows.push(row);
            from = after;
            work += ROW_WORK;
        }
    }
    call.caller().throttle(work).await;
    Ok(response)
}

/// Lists one page of leases. Users other than administrators see only the leases that have at
/// least one key that they may read.
pub(crate) async fn list_lease_rows(
    call: &Call,
    request: LeaseListRequest,
) -> Result<LeaseListResponse, Status> {
    let count = call.read_own(Store::lease_count).await?;
    call.caller().throttle(count * LISTED_BYTES).await;
    let _guard = call.caller().admit(count * LISTED_BYTES).await;

    let read = |store: &Store| {
        let (spans, is_administrator) = readable(call)?;
        let ids = store.lease_ids().into_iter().filter(|id| *id >= request.from);
        let leases = store.leases();
        let rows = ids.filter_map(|id| Some(lease_row(id, leases.get(id)?, &spans)));
        let rows = rows.filter(|row| is_administrator || row.count > 0);
        Ok::<Vec<_>, Status>(rows.take(ROWS_MAX + 1).collect())
    };
    let mut rows = call.node().read_inline_for_any_user(Consistency::Linearizable, read).await??;
    let work = rows.iter().map(|row| LISTED_BYTES + KEY_WORK * row.count as usize).sum();
    call.caller().throttle(work).await;

    // The extra row was read only to find where the next page starts.
    let next = rows.get(ROWS_MAX).map_or(0, |row| row.id);
    rows.truncate(ROWS_MAX);
    let question = Command::TimeToLive(rows.iter().map(|row| row.id).collect());
    let (_, times) = remaining_ms(call, question).await?;
    for (row, remaining_ms) in rows.iter_mut().zip(times) {
        row.remaining_ms = remaining_ms;
    }
    Ok(LeaseListResponse { rows, next })
}

/// Returns the span of all keys that start with `prefix`.
fn span_of(prefix: &Bytes) -> Span {
    (prefix.clone(), end_of_prefix(prefix))
}

/// Returns the intersection of two spans, limited to the keys at or after `from`. Returns `None` if
/// that range is empty.
fn intersect(one: &Span, other: &Span, from: &Bytes) -> Option<Keys> {
    let start = (&one.0).max(&other.0).max(from).clone();
    match one.1.iter().chain(&other.1).min() {
        Some(end) => (start < end).then(|| Keys::Between(start, end.clone())),
        None => Some(Keys::From(start)),
    }
}

/// Counts the keys that are in both `within` and one of `spans`.
async fn count_keys(view: &View<'_, Call>, spans: &[Span], within: &Span) -> Result<u64, Status> {
    let mut count = 0;
    for span in spans {
        if let Some(keys) = intersect(span, within, &within.0) {
            count += view.count(&keys, 0).await?;
        }
    }
    Ok(count)
}

/// Returns the first record whose key contains `search`. If `work` exceeds [`WORK_MAX`] before a
/// match is found, returns the record at which the scan stopped. The record's value may be omitted.
async fn find_match(
    view: &mut View<'_, Call>,
    keys: &Keys,
    search: &str,
    work: &mut usize,
) -> Result<Option<Record>, Status> {
    let mut found = None;
    let visit = |record: Record| {
        *work += KEY_WORK + record.key().len();
        if String::from_utf8_lossy(record.key()).contains(search) || *work > WORK_MAX {
            found = Some(record);
            return false;
        }
        true
    };
    // An empty search matches the first key, so read only one. A limit of 0 means no limit.
    let limit = u64::from(search.is_empty());
    view.scan(&Range { limit, only: Only::Keys, ..Range::of(keys.clone()) }, visit).await?;
    Ok(found)
}

/// Builds the row for `record`, which is either the key itself or the folder that contains it. Also
/// returns the key at which the scan for the next row starts.
async fn key_row(
    view: &mut View<'_, Call>,
    spans: &[Span],
    request: &KeyListRequest,
    record: &Record,
) -> Result<(KeyRow, Bytes), Status> {
    let key = record.key();
    let depth = request.prefix.len();
    let slash = key.iter().skip(depth).position(|byte| *byte == b'/');
    if let Some(slash) = slash
        && request.search.is_empty()
    {
        let key = Bytes::copy_from_slice(&key[..=depth + slash]);
        // `0` is the byte after `/`, so this is the smallest key after the whole folder.
        let after = [&key[..depth + slash], b"0"].concat().into();
        let count = count_keys(view, spans, &span_of(&key)).await?;
        return Ok((KeyRow { key, count, ..KeyRow::default() }, after));
    }

    let mut value_bytes = 0;
    let measure = |whole: Record| {
        value_bytes = whole.value().len() as u64;
        true
    };
    view.scan(&Range::of(Keys::One(Bytes::copy_from_slice(key))), measure).await?;
    let row = KeyRow {
        key: Bytes::copy_from_slice(key),
        count: 0,
        value_bytes,
        mod_revision: record.mod_revision(),
        lease: record.lease(),
    };
    Ok((row, [key, b"\0"].concat().into()))
}

/// Builds the row for a lease. Only the lease's keys within `spans` are counted and listed.
fn lease_row(id: u64, lease: &Lease, spans: &[Span]) -> LeaseRow {
    let keys = spans.iter().flat_map(|(start, end)| {
        let keys = lease.keys.range::<Bytes, _>((Bound::Included(start), Bound::Unbounded));
        keys.take_while(move |key| end.as_ref().is_none_or(|end| *key < end))
    });
    let first = keys.clone().take(LEASE_KEYS_MAX).filter(|key| key.len() <= LEASE_KEY_BYTES_MAX);
    let count = match spans {
        [(start, None)] if start.is_empty() => lease.keys.len(),
        _ => keys.count(),
    } as u64;
    LeaseRow { id, ttl_ms: lease.ttl_ms, remaining_ms: 0, count, keys: first.cloned().collect() }
}
