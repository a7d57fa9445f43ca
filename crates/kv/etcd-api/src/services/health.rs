//! Health checks for this member, and the phases of its life.
//!
//! The gRPC Health service and etcd's `/health` and `/readyz` endpoints all use the same definition
//! of readiness, [`Etcd::readiness`].

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use raftwright::Leadership;
use raftwright_handlers::status::{Code, Status, precondition};
use raftwright_protocol::{MembershipState, NodeStatus, ProblemKind};
use tokio::time::{sleep, timeout};

use crate::messages::health_check_response::ServingStatus;
use crate::messages::{HealthCheckRequest, HealthCheckResponse};
use crate::services::cluster::is_learner;
use crate::services::{Etcd, maintenance};

/// The names of the `/readyz` checks, as in etcd. `/livez` runs only the first check.
pub const READY_CHECKS: [&str; 4] =
    ["serializable_read", "data_corruption", "non_learner", "linearizable_read"];

/// The name of the additional check that `/readyz?rollout` runs.
pub const ROLLOUT_CHECK: &str = "rollout";

/// How long [`Etcd::hand_over`] waits for the new leader.
const TIMEOUT: Duration = Duration::from_secs(1);

/// How often the node's status is polled. Leader changes are noticed immediately, without polling.
pub(super) const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// How long a non-voting member caches the result of checking whether it is a learner.
const LEARNER_INTERVAL: Duration = Duration::from_millis(5);

/// Whether this server wants connections from etcd clients.
///
/// A server that is merely unable to serve, for example because it has no leader, stays `Open` so
/// that an operator can connect and repair it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The server accepts new connections and keeps existing ones.
    Open,
    /// The server was removed from its cluster. It closes its connections, because gRPC clients
    /// switch to another server only when their connection closes.
    Removed,
    /// The member serves nothing until it is restarted, for example because its cluster was replaced.
    /// The server closes its connections and streams, but accepts new connections in order to tell an
    /// operator why it refuses all calls.
    Dismissed(ProblemKind),
    /// The process is shutting down.
    Stopping,
}

/// Handles gRPC's standard health check, which tells a load balancer whether this member can serve.
pub(super) async fn check(
    etcd: &Etcd,
    request: &HealthCheckRequest,
) -> Result<HealthCheckResponse, Status> {
    if !request.service.is_empty() {
        return Err(Status::with_text(Code::NotFound, "unknown service".into()));
    }
    let ready = async { etcd.readiness(&etcd.own_status().await?).await };
    let status = match ready.await {
        Ok(()) => ServingStatus::Serving,
        Err(_) => ServingStatus::NotServing,
    };
    Ok(HealthCheckResponse { status: status.into() })
}

/// Waits until the health status differs from `last`, and returns it as the next `Health/Watch`
/// response.
pub(crate) async fn next_change(
    etcd: &Etcd,
    request: &HealthCheckRequest,
    last: Option<HealthCheckResponse>,
) -> HealthCheckResponse {
    let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
    loop {
        // The check fails for an unknown service, which a watch reports as a status.
        let response = check(etcd, request).await.unwrap_or(unknown);
        if Some(response) != last {
            return response;
        }
        sleep(STATUS_INTERVAL).await;
    }
}

impl Etcd {
    /// Rejects a call if this member is a learner. etcd's Go client then tries another endpoint.
    pub(crate) async fn check_not_learner(&self) -> Result<(), Status> {
        if self.has_vote.load(Ordering::Relaxed) {
            return Ok(());
        }
        if Box::pin(self.fetch_is_learner()).await? {
            return Err(precondition("rpc not supported for learner"));
        }
        Ok(())
    }

    /// Returns `true` if this member is a learner. Reading the status is expensive and is not
    /// throttled, so the result is cached for [`LEARNER_INTERVAL`].
    async fn fetch_is_learner(&self) -> Result<bool, Status> {
        let mut last = self.learner_cache.lock().await;
        if let Some((checked_at, was_learner)) = *last
            && checked_at.elapsed() < LEARNER_INTERVAL
        {
            return Ok(was_learner);
        }
        let status = self.own.status().await?;
        self.note_membership(&status);
        let is_learner = is_learner(&status);
        *last = Some((Instant::now(), is_learner));
        Ok(is_learner)
    }

    /// Caches this member's ID and whether it is a voter, so that calls do not have to fetch the
    /// status.
    pub(super) fn note_membership(&self, status: &NodeStatus) {
        let has_vote = status.members.iter().any(|member| member.id == status.id && member.voter);
        self.has_vote.store(has_vote, Ordering::Relaxed);
        self.member_id.fetch_max(status.id.map_or(0, |id| id.0), Ordering::Relaxed);
    }

    /// Enters the phase that `status` calls for.
    pub(super) fn follow_phase(&self, status: &NodeStatus) {
        if let Some(dismissal) = &status.dismissal {
            // The users are as obsolete as the data, so they must not authorize another call.
            self.handlers.is_current.store(false, Ordering::Relaxed);
            self.set_phase(Phase::Dismissed(dismissal.kind));
        } else if let MembershipState::Removed { .. } = status.membership_state {
            self.set_phase(Phase::Removed);
        } else {
            self.set_phase(Phase::Open);
        }
    }

    /// Enters a phase, unless the server is already stopping.
    pub(super) fn set_phase(&self, new: Phase) {
        self.phase
            .send_if_modified(|old| *old != Phase::Stopping && std::mem::replace(old, new) != new);
    }

    /// Returns the current phase, which says whether this server wants connections from etcd
    /// clients.
    #[must_use]
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Returns a future that completes as soon as the phase satisfies `is_reached`.
    pub fn wait_for_phase(
        &self,
        is_reached: fn(Phase) -> bool,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut phase = self.phase.subscribe();
        // The wait also finishes if the service has been dropped, because nothing can be served
        // after that.
        async move {
            let _reached = phase.wait_for(|phase| is_reached(*phase)).await;
        }
    }

    /// Transfers leadership to another voter if this member is the leader. Waits up to 1 s for the
    /// transfer to finish.
    pub async fn hand_over(&self) {
        let has_successor = self.own_status().await.is_ok_and(|status| {
            let voters = status.members.iter().filter(|member| member.voter);
            status.leader.is_some_and(|(id, _)| Some(id) == status.id) && voters.count() > 1
        });
        if has_successor {
            let mut changes = self.own.leadership();
            self.own.hand_over();
            let became_follower = async {
                while let Some(leadership) = changes.next().await {
                    if matches!(leadership, Leadership::Follower { .. }) {
                        break;
                    }
                }
            };
            // A timeout is harmless, because the node retries the transfer when it stops.
            let _handed_over = timeout(TIMEOUT, became_follower).await;
        }
    }

    /// Enters [`Phase::Stopping`]. This closes all streams, and connections tell their clients to
    /// disconnect.
    pub fn close(&self) {
        self.phase.send_replace(Phase::Stopping);
    }

    /// Returns `true` if this member has a leader and nothing else prevents it from serving.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        *self.is_serving.borrow()
    }

    /// Returns `true` if a linearizable read fails and this member has no leader. If the read fails
    /// although there is a leader, the member is merely slow or lagging.
    pub(crate) async fn lacks_quorum(&self) -> bool {
        !self.has_latest_users().await && !self.is_serving()
    }

    /// Returns this server's status. The request does not queue behind client calls.
    ///
    /// # Errors
    /// Returns a human-readable reason if the event loop does not respond within 1 s.
    pub async fn own_status(&self) -> Result<NodeStatus, String> {
        self.own.checked_status().await.map_err(|why| why.to_string())
    }

    /// Checks that this server can serve etcd clients, given its `status`. The server must not be a
    /// learner or be stopping, and its [node must be ready](raftwright::Node::readiness).
    ///
    /// # Errors
    /// Returns a human-readable reason if the server is not ready.
    pub async fn readiness(&self, status: &NodeStatus) -> Result<(), String> {
        for name in READY_CHECKS {
            self.check(name, status).await?;
        }
        Ok(())
    }

    /// Runs one of the [`READY_CHECKS`], given this server's `status`.
    ///
    /// # Errors
    /// Returns a human-readable reason if the check fails.
    pub async fn check(&self, name: &str, status: &NodeStatus) -> Result<(), String> {
        use ProblemKind::{Corrupt, Diverged, FilesLost, StateDiffers};
        let stopped = [Diverged, Corrupt, FilesLost, StateDiffers];
        match (name, stopped.into_iter().find_map(|kind| status.stats.problem(kind))) {
            ("data_corruption", Some(problem)) => Err(problem.to_string()),
            ("non_learner", _) if is_learner(status) => {
                Err("this server is a learner and rejects most calls until it is promoted".into())
            }
            ("linearizable_read", _) => self.check_reads().await,
            (ROLLOUT_CHECK, _) => self.check_rollout(status).await,
            // `serializable_read` is the liveness check, and passes for any server that reports its
            // status. It does not really read, because a member that was restored from a backup
            // serves no reads until it has a leader, and must not be restarted for that.
            _ => Ok(()),
        }
    }

    /// Checks that the next member may be restarted after this one: this voter is up, and is
    /// connected to every voter that the leader reaches. Being able to serve is not enough, because
    /// two followers that have each other's old IP address cannot replace a leader.
    ///
    /// Once the check has passed, it keeps passing, so that the restart of another member does not
    /// take this one out of its load balancer.
    async fn check_rollout(&self, status: &NodeStatus) -> Result<(), String> {
        if self.has_passed_rollout.load(Ordering::Relaxed) {
            return Ok(());
        }
        let view = self.own.with_timeout(TIMEOUT).members().await.map_err(|error| error.what)?;
        let (own, others): (Vec<_>, Vec<_>) =
            view.members.iter().filter(|row| row.voter).partition(|row| Some(row.id) == status.id);
        if view.joint || !own.iter().any(|row| row.up) {
            return Err("the leader does not count on this server as a voter that is up".into());
        }
        for voter in others.iter().filter(|row| row.connected) {
            let contact = status.signals.contacts.iter().find(|contact| contact.id == voter.id);
            if !contact.is_some_and(|it| it.connected && it.is_inbound_connected) {
                return Err(format!("this server is not connected to {} yet", voter.address));
            }
        }
        self.has_passed_rollout.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that this server can serve linearizable reads. Unlike [`Self::readiness`], this check
    /// passes on a learner.
    async fn check_reads(&self) -> Result<(), String> {
        if self.phase() == Phase::Stopping {
            return Err("this server is stopping".into());
        }
        self.own.readiness().await.map_err(|why| why.to_string())
    }

    /// Runs etcd's `/health` check. `query` is the query string of the URL.
    ///
    /// As in etcd, an active alarm fails the check unless the query contains `exclude=NOSPACE` or
    /// `exclude=CORRUPT`. With `serializable=true`, the check passes even without a leader.
    ///
    /// # Errors
    /// Returns the reason in etcd's format, such as `ALARM NOSPACE` or `RAFT NO LEADER`.
    pub async fn health(&self, query: &str) -> Result<(), String> {
        let result = self.check_health(query).await;
        self.own_source.thread.counters.count_health_check(result.is_ok());
        result
    }

    async fn check_health(&self, query: &str) -> Result<(), String> {
        let has = |wanted: &str| query.split('&').any(|parameter| parameter == wanted);
        let unreadable = |why: &str| format!("RANGE ERROR:{why}");
        let status = self.own_status().await.map_err(|why| unreadable(&why))?;

        // A dismissed member has no state, so do not wait for its alarms.
        let asks_leader = !has("exclude=NOSPACE") && status.dismissal.is_none();
        let mut alarms = maintenance::known_alarms(self, asks_leader)
            .await
            .map_err(|it| unreadable(&it.text))?;
        alarms.extend(maintenance::dispute_alarm(&status));
        let mut kinds = alarms.iter().map(|(kind, _)| kind.as_str_name());
        if let Some(kind) = kinds.find(|kind| !has(&format!("exclude={kind}"))) {
            return Err(format!("ALARM {kind}"));
        }

        match (&status.leader, status.stats.problem(ProblemKind::CommitsStalled)) {
            // Skip the read. A member that was restored from a backup serves no reads until it has
            // a leader, and a liveness probe must not restart it for that.
            _ if has("serializable=true") => Ok(()),
            (None, _) => Err("RAFT NO LEADER".into()),
            (_, Some(problem)) => Err(format!("RAFT NO COMMITS:{}", problem.details)),
            _ => self.check_reads().await.map_err(|why| unreadable(&why)),
        }
    }
}
