//! The server or cluster that HTTP requests are about.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use raftwright::client::{Client, ClientOptions};
use raftwright::{Admin, ClientError, Node, Outcome, Pending};
use raftwright_protocol::Address;
use raftwright_store::Store;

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

/// Waits for an answer, at most for this time. The timeouts of a node are kept by its event loop, so they
/// do not help if that hangs.
///
/// # Errors
///
/// The request has failed, or the time is over.
pub async fn answer_within<T>(limit: Duration, answer: Pending<T>) -> Result<T, ClientError> {
    tokio::time::timeout(limit, answer).await.unwrap_or_else(|_| {
        let what = format!("no answer within {} ms", limit.as_millis());
        Err(ClientError { outcome: Outcome::NotApplied, reason: None, what, request: None })
    })
}

/// Creates a client that sends its requests to these servers.
pub(crate) fn create_client(
    options: fn() -> ClientOptions,
    asked: Vec<Address>,
    timeout: Duration,
) -> io::Result<Client> {
    Client::new(asked, ClientOptions { timeout, ..options() })
}
