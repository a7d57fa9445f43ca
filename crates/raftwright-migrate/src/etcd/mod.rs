//! The real I/O for migrations from etcd: sockets, files, clocks and threads.
//!
//! For an online migration, this module implements the crate's traits. [`Connector`] opens gRPC
//! connections to the source (the cluster being migrated), [`StandbyCluster`] talks to the standby
//! that replicates it, and [`follow_source`] starts the replication thread. [`Inspector`] checks a
//! server before a cutover.
//!
//! For an offline migration, [`import`] converts etcd's data directories at startup.

mod answers;
mod calls;
mod connection;
mod handshake;
pub mod import;
mod inspection;
mod reception;
mod snapshot;
mod watch;

use std::cell::Cell;
use std::io;
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use raftwright::client::Client;
use raftwright::frontend::{Frontend, spawn_thread};
use raftwright::state_machine::Queries;
use raftwright::{Leadership, Node};
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::date_ms;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Consistency, Reason};
use raftwright_store::Store;
use tokio::time::sleep;

pub use answers::SourceAnswer;
use connection::Connection;

use crate::{Cluster, Error, Source};
pub use inspection::{ClientListener, Inspection, Inspector, covers};

/// Timeout for the leader's requests to its own cluster. It is long because applying an imported
/// snapshot takes several seconds per gigabyte.
const LEADER_TIMEOUT: Duration = Duration::from_secs(300);

/// Initial and maximum backoff while waiting for a new leader to initialize its store as a standby.
const BEGIN_PAUSE: Duration = Duration::from_millis(20);
const BEGIN_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The URLs of the source and the credentials for it. The files are read again for each new
/// connection.
#[derive(Clone, Debug, Default)]
pub struct SourceConfig {
    /// Client URLs of the source's members. There must be at least one.
    pub urls: Vec<ClientUrl>,
    /// PEM file with the CA certificates that verify the source. Required for `https` URLs.
    pub ca: Option<PathBuf>,
    /// Paths of the client certificate and its private key, both in PEM format.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// A user name, and the path of a file that contains the password.
    pub login: Option<(String, PathBuf)>,
    /// Client addresses (`HOST:PORT`) in the source's member list that belong to a proxy, and
    /// therefore stay open after the source has stopped.
    pub proxies: Vec<String>,
}

/// Opens connections to the source, rotating through its URLs.
#[derive(Debug)]
pub struct Connector {
    config: SourceConfig,
    /// Counts connection attempts, to select the next URL.
    next: Cell<usize>,
    /// The local node, whose users a snapshot replaces, and a directory for the downloaded file.
    /// `None` outside a server of the standby, where snapshots cannot be downloaded.
    member: Option<(Node<Store>, PathBuf)>,
}

/// A handle to the standby cluster.
#[derive(Debug)]
pub enum StandbyCluster {
    /// Access through the local node, if this process is a member.
    Node(Node<Store>),
    /// Access over the network, if this process is a client.
    Client(Client),
}

impl Connector {
    /// Creates a connector for use in a CLI command. Its connections cannot download snapshots.
    #[must_use]
    pub const fn new(config: SourceConfig) -> Self {
        Self { config, next: Cell::new(0), member: None }
    }

    /// Connects to the next member that can serve a linearizable read.
    ///
    /// # Errors
    /// Fails if no member can. The message lists the error for each URL.
    pub async fn connect(&self) -> Result<impl Source + use<>, Error> {
        self.open().await
    }

    /// Returns warnings that the operator should see before a cutover. `own_urls` are the client
    /// URLs of the standby.
    ///
    /// # Errors
    /// Fails if no member of the source responds.
    pub async fn warnings(&self, own_urls: &[ClientUrl]) -> Result<Vec<String>, Error> {
        self.open().await?.warnings(own_urls).await
    }

    async fn open(&self) -> Result<Connection, Error> {
        let urls = &self.config.urls;
        let mut failures = Vec::new();
        for _ in urls {
            let url = &urls[self.next.replace(self.next.get() + 1) % urls.len()];
            let attempt = async {
                let connection = Connection::open(&self.config, url, self.member.clone()).await?;
                connection.revision().await?;
                Ok::<_, Error>(connection)
            };
            match attempt.await {
                // Check for a missing client certificate explicitly. With TLS 1.3, the server
                // rejects the client only after the handshake, and the client often sees just a
                // broken connection.
                Err(Error::Source(why))
                    if !why.contains(connection::NO_ANSWER)
                        && handshake::lacks_certificate(&self.config, url).await =>
                {
                    let how =
                        "pass --source-cert and --source-key, or set their environment variables";
                    failures.push(format!("{url}: it needs a client certificate: {how}"));
                }
                Err(Error::Source(why)) => failures.push(why),
                result => return result,
            }
        }
        // Sort, so that the message does not depend on which URL was tried first. A changed message
        // would be recorded as a new problem.
        failures.sort();
        Err(Error::Source(failures.join("; ")))
    }
}

/// Converts an error from the standby cluster.
fn cluster_error(error: ClientError) -> Error {
    match error.reason {
        Some(Reason::Full { .. }) => {
            Error::Unfit(format!("{error}; raise the standby's quota or give it more memory"))
        }
        _ => Error::Cluster(format!("a request to the standby cluster failed: {error}")),
    }
}

impl Cluster for StandbyCluster {
    async fn write(&self, command: Bytes) -> Result<Bytes, Error> {
        let written = match self {
            Self::Node(node) => node.append(command),
            Self::Client(client) => client.write(command),
        };
        Ok(written.await.map_err(cluster_error)?.response)
    }

    async fn read(&self, query: Bytes) -> Result<Bytes, Error> {
        let consistency = Consistency::Linearizable;
        let response = match self {
            Self::Node(node) => {
                node.read_inline_for_any_user(consistency, |store| store.query(&query)).await
            }
            Self::Client(client) => {
                client.read(query, consistency).await.map(|read| read.0.response)
            }
        };
        response.map_err(cluster_error)
    }

    async fn sleep(&self, ms: u64) {
        sleep(Duration::from_millis(ms)).await;
    }

    fn date_ms(&self) -> u64 {
        date_ms()
    }
}

/// Starts the thread that replicates the source whenever `node` is the leader. The thread exits
/// when the node stops.
///
/// Snapshots of the source are downloaded to anonymous temporary files in `dir`.
///
/// # Errors
/// Fails if the thread or its runtime cannot be created.
pub fn follow_source(
    node: &Node<Store>,
    config: SourceConfig,
    dir: PathBuf,
) -> io::Result<JoinHandle<()>> {
    // Use an urgent handle: otherwise fair scheduling would delay the copy behind other clients.
    let node = node.urgent().with_timeout(LEADER_TIMEOUT).without_request_tokens();
    let connector = Connector { member: Some((node.clone(), dir)), ..Connector::new(config) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let follow = async move || {
        let mut roles = node.leadership();
        let mut is_leader = false;
        loop {
            tokio::select! {
                role = roles.next() => match role {
                    Some(role) => is_leader = matches!(role, Leadership::Leader { .. }),
                    None => return,
                },
                () = follow_as_leader(&node, &connector), if is_leader => is_leader = false,
            }
        }
    };
    spawn_thread("standby", move || {
        runtime.block_on(follow());
        // Do not wait for blocking tasks. A DNS lookup may still be running, and it must not delay
        // the server's exit.
        runtime.shutdown_background();
    })
}

/// Waits until the store is initialized as a standby, and then replicates the source. Returns at
/// once if the cluster is promoted or never was a standby.
async fn follow_as_leader(node: &Node<Store>, connector: &Connector) {
    let read = |store: &Store| (store.is_standby(), store.standby().is_some());
    let mut pause = BEGIN_PAUSE;
    loop {
        match node.read_inline_for_any_user(Consistency::Linearizable, read).await {
            Ok((true, true)) => break,
            Ok((false, true)) => {
                tracing::warn!(
                    target: "raft",
                    "--source is ignored because this cluster was promoted; remove the setting"
                );
                return;
            }
            Ok((false, false)) => {
                tracing::warn!(
                    target: "raft",
                    "--source is ignored because this cluster already has its own data; keep its \
                     data directories, and start a standby in new, empty ones"
                );
                return;
            }
            // The read failed, or the step that initializes the standby is not committed yet.
            _ => sleep(pause).await,
        }
        pause = BEGIN_PAUSE_MAX.min(2 * pause);
    }

    let urls: Vec<String> = connector.config.urls.iter().map(ToString::to_string).collect();
    tracing::info!(target: "raft", "this cluster is a standby that follows {}", urls.join(","));
    let log = |error: &Error| match error {
        Error::Promoted => {
            tracing::info!(target: "raft", "this cluster was promoted and now accepts writes")
        }
        _ => tracing::warn!(target: "raft", "{error}"),
    };
    crate::follow(&StandbyCluster::Node(node.clone()), async || connector.connect().await, log)
        .await;
}
