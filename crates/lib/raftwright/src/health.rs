//! Liveness checks, readiness checks and metrics, for the application to serve over HTTP.
//!
//! The node's event loop enforces the timeouts of ordinary operations, so those timeouts never fire
//! if the event loop itself hangs. The checks in this module therefore run their own timers on a
//! separate runtime.

use std::sync::Arc;
use std::time::Duration;

use raftwright_protocol::format::commands_version;
use raftwright_protocol::{Consistency, NodeStatus, Outcome};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::metrics::Metrics;
use crate::metrics::page::MetricsPage;
use crate::{ClientError, Node, Pending, StateMachine};

/// How long a check waits for the event loop to respond. This can be short because health checks
/// are repeated.
const TIMEOUT: Duration = Duration::from_secs(1);

/// How long the readiness check waits for its linearizable read. The read needs round trips and
/// fsyncs, and a cluster that is merely slow must not lose its clients by failing the check.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of outstanding requests of one kind.
const UNANSWERED_MAX: usize = 64;

/// The reason why a health check has failed. Its text is meant for the body of an HTTP response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unhealthy {
    /// The node has stopped, or its event loop has not responded within 1 s. If this lasts, restart the
    /// process.
    #[error("this server is not responding: {0}")]
    Unresponsive(String),
    /// The node runs, but cannot serve requests now. A restart would not help.
    #[error("{0}")]
    NotReady(String),
}

/// The request limits for a node's health checks.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    status_requests: BoundedRequests,
    /// Reads have their own limit, so that reads waiting for a quorum cannot starve status
    /// requests.
    read_requests: BoundedRequests,
}

impl<M: StateMachine> Node<M> {
    /// Checks that this node is running and responsive. If the check keeps failing, restart the
    /// process.
    ///
    /// # Errors
    /// Fails with [`Unhealthy::Unresponsive`].
    pub async fn liveness(&self) -> Result<(), Unhealthy> {
        self.checked_status().await.map(drop)
    }

    /// Checks that this node can serve requests.
    ///
    /// The node is ready if it is a member, its disk works, its entries are being committed, and a
    /// linearizable read succeeds within 5 s.
    ///
    /// A node that was offline therefore becomes ready only after it has caught up. No node is ready
    /// while the members' states differ without a majority. A node that has started with another release of the
    /// application is ready only while its responses agree with the leader's. Its state must have been
    /// [compared](crate::Builder::verify_interval) too.
    ///
    /// # Errors
    /// Fails with [`Unhealthy::NotReady`], or like [`Node::liveness`].
    pub async fn readiness(&self) -> Result<(), Unhealthy> {
        let status = self.checked_status().await?;
        if let Some(why) = status.unreadiness() {
            return Err(Unhealthy::NotReady(why));
        }

        let barrier = |node: &Self| node.read_barrier(Consistency::Linearizable);
        let read = self.check(&self.shared.checks.read_requests, READ_TIMEOUT, barrier).await;
        read.map_err(|why| {
            Unhealthy::NotReady(format!("this server has not caught up with a leader: {why}"))
        })?;

        // The node may have learned more while it caught up.
        let now = self.checked_status().await?;

        // The next entry would stop this node, so a rollout must not go on to the other members. Only a
        // node that has caught up knows the agreed version.
        let (agreed, oldest) = (commands_version(now.format), M::OLDEST_VERSION);
        if agreed < oldest {
            return Err(Unhealthy::NotReady(format!(
                "the cluster uses commands version {agreed}, but this release applies only \
                 version {oldest} and later; run the previous release, and finish its upgrade first"
            )));
        }
        if now.awaits_comparison || now.state_differs_at.is_some() {
            let why = "this server's state has not been found to agree with the other members' yet";
            return Err(Unhealthy::NotReady(why.into()));
        }
        Ok(())
    }

    /// Returns this node's metrics in the Prometheus text format. Serve them with the content type
    /// [`METRICS_CONTENT_TYPE`](crate::METRICS_CONTENT_TYPE).
    ///
    /// # Errors
    /// Returns the same errors as [`Node::liveness`].
    pub async fn metrics(&self) -> Result<String, Unhealthy> {
        Ok(self.metric_samples().await?.to_string())
    }

    /// Returns the same metrics as [`Node::metrics`], as values. Use them to add your own labels, to
    /// put several nodes on one page, or to feed your own registry. See [`metrics`](crate::metrics).
    ///
    /// # Errors
    /// Returns the same errors as [`Node::liveness`].
    pub async fn metric_samples(&self) -> Result<Metrics, Unhealthy> {
        let status = self.checked_status().await?;
        Ok(MetricsPage::default().with_node(&status, self.budget()).into())
    }

    /// Returns this node's status. Unlike [`Admin::status`](crate::Admin::status), this does not
    /// queue behind client requests, and it times out even if the node hangs.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::liveness`].
    pub async fn checked_status(&self) -> Result<NodeStatus, Unhealthy> {
        let status =
            self.check(&self.shared.checks.status_requests, TIMEOUT, |node| node.status()).await;
        status.map_err(Unhealthy::Unresponsive)
    }

    /// Sends the request that `ask` creates with high priority, and waits at most `limit` for the
    /// response.
    async fn check<T: Send + 'static>(
        &self,
        requests: &BoundedRequests,
        limit: Duration,
        ask: fn(&Self) -> Pending<T>,
    ) -> Result<T, String> {
        let node = self.urgent().with_timeout(limit);
        let requests = requests.clone();
        let request = async move { requests.answer_within(limit, move || ask(&node)).await };
        let answer = self.shared.runtime.spawn(request).await.or(Err("the node has stopped"))?;
        answer.map_err(|error| error.what)
    }
}

/// Limits the number of outstanding requests to a node that may hang. Clones share the limit of 64
/// requests.
///
/// A request counts against the limit until the node responds, even if its caller has timed out.
/// Requests therefore cannot pile up in a hung node.
#[derive(Clone, Debug)]
pub struct BoundedRequests(Arc<Semaphore>);

impl Default for BoundedRequests {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(UNANSWERED_MAX)))
    }
}

impl BoundedRequests {
    /// Calls `ask` to send a request, and waits at most `limit` for the response, even if the node
    /// hangs.
    ///
    /// Use this only for read-only requests, because a timeout is reported as
    /// [`Outcome::NotApplied`]. It must be called within a tokio runtime that has timers enabled.
    ///
    /// # Errors
    /// Fails if the request fails or `limit` expires.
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
        let what = format!("no response within {} ms", limit.as_millis());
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
