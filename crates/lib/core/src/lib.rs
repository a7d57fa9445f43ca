//! The Raft consensus algorithm as a pure state machine.
//!
//! The core has no clock, socket, file or thread. The caller passes each event to [`Raft::step`] as
//! an [`Input`], such as a message, a timeout or a completed disk write. The core returns
//! [`Output`]s, which tell the caller to send a message, write to disk or apply committed entries.
//! The core sees only the term, size and kind of each log entry, never its payload.
//!
//! For example, the leader of three members handles one client command in four steps:
//!
//! ```text
//! input                                       outputs
//! Propose                                     Proposed, Send(AppendEntries) to each peer, Persist
//! Persisted                                   (none: only the leader has the entry)
//! Receive(AppendEntriesResponse) from n2      Apply
//! Applied                                     (none)
//! ```
//!
//! # Where to start reading
//!
//! Start with `raft.rs`, which contains the state, [`Raft::step`], the term rule and the four role
//! changes. The rules of the algorithm are in `rules/`:
//!
//! | Module | Implements |
//! |---|---|
//! | `election`, `leading`, `following`, `replication` | paper, figure 2 |
//! | `change` | membership changes (thesis, chapter 4) |
//! | `transfer` | leadership transfer (thesis 3.10) |
//! | `up` | which members a membership change can rely on |
//! | `reads` | linearizable reads (thesis 6.4) |
//! | `snapshots` | log compaction (thesis, chapter 5) |
//! | `corruption`, `slowness` | corrupt and slow disks, which the paper does not cover |
//!
//! `state/` contains the data structures that the rules work on, and `interface/` contains the
//! inputs, outputs and messages.
//!
//! In comments, "paper" is [the Raft paper](https://raft.github.io/raft.pdf) and "thesis" is [Diego
//! Ongaro's dissertation](https://github.com/ongardie/dissertation). The rules R1 to R16 are this
//! project's durability rules, which `docs/learn/paper-to-code.md` lists. `5@2` is the entry with
//! index 5 and term 2.
//!
//! # Features
//!
//! `model-check` adds what an exhaustive state search needs: hashing of a member's state, renaming
//! of member IDs, and a normal form. `serde` makes IDs, terms, indexes and rejection reasons
//! serializable.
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
pub use interface::input::{Direction, Input, Room};
pub use interface::membership::{
    Change, ChangeKind, ChangeOutcome, ChangeRejected, Member, Membership, OUTCOMES_MAX,
    PendingChange,
};
pub use interface::message::{
    AppendEntries, AppendEntriesResponse, AppendResult, Message, ReadIndex, ReadIndexResponse,
    ReadRejected, RequestVote, VoteRejection, VoteResponse,
};
pub use interface::output::{
    LeaderChange, Output, Persist, ProposeRejected, RoleKind, SnapshotRejected,
};
pub use interface::status::{PeerStatus, Status};
pub use interface::types::{
    EntryKind, EntryMeta, HardState, Index, LogId, NUMBER_MAX, NoTerm, NodeId, RequestId, Snapshot,
    Term, Time, WriteId,
};
pub use raft::Raft;
pub use random::Random;
pub use sources::SOURCES;
pub use state::rejections::{
    REJECTIONS_MAX, Rejected, RejectedRequest, Rejections, RepeatedRejection, SameKind,
};
