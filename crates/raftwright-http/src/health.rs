//! Liveness and readiness of the server.

use std::sync::Arc;
use std::time::Duration;

use raftwright::Admin;
use raftwright::client::{Client, ClientOptions};
use raftwright_protocol::{Address, MembershipState, NodeStatus, ProblemKind, ServerRole};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::source::{answer_within, create_client};

/// Maximum time for a health check. It is short, because health checks are repeated anyway.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which the applied index is checked.
const LOOK: Duration = Duration::from_millis(20);

/// Readiness check of the server, with a client for the current leader.
#[derive(Debug)]
pub(crate) struct Readiness {
    client_options: fn() -> ClientOptions,
    leader: Mutex<Option<(String, Arc<Client>)>>,
}

impl Readiness {
    pub(crate) fn new(client_options: fn() -> ClientOptions) -> Self {
        Self { client_options, leader: Mutex::default() }
    }

    /// Checks that this server has applied everything which the current leader had committed at the
    /// time of the request. A server that was away is therefore not ready before it has caught up.
    /// Both results end with the problems of this server, one a line.
    pub(crate) async fn check(&self, node: &Admin) -> Result<String, String> {
        let status = own_status(node).await?;
        let problems: String =
            status.stats.problems.iter().map(|text| format!("\nproblem: {text}")).collect();
        let ready = self.wait_until_caught_up(node, status).await;
        ready.map(|fact| fact + &problems).map_err(|why| why + &problems)
    }

    async fn wait_until_caught_up(
        &self,
        node: &Admin,
        status: NodeStatus,
    ) -> Result<String, String> {
        let until = Instant::now() + TIMEOUT;
        if let Some(problem) = status.stats.problem(ProblemKind::DiskHangs) {
            return Err(problem.to_string());
        }
        let leader = match (status.membership_state, &status.leader) {
            (MembershipState::New, _) => return Err("this server belongs to no cluster yet".into()),
            (MembershipState::Removed { at }, _) => {
                return Err(format!("this server was removed from its cluster at index {at}"));
            }
            (MembershipState::Member, None) => return Err("this server knows no leader".into()),
            (MembershipState::Member, Some((id, _))) if Some(*id) == status.id => None,
            (MembershipState::Member, Some((_, address))) => Some(address.clone()),
        };
        let commit = match leader {
            None => status.commit_index,
            Some(address) => self.request_leader_status(&address).await?.commit_index,
        };
        let mut applied = status.applied_index;
        while applied < commit {
            if Instant::now() >= until {
                return Err(format!(
                    "the leader has committed index {commit}, and index {applied} is applied here"
                ));
            }
            tokio::time::sleep(LOOK).await;
            applied = own_status(node).await?.applied_index;
        }
        Ok(format!("index {commit}, which the leader had committed, is applied here"))
    }

    async fn request_leader_status(&self, address: &str) -> Result<NodeStatus, String> {
        let client = self.client_for_leader(address).await?;
        let failed = |error| format!("the leader, {address}, does not answer: {error}");
        let status = client.status().await.map_err(failed)?;
        if status.role == ServerRole::Leader {
            return Ok(status);
        }
        Err(format!("{address}, which should lead, does not"))
    }

    /// Returns a client for the leader at this address. The client is kept until the leader
    /// changes.
    async fn client_for_leader(&self, address: &str) -> Result<Arc<Client>, String> {
        let mut leader = self.leader.lock().await;
        if let Some((known, client)) = &*leader
            && known == address
        {
            return Ok(Arc::clone(client));
        }
        let endpoint: Address = address.parse().map_err(|error| format!("{error}"))?;
        let client = create_client(self.client_options, vec![endpoint], TIMEOUT);
        let client = Arc::new(client.map_err(|error| error.to_string())?);
        *leader = Some((address.to_owned(), Arc::clone(&client)));
        Ok(client)
    }
}

/// Requests the status of the server that this process runs.
pub(crate) async fn own_status(node: &Admin) -> Result<NodeStatus, String> {
    answer_within(TIMEOUT, || node.status())
        .await
        .map_err(|error| format!("this server does not answer: {error}"))
}
