//! Read-only transactions. They are served from a view of this member's state, and do not write a
//! log entry.

use raftwright_protocol::Consistency;
use raftwright_store::{Compare, Only, Range, Record, Test, Txn, permits_txn};

use crate::backend::{Backend, Observation};
use crate::kv::range::{Selected, oldest_wanted, selection_of};
use crate::kv::txn::{add_response, compare_of, inner_header, request_of, txn_response};
use crate::messages::request_op::Request;
use crate::messages::{RangeRequest, ResponseHeader, TxnRequest};
use crate::read::lazy_message::LazyMessage;
use crate::read::view::{NEWEST_ONLY, View};
use crate::status::Status;

/// Returns the operations of both branches.
fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref())
}

/// Returns `true` if neither branch contains a put or a delete, including in nested transactions.
#[must_use]
pub fn is_read_only(txn: &TxnRequest) -> bool {
    operations(txn).all(|operation| match operation {
        Request::RequestRange(_) => true,
        Request::RequestTxn(txn) => is_read_only(txn),
        Request::RequestPut(_) | Request::RequestDeleteRange(_) => false,
    })
}

/// Appends the range requests of both branches to `ranges`, including those of nested transactions.
fn add_ranges<'a>(txn: &'a TxnRequest, ranges: &mut Vec<&'a RangeRequest>) {
    for operation in operations(txn) {
        match operation {
            Request::RequestRange(range) => ranges.push(range),
            Request::RequestTxn(txn) => add_ranges(txn, ranges),
            Request::RequestPut(_) | Request::RequestDeleteRange(_) => {}
        }
    }
}

/// Returns `true` if `compare` holds for every key in its range. If the range has no keys, the
/// compare is evaluated against a nonexistent key.
async fn holds(view: &mut View<'_, impl Backend>, compare: &Compare) -> Result<bool, Status> {
    let test = match &compare.test {
        Test::Range { test, .. } => test,
        test => test,
    };
    let mut holds = test.holds(None);
    let visit = |record: Record| {
        holds = test.holds(Some(&record));
        holds
    };
    let only = if test.needs_value() { Only::All } else { Only::Keys };
    view.scan(&Range { only, ..Range::of(compare.keys()) }, visit).await?;
    Ok(holds)
}

/// Runs a transaction for which [`is_read_only`] is `true`. `txn` is the same request,
/// converted to a transaction of the store.
pub(super) async fn read_only_txn(
    etcd: &impl Backend,
    request: &TxnRequest,
    txn: &Txn,
) -> Result<LazyMessage, Status> {
    let mut ranges = Vec::new();
    add_ranges(request, &mut ranges);
    let is_serializable = !ranges.is_empty() && ranges.iter().all(|range| range.serializable);
    let consistency = if is_serializable { Consistency::Local } else { Consistency::Linearizable };
    let oldest = ranges.into_iter().map(oldest_wanted).min().unwrap_or(NEWEST_ONLY);
    let mut view = View::open(etcd, consistency, oldest).await?;
    // The user needs permission for both branches, regardless of which one runs.
    view.check(|user| permits_txn(user, txn))?;

    let header = etcd.header(view.revision()).await?;
    let mut message = run_in_view(etcd, &mut view, request, header).await?;
    message.is_read = true;
    Ok(message)
}

/// Evaluates the compares against `view`, and then runs the chosen branch.
async fn run_in_view(
    etcd: &impl Backend,
    view: &mut View<'_, impl Backend>,
    request: &TxnRequest,
    header: Option<ResponseHeader>,
) -> Result<LazyMessage, Status> {
    let mut succeeded = true;
    for compare in &request.compare {
        etcd.record(Observation::TxnRead {
            op: "compare",
            key: &compare.key,
            end: &compare.range_end,
        });
        succeeded = succeeded && holds(view, &compare_of(compare)?).await?;
    }

    let mut message = txn_response(header, succeeded);
    for operation in if succeeded { &request.success } else { &request.failure } {
        let operation = request_of(operation)?;
        let response = match operation {
            Request::RequestRange(range) => {
                etcd.record(Observation::TxnRead {
                    op: "get",
                    key: &range.key,
                    end: &range.range_end,
                });
                let selected = Selected::read(view, range, selection_of(range)?).await?;
                selected.into_message(inner_header(view.revision()))
            }
            Request::RequestTxn(txn) => {
                Box::pin(run_in_view(etcd, view, txn, inner_header(0))).await?
            }
            Request::RequestPut(_) | Request::RequestDeleteRange(_) => continue,
        };
        add_response(&mut message, operation, response);
    }
    etcd.record(Observation::TxnEnded { succeeded });
    Ok(message)
}
