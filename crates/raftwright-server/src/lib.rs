//! The server without sockets, threads and clock.
//!
//! [`server::Server`] makes all decisions of a server: events go in, actions come out. The runtime
//! and the simulator both drive it. Inside it, [`replica::Replica`] joins the consensus core with
//! the log, the client sessions and a [`StateMachine`].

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
pub use raftwright_core::{Index, LogId};
pub use raftwright_log::{
    ListedFile, Space, Span, StateFile, StateFileWriter, StateFiles, Writing, disk_budget, is_full,
};
pub use raftwright_protocol::stats::Usage;
pub use raftwright_protocol::users::{Access, Permission, Permissions, Scope, end_of_prefix};

pub use state_machine::{
    Admission, Answering, Authorization, Codec, CodecError, DiskStateMachine, DynStateMachine,
    Entry, Extensions, FileNeeds, FileStorage, FileWork, Hosted, Maintenance, NotAdmitted, Output,
    Persistence, Queries, Render, Show, Snapshot, StateMachine, StateView, decode_response,
};
#[cfg(feature = "serde")]
pub use state_machine::{from_json, to_json};
