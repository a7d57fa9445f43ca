//! The wire format: how the messages of members and clients are encoded as frames.
//!
//! A frame consists of a 24-byte little-endian header, a body and an optional trailer.
//!
//! ```text
//! offset  size  field
//! 0       4     length of the body and the trailer
//! 4       1     kind
//! 5       1     flags (0)
//! 6       2     reserved (0)
//! 8       8     Raft group (0)
//! 16      4     CRC32C of the rest of the header and the body
//! 20      4     length of the body
//! 24            body
//!               trailer
//! ```
//!
//! The body is a small protobuf message, defined in `proto/raft.proto`. The structs generated from
//! that file are private to this module. The trailer carries bulk data that has its own checksums:
//! log entries exactly as they are stored on disk, a client's command, or a report as JSON.
//!
//! For example, a write with a 1000-byte command is a frame of kind `Request`. Its body contains
//! the session, the sequence number and the CRC32C of the command, and its trailer is the 1000
//! bytes.
//!
//! Received data is untrusted, and must never cause a panic. Lengths are checked before memory is
//! allocated, checksums are verified before anything is decoded, and every field is validated
//! before it is converted to one of this crate's types.

mod backup;
mod body;
mod change;
mod client;
mod frame;
mod membership;
mod message;
mod peer;
mod reason;
mod rejected;
mod snapshot;
mod users;
mod write_result;

/// The code generated from `proto/raft.proto`.
#[allow(unreachable_pub, unused_qualifications, clippy::all, clippy::use_self)]
mod pb {
    include!("../../proto/raft.rs");
}

use bytes::Bytes;
use raftwright_core::{AppendEntries, EntryMeta, Index, LogId, Message, NodeId, Term};
use raftwright_log::SnapshotInfo;

use crate::backup::BackupReport;
use crate::bootstrap::{InitialMember, Report};
use crate::hello::{Hello, HelloRejected, Welcome};
use crate::request::{Reply, Request};
use crate::session::ClientId;
use crate::users::UserId;

pub use self::body::ADDRESS_BYTES_MAX;
pub use self::frame::{
    BODY_BYTES_MAX, COMMAND_BYTES_MAX, EncodedFrame, FRAME_BYTES_MAX, FrameDecoder, FrameError,
    HEADER_BYTES, HELLO_BYTES_MAX, Kind, MESSAGE_BYTES_MAX, REPORT_BYTES_MAX, RESPONSE_BYTES_MAX,
    RawFrame,
};
pub use self::membership::{MEMBERSHIP_BYTES_MAX, decode_membership, encode_membership};
pub use self::message::encode_message;
pub use self::users::{
    ADMIN_COMMAND_BYTES_MAX, decode_admin_command, decode_users, encode_admin_command, encode_users,
};

/// A hash of all log entries up to an index, which members compare to detect diverged logs. It also
/// carries the leader's cluster time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogDigest {
    /// Index of the last entry that the hash covers.
    pub through: Index,
    /// The hash.
    pub value: u64,
    /// A hash of the responses to the commands among those entries, or 0 if the cluster compares none.
    pub responses: u64,
    /// In a [`PeerMessage`], the leader's current cluster time in milliseconds.
    pub time: u64,
}

/// A follower's final response to the leader that sent it a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotAnswer {
    /// The receiver installed the snapshot durably.
    Installed,
    /// The receiver has already committed all entries that the snapshot covers.
    NotNewer {
        /// The receiver's commit index.
        commit_index: Index,
    },
    /// The sender is no longer the leader.
    StaleTerm {
        /// Term of the receiver.
        term: Term,
    },
    /// The receiver does not have enough disk space. The string is the error message.
    NoRoom(String),
    /// The snapshot cannot be used. The string explains why.
    Useless(String),
}

/// A decoded message between servers, or between a client and a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// The first message from the end that opened the connection.
    Hello(Hello),
    /// The reply to a hello if the connection is accepted.
    Welcome(Welcome),
    /// The reply to a hello if the connection is rejected. It is also sent on an established
    /// connection, to explain why that connection is about to be closed.
    Rejected(Box<HelloRejected>),
    /// A report from an initial member during bootstrap.
    Bootstrap(Report),
    /// The leader's message that assigns a newly added server its identity as a member.
    Admit(Admit),
    /// A Raft message.
    Message(PeerMessage),
    /// A client's request.
    Request {
        /// The request ID, which the client chooses and the reply repeats.
        id: u64,
        /// The request.
        request: Request,
    },
    /// The reply to a client's request.
    Reply {
        /// The request ID.
        id: u64,
        /// The reply.
        reply: Reply,
    },
    /// A client's request that a follower forwards to the leader.
    Forward {
        /// The request ID, which the reply repeats.
        id: u64,
        /// The number that the follower has assigned to its client, which the leader uses to
        /// schedule clients fairly. Zero if unknown.
        client: u64,
        /// The client's ID, which is derived from its secret. Sessions are owned by this ID.
        owner: ClientId,
        /// The user that the follower has authenticated.
        user: UserId,
        /// The IP address of the follower's client, if it has one.
        address: Option<std::net::IpAddr>,
        /// The name in that client's certificate, if it has one.
        certificate: Option<crate::CertificateName>,
        /// The request.
        request: Request,
    },
    /// The leader's reply to a forwarded request.
    ForwardReply {
        /// The ID of the forwarded request.
        id: u64,
        /// The reply.
        reply: Reply,
    },
    /// The leader's first message on a snapshot connection, which describes the snapshot.
    SnapshotOffer {
        /// The leader's term.
        term: Term,
        /// Description of the snapshot.
        info: SnapshotInfo,
    },
    /// Tells the leader that the receiver has all bytes before `offset`. The first such message
    /// starts the transfer.
    SnapshotWant {
        /// An offset into the concatenation of all the snapshot's files.
        offset: u64,
    },
    /// A chunk of a snapshot.
    SnapshotChunk {
        /// Offset of the first byte.
        offset: u64,
        /// The bytes.
        bytes: Bytes,
    },
    /// The receiver's final response to a snapshot.
    SnapshotAnswer(SnapshotAnswer),
    /// A member's backup settings, and whether it could take over the backup.
    BackupReport(Box<BackupReport>),
    /// Checks that the other end is alive.
    Ping {
        /// A value that the pong repeats.
        nonce: u64,
    },
    /// The response to a ping.
    Pong {
        /// The value from the ping.
        nonce: u64,
        /// In the response to a member's probe, the sender's wall-clock time in milliseconds since
        /// the Unix epoch. Otherwise zero.
        date_ms: u64,
    },
}

/// The message that assigns a newly added server its identity as a member. It is sent only after
/// the entry that added the server has been committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admit {
    /// The cluster ID.
    pub cluster: u128,
    /// The new member's ID.
    pub id: NodeId,
    /// ID of the data directory that was added. A server with a different data directory ignores
    /// this message.
    pub incarnation: u128,
    /// The address under which the server was added.
    pub address: String,
    /// The initial members, sorted by address. They form the configuration at index 0.
    pub initial_members: Vec<InitialMember>,
    /// The cluster's predecessors, which the new member remembers too.
    pub lineage: raftwright_log::Lineage,
    /// Index of a committed configuration that contains this ID and incarnation.
    ///
    /// A server that was removed at a later index ignores this message. The configuration at this
    /// index can also prove that the server's former ID was removed.
    pub at: Index,
}

/// What a member says in each Raft message about its fitness to lead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FitnessReport {
    /// Number of bytes that the sender can still write to its log. The leader uses this to accept
    /// only as many writes as a quorum can store.
    pub free_log_bytes: u64,
    /// Whether the sender's disk has no room for new data, even if its preallocated log has.
    pub is_full: bool,
    /// Whether the sender cannot apply entries, or has been waiting for its state machine for an
    /// election timeout.
    pub is_stuck: bool,
    /// Whether a file of the sender's state is known to be corrupt.
    pub is_corrupt: bool,
    /// Whether the sender knows that the end of its log is missing, because its last write was
    /// corrupt.
    pub has_lost_entries: bool,
    /// Whether the sender's state is an unconfirmed copy, or is known to differ without a majority.
    pub needs_comparison: bool,
    /// `true` if the sender's responses differ from the leader's, or if it has started with another release of
    /// the application and has not been compared since.
    pub is_suspicious: bool,
    /// Whether the sender has given up lost entries since the last leader. A candidate that it votes
    /// for must skip their revisions.
    pub has_accepted_loss: bool,
}

/// A Raft message between members, together with the sender's fitness and a digest of its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerMessage {
    /// The sender's fitness to lead.
    pub fitness: FitnessReport,
    /// The message.
    pub content: PeerContent,
    /// Digest of the entries that the sender has applied. Only a leader's `AppendEntries` has one.
    pub digest: Option<LogDigest>,
}

/// A received Raft message. The entries of an `AppendEntries` are not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerContent {
    /// A fully decoded message.
    Whole(Message),
    /// An `AppendEntries` whose entries are still encoded.
    Append(AppendHead, Bytes),
}

/// An `AppendEntries` without its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendHead {
    /// The leader's term.
    pub term: Term,
    /// The entry that immediately precedes the entries in this message.
    pub prev_log_id: LogId,
    /// The leader's commit index.
    pub commit_index: Index,
    /// Number of entries in the encoded bytes.
    pub count: u32,
    /// Number of the leader's latest round of confirming its leadership for linearizable reads.
    pub round: u64,
}

/// The reason why received bytes are not a valid frame. After this error, the connection must be
/// closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The header, a length or the checksum is wrong.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The body cannot be decoded as a message of its kind.
    #[error("cannot decode the body of the {kind} frame: {why}")]
    Body {
        /// Kind of the frame.
        kind: Kind,
        /// The decoder's error message.
        why: String,
    },
    /// The body lacks a required field, or contains a value that a correct peer never sends.
    #[error("invalid {kind} frame: {what}")]
    Invalid {
        /// Kind of the frame.
        kind: Kind,
        /// Description of the error.
        what: &'static str,
    },
    /// The frame contains a value that this version does not support, presumably from a newer
    /// version.
    #[error("this version does not support {what} {value}")]
    Unsupported {
        /// Name of the field.
        what: &'static str,
        /// The unsupported value.
        value: u64,
    },
}

impl AppendHead {
    /// Builds the complete `AppendEntries` message from its decoded entries. Fails if their number
    /// differs from `count`.
    pub fn with_entries(self, entries: Vec<EntryMeta>) -> Result<Message, WireError> {
        if entries.len() as u64 != u64::from(self.count) {
            let what = "the number of entries differs from the stated count";
            return Err(WireError::Invalid { kind: Kind::Message, what });
        }
        Ok(Message::AppendEntries(AppendEntries {
            term: self.term,
            prev_log_id: self.prev_log_id,
            entries,
            commit_index: self.commit_index,
            round: self.round,
        }))
    }
}
