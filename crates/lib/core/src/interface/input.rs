//! Inputs of the core: the events that the caller passes to [`crate::Raft::step`].

use alloc::vec::Vec;

use crate::interface::membership::Change;
use crate::interface::message::Message;
use crate::interface::types::{
    EntryMeta, Index, LogId, NodeId, RequestId, Snapshot, Term, WriteId,
};

/// An event that the caller passes to the Raft core, such as a message, a timeout or a completed
/// disk write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A timer expired. Pass this input at the time that [`crate::Raft::next_deadline`] returns.
    Timer,
    /// A message arrived from a peer.
    Receive {
        /// The sender, as identified by the connection that delivered the message.
        from: NodeId,
        /// The message.
        message: Message,
    },
    /// Part of a large message arrived, which shows that the sender is alive. While the message is
    /// in transit, the caller should pass this input a few times per election timeout.
    Arriving {
        /// The sender.
        from: NodeId,
    },
    /// All disk writes up to and including this write ID are durable. This is the response to
    /// [`crate::Output::Persist`].
    Persisted(WriteId),
    /// The state machine has applied all entries up to this index, so they may be evicted from
    /// memory.
    Applied(Index),
    /// Clients propose commands, which the leader appends to its log in the given order.
    Propose {
        /// Encoded size of each command in bytes.
        sizes: Vec<u32>,
    },
    /// Clients request linearizable reads (thesis 6.4). The core responds to each read with
    /// `ReadReady` or `ReadRejected`. A read is always safe to retry.
    Read {
        /// A number for each read, chosen by the caller. All reads of one input are confirmed by
        /// the same round of heartbeats.
        requests: Vec<u64>,
    },
    /// This member forwarded a client's command, and the leader acknowledged it. The command's
    /// entry is therefore committed, and a follower can apply it without waiting for the next
    /// `AppendEntries`.
    Committed {
        /// The member that acknowledged the command. The input is ignored unless this is the
        /// current leader.
        from: NodeId,
        /// The log entry of the command.
        at: LogId,
    },
    /// A client requests a membership change.
    ChangeMembership {
        /// Unique ID of the request. A retry uses the same ID.
        request: RequestId,
        /// The requested change.
        change: Change,
    },
    /// Asks the leader to transfer leadership to another member.
    TransferLeadership {
        /// The target. With `None`, the leader picks the reachable voter that has the most entries.
        to: Option<NodeId>,
    },
    /// The process was stalled, for example because it was suspended, and missed a deadline by a
    /// wide margin. Pass this input before the overdue [`Self::Timer`].
    Resumed,
    /// An operator accepts that the entries which this member lost to disk corruption are gone. See
    /// [`crate::Raft::last_lost_id`].
    AcceptLoss,
    /// A connection with `peer` was established or closed.
    ///
    /// Two members have two connections, one in each [`Direction`]. Requests that are waiting for a
    /// response are lost when their connection closes. A new outbound connection starts out
    /// writable, and a leader uses it to probe the peer's log.
    Link {
        /// The peer.
        peer: NodeId,
        /// Direction of the connection.
        direction: Direction,
        /// `true` if the connection was established, `false` if it was closed.
        up: bool,
    },
    /// An attempt to connect to `peer` failed with "connection refused", which means that no
    /// process listens at its address. Pass this input after every such attempt.
    ConnectionRefused {
        /// The peer.
        peer: NodeId,
    },
    /// The outbound connection to `peer` became writable or full (backpressure).
    ///
    /// The core queues nothing while the connection is full. When the connection becomes writable
    /// again, the core works out from its state what the peer still needs.
    Writable {
        /// The peer.
        peer: NodeId,
        /// `true` if the connection accepts bytes.
        writable: bool,
    },
    /// The free disk space of a member has changed. Until this input says otherwise, a member has
    /// room for everything. See [`crate::Raft::is_up`].
    Room {
        /// This member or a peer.
        member: NodeId,
        /// The entries that fit on its disk.
        room: Room,
    },
    /// The outbound socket to `peer` accepted more bytes of log entries. The leader counts this as
    /// progress, so that it does not step down while it sends a large entry (rule R15).
    Sent {
        /// The peer.
        peer: NodeId,
        /// Index of the last entry that was completely written to the socket.
        through: Index,
        /// Number of bytes of the next entry that were also written to the socket.
        bytes: u64,
    },
    /// The response to [`crate::Output::ReadLog`].
    LogRead {
        /// Number of the `ReadLog` request.
        request: u64,
        /// The entries from the requested index on, as many as fit the size limit. Empty if the log
        /// could not be read.
        entries: Vec<EntryMeta>,
    },
    /// The log was compacted and now begins after `through`. Each member compacts its log
    /// independently.
    ///
    /// The caller must proceed in this order:
    ///
    /// 1. Take a snapshot of the applied state, once the applied entries are also durable in the
    ///    log.
    /// 2. Fsync the snapshot file and its directory.
    /// 3. Pass this input.
    /// 4. Free the disk space of the compacted entries.
    Compacted {
        /// Last compacted entry. It must be applied and durable, or the core panics.
        through: LogId,
    },
    /// The peer received more bytes of the snapshot that `SendSnapshot` requested. The leader
    /// counts this as progress (rule R15).
    SnapshotProgress {
        /// The receiver of the snapshot.
        peer: NodeId,
    },
    /// The peer acknowledged the snapshot: it either installed the snapshot or did not need it.
    SnapshotSent {
        /// The receiver of the snapshot.
        peer: NodeId,
        /// Index of the last entry that the snapshot covers.
        through: Index,
    },
    /// The snapshot transfer failed, or the peer rejected the snapshot. The core requests another
    /// attempt later.
    SnapshotFailed {
        /// The receiver of the snapshot.
        peer: NodeId,
        /// The peer's term, if it rejected the snapshot because the sender's term is stale.
        term: Option<Term>,
    },
    /// A snapshot from a leader has been received, verified and made durable (the file was fsynced
    /// and renamed, and its directory was fsynced). The core responds in the same step with
    /// `SnapshotInstalled` or `SnapshotRejected`.
    InstallSnapshot {
        /// The sender, as identified by the connection that delivered the snapshot.
        from: NodeId,
        /// The leader's term at the start of the transfer.
        term: Term,
        /// Metadata from the snapshot file.
        snapshot: Snapshot,
    },
}

/// The kinds of entries that fit on a member's disk. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Room {
    /// No entries.
    Nothing,
    /// Membership changes.
    Changes,
    /// Commands that add no data to the state machine.
    Deletions,
    /// All entries.
    Everything,
}

/// Direction of a connection between two members, which says who opened it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Opened by this member. It carries this member's requests and the peer's responses.
    Outbound,
    /// Opened by the peer. It carries the peer's requests and this member's responses.
    Inbound,
}
