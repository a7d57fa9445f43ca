//! The threads that accept and open connections, with their handshakes. So the event loop does not wait
//! for cryptography, however many clients connect at once, and neither do connections to other members.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, TcpListener};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftwright_server::server::DialId;
use rustix::event::{PollFd, Timespec, poll};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::budget::{Budget, ConnectionPermit};
use crate::event::ReactorEvent;
use crate::net::dial;
use crate::net::transport::NewConnection;
use crate::notice;
use crate::security::handshake::explain_answer;
use crate::security::policy::{DeniedMember, PeerTrust, Security};
use crate::system;
use crate::threads::{DetachedRuntime, JoinOnDrop, lock};

/// Time for the handshake of an inbound connection, at most.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// More time if the names in a certificate are resolved, which takes 5 s for each silent name server.
const LOOKUPS_MAX: Duration = Duration::from_secs(25);

/// Handshakes under way at the same time with one other machine, at most. Further ones wait.
const HANDSHAKES_MAX: usize = 32;

/// Number of other machines at which those without a handshake are forgotten.
const MACHINES_MAX: usize = 1024;

/// Approximate memory of an idle connection, in bytes.
const CONNECTION_BYTES: usize = 16 * 1024;

/// Pause after an error of a listening socket: no descriptor is free, or the other end has gone.
pub(super) const ACCEPT_RETRY: Duration = Duration::from_millis(10);

/// The two running threads. They end when this value is dropped.
#[derive(Debug)]
pub(crate) struct HandshakeThreads {
    accepting: RuntimeThread,
    dialling: RuntimeThread,
    pub(crate) security: Arc<Security>,
}

/// What the tasks for inbound connections share.
struct Acceptor {
    security: Arc<Security>,
    /// Own address of the server, for refused connections.
    address: String,
    budget: Arc<Budget>,
    events: UnboundedSender<ReactorEvent>,
    /// Limits of the handshakes with each other machine, so that one machine can neither take all time and
    /// memory for them, nor the permits of the others.
    limits: Mutex<BTreeMap<IpAddr, Arc<Semaphore>>>,
}

/// A thread that runs the tasks of a runtime.
#[derive(Debug)]
pub(super) struct RuntimeThread {
    pub(super) runtime: Handle,
    _stop: oneshot::Sender<()>,
    /// It owns the listening sockets. They must be closed when the node has ended.
    _thread: JoinOnDrop,
}

impl RuntimeThread {
    pub(super) fn start(name: &str) -> io::Result<Self> {
        let runtime = DetachedRuntime::new()?;
        let handle = runtime.get().handle().clone();
        let (_stop, stopped) = oneshot::channel::<()>();
        let thread = notice::spawn(name, move || drop(runtime.get().block_on(stopped)))?;
        Ok(Self { runtime: handle, _stop, _thread: JoinOnDrop(Some(thread)) })
    }
}

impl HandshakeThreads {
    pub(crate) fn start(security: Arc<Security>) -> io::Result<Self> {
        let accepting = RuntimeThread::start("raft-accept")?;
        let dialling = RuntimeThread::start("raft-dial")?;
        Ok(Self { accepting, dialling, security })
    }

    /// Returns a runtime for small tasks that end with the node, and do not depend on its event loop.
    pub(crate) const fn runtime(&self) -> &Handle {
        &self.dialling.runtime
    }

    /// Sets the cluster of which this server is a member, for the next handshakes.
    pub(crate) fn set_cluster(&self, cluster: Option<u128>) {
        *lock(&self.security.cluster) = cluster;
    }

    /// Returns the seconds until the first certificate of this server expires; `None` without one.
    pub(crate) fn certificate_seconds_left(&self) -> Option<i64> {
        self.security.all_certificates().map(|(certificates, _)| certificates.seconds_left()).min()
    }

    /// Accepts connections from these listening sockets for as long as the node runs.
    pub(crate) fn accept_from(
        &self,
        listeners: Vec<TcpListener>,
        address: String,
        budget: Arc<Budget>,
        events: UnboundedSender<ReactorEvent>,
    ) -> io::Result<()> {
        let _runtime = self.accepting.runtime.enter();
        for (certificates, users) in self.security.all_certificates() {
            tokio::spawn(Arc::clone(certificates).reload_on_change(users));
        }
        if let Some(file) = self.security.secret_file.clone() {
            let security = Arc::clone(&self.security);
            let events = events.clone();
            let on_withdrawal = move || {
                security.join_tokens.clear();
                // The node may have ended.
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

    /// Connects to the address of another server. Its machine must answer within `time_limit`.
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
                // A partition may begin during the handshake.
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
                let _sent = events.send(ReactorEvent::Denied { text });
            }
            // The server may have restarted since the dial.
            let _sent = events.send(ReactorEvent::Dialled { dial, result });
        };
        self.dialling.runtime.spawn(task).abort_handle()
    }
}

impl Acceptor {
    /// Accepts connections. While one waits for its permit, later ones wait in the queue of the system.
    async fn run(self: Arc<Self>, listener: tokio::net::TcpListener) {
        loop {
            let Ok((stream, peer)) = listener.accept().await else {
                sleep(ACCEPT_RETRY).await;
                continue;
            };
            match self.budget.admit(&stream, peer.ip(), CONNECTION_BYTES).await {
                Some(permit) => _ = tokio::spawn(Arc::clone(&self).accept(stream, permit)),
                // The node may have ended.
                None => _ = self.events.send(ReactorEvent::ConnectionLimit),
            }
        }
    }

    /// Passes a new connection to the reactor after its handshake, or tells why it was refused.
    async fn accept(self: Arc<Self>, stream: TcpStream, permit: ConnectionPermit) {
        let Ok(from) = stream.peer_addr().map(|peer| peer.ip().to_canonical()) else { return };
        let done = tokio::select! {
            () = permit.displaced() => None,
            done = self.shake_hands(stream, from) => Some(done),
        };
        let event = match done {
            None => ReactorEvent::ConnectionLimit,
            Some(Ok(Some(connection))) => ReactorEvent::Accepted { connection, permit },
            Some(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
                let text = format!("refused a connection from {from}: {error}");
                match DeniedMember::in_error(&error) {
                    Some(cause) => ReactorEvent::DeniedMember { cause, from },
                    None => ReactorEvent::Denied { text },
                }
            }
            // The other end has got its answer, has gone, or speaks no protocol of this server.
            Some(_) => return,
        };
        // The node may have ended.
        let _sent = self.events.send(event);
    }

    async fn shake_hands(
        &self,
        stream: TcpStream,
        peer: IpAddr,
    ) -> io::Result<Option<NewConnection>> {
        // Wait for the first byte before taking a permit, so that idle connections hold none.
        let Ok(Ok(_)) = timeout(HANDSHAKE_MAX, stream.peek(&mut [0])).await else {
            return Ok(None);
        };
        let handshake_permit = match peer.is_loopback() {
            true => None,
            // The semaphore is never closed.
            false => self.handshake_semaphore(peer).acquire_owned().await.ok(),
        };
        if is_closed_by_peer(&stream) {
            return Ok(None);
        }

        let mut handshake = pin!(self.security.secure_accepted(stream, &self.address));
        let result = timeout(HANDSHAKE_MAX, &mut handshake).await;
        drop(handshake_permit);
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

/// Returns `true` if the other end has closed the connection, perhaps after it has sent something. Then a
/// handshake would be in vain.
fn is_closed_by_peer(stream: &TcpStream) -> bool {
    let mut end = [PollFd::new(stream, system::CLOSED_BY_PEER)];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut end, Some(&now)).is_ok_and(|ended| ended > 0)
}
