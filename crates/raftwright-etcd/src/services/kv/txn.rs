//! Transactions: conversion of the operations, and of their results.

use std::vec;

use bytes::Bytes;
use raftwright_store::{Command, Compare, Done, Found, Is, OPS_MAX, Op, Range, Refusal, Test, Txn};

use crate::messages::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::messages::request_op::Request;
use crate::messages::response_op::Response;
use crate::messages::{
    Compare as CompareMessage, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::services::Etcd;
use crate::services::kv::{key_value, keys_of, range_of, range_response};
use crate::status::{Code, Status};

/// Results of the operations of a transaction, in order.
pub(crate) struct Results(pub(crate) vec::IntoIter<Done>);

/// Revisions for the headers of the operations in a transaction.
struct Revisions {
    /// Revision that the next read sees. It is the old one until an operation changes a key.
    current: u64,
    /// Revision after the transaction.
    last: u64,
}

/// Returns `true` if the operation has changed a key.
fn has_changed(done: &Done) -> bool {
    match done {
        Done::Put => true,
        Done::Deleted(count) => *count > 0,
        Done::Got(_) => false,
        Done::Txn { done, .. } => done.iter().any(has_changed),
    }
}

impl Revisions {
    /// Returns the header for the next operation.
    fn header(&mut self, has_changed: bool) -> ResponseHeader {
        if has_changed {
            self.current = self.last;
        }
        ResponseHeader { revision: self.current.cast_signed(), ..Default::default() }
    }
}

fn invalid(text: &str) -> Status {
    Status::new(Code::InvalidArgument, text)
}

fn request_of(operation: &RequestOp) -> Result<&Request, Status> {
    operation.request.as_ref().ok_or_else(|| invalid("key not found"))
}

/// Adds the operations of the store that carry out an operation of etcd. To return the records before a change,
/// it reads them first.
pub(crate) fn add_operation(operation: &Request, ops: &mut Vec<Op>) -> Result<(), Status> {
    match operation {
        Request::RequestRange(request) => ops.push(Op::Get(range_of(request)?)),
        Request::RequestPut(request) => {
            let keys = keys_of(&request.key, &Bytes::new())?;
            if request.ignore_value && !request.value.is_empty() {
                return Err(invalid("value is provided"));
            }
            if request.ignore_lease && request.lease != 0 {
                return Err(invalid("lease is provided"));
            }
            if request.prev_kv {
                ops.push(Op::Get(Range::of(keys)));
            }
            ops.push(Op::Update {
                key: request.key.clone(),
                value: (!request.ignore_value).then(|| request.value.clone()),
                lease: (!request.ignore_lease).then_some(request.lease.cast_unsigned()),
            });
        }
        Request::RequestDeleteRange(request) => {
            let keys = keys_of(&request.key, &request.range_end)?;
            if request.prev_kv {
                ops.push(Op::Get(Range::of(keys.clone())));
            }
            ops.push(Op::Delete(keys));
        }
        Request::RequestTxn(request) => ops.push(Op::Txn(Box::new(txn_of(request)?))),
    }
    Ok(())
}

/// Converts a transaction.
fn txn_of(request: &TxnRequest) -> Result<Txn, Status> {
    let lengths = [request.compare.len(), request.success.len(), request.failure.len()];
    if lengths.iter().any(|length| *length > OPS_MAX) {
        return Err(Refusal::TooManyOps.into());
    }
    let compares = request.compare.iter().map(compare_of).collect::<Result<_, _>>()?;
    let mut txn = Txn { compares, ..Txn::default() };
    for (from, to) in [(&request.success, &mut txn.success), (&request.failure, &mut txn.failure)] {
        from.iter().try_for_each(|operation| add_operation(request_of(operation)?, to))?;
    }
    Ok(txn)
}

fn compare_of(compare: &CompareMessage) -> Result<Compare, Status> {
    if compare.key.is_empty() {
        return Err(Status::key_not_provided());
    }
    let number = match &compare.target_union {
        Some(
            TargetUnion::Version(number)
            | TargetUnion::CreateRevision(number)
            | TargetUnion::ModRevision(number)
            | TargetUnion::Lease(number),
        ) => *number,
        _ => 0,
    };
    // The store compares unsigned numbers. Each of them is greater than a negative one, and differs from its cast.
    let is_negative = number < 0 && compare.target() != CompareTarget::Value;
    let is = match compare.result() {
        CompareResult::Greater if is_negative => Is::NotEqual,
        CompareResult::Less if is_negative => Is::Equal,
        CompareResult::Equal => Is::Equal,
        CompareResult::Greater => Is::Greater,
        CompareResult::Less => Is::Less,
        CompareResult::NotEqual => Is::NotEqual,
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
    fn found(&mut self) -> Found {
        match self.0.next() {
            Some(Done::Got(found)) => found,
            _ => Found::default(),
        }
    }

    pub(crate) fn put(&mut self, request: &PutRequest) -> PutResponse {
        let old = request.prev_kv.then(|| self.found());
        // The put itself has no result.
        self.0.next();
        let prev_kv = old.and_then(|found| found.records.first().map(key_value));
        PutResponse { header: None, prev_kv }
    }

    pub(crate) fn delete_range(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let old = if request.prev_kv { self.found() } else { Found::default() };
        let deleted = match self.0.next() {
            Some(Done::Deleted(count)) => count.cast_signed(),
            _ => 0,
        };
        let prev_kvs = old.records.iter().map(key_value).collect();
        DeleteRangeResponse { header: None, deleted, prev_kvs }
    }

    fn txn(
        &mut self,
        request: &TxnRequest,
        revisions: &mut Revisions,
    ) -> Result<TxnResponse, Status> {
        match self.0.next() {
            Some(Done::Txn { succeeded, done }) => {
                Self(done.into_iter()).responses(request, succeeded, revisions)
            }
            _ => Err(Refusal::Malformed.into()),
        }
    }

    /// Converts the results of the branch that ran.
    fn responses(
        &mut self,
        request: &TxnRequest,
        succeeded: bool,
        revisions: &mut Revisions,
    ) -> Result<TxnResponse, Status> {
        let branch = if succeeded { &request.success } else { &request.failure };
        let mut responses = Vec::with_capacity(branch.len());
        for operation in branch {
            let response = match request_of(operation)? {
                Request::RequestRange(request) => {
                    let response = range_response(request, &self.found());
                    let header = Some(revisions.header(false));
                    Response::ResponseRange(RangeResponse { header, ..response })
                }
                Request::RequestPut(request) => {
                    let header = Some(revisions.header(true));
                    Response::ResponsePut(PutResponse { header, ..self.put(request) })
                }
                Request::RequestDeleteRange(request) => {
                    let response = self.delete_range(request);
                    let header = Some(revisions.header(response.deleted > 0));
                    Response::ResponseDeleteRange(DeleteRangeResponse { header, ..response })
                }
                Request::RequestTxn(request) => {
                    let header = Some(ResponseHeader::default());
                    let response = self.txn(request, revisions)?;
                    Response::ResponseTxn(TxnResponse { header, ..response })
                }
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: None, succeeded, responses })
    }
}

impl Etcd {
    pub(crate) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let command = Command::Txn(txn_of(&request)?);
        let (revision, succeeded, mut results) = self.run(command).await?;
        let is_new = results.0.as_slice().iter().any(has_changed);
        let mut revisions = Revisions { current: revision - u64::from(is_new), last: revision };
        let mut response = results.responses(&request, succeeded, &mut revisions)?;
        response.header = self.header(revision).await?;
        Ok(response)
    }
}
