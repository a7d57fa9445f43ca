//! Frames: the messages that members and clients exchange.
//!
//! ```text
//! u32 length | u8 kind | u8 flags | u16 0 | u64 group | u32 crc32c | u32 body length | body |
//! trailer
//! ```
//!
//! Little-endian. `length` counts the bytes after the header: body and trailer. The body is encoded
//! with prost. The trailer contains raw bytes with checksums of their own: log entries exactly as
//! on disk, a client's command, or a report as JSON. The header's checksum covers header and body.
//!
//! Received bytes are validated and never cause a panic: lengths before memory is allocated,
//! checksums before anything is decoded, and every field before it is converted to one of our
//! types. `proto/raft.proto` defines the bodies; the structs that are generated from it are private.

mod body;
mod change;
mod client;
mod frame;
mod membership;
mod message;
mod peer;
mod reason;
mod refused;
mod snapshot;
mod users;
mod write_result;

/// The code that is generated from `proto/raft.proto`.
#[allow(unreachable_pub, unused_qualifications, clippy::all, clippy::use_self)]
mod pb {
    include!("../../proto/raft.rs");
}

use bytes::Bytes;
use raftwright_core::{AppendEntries, EntryMeta, Index, LogId, Message, NodeId, Term};
use raftwright_log::SnapshotInfo;

use crate::bootstrap::{InitialMember, Report};
use crate::hello::{Hello, HelloRefused, Welcome};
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

/// Hash of all log entries up to an index, with which members detect that their logs differ, and the
/// leader's cluster time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogDigest {
    /// Last entry that the digest covers.
    pub through: Index,
    /// Value of the digest.
    pub value: u64,
    /// In a [`PeerMessage`], the leader's current cluster time in milliseconds.
    pub time: u64,
}

/// Answer of a follower to the leader that sent it a snapshot.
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
    /// The receiver has no disk space for it; contains the error message.
    NoRoom(String),
    /// The snapshot cannot be used; contains the reason.
    Useless(String),
}

/// A decoded message between servers, or between a client and a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// First message of the dialler.
    Hello(Hello),
    /// Answer of the acceptor if it accepts the connection.
    Welcome(Welcome),
    /// Answer of the acceptor if it refuses the connection. Also sent later, before a connection is
    /// closed for a reason.
    Refused(Box<HelloRefused>),
    /// An initial member's report while the cluster is being created.
    Bootstrap(Report),
    /// Leader's message to a server that was added: its identity as a member.
    Admit(Admit),
    /// Message of the Raft core.
    Message(PeerMessage),
    /// Request of a client.
    Request {
        /// Number of the request, chosen by the client and repeated in the reply.
        id: u64,
        /// The request.
        request: Request,
    },
    /// Reply to a client's request.
    Reply {
        /// Number of the request.
        id: u64,
        /// The reply.
        reply: Reply,
    },
    /// Client's request that a follower forwards to the leader.
    Forward {
        /// Number of the request, repeated in the reply.
        id: u64,
        /// The follower's number for its client, by which the leader treats clients fairly; zero if
        /// unknown.
        client: u64,
        /// Id of the client, derived from its secret. Sessions belong to this id.
        owner: ClientId,
        /// User that the follower has authenticated.
        user: UserId,
        /// The request.
        request: Request,
    },
    /// The leader's reply to a forwarded request.
    ForwardReply {
        /// Number of the forwarded request.
        id: u64,
        /// The reply.
        reply: Reply,
    },
    /// First message of a leader on a snapshot connection: describes the snapshot.
    SnapshotOffer {
        /// The leader's term.
        term: Term,
        /// Description of the snapshot.
        info: SnapshotInfo,
    },
    /// Progress of the receiver: it has all bytes before this offset. The first one starts the
    /// transfer.
    SnapshotWant {
        /// Offset in the concatenation of all files of the snapshot.
        offset: u64,
    },
    /// Part of a snapshot.
    SnapshotChunk {
        /// Offset of the first byte.
        offset: u64,
        /// The bytes.
        bytes: Bytes,
    },
    /// The receiver's answer to a snapshot.
    SnapshotAnswer(SnapshotAnswer),
    /// Asks a member to open a connection for the sender, which cannot dial it.
    DialBack,
    /// Begins that connection in place of a hello. From here on, the receiver acts as the dialler.
    DialledBack {
        /// The sender.
        from: NodeId,
    },
    /// Checks that the other end responds.
    Ping {
        /// Value that the pong repeats.
        nonce: u64,
    },
    /// Answer to a ping.
    Pong {
        /// Value from the ping.
        nonce: u64,
    },
}

/// Message that gives a server that was added to a cluster its identity as a member. Sent only
/// after the entry that added it is committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admit {
    /// Id of the cluster.
    pub cluster: u128,
    /// Id of the new member.
    pub id: NodeId,
    /// Incarnation that was added. A server with another incarnation ignores this message.
    pub incarnation: u128,
    /// Address under which it was added.
    pub address: String,
    /// Initial members in the order of their addresses. They form the configuration at index 0.
    pub initial_members: Vec<InitialMember>,
    /// Index of a committed configuration with this id and incarnation. A server that was removed
    /// after it ignores this message. The same configuration may also prove the removal of its former id.
    pub at: Index,
}

/// A Raft message between members, with the sender's free log space and a digest of its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerMessage {
    /// Bytes of log that the sender can still write. A leader uses this to accept only what a
    /// quorum can store.
    pub free_log_bytes: u64,
    /// The message.
    pub content: PeerContent,
    /// Digest of the sender's applied log; only with a leader's `AppendEntries`.
    pub digest: Option<LogDigest>,
}

/// A received Raft message; the entries of an `AppendEntries` are not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerContent {
    /// Completely decoded message.
    Whole(Message),
    /// `AppendEntries` whose entries are still encoded.
    Append(AppendHead, Bytes),
}

/// `AppendEntries` without its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendHead {
    /// The leader's term.
    pub term: Term,
    /// Last entry before the ones in the message.
    pub prev_log_id: LogId,
    /// The leader's commit index.
    pub commit_index: Index,
    /// Number of entries in the encoded bytes.
    pub count: u32,
    /// The leader's latest round for confirming reads.
    pub round: u64,
}

/// Reason why received bytes are not a valid frame. The connection cannot be used any further.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The header, a length or the checksum is wrong.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The body cannot be decoded as a message of its kind.
    #[error("the body of a frame of kind {kind} cannot be decoded: {why}")]
    Body {
        /// Kind of the frame.
        kind: Kind,
        /// Error message of the decoder.
        why: String,
    },
    /// The body lacks a required field, or has a value that no correct peer sends.
    #[error("a frame of kind {kind} is not valid: {what}")]
    Invalid {
        /// Kind of the frame.
        kind: Kind,
        /// Description of the error.
        what: &'static str,
    },
    /// A value that only a newer version of the program knows.
    #[error("{what} {value} is not known to this version of the program")]
    Unsupported {
        /// Name of the field.
        what: &'static str,
        /// The unknown value.
        value: u64,
    },
}

impl AppendHead {
    /// Returns the complete `AppendEntries` message, given its decoded entries.
    pub fn with_entries(self, entries: Vec<EntryMeta>) -> Result<Message, WireError> {
        if entries.len() as u64 != u64::from(self.count) {
            let what = "fewer or more entries than it says";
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
