//! Results of a replica's steps, and the data that its callers pass to it. All of it is plain data.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId, Membership, Message, NodeId, RoleKind, Term, WriteId};
use raftwright_log::Write;
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, ClientId, Outcome, Reason, Refusal, Reply, Request, UserId};

use super::digest::Divergence;
use super::frozen_state::FrozenState;
use super::jobs::Halt;
use super::snapshots::Compaction;
use crate::state_machine::Show;

/// Client number for the urgent requests of a member's own program, such as lease renewals. They bypass the fair
/// queue. The session window of that client limits how many are in progress.
pub const URGENT: u64 = u64::MAX;

/// Client number for the requests that the other end of a connection makes for itself.
pub const DIRECT: u64 = 0;

/// Connection number of all clients inside the process of the server.
pub const LOCAL: u64 = 0;

/// Source of a client's request, and so the destination of its reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// Connection that the request arrived on.
    pub connection: u64,
    /// Number of the request on that connection.
    pub request: u64,
    /// `true` if another member forwarded the request. It is not forwarded again.
    pub forwarded: bool,
    /// Number of the client behind the connection, if that is a member or this process, or [`URGENT`]; else
    /// [`DIRECT`].
    pub client: u64,
    /// Units of work charged to the client for this request.
    pub units: u32,
    /// Number of further reads of the client that this read also answers. Each counts as a request, and costs a unit.
    pub sharers: u32,
    /// Time of arrival in microseconds, for measurements. The replica only passes it back.
    pub since_us: u64,
    /// Id of the client, derived from the secret of its connection. Sessions belong to this id.
    pub owner: ClientId,
    /// User that the contacted member has authenticated.
    pub user: UserId,
}

impl Origin {
    /// Origin of a request that the replica makes itself. No client waits for the reply.
    pub(super) const NOBODY: Self = Self {
        connection: u64::MAX,
        request: 0,
        forwarded: false,
        client: DIRECT,
        units: 0,
        sharers: 0,
        since_us: 0,
        owner: ClientId(0),
        user: UserId::ROOT,
    };

    /// Returns `true` for a request of the client [`URGENT`].
    pub(crate) const fn is_urgent(&self) -> bool {
        self.client == URGENT
    }
}

/// Results of a step: the work that the driver must do for the replica.
///
/// The driver must carry out the fields in the order in which they stand here, and each list in its
/// order. Nothing here has to wait until `write` is durable, so messages may be sent while the log is
/// written: the Raft core returns what must wait only after [`super::Replica::handle_persisted`].
#[derive(Debug, Default)]
pub struct Ready {
    /// Changes of this member's role, term or leader.
    pub role_changes: Vec<RoleChange>,
    /// New configurations; the last one is in force.
    pub memberships: Vec<Arc<Membership>>,
    /// A leader's snapshot replaced this member's state. The output lines of the entries that it
    /// covers are not shown.
    pub installed: Option<InstalledSnapshot>,
    /// Messages to other members: requests for the outbound connection, responses for the inbound
    /// one.
    pub messages: Vec<OutgoingMessage>,
    /// Removal of the part of the log that is no longer needed. Stands before `write`, which can use
    /// the space. Answered by [`super::Replica::handle_compacted`].
    pub compaction: Option<Compaction>,
    /// Write to the log. There is at most one, built from the final state of the step. Answered by
    /// [`super::Replica::handle_persisted`] with the write id.
    pub write: Option<(WriteId, Write)>,
    /// Reads of old entries from the log. Answered by [`super::Replica::handle_log_read`].
    pub log_reads: Vec<LogRead>,
    /// State to write as a snapshot. Answered by [`super::Replica::handle_snapshot_written`].
    pub frozen: Option<Box<FrozenState>>,
    /// State to hash. Answered by [`super::Replica::handle_state_hashed`].
    pub to_hash: Option<Box<FrozenState>>,
    /// Background work on the files of the state machine, steps of their scrub, and queries that read them. Answered by
    /// [`super::Replica::handle_files_maintained`], [`super::Replica::handle_files_scrubbed`] and
    /// [`super::Replica::handle_slow_answer`].
    pub file_jobs: Vec<crate::storage::snapshots::SnapshotJob>,
    /// Damage that was found in one of those files.
    pub damage: Option<String>,
    /// The log now durably continues from this snapshot. The driver removes all older snapshots but one.
    pub pruned: Option<LogId>,
    /// The state that a leader's snapshot replaced. Freeing a large state takes seconds, so another thread must drop
    /// it.
    pub replaced: Option<Box<super::Machine>>,
    /// Index up to which snapshot files can be removed: the database has these entries, and no peer or backup needs
    /// the files.
    pub discarded: Option<Index>,
    /// Answer to the leader that sent a snapshot.
    pub snapshot_answer: Option<SnapshotAnswer>,
    /// Peers that need compacted entries, so that the newest snapshot must be sent to them, and the
    /// term in which this member sends it as leader. Answered by
    /// [`super::Replica::handle_snapshot_answer`] or [`super::Replica::handle_snapshot_failed`].
    pub snapshot_receivers: Vec<(NodeId, Term)>,
    /// Replies to requests.
    pub replies: Vec<(Origin, Reply)>,
    /// Client requests to forward to the leader. Answered by
    /// [`super::Replica::handle_forwarded_reply`].
    pub forwards: Vec<Forward>,
    /// Numbers and addresses of servers that must be asked for their identity. Answered by
    /// [`super::Replica::continue_change`] with the number.
    pub identity_requests: Vec<(u64, String)>,
    /// Output lines for the users of this server, by the index of the entry that produced them.
    pub lines: Vec<(Index, Vec<Show>)>,
    /// Peers that sent a message that no correct member sends, with a description. Their connections
    /// must be closed, after the messages above were sent.
    pub alarms: Vec<(NodeId, &'static str)>,
    /// A warning for the log of this server.
    pub warning: Option<String>,
    /// Index of the configuration that removed this member from the cluster.
    pub removed: Option<Index>,
    /// This member has found that its log or state differs from that of other members.
    pub divergence: Option<Divergence>,
    /// This member cannot apply a committed entry: stop, and report the reason.
    pub halt: Option<Halt>,
}

/// Role, term and leader of a member after a change.
#[derive(Clone, Copy, Debug)]
pub struct RoleChange {
    /// This member's role.
    pub role: RoleKind,
    /// Its term.
    pub term: Term,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
}

/// A leader's snapshot that replaced the state of this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstalledSnapshot {
    /// Last entry that the snapshot covers.
    pub at: LogId,
    /// Number of entries that this member skipped by it.
    pub skipped: u64,
}

/// A message to another member.
#[derive(Debug)]
pub struct OutgoingMessage {
    /// The receiver.
    pub to: NodeId,
    /// The message.
    pub message: Message,
    /// The entries of an `AppendEntries`, encoded.
    pub entries: Vec<Bytes>,
}

/// A read of entries from the log on disk.
#[derive(Clone, Copy, Debug)]
pub struct LogRead {
    /// Identifies the answer.
    pub request: u64,
    /// Index of the first entry.
    pub first: Index,
    /// Index of the last entry that is wanted.
    pub last: Index,
    /// Approximate limit in bytes; at least one entry is read.
    pub bytes_max: u64,
}

/// A request to send to a peer: a client's request for the leader, or the leader's request for a state hash.
#[derive(Debug)]
pub struct Forward {
    /// The receiver.
    pub to: NodeId,
    /// Identifies the answer.
    pub number: u64,
    /// Number that tells this member's clients apart, or [`URGENT`]. It becomes [`Origin::client`] at the receiver.
    pub client: u64,
    /// Id of the client, derived from its secret.
    pub owner: ClientId,
    /// User that this member has authenticated.
    pub user: UserId,
    /// The request.
    pub request: Request,
}

impl Ready {
    /// Adds the answer to a request.
    pub(super) fn reply(&mut self, origin: Origin, answer: Answer) {
        self.replies.push((origin, Reply { answer, forwarded_to: None }));
    }

    /// Adds the same answer to several requests.
    pub(super) fn reply_all(&mut self, origins: Vec<Origin>, answer: &Answer) {
        for origin in origins {
            self.reply(origin, answer.clone());
        }
    }

    /// Refuses a request.
    pub(super) fn refuse(&mut self, origin: Origin, outcome: Outcome, reason: Reason) {
        self.reply(origin, Answer::Refused(Refusal { outcome, reason }));
    }
}
