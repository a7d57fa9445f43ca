//! The requests that clients send to a server, and the server's responses.
//!
//! A server responds to each [`Request`] with an [`Answer`]. If the request fails, the answer is a
//! [`Rejection`], which has two parts. The [`Reason`] says why the request failed, and the
//! [`Outcome`] says whether it may have been applied anyway.

mod change;

use bytes::Bytes;
use raftwright_core::{Index, LogId, RequestId, SameKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::diagnosis::Asked;
use crate::idempotency::IdempotencyKey;
use crate::report::{Sections, ServerReport};
use crate::session::{RequestToken, SessionPosition, WriteResult};
use crate::status::MembersView;
use crate::users::{AdminCommand, UsersView};
use crate::verification::{StateHash, Verification};
use crate::wire::{BODY_BYTES_MAX, RESPONSE_BYTES_MAX};

pub use change::{Changed, MemberChange, MemberName};

/// A client's request to a server, such as a write or a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Opens a session, which ensures that each of the client's writes is applied only once.
    Register {
        /// Whether the session is for a single write. One-shot sessions have a separate quota.
        one_shot: bool,
    },
    /// Proposes a command for the state machine.
    Write {
        /// The write's place in the client's session. Retries use the same sequence number. `None` for
        /// a [write without a session](Self::without_session).
        position: Option<SessionPosition>,
        /// The sequence number of a write in the same session that must come before this one. The
        /// leader rejects this write until that one is in its log. Needs format version 4.
        follows: Option<u64>,
        /// An optional idempotency key, which lets the servers recognize a retry from another
        /// session.
        key: Option<IdempotencyKey>,
        /// The command. Only the state machine interprets it.
        command: Bytes,
    },
    /// Closes a session.
    EndSession {
        /// The session to close.
        session: u64,
    },
    /// Queries the state machine. A read changes nothing, so it is always safe to retry.
    Read {
        /// The query. Only the state machine interprets it.
        query: Bytes,
        /// The required consistency of the result.
        consistency: Consistency,
        /// A condition to wait for before responding, or `None` to respond immediately.
        wait: Option<WaitCondition>,
    },
    /// Completes, like a [`Self::Read`] with an empty response, once the contacted member's state is
    /// recent enough. Only clients inside the server's process send it, and then read the state directly.
    Barrier(Consistency),
    /// Lists the members of the cluster.
    Members,
    /// Adds, removes, demotes or replaces a member, or changes its address.
    Change {
        /// The request ID. Retries use the same ID.
        request: RequestId,
        /// The change.
        change: MemberChange,
    },
    /// Transfers leadership.
    Transfer {
        /// Address of the new leader. If `None`, the current leader chooses its successor.
        to: Option<String>,
    },
    /// Takes a snapshot on the contacted server.
    Snapshot,
    /// Returns the status of the contacted server, plus the selected sections of its report.
    Report(Sections),
    /// Returns the outcome of an earlier write. If the write has not been applied yet, this request
    /// withdraws it, so that it never will be.
    Result(RequestToken),
    /// Switches the cluster to the newest format version. Every member must support that version.
    FinishUpgrade,
    /// Changes users and roles. The request has a sequence number like a write, so it is applied
    /// only once.
    Administer {
        /// The client's session.
        session: u64,
        /// Sequence number of the request within the session, starting at 1. Retries use the same
        /// number.
        sequence: u64,
        /// The lowest sequence number whose response the client still needs.
        lowest_unacknowledged: u64,
        /// The change.
        command: AdminCommand,
    },
    /// Lists the users, the roles and the most recent audit records.
    Users {
        /// Maximum number of audit records to return.
        audit_records: u32,
    },
    /// Creates a new cluster whose only member is the contacted server.
    Init,
    /// Tells the contacted member to give up its [lost entries](crate::NodeStatus::lost_entries),
    /// so that it can vote for candidates that lack them.
    AcceptLoss,
    /// Compares the state hashes of all members at one index.
    Verify,
    /// Returns the contacted server's state hash. The leader sends this request to handle
    /// [`Self::Verify`].
    Hash {
        /// The index at which to hash the state. The server must not have applied a later entry.
        at: Index,
    },
    /// Asks the contacted member for data from its newest checkpoint. A member sends this request
    /// to repair a corrupt file of its state machine.
    Fetch {
        /// Index of the checkpoint that the sender is repairing.
        checkpoint: Index,
        /// Describes the data, in the state machine's own encoding.
        request: Bytes,
    },
    /// Resyncs a member whose state hash differs from the majority's, by replacing its state with
    /// the leader's.
    Resync {
        /// Address of the member.
        member: String,
    },
    /// Like [`Self::Verify`], but if the states differ without a majority, makes all members take the
    /// state of this voter. Needs format version 5.
    ChooseState {
        /// Address of the voter.
        member: String,
    },
}

/// The users who may make a request. Root may make any request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowed<'a> {
    /// Only users with the `root` role.
    Administrators,
    /// Any user of the cluster.
    Users,
    /// Users with at least one write permission.
    Writers,
    /// Users with the permissions that this command requires.
    Command(&'a Bytes),
    /// Users with the permissions that the query requires. The permissions are checked against the
    /// same state that the query reads.
    Query,
}

/// The permission, routing and retry rules for a kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules<'a> {
    /// Who may make the request.
    pub allowed: Allowed<'a>,
    /// The category under which a rejection of the request is recorded for diagnosis.
    pub asked: Asked,
    /// Whether the contacted server handles the request itself instead of forwarding it to the
    /// leader.
    pub is_local: bool,
    /// Whether the leader needs the session table to handle the request. If so, the request must
    /// wait while the state machine, which holds that table, is busy.
    pub needs_sessions: bool,
    /// Whether a client may retry the request.
    pub repeat: Repeat,
    /// Whether the request can take arbitrarily long. If so, the client does not time out while a
    /// server is working on it.
    pub is_slow: bool,
}

/// Whether a client may retry a request that may already have been executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// The request can be retried on any server at any time. Its outcome is never reported as
    /// unknown.
    Freely,
    /// The request can be retried, because it takes effect only once. Its outcome is unknown until
    /// a reply arrives.
    Safely,
    /// The request must not be retried, because it would take effect twice.
    Never,
}

impl Request {
    /// A request for only the status of the contacted server.
    pub const STATUS: Self = Self::Report(Sections::STATUS);

    /// Creates a write that each retry may apply again, such as a lease renewal. The leader answers
    /// it without a log entry if the state machine can. The command must not exceed 16 KiB.
    #[must_use]
    pub const fn without_session(command: Bytes) -> Self {
        Self::Write { position: None, follows: None, key: None, command }
    }

    /// Creates a write in a session, without an idempotency key.
    #[must_use]
    pub const fn write(
        session: u64,
        sequence: u64,
        lowest_unacknowledged: u64,
        command: Bytes,
    ) -> Self {
        let position = Some(SessionPosition { session, sequence, lowest_unacknowledged });
        Self::Write { position, follows: None, key: None, command }
    }

    /// Returns `true` for a valid [write without a session](Self::without_session). It is so small
    /// that queues accept it even when large writes have filled them.
    #[must_use]
    pub const fn is_without_session(&self) -> bool {
        matches!(self, Self::Write { position: None, key: None, command, .. }
            if command.len() <= 16 * 1024)
    }

    /// Returns the rules for this request.
    ///
    /// The match deliberately has no default arm, so that a new kind of request does not compile
    /// until someone has decided who may make it.
    #[must_use]
    pub fn rules(&self) -> Rules<'_> {
        use Allowed::{Administrators, Command, Query, Users, Writers};
        use Repeat::{Freely, Never, Safely};
        let rules = |allowed, asked, repeat| Rules {
            allowed,
            asked,
            repeat,
            is_local: false,
            needs_sessions: false,
            is_slow: false,
        };
        let local = |rules| Rules { is_local: true, ..rules };
        let in_session = |rules| Rules { needs_sessions: true, ..rules };
        let slow = |rules| Rules { is_slow: true, ..rules };
        match self {
            // Only writes need a session.
            Self::Register { .. } => rules(Writers, Asked::Write, Safely),
            Self::Write { command, .. } => {
                in_session(rules(Command(command), Asked::Write, Safely))
            }
            Self::EndSession { .. } => in_session(rules(Users, Asked::Write, Safely)),
            Self::Result(_) => in_session(rules(Users, Asked::Write, Freely)),
            Self::Read { .. } | Self::Barrier(_) => local(rules(Query, Asked::Read, Freely)),
            Self::Members => rules(Users, Asked::Request, Freely),
            Self::Report(Sections::STATUS) => local(rules(Users, Asked::Request, Freely)),
            Self::Report(_) => local(rules(Administrators, Asked::Request, Freely)),
            Self::Snapshot => slow(local(rules(Administrators, Asked::Request, Freely))),
            Self::Change { .. } | Self::Transfer { to: Some(_) } => {
                slow(rules(Administrators, Asked::Change, Safely))
            }
            // A retry would make the new leader transfer leadership again.
            Self::Transfer { to: None } => slow(rules(Administrators, Asked::Change, Never)),
            Self::FinishUpgrade => rules(Administrators, Asked::Change, Freely),
            Self::Administer { .. } => in_session(rules(Administrators, Asked::Change, Safely)),
            Self::Users { .. } => rules(Administrators, Asked::Request, Freely),
            Self::AcceptLoss => local(rules(Administrators, Asked::Request, Safely)),
            Self::Verify => slow(rules(Administrators, Asked::Request, Freely)),
            Self::Hash { .. } | Self::Fetch { .. } => {
                slow(local(rules(Administrators, Asked::Request, Freely)))
            }
            Self::Resync { .. } | Self::ChooseState { .. } => {
                slow(rules(Administrators, Asked::Request, Safely))
            }
            // A retry on another server would create a second cluster.
            Self::Init => slow(local(rules(Administrators, Asked::Request, Never))),
        }
    }

    /// Returns `true` if `answer` is the kind of response that this request receives on success.
    #[must_use]
    pub const fn is_answered_by(&self, answer: &Answer) -> bool {
        match self {
            Self::Register { .. } => matches!(answer, Answer::Registered { .. }),
            Self::Write { .. } | Self::Administer { .. } => {
                matches!(answer, Answer::Written { .. })
            }
            Self::EndSession { .. } => matches!(answer, Answer::SessionEnded),
            Self::Result(_) => matches!(answer, Answer::WriteResult(_)),
            Self::Read { .. } | Self::Barrier(_) => matches!(answer, Answer::Read(_)),
            Self::Members => matches!(answer, Answer::Members(_)),
            Self::Report(_) => matches!(answer, Answer::Report(_)),
            Self::Snapshot => matches!(answer, Answer::Snapshot { .. }),
            Self::Change { .. } => matches!(answer, Answer::Changed(_)),
            Self::Transfer { .. } => matches!(answer, Answer::Transferred { .. }),
            Self::FinishUpgrade => matches!(answer, Answer::UpgradeFinished { .. }),
            Self::Users { .. } => matches!(answer, Answer::Users(_)),
            Self::Init => matches!(answer, Answer::Initialized { .. }),
            Self::AcceptLoss => matches!(answer, Answer::LossAccepted),
            Self::Verify | Self::ChooseState { .. } => matches!(answer, Answer::Verified(_)),
            Self::Hash { .. } => matches!(answer, Answer::Hash(_)),
            Self::Fetch { .. } => matches!(answer, Answer::Fetched(_)),
            Self::Resync { .. } => matches!(answer, Answer::Resynced { .. }),
        }
    }
}

/// The required consistency of a read: linearizable, or local and possibly stale.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The result reflects every write that was acknowledged before the read began. To guarantee
    /// this, the leader confirms its leadership with a quorum.
    #[default]
    Linearizable,
    /// The result reflects the entries that the contacted member has applied, and can be
    /// arbitrarily stale.
    Local,
}

/// Turns a read into a long poll. The server delays its response until the state machine has a
/// newer version, or until a timeout expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitCondition {
    /// The state machine version that the client has already seen. A later version may end the
    /// wait.
    pub after: u64,
    /// Maximum time to wait, in milliseconds. After this time, the server responds even if there is
    /// no later version.
    pub within: u32,
}

/// A server's response to a client's [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, derive_more::From)]
pub enum Answer {
    /// Response to [`Request::Register`].
    Registered {
        /// The session ID, which is the log index of the registration.
        session: u64,
    },
    /// Response to [`Request::Write`] and [`Request::Administer`]. The command has been committed
    /// and applied.
    Written {
        /// Position of the command in the log.
        at: LogId,
        /// The state machine's response. For `Administer`, this is empty on success, and otherwise
        /// explains why nothing was changed.
        response: Bytes,
    },
    /// Response to [`Request::EndSession`].
    SessionEnded,
    /// Response to [`Request::Read`].
    Read(ReadAnswer),
    /// Response to [`Request::Members`].
    Members(Box<MembersView>),
    /// Response to [`Request::Change`]. The change has finished.
    Changed(Changed),
    /// Response to [`Request::Transfer`]. The new leader has taken over.
    Transferred {
        /// Address of the new leader.
        to: String,
    },
    /// Response to [`Request::Snapshot`]. The snapshot is durable.
    Snapshot {
        /// Last entry that the snapshot covers.
        at: LogId,
        /// Size on disk in bytes, or zero if there was nothing new to write.
        bytes: u64,
    },
    /// Response to [`Request::Report`].
    Report(Box<ServerReport>),
    /// Response to [`Request::Result`].
    WriteResult(WriteResult),
    /// Response to [`Request::FinishUpgrade`].
    UpgradeFinished {
        /// New format version of the cluster.
        format: u32,
    },
    /// Response to [`Request::Users`].
    Users(Box<UsersView>),
    /// Response to [`Request::Init`]. The new cluster is durable.
    Initialized {
        /// The cluster ID.
        cluster: u128,
    },
    /// Response to [`Request::Verify`]. The result has been committed.
    Verified(Box<Verification>),
    /// Response to [`Request::AcceptLoss`].
    LossAccepted,
    /// Response to [`Request::Hash`].
    Hash(StateHash),
    /// Response to [`Request::Fetch`], in the state machine's own encoding.
    Fetched(Bytes),
    /// Response to [`Request::Resync`]. The member has stored the new state on disk.
    Resynced {
        /// The last entry that the new state includes.
        at: LogId,
    },
    /// Response to any request that failed.
    #[from]
    Rejected(Rejection),
}

/// The state machine's response to a query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadAnswer {
    /// Response of the state machine.
    pub response: Bytes,
    /// The server's applied index when it executed the query.
    pub applied: Index,
    /// The state machine's version, to be passed as [`WaitCondition::after`] in the next read.
    pub version: u64,
    /// Whether the read used [`Consistency::Local`], in which case other members may have newer
    /// data.
    pub stale: bool,
}

/// A server's response to a client, with the leader's address if the request was forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The response.
    pub answer: Answer,
    /// Address of the leader, if the contacted server forwarded the request to it.
    pub forwarded_to: Option<String>,
}

/// Whether a failed request was applied.
///
/// The outcome covers all attempts of the request. Once one attempt has an unknown outcome, the
/// outcome remains unknown, unless a later attempt shows that the request was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request was not applied, and never will be.
    #[display("not applied")]
    NotApplied,
    /// The request was not applied, because it was never sent. Only clients produce this outcome.
    #[display("nothing was sent")]
    NotSent,
    /// The request may have been applied, or may still be applied later.
    #[display("outcome unknown")]
    Unknown,
    /// The command was applied, but its response is too large, or could not be encoded or decoded.
    /// Do not send it again.
    #[display("applied")]
    Applied,
}

/// A server's rejection of a client's request: the reason, and whether the request may have been
/// applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{outcome}: {reason}")]
pub struct Rejection {
    /// Whether the request may have been applied.
    pub outcome: Outcome,
    /// Why the request was rejected.
    pub reason: Reason,
}

/// The reason why a server rejected a client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// The contacted server does not currently know of a leader.
    #[error("no leader is currently known to this server")]
    NoLeader,
    /// The contacted server is not the leader, and could not forward the request.
    #[error("this server is not the leader and {}", describe_leader(.leader.as_deref()))]
    NotLeader {
        /// The leader's address, if known.
        leader: Option<String>,
    },
    /// The leader was lost while the request was in progress.
    #[error("the leader was lost while the request was in progress")]
    LeaderLost,
    /// The server has too much work in progress.
    #[error("the server is busy: {what}")]
    Busy {
        /// Human-readable description of the limit that was reached.
        what: String,
    },
    /// The disk is full on this server, or on so many members that no quorum has free space.
    #[error("not enough disk space for the log on the leader or on a majority of the members")]
    DiskFull,
    /// The state machine rejected the command, usually because its state would grow too large.
    #[error("the state machine rejected the command: {what}")]
    Full {
        /// The state machine's human-readable explanation.
        what: String,
    },
    /// The command, the query or the response is too large.
    #[error("the message size of {size} bytes exceeds the limit of {limit} bytes")]
    TooLarge {
        /// Maximum size in bytes.
        limit: u64,
        /// Actual size in bytes.
        size: u64,
    },
    /// The session does not exist. It expired after being idle for a long time, was closed, or was
    /// never opened.
    #[error(
        "session {session} no longer exists; it was closed, or it expired because it was idle \
         while many other sessions were opened"
    )]
    SessionExpired {
        /// The session ID.
        session: u64,
    },
    /// The response to this request is no longer stored, because the client has already declared
    /// that it needs only the responses to later requests.
    #[error(
        "the response to request {sequence} of session {session} is no longer stored, because the \
         client declared that it does not need it"
    )]
    AnswerForgotten {
        /// The session ID.
        session: u64,
        /// Sequence number of the request within the session.
        sequence: u64,
    },
    /// The request was withdrawn, because a client queried its outcome before it was applied. It
    /// will never be applied.
    #[error(
        "the request was withdrawn at index {at}, because a client queried its outcome before it \
         was applied"
    )]
    Withdrawn {
        /// Index of the entry that withdrew the request.
        at: Index,
    },
    /// An earlier write used the same idempotency key with a different command.
    #[error(
        "the idempotency key was already used for a different command, at index {at}; use a new \
         key for each write"
    )]
    IdempotencyKeyReused {
        /// Index of the earlier write.
        at: Index,
    },
    /// The table of idempotency keys is full. Writes without a key, and retries of earlier writes,
    /// still succeed.
    #[error(
        "the idempotency keys and their responses have reached the limit of {limit} bytes; retry \
         when older keys have expired, and use a shorter retention or smaller responses"
    )]
    IdempotencyKeysFull {
        /// Size limit of the table, in bytes.
        limit: u64,
    },
    /// The session belongs to another client.
    #[error("session {session} belongs to another client")]
    OtherClient {
        /// The session ID.
        session: u64,
    },
    /// The contacted server's log differs from the leader's, or its state hash differs from the
    /// majority's.
    #[error(
        "this server has diverged from the other members at index {at} and has stopped serving"
    )]
    Diverged {
        /// The committed index at which the difference was detected.
        at: Index,
    },
    /// Files of the contacted server's data directory were deleted or replaced while it was running.
    #[error("this server has lost files of its data directory and has stopped serving")]
    FilesLost,
    /// The client wants its write to be applied on the contacted server, which cannot apply entries
    /// at the moment.
    #[error("this server cannot apply writes: {what}")]
    CannotApply {
        /// Human-readable cause.
        what: String,
    },
    /// The contacted server runs a different state machine than the client expects.
    #[error("the server runs the state machine {name:?}, but this client expects a different one")]
    OtherStateMachine {
        /// Name of the server's state machine.
        name: String,
    },
    /// Another membership change is in progress.
    #[error("another membership change is in progress; only one can run at a time")]
    ChangeInProgress,
    /// The leader has not yet committed an entry from its own term (thesis 4.1, as amended in
    /// 2015).
    #[error("the new leader has not committed its first entry yet")]
    LeaderNotReady,
    /// Leadership is being transferred.
    #[error("leadership is being transferred to {to}")]
    HandingOver {
        /// Address of the new leader.
        to: String,
    },
    /// Too few members of the new configuration are up to form a quorum.
    #[error(
        "the cluster would have no quorum after this change, because {} cannot append to the log",
        .down.join(", ")
    )]
    NoNewQuorum {
        /// Addresses of the members that are unreachable, behind, or out of disk space.
        down: Vec<String>,
    },
    /// The cluster has no such member.
    #[error("the cluster has no member {address}")]
    NotMember {
        /// The address or ID in the request.
        address: String,
    },
    /// The request requires a voter, but the member is a learner.
    #[error("{address} is a learner, but this change requires a voter")]
    NotVoter {
        /// The address or ID in the request.
        address: String,
    },
    /// The last voter cannot be removed or demoted.
    #[error("the last voter cannot be removed or demoted")]
    LastMember,
    /// The address already belongs to a member, which is not the server that the request refers to.
    #[error("the address {address} already belongs to another member")]
    AddressTaken {
        /// The address.
        address: String,
    },
    /// The user lacks permission for this request, or the server does not accept the user at all.
    #[error("{what}")]
    Denied {
        /// Human-readable reason.
        what: String,
        /// Machine-readable cause.
        #[serde(default)]
        cause: Denial,
    },
    /// The server to be added already has a member's data, from this cluster or from another
    /// cluster.
    #[error(
        "the server at {address} already has a member's data; only a server with an empty data \
         directory can be added"
    )]
    HasData {
        /// Address of that server.
        address: String,
    },
    /// The server to be added, or the target of a leadership transfer, cannot be reached.
    #[error("{address} cannot be reached ({error})")]
    Unreachable {
        /// Address of that server.
        address: String,
        /// The connection error.
        error: String,
    },
    /// The members' addresses do not include a host, so a server on another machine cannot join.
    #[error(
        "{address} is on another machine and could not reach the members of this cluster, because \
         their addresses do not include a host"
    )]
    HostlessCluster {
        /// Address of the server on another machine.
        address: String,
    },
    /// The contacted server was removed from its cluster.
    #[error("this server was removed from its cluster at index {at}")]
    Removed {
        /// Index of the configuration that removed it.
        at: Index,
    },
    /// The contacted server does not belong to a cluster yet.
    #[error(
        "this server does not belong to a cluster yet; it is waiting for a cluster to be created, \
         to be added to one, or to be repaired"
    )]
    NotReady,
    /// The contacted server cannot create a cluster.
    #[error(transparent)]
    CannotInit(InitObstacle),
    /// The request is invalid. The string explains why.
    #[error("{0}")]
    Invalid(String),
    /// The contacted server is shutting down.
    #[error("this server is stopping")]
    ShuttingDown,
    /// The members have different states, and no state has a majority. The cluster refuses writes
    /// until an operator chooses one.
    #[error("the members' states differ at index {at}, so the cluster refuses writes")]
    StatesDiffer {
        /// Index at which the states were compared.
        at: Index,
    },
}

/// The cause of a [`Reason::Denied`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Denial {
    /// The client has no permission, or is not accepted at all.
    #[default]
    Permission,
    /// The client has not authenticated.
    NoLogin,
    /// The client's auth token was revoked by a change of the password.
    TokenRevoked,
    /// The client does not accept the server's certificate. Only clients produce this cause.
    UntrustedServer,
}

/// The reason why a server rejected [`Request::Init`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum InitObstacle {
    /// The server's data directory already belongs to a cluster.
    #[error("the data directory of this server already belongs to a cluster")]
    HasCluster,
    /// The server was started to join a cluster, or to bootstrap one together with other servers.
    #[error("this server was started to join a cluster, or to create one with other servers")]
    Joining,
    /// An existing cluster has a member at the server's address.
    #[error(
        "a cluster already exists: {by} expects a member of its cluster at this server's address"
    )]
    Claimed {
        /// A server of that cluster, as in [`AddressClaim::by`](crate::AddressClaim::by).
        by: String,
    },
}

/// Completes the message for [`Reason::NotLeader`].
fn describe_leader(leader: Option<&str>) -> String {
    match leader {
        Some(address) => format!("cannot reach the leader at {address}"),
        None => "does not know which server is".into(),
    }
}

impl Answer {
    /// Makes an answer that comes from the state machine fit into a frame. A server does this for
    /// its in-process clients too, so that a write has the same result on every member.
    pub fn limit_size(&mut self) {
        match self {
            Self::Written { response, .. }
            | Self::WriteResult(WriteResult::Applied { response, .. })
                if response.len() > RESPONSE_BYTES_MAX =>
            {
                let (limit, size) = (RESPONSE_BYTES_MAX as u64, response.len() as u64);
                let reason = Reason::TooLarge { limit, size };
                *self = Rejection { outcome: Outcome::Applied, reason }.into();
            }
            // The frame's body contains the text twice.
            Self::Rejected(Rejection {
                reason: Reason::Full { what } | Reason::Busy { what } | Reason::Invalid(what),
                ..
            }) => what.truncate(what.floor_char_boundary(BODY_BYTES_MAX / 4)),
            _ => {}
        }
    }
}

impl Rejection {
    /// Creates the rejection of a request that was not applied and never will be.
    #[must_use]
    pub const fn not_applied(reason: Reason) -> Self {
        Self { outcome: Outcome::NotApplied, reason }
    }

    /// Creates the rejection of a request whose outcome is unknown.
    #[must_use]
    pub const fn unknown(reason: Reason) -> Self {
        Self { outcome: Outcome::Unknown, reason }
    }
}

impl SameKind for Reason {
    fn is_same_kind(&self, other: &Self) -> bool {
        std::mem::discriminant(self) == std::mem::discriminant(other)
    }
}

impl Reason {
    /// Creates the rejection of a client that has no permission.
    pub fn denied(what: impl Into<String>) -> Self {
        Self::Denied { what: what.into(), cause: Denial::Permission }
    }

    /// Returns `true` if a write was rejected because a disk or a part of the state is full.
    #[must_use]
    pub const fn is_lack_of_space(&self) -> bool {
        matches!(self, Self::DiskFull | Self::Full { .. } | Self::IdempotencyKeysFull { .. })
    }

    /// Returns a stable, machine-readable name for this reason, such as `no_leader`.
    #[must_use]
    pub fn code(&self) -> String {
        match serde_json::json!(self) {
            Value::Object(variant) => variant.keys().cloned().collect(),
            name => name.as_str().unwrap_or_default().into(),
        }
    }

    /// Returns `true` if the rejected request may succeed when it is retried later.
    #[must_use]
    pub const fn retryable(&self) -> bool {
        matches!(
            self,
            Self::NoLeader
                | Self::NotLeader { .. }
                | Self::LeaderLost
                | Self::Busy { .. }
                | Self::LeaderNotReady
                | Self::HandingOver { .. }
                | Self::ChangeInProgress
                | Self::NotReady
                | Self::Diverged { .. }
                | Self::FilesLost
                | Self::ShuttingDown
        )
    }
}
