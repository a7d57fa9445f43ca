//! The handles of a serving thread, and of one client's connection on it.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::http::HeaderMap;
use raftwright::Node;
use raftwright::internal::budget::Account;
use raftwright_handlers::Caller;
use raftwright_handlers::watch::run_feed;
use raftwright_protocol::UserId;
use raftwright_store::Store;

use super::auth::login::{Client, Credentials};
use super::{Call, Etcd};
use crate::observe::Source;

/// What the connections of one thread share.
#[derive(derive_more::Debug)]
#[debug("ServingThread")]
pub struct ServingThread {
    /// The server.
    pub etcd: Arc<Etcd>,
    /// Batches the operations of the thread's connections.
    node: Node<Store>,
    source: Source,
}

/// One connection, acting as one user.
#[derive(Clone, derive_more::Debug)]
#[debug("Connection")]
pub(crate) struct Connection {
    pub(crate) etcd: Arc<Etcd>,
    /// A node handle that acts as this connection and user.
    pub(crate) node: Node<Store>,
    /// The user, with the stamp of the token if the client has sent one. See [`Call::writer`].
    pub(crate) login: UserId,
    /// The credentials that identified the user. See [`Call::authenticate`].
    pub(crate) credentials: Arc<Credentials>,
    /// The connection's memory account and work meter.
    pub(crate) caller: Arc<Caller>,
    /// The client, as the records of its calls name it.
    pub(crate) source: Source,
}

impl Etcd {
    /// Returns a handle for the connections of the current thread. Must be called within that thread's
    /// runtime. The first such thread also feeds the watchers, until the node stops.
    #[must_use]
    pub fn for_this_thread(self: &Arc<Self>) -> ServingThread {
        self.feed.call_once(|| {
            let call = self.own_call();
            tokio::spawn(async move {
                tokio::select! {
                    () = run_feed(&*call) => {}
                    // The node reports why it has stopped.
                    _ = call.node().ended() => {}
                }
            });
        });
        let (node, batches) = self.node.batched();
        tokio::spawn(batches);
        ServingThread { etcd: Arc::clone(self), node, source: self.observers.add_thread() }
    }

    /// Returns a call for the server's own background work, which leaves no record.
    pub(crate) fn own_call(self: &Arc<Self>) -> Arc<Call> {
        let caller = Caller::new(self.node.budget().account(), Ipv4Addr::LOCALHOST.into());
        let connection = Connection::new(self, self.node.clone(), caller, self.own_source.clone());
        Call::unnamed(Arc::new(connection), None)
    }
}

impl ServingThread {
    /// Returns a handle for a new connection whose client has not authenticated yet.
    pub(crate) fn connect(&self, account: Arc<Account>, address: IpAddr) -> Connection {
        let node = self.node.for_new_client().for_address(address).as_user(UserId::ANONYMOUS);
        let source = self.source.of(UserId::ANONYMOUS, "", address, b"");
        Connection::new(&self.etcd, node, Caller::new(account, address), source)
    }
}

impl Connection {
    fn new(etcd: &Arc<Etcd>, node: Node<Store>, caller: Caller, source: Source) -> Self {
        let credentials = Arc::new(Credentials::new(&HeaderMap::new(), &Client::Trusted));
        Self {
            etcd: Arc::clone(etcd),
            login: node.user(),
            node,
            credentials,
            caller: caller.into(),
            source,
        }
    }

    /// Returns a handle for the same client after it has authenticated as `user`.
    pub(crate) fn as_user(&self, user: UserId) -> Self {
        Self { node: self.node.as_user(user.without_stamp()), login: user, ..self.clone() }
    }
}
