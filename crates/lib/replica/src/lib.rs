//! The deterministic logic of a Raft server. This crate uses no sockets, threads or clocks.
//!
//! [`server::Server`] makes all of a server's decisions: it receives events and returns actions for
//! its caller to execute. The production runtime and the simulator both drive this same type, so
//! the simulator tests the code that runs in production.
//!
//! Inside the server, [`replica::Replica`] connects the consensus core to the log, the client
//! sessions and the application's [`StateMachine`].

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

mod cluster_id;
pub mod notice;
pub mod replica;
pub mod server;
pub mod sessions;
pub mod state_machine;
pub mod storage;
pub mod users;

pub use bytes::Bytes;
pub use raftwright_core::{Index, LogId, Term};
pub use raftwright_log::{
    KeptFiles, KeptId, ListedFile, Space, Span, StateFile, StateFileWriter, StateFiles, Writing,
    disk_budget, is_full, lacks_descriptors,
};
#[doc(hidden)]
pub use raftwright_protocol::address::{ip_from_bytes, with_ip_bytes};
pub use raftwright_protocol::report::files::FileStats;
pub use raftwright_protocol::stats::Usage;
pub use raftwright_protocol::users::{Access, Permission, Permissions, Scope, end_of_prefix};
pub use raftwright_protocol::{MemberProblem, ProblemKind};

pub use state_machine::{
    Admission, Answering, AppliedCommand, Codec, CodecError, CommandFacts, DiskStateMachine,
    DynStateMachine, Entry, Extensions, FileNeeds, FileWork, Gap, Hosted, Json, LeaseRequest,
    LeaseResponse, LeaseTable, MessagePack, NotAdmitted, Output, Persistence, Queries, Raw, Render,
    RepairFuture, RepairPeers, RepairedFiles, Sender, Show, Snapshot, State, StateMachine,
    StateView, StoreHooks, StoredCheckpoint, decode_response,
};
