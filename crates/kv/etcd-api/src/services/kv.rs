//! Routes the calls of the KV and Lease services to their [handlers](raftwright_handlers).

use bytes::Bytes;
use raftwright_handlers::kv::{compact, delete_range, put, range, range_stream, txn};
use raftwright_handlers::lease::{grant_lease, lease_time, list_leases, revoke_lease};
use raftwright_handlers::{Backend, LazyMessage, Status};
use raftwright_store::Store;

use crate::messages::{CompactionRequest, RangeRequest};
use crate::method::Method;
use crate::services::{Etcd, decode, encode};

pub(super) async fn call(
    etcd: &Etcd,
    method: Method,
    request: Bytes,
) -> Result<LazyMessage, Status> {
    match method {
        Method::Range => {
            let request: RangeRequest = decode(request)?;
            if !request.serializable {
                etcd.check_not_learner().await?;
            }
            range::range(etcd, request).await
        }
        Method::Put => put(etcd, decode(request)?).await,
        Method::Txn => txn::txn(etcd, decode(request)?).await,
        // These futures are large. Boxing them keeps the future of the frequent calls small and
        // cheap to move.
        Method::RangeStream => Box::pin(range_stream::range_stream(etcd, decode(request)?)).await,
        Method::DeleteRange => Box::pin(delete_range(etcd, decode(request)?)).await,
        Method::Compact => Box::pin(compact_files(etcd, decode(request)?)).await,
        _ => Err(Status::unknown_method()),
    }
}

pub(super) async fn call_lease(
    etcd: &Etcd,
    method: Method,
    request: Bytes,
) -> Result<LazyMessage, Status> {
    Ok(match method {
        Method::LeaseGrant => encode(&grant_lease(etcd, decode(request)?).await?),
        Method::LeaseRevoke => encode(&revoke_lease(etcd, decode(request)?).await?),
        Method::LeaseTimeToLive => lease_time(etcd, decode(request)?).await?,
        Method::LeaseLeases => list_leases(etcd, decode(request)?).await?,
        _ => return Err(Status::unknown_method()),
    })
}

/// Compacts the history. A `physical` compaction also waits for the work that it causes in this member's
/// files.
async fn compact_files(etcd: &Etcd, request: CompactionRequest) -> Result<LazyMessage, Status> {
    // The handler reads before it writes. A member that cannot apply entries must send the client to
    // another one before that.
    etcd.writer().ready().await?;
    let response = compact(etcd, request).await?;
    if request.physical && request.revision > 0 {
        etcd.read_own(Store::finish_compaction).await?;
        etcd.wait_for_defragmentation().await?;
    }
    Ok(encode(&response))
}
