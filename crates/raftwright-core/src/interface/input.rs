//! Inputs of the core: events that can happen to a member.

use alloc::vec::Vec;

use crate::interface::membership::Change;
use crate::interface::message::Message;
use crate::interface::types::{
    EntryMeta, Index, LogId, NodeId, RequestId, Snapshot, Term, WriteId,
};

/// An event that the caller passes to the Raft core, such as a message, a timeout or a finished
/// write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Time passed. [`crate::Raft::next_deadline`] returns the time at which this input is due.
    Timer,
    /// A message arrived.
    Receive {
        /// Sender, as established by the connection that delivered the message.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// A part of a message arrived and more of it follows, which shows that the sender is alive.
    /// The caller should pass this input a few times per election timeout.
    Arriving {
        /// Sender.
        from: NodeId,
    },
    /// Every operation up to this write id is durable.
    Persisted(WriteId),
    /// The state machine has applied every entry up to this index; they need not stay in memory.
    Applied(Index),
    /// Clients propose these commands, to be appended in this order.
    Propose {
        /// Encoded size of each command in bytes.
        sizes: Vec<u32>,
    },
    /// Clients request linearizable reads (thesis 6.4). Each is answered with `ReadReady` or
    /// `ReadRefused`, and may be repeated at any time.
    Read {
        /// Numbers chosen by the caller. All reads of one input share a round.
        requests: Vec<u64>,
    },
    /// An entry is committed: a leader has answered the write that this member forwarded. A follower
    /// can then apply it without waiting for the next `AppendEntries`.
    Committed {
        /// Sender of the answer. Only the present leader counts.
        from: NodeId,
        /// The entry of the write.
        at: LogId,
    },
    /// A client requests a membership change.
    ChangeMembership {
        /// Id of the request, never used for another one.
        request: RequestId,
        /// The requested change.
        change: Change,
    },
    /// Transfer leadership to another member.
    TransferLeadership {
        /// Target; `None` selects the best one.
        to: Option<NodeId>,
    },
    /// The process has stood still, and missed a deadline by far. This comes before the late [`Self::Timer`].
    Resumed,
    /// An operator gives up the entries that this member has lost: see [`crate::Raft::lost_through`].
    AcceptLoss,
    /// A connection to `peer` came up or went down: the one that this member dialled (`Outbound`)
    /// or the one that `peer` dialled (`Inbound`). Requests that wait for an answer are lost with
    /// their connection. A new outbound connection is writable, and the leader probes the peer on
    /// it.
    Link {
        /// The peer.
        peer: NodeId,
        /// Direction of the connection.
        direction: Direction,
        /// `true` if it came up, `false` if it went down.
        up: bool,
    },
    /// A dial to `peer` was refused, because nothing listens there. Repeated for every attempt.
    Refused {
        /// Peer that was dialled.
        peer: NodeId,
    },
    /// The outbound connection to `peer` became writable or full. The core derives again what it
    /// did not send meanwhile when the connection turns writable.
    Writable {
        /// The peer.
        peer: NodeId,
        /// `true` if the connection accepts bytes.
        writable: bool,
    },
    /// The outbound socket to `peer` accepted bytes of entries, which is progress for the leader
    /// (rule R15).
    Sent {
        /// The peer.
        peer: NodeId,
        /// Index up to which all entries are in the socket.
        through: Index,
        /// Number of bytes of the following entry that are in the socket too.
        bytes: u64,
    },
    /// Answer to [`crate::Output::ReadLog`]; empty if the log could not be read.
    LogRead {
        /// Number of the `ReadLog` request.
        request: u64,
        /// Entries from the requested index on, as many as fitted.
        entries: Vec<EntryMeta>,
    },
    /// The log was compacted and now begins after `through`. Each member compacts its own log. The
    /// order is: take a snapshot of the applied state, once that is durable in the log too; sync
    /// its file and directory; pass this input; free the log's space.
    Compacted {
        /// Last compacted entry; it must be applied and durable.
        through: LogId,
    },
    /// The peer received more of the snapshot that `SendSnapshot` asked for, which is progress for
    /// the leader (rule R15).
    SnapshotProgress {
        /// Receiver.
        peer: NodeId,
    },
    /// The peer confirmed the snapshot: it installed it, or did not need it.
    SnapshotSent {
        /// Receiver.
        peer: NodeId,
        /// Index of the last entry that the snapshot covers.
        through: Index,
    },
    /// The snapshot did not arrive, or was refused. The core asks for another attempt later.
    SnapshotFailed {
        /// Receiver.
        peer: NodeId,
    },
    /// A leader's snapshot arrived completely, was checked, and is durable: file synced, renamed,
    /// directory synced. Answered in the same step with `SnapshotInstalled` or `SnapshotRefused`.
    InstallSnapshot {
        /// Leader that sent it, as established by the connection that delivered it.
        from: NodeId,
        /// Term that the leader stated when it began to send.
        term: Term,
        /// Metadata from the snapshot file.
        snapshot: Snapshot,
    },
}

/// Direction of a connection between two members: dialled by this member, or by the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Dialled by this member; carries its requests and the answers to them.
    Outbound,
    /// Dialled by the peer; carries the peer's requests and this member's answers.
    Inbound,
}
