//! Outputs of the core: instructions that the caller must carry out in order.

use alloc::sync::Arc;

use crate::interface::membership::{ChangeOutcome, ChangeRejected, Membership};
use crate::interface::message::{Message, ReadRejected};
use crate::interface::types::{
    EntryMeta, HardState, Index, LogId, NodeId, RequestId, Term, WriteId,
};

/// An instruction from the Raft core to its caller, such as sending a message or writing to the
/// log. The caller carries them out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send this message now. The core has already waited for any disk write that the message
    /// depends on.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message. For an `AppendEntries`, the caller adds the payloads from its log, starting
        /// at index `prev_log_id.index + 1`.
        message: Message,
    },
    /// Make these changes durable, and then respond with [`crate::Input::Persisted`].
    ///
    /// The caller may merge consecutive writes into one (group commit). The merged write has the
    /// latest `hard_state`, the lowest `truncate_from`, the lowest `first`, the latest `last` and
    /// the highest `write_id`. A `reset` discards everything from earlier writes except their hard
    /// state.
    Persist(Persist),
    /// The proposed commands were appended to the log.
    Proposed {
        /// Index and term of the first command.
        first: LogId,
        /// Number of commands.
        count: u64,
    },
    /// The proposed commands were not appended to the log and never will be.
    ProposeRejected(ProposeRejected),
    /// The state machine may answer this read once it has applied everything up to `index`.
    ReadReady {
        /// Number of the read, as given in `Input::Read`.
        request: u64,
        /// An index that covers every entry that was committed when the read arrived.
        index: Index,
    },
    /// This member cannot serve the read. The client may retry it here or at another member.
    ReadRejected {
        /// Number of the read, as given in `Input::Read`.
        request: u64,
        /// The reason.
        why: ReadRejected,
    },
    /// The core appended an entry of its own to the log. The caller encodes the payload from
    /// `entry.kind`.
    Appended {
        /// Index and term of the entry.
        at: LogId,
        /// The entry: a no-op or a configuration.
        entry: EntryMeta,
    },
    /// The entries `first..=last` of the `AppendEntries` just received were added to the log. They
    /// replace all existing entries at or above `first`.
    Received {
        /// Index of the first added entry.
        first: Index,
        /// Index of the last added entry.
        last: Index,
    },
    /// Entries up to `through` are committed and may be applied.
    Apply {
        /// Index of the last entry that may be applied.
        through: Index,
    },
    /// A peer needs entries that are no longer in memory. Read them from the log on disk, and
    /// respond with [`crate::Input::LogRead`].
    ReadLog {
        /// Number of this request, which the response must echo.
        request: u64,
        /// The peer that needs the entries.
        peer: NodeId,
        /// Index of the first entry to read.
        first: Index,
        /// Index of the last entry that may be read.
        last: Index,
        /// Approximate size limit in bytes. Read at least one entry, even if it is larger.
        bytes_max: u64,
    },
    /// A peer needs entries that were compacted. Send it a snapshot over a separate connection.
    ///
    /// The core emits this output once per attempt and then waits for `SnapshotSent` or
    /// `SnapshotFailed`, even if the other connections to the peer break. If this member loses
    /// leadership, the caller may either cancel or finish the transfer.
    SendSnapshot {
        /// The receiver.
        peer: NodeId,
        /// The snapshot must cover at least this entry. The newest snapshot is the best choice.
        at_least: LogId,
        /// Term of this leader, to be sent with the snapshot.
        term: Term,
    },
    /// The core accepted the snapshot just received. The caller must proceed in this order:
    ///
    /// 1. Immediately restore the state machine from the snapshot file, and drop the entries up to
    ///    `at` that are waiting to be applied.
    /// 2. Drop the in-memory log up to `at`, or all of it if `kept` is `false`.
    /// 3. Carry out the remaining outputs.
    ///
    /// The old log entries and the previous snapshot must stay on disk until the `reset` of the
    /// next `Persist` is durable.
    SnapshotInstalled {
        /// Last entry that the snapshot covers.
        at: LogId,
        /// `true` if the entries after `at` remain in the log. Otherwise, a `Persist` with `reset`
        /// follows in the same step.
        kept: bool,
    },
    /// The core rejected the snapshot just received. Delete the file and tell the sender.
    SnapshotRejected {
        /// Last entry that the snapshot covers.
        at: LogId,
        /// The reason.
        why: SnapshotRejected,
    },
    /// The member's role, its term or the leader that it knows has changed.
    RoleChanged {
        /// The new role.
        role: RoleKind,
        /// The current term.
        term: Term,
        /// The leader of the current term, if known.
        leader: Option<NodeId>,
        /// Why this member has lost its last leader or its own leadership, if it knows.
        cause: Option<LeaderChange>,
    },
    /// A different configuration is now in effect.
    MembershipChanged {
        /// Log index of the configuration, or zero for the bootstrap configuration.
        index: Index,
        /// The configuration.
        membership: Arc<Membership>,
    },
    /// A membership change that was requested from this member finished or was rejected.
    ChangeEnded {
        /// ID of the request.
        request: RequestId,
        /// The outcome. An error means that the change was not applied.
        result: Result<ChangeOutcome, ChangeRejected>,
    },
    /// The outcome of a membership change is unknown, because this member lost leadership while the
    /// change was in progress. The next leader may finish the change. To learn the outcome, retry
    /// with the same request ID.
    ChangeUnknown {
        /// ID of the request.
        request: RequestId,
        /// Current leader, if known.
        leader: Option<NodeId>,
    },
    /// A leadership transfer succeeded, failed or timed out.
    TransferEnded {
        /// The new leader, or `None` if this member did not learn of one in time.
        to: Option<NodeId>,
        /// `true` if the target was or may have been sent `TimeoutNow`, and so may still become the
        /// leader.
        told: bool,
    },
    /// This member was removed from the cluster, and the removal is committed.
    Removed {
        /// Log index of the committed configuration that no longer contains this member.
        at: Index,
    },
    /// The leader's log contradicts an entry that this member has committed, so the logs have
    /// diverged. Stop serving, pass no more messages to the core, and preserve the data directory.
    Contradicted {
        /// Index of the committed entry.
        at: Index,
    },
    /// A peer violated the protocol. The core ignores the peer's messages until it reconnects.
    Alarm {
        /// The peer.
        peer: NodeId,
        /// What the peer did, as a phrase such as "sent an invalid snapshot".
        what: &'static str,
    },
}

/// One disk write: changes to the log, the term and the vote that the caller must make durable
/// together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Persist {
    /// The ID to return in [`crate::Input::Persisted`].
    pub write_id: WriteId,
    /// New term and vote, if they changed.
    pub hard_state: Option<HardState>,
    /// If set, discard the entire log, including entries from earlier writes. The log restarts
    /// after this entry, which a snapshot covers (rule R9). `truncate_from` is `None` in this case.
    pub reset: Option<LogId>,
    /// If set, discard the entries at or above this index that earlier writes contained.
    pub truncate_from: Option<Index>,
    /// Index of the first entry to write.
    pub first: Index,
    /// Index of the last entry to write. It is less than `first` if there are no entries to write.
    pub last: Index,
}

/// Reason for rejecting proposed commands. The possible reasons are the same as for a read.
pub type ProposeRejected = ReadRejected;

/// Reason for rejecting a leader's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotRejected {
    /// This member has already committed all entries that the snapshot covers, so installing it
    /// would move the state backward. The sender treats the transfer as successful.
    NotNewer {
        /// Commit index of this member.
        commit_index: Index,
    },
    /// The sender's term is outdated, so the sender is no longer the leader.
    StaleTerm {
        /// Term of this member.
        term: Term,
    },
    /// The snapshot is invalid: a correct leader would not have sent it.
    Invalid,
}

/// Role of a member: follower, pre-candidate, candidate or leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoleKind {
    /// Replicates the leader's log, or waits for a leader to be elected.
    Follower,
    /// Requests pre-votes, to find out whether it could win an election.
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Won the election of the current term.
    Leader,
}

/// Why a leader was replaced, as one member has seen it. This serves only the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderChange {
    /// That leader was silent for an election timeout.
    Silent(NodeId),
    /// That leader's process has exited.
    Exited(NodeId),
    /// That leader has asked this member to take over.
    Invited(NodeId),
    /// This leader had not heard from a quorum for an election timeout.
    NoQuorum,
    /// This leader had not committed its entries for three election timeouts.
    NoProgress,
    /// This leader's writes to its log were much slower than those of the other voters.
    SlowDisk,
    /// This leader is losing its vote.
    NotVoter,
    /// The caller has asked this leader for a transfer.
    Requested,
    /// This leader has learned of a later term.
    LaterTerm,
}
