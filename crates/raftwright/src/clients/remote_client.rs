//! The client: passes each operation to its driver, and returns the result.

use std::future::Future;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_protocol::UserId;
use raftwright_protocol::client_core::{ClientNotice, Op, Settings, Success};
use raftwright_protocol::diagnosis::Diagnosis;
use raftwright_protocol::stats::Recent;
use raftwright_protocol::users::{AdminCommand, UsersView};
use raftwright_protocol::wire::COMMAND_BYTES_MAX;
use raftwright_protocol::{
    Address, Answer, Changed, Consistency, MemberChange, MemberName, MembersView, NodeStatus,
    ReadAnswer, RequestName, WaitCondition, WriteResult,
};
use rand::RngExt;
use tokio::sync::{mpsc, oneshot};

use crate::clients::driver::{Driver, Submission};
use crate::clients::pending::Pending;
use crate::security::certificates::ClientCertificate;
use crate::security::policy::Security;
use crate::security::secret::Secret;

/// Longest timeout in milliseconds. It is practically unlimited, but can be added to a clock
/// without overflow.
pub(crate) const TIMEOUT_MAX: u64 = 1 << 50;

/// Settings of a [`Client`].
pub struct ClientOptions {
    /// Time limit of an operation, including all its attempts. Five seconds by default.
    pub timeout: Duration,
    /// Uses a one-shot session, for a client that sends a single write. Such a session competes
    /// only with others of its kind.
    pub one_shot: bool,
    /// Function that receives notices for the user while operations run.
    pub notices: Option<Box<dyn FnMut(ClientNotice) + Send>>,
    /// Secret of an earlier client, to ask for the results of its requests: see
    /// [`raftwright_protocol::RequestToken`]. By default the client creates a new secret.
    pub session_secret: Option<u128>,
    /// Secret of the cluster or of a user, for servers on other machines.
    pub cluster_secret: Secret,
    /// Certificate with which the client logs in, instead of a secret.
    pub certificate: Option<ClientCertificate>,
    /// Uses servers on other machines without encryption and without a secret. They must run with
    /// [`Builder::insecure`](crate::Builder::insecure).
    pub insecure: bool,
    /// [Name](crate::StateMachine::NAME) of the state machine whose commands and queries the client sends.
    /// Servers of another one refuse the client. By default, any server is used.
    pub state_machine: Option<&'static str>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            one_shot: false,
            notices: None,
            session_secret: None,
            cluster_secret: Secret::default(),
            certificate: None,
            insecure: false,
            state_machine: None,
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
/// Dropping the client does not wait for operations that are under way.
#[derive(Debug)]
pub struct Client {
    submit: mpsc::UnboundedSender<Submission>,
    thread: Option<JoinHandle<()>>,
}

/// Result of a client's write that was carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Position of the write in the log.
    pub at: LogId,
    /// Response of the state machine.
    pub response: Bytes,
    /// Servers that handled the request.
    pub served: Served,
}

/// Servers that handled a client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Served {
    /// Endpoint that received the request.
    pub contacted: String,
    /// Leader, if the endpoint forwarded the request to it.
    pub forwarded_to: Option<String>,
}

/// Returns the result of a write.
pub(crate) fn written_from(success: Success) -> Option<Written> {
    match split_success(success) {
        (Answer::Written { at, response }, served) => Some(Written { at, response, served }),
        _ => None,
    }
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
        let (mut client, driver) = Self::create_with_driver(endpoints, options);
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build()?;
        let thread = std::thread::Builder::new().name("raft-client".into()).spawn(move || {
            runtime.block_on(driver.run());
            // A host name lookup that is under way must not keep the client from ending.
            runtime.shutdown_background();
        })?;
        client.thread = Some(thread);
        Ok(client)
    }

    /// Creates a client without a thread of its own. It works while the returned future runs, which
    /// needs a tokio runtime with I/O and time. The future ends when the client is dropped. This
    /// is for programs that have such a thread already, or run many clients on one.
    pub fn local(
        endpoints: impl IntoIterator<Item = Address>,
        options: ClientOptions,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (client, driver) = Self::create_with_driver(endpoints, options);
        (client, driver.run())
    }

    /// Creates a client, and the driver that runs its operations.
    fn create_with_driver(
        endpoints: impl IntoIterator<Item = Address>,
        options: ClientOptions,
    ) -> (Self, Driver) {
        let ClientOptions { timeout, one_shot, notices, session_secret, .. } = options;
        let security = Security {
            secret: options.cluster_secret,
            login: options.certificate,
            insecure: options.insecure,
            ..Security::default()
        };
        let settings = Settings {
            endpoints: endpoints.into_iter().map(|address| address.to_string()).collect(),
            timeout: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).min(TIMEOUT_MAX),
            one_shot,
            command_bytes_max: COMMAND_BYTES_MAX,
            seed: rand::rng().random(),
            secret: session_secret.unwrap_or_else(|| rand::rng().random()),
        };
        let (submit, submissions) = mpsc::unbounded_channel();
        let driver = Driver::new(settings, security, options.state_machine, notices, submissions);
        (Self { submit, thread: None }, driver)
    }

    /// Passes an operation of the client to its driver. `take` extracts the result from the answer.
    fn submit<T>(&self, op: Op, take: fn(Success) -> Option<T>) -> Pending<T> {
        let (done, result) = oneshot::channel();
        // If the driver has ended, the sender is dropped, and the waiting end receives an error.
        let user = UserId::ROOT;
        let _sent =
            self.submit.send(Submission { op, user, timeout: None, is_urgent: false, done });
        Pending::new(result, take)
    }

    /// Appends a command to the log. Completes when the command is committed and applied.
    pub fn write(&self, command: impl Into<Bytes>) -> Pending<Written> {
        self.submit(Op::Write(command.into()), written_from)
    }

    /// Sends a query to the state machine. Any member may answer. [`Consistency`] defines how fresh
    /// the answer is.
    pub fn read(
        &self,
        query: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Pending<(ReadAnswer, Served)> {
        let query = query.into();
        self.submit(Op::Read { query, consistency, wait: None }, read_answer_from)
    }

    /// Sends a query that is answered once the state machine has changes, or once the time for that is
    /// over. The member that is asked first makes sure that it is not behind the others; if it
    /// cannot, the next one is asked. Any [`ReadAnswer`] contains a version from which to begin.
    pub fn read_changes(
        &self,
        query: impl Into<Bytes>,
        wait: WaitCondition,
    ) -> Pending<(ReadAnswer, Served)> {
        let (query, consistency) = (query.into(), Consistency::Linearizable);
        self.submit(Op::Read { query, consistency, wait: Some(wait) }, read_answer_from)
    }

    /// Returns the members of the cluster according to the leader, or, without one, to the
    /// contacted member.
    pub fn members(&self) -> Pending<MembersView> {
        self.submit(Op::Members, |success| match success.answer {
            Answer::Members(view) => Some(*view),
            _ => None,
        })
    }

    /// Creates a new cluster at the contacted server, like [`Node::init`](crate::Node::init), and
    /// returns its id. The client should have this one endpoint only.
    pub fn init(&self) -> Pending<u128> {
        self.submit(Op::Init, |success| match success.answer {
            Answer::Initialized { cluster } => Some(cluster),
            _ => None,
        })
    }

    /// Adds the server at this address. Completes when the server has a vote.
    pub fn add_member(&self, address: &Address) -> Pending<(Changed, Served)> {
        self.change_members(MemberChange::Add(address.to_string()))
    }

    /// Removes the member with this address. Completes when the member is removed.
    pub fn remove_member(&self, address: &Address) -> Pending<(Changed, Served)> {
        let name = MemberName::Address(address.to_string());
        self.change_members(MemberChange::Remove(name))
    }

    /// Changes the members of the cluster. Completes when the change is done.
    pub fn change_members(&self, change: MemberChange) -> Pending<(Changed, Served)> {
        self.submit(Op::Change(change), member_change_from)
    }

    /// Hands leadership over to this member, or to the most suitable one. Returns the new leader's
    /// address.
    pub fn transfer(&self, to: Option<&Address>) -> Pending<(String, Served)> {
        self.submit(Op::Transfer(to.map(ToString::to_string)), |success| {
            let (answer, served) = split_success(success);
            match answer {
                Answer::Transferred { to } => Some((to, served)),
                _ => None,
            }
        })
    }

    /// Takes a snapshot at the contacted server. Returns its last entry, and its size on the disk
    /// in bytes, which is zero if nothing had to be written.
    pub fn snapshot(&self) -> Pending<(LogId, u64, Served)> {
        self.submit(Op::Snapshot, |success| {
            let (answer, served) = split_success(success);
            match answer {
                Answer::Snapshot { at, bytes } => Some((at, bytes, served)),
                _ => None,
            }
        })
    }

    /// Returns the status of the contacted server.
    pub fn status(&self) -> Pending<NodeStatus> {
        self.submit(Op::Status, |success| match success.answer {
            Answer::Status(status) => Some(*status),
            _ => None,
        })
    }

    /// Returns the result of an earlier write whose outcome is unknown. If the write is not applied
    /// yet, it never will be: copies of it that arrive later are refused.
    pub fn result(&self, request: RequestName) -> Pending<(WriteResult, Served)> {
        self.submit(Op::Result(request), |success| {
            let (answer, served) = split_success(success);
            match answer {
                Answer::WriteResult(write_result) => Some((write_result, served)),
                _ => None,
            }
        })
    }

    /// Switches the cluster to the newest format version, which every member must support. Returns
    /// the version in use.
    pub fn finish_upgrade(&self) -> Pending<(u32, Served)> {
        self.submit(Op::FinishUpgrade, |success| {
            let (answer, served) = split_success(success);
            match answer {
                Answer::UpgradeFinished { format } => Some((format, served)),
                _ => None,
            }
        })
    }

    /// Changes the users and roles. Returns the reason if nothing was changed.
    pub fn administer(&self, command: AdminCommand) -> Pending<(Result<(), String>, Served)> {
        self.submit(Op::Administer(command), |success| {
            let (answer, served) = split_success(success);
            let Answer::Written { response, .. } = answer else { return None };
            let why = String::from_utf8_lossy(&response).into_owned();
            Some((if why.is_empty() { Ok(()) } else { Err(why) }, served))
        })
    }

    /// Returns the users and roles, and at most `audit_records` of the last audit records.
    pub fn users(&self, audit_records: u32) -> Pending<UsersView> {
        self.submit(Op::Users(audit_records), |success| match success.answer {
            Answer::Users(view) => Some(*view),
            _ => None,
        })
    }

    /// Returns the contacted server's diagnosis of why something makes no progress.
    pub fn why(&self) -> Pending<Diagnosis> {
        self.submit(Op::Why, |success| match success.answer {
            Answer::Why(diagnosis) => Some(*diagnosis),
            _ => None,
        })
    }

    /// Returns the status of the contacted server, its events after the one with number `after`,
    /// and the last `tail` entries of its log.
    pub fn recent(&self, after: u64, tail: u32) -> Pending<Recent> {
        self.submit(Op::Recent { after, tail }, |success| match success.answer {
            Answer::Recent(recent) => Some(*recent),
            _ => None,
        })
    }

    /// Ends the client's session, so that the cluster no longer keeps answers for it. To be called
    /// when all writes are done.
    pub fn end_session(&self) -> Pending<()> {
        self.submit(Op::EndSession, |_| Some(()))
    }
}

/// Extracts the result of a read from a server's answer.
fn read_answer_from(success: Success) -> Option<(ReadAnswer, Served)> {
    let (answer, served) = split_success(success);
    match answer {
        Answer::Read(answer) => Some((answer, served)),
        _ => None,
    }
}

/// Extracts the result of a membership change from a server's answer.
fn member_change_from(success: Success) -> Option<(Changed, Served)> {
    let (answer, served) = split_success(success);
    match answer {
        Answer::Changed(changed) => Some((changed, served)),
        _ => None,
    }
}

/// Splits a successful result into the answer and the servers that handled the request.
fn split_success(success: Success) -> (Answer, Served) {
    let Success { answer, contacted, forwarded_to } = success;
    (answer, Served { contacted, forwarded_to })
}

impl Drop for Client {
    fn drop(&mut self) {
        // The driver ends when the last sender is dropped.
        let (nobody, _) = mpsc::unbounded_channel();
        self.submit = nobody;
        if let Some(thread) = self.thread.take() {
            let _ended = thread.join();
        }
    }
}
