//! Returns ranges of any size from a transaction that writes.
//!
//! The result of a command is built in memory on every member, and is stored in the client's
//! session. So if a transaction's reads are large, the command only counts their keys. The member
//! that received the request then streams the records from its history. It does the same for a
//! read that the store has truncated, because the range grew in the meantime.
//!
//! The history has no state for the middle of a transaction. But a transaction changes each key at
//! most once, so a read has seen each key either as it was before the transaction, or as it is
//! afterward. For example, in a transaction that creates revision 8:
//!
//! ```text
//! put c, get a..z, delete m     reads a..c at revision 7, c at 8, and the rest up to z at 7
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftwright_store::{
    BATCH_BYTES, BATCH_KEYS, Command, Done, Found, Keys, Only, Op, Range, ReadError, ReadMode,
    ReadView, Store, Txn,
};
use tokio::time::timeout;

use crate::messages::request_op::Request;
use crate::messages::{RangeRequest, RequestOp};
use crate::services::kv::range::{Selected, range_of, selection_of};
use crate::services::kv::txn::{has_changed, request_of};
use crate::services::kv::{KvService, TxnOutcome, keys_of};
use crate::status::{Code, Status};

/// A transaction that reads at most this many single keys is not measured. Kubernetes reads one.
const UNMEASURED_KEYS_MAX: usize = 2;

/// How long a write waits for the measurement, which needs this member's state and its disk.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1);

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

impl KvService<'_> {
    /// Runs `txn`, and gets the complete results of its reads. `branches` are its success and
    /// failure operations as the client sent them.
    pub(super) async fn run_and_read(
        &self,
        mut txn: Txn,
        branches: [&[RequestOp]; 2],
    ) -> Result<TxnOutcome, Status> {
        let (mut keys, mut has_range) = (0, false);
        visit_reads(&mut txn, &mut |range| match range.keys {
            Keys::One(_) => keys += 1,
            _ => has_range = true,
        });
        if !has_range && keys <= UNMEASURED_KEYS_MAX {
            let outcome = self.run(Command::Txn(txn)).await?;
            if !outcome.results.0.as_slice().iter().any(has_more) {
                return Ok(outcome);
            }
            return Box::pin(self.complete(outcome, branches, false)).await;
        }

        let only_counts = Box::pin(self.has_large_reads(&mut txn)).await;
        if only_counts {
            visit_reads(&mut txn, &mut |range| range.only = Only::Count);
        }
        let outcome = self.run(Command::Txn(txn)).await?;
        Box::pin(self.complete(outcome, branches, only_counts)).await
    }

    /// Returns `true` if the reads of `txn` would be large in this member's current state.
    async fn has_large_reads(&self, txn: &mut Txn) -> bool {
        let mut reads = Vec::new();
        visit_reads(txn, &mut |range| reads.push(range.clone()));
        let measure = async {
            let view = Arc::new(self.etcd.read_own(Store::newest_view).await?);
            let read = move |view: &ReadView, mode| are_large(&reads, view, mode);
            Ok::<_, Status>(self.etcd.read_view(&view, read).await?)
        };
        // A member that cannot read still forwards writes. The store then limits the result.
        matches!(timeout(MEASURE_TIMEOUT, measure).await, Ok(Ok(true)))
    }

    /// Adds the results of the reads whose records the command has not returned.
    async fn complete(
        &self,
        mut outcome: TxnOutcome,
        branches: [&[RequestOp]; 2],
        only_counts: bool,
    ) -> Result<TxnOutcome, Status> {
        let done = outcome.results.0.as_slice();
        let mut steps = Vec::new();
        add_steps(branches[usize::from(!outcome.succeeded)], done, only_counts, &mut steps)?;
        let before = outcome.revision - u64::from(done.iter().any(has_changed));
        let read = self.read_history(steps, before, outcome.revision).await;
        outcome.results.1 = read.map_err(|status| {
            let text = format!(
                "applied, but the keys to return could not be read ({}); do not send the request \
                 again",
                status.text
            );
            Status::refusal(Code::Internal, text)
        })?;
        Ok(outcome)
    }

    /// Returns one item for each read in `steps`, which has a result if that read is partial. The
    /// transaction took the store from the revision `before` to the revision `after`.
    async fn read_history(
        &self,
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
        let mut view = self.etcd.view_of_own_write(oldest).await?;

        let mut changed: Vec<Bounds> = Vec::new();
        for step in steps {
            match step {
                Step::Change(keys) => {
                    changed.insert(changed.partition_point(|it| *it < keys), keys)
                }
                Step::WholeRead => results.push_back(None),
                Step::PartialRead(request) => {
                    let mut selection = selection_of(&request)?;
                    if request.revision <= 0 {
                        self.etcd.throttle(changed.len() * CHANGE_WORK).await;
                        selection.parts = split(&selection.parts[0], &changed, before, after);
                    }
                    results.push_back(Some(Selected::read(&mut view, selection).await?));
                }
            }
        }
        Ok(results)
    }
}

/// Calls `visit` for each read that returns records, in both branches.
fn visit_reads(txn: &mut Txn, visit: &mut impl FnMut(&mut Range)) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match op {
            Op::Get(range) if range.only != Only::Count => visit(range),
            Op::Txn(txn) => visit_reads(txn, visit),
            _ => {}
        }
    }
}

/// Returns `true` if `reads` together exceed one batch at the newest revision. Reads no values.
fn are_large(reads: &[Range], view: &ReadView, mode: ReadMode) -> Result<bool, ReadError> {
    let (mut bytes, mut keys) = (0, 0);
    for range in reads {
        let batch = view.read(&Range { revision: 0, only: Only::Keys, ..range.clone() }, mode)?;
        bytes += batch.bytes;
        if range.only == Only::All {
            bytes += batch.value_lengths.iter().sum::<usize>() as u64;
        }
        keys += batch.visited;
        if batch.is_full || bytes > BATCH_BYTES || keys >= BATCH_KEYS {
            return Ok(true);
        }
    }
    Ok(false)
}

fn has_more(done: &Done) -> bool {
    match done {
        Done::Got(found) => found.more,
        Done::Txn { done, .. } => done.iter().any(has_more),
        Done::Put | Done::Deleted(_) => false,
    }
}

/// Appends the steps of the operations that ran. `done` are their results from the store.
fn add_steps(
    operations: &[RequestOp],
    done: &[Done],
    only_counts: bool,
    steps: &mut Vec<Step>,
) -> Result<(), Status> {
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
                    add_steps(branch, done, only_counts, steps)?;
                }
                continue;
            }
        };
        if let Some(request) = read
            && let Some(Done::Got(found)) = done.next()
        {
            let is_whole = is_whole(&range_of(&request)?, found, only_counts);
            steps.push(if is_whole { Step::WholeRead } else { Step::PartialRead(request) });
        }
        if let Some(keys) = change
            && done.next().is_some_and(has_changed)
        {
            steps.push(Step::Change(bounds_of(&keys)));
        }
    }
    Ok(())
}

/// Returns `true` if `found` has all records that `range` asks for.
fn is_whole(range: &Range, found: &Found, only_counts: bool) -> bool {
    if range.only == Only::Count || found.count == 0 {
        return true;
    }
    let has_limit = range.limit > 0 && found.records.len() as u64 == range.limit;
    !only_counts && (!found.more || has_limit)
}

fn bounds_of(keys: &Keys) -> Bounds {
    match keys {
        Keys::One(key) => (key.clone(), Some([key, &b"\0"[..]].concat().into())),
        Keys::Between(first, end) => (first.clone(), Some(end.clone())),
        Keys::From(first) => (first.clone(), None),
    }
}

/// Splits `range` into the parts within `changed`, which are read at the revision `after`, and the
/// other parts, which are read at `before`. `changed` must be sorted.
fn split(range: &Range, changed: &[Bounds], before: u64, after: u64) -> VecDeque<Range> {
    let part = |first: Bytes, end: Option<Bytes>, revision| {
        let keys = match end {
            Some(end) => Keys::Between(first, end),
            None => Keys::From(first),
        };
        Range { keys, revision, limit: 0, only: range.only }
    };
    let (mut at, end) = bounds_of(&range.keys);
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
