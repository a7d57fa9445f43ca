//! Requests of clients to a server, and the answers.
//!
//! A refusal has two parts: the outcome of the request ([`Outcome`]) and the cause ([`Reason`]).

mod change;

use bytes::Bytes;
use raftwright_core::{Index, LogId, RequestId, SameKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::diagnosis::Asked;
use crate::idempotency::IdempotencyKey;
use crate::report::{Sections, ServerReport};
use crate::session::{RequestToken, WriteResult};
use crate::status::MembersView;
use crate::users::{AdminCommand, UsersView};
use crate::verification::{StateHash, Verification};

pub use change::{Changed, MemberChange, MemberName};

/// A client's request to a server, such as a write or a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Opens a session, which gives a client exactly-once semantics.
    Register {
        /// `true` if the session is for a single write. Such sessions have a quota of their own.
        one_shot: bool,
    },
    /// Proposes a command for the state machine.
    Write {
        /// The client's session.
        session: u64,
        /// The request within the session, from 1 on; the same in every attempt.
        sequence: u64,
        /// Lowest sequence whose answer the client still needs.
        lowest_unacknowledged: u64,
        /// Key by which a repeat in another session is recognised, if the caller gave one.
        key: Option<IdempotencyKey>,
        /// Command, opaque to all but the state machine.
        command: Bytes,
    },
    /// Closes a session.
    EndSession {
        /// Session to close.
        session: u64,
    },
    /// Queries the state machine. Changes nothing, so it may always be repeated.
    Read {
        /// Query, opaque to all but the state machine.
        query: Bytes,
        /// Required freshness of the answer.
        consistency: Consistency,
        /// Condition to wait for before the answer; `None` for an answer at once.
        wait: Option<WaitCondition>,
    },
    /// Lists the members of the cluster.
    Members,
    /// Adds, removes, demotes, replaces or moves a member.
    Change {
        /// Id of the request, the same in every attempt.
        request: RequestId,
        /// The change.
        change: MemberChange,
    },
    /// Transfers leadership.
    Transfer {
        /// Address of the new leader; `None` leaves the choice to the current leader.
        to: Option<String>,
    },
    /// Takes a snapshot at the contacted server.
    Snapshot,
    /// Returns the status of the contacted server, and these other sections of its report.
    Report(Sections),
    /// Returns the outcome of a write. If the write is not applied yet, it never will be.
    Result(RequestToken),
    /// Switches the cluster to the newest format version, which every member must understand.
    FinishUpgrade,
    /// Changes the users and roles. Numbered like a write, so it takes effect once.
    Administer {
        /// The client's session.
        session: u64,
        /// The request within the session, from 1 on; the same in every attempt.
        sequence: u64,
        /// Lowest sequence whose answer the client still needs.
        lowest_unacknowledged: u64,
        /// The change.
        command: AdminCommand,
    },
    /// Lists the users and roles, and the last audit records.
    Users {
        /// Maximum number of audit records to return.
        audit_records: u32,
    },
    /// Creates a new cluster, whose only member is the contacted server.
    Init,
    /// Lets the contacted member vote without the entries that it has [lost](crate::NodeStatus::lost_entries).
    AcceptLoss,
    /// Compares the states of all members at one index.
    Verify,
    /// Returns the hash of the contacted server's state. The leader asks this for [`Self::Verify`].
    Hash {
        /// Last entry of that state. The server must not have applied a later one.
        at: Index,
    },
    /// Replaces the state of a member that was outvoted by that of the leader.
    Resync {
        /// Address of the member.
        member: String,
    },
}

/// Users who may make a request. Root may make all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowed<'a> {
    /// Only users with the role root.
    Administrators,
    /// Every user of the cluster.
    Users,
    /// Users with at least one permission to write.
    Writers,
    /// Users who have the permissions that this command needs.
    Command(&'a Bytes),
    /// Users who have the permissions that the query needs, in the state from which it is answered.
    Query,
}

/// Permission, routing and retry rules of a kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules<'a> {
    /// Users who may make it.
    pub allowed: Allowed<'a>,
    /// Its kind in the record of refusals.
    pub asked: Asked,
    /// The contacted server answers it, and does not forward it to the leader.
    pub is_local: bool,
    /// The leader decides it by the client sessions, so it waits while the state machine has them.
    pub needs_sessions: bool,
    /// Retry rule for clients.
    pub repeat: Repeat,
    /// It may take any time: the client's timeout does not run while a server works on it.
    pub is_slow: bool,
}

/// Retry rule for a request that may have been carried out already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// At any server and any time. Its outcome never counts as unknown.
    Freely,
    /// Yes, because it takes effect only once. Until it is answered, its outcome is unknown.
    Safely,
    /// No: it would take effect twice.
    Never,
}

impl Request {
    /// Asks only for the status of the contacted server.
    pub const STATUS: Self = Self::Report(Sections::STATUS);

    /// Returns the rules for this request. There is no default, so that a new request does not compile
    /// before it is decided who may make it.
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
            // A session is of use only for writes.
            Self::Register { .. } => rules(Writers, Asked::Write, Safely),
            Self::Write { command, .. } => {
                in_session(rules(Command(command), Asked::Write, Safely))
            }
            Self::EndSession { .. } => in_session(rules(Users, Asked::Write, Safely)),
            Self::Result(_) => in_session(rules(Users, Asked::Write, Freely)),
            Self::Read { .. } => local(rules(Query, Asked::Read, Freely)),
            Self::Members => rules(Users, Asked::Request, Freely),
            Self::Report(Sections::STATUS) => local(rules(Users, Asked::Request, Freely)),
            Self::Report(_) => local(rules(Administrators, Asked::Request, Freely)),
            Self::Snapshot => slow(local(rules(Administrators, Asked::Request, Freely))),
            Self::Change { .. } | Self::Transfer { to: Some(_) } => {
                slow(rules(Administrators, Asked::Change, Safely))
            }
            // The next leader would hand over again.
            Self::Transfer { to: None } => slow(rules(Administrators, Asked::Change, Never)),
            Self::FinishUpgrade => rules(Administrators, Asked::Change, Freely),
            Self::Administer { .. } => in_session(rules(Administrators, Asked::Change, Safely)),
            Self::Users { .. } => rules(Administrators, Asked::Request, Freely),
            Self::AcceptLoss => local(rules(Administrators, Asked::Request, Safely)),
            Self::Verify => slow(rules(Administrators, Asked::Request, Freely)),
            Self::Hash { .. } => slow(local(rules(Administrators, Asked::Request, Freely))),
            Self::Resync { .. } => slow(rules(Administrators, Asked::Request, Safely)),
            // Another server would create a second cluster.
            Self::Init => slow(local(rules(Administrators, Asked::Request, Never))),
        }
    }

    /// Returns `true` if this is the kind of answer that a success of the request has.
    #[must_use]
    pub const fn is_answered_by(&self, answer: &Answer) -> bool {
        match self {
            Self::Register { .. } => matches!(answer, Answer::Registered { .. }),
            Self::Write { .. } | Self::Administer { .. } => {
                matches!(answer, Answer::Written { .. })
            }
            Self::EndSession { .. } => matches!(answer, Answer::SessionEnded),
            Self::Result(_) => matches!(answer, Answer::WriteResult(_)),
            Self::Read { .. } => matches!(answer, Answer::Read(_)),
            Self::Members => matches!(answer, Answer::Members(_)),
            Self::Report(_) => matches!(answer, Answer::Report(_)),
            Self::Snapshot => matches!(answer, Answer::Snapshot { .. }),
            Self::Change { .. } => matches!(answer, Answer::Changed(_)),
            Self::Transfer { .. } => matches!(answer, Answer::Transferred { .. }),
            Self::FinishUpgrade => matches!(answer, Answer::UpgradeFinished { .. }),
            Self::Users { .. } => matches!(answer, Answer::Users(_)),
            Self::Init => matches!(answer, Answer::Initialized { .. }),
            Self::AcceptLoss => matches!(answer, Answer::LossAccepted),
            Self::Verify => matches!(answer, Answer::Verified(_)),
            Self::Hash { .. } => matches!(answer, Answer::Hash(_)),
            Self::Resync { .. } => matches!(answer, Answer::Resynced { .. }),
        }
    }
}

/// Required consistency of a read: linearizable, or local and possibly stale.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The answer includes every write that was acknowledged before the query: the leader has a
    /// majority confirm that it still leads.
    #[default]
    Linearizable,
    /// The answer reflects what the contacted member has applied, which may lag by any time.
    Local,
}

/// Condition until which a server holds back the answer to a read: a newer version of the state
/// machine, or the end of a time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitCondition {
    /// Version of the state machine that the client has seen; a later one may end the wait.
    pub after: u64,
    /// Milliseconds after which the answer is sent even if there is no later version.
    pub within: u32,
}

/// A server's answer to a client's [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, derive_more::From)]
pub enum Answer {
    /// Answer to `Register`.
    Registered {
        /// Id of the session: the index of the registration.
        session: u64,
    },
    /// Answer to `Write` and `Administer`: the command is committed and applied.
    Written {
        /// Position of the command in the log.
        at: LogId,
        /// Response of the state machine. For `Administer`, the reason why nothing was changed; empty
        /// after a success.
        response: Bytes,
    },
    /// Answer to `EndSession`.
    SessionEnded,
    /// Answer to `Read`.
    Read(ReadAnswer),
    /// Answer to `Members`.
    Members(Box<MembersView>),
    /// Answer to `Change`: the change has ended.
    Changed(Changed),
    /// Answer to `Transfer`: the new leader is in office.
    Transferred {
        /// Address of the new leader.
        to: String,
    },
    /// Answer to `Snapshot`: the snapshot is durable.
    Snapshot {
        /// Last entry that the snapshot covers.
        at: LogId,
        /// Size on disk in bytes; zero if there was nothing new to write.
        bytes: u64,
    },
    /// Answer to `Report`.
    Report(Box<ServerReport>),
    /// Answer to [`Request::Result`].
    WriteResult(WriteResult),
    /// Answer to [`Request::FinishUpgrade`].
    UpgradeFinished {
        /// New format version of the cluster.
        format: u32,
    },
    /// Answer to [`Request::Users`].
    Users(Box<UsersView>),
    /// Answer to [`Request::Init`]: the new cluster is durable.
    Initialized {
        /// Id of the cluster.
        cluster: u128,
    },
    /// Answer to [`Request::Verify`]: the result is committed.
    Verified(Box<Verification>),
    /// Answer to [`Request::AcceptLoss`].
    LossAccepted,
    /// Answer to [`Request::Hash`].
    Hash(StateHash),
    /// Answer to [`Request::Resync`]: the member has the new state on disk.
    Resynced {
        /// Last entry of that state.
        at: LogId,
    },
    /// Answer to any request that was not carried out.
    #[from]
    Refused(Refusal),
}

/// Answer of the state machine to a query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadAnswer {
    /// Response of the state machine.
    pub response: Bytes,
    /// Last applied index at the time of the answer.
    pub applied: Index,
    /// Version of the state machine, for [`WaitCondition::after`] of the next read.
    pub version: u64,
    /// `true` if the read was [`Consistency::Local`]: other members may have newer data.
    pub stale: bool,
}

/// A server's answer to a client, with the leader's address if the request was forwarded to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The answer.
    pub answer: Answer,
    /// Address of the leader, if the contacted server forwarded the request to it.
    pub forwarded_to: Option<String>,
}

/// Outcome of a request that was not answered with success. It covers all attempts of the request:
/// after one attempt with an unknown outcome, the outcome of the request stays unknown, unless it
/// turns out to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request is not applied, and never will be.
    #[display("not applied")]
    NotApplied,
    /// The request is not applied, because it was never sent. Only a client concludes this.
    #[display("nothing was sent")]
    NotSent,
    /// The request may have been applied, or may still be.
    #[display("outcome unknown")]
    Unknown,
    /// The command is applied, but its response cannot be encoded or decoded. Do not send it again. Only a client
    /// concludes this.
    #[display("applied")]
    Applied,
}

/// A server's refusal of a client's request: the reason, and whether the request may have been
/// applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{outcome}: {reason}")]
pub struct Refusal {
    /// Outcome of the request.
    pub outcome: Outcome,
    /// Cause of the refusal.
    pub reason: Reason,
}

/// Reason why a server refused a client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// No leader is known at the moment.
    #[error("this server knows no leader at the moment")]
    NoLeader,
    /// The contacted server does not lead and could not pass the request on.
    #[error("this server does not lead and {}", describe_leader(.leader.as_deref()))]
    NotLeader {
        /// The leader's address, if known.
        leader: Option<String>,
    },
    /// The leader was lost while the request was in progress.
    #[error("the leader was lost while the request was under way")]
    LeaderLost,
    /// The server has too much work in progress.
    #[error("too much is under way: {what}")]
    Busy {
        /// The limit that was reached, as text for people.
        what: String,
    },
    /// The disk is full at this server, or at so many members that no majority has room.
    #[error("no room for the log on the disk of the leader or of a majority")]
    DiskFull,
    /// The state machine does not admit the command, in most cases because it would grow too large.
    #[error("the state machine does not take this: {what}")]
    Full {
        /// Explanation of the state machine, as text for people.
        what: String,
    },
    /// The command is too large.
    #[error("the message has {size} bytes and the limit is {limit}")]
    TooLarge {
        /// Maximum size in bytes.
        limit: u64,
        /// Size of the command in bytes.
        size: u64,
    },
    /// The session does not exist: it expired after long disuse, was ended, or was never opened.
    #[error(
        "session {session} is not known any more: it was ended, or unused while many \
         others were opened"
    )]
    SessionExpired {
        /// Id of the session.
        session: u64,
    },
    /// The answer to this request is not stored any more, because the client had declared that it
    /// needs no answer below a later request.
    #[error(
        "the answer to request {sequence} of session {session} is not kept any more, \
         because the client declared that it does not need it"
    )]
    AnswerForgotten {
        /// Id of the session.
        session: u64,
        /// Sequence of the request in the session.
        sequence: u64,
    },
    /// The request was withdrawn: a client asked for its outcome before it was applied. It never
    /// will be applied.
    #[error(
        "a client asked for the outcome of this request before it was applied, which \
         withdrew it at index {at}"
    )]
    Withdrawn {
        /// Index of the entry that withdrew it.
        at: Index,
    },
    /// An earlier write has used the idempotency key with a different command.
    #[error(
        "the idempotency key was already used for a different command, at index {at}; use a new \
         key for each write"
    )]
    IdempotencyKeyReused {
        /// Index of the earlier write.
        at: Index,
    },
    /// The cluster has no room for another idempotency key. Writes without a key, and repeats, still succeed.
    #[error(
        "the idempotency keys and their responses have reached the limit of {limit} bytes; retry \
         when older keys have expired, and use a shorter retention or smaller responses"
    )]
    IdempotencyKeysFull {
        /// Limit of the table in bytes.
        limit: u64,
    },
    /// The session belongs to another client.
    #[error("session {session} belongs to another client")]
    OtherClient {
        /// Id of the session.
        session: u64,
    },
    /// The log of the contacted server differs from the leader's, or its state from that of a majority.
    #[error("this server has diverged from the other members at index {at}, and does not serve")]
    Diverged {
        /// Committed index at which the difference was detected.
        at: Index,
    },
    /// The contacted server runs another state machine than the one that the client is made for.
    #[error("the server runs the state machine {name:?}, and this client is made for another")]
    OtherStateMachine {
        /// Name of the server's state machine.
        name: String,
    },
    /// Another membership change is in progress.
    #[error("another membership change is under way, and only one is possible at a time")]
    ChangeInProgress,
    /// No entry of the leader's own term is committed yet (thesis 4.1, as amended in 2015).
    #[error("the leader is new, and has not committed its first entry yet")]
    LeaderNotReady,
    /// Leadership is being transferred.
    #[error("leadership is being handed over to {to}")]
    HandingOver {
        /// Address of the new leader.
        to: String,
    },
    /// The new configuration would have no majority of members that respond.
    #[error("the changed cluster would have no majority, because {} did not answer", .silent.join(", "))]
    NoNewQuorum {
        /// Addresses of the members that do not respond.
        silent: Vec<String>,
    },
    /// The cluster has no such member.
    #[error("the cluster has no member {address}")]
    NotMember {
        /// Address or id that the request named.
        address: String,
    },
    /// The member is a learner: it has no vote that another server could take over.
    #[error("{address} is a learner and has no vote that another server could take over")]
    NotVoter {
        /// Address or id that the request named.
        address: String,
    },
    /// The last voter can be neither removed nor demoted.
    #[error("the last voter can be neither removed nor demoted")]
    LastMember,
    /// The address belongs to a member other than the server that the request means.
    #[error("{address} is the address of a member, and the request means another server")]
    AddressTaken {
        /// The address.
        address: String,
    },
    /// The user may not do this, or the server does not accept the user at all.
    #[error("{what}")]
    Denied {
        /// Cause, as text for people.
        what: String,
    },
    /// The server to be added has the data of a member, of this cluster or of another one.
    #[error(
        "the server at {address} has the data of a member, and only a server without data \
         can be added"
    )]
    HasData {
        /// Address of that server.
        address: String,
    },
    /// The server to be added, or the designated leader, cannot be reached.
    #[error("{address} cannot be reached ({error})")]
    Unreachable {
        /// Address of that server.
        address: String,
        /// Error of the connection attempt.
        error: String,
    },
    /// The members' addresses have no hosts, so no server on another machine can join.
    #[error(
        "the members of this cluster have addresses without hosts, so {address}, which is \
         on another machine, could not reach them"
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
    /// The contacted server belongs to no cluster yet.
    #[error("this server belongs to no cluster yet: it waits until one is created, or adds it")]
    NotReady,
    /// The contacted server does not create a cluster.
    #[error(transparent)]
    CannotInit(InitObstacle),
    /// The request is invalid; the text says why.
    #[error("{0}")]
    Invalid(String),
    /// The contacted server is stopping.
    #[error("this server is stopping")]
    ShuttingDown,
}

/// Reason why a server refuses [`Request::Init`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum InitObstacle {
    /// Its data directory belongs to a cluster already.
    #[error("the data directory of this server already belongs to a cluster")]
    HasCluster,
    /// It was started to join a cluster, or to create one together with other servers.
    #[error("this server was started to join a cluster, or to create one with other servers")]
    Joining,
    /// An existing cluster has a member at its address.
    #[error(
        "a cluster exists already: {by} looks for one of its members at the address of \
         this server"
    )]
    Claimed {
        /// A server of that cluster, as in [`AddressClaim::by`](crate::AddressClaim::by).
        by: String,
    },
}

fn describe_leader(leader: Option<&str>) -> String {
    leader.map_or("does not know who does".into(), |at| format!("cannot reach {at}, which does"))
}

impl Refusal {
    /// Creates a refusal of a request that is not applied and never will be.
    #[must_use]
    pub const fn not_applied(reason: Reason) -> Self {
        Self { outcome: Outcome::NotApplied, reason }
    }

    /// Creates a refusal of a request that may have been applied or may still be.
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
    /// Returns a fixed name for the reason of a refused request, which programs can rely on.
    #[must_use]
    pub fn code(&self) -> String {
        match serde_json::json!(self) {
            Value::Object(variant) => variant.keys().cloned().collect(),
            name => name.as_str().unwrap_or_default().into(),
        }
    }

    /// Returns `true` if a client's refused request may succeed when it is sent again later.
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
                | Self::ShuttingDown
        )
    }
}
