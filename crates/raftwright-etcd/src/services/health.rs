//! The service Health of gRPC, and etcd's `/health`.

use raftwright_protocol::UserId;

use crate::messages::health_check_response::ServingStatus;
use crate::messages::{HealthCheckRequest, HealthCheckResponse};
use crate::services::Etcd;
use crate::status::{Code, Status};

/// The only call that JSON does not have.
pub(crate) const HEALTH_CHECK: &str = "Health/Check";

/// Options of `/health`, as in etcd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthQuery {
    /// `exclude=NOSPACE`: the alarm does not count.
    excludes_alarm: bool,
    /// `serializable=true`: this member needs no leader.
    is_serializable: bool,
}

impl HealthQuery {
    /// Reads the query of a URL. Unknown parameters are ignored.
    pub(crate) fn parse(query: &str) -> Self {
        let has = |wanted| query.split('&').any(|parameter| parameter == wanted);
        Self { excludes_alarm: has("exclude=NOSPACE"), is_serializable: has("serializable=true") }
    }
}

impl Etcd {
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

    /// Checks the health of this member. The error is the reason, in the words of etcd.
    pub(crate) async fn health(&self, query: HealthQuery) -> Result<(), String> {
        let unreadable = |status: Status| format!("RANGE ERROR:{}", status.text);
        if !query.excludes_alarm && !self.known_alarms().await.map_err(unreadable)?.is_empty() {
            return Err("ALARM NOSPACE".into());
        }
        let status = self.node.as_user(UserId::ROOT).status().await;
        match status.map_err(|error| unreadable(error.into()))?.leader {
            // A restored member answers no read before the first leader, and must not be restarted for that.
            _ if query.is_serializable => Ok(()),
            None => Err("RAFT NO LEADER".into()),
            Some(_) => self.node.ready().await.map_err(|error| unreadable(error.into())),
        }
    }
}
