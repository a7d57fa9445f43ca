//! Members of the cluster, and the status of this one.

use std::sync::PoisonError;
use std::time::Duration;

use raftwright_protocol::{Consistency, KnownMember, NodeStatus};
use raftwright_store::Store;
use tokio::time::timeout;

use crate::messages::health_check_response::ServingStatus;
use crate::messages::{
    DowngradeInfo, HealthCheckRequest, HealthCheckResponse, Member, MemberListRequest,
    MemberListResponse, StatusRequest, StatusResponse,
};
use crate::service::Etcd;
use crate::status::{Code, Status};

/// Version of etcd that clients are told. Some of them need the features of at least this one.
pub(crate) const ETCD_VERSION: &str = "3.6.0";

/// Time for another member to tell its HTTP address.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// Name and client URL of a member. Each member knows only its own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Description {
    name: String,
    client_url: Option<String>,
}

impl Etcd {
    async fn revision(&self) -> Result<u64, Status> {
        Ok(self.node.read(Consistency::Local, Store::revision).await?)
    }

    /// Returns the status of the server at an address, if it answers.
    pub(crate) async fn status_at(&self, address: &str) -> Option<NodeStatus> {
        let client = (self.connect)(address.parse().ok()?).ok()?;
        timeout(MEMBER_TIMEOUT, client.status()).await.ok()?.ok()
    }

    /// Asks a member for its name and client URL. If it does not answer, its last answer counts.
    async fn describe(&self, own: &NodeStatus, member: &KnownMember) -> Member {
        let status = match own.address == member.address {
            true => Some(own.clone()),
            false => self.status_at(&member.address).await,
        };
        let id = member.id.map_or(0, |id| id.0);
        let mut known = self.descriptions.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(status) = status {
            let client_url = Some(status.stats.client_url).filter(|url| !url.is_empty());
            known.insert(id, Description { name: status.stats.name, client_url });
        }
        let Description { name, client_url } = known.get(&id).cloned().unwrap_or_default();
        Member {
            id,
            // Clients take a member without a name for one that has never started.
            name: if name.is_empty() { member.address.clone() } else { name },
            peer_ur_ls: vec![peer_url(&member.address)],
            client_ur_ls: client_url.into_iter().collect(),
            is_learner: !member.voter,
        }
    }

    pub(crate) async fn list_members(
        &self,
        request: MemberListRequest,
    ) -> Result<MemberListResponse, Status> {
        if request.linearizable {
            self.node.ready().await?;
        }
        Ok(MemberListResponse { header: self.header(0).await?, members: self.members().await? })
    }

    /// Returns the members that this one knows, and the invited servers.
    pub(crate) async fn members(&self) -> Result<Vec<Member>, Status> {
        // Each question needs a thread.
        let _turn = self.member_questions.acquire().await.map_err(|_| Status::timed_out())?;
        // An invitation ends after its server is a member. In this order, the server is in one of the two.
        let users = self.node.users();
        let own = self.node.status().await?;
        let asked = own.members.iter().map(|member| self.describe(&own, member));
        let mut members = futures_util::future::join_all(asked).await;
        for (address, is_learner) in &users.whole_view().invitations {
            let invited = invited_member(address, *is_learner);
            match members.iter_mut().find(|member| member.peer_ur_ls == invited.peer_ur_ls) {
                Some(member) => member.is_learner |= is_learner,
                None => members.push(invited),
            }
        }
        Ok(members)
    }

    pub(crate) async fn status(&self, _: StatusRequest) -> Result<StatusResponse, Status> {
        let status = self.node.status().await?;
        let map = status.stats.usage.iter().find(|usage| usage.what == "map");
        let (bytes, quota) = map.map_or((0, 0), |map| (map.bytes, map.bytes_max));
        let is_voter = |id| status.members.iter().any(|member| member.id == id && member.voter);
        let no_leader = status.leader.is_none().then(|| "etcdserver: no leader".to_owned());
        let alarms = self.known_alarms().await?;
        let alarms = alarms.iter().map(|member| format!("memberID:{member} alarm:NOSPACE"));
        Ok(StatusResponse {
            header: self.header(self.revision().await?).await?,
            version: ETCD_VERSION.into(),
            db_size: bytes.cast_signed(),
            db_size_in_use: bytes.cast_signed(),
            leader: status.leader.as_ref().map_or(0, |(id, _)| id.0),
            raft_index: status.commit_index.0,
            raft_term: status.term.0,
            raft_applied_index: status.applied_index.0,
            errors: no_leader.into_iter().chain(alarms).collect(),
            is_learner: !is_voter(status.id),
            storage_version: ETCD_VERSION.into(),
            db_size_quota: quota.cast_signed(),
            downgrade_info: Some(DowngradeInfo {}),
        })
    }

    /// Tells a load balancer if this member can answer, which needs a leader.
    pub(crate) fn check_health(
        &self,
        request: &HealthCheckRequest,
    ) -> Result<HealthCheckResponse, Status> {
        if !request.service.is_empty() {
            return Err(Status::with_text(Code::NotFound, "unknown service".into()));
        }
        let has_leader = *self.has_leader.borrow();
        let status = if has_leader { ServingStatus::Serving } else { ServingStatus::NotServing };
        Ok(HealthCheckResponse { status: status.into() })
    }
}

/// Returns the id that an invited server has until it is a member. The ids of members are much lower.
pub(crate) fn invitation_id(address: &str) -> u64 {
    (1 << 62) | u64::from(crc32c::crc32c(address.as_bytes()))
}

/// Returns an invited server as a member. As in etcd, it has no name and no client URL before it starts.
fn invited_member(address: &str, is_learner: bool) -> Member {
    let (id, peer_ur_ls) = (invitation_id(address), vec![peer_url(address)]);
    Member { id, peer_ur_ls, is_learner, ..Member::default() }
}

/// Returns the URL for the address of a member. A URL needs a host.
pub(crate) fn peer_url(address: &str) -> String {
    let host = if address.starts_with(':') { "127.0.0.1" } else { "" };
    format!("http://{host}{address}")
}
