//! The inputs of the HTTP server: the server or cluster that it exposes, and its settings.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use raftwright::client::{Client, ClientOptions};
use raftwright::{Admin, Node};
use raftwright_etcd_api::Etcd;
use raftwright_protocol::{Address, fill};
use raftwright_store::Store;

use crate::http::connection::Tls;
use crate::{Config, Credentials};

/// The timeout for a status request to a server. It can be short because these requests are
/// repeated anyway.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);

/// The server or cluster that the HTTP server exposes, together with the HTTP server's settings.
#[derive(Default)]
pub struct HttpSource<'a> {
    /// The server that runs in this process. If this is `None`, only the cluster's console is
    /// served.
    pub own: Option<OwnServer<'a>>,
    /// The addresses of the members that are known at startup.
    pub known: &'a [Address],
    /// TLS settings for client connections.
    pub tls: Option<Tls>,
    /// Credentials for requests to the members.
    pub credentials: Credentials,
    /// Additional routes, which only administrators may use. Each request carries its
    /// [`UserId`](raftwright_protocol::UserId) as an extension.
    pub routes: Router,
}

/// The server that runs in this process.
#[derive(Clone, Copy)]
pub struct OwnServer<'a> {
    /// The server's node.
    pub node: &'a Node<Store>,
    /// The settings of the server.
    pub config: &'a Config,
    /// The state of its etcd API.
    pub etcd: &'a Arc<Etcd>,
}

impl HttpSource<'_> {
    /// Returns a handle for admin requests. It uses the server in this process if there is one, and
    /// otherwise connects to any of the known members.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot start another thread.
    pub fn admin(&self, timeout: Duration) -> io::Result<Admin> {
        Ok(match self.own {
            Some(own) => Admin::clone(&own.node.with_timeout(timeout)),
            None => Admin::clone(&*self.client(timeout)?),
        })
    }

    /// Returns a client of the known servers.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot start another thread.
    pub fn client(&self, timeout: Duration) -> io::Result<Client> {
        let options = fill!(ClientOptions { timeout, ..self.credentials.client_options() });
        Client::new(self.known.to_vec(), options)
    }
}
