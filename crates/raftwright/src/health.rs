//! Health checks and metrics of a node, for the HTTP server of its program.
//!
//! The timeouts of a node are kept by its event loop, so they do not help if that hangs. These have their own.

use std::sync::Arc;
use std::time::Duration;

use raftwright_protocol::{Consistency, NodeStatus, Outcome};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::frontend::Frontend;
use crate::metrics::MetricsPage;
use crate::{ClientError, Node, Pending, StateMachine};

/// Maximum time for the event loop to answer. It is short, because health checks are repeated anyway.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time for a read. It waits for round trips and syncs, and a slow cluster must keep its clients.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of requests of one kind that have no answer yet.
const UNANSWERED_MAX: usize = 64;

/// What the health checks of a node need.
#[derive(Debug)]
pub(crate) struct Checks {
    /// Runs the timeouts of the checks. The event loop may hang, and the program may have no
    /// runtime.
    pub(crate) runtime: Handle,
    status_requests: BoundedRequests,
    /// Reads that wait for a quorum must not take the permits of questions for the status.
    read_requests: BoundedRequests,
}

impl Checks {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self {
            runtime,
            status_requests: BoundedRequests::default(),
            read_requests: BoundedRequests::default(),
        }
    }
}

impl<M: StateMachine> Node<M> {
    /// Checks that this node runs. If that fails for a while, restart the process.
    ///
    /// # Errors
    /// The node has ended, or does not answer within a second. The text is for people.
    pub async fn liveness(&self) -> Result<(), String> {
        self.checked_status().await.map(drop)
    }

    /// Checks that this node can serve: it is a member, its disk works, and a linearizable read succeeds within five
    /// seconds. A node that was away is therefore not ready before it has caught up.
    ///
    /// # Errors
    /// The reason, for people.
    pub async fn readiness(&self) -> Result<(), String> {
        let status = self.checked_status().await?;
        if let Some(obstacle) = status.obstacle() {
            return Err(obstacle);
        }
        status.leader.ok_or("this server knows no leader")?;

        let barrier = |node: &Self| node.read_barrier(Consistency::Linearizable);
        let read = self.check(&self.checks().read_requests, READ_TIMEOUT, barrier).await;
        read.map_err(|why| format!("this server has not caught up with a leader: {why}"))
    }

    /// Returns the metrics of this node in the text format of Prometheus, whose content type is
    /// [`CONTENT_TYPE`](crate::metrics::CONTENT_TYPE). It also probes the other members, for the next call.
    ///
    /// # Errors
    /// The same as for [`Node::liveness`].
    pub async fn metrics(&self) -> Result<String, String> {
        let status = self.checked_status().await?;
        self.probe_members();
        Ok(MetricsPage::default().with_node(&status, self.budget()).into())
    }

    /// Returns the status of this node. Unlike [`Admin::status`](crate::Admin::status), it does not wait behind
    /// clients, and ends even if the node hangs.
    ///
    /// # Errors
    /// The same as for [`Node::liveness`].
    pub async fn checked_status(&self) -> Result<NodeStatus, String> {
        let status =
            self.check(&self.checks().status_requests, TIMEOUT, |node| node.status()).await;
        status.map_err(|why| format!("this server does not answer: {why}"))
    }

    async fn check<T: Send + 'static>(
        &self,
        requests: &BoundedRequests,
        limit: Duration,
        ask: fn(&Self) -> Pending<T>,
    ) -> Result<T, String> {
        let node = self.urgent().with_timeout(limit);
        let requests = requests.clone();
        let answer = async move { requests.answer_within(limit, move || ask(&node)).await };
        let answer = self.checks().runtime.spawn(answer).await.or(Err("the node has ended"))?;
        answer.map_err(|error| error.what)
    }
}

/// Sends requests to a node that may hang, and limits how many of them have no answer yet. Clones share the limit.
///
/// The limit is 64. A request still counts after its caller has given up, so that requests cannot pile up at the node.
#[derive(Clone, Debug)]
pub struct BoundedRequests(Arc<Semaphore>);

impl Default for BoundedRequests {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(UNANSWERED_MAX)))
    }
}

impl BoundedRequests {
    /// Sends a request with `ask`, and waits at most `limit` for its answer, even if the node hangs. Must be called within
    /// a tokio runtime with time.
    ///
    /// # Errors
    /// The request has failed, or the time is over. Use this only for requests that change nothing.
    pub async fn answer_within<T: Send + 'static, F>(
        &self,
        limit: Duration,
        ask: impl FnOnce() -> F,
    ) -> Result<T, ClientError>
    where
        F: Future<Output = Result<T, ClientError>> + Send + 'static,
    {
        let answer = async {
            let permit = Arc::clone(&self.0).acquire_owned().await;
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
        Err(ClientError::new(Outcome::NotApplied, None, what))
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_node_that_hangs_gets_a_bounded_number_of_requests() {
        let requests = BoundedRequests(Arc::new(Semaphore::new(3)));
        let mut sent = 0;
        for _ in 0..6 {
            let ask = || {
                sent += 1;
                pending::<Result<(), ClientError>>()
            };
            let limit = Duration::from_millis(1);
            assert!(requests.answer_within(limit, ask).await.is_err());
        }
        assert_eq!(sent, 3);
    }
}
