//! The server or cluster that HTTP requests are about.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use raftwright::Node;
use raftwright::client::{Client, ClientOptions};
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
    /// Its node, for etcd's API.
    pub node: &'a Node<Store>,
    /// Its address for other members.
    pub address: &'a Address,
    /// The address at which this machine reaches it.
    pub endpoint: &'a Address,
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
    /// Returns the addresses that get requests: the server of this process, or else any member.
    pub fn endpoints(&self) -> Vec<Address> {
        self.own.map_or_else(|| self.known.to_vec(), |own| vec![own.endpoint.clone()])
    }
}

/// Creates a client that sends its requests to these servers.
pub(crate) fn create_client(
    options: fn() -> ClientOptions,
    asked: Vec<Address>,
    timeout: Duration,
) -> io::Result<Client> {
    Client::new(asked, ClientOptions { timeout, ..options() })
}
