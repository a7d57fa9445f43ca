//! Takes a call that has a single request from its bytes to its handler.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use raftwright_handlers::{Backend, LazyMessage, Status, kv, lease};

use super::console::{self, history};
use super::request_limits::OPERATION_BYTES;
use super::{Call, admin, auth, cluster, election, encode, health, lock, maintenance};
use crate::method::{Decoded, Method, Service};

/// Checks, decodes and handles `request`.
pub(crate) async fn run(
    call: &Arc<Call>,
    method: Method,
    request: Bytes,
) -> Result<LazyMessage, Status> {
    {
        let mut record = call.lock_record();
        (record.request_bytes, record.received) = (request.len(), Some(Instant::now()));
    }
    // The request may have arrived long after its headers.
    let call = &call.authenticate(method).await?;
    let etcd = call.etcd();
    let operation_bytes = etcd.options.limits.check_request(method, &request)? * OPERATION_BYTES;
    let mut charge = call.caller().charge(0);
    charge.raise_to(operation_bytes)?;
    call.caller().throttle(operation_bytes).await;
    if method != Method::Check {
        // Fetch the IDs for the response header first, so that building the header cannot fail
        // after a write has been applied.
        etcd.cluster_id().await?;
    }

    let response = match call.decode(method, request)? {
        Decoded::Range(request) => {
            if !request.serializable {
                etcd.check_not_learner().await?;
            }
            kv::range::range(&**call, request).await?
        }
        Decoded::Put(request) => kv::put(&**call, request).await?,
        Decoded::Txn(request) => kv::txn::txn(&**call, request).await?,
        // Boxing the large futures keeps that of the frequent calls small and cheap to move.
        request => Box::pin(run_rare(call, method, request))
            .await
            .map_err(|status| lock::in_service(method, status))?,
    };
    // A member that was behind may have applied a change of the password during the read.
    if method.row().service == Service::Kv && response.is_read {
        etcd.authorize(call.connection.login, method)?;
    }
    call.lock_record().response_bytes = response.len();
    Ok(response)
}

async fn run_rare(
    shared: &Arc<Call>,
    method: Method,
    request: Decoded,
) -> Result<LazyMessage, Status> {
    let call = &**shared;
    Ok(match request {
        Decoded::RangeStream(it) => kv::range_stream::range_stream(call, it).await?,
        Decoded::DeleteRange(it) => kv::delete_range(call, it).await?,
        Decoded::Compact(it) => encode(&maintenance::compact(call, it).await?),
        Decoded::LeaseGrant(it) => encode(&lease::grant_lease(call, it).await?),
        Decoded::LeaseRevoke(it) => encode(&lease::revoke_lease(call, it).await?),
        Decoded::LeaseTimeToLive(it) => lease::lease_time(call, it).await?,
        Decoded::LeaseLeases(it) => lease::list_leases(call, it).await?,
        Decoded::Lock(it) => encode(&lock::lock(shared, it).await?),
        Decoded::Unlock(it) => encode(&lock::unlock(call, it).await?),
        Decoded::Campaign(it) => encode(&election::campaign(shared, it).await?),
        Decoded::Proclaim(it) => encode(&election::proclaim(call, it).await?),
        Decoded::Leader(it) => encode(&election::leader(call, &it).await?),
        Decoded::Resign(it) => encode(&election::resign(call, it).await?),
        Decoded::Check(it) => encode(&health::check(call.etcd(), &it).await?),
        request => Box::pin(run_for_operator(call, method, request)).await?,
    })
}

async fn run_for_operator(
    call: &Call,
    method: Method,
    request: Decoded,
) -> Result<LazyMessage, Status> {
    Ok(match request {
        Decoded::MemberAdd(it) => encode(&cluster::add_member(call, it).await?),
        Decoded::MemberRemove(it) => encode(&cluster::remove_member(call, it).await?),
        Decoded::MemberUpdate(it) => encode(&cluster::update_member(call, it).await?),
        Decoded::MemberPromote(it) => encode(&cluster::promote_member(call, it).await?),
        Decoded::MemberList(it) => encode(&cluster::list_members(call, it).await?),
        Decoded::Alarm(it) => encode(&maintenance::alarm(call, it).await?),
        Decoded::Status(it) => encode(&maintenance::status(call, it).await?),
        Decoded::Defragment(it) => encode(&maintenance::defragment(call, it).await?),
        Decoded::Hash(it) => encode(&maintenance::hash_newest(call, it).await?),
        Decoded::HashKV(it) => encode(&maintenance::hash(call, it).await?),
        Decoded::MoveLeader(it) => encode(&maintenance::move_leader(call, it).await?),
        Decoded::KeyList(it) => encode(&console::list_keys(call, it).await?),
        Decoded::LeaseList(it) => encode(&console::list_lease_rows(call, it).await?),
        Decoded::KeyHistory(it) => encode(&history::list(call, it).await?),
        Decoded::KeyChange(it) => encode(&history::describe(call, it).await?),
        Decoded::DeletedKeyList(it) => encode(&history::list_deleted(call, it).await?),
        Decoded::Undo(it) => encode(&history::undo(call, it).await?),
        Decoded::Connect(_) => encode(&admin::connect(call).await?),
        Decoded::Send(it) => admin::send(call, it).await?,
        Decoded::MemberStatus(it) => admin::member_status(call, it).await?,
        request => auth::run(call, method, request).await?,
    })
}
