//! [`Client`], which connects to a cluster over the network. It passes each operation to a
//! [`Driver`], which does the I/O.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_protocol::client_core::{ClientError, ClientNotice, Op, Success};
use raftwright_protocol::{Address, Answer, Consistency, ReadAnswer, Request, WaitCondition};
use tokio::sync::mpsc;

use crate::Raw;
use crate::batch::Submission;
use crate::clients::admin::{Admin, DEFAULT_TIMEOUT, Served, take};
use crate::clients::driver::Driver;
use crate::clients::encoding::response_of_applied;
use crate::clients::pending::{Pending, unexpected_answer};
use crate::clients::tunnel::Tunnel;
use crate::security::certificates::ClientCertificate;
use crate::security::policy::PeerTrust;
use crate::security::secret::Secret;
use crate::threads::{DetachedRuntime, JoinOnDrop};

/// The settings of a [`Client`]. Start from `ClientOptions::default()`, and set the fields that you
/// need.
#[non_exhaustive]
#[derive(derive_more::Debug)]
#[debug("ClientOptions {{ timeout: {timeout:?}, .. }}")]
pub struct ClientOptions {
    /// The timeout for an operation, including all retries. The default is 5 s.
    pub timeout: Duration,
    /// Uses a one-shot session, which is meant for a client that sends a single write. The cluster
    /// limits one-shot sessions separately, so they never evict the sessions of long-lived clients.
    pub one_shot: bool,
    /// Fails all pending operations with the connection error as soon as a connection attempt
    /// fails, instead of retrying. This is useful for a client that monitors a single server.
    pub fail_fast: bool,
    /// A callback that receives progress notices, which you can show to the user while operations
    /// are pending.
    #[doc(hidden)]
    pub notices: Option<Box<dyn FnMut(ClientNotice) + Send>>,
    /// The cluster secret, to authenticate with servers on other machines.
    pub cluster_secret: Secret,
    /// A certificate to authenticate with, instead of a secret.
    pub certificate: Option<ClientCertificate>,
    /// Connects to servers on other machines without encryption or authentication. The servers must
    /// run with [`Builder::insecure`](crate::Builder::insecure).
    pub insecure: bool,
    /// The users on this machine whose servers need not prove the secret, besides root and this
    /// process's own user. Nothing is sent to the others without that proof. The default is `None`, which
    /// trusts all local users.
    pub local_servers: Option<crate::LocalUsers>,
    /// Lets a member authenticate as a peer when it queries the status of other members. Set it to
    /// the value of [`Node::peers`](crate::Node::peers).
    #[doc(hidden)]
    pub peers: PeerTrust,
    /// The [name](crate::StateMachine::NAME) of the state machine that the client expects. Servers
    /// that run a different state machine reject the client. By default, the client accepts any
    /// server.
    pub state_machine: Option<&'static str>,
    /// Connects to the servers through another protocol, which provides its own encryption and
    /// authentication.
    #[doc(hidden)]
    pub tunnel: Option<Arc<dyn Tunnel>>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: DEFAULT_TIMEOUT,
            one_shot: false,
            fail_fast: false,
            notices: None,
            cluster_secret: Secret::default(),
            certificate: None,
            insecure: false,
            local_servers: None,
            peers: PeerTrust::Secret,
            state_machine: None,
            tunnel: None,
        }
    }
}

/// A network client for a cluster, which sends commands and queries as raw bytes. For a typed
/// interface, see [`TypedClient`](crate::client::TypedClient).
///
/// Any number of operations can run concurrently. Each write takes effect only once, even if the
/// client has to resend it. Dropping the client does not wait for operations in progress.
///
/// `Client` dereferences to [`Admin`], which provides cluster administration.
#[derive(Debug, derive_more::Deref)]
pub struct Client(Admin);

/// Sends operations to a client's driver. Dropping it closes the channel, which stops the driver.
struct DriverHandle {
    submit: mpsc::UnboundedSender<Submission>,
    _thread: JoinOnDrop,
}

/// The result of a successful write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// Position of the write in the log.
    pub at: LogId,
    /// The state machine's encoded response.
    pub response: Bytes,
    /// Servers that handled the request.
    pub served: Served,
}

/// Converts the reply to a write into a [`Written`].
pub(crate) fn written_from(success: Success) -> Result<Written, ClientError> {
    let Success { answer: Answer::Written { at, response }, contacted, forwarded_to } = success
    else {
        return Err(unexpected_answer());
    };
    let served = Served { contacted, forwarded_to };
    Ok(Written { at, response: response_of_applied::<Raw, _>(&response)?, served })
}

impl Client {
    /// Creates a client that runs on its own thread.
    ///
    /// The client tries the endpoints in order until one responds. Any member works as an endpoint,
    /// because members forward requests to the leader when necessary.
    ///
    /// # Errors
    /// Fails if the operating system cannot create a thread.
    pub fn new(
        endpoints: impl IntoIterator<Item = Address>,
        options: ClientOptions,
    ) -> io::Result<Self> {
        let (submit, submissions) = mpsc::unbounded_channel();
        let driver = Driver::new(endpoints, options, submissions);
        let runtime = DetachedRuntime::new()?;
        let run = move || runtime.get().block_on(driver.run());
        let thread = std::thread::Builder::new().name("raft-client".into()).spawn(run)?;
        Ok(DriverHandle { submit, _thread: JoinOnDrop(Some(thread)) }.into_client())
    }

    /// Creates a client that runs on your tokio runtime instead of on its own thread. Use this if
    /// you already have a runtime, or to run many clients on one thread.
    ///
    /// The client makes progress only while the returned future is polled. The runtime must have
    /// I/O and timers enabled. The future completes when the client is dropped.
    pub fn local(
        endpoints: impl IntoIterator<Item = Address>,
        options: ClientOptions,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (submit, submissions) = mpsc::unbounded_channel();
        let driver = Driver::new(endpoints, options, submissions);
        (DriverHandle { submit, _thread: JoinOnDrop(None) }.into_client(), driver.run())
    }

    /// Appends a command to the log, and completes when the command is committed and applied. A
    /// command is limited to 16 MiB.
    ///
    /// # Errors
    /// [`ClientError::outcome`](crate::ClientError::outcome) tells you whether the command may have
    /// been applied.
    pub fn write(&self, command: impl Into<Bytes>) -> Pending<Written> {
        self.submit(Op::Write(command.into()), written_from)
    }

    /// Sends a query to the state machine. Any member can respond, and `consistency` determines how
    /// recent its state has to be.
    ///
    /// # Errors
    /// Fails if the timeout expires, or if the user is not allowed to run this query.
    pub fn read(&self, query: impl Into<Bytes>, consistency: Consistency) -> Pending<ReadAnswer> {
        let request = Request::Read { query: query.into(), consistency, wait: None };
        self.send(request, take!(Answer::Read(answer) => answer))
    }

    /// Long-polls for changes. The query runs when the state machine's version has passed
    /// `wait.after`, or when `wait.within` milliseconds have elapsed.
    ///
    /// Every [`ReadAnswer`] contains a version that you can use as `wait.after`. The contacted
    /// member first confirms that it is not behind the rest of the cluster. If it cannot confirm
    /// that, the client tries the next endpoint.
    #[doc(hidden)]
    pub fn read_changes(
        &self,
        query: impl Into<Bytes>,
        wait: WaitCondition,
    ) -> Pending<ReadAnswer> {
        let query = query.into();
        let consistency = Consistency::Linearizable;
        let request = Request::Read { query, consistency, wait: Some(wait) };
        self.send(request, take!(Answer::Read(answer) => answer))
    }

    /// Closes the client's session, so that the cluster can discard the responses that it stores
    /// for deduplication. Call this after all writes have completed.
    ///
    /// Sessions that contain a write with an unknown outcome are kept until they expire, so that
    /// [`Admin::result`] can still look up the write.
    pub fn end_session(&self) -> Pending<()> {
        self.submit(Op::EndSession, |_| Ok(()))
    }
}

impl DriverHandle {
    fn into_client(self) -> Client {
        Client(Admin::new(move |submission| self.send(submission)))
    }

    fn send(&self, submission: Submission) {
        // If the driver has exited, the submission is dropped, and the caller's `Pending` returns
        // an error.
        let _sent = self.submit.send(submission);
    }
}
