//! The events that the reactor, the node's event loop, receives.
//!
//! Connections, worker threads and `Node` handles communicate with the reactor by sending these
//! events. They do not depend on the reactor's internals.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use raftwright_core::Index;
use raftwright_log::{SnapshotInfo, Space, SpareSegmentError};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{NodeStatus, Reply};
use raftwright_replica::replica::{Chunk, LogRead, MachineResult, Origin};
use raftwright_replica::server::{ConnectionId, DialId};
use raftwright_replica::storage::snapshots::SnapshotDone;
use tokio::sync::mpsc;

use crate::batch::{BatchedCall, Inbox, Submission};
use crate::budget::ConnectionPermit;
use crate::faults::Faults;
use crate::monitor::Monitor;
use crate::net::transport::NewConnection;
use crate::security::certificates::ServerCertificates;
use crate::security::policy::DeniedMember;
use crate::{Failure, Leadership, Membership};

/// An event for the reactor, such as received frames or the result of a disk operation.
#[derive(Debug)]
pub(crate) enum ReactorEvent {
    /// A new inbound connection, with the permit that counts it against the connection limit.
    Accepted { connection: NewConnection, permit: ConnectionPermit },
    /// An inbound connection was closed because the connection limit was reached.
    ConnectionLimit,
    /// A connection from the IP address `from` was denied access.
    Denied { from: IpAddr, why: String },
    /// One end of an outbound connection denied access to the other end. `text` explains why.
    DialDenied { text: String },
    /// The monitor has recorded the call with this number, so its reply may be sent.
    Recorded(ConnectionId, u64),
    /// A secret is no longer accepted. Clients that may have authenticated with it have to
    /// reconnect.
    SecretWithdrawn,
    /// These certificates were reloaded, and may revoke those of open connections.
    CertificatesReloaded(Arc<ServerCertificates>),
    /// A member of some cluster connected from the IP address `from`, and was denied access.
    DeniedMember { cause: DeniedMember, from: IpAddr },
    /// Frames arrived on a connection. The connection stops reading until the reactor resumes it.
    Frames { connection: ConnectionId, frames: Vec<Frame> },
    /// Part of a frame has arrived, and more is coming.
    Arriving { connection: ConnectionId },
    /// A connection was closed.
    Closed { connection: ConnectionId, error: io::Error },
    /// A socket whose send buffer was full accepted some more bytes.
    Wrote { connection: ConnectionId },
    /// A socket whose send buffer was full is writable again.
    Drained { connection: ConnectionId },
    /// An outbound connection attempt finished.
    Dialled { dial: DialId, result: io::Result<NewConnection> },
    /// Entries that were read back from the log.
    LogRead { request: u64, chunk: Option<Chunk> },
    /// Entries could not be read back because the log is corrupt. The string gives the location.
    LogCorrupt(LogRead, String),
    /// Files of the data directory were deleted or replaced. The string describes the loss.
    FilesLost(String),
    /// The result of saving the state of a member that has lost files.
    Rescued(Result<SnapshotInfo, Failure>),
    /// A worker thread failed, for example while reading entries or writing a snapshot.
    WorkFailed { failure: Failure },
    /// The result of preallocating a spare WAL segment, if the log needed one.
    Spare { result: Result<(), SpareSegmentError> },
    /// The bytes used by the data directory, and the free and total space of its file system.
    Disk { used: u64, free: Space, total: Space },
    /// The result of a state machine job that ran so long that another thread took over the event
    /// loop in the meantime.
    MachineDone(Box<MachineResult>),
    /// A report to which the [`Monitor`] has added its section. It is ready to be sent to the
    /// client.
    Reported { origin: Origin, reply: Box<Reply> },
    /// Result of a snapshot job.
    Snapshot(SnapshotDone),
    /// The continuous backup's uploader has changed what it needs from the replica.
    #[cfg(feature = "backup")]
    BackupNeeds(raftwright_replica::replica::BackupNeeds),
    /// The uploader has checked whether this member could write the cluster's backup.
    #[cfg(feature = "backup")]
    BackupCheck(Result<(), String>),
    /// The progress or the result of a new node's work on its backup target.
    #[cfg(feature = "backup")]
    FirstStart(raftwright_replica::server::BackupResult),
    /// A request from the application that embeds this node.
    NodeRequest(NodeRequest),
    /// A connection must be closed because of an injected partition or a withdrawn secret.
    Cut(ConnectionId),
    /// An event that was delayed by [`Faults::is_slow`].
    Delayed(Box<Self>),
}

/// A request from the application that embeds this node.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each call an allocation")]
pub(crate) enum NodeRequest {
    /// Run a client operation, such as a write or a read.
    Submit(Submission),
    /// Run a batch of operations from one thread, and deliver the results to that thread's inbox.
    Batch(Vec<BatchedCall>, Arc<Inbox>),
    /// Subscribe to leadership changes.
    WatchLeadership(mpsc::UnboundedSender<Leadership>),
    /// Subscribe to membership changes.
    WatchMembership(mpsc::UnboundedSender<Membership>),
    /// Replace the injected faults.
    SetFaults(Faults),
    /// Advance the cluster time to this value, and reply with the time of the last applied entry.
    #[cfg(feature = "testing")]
    SkipTimeTo(u64, tokio::sync::oneshot::Sender<u64>),
    /// Report all later client requests to this monitor.
    SetMonitor(std::sync::Weak<dyn Monitor>),
    /// Reply when the database has committed the entry at `index`. Give up after `timeout`
    /// milliseconds.
    AwaitCommit { index: Index, timeout: u64, committed: tokio::sync::oneshot::Sender<()> },
    /// Reply with the replica's own status, if the server is a member.
    BriefStatus(tokio::sync::oneshot::Sender<NodeStatus>),
    /// Reply with the snapshots in the data directory.
    Snapshots(tokio::sync::oneshot::Sender<Option<raftwright_log::Snapshots>>),
    /// Continue to erase the stale files of the log. Reply with its spares, and with what is in the way.
    EraseLog(
        tokio::sync::oneshot::Sender<(
            raftwright_log::SpareMaker,
            Option<raftwright_replica::server::EraseObstacle>,
        )>,
    ),
    /// Ask the state machine again what its files need.
    RefreshFileNeeds,
    /// Transfer leadership, if this node is the leader.
    HandOver,
    /// Transfer leadership, if this node is the leader, and then stop.
    Stop,
}
