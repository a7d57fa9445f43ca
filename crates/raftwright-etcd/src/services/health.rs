//! The health of this member. gRPC's service Health, etcd's `/health` and `/readyz` share one definition:
//! [`Etcd::readiness`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftwright::{ClientError, Leadership, Outcome};
use raftwright_protocol::{MembershipState, NodeStatus, ProblemKind};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::messages::health_check_response::ServingStatus;
use crate::messages::{HealthCheckRequest, HealthCheckResponse};
use crate::services::Etcd;
use crate::services::cluster::is_learner;
use crate::status::{Code, Status};

/// The only call that JSON does not have.
pub(crate) const HEALTH_CHECK: &str = "Health/Check";

/// Maximum time for a step of a health check. It is short, because health checks are repeated anyway.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Interval at which the status is read, besides after each change of the leader.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of requests of [`answer_within`] that have no answer yet.
const UNANSWERED_MAX: usize = 64;

/// Whether this server wants the connections of etcd clients. One that merely cannot serve keeps them, so that
/// repairs are possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It does.
    Open,
    /// It was removed from its cluster. gRPC clients leave a server only when its connection ends.
    Removed,
    /// The process is about to end.
    Stopping,
}

/// Sends a request with `ask`, and waits for its answer at most for this time.
///
/// The timeouts of a node are kept by its event loop, so they do not help if that hangs. A request counts
/// as unanswered also after its caller has gone, so that health checks cannot pile up in such a node.
///
/// # Errors
///
/// The request has failed, or the time is over.
pub async fn answer_within<T: Send + 'static, F>(
    limit: Duration,
    ask: impl FnOnce() -> F,
) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>> + Send + 'static,
{
    static UNANSWERED: Semaphore = Semaphore::const_new(UNANSWERED_MAX);
    answer_with_permit(&UNANSWERED, limit, ask).await
}

async fn answer_with_permit<T: Send + 'static, F>(
    permits: &'static Semaphore,
    limit: Duration,
    ask: impl FnOnce() -> F,
) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>> + Send + 'static,
{
    let answer = async {
        let permit = permits.acquire().await;
        let answer = ask();
        let keep_permit_until_answered = async move {
            let _permit = permit;
            answer.await
        };
        tokio::spawn(keep_permit_until_answered).await
    };
    if let Ok(Ok(answer)) = timeout(limit, answer).await {
        return answer;
    }
    let what = format!("no answer within {} ms", limit.as_millis());
    Err(ClientError { outcome: Outcome::NotApplied, reason: None, what, request: None })
}

/// Returns the reason why a server cannot serve, whoever leads.
fn own_obstacle(status: &NodeStatus) -> Option<String> {
    match status.membership_state {
        MembershipState::New => Some("this server belongs to no cluster yet".into()),
        MembershipState::Removed { at } => {
            Some(format!("this server was removed from its cluster at index {at}"))
        }
        MembershipState::Member => {
            let kinds = [ProblemKind::Diverged, ProblemKind::DiskHangs];
            kinds.into_iter().find_map(|kind| status.stats.problem(kind)).map(ToString::to_string)
        }
    }
}

impl Etcd {
    /// Keeps the term, the phase and `is_serving` up to date.
    pub(super) async fn follow_health(self: Arc<Self>) {
        let mut changes = self.own.leadership();
        let (mut has_leader, mut has_obstacle) = (false, false);
        loop {
            let look = async {
                // A server without a leader may just have been removed.
                sleep(STATUS_INTERVAL / if has_leader { 1 } else { 4 }).await;
                self.own_status().await
            };
            tokio::select! {
                change = changes.next() => {
                    let Some(leadership) = change else { return };
                    if let Leadership::Leader { term } | Leadership::Follower { term, .. } = leadership {
                        self.term.store(term, Ordering::Relaxed);
                        self.set_removed(false);
                    }
                    // The next look finds an obstacle again. That of a new server is gone.
                    (has_leader, has_obstacle) = (leadership != Leadership::Unknown, false);
                }
                status = look => if let Ok(status) = status {
                    has_obstacle = own_obstacle(&status).is_some();
                    let has_vote = status.members.iter().any(|it| it.id == status.id && it.voter);
                    self.has_vote.store(has_vote, Ordering::Relaxed);
                    self.set_removed(matches!(status.membership_state, MembershipState::Removed { .. }));
                }
            }
            let is_serving = has_leader && !has_obstacle;
            self.is_serving
                .send_if_modified(|old| std::mem::replace(old, is_serving) != is_serving);
        }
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
    pub fn reach_phase(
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
            let follows = async {
                while changes
                    .next()
                    .await
                    .is_some_and(|now| !matches!(now, Leadership::Follower { .. }))
                {
                }
            };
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

    /// Returns the status of this server. It does not wait behind the calls of clients.
    ///
    /// # Errors
    /// The event loop does not answer within a second. The text is for people.
    pub async fn own_status(&self) -> Result<NodeStatus, String> {
        let status = answer_within(TIMEOUT, || self.own.with_timeout(TIMEOUT).status()).await;
        status.map_err(|error| format!("this server does not answer: {error}"))
    }

    /// Checks that a server with this status can serve: it is no learner, its disk works, and a linearizable read
    /// succeeds within a second. A server that was away is therefore not ready before it has caught up.
    ///
    /// # Errors
    /// The reason, for people.
    pub async fn readiness(&self, status: &NodeStatus) -> Result<(), String> {
        if is_learner(status) {
            return Err(
                "this server is a learner, which serves few calls until it is promoted".into()
            );
        }
        self.check_reads(status).await
    }

    /// The same, except that a learner passes.
    async fn check_reads(&self, status: &NodeStatus) -> Result<(), String> {
        // Reads that wait for a quorum must not take the places of questions for the status.
        static UNANSWERED: Semaphore = Semaphore::const_new(UNANSWERED_MAX);
        if self.phase() == Phase::Stopping {
            return Err("this server is stopping".into());
        }
        own_obstacle(status).map_or(Ok(()), Err)?;
        status.leader.as_ref().ok_or("this server knows no leader")?;
        let own = self.own.with_timeout(TIMEOUT);
        let read =
            answer_with_permit(&UNANSWERED, TIMEOUT, || async move { own.ready().await }).await;
        read.map_err(|error| format!("this server has not caught up with a leader: {}", error.what))
    }

    /// Tells a load balancer if this member can serve.
    pub(crate) async fn check_health(
        &self,
        request: &HealthCheckRequest,
    ) -> Result<HealthCheckResponse, Status> {
        if !request.service.is_empty() {
            return Err(Status::with_text(Code::NotFound, "unknown service".into()));
        }
        let ready = async { self.readiness(&self.own_status().await?).await };
        let status = ready.await.map_or(ServingStatus::NotServing, |()| ServingStatus::Serving);
        Ok(HealthCheckResponse { status: status.into() })
    }

    /// Answers etcd's `/health` with this query. As in etcd, an alarm counts, too, unless the query has
    /// `exclude=NOSPACE`. With `serializable=true`, this member needs no leader.
    ///
    /// # Errors
    /// The reason, in the words of etcd.
    pub async fn health(&self, query: &str) -> Result<(), String> {
        let has = |wanted| query.split('&').any(|parameter| parameter == wanted);
        let unreadable = |why: &str| format!("RANGE ERROR:{why}");
        let status = self.own_status().await.map_err(|why| unreadable(&why))?;
        if !has("exclude=NOSPACE") {
            let alarms = self.known_alarms().await.map_err(|status| unreadable(&status.text))?;
            alarms.is_empty().then_some(()).ok_or("ALARM NOSPACE")?;
        }
        match status.leader {
            // A restored member answers no read before the first leader, and must not be restarted for that.
            _ if has("serializable=true") => Ok(()),
            None => Err("RAFT NO LEADER".into()),
            Some(_) => self.check_reads(&status).await.map_err(|why| unreadable(&why)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_node_that_hangs_gets_a_bounded_number_of_requests() {
        static PERMITS: Semaphore = Semaphore::const_new(3);
        let mut sent = 0;
        for _ in 0..6 {
            let ask = || {
                sent += 1;
                pending::<Result<(), ClientError>>()
            };
            assert!(answer_with_permit(&PERMITS, Duration::from_millis(1), ask).await.is_err());
        }
        assert_eq!(sent, 3);
    }
}
