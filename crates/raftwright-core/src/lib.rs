//! Raft as a pure state machine: [`Raft::step`] takes plain data and returns plain data.
//!
//! The core has no clock, socket, file or thread. Its inputs are time, messages and confirmations
//! from the disk; its outputs are messages, durable operations and permissions to apply entries.
//! The core never receives the payloads of entries, only their terms, sizes and kinds.
//!
//! Where to start reading: `raft` has the state, [`Raft::step`], the term rule and the four changes
//! of role; `election`, `leading`, `following` and `replication` implement figure 2 of the paper;
//! `change` and `transfer` implement chapters 4 and 3.10 of the thesis, `reads` 6.4, and
//! `snapshots` 5. `pending_writes` tracks what is durable, `links` the connections to peers, `progress`
//! the log of a peer, `log` and `history` the log of this member. `quorum` counts majorities, and
//! `refusals` records refused requests.
//!
//! The feature `model-check` adds what an exhaustive search through all states needs: hashing,
//! renaming and a normal form of members.
#![no_std]

extern crate alloc;

mod change;
mod config;
mod display;
mod election;
mod following;
mod history;
mod input;
mod invariants;
mod leading;
mod links;
mod log;
mod membership;
mod message;
#[cfg(feature = "model-check")]
mod normal_form;
mod output;
mod pending_writes;
mod progress;
mod quorum;
mod raft;
mod random;
mod reads;
mod refusals;
mod replication;
mod role;
mod snapshots;
mod status;
#[cfg(test)]
mod tests;
mod transfer;
mod types;
mod validate;

pub use config::{Config, Recovered};
pub use input::{Direction, Input};
pub use membership::{
    Change, ChangeKind, ChangeOutcome, ChangeRefused, Member, Membership, OUTCOMES_MAX,
    PendingChange,
};
pub use message::{
    AppendEntries, AppendEntriesResponse, AppendResult, Message, ReadIndex, ReadIndexResponse,
    ReadRefused, RequestVote, VoteRefusal, VoteResponse,
};
pub use output::{Output, Persist, ProposeRefused, RoleKind, SnapshotRefused};
pub use raft::Raft;
pub use random::Random;
pub use refusals::{REFUSALS_MAX, Refusals, Refused, RefusedRequest, RepeatedRefusal, SameKind};
pub use status::{PeerStatus, Status};
pub use types::{
    EntryKind, EntryMeta, HardState, Index, LogId, NoTerm, NodeId, RequestId, Snapshot, Term, Time,
    WriteId,
};
