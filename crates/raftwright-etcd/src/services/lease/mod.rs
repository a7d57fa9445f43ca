//! The service Lease.

pub(crate) mod renewals;

use raftwright::budget::Charge;
use raftwright::frontend::Frontend;
use raftwright::users::{Access, Permissions, Scope};
use raftwright_protocol::Consistency;
use raftwright_store::{Answer, Command, Refusal, Store};
use tokio::time::Instant;

use crate::messages::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::services::Etcd;
use crate::status::{Code, Status};

/// Shortest and longest time of a lease in seconds, as in etcd.
pub(crate) const TTL_MIN: i64 = 2;
pub(crate) const TTL_MAX: i64 = 9_000_000_000;

/// Work for a request that renews leases, and for each of them. So a connection may renew 80,000 leases a second
/// before it has to take turns.
const REQUEST_WORK: usize = 256;
const LEASE_WORK: usize = 32;

/// Work and memory for a key or a lease in a list.
pub(super) const LISTED_BYTES: usize = 128;

/// Converts milliseconds to whole seconds.
const fn seconds(milliseconds: u64) -> i64 {
    (milliseconds / 1000).cast_signed()
}

impl Etcd {
    pub(crate) async fn grant_lease(
        &self,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        if request.ttl > TTL_MAX {
            return Err(Status::new(Code::OutOfRange, "too large lease TTL")
                .because(format_args!("a lease lasts at most {TTL_MAX} s; ask for less")));
        }
        let ttl = request.ttl.max(TTL_MIN);
        let ttl_ms = ttl.cast_unsigned() * 1000;
        let sent = Instant::now();
        loop {
            let id = match request.id {
                0 => rand::random_range(1..i64::MAX),
                id => id,
            };
            match self.write(Command::GrantLease { id: id.cast_unsigned(), ttl_ms }).await {
                Ok(Answer::Changed { revision }) => {
                    self.renewals.note_grant(id.cast_unsigned(), sent, ttl_ms);
                    let header = self.header(revision).await?;
                    return Ok(LeaseGrantResponse { header, id, ttl, error: String::new() });
                }
                Ok(_) => return Err(Refusal::Malformed.into()),
                // The random id is taken.
                Err(error) if request.id == 0 && error == Refusal::LeaseExists.into() => {}
                Err(error) => return Err(error),
            }
        }
    }

    pub(crate) async fn revoke_lease(
        &self,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Status> {
        match self.write(Command::RevokeLease(request.id.cast_unsigned())).await? {
            Answer::Changed { revision } => {
                Ok(LeaseRevokeResponse { header: self.header(revision).await? })
            }
            _ => Err(Refusal::Malformed.into()),
        }
    }

    /// Renews leases. An unknown one is no error, but has no time left.
    pub(crate) async fn renew_leases(
        &self,
        requests: &[LeaseKeepAliveRequest],
    ) -> Result<Vec<LeaseKeepAliveResponse>, Status> {
        let _place = self.caller.renewals.acquire().await;
        self.caller.renewal_work.spend(REQUEST_WORK + requests.len() * LEASE_WORK).await;
        let ids = requests.iter().map(|request| request.id.cast_unsigned()).collect();
        let (revision, ttls_ms) = self.renewals.renew(self.node.user(), ids).await?;
        let header = self.header(revision).await?;
        let response = |(request, ttl_ms): (&LeaseKeepAliveRequest, u64)| LeaseKeepAliveResponse {
            header,
            id: request.id,
            ttl: seconds(ttl_ms),
        };
        Ok(requests.iter().zip(ttls_ms).map(response).collect())
    }

    /// Waits for the turns to build a list of keys or leases, and charges its memory.
    pub(super) async fn begin_list(&self, items: usize) -> Result<Charge, Status> {
        self.spend(items * LISTED_BYTES).await;
        self.charge(items * LISTED_BYTES)
    }

    pub(crate) async fn lease_time(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        // This changes nothing, but tells the store the present cluster time.
        self.write(Command::RenewLeases(Vec::new())).await?;
        let id = request.id;
        let count =
            |store: &Store| store.lease(id.cast_unsigned()).map_or(0, |lease| lease.keys.len());
        let keys = if request.keys { self.read_own(count).await? } else { 0 };
        let _list = self.begin_list(keys).await?;
        let read = |store: &Store| {
            let mut response = LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
            if let Some(lease) = store.lease(id.cast_unsigned()) {
                // The leases of a standby begin with its promotion.
                let left = lease.ends_at.saturating_sub(store.time_ms());
                response.ttl = seconds(if store.is_standby() { lease.ttl_ms } else { left });
                response.granted_ttl = seconds(lease.ttl_ms);
                response.keys = lease.keys.iter().take_while(|_| request.keys).cloned().collect();
            }
            (store.revision(), response)
        };
        let permits = |user: &Permissions, (_, response): &(u64, LeaseTimeToLiveResponse)| {
            response.keys.iter().all(|key| user.allow(Access::Read, &Scope::key(key)))
        };
        let (revision, mut response) =
            self.node.read_inline(Consistency::Linearizable, read, permits).await?;
        response.header = self.header(revision).await?;
        Ok(response)
    }

    pub(crate) async fn list_leases(
        &self,
        _: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, Status> {
        // As in etcd, the user must be allowed to read the keys of all leases.
        let user = self.node.user();
        let count = self.read_own(Store::lease_count).await?;
        let _list = self.begin_list(count).await?;
        let read = |store: &Store| {
            let ids = store.lease_ids();
            let mut keys =
                ids.iter().filter_map(|id| store.lease(*id)).flat_map(|lease| &lease.keys);
            let checked = self.node.users().check(user, |permissions| {
                keys.all(|key| permissions.allow(Access::Read, &Scope::key(key)))
            });
            checked.map(|()| (store.revision(), ids))
        };
        let listed = self.node.read_inline(Consistency::Linearizable, read, |_, _| true).await?;
        let (revision, ids) = listed.map_err(Status::permission_denied)?;
        let leases = ids.into_iter().map(|id| LeaseStatus { id: id.cast_signed() }).collect();
        Ok(LeaseLeasesResponse { header: self.header(revision).await?, leases })
    }
}
