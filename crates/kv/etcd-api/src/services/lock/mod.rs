//! The Lock service: distributed locks. Clients wait for a lock in a [queue], and the first client
//! in the queue holds the lock.

pub(crate) mod queue;

use std::sync::Arc;

use bytes::Bytes;
use raftwright_handlers::Backend;
use raftwright_handlers::kv::{self, keys_of};
use raftwright_handlers::status::{Code, Status, TRY_ANOTHER_ENDPOINT};
use raftwright_store::Txn;

use crate::messages::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::method::{Method, Service};
use crate::services::Call;

pub(crate) async fn lock(call: &Arc<Call>, request: LockRequest) -> Result<LockResponse, Status> {
    let (entry, header) = queue::acquire(call, request.name, request.lease, Bytes::new()).await?;
    Ok(LockResponse { header, key: entry.key })
}

pub(crate) async fn unlock(call: &Call, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let delete = Txn::delete(keys_of(&request.key, &Bytes::new())?);
    let revision = kv::run(call, delete).await?.revision;
    Ok(UnlockResponse { header: call.header(revision).await? })
}

/// Replaces an error's status code with `Unknown` in the Lock and Election services, because etcd returns
/// all their errors with that code.
pub(crate) fn in_service(method: Method, status: Status) -> Status {
    let has_codes = !matches!(method.row().service, Service::Lock | Service::Election);
    if has_codes || status.is_stopped() || status.text == TRY_ANOTHER_ENDPOINT {
        return status;
    }
    Status { code: Code::Unknown, ..status }
}
