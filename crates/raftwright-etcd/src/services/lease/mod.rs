//! The Lease service: grants, renews, revokes and lists leases.
//!
//! Leases are part of the replicated state. They expire according to cluster time, a clock that the
//! leader advances through log entries, so all members agree on when a lease expires.

pub(crate) mod renewals;

use bytes::Bytes;
use raftwright::frontend::Frontend;
use raftwright::users::{Access, Permissions, Scope};
use raftwright_protocol::{Consistency, UserId};
use raftwright_store::{Answer, Command, Lease, Refusal, Store};
use tokio::time::Instant;

use crate::message::Message;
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

/// Work units for a batch of renewals, and for each lease in the batch. At these costs, a
/// connection can renew 80,000 leases per second before it is throttled.
const REQUEST_WORK: usize = 256;
const LEASE_WORK: usize = 32;

/// Memory in bytes for each key of a lease in a response, apart from the encoded key itself.
const LISTED_KEY_BYTES: usize = size_of::<Bytes>() + 4;

/// Memory in bytes for each lease in a list: its ID, and its encoding.
const LISTED_LEASE_BYTES: usize = 8 + 13;

/// Grants, renews, revokes and lists leases on behalf of one caller.
pub(crate) struct LeaseService<'a> {
    pub(crate) etcd: &'a Etcd,
}

impl LeaseService<'_> {
    pub(super) async fn call(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        Ok(match method {
            Method::LeaseGrant => encode(&self.grant_lease(decode(request)?).await?),
            Method::LeaseRevoke => encode(&self.revoke_lease(decode(request)?).await?),
            Method::LeaseTimeToLive => self.lease_time(decode(request)?).await?,
            Method::LeaseLeases => self.list_leases(decode(request)?).await?,
            _ => return Err(Status::unknown_method()),
        })
    }

    /// Grants a lease. A TTL below the minimum is raised to the minimum, and an ID of 0 selects a
    /// random ID.
    pub(crate) async fn grant_lease(
        &self,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        if request.ttl > TTL_MAX {
            let why = format!("the maximum lease TTL is {TTL_MAX} s; request a shorter TTL");
            return Err(Status::new(Code::OutOfRange, "too large lease TTL").because(why));
        }

        let ttl = request.ttl.max(TTL_MIN);
        let ttl_ms = ttl.cast_unsigned() * 1000;
        let sent = Instant::now();
        loop {
            let id = match request.id {
                0 => rand::random_range(1..i64::MAX),
                id => id,
            };
            match self.etcd.write(Command::GrantLease { id: id.cast_unsigned(), ttl_ms }).await {
                Ok(Answer::Changed { revision }) => {
                    self.etcd.renewals.note_grant(id.cast_unsigned(), sent, ttl_ms);
                    let header = self.etcd.header(revision).await?;
                    return Ok(LeaseGrantResponse { header, id, ttl, error: String::new() });
                }
                Ok(_) => return Err(Refusal::Malformed.into()),
                // The random ID is already in use, so try another.
                Err(error) if request.id == 0 && error == Refusal::LeaseExists.into() => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn revoke_lease(
        &self,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Status> {
        match self.etcd.write(Command::RevokeLease(request.id.cast_unsigned())).await? {
            Answer::Changed { revision } => {
                Ok(LeaseRevokeResponse { header: self.etcd.header(revision).await? })
            }
            _ => Err(Refusal::Malformed.into()),
        }
    }

    /// Renews leases. An unknown lease is not an error, but is reported with a TTL of 0.
    pub(crate) async fn renew_leases(
        &self,
        requests: &[LeaseKeepAliveRequest],
    ) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        let _permit = self.etcd.caller.renewals.acquire().await;
        self.etcd.caller.renewal_work.throttle(REQUEST_WORK + requests.len() * LEASE_WORK).await;

        let ids = requests.iter().map(|request| request.id.cast_unsigned()).collect();
        let (revision, ttls_ms) = self.etcd.renewals.renew(self.etcd.login, ids).await?;
        let header = self.etcd.header(revision).await?;
        let response = |(request, ttl_ms): (&LeaseKeepAliveRequest, u64)| LeaseKeepAliveResponse {
            header,
            id: request.id,
            ttl: seconds(ttl_ms),
        };
        Ok(requests.iter().zip(ttls_ms).map(response).collect())
    }

    /// Handles `LeaseTimeToLive`. An unknown lease is reported with a TTL of -1.
    async fn lease_time(&self, request: LeaseTimeToLiveRequest) -> Result<Message, Status> {
        let id = request.id;
        let list_bytes = |store: &Store| {
            let keys = store.lease(id.cast_unsigned()).into_iter().flat_map(|lease| &lease.keys);
            keys.map(|key| LISTED_KEY_BYTES + key.len()).sum()
        };
        let bytes = if request.keys { self.etcd.read_own(list_bytes).await? } else { 0 };
        let _list = self.etcd.admit(bytes).await;
        self.etcd.throttle(bytes).await;

        let now_ms = self.etcd.cluster_time().await?;
        let read = |store: &Store| {
            let mut response = LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
            if let Some(lease) = store.lease(id.cast_unsigned()) {
                response.ttl = seconds(remaining_ms(store, lease, now_ms));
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
        let (revision, mut response) =
            self.etcd.node.read_inline(Consistency::Local, read, permits).await?;
        response.header = self.etcd.header(revision).await?;
        Ok(encode(&response))
    }

    async fn list_leases(&self, _: LeaseLeasesRequest) -> Result<Message, Status> {
        // As in etcd, the user needs read permission for the keys of every lease.
        let user = self.etcd.node.user();
        let count = self.etcd.read_own(Store::lease_count).await?;
        let _list = self.etcd.admit(count * LISTED_LEASE_BYTES).await;
        self.etcd.throttle(count * LISTED_BYTES).await;

        let read = |store: &Store| {
            let ids = store.lease_ids();
            let mut keys =
                ids.iter().filter_map(|id| store.lease(*id)).flat_map(|lease| &lease.keys);
            let checked = self.etcd.node.users().check(user, |permissions| {
                keys.all(|key| permissions.allow(Access::Read, &Scope::key(key)))
            });
            checked.map(|()| (store.revision(), ids))
        };
        let listed =
            self.etcd.node.read_inline_for_any_user(Consistency::Linearizable, read).await?;
        let (revision, ids) = listed.map_err(Status::permission_denied)?;

        let leases = ids.into_iter().map(|id| LeaseStatus { id: id.cast_signed() }).collect();
        Ok(encode(&LeaseLeasesResponse { header: self.etcd.header(revision).await?, leases }))
    }
}

impl Etcd {
    /// Catches up with the leader, and returns the cluster time in milliseconds. A local read that
    /// follows is linearizable.
    ///
    /// The store's own clock advances only with log entries. The node's clock also follows the
    /// leader's heartbeats, including those that confirm the read.
    pub(crate) async fn cluster_time(&self) -> Result<u64, Status> {
        self.node.ready().await?;
        Ok(self.node.as_user(UserId::ROOT).cluster_time().await?)
    }
}

/// Returns the remaining TTL of a lease at the cluster time `now_ms`, in milliseconds.
pub(crate) fn remaining_ms(store: &Store, lease: &Lease, now_ms: u64) -> u64 {
    lease.ends_at.saturating_sub(now_ms.max(store.time_ms()))
}

/// Converts milliseconds to whole seconds.
const fn seconds(milliseconds: u64) -> i64 {
    (milliseconds / 1000).cast_signed()
}
