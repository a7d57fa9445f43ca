//! The client: passes each operation to its driver, and returns the result.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_protocol::client_core::{ClientError, ClientNotice, Op, Success};
use raftwright_protocol::{
    Address, Answer, Consistency, IdempotencyKey, ReadAnswer, Request, WaitCondition,
};
use tokio::sync::mpsc;

use crate::batch::Submission;
use crate::clients::admin::{Admin, Served, take};
use crate::clients::driver::Driver;
use crate::clients::encoding::response_of_applied;
use crate::clients::pending::Pending;
use crate::clients::tunnel::Tunnel;
use crate::security::certificates::ClientCertificate;
use crate::security::policy::PeerTrust;
use crate::security::secret::Secret;
use crate::threads::{DetachedRuntime, JoinOnDrop};

/// Settings of a [`Client`]. Begin with the default, and assign the fields that differ.
#[non_exhaustive]
pub struct ClientOptions {
    /// Time limit of an operation, including all its attempts. Five seconds by default.
    pub timeout: Duration,
    /// Uses a one-shot session, for a client that sends a single write. Such a session competes
    /// only with others of its kind.
    pub one_shot: bool,
    /// Ends the operations as soon as an attempt to connect fails, with its error as their text. For
    /// a client that watches one server.
    pub fail_fast: bool,
    /// Function that receives notices for the user while operations run.
    pub notices: Option<Box<dyn FnMut(ClientNotice) + Send>>,
    /// Secret of the cluster or of a user, for servers on other machines.
    pub cluster_secret: Secret,
    /// Certificate with which the client logs in, instead of a secret.
    pub certificate: Option<ClientCertificate>,
    /// Uses servers on other machines without encryption and without a secret. They must run with
    /// [`Builder::insecure`](crate::Builder::insecure).
    pub insecure: bool,
    /// For a member that asks the others for their status: see [`Frontend::peers`](crate::frontend::Frontend::peers).
    pub peers: PeerTrust,
    /// [Name](crate::StateMachine::NAME) of the state machine whose commands and queries the client sends.
    /// Servers of another one refuse the client. By default, any server is used.
    pub state_machine: Option<&'static str>,
    /// Reaches the servers over another protocol, which brings its own encryption and login.
    pub tunnel: Option<Arc<dyn Tunnel>>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            one_shot: false,
            fail_fast: false,
            notices: None,
            cluster_secret: Secret::default(),
            certificate: None,
            insecure: false,
            peers: PeerTrust::Secret,
            state_machine: None,
            tunnel: None,
        }
    }
}

impl fmt::Debug for ClientOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientOptions").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

/// A client of a cluster. Any number of operations may run at the same time. Each write takes
/// effect once, however often it had to be sent.
///
/// [`Admin`] has its requests about the cluster itself. Dropping the client does not wait for operations that are under way.
#[derive(Debug, derive_more::Deref)]
pub struct Client(Admin);

/// The way to a client's driver, which ends with it.
struct DriverHandle {
    submit: mpsc::UnboundedSender<Submission>,
    _thread: JoinOnDrop,
}

/// Result of a client's write that was carried out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// Position of the write in the log.
    pub at: LogId,
    /// Response of the state machine.
    pub response: Bytes,
    /// Servers that handled the request.
    pub served: Served,
}

/// Returns the result of a write.
pub(crate) fn written_from(success: Success) -> Result<Written, ClientError> {
    let take = take!(Answer::Written { at, response }, served => (at, response, served));
    let (at, response, served) = take(success)?;
    Ok(Written { at, response: response_of_applied(&response)?, served })
}

impl Client {
    /// Creates a client that tries these servers one after the other until one answers. Any member
    /// will do, because it forwards what only the leader can decide.
    ///
    /// # Errors
    /// The operating system cannot provide another thread.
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

    /// Creates a client without a thread of its own. It works while the returned future runs, which
    /// needs a tokio runtime with I/O and time. The future ends when the client is dropped. This
    /// is for programs that have such a thread already, or run many clients on one.
    pub fn local(
        endpoints: impl IntoIterator<Item = Address>,
        options: ClientOptions,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (submit, submissions) = mpsc::unbounded_channel();
        let driver = Driver::new(endpoints, options, submissions);
        (DriverHandle { submit, _thread: JoinOnDrop(None) }.into_client(), driver.run())
    }

    /// Appends a command to the log. Completes when the command is committed and applied. It may have 16 MiB.
    ///
    /// # Errors
    /// [`ClientError::outcome`](crate::ClientError::outcome) says if the command may have been applied.
    pub fn write(&self, command: impl Into<Bytes>) -> Pending<Written> {
        self.submit(Op::Write(command.into()), written_from)
    }

    /// Sends a command with an idempotency key, like [`Node::write_idempotent`](crate::Node::write_idempotent). A
    /// repeat gets the log position and the response of the first write.
    ///
    /// # Errors
    /// The same as for [`Node::write_idempotent`](crate::Node::write_idempotent).
    pub fn write_idempotent(
        &self,
        key: IdempotencyKey,
        command: impl Into<Bytes>,
    ) -> Pending<Written> {
        self.submit(Op::KeyedWrite(key, command.into()), written_from)
    }

    /// Sends a query to the state machine. Any member may answer. [`Consistency`] defines how fresh
    /// the answer is.
    ///
    /// # Errors
    /// The time limit has passed, or the user may not ask this query.
    pub fn read(
        &self,
        query: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Pending<(ReadAnswer, Served)> {
        let request = Request::Read { query: query.into(), consistency, wait: None };
        self.send(request, take!(Answer::Read(answer), served => (answer, served)))
    }

    /// Sends a query that is answered once the state machine has changes, or once the time for that is
    /// over. The member that is asked first makes sure that it is not behind the others; if it
    /// cannot, the next one is asked. Any [`ReadAnswer`] contains a version from which to begin.
    pub fn read_changes(
        &self,
        query: impl Into<Bytes>,
        wait: WaitCondition,
    ) -> Pending<(ReadAnswer, Served)> {
        let query = query.into();
        let consistency = Consistency::Linearizable;
        let request = Request::Read { query, consistency, wait: Some(wait) };
        self.send(request, take!(Answer::Read(answer), served => (answer, served)))
    }

    /// Ends the client's session, so that the cluster no longer keeps answers for it. To be called
    /// when all writes are done. Sessions with an unknown outcome stay for [`Admin::result`], until they expire.
    pub fn end_session(&self) -> Pending<()> {
        self.submit(Op::EndSession, |_| Ok(()))
    }
}

impl DriverHandle {
    fn into_client(self) -> Client {
        Client(Admin::new(move |submission| self.send(submission)))
    }

    fn send(&self, submission: Submission) {
        // If the driver has ended, the submission is dropped, and the waiting end receives an error.
        let _sent = self.submit.send(submission);
    }
}
