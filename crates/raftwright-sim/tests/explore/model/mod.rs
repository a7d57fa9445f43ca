//! Visits every state of a model: a few clones of the real core go through every order of
//! every event that can happen within [`Bounds`]. There is no separate model of the core that could
//! be wrong.
//!
//! - **Messages** are lost, delayed, reordered and repeated without bounds: a message may arrive at
//!   any time, any number of times, or never. A crash loses the messages on their way to the
//!   process, together with its sockets. Messages that the process sent may arrive after its crash.
//! - **Disks** finish writes in order, each at any later time. A crash loses the unfinished writes,
//!   and the member restarts at once from the rest, because a long absence has the same effect as
//!   slow messages. Its peers see the connection break at once; a peer that sees it later is one
//!   more of `reconnects`.
//! - **Time** is not part of a state ([`raftwright_core::Raft::normalize`] says what that keeps and
//!   leaves out). At every vote request the search tries both cases: the follower heard its leader
//!   recently, or it did not. No election timeout ends in the last term, which bounds the terms.
//! - **Pre-votes** are messages if the bounds say so. Otherwise every campaign has the pre-votes
//!   that it needs, which allows more campaigns than real pre-votes would.
//!
//! Three reductions make the search smaller; the code of each states its reason. None hides a
//! violation: every effect of a state that is left out is also an effect of a state that is kept.
//!
//! 1. States that differ only in the names of members are the same: `fingerprint.rs`, `search.rs`.
//! 2. Events that only add messages happen at once: `Stepper::saturate`.
//! 3. Messages that can have no effect any more are dropped: `StateCatalog::is_dead`.
//!
//! Fingerprints of 128 bits distinguish the states. The rules are in `rules.rs`; the core's own
//! assertions and alarms are rules too. The search is breadth first, so a violation comes with the
//! shortest sequence of events, as a golden script.

mod action;
mod catalog;
mod disk;
mod fingerprint;
mod member;
mod report;
mod rules;
mod script;
mod search;
mod table;
mod world;

pub(crate) use report::{Closure, RuleViolation, SearchProgress};

/// Limits of the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// Number of members, at most seven.
    pub(crate) members: usize,
    /// Last term. A member that has reached it does not campaign.
    pub(crate) terms: u64,
    /// Maximum number of campaigns by all members; of pre-vote rounds if `pre_votes` is set.
    pub(crate) campaigns: u8,
    /// Maximum number of client commands. Each term adds its no-op.
    pub(crate) proposals: u8,
    /// Maximum number of crashes, each followed by a restart.
    pub(crate) crashes: u8,
    /// Maximum number of times that all connections of a pair break and are made again.
    pub(crate) reconnects: u8,
    /// Maximum number of requests to remove a member.
    pub(crate) removals: u8,
    /// If `true`, leaders send heartbeats at any time; otherwise they send only what is new.
    pub(crate) heartbeats: bool,
    /// If `true`, pre-votes are messages; otherwise they are granted at once.
    pub(crate) pre_votes: bool,
    /// If `true`, a message carries at most one entry.
    pub(crate) one_entry_a_message: bool,
    /// If `true`, members keep no entry in memory that is durable and applied, and the log reads of
    /// a leader finish at any later time. Otherwise all entries stay in memory until a crash, and
    /// reads finish at once.
    pub(crate) slow_reads: bool,
    /// If `true`, messages keep the fields that their receiver must ignore, to check that it does:
    /// [`raftwright_core::Message::normalize`].
    pub(crate) whole_messages: bool,
    /// If `true`, states that differ only in the names of members count as one. Ignored with
    /// removals or pre-votes, because the successor of a removed leader, and the pre-candidate that
    /// gives way, depend on the names.
    pub(crate) symmetry: bool,
    /// Fault of the driver, to check that the search finds it.
    pub(crate) fault: Option<Fault>,
    /// Number of states after which the search gives up.
    pub(crate) states_max: u64,
}

/// Mutant in the code around the consensus core, which the search must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Fault {
    /// Confirms a write when it begins.
    ConfirmsEarly,
    /// Does only the newest write, and confirms all of them.
    SkipsWrites,
    /// Loses its vote in a crash.
    ForgetsVote,
    /// Loses its last entry in a crash.
    LosesTail,
}

/// Visits every state within the bounds, or stops at the first violation. Calls `progress` after
/// every depth.
pub(crate) fn explore(bounds: &Bounds, progress: &mut dyn FnMut(&SearchProgress)) -> Closure {
    search::search(bounds, progress)
}
