//! Returns ranges of any size from a transaction that writes.
//!
//! The result of a command is built in memory on every member, again at each replay, and is stored
//! in the client's session. So the command returns records only [while they are
//! small](raftwright_store::Range::omits_large). If that truncates a read, the member that received
//! the request streams the records from its history, like those of any large range.
//!
//! The history has no state for the middle of a transaction. But a transaction changes each key at
//! most once, so a read has seen each key either as it was before the transaction, or as it is
//! afterward. For example, in a transaction that creates revision 8:
//!
//! ```text
//! put c, get a..z, delete m     reads a..c at revision 7, c at 8, and the rest up to z at 7
//! ```
//!
//! The exception is a key that is deleted and then put again. A read in between leaves it out.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use raftwright_protocol::Consistency;
use raftwright_store::{
    Done, Found, Keys, Only, Range, SMALL_READS_BYTES_MAX, Txn, TxnOp, permits_txn,
};

use crate::backend::Backend;
use crate::kv::range::{Selected, range_of, selection_of};
use crate::kv::txn::{has_changed, request_of};
use crate::kv::{TxnOutcome, keys_of, run};
use crate::messages::request_op::Request;
use crate::messages::{RangeRequest, RequestOp};
use crate::read::view::{NEWEST_ONLY, View};
use crate::status::{Code, Status};

/// Work units for each earlier change that a read is compared with.
const CHANGE_WORK: usize = 64;

/// The first key of a range, and the key after it unless the range is open-ended.
type Bounds = (Bytes, Option<Bytes>);

/// A step that a transaction has executed.
enum Step {
    Change(Bounds),
    /// A read whose records are all in the command's result.
    WholeRead,
    PartialRead(RangeRequest),
}

/// Runs `txn`, and gets the complete results of its reads. `branches` are its success and
/// failure operations as the client sent them.
pub(super) async fn run_and_read(
    etcd: &impl Backend,
    mut txn: Txn,
    branches: [&[RequestOp]; 2],
) -> Result<TxnOutcome, Status> {
    // The store checks no permissions for empty ranges, but etcd does.
    if !txn.all_accesses(&|_, keys| !keys.is_empty()) {
        // As in etcd, an invalid request is reported before a lack of permission.
        txn.check_keys()?;
        let view = Box::pin(View::open(etcd, Consistency::Linearizable, NEWEST_ONLY)).await?;
        view.check(|user| permits_txn(user, &txn))?;
    }
    // A result cannot wait for memory once it exists, so the write waits before it is proposed. A
    // request that is larger than its result has been admitted while it was received.
    let reads = omit_large_records(&mut txn);
    let request_bytes: usize = branches.into_iter().flatten().map(RequestOp::encoded_len).sum();
    let bytes = SMALL_READS_BYTES_MAX as usize;
    let result = etcd.caller().admit(if reads && request_bytes < bytes { bytes } else { 0 }).await;
    let mut outcome = run(etcd, txn).await?;
    drop(result);
    let operations = branches[usize::from(!outcome.succeeded)];

    if !outcome.results.0.as_slice().iter().any(has_more) {
        return Ok(outcome);
    }
    let done = outcome.results.0.as_slice();
    let mut steps = Vec::new();
    add_steps(operations, done, &mut steps)?;
    let before = outcome.revision - u64::from(done.iter().any(has_changed));
    let read = Box::pin(read_history(etcd, steps, before, outcome.revision)).await;
    outcome.results.1 = read.map_err(|status| {
        let text = format!(
            "applied, but the keys to return could not be read ({}); do not send the request \
             again",
            status.text
        );
        Status::rejection(Code::Internal, text)
    })?;
    Ok(outcome)
}

/// Returns one item for each read in `steps`, which has a result if that read is partial. The
/// transaction took the store from the revision `before` to the revision `after`.
async fn read_history(
    etcd: &impl Backend,
    steps: Vec<Step>,
    before: u64,
    after: u64,
) -> Result<VecDeque<Option<Selected>>, Status> {
    let revisions = steps.iter().filter_map(|step| match step {
        Step::PartialRead(read) if read.revision > 0 => Some(read.revision.cast_unsigned()),
        Step::PartialRead(_) => Some(before),
        _ => None,
    });
    let mut results = VecDeque::new();
    let Some(oldest) = revisions.min() else { return Ok(results) };
    let mut view = View::of_own_write(etcd, oldest).await?;

    let mut changed: Vec<Bounds> = Vec::new();
    let mut later: Vec<Bounds> = Vec::new();
    for step in &steps {
        if let Step::Change(keys) = step {
            later.push(keys.clone());
        }
    }
    later.sort_unstable();
    for step in steps {
        match step {
            Step::Change(keys) => {
                later.remove(later.partition_point(|it| *it < keys));
                changed.insert(changed.partition_point(|it| *it < keys), keys)
            }
            Step::WholeRead => results.push_back(None),
            Step::PartialRead(request) => {
                let mut selection = selection_of(&request)?;
                if request.revision <= 0 {
                    etcd.caller().throttle((changed.len() + later.len()) * CHANGE_WORK).await;
                    selection.parts = split(&selection.parts[0], &changed, before, after);
                    omit_recreated(&mut selection.parts, &later, after);
                }
                results.push_back(Some(Selected::read(&mut view, &request, selection).await?));
            }
        }
    }
    Ok(results)
}

/// Sets [`Range::omits_large`] for each read in both branches. Returns `true` if there is a read.
fn omit_large_records(txn: &mut Txn) -> bool {
    let mut reads = false;
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            TxnOp::Get(range) => {
                range.omits_large = true;
                reads = true;
            }
            TxnOp::Txn(txn) => reads |= omit_large_records(txn),
            _ => {}
        }
    }
    reads
}

/// Returns `true` if a read was truncated, or has reached the limit that the client asked for.
fn has_more(done: &Done) -> bool {
    match done {
        Done::Got(found) => found.more,
        Done::Txn { done, .. } => done.iter().any(has_more),
        Done::Put | Done::Deleted(_) => false,
    }
}

/// Appends the steps of the operations that ran. `done` are their results from the store.
fn add_steps(operations: &[RequestOp], done: &[Done], steps: &mut Vec<Step>) -> Result<(), Status> {
    let mut done = done.iter();
    for operation in operations {
        let previous = |key: &Bytes, range_end: &Bytes| RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            ..RangeRequest::default()
        };
        let (read, change) = match request_of(operation)? {
            Request::RequestRange(range) => (Some(range.clone()), None),
            Request::RequestPut(put) => (
                put.prev_kv.then(|| previous(&put.key, &Bytes::new())),
                Some(Keys::One(put.key.clone())),
            ),
            Request::RequestDeleteRange(delete) => (
                delete.prev_kv.then(|| previous(&delete.key, &delete.range_end)),
                Some(keys_of(&delete.key, &delete.range_end)?),
            ),
            Request::RequestTxn(txn) => {
                if let Some(Done::Txn { succeeded, done }) = done.next() {
                    let branch = if *succeeded { &txn.success } else { &txn.failure };
                    add_steps(branch, done, steps)?;
                }
                continue;
            }
        };
        if let Some(request) = read
            && let Some(Done::Got(found)) = done.next()
        {
            let is_whole = is_whole(&range_of(&request)?, found);
            steps.push(if is_whole { Step::WholeRead } else { Step::PartialRead(request) });
        }
        if let Some(keys) = change
            && done.next().is_some_and(has_changed)
        {
            steps.push(Step::Change(keys.bounds()));
        }
    }
    Ok(())
}

/// Returns `true` if `found` has all records that `range` asks for.
fn is_whole(range: &Range, found: &Found) -> bool {
    if range.only == Only::Count || found.count == 0 {
        return true;
    }
    let has_limit = range.limit > 0 && found.records.len() as u64 == range.limit;
    !found.more || has_limit
}

/// Removes the keys that change `later` from the parts that are read at the revision `after`. Those
/// keys were deleted with a range that has no end, which is the last part. `later` must be sorted.
fn omit_recreated(parts: &mut VecDeque<Range>, later: &[Bounds], after: u64) {
    const OMITTED: u64 = u64::MAX;
    if let Some(last) = parts.pop_back_if(|part| part.revision == after) {
        let pieces = split(&last, later, after, OMITTED);
        parts.extend(pieces.into_iter().filter(|piece| piece.revision != OMITTED));
    }
}

/// Splits `range` into the parts within `changed`, which are read at the revision `after`, and the
/// other parts, which are read at `before`. `changed` must be sorted.
fn split(range: &Range, changed: &[Bounds], before: u64, after: u64) -> VecDeque<Range> {
    if let Keys::One(key) = &range.keys {
        // A lookup is much cheaper than a scan.
        let has_key =
            |(first, end): &Bounds| first <= key && end.as_ref().is_none_or(|end| key < end);
        let revision = if changed.iter().any(has_key) { after } else { before };
        return [Range { revision, ..range.clone() }].into();
    }
    let part = |first: Bytes, end: Option<Bytes>, revision| {
        let keys = match end {
            Some(end) => Keys::Between(first, end),
            None => Keys::From(first),
        };
        Range { keys, revision, ..*range }
    };
    let (mut at, end) = range.keys.bounds();
    let is_inside = |key: &Bytes| end.as_ref().is_none_or(|end| key < end);
    let mut parts = VecDeque::new();
    for (first, last) in changed.iter().take_while(|(first, _)| is_inside(first)) {
        if last.as_ref().is_some_and(|last| *last <= at) {
            continue;
        }
        if at < *first {
            parts.push_back(part(at, Some(first.clone()), before));
            at = first.clone();
        }
        let Some(last) = last.as_ref().filter(|last| is_inside(last)) else {
            parts.push_back(part(at, end.clone(), after));
            return parts;
        };
        parts.push_back(part(at, Some(last.clone()), after));
        at = last.clone();
    }
    parts.push_back(part(at, end, before));
    parts
}
