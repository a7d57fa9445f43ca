//! The health of this member. gRPC's service Health, etcd's `/health` and `/readyz` share one definition:
//! [`Etcd::readiness`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use raftwright::Leadership;
use raftwright::frontend::Frontend;
use raftwright_protocol::{MembershipState, NodeStatus, ProblemKind};
use tokio::time::{sleep, timeout};

use crate::messages::health_check_response::ServingStatus;
use crate::messages::{HealthCheckRequest, HealthCheckResponse};
use crate::services::Etcd;
use crate::services::cluster::is_learner;
use crate::services::maintenance::MaintenanceService;
use crate::status::{Code, Status, precondition};

/// Names that etcd gives the checks of `/readyz`. `/livez` has the first one.
pub const READY_CHECKS: [&str; 4] =
    ["serializable_read", "data_corruption", "non_learner", "linearizable_read"];

/// Maximum time to wait for the next leader.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which the status is read, besides after each change of the leader.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which the calls at a member without a vote rely on one status.
const LEARNER_INTERVAL: Duration = Duration::from_millis(5);

/// Whether this server wants the connections of etcd clients. One that merely cannot serve keeps them, so that
/// repairs are possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It accepts and keeps connections.
    Open,
    /// It was removed from its cluster. gRPC clients leave a server only when its connection ends.
    Removed,
    /// The process is about to end.
    Stopping,
}

/// Tells a load balancer if this member can serve.
pub(crate) struct HealthService<'a> {
    pub(crate) etcd: &'a Etcd,
}

impl HealthService<'_> {
    pub(super) async fn check(
        &self,
        request: &HealthCheckRequest,
    ) -> Result<HealthCheckResponse, Status> {
        if !request.service.is_empty() {
            return Err(Status::with_text(Code::NotFound, "unknown service".into()));
        }
        let ready = async { self.etcd.readiness(&self.etcd.own_status().await?).await };
        let status = ready.await.map_or(ServingStatus::NotServing, |()| ServingStatus::Serving);
        Ok(HealthCheckResponse { status: status.into() })
    }

    /// Returns the next response of `Health/Watch`: the first that differs from the last one.
    pub(crate) async fn next_change(
        &self,
        request: &HealthCheckRequest,
        last: Option<HealthCheckResponse>,
    ) -> HealthCheckResponse {
        let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
        loop {
            let response = self.check(request).await.unwrap_or(unknown);
            if Some(response) != last {
                return response;
            }
            sleep(STATUS_INTERVAL).await;
        }
    }
}

impl Etcd {
    /// Keeps the term, the phase and `is_serving` up to date.
    pub(super) async fn follow_health(self: Arc<Self>) {
        let mut changes = self.own.leadership();
        let mut has_leader = false;
        let mut has_obstacle = false;
        loop {
            let poll = async {
                // A server without a leader may just have been removed.
                sleep(STATUS_INTERVAL / if has_leader { 1 } else { 4 }).await;
                self.own_status().await
            };
            tokio::select! {
                change = changes.next() => {
                    let Some(leadership) = change else { return };
                    if let Leadership::Leader { term } | Leadership::Follower { term, .. } = leadership {
                        self.term.store(term.0, Ordering::Relaxed);
                        self.set_removed(false);
                    }
                    has_leader = leadership != Leadership::Unknown;
                    // A new server's obstacle ends with its first leader. The next poll detects any that
                    // remains.
                    has_obstacle = false;
                }
                status = poll => if let Ok(status) = status {
                    has_obstacle = status.obstacle().is_some();
                    self.note_membership(&status);
                    self.set_removed(matches!(status.membership_state, MembershipState::Removed { .. }));
                }
            }

            let is_serving = has_leader && !has_obstacle;
            self.is_serving
                .send_if_modified(|old| std::mem::replace(old, is_serving) != is_serving);
        }
    }

    /// Refuses a call if this member is a learner. etcd's Go client then tries another endpoint.
    pub(crate) async fn check_not_learner(&self) -> Result<(), Status> {
        if self.has_vote.load(Ordering::Relaxed) {
            return Ok(());
        }
        if Box::pin(self.fetch_is_learner()).await? {
            return Err(precondition("rpc not supported for learner"));
        }
        Ok(())
    }

    /// Returns `true` if this member is a learner. Reading the status is costly and not throttled, so the result
    /// is cached for [`LEARNER_INTERVAL`].
    async fn fetch_is_learner(&self) -> Result<bool, Status> {
        let mut last = self.learner_cache.lock().await;
        if let Some((_, was)) = last.filter(|(at, _)| at.elapsed() < LEARNER_INTERVAL) {
            return Ok(was);
        }
        let status = self.own.status().await?;
        self.note_membership(&status);
        let is_learner = is_learner(&status);
        *last = Some((Instant::now(), is_learner));
        Ok(is_learner)
    }

    /// Remembers this member's id and if it has a vote, so that calls need not ask for its status.
    pub(super) fn note_membership(&self, status: &NodeStatus) {
        let has_vote = status.members.iter().any(|member| member.id == status.id && member.voter);
        self.has_vote.store(has_vote, Ordering::Relaxed);
        self.member_id.fetch_max(status.id.map_or(0, |id| id.0), Ordering::Relaxed);
    }

    fn set_removed(&self, is_removed: bool) {
        let new = if is_removed { Phase::Removed } else { Phase::Open };
        self.phase
            .send_if_modified(|old| *old != Phase::Stopping && std::mem::replace(old, new) != new);
    }

    /// Returns whether this server wants the connections of etcd clients.
    #[must_use]
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Completes as soon as `is_reached` holds for the phase.
    pub fn wait_for_phase(
        &self,
        is_reached: fn(Phase) -> bool,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut phase = self.phase.subscribe();
        // Without the service, nothing can be served.
        async move { drop(phase.wait_for(|phase| is_reached(*phase)).await) }
    }

    /// Hands leadership over, if this member leads. Waits for that for up to a second.
    pub async fn hand_over(&self) {
        let has_successor = self.own_status().await.is_ok_and(|status| {
            let voters = status.members.iter().filter(|member| member.voter);
            status.leader.is_some_and(|(id, _)| Some(id) == status.id) && voters.count() > 1
        });
        if has_successor {
            let mut changes = self.own.leadership();
            self.own.hand_over();
            let is_unsettled = |now| !matches!(now, Leadership::Follower { .. });
            let follows = async { while changes.next().await.is_some_and(is_unsettled) {} };
            // The node tries again when it stops.
            let _handed_over = timeout(TIMEOUT, follows).await;
        }
    }

    /// Begins [`Phase::Stopping`], which ends all streams. Connections then send their clients away.
    pub fn close(&self) {
        self.phase.send_replace(Phase::Stopping);
    }

    /// Returns `true` if this member knows a leader, and nothing else keeps it from serving.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        *self.is_serving.borrow()
    }

    /// Tries a linearizable read. Returns `true` if it fails, and this member has no leader. One that has a leader is
    /// only slow, or behind.
    pub(crate) async fn lacks_quorum(&self) -> bool {
        !self.has_latest_users().await && !self.is_serving()
    }

    /// Returns the status of this server. It does not wait behind the calls of clients.
    ///
    /// # Errors
    /// The event loop does not answer within a second. The text is for people.
    pub async fn own_status(&self) -> Result<NodeStatus, String> {
        self.own.checked_status().await
    }

    /// Checks that a server with this status can serve etcd's clients: it is no learner, is not stopping, and its
    /// [node is ready](raftwright::Node::readiness).
    ///
    /// # Errors
    /// The reason, for people.
    pub async fn readiness(&self, status: &NodeStatus) -> Result<(), String> {
        for name in READY_CHECKS {
            self.check(name, status).await?;
        }
        Ok(())
    }

    /// Runs one of [`READY_CHECKS`] for a server with this status.
    ///
    /// # Errors
    /// The reason, for people.
    pub async fn check(&self, name: &str, status: &NodeStatus) -> Result<(), String> {
        match (name, status.stats.problem(ProblemKind::Diverged)) {
            ("data_corruption", Some(problem)) => Err(problem.to_string()),
            ("non_learner", _) if is_learner(status) => {
                Err("this server is a learner, which serves few calls until it is promoted".into())
            }
            ("linearizable_read", _) => self.check_reads().await,
            // A server that tells its status is live. A restored one must not be restarted for want of a read.
            _ => Ok(()),
        }
    }

    /// Checks all that readiness needs, except that a learner passes.
    async fn check_reads(&self) -> Result<(), String> {
        if self.phase() == Phase::Stopping {
            return Err("this server is stopping".into());
        }
        self.own.readiness().await?;
        self.check_not_standby()
            .await
            .map_err(|_| "this cluster is a standby of another one".into())
    }

    /// Answers etcd's `/health` with this query. As in etcd, an alarm counts, too, unless the query has
    /// `exclude=NOSPACE` or `exclude=CORRUPT`. With `serializable=true`, this member needs no leader.
    ///
    /// # Errors
    /// The reason, in the words of etcd.
    pub async fn health(&self, query: &str) -> Result<(), String> {
        let has = |wanted: &str| query.split('&').any(|parameter| parameter == wanted);
        let unreadable = |why: &str| format!("RANGE ERROR:{why}");
        let status = self.own_status().await.map_err(|why| unreadable(&why))?;

        let asks_leader = !has("exclude=NOSPACE");
        let maintenance = MaintenanceService { etcd: self };
        let alarms =
            maintenance.known_alarms(asks_leader).await.map_err(|it| unreadable(&it.text))?;
        let mut kinds = alarms.iter().map(|(kind, _)| kind.as_str_name());
        if let Some(kind) = kinds.find(|kind| !has(&format!("exclude={kind}"))) {
            return Err(format!("ALARM {kind}"));
        }

        match status.leader {
            // A restored member answers no read before the first leader, and must not be restarted for that.
            _ if has("serializable=true") => Ok(()),
            None => Err("RAFT NO LEADER".into()),
            Some(_) => self.check_reads().await.map_err(|why| unreadable(&why)),
        }
    }
}
