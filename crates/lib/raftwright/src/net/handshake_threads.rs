//! The two threads that establish connections: one accepts inbound connections and the other opens
//! outbound ones. Both run the TLS handshake and then pass the connection to the reactor (the
//! node's event loop).
//!
//! Handshakes are CPU-intensive. With separate threads, a burst of new clients delays neither the
//! event loop nor this server's connection attempts to other members.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, TcpListener};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftwright_log::NodeState;
use raftwright_replica::notice::Notice;
use raftwright_replica::server::DialId;
use rustix::event::{PollFd, Timespec, poll};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::budget::{Budget, ConnectionPermit};
use crate::event::ReactorEvent;
use crate::net::connection::CONNECTION_BYTES;
use crate::net::dial;
use crate::net::transport::{HANDSHAKE_MAX, NewConnection};
use crate::security::handshake::explain_answer;
use crate::security::policy::{DeniedMember, PeerTrust, Security};
use crate::threads::{DetachedRuntime, JoinOnDrop, lock};
use crate::{notice, system};

/// Additional time for a handshake with peer certificates, which may have to resolve the host names
/// in the certificate. Each unresponsive name server adds 5 s to a lookup.
pub(super) const LOOKUPS_MAX: Duration = Duration::from_secs(25);

/// Maximum number of concurrent handshakes per remote IP address. Further connections wait.
const HANDSHAKES_MAX: usize = 32;

/// How long a connection may wait for one of those handshakes to finish.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// When this many IP addresses are tracked, those with no handshake in progress are forgotten.
const MACHINES_MAX: usize = 1024;

/// Delay before retrying a failed `accept`. It fails if the process is out of file descriptors, or
/// if the remote end has already disconnected.
pub(super) const ACCEPT_RETRY: Duration = Duration::from_millis(10);

/// Handle to the two handshake threads. Dropping it stops them.
#[derive(Debug)]
pub(crate) struct HandshakeThreads {
    accepting: RuntimeThread,
    dialling: RuntimeThread,
    pub(crate) security: Arc<Security>,
}

/// State shared by the tasks that handle inbound connections.
struct Acceptor {
    security: Arc<Security>,
    /// This server's address, which is included in rejection messages.
    address: String,
    budget: Arc<Budget>,
    events: UnboundedSender<ReactorEvent>,
    /// Limits the concurrent handshakes of each remote IP address. This keeps one machine from
    /// using all the CPU time and memory for handshakes, or all the connection permits.
    limits: Mutex<BTreeMap<IpAddr, Arc<Semaphore>>>,
}

/// A thread that runs a single-threaded tokio runtime until this value is dropped.
#[derive(Debug)]
pub(super) struct RuntimeThread {
    pub(super) runtime: Handle,
    _stop: oneshot::Sender<()>,
    /// The thread owns the listening sockets. Joining it guarantees that they are closed by the
    /// time the node has stopped.
    _thread: JoinOnDrop,
}

impl RuntimeThread {
    pub(super) fn start(name: &str) -> io::Result<Self> {
        let runtime = DetachedRuntime::with_log_context()?;
        let handle = runtime.get().handle().clone();
        let (_stop, stopped) = oneshot::channel::<()>();
        let thread = notice::spawn(name, move || {
            // The wait finishes with an error when the sender is dropped, which is the signal to
            // stop.
            let _stopped = runtime.get().block_on(stopped);
        })?;
        Ok(Self { runtime: handle, _stop, _thread: JoinOnDrop(Some(thread)) })
    }
}

impl HandshakeThreads {
    pub(crate) fn start(security: Arc<Security>) -> io::Result<Self> {
        let accepting = RuntimeThread::start("raft-accept")?;
        let dialling = RuntimeThread::start("raft-dial")?;
        Ok(Self { accepting, dialling, security })
    }

    /// Returns a runtime for small background tasks. They run independently of the event loop and
    /// are canceled when the node stops.
    pub(crate) const fn runtime(&self) -> &Handle {
        &self.dialling.runtime
    }

    /// Sets the cluster that this server reports in future handshakes, and the clusters that it replaces.
    pub(crate) fn set_cluster(&self, cluster: Option<u128>, directory: &NodeState) {
        *lock(&self.security.cluster) = cluster;
        if let NodeState::Member(me) = directory {
            lock(&self.security.replaced).clone_from(&me.lineage.replaced);
        }
    }

    /// Starts accepting connections on `listeners` until the node stops. Also starts the tasks that
    /// reload the certificates and the cluster secret when their files change.
    pub(crate) fn accept_from(
        &self,
        listeners: Vec<TcpListener>,
        address: String,
        budget: Arc<Budget>,
        events: UnboundedSender<ReactorEvent>,
    ) -> io::Result<()> {
        let _guard = self.accepting.runtime.enter();
        for (certificates, users) in self.security.all_certificates() {
            let events = events.clone();
            let on_reload = move |reloaded: &Arc<_>| {
                // The node may have stopped already.
                let _sent = events.send(ReactorEvent::CertificatesReloaded(Arc::clone(reloaded)));
            };
            tokio::spawn(Arc::clone(certificates).reload_on_change(users, on_reload));
        }
        if let Some(file) = self.security.secret_file.clone() {
            let security = Arc::clone(&self.security);
            let events = events.clone();
            let on_withdrawal = move || {
                security.join_tokens.clear();
                // The node may have stopped already.
                let _sent = events.send(ReactorEvent::SecretWithdrawn);
            };
            tokio::spawn(self.security.secret.clone().reload_on_change(file, on_withdrawal));
        }

        let security = Arc::clone(&self.security);
        let acceptor =
            Arc::new(Acceptor { security, address, budget, events, limits: Mutex::default() });
        for listener in listeners {
            tokio::spawn(Arc::clone(&acceptor).run(tokio::net::TcpListener::from_std(listener)?));
        }
        Ok(())
    }

    /// Starts connecting to another server in the background. The result is sent to `events` as
    /// [`ReactorEvent::Dialled`].
    ///
    /// `time_limit` is the timeout for the TCP connection attempt.
    pub(crate) fn dial(
        &self,
        dial: DialId,
        address: String,
        with_keys: bool,
        time_limit: Duration,
        events: UnboundedSender<ReactorEvent>,
    ) -> AbortHandle {
        let security = Arc::clone(&self.security);
        let task = async move {
            let connect = async {
                let (stream, address) = dial::connect(&address, time_limit).await?;
                // Do not hang if a network partition begins during the handshake.
                system::set_user_timeout(&stream, 2 * time_limit)?;
                security
                    .secure_dialled(stream, &address, with_keys)
                    .await
                    .map_err(|error| explain_answer(error, security.foreign_peers))
            };
            let result = connect.await;
            if let Err(error) = &result
                && error.kind() == ErrorKind::PermissionDenied
            {
                let text = format!("cannot connect to {address}: {error}");
                let _sent = events.send(ReactorEvent::DialDenied { text });
            }
            // The node may have stopped already.
            let _sent = events.send(ReactorEvent::Dialled { dial, result });
        };
        self.dialling.runtime.spawn(task).abort_handle()
    }
}

/// A listening socket that frees its port when it is dropped. Closing it is not enough, because a
/// child process that the application is just starting holds a copy until it calls `exec`.
struct Listening(tokio::net::TcpListener);

impl Drop for Listening {
    fn drop(&mut self) {
        // Systems other than Linux reject this for a listening socket.
        let _stopped = socket2::SockRef::from(&self.0).shutdown(std::net::Shutdown::Both);
    }
}

impl Acceptor {
    /// Runs the accept loop. While a new connection waits for a permit, later connections wait in
    /// the OS listen backlog.
    async fn run(self: Arc<Self>, listener: tokio::net::TcpListener) {
        let listener = Listening(listener);
        // Each kind of error is logged once, because it may recur at every retry.
        let mut logged = BTreeSet::new();
        loop {
            let (stream, peer) = match listener.0.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // A client that gives up early is not a problem of this server.
                    if error.kind() != ErrorKind::ConnectionAborted
                        && logged.insert(error.raw_os_error())
                    {
                        let what = format!("cannot accept a connection: {error}; retrying");
                        notice::emit(&Notice::Warning(what));
                    }
                    sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            match self.budget.admit(&stream, peer.ip()).await {
                Some(permit) => {
                    tokio::spawn(Arc::clone(&self).accept(stream, permit));
                }
                // The node may have stopped already.
                None => _ = self.events.send(ReactorEvent::ConnectionLimit),
            }
        }
    }

    /// Runs the handshake of an inbound connection. Then passes the connection to the reactor, or
    /// reports why it was rejected.
    async fn accept(self: Arc<Self>, stream: TcpStream, permit: ConnectionPermit) {
        let _guard = permit.account().charge(CONNECTION_BYTES);
        let Ok(from) = stream.peer_addr().map(|peer| peer.ip().to_canonical()) else { return };
        let done = tokio::select! {
            () = permit.evicted() => None,
            done = self.run_handshake(stream, from) => Some(done),
        };
        let event = match done {
            None => ReactorEvent::ConnectionLimit,
            Some(Ok(Some(connection))) => ReactorEvent::Accepted { connection, permit },
            Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
                match DeniedMember::in_error(&error) {
                    Some(cause) => ReactorEvent::DeniedMember { cause, from },
                    None => ReactorEvent::Denied { from, why: error.to_string() },
                }
            }
            // There is nothing to report: a join token exchange has completed, the remote end has
            // disconnected, or it speaks an unknown protocol.
            Some(_) => return,
        };
        // The node may have stopped already.
        let _sent = self.events.send(event);
    }

    /// Runs the handshake, subject to the timeouts and the concurrency limit per IP address.
    /// Returns `None` if there is no connection to pass on.
    async fn run_handshake(
        &self,
        stream: TcpStream,
        peer: IpAddr,
    ) -> io::Result<Option<NewConnection>> {
        // Wait for the first byte before taking a handshake slot, so that idle connections do not
        // occupy one.
        let Ok(Ok(_)) = timeout(HANDSHAKE_MAX, stream.peek(&mut [0])).await else {
            return Ok(None);
        };
        let handshake_permit = if peer.is_loopback() {
            None
        } else {
            // The semaphore is never closed.
            timeout(QUEUE_TIMEOUT, self.handshake_semaphore(peer).acquire_owned()).await?.ok()
        };
        if is_closed_by_peer(&stream) {
            return Ok(None);
        }

        let mut handshake = pin!(self.security.secure_accepted(stream, &self.address));
        let result = timeout(HANDSHAKE_MAX, &mut handshake).await;
        drop(handshake_permit);
        // With peer certificates, a slow handshake may be waiting for DNS, so allow more time.
        match (result, &self.security.peers) {
            (Err(_), PeerTrust::Certificates(_)) => timeout(LOOKUPS_MAX, handshake).await?,
            (result, _) => result?,
        }
    }

    fn handshake_semaphore(&self, peer: IpAddr) -> Arc<Semaphore> {
        let mut limits = lock(&self.limits);
        if limits.len() >= MACHINES_MAX {
            limits.retain(|_, limit| Arc::strong_count(limit) > 1);
        }
        Arc::clone(limits.entry(peer).or_insert_with(|| Arc::new(Semaphore::new(HANDSHAKES_MAX))))
    }
}

/// Returns `true` if the remote end has closed the connection, even if unread data remains. A
/// handshake on such a connection would be wasted work.
fn is_closed_by_peer(stream: &TcpStream) -> bool {
    let mut end = [PollFd::new(stream, system::CLOSED_BY_PEER)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut end, Some(&now)).is_ok_and(|ended| ended > 0)
}
