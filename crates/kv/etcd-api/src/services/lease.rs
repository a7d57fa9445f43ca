//! The Lease service: grants, renews, revokes and lists leases.
//!
//! Only the leader knows the latest renewals, so it answers both renewals and questions about the
//! remaining time, usually from its memory.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftwright_protocol::Consistency;
use raftwright_protocol::users::{Access, Permissions, Scope};
use raftwright_store::{Command, Store, StoreAnswer, StoreRejection};

use crate::lazy_message::LazyMessage;
use crate::messages::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::method::Method;
use crate::services::charges::LISTED_BYTES;
use crate::services::{Etcd, decode, encode};
use crate::status::{Code, Status};
use crate::{TTL_MAX, TTL_MIN};

/// Memory in bytes for each key of a lease in a response, apart from the encoded key itself.
const LISTED_KEY_BYTES: usize = size_of::<Bytes>() + 4;

/// Memory in bytes for each lease in a list: its ID, and its encoding.
const LISTED_LEASE_BYTES: usize = 8 + 13;

pub(super) async fn call(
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

/// Grants a lease. A TTL below the minimum is raised to the minimum, and an ID of 0 selects a
/// random ID.
pub(crate) async fn grant_lease(
    etcd: &Etcd,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Status> {
    if request.ttl > TTL_MAX {
        let why = format!("the maximum lease TTL is {TTL_MAX} s; request a shorter TTL");
        return Err(Status::new(Code::OutOfRange, "too large lease TTL").because(why));
    }

    let ttl = request.ttl.max(TTL_MIN);
    let ttl_ms = ttl.cast_unsigned() * 1000;
    loop {
        let id = match request.id {
            0 => rand::random_range(1..i64::MAX),
            id => id,
        };
        match etcd.write(Command::GrantLease { id: id.cast_unsigned(), ttl_ms }).await {
            Ok(StoreAnswer::Changed { revision }) => {
                let header = etcd.header(revision).await?;
                return Ok(LeaseGrantResponse { header, id, ttl, error: String::new() });
            }
            Ok(_) => return Err(StoreRejection::Malformed.into()),
            // The random ID is already in use, so try another.
            Err(error) if request.id == 0 && error == StoreRejection::LeaseExists.into() => {}
            Err(error) => return Err(error),
        }
    }
}

async fn revoke_lease(
    etcd: &Etcd,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Status> {
    match etcd.write(Command::RevokeLease(request.id.cast_unsigned())).await? {
        StoreAnswer::Changed { revision } => {
            Ok(LeaseRevokeResponse { header: etcd.header(revision).await? })
        }
        _ => Err(StoreRejection::Malformed.into()),
    }
}

/// Renews leases. An unknown lease is not an error, but is reported with a TTL of 0.
pub(crate) async fn renew_leases(
    etcd: &Etcd,
    requests: &[LeaseKeepAliveRequest],
) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
    let ids = requests.iter().map(|request| request.id.cast_unsigned()).collect();
    let (revision, ttls_ms) = etcd.remaining_ms(Command::RenewLeases(ids)).await?;
    let renewed = ttls_ms.iter().filter(|ttl| **ttl > 0).count();
    etcd.leases_renewed.fetch_add(renewed as u64, Ordering::Relaxed);
    let header = etcd.header(revision).await?;
    let response = |(request, ttl_ms): (&LeaseKeepAliveRequest, u64)| LeaseKeepAliveResponse {
        header,
        id: request.id,
        ttl: seconds(ttl_ms),
    };
    Ok(requests.iter().zip(ttls_ms).map(response).collect())
}

/// Handles `LeaseTimeToLive`. An unknown lease is reported with a TTL of -1.
async fn lease_time(etcd: &Etcd, request: LeaseTimeToLiveRequest) -> Result<LazyMessage, Status> {
    let id = request.id;
    let list_bytes = |store: &Store| {
        let leases = store.leases();
        let keys = leases.get(id.cast_unsigned()).into_iter().flat_map(|lease| &lease.keys);
        keys.map(|key| LISTED_KEY_BYTES + key.len()).sum()
    };
    let bytes = if request.keys { etcd.read_own(list_bytes).await? } else { 0 };
    let _guard = etcd.admit(bytes).await;
    etcd.throttle(bytes).await;

    let read = |store: &Store| {
        let mut response = LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
        if let Some(lease) = store.leases().get(id.cast_unsigned()) {
            response.granted_ttl = seconds(lease.ttl_ms);
            if request.keys {
                response.keys = lease.keys.iter().cloned().collect();
            }
        }
        (store.revision(), response)
    };
    let permits = |user: &Permissions, (_, response): &(u64, LeaseTimeToLiveResponse)| {
        response.keys.iter().all(|key| user.allow(Access::Read, &Scope::key(key)))
    };
    // Both parts need a quorum's confirmation, so wait for them together.
    let (found, remaining) = tokio::join!(
        etcd.node.read_inline(Consistency::Linearizable, read, permits),
        etcd.remaining_ms(Command::TimeToLive(vec![id.cast_unsigned()])),
    );
    let (revision, mut response) = found?;
    match remaining?.1[..] {
        [left_ms] if left_ms > 0 && response.granted_ttl > 0 => response.ttl = seconds(left_ms),
        _ => response = LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() },
    }
    response.header = etcd.header(revision).await?;
    Ok(encode(&response))
}

async fn list_leases(etcd: &Etcd, _: LeaseLeasesRequest) -> Result<LazyMessage, Status> {
    // As in etcd, the user needs read permission for the keys of every lease.
    let user = etcd.node.user();
    let count = etcd.read_own(Store::lease_count).await?;
    let _guard = etcd.admit(count * LISTED_LEASE_BYTES).await;
    etcd.throttle(count * LISTED_BYTES).await;

    let read = |store: &Store| {
        let ids = store.lease_ids();
        let leases = store.leases();
        let mut keys = ids.iter().filter_map(|id| leases.get(*id)).flat_map(|lease| &lease.keys);
        let checked = etcd.node.users().check(user, |permissions| {
            keys.all(|key| permissions.allow(Access::Read, &Scope::key(key)))
        });
        checked.map(|()| (store.revision(), ids))
    };
    let listed = etcd.node.read_inline_for_any_user(Consistency::Linearizable, read).await?;
    let (revision, ids) = listed.map_err(Status::permission_denied)?;

    let leases = ids.into_iter().map(|id| LeaseStatus { id: id.cast_signed() }).collect();
    Ok(encode(&LeaseLeasesResponse { header: etcd.header(revision).await?, leases }))
}

impl Etcd {
    /// Sends a renewal or a [`Command::TimeToLive`] to the leader. Returns the revision, and the
    /// remaining time of each lease, which is 0 if the lease does not exist.
    pub(crate) async fn remaining_ms(&self, command: Command) -> Result<(u64, Vec<u64>), Status> {
        match StoreAnswer::decode(&self.writer().write_without_session(command.encode()).await?)? {
            StoreAnswer::Renewed { revision, ttls_ms } => Ok((revision, ttls_ms)),
            StoreAnswer::Rejected(rejection) => Err(rejection.into()),
            _ => Err(StoreRejection::Malformed.into()),
        }
    }
}

/// Converts milliseconds to whole seconds.
const fn seconds(milliseconds: u64) -> i64 {
    (milliseconds / 1000).cast_signed()
}
