//! The I/O that a server requests from its runtime, and the results that the runtime reports back.
//! The runtime owns all sockets, files and timers.

use raftwright_core::{Index, NodeId, Term, WriteId};
use raftwright_log::{MemberIdentity, NodeState, Write};
use raftwright_protocol::Reply;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::rejected::HelloRejected;
use raftwright_protocol::wire::{EncodedFrame, Frame};

use crate::notice::Notice;
use crate::replica::{Compaction, LOCAL, LogRead, Origin};
use crate::state_machine::Show;
use crate::storage::snapshots::SnapshotJob;

/// Identifies a connection. The runtime assigns the IDs and never reuses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// The result of a dial: the new connection, and the credential with which the remote end
/// authenticated.
pub type DialResult = Result<(ConnectionId, Credential), NoConnection>;

/// Identifies an attempt to connect to another server. Unique within one run of a
/// [`Server`](super::Server).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DialId(pub u64);

/// The reason why an attempt to connect to another server failed.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum NoConnection {
    /// The connection was refused: no process is listening at the address.
    #[display("connection refused")]
    Refused,
    /// The server at the address has a different cluster secret, and reports that it is a member of
    /// a cluster.
    #[display("the server has a different cluster secret")]
    Denied {
        /// ID of the remote server's cluster.
        cluster: u128,
    },
    /// One end does not accept the other's secret, certificate or user.
    #[display("{_0}")]
    Untrusted(String),
    /// Any other error.
    #[display("{_0}")]
    Failed(String),
}

/// Reports how much of a connection's outgoing data has been written to its socket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteStatus {
    /// Bytes that are still buffered because the socket is full.
    pub waiting: usize,
    /// Progress in sending log entries, or `None` if it has not changed. `(index, bytes)` means
    /// that all entries up to `index` have been written to the socket, plus `bytes` bytes of the
    /// following entries.
    pub sent: Option<(Index, u64)>,
}

/// An operation that the runtime performs for the server, such as sending a frame or writing to the
/// log. The runtime must execute actions in order.
#[derive(Debug)]
pub enum Action {
    /// Send a frame.
    Push {
        /// Connection to send the frame on.
        to: ConnectionId,
        /// Encoded frame.
        frame: EncodedFrame,
        /// Set if the frame ends with log entries: the index before the first entry, and the index
        /// of the last entry. [`WriteStatus::sent`] later reports how much of these entries has
        /// been written to the socket.
        entries: Option<(Index, Index)>,
    },
    /// Resume reading from this connection, because the frames that it delivered have been
    /// processed.
    Resume(ConnectionId),
    /// Raise the size limit for received frames, because the remote end has sent its handshake.
    AllowLargeFrames(ConnectionId),
    /// Set the TCP user timeout: close the connection if the remote end accepts no data for two
    /// election timeouts.
    SetUserTimeout(ConnectionId),
    /// Write as much of the pushed frames as the socket accepts, then close the connection.
    Close(ConnectionId),
    /// Connect to an address and report the result.
    Dial {
        /// Identifies the attempt when the result is reported.
        dial: DialId,
        /// Address of the other server.
        address: String,
        /// `true` if both ends must prove that they hold the keys of their data directories.
        /// `false` if neither data directory has a key, for example after a restore.
        with_keys: bool,
    },
    /// Cancel this dial.
    CancelDial(DialId),
    /// Write to the log durably. If there is a write ID, report when the write is durable.
    Write {
        /// Write ID to report when the write is durable.
        write_id: Option<WriteId>,
        /// Data to write.
        write: Write,
    },
    /// Read entries back from the log.
    ReadLog(LogRead),
    /// Run a file operation on the snapshot thread.
    Snapshot(SnapshotJob),
    /// Compact the log before executing any later write, then report where the log begins.
    Compact(Compaction),
    /// Tell the log that the entries up to this index are committed and durable.
    ///
    /// Each log write records only the commit index from before its own entries. Without this
    /// action, a member that restarts without a quorum would not apply its last committed entries.
    NoteCommit(Index),
    /// Preallocate a spare WAL segment, if the log needs one.
    MakeSegment,
    /// Measure the free disk space and report it.
    PollDisk,
    /// Durably write this node state to the data directory before executing any later action.
    Store(NodeState),
    /// Move the corrupt files aside and store this new identity. See
    /// [`raftwright_log::DataDir::begin_again_as`].
    BeginAgainAs(MemberIdentity),
    /// Durably record that a leader has contradicted the committed entry at this index.
    RecordDivergence(Index),
    /// Call [`raftwright_log::DataDir::finish_upgrade`]. A failure is no reason to stop the member,
    /// because the next startup tries again.
    UpgradeDirectory,
    /// Print the output lines of the state machine on this server.
    Show {
        /// Index of the entry that produced the lines.
        index: Index,
        /// Lines to print.
        lines: Vec<Show>,
    },
    /// Deliver a reply to a client inside this process.
    Answer {
        /// Number of the request.
        request: u64,
        /// Reply to the request.
        reply: Box<Reply>,
    },
    /// Add the runtime's own statistics to a status report, then send the report to the requester.
    Report {
        /// Origin of the request.
        origin: Origin,
        /// Reply that contains the status.
        reply: Box<Reply>,
    },
    /// Record a call, and then send its reply. See [`Member::report_calls`](super::Member::report_calls).
    CallEnded(Box<super::EndedCall>),
    /// Log a notice for the operator.
    Log(Notice),
    /// Log a rejected handshake.
    LogRejection(Box<HelloRejected>),
    /// Log a warning about a protocol error by the remote end of a connection.
    WarnProtocolError(String),
    /// Record an event for `raft status` and the console. The fields are the event's kind and its
    /// description.
    RecordEvent(&'static str, String),
    /// Record an event for a vote that this member granted.
    RecordVote {
        /// Candidate that received the vote.
        candidate: NodeId,
        /// Term of the vote.
        term: Term,
        /// Description for the operator.
        text: String,
    },
}

impl Action {
    /// Returns the action that sends a frame without log entries.
    #[must_use]
    pub fn push(to: ConnectionId, frame: &Frame) -> Self {
        Self::Push { to, frame: frame.encode(), entries: None }
    }

    /// Returns the action that sends a reply to the origin of a request: a remote client, a member
    /// that forwarded the request, or a client inside this process.
    #[must_use]
    pub fn reply(origin: Origin, reply: Reply) -> Self {
        let id = origin.request;
        if origin.connection == LOCAL {
            return Self::Answer { request: id, reply: Box::new(reply) };
        }
        let frame = if origin.forwarded {
            Frame::ForwardReply { id, reply }
        } else {
            Frame::Reply { id, reply }
        };
        Self::push(ConnectionId(origin.connection), &frame)
    }
}
