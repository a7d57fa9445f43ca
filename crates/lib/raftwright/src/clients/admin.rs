//! [`Admin`], the administrative requests that are available on both [`Node`](crate::Node) and
//! [`Client`](crate::client::Client).
//!
//! `Admin` also holds the per-handle settings, such as the timeout and the user, and submits every
//! operation of a handle.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use raftwright_core::LogId;
use raftwright_protocol::client_core::{ClientError, Op, OpId, Success};
use raftwright_protocol::format::{commands_version, has_format_5};
use raftwright_protocol::previous_release::is_too_old;
use raftwright_protocol::verification::Verification;
use raftwright_protocol::{
    Address, Answer, CertificateName, Changed, ClientId, MemberChange, MemberName, NodeStatus,
    Reason, Request, RequestToken, UserId, WriteResult,
};
use raftwright_replica::server::{LocalClient, Operation};
use tokio::sync::{mpsc, oneshot};

use crate::batch::{BatchedCall, Submission, next_id};
use crate::clients::pending::Pending;

/// Default timeout for the operations of a node handle or a client.
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The client ID that the application itself uses on its own node.
pub(crate) const PROGRAM: LocalClient = LocalClient::Requests(1);

/// Longest timeout in milliseconds. It is practically unlimited, but can be added to a clock
/// without overflow.
const TIMEOUT_MAX: u64 = 1 << 50;

/// Inspects and administers a cluster.
///
/// [`Node`](crate::Node) and [`Client`](crate::client::Client) dereference to `Admin`, so you can
/// call these methods on either. A clone of an `Admin` keeps its node or client running.
///
/// Some methods act on the *contacted server*. For a `Node`, that is the node itself. For a
/// `Client`, it is the endpoint that the client is connected to.
///
/// If an operation fails, [`ClientError::outcome`] tells you whether it may have taken effect.
/// Dropping the returned [`Pending`] does not cancel the operation.
#[derive(Clone, derive_more::Debug)]
#[debug("Admin")]
pub struct Admin {
    submit: Arc<dyn Fn(Submission) + Send + Sync>,
    /// If the handle uses batching, operations go to this queue instead of to `submit`.
    pub(crate) batches: Option<mpsc::UnboundedSender<BatchedCall>>,
    pub(crate) timeout: Duration,
    pub(crate) user: UserId,
    /// See [`Operation::address`].
    pub(crate) address: Option<IpAddr>,
    /// See [`Operation::certificate`].
    pub(crate) certificate: Option<CertificateName>,
    /// The client ID under which the node schedules this handle's operations.
    pub(crate) client: LocalClient,
    /// Whether an error with an unknown outcome should carry a token for [`Self::result`].
    pub(crate) wants_token: bool,
    /// See [`Operation::applies_locally`].
    pub(crate) applies_locally: bool,
    /// The remote client, if this handle relays requests from a tunnel.
    pub(crate) relayed_for: Option<ClientId>,
}

/// The servers that handled a request. See [`Pending::with_servers`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Served {
    /// The endpoint that received the request.
    pub contacted: String,
    /// The leader's address, if the endpoint forwarded the request to the leader.
    pub forwarded_to: Option<String>,
}

/// Builds a closure that extracts an operation's result from the server's response. The closure
/// returns an error if the response does not match the `$answer` pattern.
macro_rules! take {
    ($answer:pat => $result:expr) => {
        |success: raftwright_protocol::client_core::Success| match success.answer {
            $answer => Ok($result),
            _ => Err($crate::clients::pending::unexpected_answer()),
        }
    };
}
pub(crate) use take;

impl Admin {
    /// Returns the status of the contacted server.
    pub fn status(&self) -> Pending<NodeStatus> {
        self.send(Request::STATUS, take!(Answer::Report(report) => report.status))
    }

    /// Returns the contacted server's view of the cluster time in milliseconds, or zero if the
    /// server is not a member of a cluster.
    ///
    /// The cluster time is the replicated clock that the leader writes into log entries. Use this
    /// value only for display, for example to show the remaining time of a lease. It lags on a
    /// follower, and can jump back after a leader change. A state machine must base its decisions
    /// on [`Entry::time_ms`](crate::Entry::time_ms).
    pub fn cluster_time(&self) -> Pending<u64> {
        let take = take!(Answer::Report(report) => report.status.stats.cluster_time_ms);
        self.send(Request::STATUS, take)
    }

    /// Bootstraps a new cluster with the contacted server as its only member, and returns the
    /// cluster ID.
    ///
    /// A node waits for this call if it is the only member in
    /// [`Builder::cluster`](crate::Builder::cluster) and is reachable from other machines. If you
    /// call this through a client, give the client only that one endpoint.
    ///
    /// Call this only when an operator requests it, never automatically at startup. Otherwise, a
    /// node that has lost its data would create a second cluster. As a precaution, a node that has
    /// just started first waits for one election timeout plus 2 s, in case members of an existing
    /// cluster connect to it.
    ///
    /// # Errors
    /// Fails with [`Reason::CannotInit`](raftwright_protocol::Reason::CannotInit) if the node
    /// already belongs to a cluster, was started to join one, or is being contacted by the members
    /// of one.
    pub fn init(&self) -> Pending<u128> {
        self.send(Request::Init, take!(Answer::Initialized { cluster } => cluster))
    }

    /// Adds the server at `address` to the cluster, and completes when it has become a voter. If the
    /// server is a learner, this promotes it.
    ///
    /// Start the new server first, without [`Builder::cluster`](crate::Builder::cluster). If it
    /// fails to catch up with the leader, the change is rolled back and the result is
    /// [`Changed::Undone`].
    ///
    /// # Errors
    /// Fails with [`Reason::AddressTaken`](raftwright_protocol::Reason::AddressTaken) if a member
    /// with a different data directory already has this address. Use [`Admin::replace_member`] in
    /// that case.
    pub fn add_member(&self, address: &Address) -> Pending<Changed> {
        self.change_members(MemberChange::Add(address.to_string()))
    }

    /// Adds the server at `address` as a learner. A learner replicates the log and serves clients,
    /// but does not vote.
    ///
    /// Start the new server first, as for [`Admin::add_member`]. The operation completes with
    /// [`Changed::Added`] when the learner is in the configuration.
    pub fn add_learner(&self, address: &Address) -> Pending<Changed> {
        let take = take!(Answer::Changed(Changed::Demoted { id, address }) => Changed::Added { id, address });
        self.submit(Op::Change(MemberChange::AddLearner(address.to_string())), take)
    }

    /// Replaces the voter at `old` with the running server at `new`, in a single membership change.
    ///
    /// If a member has lost its disk, restart it with an empty data directory, and pass its address
    /// as both `old` and `new`.
    pub fn replace_member(&self, old: &Address, new: &Address) -> Pending<Changed> {
        let old = MemberName::Address(old.to_string());
        self.change_members(MemberChange::Replace { old, new: new.to_string() })
    }

    /// Changes the address at which the other members connect to a member.
    ///
    /// Restart the member at the new address with its existing data directory, either before or
    /// after this call. If so many members have moved that there is no quorum, recover
    /// [one of them](crate::backup::Source::survivor) first.
    pub fn change_address(&self, old: &Address, new: &Address) -> Pending<Changed> {
        let member = MemberName::Address(old.to_string());
        self.change_members(MemberChange::Update { member, address: new.to_string() })
    }

    /// Removes the member at `address` from the cluster, and completes when it has been removed.
    pub fn remove_member(&self, address: &Address) -> Pending<Changed> {
        self.change_members(MemberChange::Remove(MemberName::Address(address.to_string())))
    }

    /// Transfers leadership to the member at `to`, or to the most suitable member if `to` is
    /// `None`. Returns the address of the new leader.
    pub fn transfer(&self, to: Option<&Address>) -> Pending<String> {
        let request = Request::Transfer { to: to.map(ToString::to_string) };
        self.send(request, take!(Answer::Transferred { to } => to))
    }

    /// Takes a snapshot on the contacted server.
    ///
    /// Returns the last log entry that the snapshot includes, and the snapshot's size on disk in
    /// bytes. The size is zero if nothing had to be written.
    pub fn snapshot(&self) -> Pending<(LogId, u64)> {
        let take = take!(Answer::Snapshot { at, bytes } => (at, bytes));
        self.send(Request::Snapshot, take)
    }

    /// Checks that all members have the same state, by comparing a hash of the state at one log
    /// index.
    ///
    /// If a majority of the voters agrees on a hash, any member with a different hash stops
    /// serving. Use [`Self::resync`] to bring that member back.
    ///
    /// To compute the hash, each member reads its entire state. An
    /// unresponsive member delays the result by 10 s or more, and that wait does not count against
    /// the timeout.
    ///
    /// # Errors
    /// Fails if there is no leader that can commit the result. A hash mismatch is not an error, and
    /// is reported in the returned [`Verification`].
    pub fn verify(&self) -> Pending<Verification> {
        self.send(Request::Verify, take!(Answer::Verified(result) => *result))
    }

    /// Resyncs a member from a new snapshot of the leader, after [`Self::verify`] made it stop
    /// serving.
    ///
    /// The member keeps its ID and remains a voter if it was one. The operation completes when the
    /// member has the snapshot on disk and is serving again, and returns the last log entry that
    /// the snapshot includes.
    ///
    /// # Errors
    /// Fails if the member has not stopped serving, is not connected, or has no disk space for the
    /// snapshot.
    pub fn resync(&self, member: &Address) -> Pending<LogId> {
        let request = Request::Resync { member: member.to_string() };
        self.send(request, take!(Answer::Resynced { at } => at))
    }

    /// Compares the states like [`Self::verify`]. If they differ and none has a majority, the state of
    /// the voter `member` wins, and the cluster accepts writes again.
    ///
    /// Each member with another state saves it as a file in its data directory, and then copies the
    /// chosen one. It serves no requests in the meantime. If [`Verification::chosen`] is `None`, there was
    /// nothing to choose, or `member` provided no hash.
    ///
    /// # Errors
    /// Fails like [`Self::verify`], and if `member` is not a voter or the upgrade from version 0.7.0
    /// of this library is not [finished](Self::finish_upgrade).
    pub fn choose_state(&self, member: &Address) -> Pending<Verification> {
        let request = Request::ChooseState { member: member.to_string() };
        self.send(request, take!(Answer::Verified(result) => *result))
    }

    /// Allows the contacted member to vote and stand for election without its [lost
    /// entries](crate::NodeStatus::lost_entries), which are log entries that it lost to disk
    /// corruption.
    ///
    /// **This can lose acknowledged writes.** Use it only if the cluster has no leader, and the
    /// members that may still have those entries will never return.
    ///
    /// # Errors
    /// Fails if the member has a leader, because it will then receive the lost entries from that
    /// leader.
    pub fn accept_loss(&self) -> Pending<()> {
        self.send(Request::AcceptLoss, take!(Answer::LossAccepted => ()))
    }

    /// Finds out what happened to a write that failed with an unknown outcome.
    ///
    /// Pass the token from [`ClientError::request`](crate::ClientError::request), on any node or
    /// client. The result is final: if the write has not been applied yet, it never will be. Until
    /// this call returns, the write can still be applied, even after later writes from the same
    /// sender.
    ///
    /// The token gives access to the responses to all writes from the same sender, so do not share
    /// it with untrusted clients.
    ///
    /// The sender can keep writing in the meantime. It abandons the client session of the failed
    /// write, and opens a new session. The result becomes [`WriteResult::Expired`] after the sender
    /// has abandoned 64 more sessions, or when the cluster holds 16,384 newer sessions or 64 MiB of
    /// responses.
    ///
    /// # Errors
    /// If this call fails for any reason, the outcome of the write is still unknown.
    pub fn result(&self, request: &RequestToken) -> Pending<WriteResult> {
        let take = take!(Answer::WriteResult(result) => result);
        self.send(Request::Result(*request), take)
    }

    /// Finishes a rolling upgrade: the cluster agrees on the [commands version](crate::State::VERSION)
    /// of the new release, and on the newest format of this library. Returns the commands version.
    ///
    /// After this call, no member can be downgraded to an older release.
    ///
    /// # Errors
    /// Fails if a member is disconnected or still runs an older release. The error names that
    /// member.
    pub fn finish_upgrade(&self) -> Pending<u32> {
        self.send(Request::FinishUpgrade, |success| match success.answer {
            // A leader before 0.7.0 knows no newer format, and wrongly reports a success.
            Answer::UpgradeFinished { format } if is_too_old(format) => {
                let why = "the leader runs a release before 0.7.0; restart all members with the new release first";
                Err(ClientError::rejected(Reason::Invalid(why.into())))
            }
            // So does a leader with 0.7.0.
            Answer::UpgradeFinished { format } if !has_format_5(format) => {
                let why = "the leader runs the previous release; upgrade all members first";
                Err(ClientError::rejected(Reason::Invalid(why.into())))
            }
            Answer::UpgradeFinished { format } => Ok(commands_version(format)),
            _ => Err(super::pending::unexpected_answer()),
        })
    }

    /// Creates a handle that passes its operations to `submit`.
    pub(crate) fn new(submit: impl Fn(Submission) + Send + Sync + 'static) -> Self {
        Self {
            submit: Arc::new(submit),
            batches: None,
            timeout: DEFAULT_TIMEOUT,
            user: UserId::ROOT,
            address: None,
            certificate: None,
            client: PROGRAM,
            wants_token: true,
            applies_locally: false,
            relayed_for: None,
        }
    }

    pub(crate) fn send<T>(
        &self,
        request: Request,
        take: fn(Success) -> Result<T, ClientError>,
    ) -> Pending<T> {
        self.submit(Op::Send(request), take)
    }

    /// Starts an operation. `take` extracts the result from the server's response.
    pub(crate) fn submit<T>(
        &self,
        op: Op,
        take: fn(Success) -> Result<T, ClientError>,
    ) -> Pending<T> {
        self.submit_as(next_id(), op, take)
    }

    /// Like [`Self::submit`], with an ID from [`next_id`].
    pub(crate) fn submit_as<T>(
        &self,
        id: OpId,
        op: Op,
        take: fn(Success) -> Result<T, ClientError>,
    ) -> Pending<T> {
        // Dropping the result cancels only writes, reads and relayed requests. A membership change
        // must continue even if its caller stops waiting.
        let may_cancel = self.relayed_for.is_some()
            || matches!(
                op,
                Op::Write(_)
                    | Op::KeyedWrite(..)
                    | Op::Send(Request::Read { .. } | Request::Barrier(_) | Request::Write { .. })
            );
        let Self { client, user, address, wants_token, applies_locally, relayed_for, .. } = *self;
        let timeout = timeout_ms(self.timeout);
        let (done, result) = oneshot::channel();
        let operation = Operation {
            id,
            op,
            client,
            user,
            address,
            certificate: self.certificate,
            timeout,
            wants_token,
            applies_locally,
            sharers: 0,
            relayed_for,
        };
        let submission = Submission { operation, done };

        let Some(batches) = &self.batches else {
            (self.submit)(submission);
            return Pending { result, take, cancel: None };
        };
        // If the batching task has exited, the submission is dropped, which closes the result
        // channel.
        let _sent = batches.send(BatchedCall::Submit(submission, Vec::new()));
        Pending { result, take, cancel: may_cancel.then(|| (id, batches.clone())) }
    }
}

/// Converts a timeout to milliseconds, capped at [`TIMEOUT_MAX`].
pub(crate) fn timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).min(TIMEOUT_MAX)
}
