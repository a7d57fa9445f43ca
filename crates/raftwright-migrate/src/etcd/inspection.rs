//! The *inspection* that each server of a standby runs before it is promoted. It checks whether the
//! source (the cluster being replaced) responds to this server, and whether this server would treat
//! clients as the source does.
//!
//! Comparing configurations would not work: the source's settings are unknown, and certificate
//! files may have changed since they were loaded. Instead, the same test client connects to the
//! source and to this server, and the results are compared (`reception.rs`). The source may still
//! occupy this server's ports, so the test client reaches this server through a Unix socket pair.
//!
//! # Example
//!
//! etcd serves `https://10.0.0.1:2379`. This server is configured with the same URL and is waiting
//! for the port.
//!
//! 1. The test client connects to etcd over TCP. etcd requests a client certificate.
//! 2. The test client connects to this server's listener through a socket pair. The listener does
//!    not request a client certificate.
//! 3. The inspection reports that the listener is more open than the source's, and the cutover
//!    command refuses to continue.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use futures_util::future::join_all;
use raftwright::Node;
use raftwright::frontend::{Frontend, spawn_thread};
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::client::channel::{Failure, dial};
use raftwright_store::Store;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::lookup_host;

use super::answers::find_scheme;
use super::connection::{TIMEOUT, within};
use super::reception::{Difference, Reception};
use super::{Connector, SourceAnswer, SourceConfig};

/// Maximum number of queued inspection requests. Further requests are dropped without a response.
const WAITING_MAX: usize = 8;

/// An unusual loopback address. A server responds there only if it listens on a wildcard address
/// such as `0.0.0.0`.
const WILDCARD_TEST_HOST: &str = "127.255.255.254";

/// A callback that receives the result of an inspection as JSON.
type Done = Box<dyn FnOnce(Value) + Send>;

/// The result of an inspection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inspection {
    /// The responses that this server received from the source's URLs.
    pub answers: Vec<SourceAnswer>,
    /// The differences that clients would notice between this server and the source, or the reason
    /// why the comparison failed. They are plain strings so that any version of the CLI can print
    /// them.
    pub differences: Result<Vec<String>, String>,
}

/// A TCP listener on which this server serves etcd's API, or will serve it after the cutover.
#[derive(Clone, derive_more::Debug)]
pub struct ClientListener {
    /// The URL to listen on. Its host may be a wildcard address.
    pub url: ClientUrl,
    /// Whether the listener is waiting for its port because the source still occupies it on this
    /// machine.
    pub waits: bool,
    /// Whether access without a password is limited to selected users of this machine.
    pub is_private: bool,
    /// Serves a non-blocking socket as if it were a connection accepted by this listener.
    #[debug(skip)]
    pub serve: Arc<dyn Fn(UnixStream) + Send + Sync>,
}

/// A handle to the thread that runs inspections. The thread exits when the handle is dropped.
#[derive(Debug)]
pub struct Inspector(SyncSender<Done>);

/// The server that is being inspected.
struct Member {
    node: Node<Store>,
    connector: Connector,
    listeners: Vec<ClientListener>,
    /// The client URLs that this server advertises.
    advertised: Vec<ClientUrl>,
}

/// A URL at which the source serves clients, and how the test client was treated there.
struct OldUrl {
    url: ClientUrl,
    reception: Reception,
    /// Whether the clients of this URL will connect to this server after the cutover.
    is_inherited: bool,
}

impl Inspector {
    /// Starts the inspection thread for a server with the given listeners and advertised client
    /// URLs. The thread exits when the inspector is dropped.
    ///
    /// # Errors
    /// Fails if the thread cannot be created.
    pub fn start(
        node: &Node<Store>,
        config: SourceConfig,
        listeners: Vec<ClientListener>,
        advertised: Vec<ClientUrl>,
    ) -> io::Result<(Self, JoinHandle<()>)> {
        let node = node.urgent().with_timeout(TIMEOUT);
        let member = Member { node, connector: Connector::new(config), listeners, advertised };
        let (request_sender, requests) = sync_channel::<Done>(WAITING_MAX);
        let run = move || {
            for done in requests {
                // Use a runtime per inspection, because dropping it closes the connections.
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                let inspect = async {
                    tokio::select! {
                        inspection = member.inspect() => Some(inspection),
                        _ = member.node.ended() => None,
                    }
                };
                let inspection = match runtime {
                    Ok(runtime) => runtime.block_on(inspect),
                    Err(error) => {
                        tracing::warn!(target: "raft", "cannot inspect this server: {error}");
                        None
                    }
                };
                // Serialization cannot fail, because the inspection is plain data.
                done(serde_json::to_value(inspection).unwrap_or_default());
            }
        };
        Ok((Self(request_sender), spawn_thread("inspector", run)?))
    }

    /// Queues an inspection. `done` is later called with the result.
    pub fn ask(&self, done: Done) {
        // If the queue is full, drop the request and let the caller time out.
        let _queued = self.0.try_send(done);
    }
}

impl Member {
    async fn inspect(&self) -> Inspection {
        let answers = self.connector.answers().await;
        let differences = if answers.iter().any(|answer| answer.error.is_none()) {
            self.compare().await.map_err(|why| why.to_string())
        } else {
            let why = answers.iter().find_map(|answer| answer.error.as_deref());
            Err(format!("it cannot use the source: {}", why.unwrap_or("no URL responds")))
        };
        Inspection { answers, differences }
    }

    /// Describes each difference between this server and the source that clients would notice.
    async fn compare(&self) -> Result<Vec<String>, Failure> {
        // Wait until this node is up to date, because the leader may have copied the users just
        // now.
        self.node.ready().await?;
        let old_urls = self.visit_source().await?;

        let mut found = Vec::new();
        for listener in &self.listeners {
            found.extend(self.compare_listener(listener, &old_urls).await?);
        }
        for OldUrl { url, .. } in old_urls.iter().filter(|old| old.is_inherited) {
            if is_on_this_machine(url).await && !self.listens_at(url).await {
                found.push(format!("the source serves {url}, where this server would not listen"));
            }
        }

        // Report addresses that this server advertises with a different scheme than the source.
        for own in &self.advertised {
            let at_same_address: Vec<_> = old_urls
                .iter()
                .map(|old| &old.url)
                .filter(|url| has_same_address(url, own))
                .collect();
            if let Some(url) = at_same_address.first()
                && at_same_address.iter().all(|url| url.is_tls != own.is_tls)
            {
                found.push(format!("it advertises {own} instead of {url}"));
            }
        }
        Ok(found)
    }

    /// Runs the test client against each URL of the source, and returns the URLs that serve gRPC.
    /// URLs that are neither advertised nor configured can be discovered only if they are on this
    /// machine.
    async fn visit_source(&self) -> Result<Vec<OldUrl>, Failure> {
        let config = &self.connector.config;
        let members = self.connector.open().await?.members().await?;
        let listed = Vec::from_iter(members.into_iter().flat_map(|member| member.clients));
        let mut guessed = self.guess_source_urls()?;
        guessed.retain(|url| !listed.iter().any(|known| has_same_address(known, url)));
        let mut urls = listed;
        for url in config.urls.iter().chain(&guessed) {
            if !urls.iter().any(|known| has_same_address(known, url)) {
                urls.push(url.clone());
            }
        }

        let visit = async |url| {
            let url = find_scheme(url).await?;
            // The URLs include guesses, so skip those that do not accept a connection.
            let stream = within(&url, TIMEOUT, dial(&url)).await.ok()?;
            let is_local = url.address.is_loopback() && url.host() != WILDCARD_TEST_HOST;
            let reception = Reception::observe(config, &url, stream, is_local).await;
            let is_inherited =
                self.advertised.iter().chain(&guessed).any(|own| has_same_address(own, &url));
            reception.has_grpc().then_some(OldUrl { url, reception, is_inherited })
        };
        Ok(join_all(urls.iter().map(visit)).await.into_iter().flatten().collect())
    }

    /// Guesses at which URLs the source is serving on the ports that this server is waiting for.
    fn guess_source_urls(&self) -> Result<Vec<ClientUrl>, Failure> {
        let mut guessed = Vec::new();
        for ClientListener { url, .. } in self.listeners.iter().filter(|it| it.waits) {
            let at = |host| format!("https://{host}:{}", url.address.port()).parse::<ClientUrl>();
            // Try `https` first. On an `https` address, a Raftwright source also responds to plain
            // HTTP/2, but only to reject each call.
            guessed.push(if is_wildcard(url) {
                at(WILDCARD_TEST_HOST)?
            } else {
                ClientUrl { is_tls: true, ..url.clone() }
            });
            guessed.push(at("127.0.0.1")?);
        }
        Ok(guessed)
    }

    /// Compares one listener with the source, and describes each difference. The rule depends on
    /// the listener:
    ///
    /// - If it takes over URLs of the source, it must match each of them.
    /// - If it is at a new address and is advertised, it must match at least one URL of the source.
    /// - If it is at a new address and is not advertised, it must be no more open than at least one
    ///   URL of the source.
    async fn compare_listener(
        &self,
        listener: &ClientListener,
        old_urls: &[OldUrl],
    ) -> Result<Vec<String>, Failure> {
        let mut compared = Vec::new();
        for old in old_urls {
            if listener.receives_connections_to(&old.url).await {
                let new = self.visit(listener, &old.url).await?;
                compared.push((old, new.differences(&old.reception)));
            }
        }
        // A wildcard listener replaces the source's loopback listener as well as its public ones.
        // That is no new exposure if at least one of the replaced listeners was equally exposed.
        if compared.iter().any(|(_, found)| !found.contains(&Difference::Exposed)) {
            for (_, found) in &mut compared {
                found.retain(|it| *it != Difference::Exposed);
            }
        }

        // The listener is at a new address, so compare it with the most similar URL of the source.
        if compared.is_empty() {
            let advertised = self.advertised_for(listener).await;
            let new = self.visit(listener, advertised.unwrap_or(&listener.url)).await?;
            let candidates = old_urls.iter().map(|old| {
                let mut found = new.differences(&old.reception);
                found.retain(|it| {
                    advertised.is_some() || (it.widens_access() && !listener.is_private)
                });
                (old, found)
            });
            let closest = candidates.min_by_key(|(_, found)| found.len());
            compared.push(closest.ok_or("no URL of the source responds")?);
        }

        compared.dedup_by(|one, other| one.1 == other.1);
        let mut lines = Vec::new();
        for (old, found) in compared {
            for difference in found {
                let verb =
                    if difference.widens_access() { "is more open than" } else { "differs from" };
                lines.push(format!(
                    "{} {verb} the source's {}: {difference}",
                    listener.url, old.url
                ));
            }
        }
        Ok(lines)
    }

    /// Returns the advertised URL through which clients reach a listener, either directly or
    /// possibly through NAT.
    async fn advertised_for(&self, listener: &ClientListener) -> Option<&ClientUrl> {
        for url in &self.advertised {
            let may_lead_there = !listener.url.address.is_loopback() && !self.listens_at(url).await;
            if may_lead_there || listener.receives_connections_to(url).await {
                return Some(url);
            }
        }
        None
    }

    /// Returns `true` if any listener of this server would receive the connections to a URL.
    async fn listens_at(&self, url: &ClientUrl) -> bool {
        join_all(self.listeners.iter().map(|listener| listener.receives_connections_to(url)))
            .await
            .contains(&true)
    }

    /// Runs the test client against a listener through a socket pair. The client uses the host of
    /// `url` as the server name.
    async fn visit(&self, listener: &ClientListener, url: &ClientUrl) -> io::Result<Reception> {
        let (near, far) = tokio::net::UnixStream::pair()?;
        (listener.serve)(far.into_std()?);
        let url = ClientUrl { is_tls: listener.url.is_tls, ..url.clone() };
        let is_local = listener.url.address.is_loopback();
        Ok(Reception::observe(&self.connector.config, &url, near, is_local).await)
    }
}

impl ClientListener {
    /// Returns `true` if this listener would receive the connections to a URL.
    async fn receives_connections_to(&self, url: &ClientUrl) -> bool {
        covers_url(&resolve(&self.url).await, url).await
    }
}

fn has_same_address(one: &ClientUrl, other: &ClientUrl) -> bool {
    one.address.is_same_address(&other.address)
}

fn is_wildcard(url: &ClientUrl) -> bool {
    matches!(url.host(), "0.0.0.0" | "::")
}

async fn resolve(url: &ClientUrl) -> Vec<SocketAddr> {
    lookup_host((url.host(), url.address.port())).await.into_iter().flatten().collect()
}

async fn is_on_this_machine(url: &ClientUrl) -> bool {
    let port = url.address.port();
    covers_url(&[(Ipv4Addr::UNSPECIFIED, port).into(), (Ipv6Addr::UNSPECIFIED, port).into()], url)
        .await
}

/// Returns `true` if one of `listeners` would receive the connections to an address that `url`
/// resolves to.
async fn covers_url(listeners: &[SocketAddr], url: &ClientUrl) -> bool {
    resolve(url).await.into_iter().any(|address| listeners.iter().any(|own| covers(*own, address)))
}

/// Returns `true` if a socket that listens on `listener` would receive the connections to
/// `address`. A wildcard listener covers all addresses of this machine.
#[must_use]
pub fn covers(listener: SocketAddr, address: SocketAddr) -> bool {
    // To test whether an address belongs to this machine, connect a UDP socket to it, which sends
    // no packets. For a local address, the kernel picks that same address, or a loopback address,
    // as the source address.
    let sender = || {
        let socket = UdpSocket::bind((listener.ip(), 0))?;
        socket.connect(address).and_then(|()| socket.local_addr())
    };
    let is_own = || {
        sender()
            .is_ok_and(|from| from.ip().to_canonical() == address.ip() || from.ip().is_loopback())
    };
    listener.port() == address.port()
        && (listener.ip() == address.ip() || listener.ip().is_unspecified() && is_own())
}
