//! A model checker for the Raft core. It runs a few instances of the real core through every
//! possible order of events within the given [`Bounds`]. Because it uses the real code, there is no
//! separate specification that could differ from the implementation.
//!
//! The environment is modeled as follows:
//!
//! - **Messages** can be lost, delayed, reordered and duplicated without limit: a message may
//!   arrive at any time, any number of times, or never. A crash closes the sockets of a process, so
//!   the messages on their way to it are lost. Messages that it sent may still arrive after the
//!   crash.
//! - **Disks** complete writes in order, each after an arbitrary delay. A crash loses the pending
//!   writes. The member then restarts immediately, because a long downtime has the same effect as
//!   slow messages. Its peers see the connection break immediately. A peer that notices the crash
//!   later is modeled by an additional reconnect.
//! - **Corruption**, if `Bounds::corruptions` allows it, is a crash that also destroys the last
//!   completed write, whose entries the member may have acknowledged. The member restarts with
//!   [`raftwright_core::Raft::last_lost_id`] set. Its old acknowledgments no longer arrive. A
//!   leader that counts one before it notices the crash is modeled by a later crash.
//! - **Time** is not part of a state (see [`raftwright_core::Raft::normalize`] for what is kept).
//!   For every vote request, the search tries both cases: the follower has recently heard from its
//!   leader, or it has not. Election timeouts do not expire in the last term, which bounds the
//!   number of terms.
//! - **Pre-votes** are real messages if `Bounds::pre_votes` is set. Otherwise, every campaign gets
//!   the pre-votes that it needs, which allows more campaigns than real pre-votes would.
//!
//! Three reductions shrink the state space. None of them can hide a violation, because anything
//! that can happen in an omitted state can also happen in a state that is kept. The code for each
//! reduction explains why.
//!
//! 1. States that differ only in the member IDs count as one (`fingerprint.rs`, `search.rs`).
//! 2. Events that do nothing but add messages are executed immediately (`Stepper::saturate`).
//! 3. Messages that can no longer have any effect are dropped (`StateCatalog::is_dead`).
//!
//! States are identified by 128-bit fingerprints. Each state is checked against the rules in
//! `rules.rs`, and a failed assertion or an alarm in the core also counts as a violation. The
//! search is breadth-first, so it finds the shortest sequence of events that leads to a violation.
//! It prints that sequence as a golden script for the core's tests.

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

/// The bounds of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// The number of members, at most seven.
    pub(crate) members: usize,
    /// The last term. A member that has reached it does not campaign.
    pub(crate) terms: u64,
    /// Maximum number of election campaigns across all members. If `pre_votes` is set, this counts
    /// pre-vote rounds.
    pub(crate) campaigns: u8,
    /// Maximum number of client commands. In addition, each leader appends a no-op.
    pub(crate) proposals: u8,
    /// Maximum number of crashes, each followed by a restart.
    pub(crate) crashes: u8,
    /// Maximum number of further crashes that corrupt the member's last write.
    pub(crate) corruptions: u8,
    /// Maximum number of times that the connections between two members break and are
    /// reestablished.
    pub(crate) reconnects: u8,
    /// Maximum number of requests to remove a member.
    pub(crate) removals: u8,
    /// If `true`, leaders may send heartbeats at any time. Otherwise they send a message only when
    /// they have something new.
    pub(crate) heartbeats: bool,
    /// If `true`, pre-votes are real messages. Otherwise they are granted immediately.
    pub(crate) pre_votes: bool,
    /// If `true`, a message carries at most one entry.
    pub(crate) one_entry_a_message: bool,
    /// If `true`, members evict durable, applied entries from memory, and a leader's log reads
    /// complete after an arbitrary delay. Otherwise all entries stay in memory until a crash, and
    /// reads complete immediately.
    pub(crate) slow_reads: bool,
    /// If `true`, messages keep the fields that their receiver must ignore, in order to check that
    /// it really ignores them. See [`raftwright_core::Message::normalize`].
    pub(crate) whole_messages: bool,
    /// If `true`, states that differ only in the member IDs count as one. This is ignored with
    /// removals or pre-votes, because IDs then decide who succeeds a removed leader and which
    /// pre-candidate yields.
    pub(crate) symmetry: bool,
    /// A bug to inject into the driver, to check that the search finds it.
    pub(crate) fault: Option<Fault>,
    /// The number of states after which the search gives up.
    pub(crate) states_max: u64,
}

/// A deliberate bug in the driver, the code around the Raft core. The search must find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Fault {
    /// Reports a write as durable when it is issued.
    ConfirmsEarly,
    /// Executes only the newest pending write, but reports all of them as durable.
    SkipsWrites,
    /// Loses its vote in a crash.
    ForgetsVote,
    /// Loses its last entry in a crash.
    LosesTail,
    /// Discards a corrupt last write as if it had never been acknowledged.
    IgnoresCorruption,
}

/// Visits every state within the bounds, or stops at the first violation. Calls `progress` after
/// each level of the breadth-first search.
pub(crate) fn explore(bounds: &Bounds, progress: &mut dyn FnMut(&SearchProgress)) -> Closure {
    search::search(bounds, progress)
}
