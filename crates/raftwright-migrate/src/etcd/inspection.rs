//! What a member of a standby finds out before a promotion: whether the source answers it, and whether it would receive
//! clients as the source does.
//!
//! Comparing settings is not enough: those of the source are unknown, and files may have changed.
//! So the same test client connects to the source and to this server. The source may still hold
//! this server's ports, so the client reaches this server through a Unix socket pair.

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

/// Maximum number of requests that wait. Further ones get no answer.
const WAITING_MAX: usize = 8;

/// A host at which only a listener for all addresses answers.
const ANY_HOST: &str = "127.255.255.254";

type Done = Box<dyn FnOnce(Value) + Send>;

/// Result of an inspection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inspection {
    /// What this member gets at the URLs of its source.
    pub answers: Vec<SourceAnswer>,
    /// What clients would find different here, or why that is unknown. These are texts, so that a command of any
    /// version can show them.
    pub differences: Result<Vec<String>, String>,
}

/// A TCP address at which this server has etcd's API, or will have it.
#[derive(Clone, derive_more::Debug)]
pub struct ClientListener {
    /// Its host may stand for all addresses.
    pub url: ClientUrl,
    /// The source has the port, on this machine.
    pub waits: bool,
    /// Only chosen users of this machine get in without a password.
    pub is_private: bool,
    /// Serves a socket that does not block, as if it had connected there.
    #[debug(skip)]
    pub serve: Arc<dyn Fn(UnixStream) + Send + Sync>,
}

/// The thread that makes inspections. It ends when this value is dropped.
#[derive(Debug)]
pub struct Inspector(SyncSender<Done>);

struct Member {
    node: Node<Store>,
    connector: Connector,
    listeners: Vec<ClientListener>,
    advertised: Vec<ClientUrl>,
}

/// A URL at which the source serves clients.
struct OldUrl {
    url: ClientUrl,
    reception: Reception,
    /// Its clients will come to this server.
    is_inherited: bool,
}

impl Inspector {
    /// Starts the thread for a server with these listeners, which advertises these client URLs. The thread ends when the
    /// inspector is dropped.
    ///
    /// # Errors
    /// The system has no thread left.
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
                let inspection = runtime.ok().and_then(|runtime| runtime.block_on(inspect));
                done(serde_json::to_value(inspection).unwrap_or_default());
            }
        };
        Ok((Self(request_sender), spawn_thread("inspector", run)?))
    }

    /// Queues an inspection, and passes its result to `done`.
    pub fn ask(&self, done: Done) {
        // If too many wait, the asker times out.
        let _queued = self.0.try_send(done);
    }
}

impl Member {
    async fn inspect(&self) -> Inspection {
        let answers = self.connector.answers().await;
        let differences = match answers.iter().any(|answer| answer.error.is_none()) {
            true => self.compare().await.map_err(|why| why.to_string()),
            false => {
                let why = answers.iter().find_map(|answer| answer.error.as_deref());
                Err(format!("it cannot use the source: {}", why.unwrap_or("no URL answers")))
            }
        };
        Inspection { answers, differences }
    }

    async fn compare(&self) -> Result<Vec<String>, Failure> {
        // The users may just have been copied.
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
        for own in &self.advertised {
            let same = || old_urls.iter().map(|old| &old.url).filter(|url| is_same_place(url, own));
            if let Some(url) = same().next().filter(|_| same().all(|url| url.is_tls != own.is_tls))
            {
                found.push(format!("it advertises {own} in the place of {url}"));
            }
        }
        Ok(found)
    }

    /// Returns all URLs of the source that answer. Those that it does not advertise are found only on this machine.
    async fn visit_source(&self) -> Result<Vec<OldUrl>, Failure> {
        let config = &self.connector.config;
        let members = self.connector.open().await?.members().await?;
        let listed = Vec::from_iter(members.into_iter().flat_map(|member| member.clients));
        let mut guessed = self.guess_source_urls()?;
        guessed.retain(|url| !listed.iter().any(|known| is_same_place(known, url)));
        let mut urls = listed;
        for url in config.urls.iter().chain(&guessed) {
            if !urls.iter().any(|known| is_same_place(known, url)) {
                urls.push(url.clone());
            }
        }

        let visit = async |url| {
            let url = find_scheme(url).await?;
            let stream = within(&url, TIMEOUT, dial(&url)).await.ok()?;
            let is_local = url.address.is_loopback() && url.host() != ANY_HOST;
            let reception = Reception::observe(config, &url, stream, is_local).await;
            let is_inherited =
                self.advertised.iter().chain(&guessed).any(|own| is_same_place(own, &url));
            reception.has_grpc().then_some(OldUrl { url, reception, is_inherited })
        };
        Ok(join_all(urls.iter().map(visit)).await.into_iter().flatten().collect())
    }

    /// Returns the URLs at which the source may serve the ports for which this server waits.
    fn guess_source_urls(&self) -> Result<Vec<ClientUrl>, Failure> {
        let mut guessed = Vec::new();
        for ClientListener { url, .. } in self.listeners.iter().filter(|it| it.waits) {
            let at = |host| format!("https://{host}:{}", url.address.port()).parse::<ClientUrl>();
            // A server of this project also speaks HTTP/2 at an address for https, only to refuse each call.
            guessed.push(if is_wildcard(url) {
                at(ANY_HOST)?
            } else {
                ClientUrl { is_tls: true, ..url.clone() }
            });
            guessed.push(at("127.0.0.1")?);
        }
        Ok(guessed)
    }

    /// A listener must equal each URL whose place it takes. One at a new place must equal some URL of the source if it
    /// is advertised, and must otherwise be no more open than one.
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
        // A listener for all addresses takes the place of one for loopback, among others.
        if compared.iter().any(|(_, found)| !found.contains(&Difference::Exposed)) {
            for (_, found) in &mut compared {
                found.retain(|it| *it != Difference::Exposed);
            }
        }

        if compared.is_empty() {
            let advertised = self.advertised_for(listener).await;
            let new = self.visit(listener, advertised.unwrap_or(&listener.url)).await?;
            let counts =
                |it: &Difference| advertised.is_some() || it.opens() && !listener.is_private;
            let each = old_urls.iter().map(|old| {
                (old, Vec::from_iter(new.differences(&old.reception).into_iter().filter(counts)))
            });
            let closest = each.min_by_key(|(_, found)| found.len());
            compared.push(closest.ok_or("no URL of the source answers")?);
        }

        compared.dedup_by(|one, other| one.1 == other.1);
        let describe = |old: &OldUrl, difference: &Difference| {
            let verb = if difference.opens() { "is more open than" } else { "differs from" };
            format!("{} {verb} the source's {}: {difference}", listener.url, old.url)
        };
        Ok(compared
            .iter()
            .flat_map(|(old, found)| found.iter().map(|it| describe(old, it)))
            .collect())
    }

    /// Returns the advertised URL that leads to a listener, perhaps through a translation of addresses.
    async fn advertised_for(&self, listener: &ClientListener) -> Option<&ClientUrl> {
        for url in &self.advertised {
            let may_lead_there = !listener.url.address.is_loopback() && !self.listens_at(url).await;
            if may_lead_there || listener.receives_connections_to(url).await {
                return Some(url);
            }
        }
        None
    }

    async fn listens_at(&self, url: &ClientUrl) -> bool {
        join_all(self.listeners.iter().map(|listener| listener.receives_connections_to(url)))
            .await
            .contains(&true)
    }

    /// Enters a listener as a client that knows it by the host of this URL.
    async fn visit(&self, listener: &ClientListener, url: &ClientUrl) -> io::Result<Reception> {
        let (near, far) = tokio::net::UnixStream::pair()?;
        (listener.serve)(far.into_std()?);
        let url = ClientUrl { is_tls: listener.url.is_tls, ..url.clone() };
        let is_local = listener.url.address.is_loopback();
        Ok(Reception::observe(&self.connector.config, &url, near, is_local).await)
    }
}

impl ClientListener {
    /// Returns `true` if this listener would get the connections to a URL.
    async fn receives_connections_to(&self, url: &ClientUrl) -> bool {
        covers_url(&resolve(&self.url).await, url).await
    }
}

fn is_same_place(one: &ClientUrl, other: &ClientUrl) -> bool {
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

async fn covers_url(listeners: &[SocketAddr], url: &ClientUrl) -> bool {
    resolve(url).await.into_iter().any(|address| listeners.iter().any(|own| covers(*own, address)))
}

/// Returns `true` if a listener gets the connections to an address.
#[must_use]
pub fn covers(listener: SocketAddr, address: SocketAddr) -> bool {
    // The system sends to an address of its own from that address. To connect a UDP socket sends nothing.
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
