//! The Lock service: distributed locks. Clients wait for a lock in a [queue], and the first client
//! in the queue holds the lock.

pub(crate) mod queue;

use std::sync::Arc;

use bytes::Bytes;
use raftwright_handlers::Backend;
use raftwright_handlers::kv::{self, keys_of};
use raftwright_handlers::read::lazy_message::LazyMessage;
use raftwright_handlers::status::{Code, Status, TRY_ANOTHER_ENDPOINT};
use raftwright_store::Txn;

use crate::messages::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::method::{Method, Service};
use crate::services::{Etcd, decode, encode};

pub(super) async fn call(
    etcd: &Arc<Etcd>,
    method: Method,
    request: Bytes,
) -> Result<LazyMessage, Status> {
    Ok(match method {
        Method::Lock => encode(&lock(etcd, decode(request)?).await?),
        Method::Unlock => encode(&unlock(etcd, decode(request)?).await?),
        _ => return Err(Status::unknown_method()),
    })
}

async fn lock(etcd: &Arc<Etcd>, request: LockRequest) -> Result<LockResponse, Status> {
    let (entry, header) = queue::acquire(etcd, request.name, request.lease, Bytes::new()).await?;
    Ok(LockResponse { header, key: entry.key })
}

async fn unlock(etcd: &Etcd, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    let delete = Txn::delete(keys_of(&request.key, &Bytes::new())?);
    let revision = kv::run(etcd, delete).await?.revision;
    Ok(UnlockResponse { header: etcd.header(revision).await? })
}

/// Replaces an error's status code with `Unknown`. etcd returns all errors of the Lock and Election
/// services with that code.
pub(super) fn without_code(status: Status) -> Status {
    if status.is_stopped() || status.text == TRY_ANOTHER_ENDPOINT {
        return status;
    }
    Status { code: Code::Unknown, ..status }
}

/// Adapts an authentication error to the service that was called, because Lock and Election report
/// such errors with the code `Unknown`.
pub(crate) fn login_error(call: Method, status: Status) -> Status {
    let has_no_codes = matches!(call.row().service, Service::Lock | Service::Election);
    match status.code {
        Code::InvalidArgument | Code::Unauthenticated if has_no_codes => without_code(status),
        _ => status,
    }
}
