//! The KV service: range reads, puts, deletes, transactions and history compaction.
//!
//! Every write becomes a transaction of the store and is replicated through the Raft log. Reads are
//! served from a view of this member's state.

mod large_results;
pub mod range;
pub mod range_stream;
mod read_only_txn;
pub mod txn;

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_protocol::Consistency;
use raftwright_store::{Command, Keys, StoreAnswer, StoreRejection, Txn};

use crate::backend::{Backend, write, write_encoded};
pub use crate::kv::read_only_txn::is_read_only;
use crate::kv::txn::{Results, add_operation};
use crate::messages::request_op::Request;
use crate::messages::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, PutRequest, PutResponse, RequestOp,
};
use crate::read::lazy_message::LazyMessage;
use crate::read::view::HistoryBounds;
use crate::status::Status;

/// The result of an applied transaction.
pub struct TxnOutcome {
    /// The store's revision after the transaction.
    pub revision: u64,
    /// `true` if all compares succeeded, so that the `success` branch ran.
    pub succeeded: bool,
    /// The results of the operations that ran.
    pub results: Results,
}

/// Handles `Put`.
pub async fn put(etcd: &impl Backend, request: PutRequest) -> Result<LazyMessage, Status> {
    let keeps_value_or_lease = request.ignore_value || request.ignore_lease;
    if request.lease == 0 && !request.prev_kv && !keeps_value_or_lease && !request.key.is_empty() {
        // Fast path for a plain put, which the store can apply without decoding the command.
        let put = Txn::put(request.key, request.value);
        let revision = run(etcd, put).await?.revision;
        return Ok(LazyMessage::of(&PutResponse {
            header: etcd.header(revision).await?,
            prev_kv: None,
        }));
    }
    let TxnOutcome { revision, mut results, .. } =
        run_operation(etcd, Request::RequestPut(request.clone())).await?;
    Ok(results.put(&request, etcd.header(revision).await?))
}

/// Handles `DeleteRange`.
pub async fn delete_range(
    etcd: &impl Backend,
    request: DeleteRangeRequest,
) -> Result<LazyMessage, Status> {
    let operation = Request::RequestDeleteRange(request.clone());
    let TxnOutcome { revision, mut results, .. } = run_operation(etcd, operation).await?;
    let header = etcd.header(revision).await?;
    Ok(results.delete_range(&request, |_| header))
}

/// Runs a single operation as a transaction without compares.
async fn run_operation(etcd: &impl Backend, operation: Request) -> Result<TxnOutcome, Status> {
    let mut txn = Txn::default();
    add_operation(&operation, &mut txn.success)?;
    large_results::run_and_read(etcd, txn, [&[RequestOp { request: Some(operation) }], &[]]).await
}

/// Replicates a transaction through the Raft log, and returns its result.
pub async fn run(etcd: &impl Backend, txn: Txn) -> Result<TxnOutcome, Status> {
    match write_encoded(etcd, txn.into_command()?).await? {
        StoreAnswer::Txn { revision, succeeded, done } => {
            let results = Results(done.into_iter(), VecDeque::new());
            Ok(TxnOutcome { revision, succeeded, results })
        }
        _ => Err(StoreRejection::Malformed.into()),
    }
}

/// Discards the history before `request.revision`. The changes made at that revision can still
/// be watched. The caller implements `request.physical`.
pub async fn compact(
    etcd: &impl Backend,
    request: CompactionRequest,
) -> Result<CompactionResponse, Status> {
    let revision = request.revision.max(0).cast_unsigned();
    let HistoryBounds { newest, compacted, .. } =
        etcd.read(Consistency::Linearizable, HistoryBounds::of).await?;
    if revision > newest {
        return Err(StoreRejection::Future { revision: newest }.into());
    }
    if request.revision == 0 && compacted == 0 {
        return Ok(CompactionResponse { header: etcd.header(newest).await? });
    }
    if revision <= compacted {
        return Err(StoreRejection::Compacted { oldest: compacted }.into());
    }

    write(etcd, Command::Compact(revision)).await?;
    Ok(CompactionResponse { header: etcd.header(newest).await? })
}

/// Converts etcd's `key` and `range_end` fields to a set of keys.
///
/// An empty `range_end` selects only `key`, and `"\0"` selects all keys from `key` on. Any other
/// value is the exclusive end of the range.
pub fn keys_of(key: &Bytes, range_end: &Bytes) -> Result<Keys, Status> {
    if key.is_empty() {
        return Err(Status::key_not_provided());
    }
    Ok(match &**range_end {
        [] => Keys::One(key.clone()),
        [0] => Keys::From(key.clone()),
        _ => Keys::Between(key.clone(), range_end.clone()),
    })
}
