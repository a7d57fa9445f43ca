//! Raft as a pure state machine: [`Raft::step`] takes plain data and returns plain data.
//!
//! The core has no clock, socket, file or thread. Its inputs are time, messages and confirmations
//! from the disk; its outputs are messages, durable operations and permissions to apply entries.
//! The core never receives the payloads of entries, only their terms, sizes and kinds.
//!
//! Where to start reading: `raft` has the state, [`Raft::step`], the term rule and the four changes
//! of role. In `rules`, `election`, `leading`, `following` and `replication` implement figure 2 of
//! the paper; `change` and `transfer` implement chapters 4 and 3.10 of the thesis, `reads` 6.4, and
//! `snapshots` 5. In `state`, `pending_writes` tracks what is durable, `links` the connections to
//! peers, `progress` the log of a peer, `log` and `history` the log of this member; `quorum` counts
//! majorities, and `refusals` records refused requests. `interface` has the inputs and outputs.
//!
//! The feature `model-check` adds what an exhaustive search through all states needs: hashing,
//! renaming and a normal form of members.
#![no_std]

extern crate alloc;

mod interface;
mod raft;
mod random;
mod rules;
mod sources;
mod state;
#[cfg(test)]
mod tests;

pub use interface::config::{Config, Recovered};
pub use interface::input::{Direction, Input};
pub use interface::membership::{
    Change, ChangeKind, ChangeOutcome, ChangeRefused, Member, Membership, OUTCOMES_MAX,
    PendingChange,
};
pub use interface::message::{
    AppendEntries, AppendEntriesResponse, AppendResult, Message, ReadIndex, ReadIndexResponse,
    ReadRefused, RequestVote, VoteRefusal, VoteResponse,
};
pub use interface::output::{Output, Persist, ProposeRefused, RoleKind, SnapshotRefused};
pub use interface::status::{PeerStatus, Status};
pub use interface::types::{
    EntryKind, EntryMeta, HardState, Index, LogId, NUMBER_MAX, NoTerm, NodeId, RequestId, Snapshot,
    Term, Time, WriteId,
};
pub use raft::Raft;
pub use random::Random;
pub use sources::SOURCES;
pub use state::refusals::{
    REFUSALS_MAX, Refusals, Refused, RefusedRequest, RepeatedRefusal, SameKind,
};
