//! Events that reach the reactor. Connections, worker threads and handles send them, and know nothing else of it.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use raftwright_core::Index;
use raftwright_log::{Space, SpareSegmentError};
use raftwright_protocol::Reply;
use raftwright_protocol::wire::Frame;
use raftwright_server::replica::{Chunk, MachineResult, Origin};
use raftwright_server::server::DialId;
use raftwright_server::server::binding::ConnectionId;
use raftwright_server::storage::snapshots::SnapshotDone;
use tokio::sync::mpsc;

use crate::batch::{Call, Inbox, Submission};
use crate::budget::ConnectionPermit;
use crate::monitor::Monitor;
use crate::net::transport::NewConnection;
use crate::security::policy::DeniedMember;
use crate::{Failure, Faults, Leadership, Membership};

/// An event for the reactor, such as received frames or the result of a disk operation.
#[derive(Debug)]
pub(crate) enum ReactorEvent {
    /// A new inbound connection, with its permit in the budget.
    Accepted { connection: NewConnection, permit: ConnectionPermit },
    /// An inbound connection was closed, because the budget has no permit for it.
    ConnectionLimit,
    /// A connection was refused by one of its ends, because the other has no access.
    Denied { text: String },
    /// A secret is no longer accepted, so clients that may have used it have to connect again.
    SecretWithdrawn,
    /// A member of a cluster dialled this server from the IP address `from`, and was denied.
    DeniedMember { cause: DeniedMember, from: IpAddr },
    /// Frames from a connection, which reads no more until it is resumed.
    Frames { connection: ConnectionId, frames: Vec<Frame> },
    /// Part of a frame has arrived, and more is coming.
    Arriving { connection: ConnectionId },
    /// A connection ended.
    Closed { connection: ConnectionId, error: io::Error },
    /// A full socket has taken some more bytes.
    Wrote { connection: ConnectionId },
    /// A socket that was full takes bytes again.
    Drained { connection: ConnectionId },
    /// Result of a dial.
    Dialled { dial: DialId, result: io::Result<NewConnection> },
    /// Entries that were read back from the log.
    LogRead { request: u64, chunk: Option<Chunk> },
    /// Entries could not be read back, because they are damaged; the text says where.
    LogDamaged(String),
    /// A thread could not do its work, such as reading entries back or writing a snapshot.
    WorkFailed { failure: Failure },
    /// Result of creating a spare segment, if the log needed one.
    Spare { result: Result<(), SpareSegmentError> },
    /// Disk space in bytes: used by the data directory, and free on its file system.
    Disk { used: u64, free: Space },
    /// Result of a job of the state machine during which another thread took over the event loop.
    MachineDone(Box<MachineResult>),
    /// A report to which the monitor has added its part.
    Reported { origin: Origin, reply: Box<Reply> },
    /// Result of a snapshot job.
    Snapshot(SnapshotDone),
    /// The uploader of the continuous backup has other needs.
    #[cfg(feature = "backup")]
    BackupNeeds(raftwright_server::replica::BackupNeeds),
    /// Request of the program that embeds this node.
    NodeRequest(NodeRequest),
    /// A connection has to end, because the node is cut off or a secret was withdrawn.
    Cut(ConnectionId),
    /// An event that slow motion has held back.
    Delayed(Box<Self>),
}

/// A request of the program that embeds this node.
#[derive(Debug)]
pub(crate) enum NodeRequest {
    /// An operation like those of clients.
    Submit(Submission),
    /// Operations of one thread, which gets their results in its inbox.
    Batch(Vec<Call>, Arc<Inbox>),
    /// Report each change of the leader from now on.
    WatchLeadership(mpsc::UnboundedSender<Leadership>),
    /// Report each change of the members from now on.
    WatchMembership(mpsc::UnboundedSender<Membership>),
    /// Have these faults from now on.
    SetFaults(Faults),
    /// Let the cluster time jump forward, and report that of the last applied entry.
    #[cfg(feature = "testing")]
    SkipTimeTo(u64, tokio::sync::oneshot::Sender<u64>),
    /// Tell this monitor about the calls of clients from now on.
    SetMonitor(Arc<dyn Monitor>),
    /// Report when the database has committed this entry, within this many milliseconds.
    AwaitCommit { index: Index, timeout: u64, committed: tokio::sync::oneshot::Sender<()> },
    /// Send a probe to each other member.
    Probe,
    /// Return the snapshots in the data directory.
    Snapshots(tokio::sync::oneshot::Sender<Option<raftwright_log::Snapshots>>),
    /// Hand leadership over.
    HandOver,
    /// Hand leadership over, then end.
    Stop,
}
