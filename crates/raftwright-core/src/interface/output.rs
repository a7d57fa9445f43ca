//! Instructions from the core to its caller. They must be carried out in order.

use alloc::sync::Arc;

use crate::interface::membership::{ChangeOutcome, ChangeRefused, Membership};
use crate::interface::message::{Message, ReadRefused};
use crate::interface::types::{
    EntryMeta, HardState, Index, LogId, NodeId, RequestId, Term, WriteId,
};

/// An instruction from the Raft core to its caller, such as sending a message or writing to the
/// log. The caller carries them out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send this message now; it need not wait for the disk.
    Send {
        /// Receiver.
        to: NodeId,
        /// The message. The payloads of its entries start at `prev_log_id.index + 1` in the log.
        message: Message,
    },
    /// Make this durable, then answer with `Persisted`. Several operations may be merged into one:
    /// take the last hard state, the lowest `truncate_from` and `first`, the last `last` and the
    /// highest write id. Of the operations before a `reset`, only the hard state remains.
    Persist(Persist),
    /// The proposed commands were appended to the log.
    Proposed {
        /// Log id of the first command.
        first: LogId,
        /// Number of commands.
        count: u64,
    },
    /// The proposed commands were not appended to the log and never will be.
    ProposeRefused(ProposeRefused),
    /// The state machine may answer this read once it has applied everything up to `index`.
    ReadReady {
        /// Number of the read, as given in `Input::Read`.
        request: u64,
        /// Index at or above everything that was committed when the read arrived.
        index: Index,
    },
    /// This read is not answered here. The client may repeat it, here or at another member.
    ReadRefused {
        /// Number of the read, as given in `Input::Read`.
        request: u64,
        /// Reason.
        why: ReadRefused,
    },
    /// The core itself appended this entry. The caller makes its payload from `entry.kind`.
    Appended {
        /// Log id of the entry.
        at: LogId,
        /// The entry: a no-op or a configuration.
        entry: EntryMeta,
    },
    /// Entries `first` to `last` of the message just received are now in the log. They replace
    /// everything that was at or above `first`.
    Received {
        /// The first entry taken.
        first: Index,
        /// The last entry taken.
        last: Index,
    },
    /// Entries up to `through` are committed and may be applied.
    Apply {
        /// Index of the last entry that may be applied.
        through: Index,
    },
    /// A peer lacks entries that are no longer in memory: read them from the log and answer with
    /// `LogRead`.
    ReadLog {
        /// Number of this request, repeated in the answer.
        request: u64,
        /// Peer that lacks the entries.
        peer: NodeId,
        /// First entry to read.
        first: Index,
        /// Last entry that may be sent.
        last: Index,
        /// Approximate limit in bytes; at least one entry is read.
        bytes_max: u64,
    },
    /// A peer lacks entries that were compacted: send it a snapshot, over a separate connection.
    /// Emitted once for each attempt: the core then waits for `SnapshotSent` or `SnapshotFailed`,
    /// whatever happens to the other connections. If this member stops leading, a transfer under
    /// way may end or continue.
    SendSnapshot {
        /// Receiver.
        peer: NodeId,
        /// Lowest log id that the snapshot must cover; the newest snapshot is best.
        at_least: LogId,
        /// Term of this leader, to be sent with the snapshot.
        term: Term,
    },
    /// The snapshot just received is now this member's state. In this order: replace the state
    /// machine by the contents of the file, at once, and drop the entries up to `at` that wait to
    /// be applied; drop the log in memory up to `at`, or all of it unless `kept`; then carry out
    /// the following outputs. Log entries already on disk stay there until the `reset` of the next
    /// `Persist` is durable, and so does the previous snapshot.
    SnapshotInstalled {
        /// Last entry that the snapshot covers.
        at: LogId,
        /// `true` if the entries after `at` stay in the log. Otherwise a `Persist` with `reset`
        /// follows in the same step.
        kept: bool,
    },
    /// The snapshot just received is not needed: delete its file and tell the sender.
    SnapshotRefused {
        /// Last entry that the snapshot covers.
        at: LogId,
        /// Reason.
        why: SnapshotRefused,
    },
    /// Role, term or known leader changed.
    RoleChanged {
        /// The new role.
        role: RoleKind,
        /// The current term.
        term: Term,
        /// Leader of that term, if known.
        leader: Option<NodeId>,
    },
    /// This configuration is now in force.
    MembershipChanged {
        /// The index of its entry; zero for the initial members'.
        index: Index,
        /// The configuration.
        membership: Arc<Membership>,
    },
    /// A membership change that was requested here ended.
    ChangeEnded {
        /// Id of the request.
        request: RequestId,
        /// Outcome; after an error, the change was certainly not applied.
        result: Result<ChangeOutcome, ChangeRefused>,
    },
    /// A membership change that was requested here continues elsewhere, because this member no
    /// longer leads. Repeating the request with the same id finds it.
    ChangeUnknown {
        /// Id of the request.
        request: RequestId,
        /// Current leader, if known.
        leader: Option<NodeId>,
    },
    /// A leadership transfer ended.
    TransferEnded {
        /// New leader; `None` if this member did not learn of one in time.
        to: Option<NodeId>,
        /// `true` if the target was told to campaign, or may have been, and may still take over.
        told: bool,
    },
    /// This member is no longer part of the committed configuration.
    Removed {
        /// Index of that configuration.
        at: Index,
    },
    /// The leader's log contradicts a committed entry, so there are two histories. Stop serving, pass no more
    /// messages to the core, and keep the data.
    Contradicted {
        /// Index of that entry.
        at: Index,
    },
    /// A peer sent something that no correct member sends. Its messages are ignored until it
    /// connects again.
    Alarm {
        /// The peer.
        peer: NodeId,
        /// Description of the fault.
        what: &'static str,
    },
}

/// Changes of the log, the term and the vote that the caller must make durable together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Persist {
    /// Write id to return in `Persisted`.
    pub write_id: WriteId,
    /// New term and vote, if they changed.
    pub hard_state: Option<HardState>,
    /// Rule R9: everything handed over before is void. The log begins anew after this entry, which
    /// a snapshot covers. `truncate_from` is then `None`.
    pub reset: Option<LogId>,
    /// Everything handed over before at or above this index is void.
    pub truncate_from: Option<Index>,
    /// First entry to write.
    pub first: Index,
    /// Last entry to write; below `first` if there is none.
    pub last: Index,
}

/// Reason for refusing to append clients' commands to the log. The reasons are those for a read.
pub type ProposeRefused = ReadRefused;

/// Reason for refusing to install a leader's snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotRefused {
    /// This member has already committed the entries that the snapshot covers, and state never
    /// moves backwards. The sender treats the snapshot as sent.
    NotNewer {
        /// Commit index of this member.
        commit_index: Index,
    },
    /// The sender no longer leads.
    StaleTerm {
        /// Term of this member.
        term: Term,
    },
    /// No correct leader sends such a snapshot.
    Senseless,
}

/// Role of a member: follower, pre-candidate, candidate or leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoleKind {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for pre-votes.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads the term.
    Leader,
}
