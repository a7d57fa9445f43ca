//! What a program needs that serves many clients at a port of its own: fair turns, batches, a budget and monitoring.
//!
//! Most programs need none of it. Import [`Frontend`] to get these methods on a [`Node`], and [`FrontendBuilder`] for those on a
//! [`Builder`].

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftwright_log::{RealDisk, StateFiles};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::users::Permissions;
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{ClientId, Consistency, Reason, Reply};
use raftwright_server::StateMachine;
use raftwright_server::replica::URGENT;
use tokio::sync::mpsc;

use crate::backup::Restore;
use crate::batch;
use crate::budget::Budget;
use crate::clients::remote_client::{Written, written_from};
pub use crate::clients::tunnel::{Tunnel, TunnelConnection, TunnelFuture};
use crate::event::NodeRequest;
pub use crate::health::BoundedRequests;
use crate::monitor::Monitor;
pub use crate::net::dial::DialError;
pub use crate::net::foreign_peers::ForeignPeers;
pub use crate::net::handshake_socket::HTTP_AT_ENDPOINT;
pub use crate::net::rendezvous::{Met, Rendezvous};
pub use crate::notice::spawn as spawn_thread;
pub use crate::system::set_user_timeout;
use crate::users::Users;
use crate::{Builder, Failure, Faults, Node, PeerTrust, Pending};

/// The methods of a [`Node`] for a front end.
pub trait Frontend<M: StateMachine>: Sized {
    /// Returns a handle for another client of this program, such as a connection to its own port. The server gives
    /// turns to clients, so that one with much work does not delay the others. Its local reads take turns, too.
    #[must_use]
    fn for_new_client(&self) -> Self;

    /// Returns a handle for the tasks of one thread, and a future that must run there as a task of its own.
    ///
    /// All operations that these tasks begin in one go reach the node with one wake-up, and their results come back
    /// with one. Dropping the result of a write or a read cancels it, unless its turn has come. Up to 32 reads of one client
    /// share one request to the server, which takes its turn even if all of them are dropped.
    fn batched(&self) -> (Self, impl Future<Output = ()> + Send + 'static + use<Self, M>);

    /// Returns a handle for few or small writes that other clients must not delay, such as renewals of leases.
    /// They do not wait behind the other writes of this node, nor for their turn at the leader. The leader
    /// also accepts them if [`admits`](crate::state_machine::Admission::admits) is undecided.
    #[must_use]
    fn urgent(&self) -> Self;

    /// Returns a handle for callers that never use [`Admin::result`](crate::Admin::result). Its errors have no [`ClientError::request`],
    /// so a write with an unknown outcome costs no new session.
    #[must_use]
    fn without_request_tokens(&self) -> Self;

    /// Like [`Node::write`], but completes with the position of the command in the log and the encoded response.
    ///
    /// # Errors
    /// [`ClientError::outcome`] says if the command may have been applied.
    fn append(&self, command: M::Command) -> Pending<Written>;

    /// Like [`Node::read`], but `read` runs on this thread, which saves two switches between threads. It blocks the
    /// caller's runtime, so it should take only microseconds, like cloning an `Arc`.
    ///
    /// `permits` tells if a user with limited permissions may see the result. Those permissions are never older than
    /// the state that was read.
    ///
    /// # Errors
    /// The same as for [`Node::read`]; [`Reason::Denied`] without the permission.
    #[expect(
        async_fn_in_trait,
        reason = "callers know the only implementation, and so if its future is Send"
    )]
    async fn read_inline<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T,
        permits: impl FnOnce(&Permissions, &T) -> bool,
    ) -> Result<T, ClientError>;

    /// Like [`Self::read_inline`], but the user needs no particular permission. Use it if every user
    /// may see the result, or if the caller checks the permissions itself.
    ///
    /// # Errors
    /// The time limit has passed, the node has ended, or the user is unknown or has to log in.
    #[expect(async_fn_in_trait, reason = "as for `read_inline`")]
    async fn read_inline_for_any_user<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T,
    ) -> Result<T, ClientError>;

    /// Runs `work` on one of the threads of [`Node::read`], without the state. It may wait for the disk, as a read of a
    /// view does that misses its cache.
    ///
    /// # Errors
    /// The node has ended.
    #[expect(async_fn_in_trait, reason = "as for `read_inline`")]
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError>;

    /// Returns the budget for the clients of this node. A program charges its own listeners to it.
    #[must_use]
    fn budget(&self) -> &Arc<Budget>;

    /// Returns how this node recognises the other members.
    #[must_use]
    fn peers(&self) -> &PeerTrust;

    /// Sets a number that the status of this node contains from now on, such as the length of a queue. It is not
    /// replicated. Use a few short names, because the whole status has to fit into one report.
    fn set_gauge(&self, name: &'static str, value: u64);

    /// Tells a monitor about the calls of clients in other processes from now on, and adds its part to reports. The
    /// node keeps it until it ends. So if it holds a handle, only [`Node::stop`] ends the node.
    fn set_monitor(&self, monitor: Arc<dyn Monitor>);

    /// Sends a probe to each other member. The status of this node has the results in `stats.probes`.
    fn probe_members(&self);

    /// Cuts this node off from the other members, or slows it down, until the next call. This is for experiments:
    /// it needs no root privileges. The faults are not stored.
    fn set_faults(&self, faults: Faults);

    /// Asks a leader to hand its role to another member, and returns at once. The node goes on serving, so a program
    /// can call this before it sends its own clients away.
    fn hand_over(&self);

    /// Passes a request that came through a [`Tunnel`] to the server, with the permissions of this handle's user.
    /// Completes with the reply for the client, which may be a refusal. It has no time limit.
    ///
    /// # Errors
    /// The bytes are no request.
    fn relay(&self, secret: u128, request: &[u8]) -> Result<Pending<Bytes>, ClientError>;
}

impl<M: StateMachine> Frontend<M> for Node<M> {
    fn for_new_client(&self) -> Self {
        let client = self.shared.last_client.fetch_add(1, Ordering::Relaxed) + 1;
        self.with(|admin| admin.client = client)
    }

    fn batched(&self) -> (Self, impl Future<Output = ()> + Send + 'static + use<M>) {
        let mut node = self.clone();
        let shared = Arc::clone(&self.shared);
        let (batches, calls) = mpsc::unbounded_channel();
        node.admin.batches = Some(batches);
        let send = move |calls, inbox| shared.send(NodeRequest::Batch(calls, inbox));
        (node, batch::forward_batches(calls, send))
    }

    fn urgent(&self) -> Self {
        self.with(|admin| admin.client = URGENT)
    }

    fn without_request_tokens(&self) -> Self {
        self.with(|admin| admin.wants_token = false)
    }

    fn append(&self, command: M::Command) -> Pending<Written> {
        self.submit_command(&command, written_from)
    }

    async fn read_inline<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T,
        permits: impl FnOnce(&Permissions, &T) -> bool,
    ) -> Result<T, ClientError> {
        let until = self.begin_read(consistency).await?;
        self.finish_read(until, read, permits).await
    }

    async fn read_inline_for_any_user<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&M) -> T,
    ) -> Result<T, ClientError> {
        self.read_inline(consistency, read, |_permissions, _result| true).await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        let result = self.shared.readers.run(work).await;
        result.ok_or_else(|| ClientError::refused(Reason::ShuttingDown))
    }

    fn budget(&self) -> &Arc<Budget> {
        &self.shared.budget
    }

    fn peers(&self) -> &PeerTrust {
        &self.shared.security.peers
    }

    fn set_gauge(&self, name: &'static str, value: u64) {
        self.shared.observed.set_gauge(name, value);
    }

    fn set_monitor(&self, monitor: Arc<dyn Monitor>) {
        self.shared.send(NodeRequest::SetMonitor(monitor));
    }

    fn probe_members(&self) {
        self.shared.send(NodeRequest::Probe);
    }

    fn set_faults(&self, faults: Faults) {
        self.shared.send(NodeRequest::SetFaults(faults));
    }

    fn hand_over(&self) {
        self.shared.send(NodeRequest::HandOver);
    }

    fn relay(&self, secret: u128, request: &[u8]) -> Result<Pending<Bytes>, ClientError> {
        let Some(Frame::Request { request, .. }) = Frame::from_bytes(request) else {
            return Err(ClientError::refused(Reason::Invalid("the bytes are no request".into())));
        };
        let node = self.with(|admin| admin.relayed_for = Some(ClientId::of_secret(secret)));
        Ok(node.send(request, |success| {
            let reply = Reply { answer: success.answer, forwarded_to: success.forwarded_to };
            Ok(Frame::Reply { id: 0, reply }.to_bytes())
        }))
    }
}

/// The methods of a [`Builder`] for a front end, and for a program that replaces another system.
pub trait FrontendBuilder: Sized {
    /// Sets the [budget](crate::budget) for clients. By default it follows from the limits of the process.
    #[must_use]
    fn budget(self, budget: Arc<Budget>) -> Self;

    /// Names a system that the program replaces. If one of its members dials this node, both are told why that fails.
    #[must_use]
    fn foreign_peers(self, peers: &'static ForeignPeers) -> Self;

    /// Lets a start give up its wait for the server of a [join token](Builder::join). The start calls `is_cancelled` after
    /// each attempt, and fails with [`FailureClass::Refused`](crate::FailureClass::Refused) if that returns `true`.
    #[must_use]
    fn cancel_when(self, is_cancelled: impl Fn() -> bool + Send + 'static) -> Self;

    /// Listens at this node's address without starting it, so that the members of a future cluster can agree on its
    /// first state. Only those who could act as members get an `answer`, which should not block for long. Returns
    /// `None` while the host name of the address does not resolve.
    ///
    /// # Errors
    /// The address is missing or cannot be used.
    fn rendezvous(
        self,
        answer: impl Fn(&str) -> io::Result<Box<dyn Read + Send>> + Send + Sync + 'static,
    ) -> Result<Option<Rendezvous>, Failure>;

    /// Like [`Builder::restore`], for a state from another system. `load` returns it with its users, and with a hash of
    /// its source, so that members with different states refuse each other.
    ///
    /// # Errors
    /// The same as for [`Builder::restore`], before `load` is called; any error of `load`.
    fn import<M: StateMachine + Default, E: From<Failure>>(
        &self,
        token: &str,
        load: impl FnOnce() -> Result<(M, Users, u128), E>,
    ) -> Result<Restore, E>;
}

impl FrontendBuilder for Builder {
    fn budget(mut self, budget: Arc<Budget>) -> Self {
        self.budget = Some(budget);
        self
    }

    fn foreign_peers(mut self, peers: &'static ForeignPeers) -> Self {
        self.security.foreign_peers = Some(peers);
        self
    }

    fn cancel_when(mut self, is_cancelled: impl Fn() -> bool + Send + 'static) -> Self {
        self.is_cancelled = Box::new(is_cancelled);
        self
    }

    fn rendezvous(
        self,
        answer: impl Fn(&str) -> io::Result<Box<dyn Read + Send>> + Send + Sync + 'static,
    ) -> Result<Option<Rendezvous>, Failure> {
        Rendezvous::open(self, Box::new(answer))
    }

    fn import<M: StateMachine + Default, E: From<Failure>>(
        &self,
        token: &str,
        load: impl FnOnce() -> Result<(M, Users, u128), E>,
    ) -> Result<Restore, E> {
        self.restore_loaded(token, load)
    }
}

/// Returns a place for the [files](crate::state_machine::FileStorage) of a state that is built for
/// [`FrontendBuilder::import`]. The place is on the volume that has `data_dir`, or
/// will have it. The files have no names, so nothing stays there.
///
/// # Errors
/// No directory on the way to `data_dir` can be opened.
pub fn scratch_files(data_dir: &Path) -> io::Result<StateFiles> {
    let dir = std::path::absolute(data_dir)?;
    let existing = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(&dir);
    Ok(raftwright_log::scratch_files(Arc::new(RealDisk::open(existing)?)))
}
