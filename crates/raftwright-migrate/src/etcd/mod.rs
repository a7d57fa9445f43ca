//! The input and output of both ways to move. A standby has a client of its source, and a thread on which its leader
//! follows. [`import`] has the files and the network of a start on etcd's data directories.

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

/// Time limit of the leader's own requests. To publish an import takes seconds for each gigabyte.
const LEADER_TIMEOUT: Duration = Duration::from_secs(300);

/// First and longest pause while a new leader has not made its store a standby yet.
const BEGIN_PAUSE: Duration = Duration::from_millis(20);
const BEGIN_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The members of a source, and the way to log in there. The files are read anew for each connection.
#[derive(Clone, Debug, Default)]
pub struct SourceConfig {
    /// At least one URL.
    pub urls: Vec<ClientUrl>,
    /// Certificates of the issuers of the source's certificates (PEM). `https` needs them.
    pub ca: Option<PathBuf>,
    /// Files with a client certificate and its key (PEM).
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Name of a user, and the file with the password.
    pub login: Option<(String, PathBuf)>,
    /// Client addresses in the source's list of members that stay open without it, as `HOST:PORT`.
    pub proxies: Vec<String>,
}

/// Connects to the members of a source in turn.
#[derive(Debug)]
pub struct Connector {
    config: SourceConfig,
    next: Cell<usize>,
    /// Only a member of the standby can take snapshots: it gets their users, and has a directory for their files.
    member: Option<(Node<Store>, PathBuf)>,
}

/// The cluster of a standby, as one of its members or a client reaches it.
#[derive(Debug)]
pub enum StandbyCluster {
    /// This process is a member.
    Node(Node<Store>),
    /// This process is a client.
    Client(Client),
}

impl Connector {
    /// Creates a connector for a command.
    #[must_use]
    pub const fn new(config: SourceConfig) -> Self {
        Self { config, next: Cell::new(0), member: None }
    }

    /// Connects to the next member that can answer a linearizable read.
    ///
    /// # Errors
    /// None can. The text has the reason for each.
    pub async fn connect(&self) -> Result<impl Source + use<>, Error> {
        self.open().await
    }

    /// Returns what the operator should know before a cutover. `own_urls` are the client URLs of the standby.
    ///
    /// # Errors
    /// No member answers.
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
                connection.revision().await.map(|_| connection)
            };
            match attempt.await {
                // With TLS 1.3, the refusal comes after the handshake, and often only as a broken connection.
                Err(Error::Source(why))
                    if !why.contains(connection::NO_ANSWER)
                        && handshake::lacks_certificate(&self.config, url).await =>
                {
                    let how = "give --source-cert and --source-key, or their variables";
                    failures.push(format!("{url}: it needs a client certificate: {how}"));
                }
                Err(Error::Source(why)) => failures.push(why),
                result => return result,
            }
        }
        // The same failures must give the same text, whichever member was first.
        failures.sort();
        Err(Error::Source(failures.join("; ")))
    }
}

fn cluster_error(error: ClientError) -> Error {
    match error.reason {
        Some(Reason::Full { .. }) => {
            Error::Unfit(format!("{error}; raise the standby's quota, or its memory"))
        }
        _ => Error::Cluster(format!("the standby's cluster has failed: {error}")),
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
        let fresh = Consistency::Linearizable;
        match self {
            Self::Node(node) => {
                node.read_inline_for_any_user(fresh, |store| store.query(&query)).await
            }
            Self::Client(client) => client.read(query, fresh).await.map(|read| read.0.response),
        }
        .map_err(cluster_error)
    }

    async fn sleep(&self, ms: u64) {
        sleep(Duration::from_millis(ms)).await;
    }

    fn date_ms(&self) -> u64 {
        date_ms()
    }
}

/// Starts the thread on which a node follows a source whenever it leads. Snapshots pass through files without a name
/// in `dir`. The thread ends with the node.
///
/// # Errors
/// The system has no thread left.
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
        let mut leads = false;
        loop {
            tokio::select! {
                role = roles.next() => match role {
                    Some(role) => leads = matches!(role, Leadership::Leader { .. }),
                    None => return,
                },
                () = follow_as_leader(&node, &connector), if leads => leads = false,
            }
        }
    };
    spawn_thread("standby", move || {
        runtime.block_on(follow());
        // The lookup of a host name may still block, and must not delay the end of the server.
        runtime.shutdown_background();
    })
}

async fn follow_as_leader(node: &Node<Store>, connector: &Connector) {
    let read = |store: &Store| (store.is_standby(), store.standby().is_some());
    let mut pause = BEGIN_PAUSE;
    loop {
        match node.read_inline_for_any_user(Consistency::Linearizable, read).await {
            Ok((true, true)) => break,
            Ok((false, true)) => return,
            Ok((false, false)) => {
                return tracing::warn!(target: "raft", "--source is ignored, because this cluster has data of its own. Keep its directories, and give a standby new ones");
            }
            _ => sleep(pause).await,
        }
        pause = BEGIN_PAUSE_MAX.min(2 * pause);
    }
    let urls: Vec<String> = connector.config.urls.iter().map(ToString::to_string).collect();
    tracing::info!(target: "raft", "this cluster is a standby, and follows {}", urls.join(","));
    let log = |error: &Error| match error {
        Error::Promoted => {
            tracing::info!(target: "raft", "this cluster is promoted, and accepts writes")
        }
        _ => tracing::warn!(target: "raft", "{error}"),
    };
    crate::follow(&StandbyCluster::Node(node.clone()), async || connector.connect().await, log)
        .await;
}
