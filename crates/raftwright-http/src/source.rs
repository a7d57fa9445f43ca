//! The server or cluster that HTTP requests are about.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use raftwright::client::{Client, ClientOptions};
use raftwright::{Admin, ClientError, Node, Outcome};
use raftwright_protocol::Address;
use raftwright_store::Store;
use tokio::sync::Semaphore;

use crate::connection::Tls;

/// Server or cluster that HTTP requests are about.
pub struct HttpSource<'a> {
    /// The server of this process. Without one, there is only the live page of the cluster.
    pub own: Option<OwnServer<'a>>,
    /// Addresses of members that are known at the start.
    pub known: &'a [Address],
    /// Directory of the backups whose age is a metric.
    pub backup_dir: Option<PathBuf>,
    /// Settings for clients that use TLS.
    pub tls: Option<Tls>,
    /// Options, such as the secret, for requests to the members.
    pub client_options: fn() -> ClientOptions,
    /// More routes, which only administrators may use. Their requests have the extension
    /// [`UserId`](raftwright::UserId).
    pub routes: Router,
}

/// The server that this process runs.
#[derive(Clone, Copy)]
pub struct OwnServer<'a> {
    /// Its node.
    pub node: &'a Node<Store>,
    /// Its address for other members.
    pub address: &'a Address,
}

impl Default for HttpSource<'_> {
    fn default() -> Self {
        Self {
            own: None,
            known: &[],
            backup_dir: None,
            tls: None,
            client_options: ClientOptions::default,
            routes: Router::new(),
        }
    }
}

impl HttpSource<'_> {
    /// Returns the way to the server of this process, or else to any member.
    ///
    /// # Errors
    ///
    /// Fails if the system has no thread left.
    pub fn admin(&self, timeout: Duration) -> io::Result<Admin> {
        Ok(match self.own {
            Some(own) => Admin::clone(&own.node.with_timeout(timeout)),
            None => {
                Admin::clone(&*create_client(self.client_options, self.known.to_vec(), timeout)?)
            }
        })
    }
}

/// Maximum number of requests of [`answer_within`] that have no answer yet.
const UNANSWERED_MAX: usize = 64;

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
    let answer = async {
        let permit = UNANSWERED.acquire().await;
        let answer = ask();
        let keep_permit_until_answered = async move {
            let _permit = permit;
            answer.await
        };
        tokio::spawn(keep_permit_until_answered).await
    };
    if let Ok(Ok(answer)) = tokio::time::timeout(limit, answer).await {
        return answer;
    }
    let what = format!("no answer within {} ms", limit.as_millis());
    Err(ClientError { outcome: Outcome::NotApplied, reason: None, what, request: None })
}

/// Creates a client that sends its requests to these servers.
pub(crate) fn create_client(
    options: fn() -> ClientOptions,
    asked: Vec<Address>,
    timeout: Duration,
) -> io::Result<Client> {
    Client::new(asked, ClientOptions { timeout, ..options() })
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_node_that_hangs_gets_a_bounded_number_of_requests() {
        let mut sent = 0;
        for _ in 0..2 * UNANSWERED_MAX {
            let ask = || {
                sent += 1;
                pending::<Result<(), ClientError>>()
            };
            assert!(answer_within(Duration::from_millis(1), ask).await.is_err());
        }
        assert_eq!(sent, UNANSWERED_MAX);
    }
}
