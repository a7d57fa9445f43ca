//! The data structures that make up a member's Raft state.
//!
//! - `role`: the state that belongs to a follower, candidate or leader
//! - `log` and `history`: this member's log, and the configurations in it
//! - `pending_writes`: which disk writes are durable
//! - `progress`: the leader's view of each peer's log
//! - `links`: the connections to peers
//! - `quorum`: counting majorities
//! - `rejections`: recently rejected requests, for diagnostics
//! - `normal_form`: support for model checking

pub(crate) mod history;
pub(crate) mod links;
pub(crate) mod log;
#[cfg(feature = "model-check")]
pub(crate) mod normal_form;
pub(crate) mod pending_writes;
pub(crate) mod progress;
pub(crate) mod quorum;
pub(crate) mod rejections;
pub(crate) mod role;
