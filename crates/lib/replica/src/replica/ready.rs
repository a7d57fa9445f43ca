//! The plain data types that a replica exchanges with its caller, the *driver*.
//!
//! The replica performs no I/O. After each step, it returns a [`Ready`] that lists the messages,
//! disk writes and replies for the driver to carry out. An [`Origin`] identifies the sender of a
//! request, so that the reply can be routed back.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId, Membership, Message, NodeId, RoleKind, Term, WriteId};
use raftwright_log::Write;
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{
    Answer, CertificateName, ClientId, Outcome, Reason, Rejection, Reply, Request, UserId,
};

use super::apply::jobs::Halt;
use super::repair::digest::Divergence;
use super::snapshot::frozen_state::FrozenState;
use super::snapshot::lifecycle::Compaction;
use crate::state_machine::{CommandFacts, Show};

/// Value of [`Origin::client`] for urgent requests from the application that embeds a member, such
/// as health checks.
///
/// Urgent requests bypass fair queuing. Their number is limited only by how many requests the
/// client's session may have in progress.
pub const URGENT: u64 = u64::MAX;

/// Value of [`Origin::client`] for requests that the remote end of a connection makes for itself,
/// rather than on behalf of another client.
pub const DIRECT: u64 = 0;

/// Value of [`Origin::connection`] for all clients inside the server's process.
pub const LOCAL: u64 = 0;

/// Identifies where a request came from, and therefore where its reply must be sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// Connection that the request arrived on.
    pub connection: u64,
    /// Number of the request on that connection.
    pub request: u64,
    /// Whether another member forwarded the request. A request is forwarded at most once.
    pub forwarded: bool,
    /// Distinguishes the clients that share a connection, which is the case for forwarded and
    /// in-process requests. It is [`URGENT`] for urgent requests, and [`DIRECT`] if the connection
    /// has only one client.
    pub client: u64,
    /// Units of work charged to the client for this request.
    pub units: u32,
    /// Number of additional reads from the same client that share the response to this read. Each
    /// counts as a request and costs one unit.
    pub sharers: u32,
    /// Arrival time in microseconds, for latency measurements. The replica only passes it back with
    /// the reply.
    pub since_us: u64,
    /// The number under which the member tracks this [call](crate::server::EndedCall), or 0.
    pub call: u64,
    /// ID of the client, derived from the secret of its connection. Sessions are owned by this ID.
    pub owner: ClientId,
    /// The user, as authenticated by the member that the client connected to.
    pub user: UserId,
    /// The IP address from which the client connected to that member.
    pub address: Option<IpAddr>,
    /// The name in the certificate that the client presented to that member.
    pub certificate: Option<CertificateName>,
    /// What this member has found out about the request's command, and the
    /// [revision](crate::users::Users::revision) of the permissions at that time.
    pub facts: Option<(CommandFacts, Index)>,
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
        call: 0,
        owner: ClientId(0),
        user: UserId::ROOT,
        address: None,
        certificate: None,
        facts: None,
    };

    /// Returns `true` if this is an [`URGENT`] request.
    pub(crate) const fn is_urgent(&self) -> bool {
        self.client == URGENT
    }
}

/// The output of one step: the I/O that the replica's caller (the driver) must perform.
///
/// The driver must process the fields in declaration order, and each list from front to back.
/// Nothing here has to wait for `write` to become durable, so messages may be sent while the log is
/// being written. Output that depends on the write appears in a later `Ready`, after
/// [`super::Replica::handle_persisted`].
#[derive(Debug, Default)]
pub struct Ready {
    /// Changes of this member's role, term or leader.
    pub role_changes: Vec<RoleChange>,
    /// New configurations, oldest first. The last is the current configuration.
    pub memberships: Vec<Arc<Membership>>,
    /// Set if a leader's snapshot replaced this member's state. The entries that the snapshot
    /// covers produce no output lines.
    pub installed: Option<InstalledSnapshot>,
    /// Raft messages to other members. Send requests on the outbound connection and responses on
    /// the inbound connection.
    pub messages: Vec<OutgoingMessage>,
    /// A log compaction to perform. It comes before `write` so that the write can use the freed
    /// space. Report the result with [`super::Replica::handle_compacted`].
    pub compaction: Option<Compaction>,
    /// The step's single write to the log, built from the state at the end of the step. When it is
    /// durable, call [`super::Replica::handle_persisted`] with the write ID.
    pub write: Option<(WriteId, Write)>,
    /// Older entries to read from the log on disk. Report each result with
    /// [`super::Replica::handle_log_read`].
    pub log_reads: Vec<LogRead>,
    /// State to write as a snapshot. Report the result with
    /// [`super::Replica::handle_snapshot_written`].
    pub frozen: Option<Box<FrozenState>>,
    /// State to hash. Report the result with [`super::Replica::handle_state_hashed`].
    pub to_hash: Option<Box<FrozenState>>,
    /// Jobs that access the state machine's files. Report the results as follows:
    ///
    /// - background work with [`super::Replica::handle_files_maintained`]
    /// - a step of the scrub (the scan for corruption) with
    ///   [`super::Replica::handle_files_scrubbed`]
    /// - a part of a repair with [`super::Replica::handle_repair_done`]
    /// - a query with [`super::Replica::handle_slow_answer`]
    pub file_jobs: Vec<crate::storage::snapshots::SnapshotJob>,
    /// Description of corruption that was found in one of the state machine's files.
    pub corruption: Option<String>,
    /// Whether a repair has replaced the last file that was known to be corrupt.
    pub is_repaired: bool,
    /// The log now durably continues from this snapshot. Delete all older snapshots except one.
    pub pruned: Option<LogId>,
    /// The state that a leader's snapshot replaced. Drop it on another thread, because freeing a
    /// large state takes seconds.
    pub replaced: Option<Box<super::Machine>>,
    /// Index up to which snapshot files can be deleted, because the database contains these entries
    /// and no peer or backup needs the files.
    pub discarded: Option<Index>,
    /// Response to the leader that sent a snapshot.
    pub snapshot_answer: Option<SnapshotAnswer>,
    /// Peers to send the newest snapshot to, because they need compacted entries or a resync. Each
    /// comes with this leader's term. Report the result with
    /// [`super::Replica::end_transfer`].
    pub snapshot_receivers: Vec<(NodeId, Term)>,
    /// Replies to requests.
    pub replies: Vec<(Origin, Reply)>,
    /// Requests to send to other members, mostly client requests for the leader. Report each reply
    /// with [`super::Replica::handle_forwarded_reply`].
    pub forwards: Vec<Forward>,
    /// Servers to ask for their identity, as pairs of request number and address. Report each
    /// result with [`super::Replica::continue_change`].
    pub identity_requests: Vec<(u64, String)>,
    /// Output lines of the state machine to print, with the index of the entry that produced them.
    pub lines: Vec<(Index, Vec<Show>)>,
    /// Peers that violated the protocol, each with a description. Close their connections after
    /// sending `messages`.
    pub alarms: Vec<(NodeId, &'static str)>,
    /// A warning to write to the server's diagnostic log.
    pub warning: Option<String>,
    /// Index of the configuration that removed this member from the cluster.
    pub removed: Option<Index>,
    /// Set if this member has detected that its log or state differs from that of other members.
    pub divergence: Option<Divergence>,
    /// Set if this member cannot apply a committed entry. Stop the member and report the reason.
    pub halt: Option<Halt>,
}

/// Role, term and leader of a member after a change.
#[derive(Clone, Copy, Debug)]
pub struct RoleChange {
    /// This member's role.
    pub role: RoleKind,
    /// This member's term.
    pub term: Term,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// Why the previous leader was replaced, if this member knows.
    pub cause: Option<raftwright_core::LeaderChange>,
}

/// A leader's snapshot that replaced the state of this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstalledSnapshot {
    /// Last entry that the snapshot covers.
    pub at: LogId,
    /// Number of entries that this member skipped by installing the snapshot.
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
    /// Number to pass back with the result.
    pub request: u64,
    /// Index of the first entry.
    pub first: Index,
    /// Index of the last entry to read.
    pub last: Index,
    /// Approximate limit in bytes. At least one entry is read regardless of the limit.
    pub bytes_max: u64,
}

/// A request to send to a peer. This is a client's request for the leader, the leader's request for
/// a state hash, or a request of a member that is repairing a corrupt file.
#[derive(Debug)]
pub struct Forward {
    /// The receiver.
    pub to: NodeId,
    /// Number to pass back with the reply.
    pub number: u64,
    /// Number that distinguishes this member's clients, or [`URGENT`]. It becomes
    /// [`Origin::client`] at the receiver.
    pub client: u64,
    /// ID of the client, derived from its secret.
    pub owner: ClientId,
    /// User that this member has authenticated.
    pub user: UserId,
    /// The client's IP address.
    pub address: Option<IpAddr>,
    /// The name in the client's certificate.
    pub certificate: Option<CertificateName>,
    /// The request.
    pub request: Request,
}

impl Ready {
    /// Queues the response to a request.
    pub(super) fn reply(&mut self, origin: Origin, answer: Answer) {
        self.replies.push((origin, Reply { answer, forwarded_to: None }));
    }

    /// Queues the same response to several requests.
    pub(super) fn reply_all(&mut self, origins: Vec<Origin>, answer: &Answer) {
        for origin in origins {
            self.reply(origin, answer.clone());
        }
    }

    /// Queues the rejection of a request.
    pub(super) fn reject(&mut self, origin: Origin, outcome: Outcome, reason: Reason) {
        self.reply(origin, Answer::Rejected(Rejection { outcome, reason }));
    }

    /// Queues a request that this member makes for itself, rather than for a client.
    pub(super) fn ask_peer(&mut self, to: NodeId, number: u64, request: Request) {
        let (owner, user) = (ClientId::default(), UserId::ROOT);
        self.forwards.push(Forward {
            to,
            number,
            client: URGENT,
            owner,
            user,
            address: None,
            certificate: None,
            request,
        });
    }
}
