//! The requests that a [`Node`](crate::Node) and a [`Client`](crate::client::Client) have in common.

use std::sync::Arc;
use std::time::Duration;

use raftwright_core::LogId;
use raftwright_protocol::client_core::{ClientError, Op, Success};
use raftwright_protocol::users::{AdminCommand, UsersView};
use raftwright_protocol::verification::Verification;
use raftwright_protocol::{
    Address, Answer, Changed, ClientId, MemberChange, MemberName, MembersView, NodeStatus, Request,
    RequestToken, Sections, ServerReport, UserId, WriteResult,
};
use raftwright_server::server::Operation;
use tokio::sync::{mpsc, oneshot};

use crate::batch::{Call, Submission, next_id};
use crate::clients::pending::Pending;

/// Time limit of a node's operation, unless its handle has another.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of the client that the program itself is.
pub(crate) const PROGRAM: u64 = 1;

/// Longest timeout in milliseconds. It is practically unlimited, but can be added to a clock
/// without overflow.
const TIMEOUT_MAX: u64 = 1 << 50;

/// Inspects and administers a cluster. [`Node`](crate::Node) and [`Client`](crate::client::Client)
/// dereference to it. The contacted server of a node is the node itself. A clone keeps the node or
/// the client running.
///
/// If an operation fails, [`ClientError::outcome`] says if it may have been
/// carried out. Dropping a result does not cancel the operation.
#[derive(Clone, derive_more::Debug)]
#[debug("Admin")]
pub struct Admin {
    submit: Arc<dyn Fn(Submission) + Send + Sync>,
    /// Queue of the thread's batches, which takes the place of `submit`.
    pub(crate) batches: Option<mpsc::UnboundedSender<Call>>,
    pub(crate) timeout: Duration,
    pub(crate) user: UserId,
    /// Number of the client at the node's own server.
    pub(crate) client: u64,
    /// An error with an unknown outcome carries a token for [`Self::result`].
    pub(crate) wants_token: bool,
    /// The remote client, if this handle relays requests from a tunnel.
    pub(crate) relayed_for: Option<ClientId>,
}

/// Servers that handled a client's request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Served {
    /// Endpoint that received the request.
    pub contacted: String,
    /// Leader, if the endpoint forwarded the request to it.
    pub forwarded_to: Option<String>,
}

/// Returns a function that takes the result of an operation from an answer of the expected kind.
macro_rules! take {
    ($answer:pat, $served:pat => $result:expr) => {
        |success: raftwright_protocol::client_core::Success| {
            let contacted = success.contacted;
            let forwarded_to = success.forwarded_to;
            match (success.answer, $crate::client::Served { contacted, forwarded_to }) {
                ($answer, $served) => Ok($result),
                _ => Err($crate::clients::pending::unexpected_answer()),
            }
        }
    };
}
pub(crate) use take;

impl Admin {
    /// Returns the status of the contacted server.
    pub fn status(&self) -> Pending<NodeStatus> {
        self.send(Request::STATUS, take!(Answer::Report(report), _ => report.status))
    }

    /// Returns the status of the contacted server, and these other sections of its report.
    pub fn report(&self, sections: Sections) -> Pending<ServerReport> {
        self.send(Request::Report(sections), take!(Answer::Report(report), _ => *report))
    }

    /// Returns the cluster time in milliseconds, as the contacted server knows it; zero outside of a cluster. It is for
    /// display, such as the rest of a lease: it lags at a follower, and may step back with a new leader. Decisions
    /// need [`Entry::time_ms`](crate::Entry::time_ms).
    pub fn cluster_time(&self) -> Pending<u64> {
        let take = take!(Answer::Report(report), _ => report.status.stats.cluster_time_ms);
        self.send(Request::STATUS, take)
    }

    /// Returns the members of the cluster, as the leader sees them.
    pub fn members(&self) -> Pending<MembersView> {
        self.send(Request::Members, take!(Answer::Members(view), _ => *view))
    }

    /// Creates a new cluster with the contacted server as its only member, and returns the id of the
    /// cluster. A node waits for this if [`Builder::cluster`](crate::Builder::cluster) names only itself,
    /// and other machines can reach it. A client should have this one endpoint only.
    ///
    /// Call it when an operator asks for it, never at each start: a node that has lost its data would create a
    /// second cluster. A node that has just started first listens for the members of an existing cluster, for
    /// an election timeout and two seconds.
    ///
    /// # Errors
    /// [`Reason::CannotInit`](raftwright_protocol::Reason::CannotInit): the node has a cluster, was started to join
    /// one, or is dialled by the members of one.
    pub fn init(&self) -> Pending<u128> {
        self.send(Request::Init, take!(Answer::Initialized { cluster }, _ => cluster))
    }

    /// Adds the server at this address to the cluster. Completes when it has a vote. Start it before,
    /// without [`Builder::cluster`](crate::Builder::cluster). [`Changed::Undone`] says that it did not catch up.
    ///
    /// # Errors
    /// [`Reason::AddressTaken`](raftwright_protocol::Reason::AddressTaken): a member with another data directory
    /// has this address; see [`Admin::replace_member`].
    pub fn add_member(&self, address: &Address) -> Pending<(Changed, Served)> {
        self.change_members(MemberChange::Add(address.to_string()))
    }

    /// Adds the server at this address as a learner: it gets the log and serves clients, but has no vote. Start it
    /// before, like one for [`Admin::add_member`]. Completes when it is in the configuration, with [`Changed::Added`].
    pub fn add_learner(&self, address: &Address) -> Pending<(Changed, Served)> {
        let take = take!(Answer::Changed(Changed::Demoted { id, address }), served => {
            (Changed::Added { id, address }, served)
        });
        self.submit(Op::Change(MemberChange::AddLearner(address.to_string())), take)
    }

    /// Gives a learner a vote, as soon as it has caught up. This is the same request as [`Admin::add_member`].
    pub fn promote(&self, learner: &Address) -> Pending<(Changed, Served)> {
        self.add_member(learner)
    }

    /// Replaces a voter by the running server at `new`, in one step. For a member that has lost its disk, start it
    /// empty and give its address twice.
    pub fn replace_member(&self, old: &Address, new: &Address) -> Pending<(Changed, Served)> {
        let old = MemberName::Address(old.to_string());
        self.change_members(MemberChange::Replace { old, new: new.to_string() })
    }

    /// Changes the address at which the others dial a member. Start it there with its data directory, before or after
    /// this call. If too many members have moved for a quorum, pass all new addresses to
    /// [`Builder::cluster`](crate::Builder::cluster) at each member instead.
    pub fn change_address(&self, old: &Address, new: &Address) -> Pending<(Changed, Served)> {
        let member = MemberName::Address(old.to_string());
        self.change_members(MemberChange::Update { member, address: new.to_string() })
    }

    /// Removes the member with this address. Completes when the member is removed.
    pub fn remove_member(&self, address: &Address) -> Pending<(Changed, Served)> {
        self.change_members(MemberChange::Remove(MemberName::Address(address.to_string())))
    }

    /// Changes the members of the cluster. Completes when the change is done.
    pub fn change_members(&self, change: MemberChange) -> Pending<(Changed, Served)> {
        self.submit(Op::Change(change), take!(Answer::Changed(end), served => (end, served)))
    }

    /// Hands leadership over to this member, or to the most suitable one. Returns the new leader's
    /// address.
    pub fn transfer(&self, to: Option<&Address>) -> Pending<(String, Served)> {
        let request = Request::Transfer { to: to.map(ToString::to_string) };
        self.send(request, take!(Answer::Transferred { to }, served => (to, served)))
    }

    /// Takes a snapshot at the contacted server. Returns its last entry, and its size on the disk
    /// in bytes, which is zero if nothing had to be written.
    pub fn snapshot(&self) -> Pending<(LogId, u64, Served)> {
        let take = take!(Answer::Snapshot { at, bytes }, served => (at, bytes, served));
        self.send(Request::Snapshot, take)
    }

    /// Compares a hash of the state at one index on all members. A member stops serving if a majority of the voters
    /// has another hash: see [`Self::resync`]. Each member encodes its whole state for this, on the thread for
    /// snapshots. Members that do not answer delay the result by ten seconds or more; the time limit does not run
    /// meanwhile.
    ///
    /// # Errors
    /// There is no leader that can commit the result. Differences are no errors.
    pub fn verify(&self) -> Pending<Verification> {
        self.send(Request::Verify, take!(Answer::Verified(result), _ => *result))
    }

    /// Gives a member that has stopped after [`Self::verify`] a new snapshot of the leader. It keeps its id and its
    /// vote. Completes with the last entry of the snapshot, when the member has it on disk and serves again.
    ///
    /// # Errors
    /// The member has not stopped, is not connected, or has no room for the snapshot.
    pub fn resync(&self, member: &Address) -> Pending<LogId> {
        let request = Request::Resync { member: member.to_string() };
        self.send(request, take!(Answer::Resynced { at }, _ => at))
    }

    /// Lets the contacted member vote and campaign without its [lost entries](crate::NodeStatus::lost_entries).
    /// **Acknowledged writes among them can be lost.** Use it only if there is no leader, and the members that may have
    /// those entries will not return.
    ///
    /// # Errors
    /// The member has a leader, and so gets the entries anyway.
    pub fn accept_loss(&self) -> Pending<()> {
        self.send(Request::AcceptLoss, take!(Answer::LossAccepted, _ => ()))
    }

    /// Returns the result of a write whose outcome is unknown. If it is not applied yet, it never will be. Any node
    /// or client may ask, with the token in [`ClientError::request`](crate::ClientError::request). That token opens
    /// the responses to all writes of the same sender, so keep it from untrusted clients.
    ///
    /// Until this call has answered, the write can still be applied, also after later ones of its sender.
    /// The sender may go on writing: it leaves the session of that write, and opens another. The result is
    /// [`WriteResult::Expired`] once it has left 64 more, or the cluster has 16,384 newer sessions or 64 MiB of responses.
    ///
    /// # Errors
    /// Whatever the error says, the outcome of the write is still unknown.
    pub fn result(&self, request: &RequestToken) -> Pending<(WriteResult, Served)> {
        let take = take!(Answer::WriteResult(result), served => (result, served));
        self.send(Request::Result(*request), take)
    }

    /// Lets the cluster use the newest format version, and with it the newest version of the commands.
    /// Afterwards, no member can go back to an older program. Returns the format version.
    ///
    /// # Errors
    /// A member is not connected, or runs an older program: the error names it.
    pub fn finish_upgrade(&self) -> Pending<(u32, Served)> {
        let take = take!(Answer::UpgradeFinished { format }, served => (format, served));
        self.send(Request::FinishUpgrade, take)
    }

    /// Changes the users and roles. Returns the reason if nothing was changed.
    pub fn administer(&self, command: AdminCommand) -> Pending<(Result<(), String>, Served)> {
        let take = take!(Answer::Written { response, .. }, served => match &*response {
            [] => (Ok(()), served),
            why => (Err(String::from_utf8_lossy(why).into_owned()), served),
        });
        self.submit(Op::Administer(command), take)
    }

    /// Returns the leader's users and roles, and at most this many of the last audit records.
    pub fn list_users(&self, audit_records: u32) -> Pending<UsersView> {
        self.send(Request::Users { audit_records }, take!(Answer::Users(view), _ => *view))
    }

    /// Creates a handle that passes its operations to `submit`.
    pub(crate) fn new(submit: impl Fn(Submission) + Send + Sync + 'static) -> Self {
        Self {
            submit: Arc::new(submit),
            batches: None,
            timeout: DEFAULT_TIMEOUT,
            user: UserId::ROOT,
            client: PROGRAM,
            wants_token: true,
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

    /// Begins an operation. `take` extracts the result from the answer.
    pub(crate) fn submit<T>(
        &self,
        op: Op,
        take: fn(Success) -> Result<T, ClientError>,
    ) -> Pending<T> {
        let id = next_id();
        // A change of members must go on, even if its caller does not wait for the end.
        let may_cancel = self.relayed_for.is_some()
            || matches!(op, Op::Write(_) | Op::KeyedWrite(..) | Op::Send(Request::Read { .. }));
        let Self { client, user, wants_token, relayed_for, .. } = *self;
        let timeout = timeout_ms(self.timeout);
        let (done, result) = oneshot::channel();
        let operation =
            Operation { id, op, client, user, timeout, wants_token, sharers: 0, relayed_for };
        let submission = Submission { operation, done };

        let Some(batches) = &self.batches else {
            (self.submit)(submission);
            return Pending { result, take, cancel: None };
        };
        // If the thread has ended, the channel for the result is closed.
        let _sent = batches.send(Call::Submit(submission, Vec::new()));
        Pending { result, take, cancel: may_cancel.then(|| (id, batches.clone())) }
    }
}

/// Converts a timeout to milliseconds.
pub(crate) fn timeout_ms(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).min(TIMEOUT_MAX)
}
