//! The server or cluster that HTTP requests are about.

use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use raftwright::client::{Client, ClientOptions};
use raftwright::{Admin, Node};
use raftwright_etcd::ApiOptions;
use raftwright_etcd::top::Collector;
use raftwright_protocol::{Address, fill};
use raftwright_store::Store;

use crate::Credentials;
use crate::http::connection::Tls;
use crate::http::filter::RequestFilter;

/// Maximum time for a question to a server. It is short, because the questions are repeated anyway.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);

/// Server or cluster that HTTP requests are about.
#[derive(Default)]
pub struct HttpSource<'a> {
    /// The server of this process. Without one, there is only the console of the cluster.
    pub own: Option<OwnServer<'a>>,
    /// Addresses of members that are known at the start.
    pub known: &'a [Address],
    /// Settings for clients that use TLS.
    pub tls: Option<Tls>,
    /// Number of threads for the connections of clients; by default one for every two cores, up to eight.
    pub threads: Option<NonZero<usize>>,
    /// Settings of etcd's API.
    pub api: ApiOptions,
    /// Requests that the addresses for clients refuse.
    pub filter: RequestFilter,
    /// The server [stops](crate::http::HttpServer::stop) when it is removed from its cluster.
    pub stops_when_removed: bool,
    /// Credentials for requests to the members.
    pub credentials: Credentials,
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
    /// The monitor of its node.
    pub collector: &'a Arc<Collector>,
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
                let options = fill!(ClientOptions { timeout, ..self.credentials.client_options() });
                Admin::clone(&*Client::new(self.known.to_vec(), options)?)
            }
        })
    }
}
