//! The `Txn` call: converts etcd transactions to transactions of the store, and the store's results
//! back to etcd responses.
//!
//! The store has no `prev_kv` option, so one etcd operation can become two store operations.
//! [`Results`] consumes the results in the same order:
//!
//! ```text
//! etcd operation           store operations     store results
//! put a, with prev_kv      Get(a), Update(a)    Got(old record), Put
//! delete b                 Delete(b)            Deleted(1)
//! ```

use std::collections::VecDeque;
use std::{mem, vec};

use bytes::Bytes;
use raftwright_store::{Compare, CompareOp, Done, Found, Range, StoreRejection, Test, Txn, TxnOp};

use crate::backend::Backend;
use crate::kv::large_results::run_and_read;
use crate::kv::range::{Selected, range_of};
use crate::kv::read_only_txn::{is_read_only, read_only_txn};
use crate::kv::{TxnOutcome, keys_of};
use crate::messages::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::messages::request_op::Request;
use crate::messages::{
    Compare as CompareMessage, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::read::lazy_message::{Fields, LazyMessage, Records};
use crate::status::{Status, invalid};

/// Protobuf field numbers of `PutResponse.prev_kv` and `DeleteRangeResponse.prev_kvs`.
const PREV_KV: u32 = 2;
const PREV_KVS: u32 = 3;

/// The results of a transaction's store operations, in execution order. The second field is empty,
/// or has one item per read, which replaces the store's result if it is set.
pub struct Results(pub(crate) vec::IntoIter<Done>, pub(super) VecDeque<Option<Selected>>);

/// Tracks which revision to report in the response header of each operation in a transaction.
struct Revisions {
    /// The revision that the next read sees. This is the revision before the transaction until an
    /// operation changes a key.
    current: u64,
    /// The revision after the transaction.
    last: u64,
}

/// Returns `true` if the operation changed a key.
pub(super) fn has_changed(done: &Done) -> bool {
    match done {
        Done::Put => true,
        Done::Deleted(count) => *count > 0,
        Done::Got(_) => false,
        Done::Txn { done, .. } => done.iter().any(has_changed),
    }
}

impl Revisions {
    /// Returns the header for the next operation. `has_changed` says whether that operation changed
    /// a key.
    fn next_header(&mut self, has_changed: bool) -> Option<ResponseHeader> {
        if has_changed {
            self.current = self.last;
        }
        inner_header(self.current)
    }
}

/// Returns the header for a response that is nested in a transaction's response. It contains only
/// the revision.
pub(super) fn inner_header(revision: u64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: revision.cast_signed(), ..Default::default() })
}

/// Starts the response to a transaction. Use [`add_response`] to append the responses of its
/// operations.
pub(super) fn txn_response(header: Option<ResponseHeader>, succeeded: bool) -> LazyMessage {
    LazyMessage::of(&TxnResponse { header, succeeded, responses: Vec::new() })
}

/// Appends the response of one operation to the transaction's response.
pub(super) fn add_response(txn: &mut LazyMessage, operation: &Request, response: LazyMessage) {
    let kind = match operation {
        Request::RequestRange(_) => 1,
        Request::RequestPut(_) => 2,
        Request::RequestDeleteRange(_) => 3,
        Request::RequestTxn(_) => 4,
    };
    // Wrap the response in a `ResponseOp`, and wrap that in field 3, `TxnResponse.responses`.
    txn.append(response.into_field(kind).into_field(3));
}

/// Unwraps an operation. An empty operation fails with etcd's `key not found`.
pub(super) fn request_of(operation: &RequestOp) -> Result<&Request, Status> {
    operation.request.as_ref().ok_or_else(|| invalid("key not found"))
}

/// Converts an etcd operation and appends the resulting store operations to `ops`. A write with
/// `prev_kv` is preceded by a read of the affected keys.
pub(crate) fn add_operation(operation: &Request, ops: &mut Vec<TxnOp>) -> Result<(), Status> {
    match operation {
        Request::RequestRange(request) => ops.push(TxnOp::Get(range_of(request)?)),
        Request::RequestPut(request) => {
            let keys = keys_of(&request.key, &Bytes::new())?;
            if request.ignore_value && !request.value.is_empty() {
                return Err(invalid("value is provided"));
            }
            if request.ignore_lease && request.lease != 0 {
                return Err(invalid("lease is provided"));
            }
            if request.prev_kv {
                ops.push(TxnOp::Get(Range::of(keys)));
            }
            ops.push(TxnOp::Update {
                key: request.key.clone(),
                value: (!request.ignore_value).then(|| request.value.clone()),
                lease: (!request.ignore_lease).then_some(request.lease.cast_unsigned()),
            });
        }
        Request::RequestDeleteRange(request) => {
            let keys = keys_of(&request.key, &request.range_end)?;
            if request.prev_kv {
                ops.push(TxnOp::Get(Range::of(keys.clone())));
            }
            ops.push(TxnOp::Delete(keys));
        }
        Request::RequestTxn(request) => ops.push(TxnOp::Txn(Box::new(txn_of(request)?))),
    }
    Ok(())
}

/// Converts an etcd transaction to a transaction of the store.
pub fn txn_of(request: &TxnRequest) -> Result<Txn, Status> {
    let compares = request.compare.iter().map(compare_of).collect::<Result<_, _>>()?;
    let mut txn = Txn { compares, ..Txn::default() };
    for (from, to) in [(&request.success, &mut txn.success), (&request.failure, &mut txn.failure)] {
        for operation in from {
            add_operation(request_of(operation)?, to)?;
        }
    }
    Ok(txn)
}

/// Converts an etcd compare to a compare of the store.
pub(super) fn compare_of(compare: &CompareMessage) -> Result<Compare, Status> {
    if compare.key.is_empty() {
        return Err(Status::key_not_provided());
    }
    // As in etcd, an operand for another target counts as 0.
    let number = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
        _ => 0,
    };

    // Versions and revisions are unsigned, so a negative operand needs special handling. With a
    // negative operand, `Greater` must always hold and `Less` must never hold. The cast to unsigned
    // turns the operand into a huge number that no revision or version equals. `NotEqual` therefore
    // always holds and replaces `Greater`, and `Equal` never holds and replaces `Less`.
    let is_negative = number < 0 && compare.target() != CompareTarget::Lease;
    let is = match compare.result() {
        CompareResult::Greater if is_negative => CompareOp::NotEqual,
        CompareResult::Less if is_negative => CompareOp::Equal,
        CompareResult::Equal => CompareOp::Equal,
        CompareResult::Greater => CompareOp::Greater,
        CompareResult::Less => CompareOp::Less,
        CompareResult::NotEqual => CompareOp::NotEqual,
    };

    let number = number.cast_unsigned();
    let test = match compare.target() {
        CompareTarget::Version => Test::Version(is, number),
        CompareTarget::Create => Test::Created(is, number),
        CompareTarget::Mod => Test::Modified(is, number),
        CompareTarget::Lease => Test::Lease(is, number),
        CompareTarget::Value => match &compare.target_union {
            Some(TargetUnion::Value(value)) => Test::Value(is, value.clone()),
            _ => Test::Value(is, Bytes::new()),
        },
    };
    let test = match &*compare.range_end {
        [] => test,
        [0] => Test::Range { end: None, test: Box::new(test) },
        _ => Test::Range { end: Some(compare.range_end.clone()), test: Box::new(test) },
    };
    Ok(Compare { key: compare.key.clone(), test })
}

impl Results {
    /// Consumes the result of the next operation of the store.
    pub fn next_done(&mut self) -> Option<Done> {
        self.0.next()
    }

    /// Consumes the result of a read.
    fn take_range(&mut self, request: &RangeRequest) -> Selected {
        let found = match self.0.next() {
            Some(Done::Got(found)) => found,
            _ => Found::default(),
        };
        self.1.pop_front().flatten().unwrap_or_else(|| Selected::of(request, found))
    }

    /// Consumes the result of the read that precedes a write with `prev_kv`. Returns no records if
    /// `is_wanted` is `false`, because there was no such read.
    fn take_previous(&mut self, is_wanted: bool) -> Records {
        if is_wanted {
            self.take_range(&RangeRequest::default()).records
        } else {
            Records::new(Vec::new(), Fields::All)
        }
    }

    /// Consumes the results of a put, and builds its response.
    pub(crate) fn put(
        &mut self,
        request: &PutRequest,
        header: Option<ResponseHeader>,
    ) -> LazyMessage {
        let old = self.take_previous(request.prev_kv);
        // Skip the result of the put itself, which carries no data.
        self.0.next();
        LazyMessage::of(&PutResponse { header, prev_kv: None }).with_records(PREV_KV, old)
    }

    /// Consumes the results of a delete, and builds its response. `header` is called with `true` if
    /// at least one key was deleted.
    pub(crate) fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
        header: impl FnOnce(bool) -> Option<ResponseHeader>,
    ) -> LazyMessage {
        let old = self.take_previous(request.prev_kv);
        let deleted = match self.0.next() {
            Some(Done::Deleted(count)) => count.cast_signed(),
            _ => 0,
        };
        let fields =
            DeleteRangeResponse { header: header(deleted > 0), deleted, prev_kvs: Vec::new() };
        LazyMessage::of(&fields).with_records(PREV_KVS, old)
    }

    /// Consumes the results of the branch that ran, and builds the transaction's response.
    fn txn(
        &mut self,
        request: &TxnRequest,
        header: Option<ResponseHeader>,
        succeeded: bool,
        revisions: &mut Revisions,
    ) -> Result<LazyMessage, Status> {
        let mut message = txn_response(header, succeeded);
        for operation in if succeeded { &request.success } else { &request.failure } {
            let operation = request_of(operation)?;
            let response = match operation {
                Request::RequestRange(request) => {
                    self.take_range(request).into_message(revisions.next_header(false))
                }
                Request::RequestPut(request) => self.put(request, revisions.next_header(true)),
                Request::RequestDeleteRange(request) => {
                    self.delete_range(request, |has_changed| revisions.next_header(has_changed))
                }
                Request::RequestTxn(request) => {
                    let Some(Done::Txn { succeeded, done }) = self.0.next() else {
                        return Err(StoreRejection::Malformed.into());
                    };
                    let outer = mem::replace(&mut self.0, done.into_iter());
                    let response = self.txn(request, inner_header(0), succeeded, revisions)?;
                    self.0 = outer;
                    response
                }
            };
            add_response(&mut message, operation, response);
        }
        Ok(message)
    }
}

/// Handles `Txn`. A transaction that cannot write needs no log entry.
pub async fn txn(etcd: &impl Backend, request: TxnRequest) -> Result<LazyMessage, Status> {
    let txn = txn_of(&request)?;
    if is_read_only(&request) {
        txn.check_keys()?;
        return Box::pin(read_only_txn(etcd, &request, &txn)).await;
    }

    let TxnOutcome { revision, succeeded, mut results } =
        run_and_read(etcd, txn, [&request.success, &request.failure]).await?;
    // A transaction creates a new revision only if it changes a key.
    let is_new = results.0.as_slice().iter().any(has_changed);
    assert!(revision > u64::from(is_new), "a transaction cannot create revision {revision}");
    let mut revisions = Revisions { current: revision - u64::from(is_new), last: revision };
    results.txn(&request, etcd.header(revision).await?, succeeded, &mut revisions)
}
