//! The Lease service: grants, renews, revokes and lists leases.
//!
//! Only the leader knows the latest renewals, so it answers both renewals and questions about the
//! remaining time, usually from its memory.

use bytes::Bytes;
use raftwright_protocol::Consistency;
use raftwright_protocol::users::{Access, Permissions, Scope};
use raftwright_store::{Command, Store, StoreAnswer, StoreRejection};

use crate::backend::{Backend, Observation, write};
use crate::caller::LISTED_BYTES;
use crate::messages::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::read::lazy_message::LazyMessage;
use crate::status::{Code, Status};

/// The minimum TTL of a lease in seconds, as in etcd.
pub const TTL_MIN: i64 = 2;

/// The maximum TTL of a lease in seconds, as in etcd.
pub const TTL_MAX: i64 = 9_000_000_000;

/// Memory in bytes for each key of a lease in a response, apart from the encoded key itself.
const LISTED_KEY_BYTES: usize = size_of::<Bytes>() + 4;

/// Memory in bytes for each lease in a list: its ID, and its encoding.
const LISTED_LEASE_BYTES: usize = 8 + 13;

/// Grants a lease. A TTL below the minimum is raised to the minimum, and an ID of 0 selects a
/// random ID.
pub async fn grant_lease(
    etcd: &impl Backend,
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
        match write(etcd, Command::GrantLease { id: id.cast_unsigned(), ttl_ms }).await {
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

/// Handles `LeaseRevoke`, which also deletes the keys of the lease.
pub async fn revoke_lease(
    etcd: &impl Backend,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Status> {
    match write(etcd, Command::RevokeLease(request.id.cast_unsigned())).await? {
        StoreAnswer::Changed { revision } => {
            Ok(LeaseRevokeResponse { header: etcd.header(revision).await? })
        }
        _ => Err(StoreRejection::Malformed.into()),
    }
}

/// Renews leases. An unknown lease is not an error, but is reported with a TTL of 0.
pub async fn renew_leases(
    etcd: &impl Backend,
    requests: &[LeaseKeepAliveRequest],
) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
    let ids = requests.iter().map(|request| request.id.cast_unsigned()).collect();
    let (revision, ttls_ms) = remaining_ms(etcd, Command::RenewLeases(ids)).await?;
    let renewed = ttls_ms.iter().filter(|ttl| **ttl > 0).count();
    etcd.record(Observation::LeasesRenewed(renewed));
    let header = etcd.header(revision).await?;
    let response = |(request, ttl_ms): (&LeaseKeepAliveRequest, u64)| LeaseKeepAliveResponse {
        header,
        id: request.id,
        ttl: seconds(ttl_ms),
    };
    Ok(requests.iter().zip(ttls_ms).map(response).collect())
}

/// Handles `LeaseTimeToLive`. An unknown lease is reported with a TTL of -1.
pub async fn lease_time(
    etcd: &impl Backend,
    request: LeaseTimeToLiveRequest,
) -> Result<LazyMessage, Status> {
    let id = request.id;
    let list_bytes = |store: &Store| {
        let leases = store.leases();
        let keys = leases.get(id.cast_unsigned()).into_iter().flat_map(|lease| &lease.keys);
        keys.map(|key| LISTED_KEY_BYTES + key.len()).sum()
    };
    let bytes = if request.keys { etcd.read_own(list_bytes).await? } else { 0 };
    let _guard = etcd.caller().admit(bytes).await;
    etcd.caller().throttle(bytes).await;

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
    // Both parts need a quorum's confirmation, so wait for them together.
    let (found, remaining) = tokio::join!(
        etcd.read(Consistency::Linearizable, read),
        remaining_ms(etcd, Command::TimeToLive(vec![id.cast_unsigned()])),
    );
    let (revision, mut response) = found?;
    let may_read = |user: &Permissions| {
        response.keys.iter().all(|key| user.allow(Access::Read, &Scope::key(key)))
    };
    etcd.users().check(etcd.user(), may_read).map_err(Status::permission_denied)?;
    match remaining?.1[..] {
        // Part of the current millisecond has passed. etcd's clock is finer, so it never reports
        // the full TTL.
        [left_ms] if left_ms > 0 && response.granted_ttl > 0 => response.ttl = seconds(left_ms - 1),
        _ => response = LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() },
    }
    response.header = etcd.header(revision).await?;
    Ok(LazyMessage::of(&response))
}

/// Handles `LeaseLeases`.
pub async fn list_leases(
    etcd: &impl Backend,
    _: LeaseLeasesRequest,
) -> Result<LazyMessage, Status> {
    // As in etcd, the user needs read permission for the keys of every lease.
    let user = etcd.user();
    let count = etcd.read_own(Store::lease_count).await?;
    let _guard = etcd.caller().admit(count * LISTED_LEASE_BYTES).await;
    etcd.caller().throttle(count * LISTED_BYTES).await;

    let read = |store: &Store| {
        let ids = store.lease_ids();
        let leases = store.leases();
        let mut keys = ids.iter().filter_map(|id| leases.get(*id)).flat_map(|lease| &lease.keys);
        let checked = etcd.users().check(user, |permissions| {
            keys.all(|key| permissions.allow(Access::Read, &Scope::key(key)))
        });
        checked.map(|()| (store.revision(), ids))
    };
    let listed = etcd.read(Consistency::Linearizable, read).await?;
    let (revision, ids) = listed.map_err(Status::permission_denied)?;

    let leases = ids.into_iter().map(|id| LeaseStatus { id: id.cast_signed() }).collect();
    Ok(LazyMessage::of(&LeaseLeasesResponse { header: etcd.header(revision).await?, leases }))
}

/// Sends a renewal or a [`Command::TimeToLive`] to the leader. Returns the revision, and the
/// remaining time of each lease, which is 0 if the lease does not exist.
pub async fn remaining_ms(
    etcd: &impl Backend,
    command: Command,
) -> Result<(u64, Vec<u64>), Status> {
    match StoreAnswer::decode(&etcd.write_without_session(command.encode()).await?)? {
        StoreAnswer::Renewed { revision, ttls_ms } => Ok((revision, ttls_ms)),
        StoreAnswer::Rejected(rejection) => Err(rejection.into()),
        _ => Err(StoreRejection::Malformed.into()),
    }
}

/// Converts milliseconds to whole seconds.
const fn seconds(milliseconds: u64) -> i64 {
    (milliseconds / 1000).cast_signed()
}
