//! Tracks which states are copies, and decides when they must be compared.
//!
//! A member that takes its state from the leader has the leader's errors too. Its hash then says nothing
//! about the leader's, so it is no vote (see [`raftwright_protocol::verification`]). Each snapshot names
//! the member that has computed it, so a copy is still known as one after a crash.
//!
//! ```text
//! n3 installs a snapshot that n1 has computed   n3's state is a copy, and its messages say so
//! the leader compares the states                n2 is down, so nothing confirms n1 and n3
//! n2 returns, and the leader compares again     all agree, so n3's state counts from now on
//! ```
//!
//! A disputed state is compared again by the same rule, because another member may decide the dispute.

use std::collections::BTreeSet;

use raftwright_core::{Index, NodeId, Time};
use raftwright_protocol::verification::{Verdict, Verification};

use crate::replica::context::Context;
use crate::replica::{Replica, Summary};

/// The member ID that marks a state as a copy on every member.
pub(crate) const NOBODY: NodeId = NodeId(0);

/// A comparison that has settled nothing is repeated after this many election timeouts at the earliest.
/// The pause then doubles, at most [`DOUBLINGS_MAX`] times.
const PAUSE_TIMEOUTS: u64 = 2;
const DOUBLINGS_MAX: u32 = 10;

/// Decides when the leader compares the states without being asked to.
#[derive(Debug, Default)]
pub(crate) struct Doubts {
    election_timeout: u64,
    /// The peers whose last message said that their state is a copy or is in dispute.
    peers: BTreeSet<NodeId>,
    /// The members whose present state took part in the last comparison.
    compared: BTreeSet<NodeId>,
    compared_at: Index,
    /// When this leader last started a comparison for a doubt, and how often the pause has doubled.
    last_attempt: Option<(Time, u32)>,
    /// Index of the snapshot that this member's state was loaded from. A comparison before that index
    /// has seen another state.
    loaded_at: Index,
}

impl Summary {
    /// Returns `true` if the state, or a part of it, came from another member and is not confirmed yet.
    pub(crate) fn is_copy(&self) -> bool {
        self.computed_by == Some(NOBODY)
    }

    pub(crate) fn needs_comparison(&self) -> bool {
        self.is_copy() || self.disputed_at.is_some()
    }
}

impl Doubts {
    pub(crate) fn new(election_timeout: u64) -> Self {
        Self { election_timeout, ..Self::default() }
    }

    pub(crate) fn note_report(&mut self, peer: NodeId, needs_comparison: bool) {
        if !needs_comparison {
            self.peers.remove(&peer);
        } else if self.peers.insert(peer) {
            self.note_new_state(peer);
        }
    }

    /// Records that a member has another state than in the last comparison, or may have one.
    pub(crate) fn note_new_state(&mut self, member: NodeId) {
        self.compared.remove(&member);
        self.note_new_peer();
    }

    /// Shortens the pause before the next comparison, because it may now settle the doubt.
    pub(crate) fn note_new_peer(&mut self) {
        self.last_attempt = self.last_attempt.map(|(at, _)| (at, 0));
    }

    pub(crate) fn note_result(&mut self, result: &Verification) {
        let answered = result.members.iter().filter(|member| member.state.is_some());
        (self.compared, self.compared_at) = (answered.map(|it| it.id).collect(), result.index);
        // Otherwise the alarm that this result raises would look like a new reason to compare.
        if result.has(Verdict::Differs) {
            self.peers.clone_from(&self.compared);
        }
    }

    /// Returns `true` if a state is in doubt, and a comparison could now tell more than the last one.
    /// The caller must then start one.
    pub(crate) fn take_due(&mut self, cx: &Context<'_>) -> bool {
        let is_present = |id: &&NodeId| **id == cx.raft.id() || cx.peers.is_linked(**id);
        if !cx.machine.needs_comparison() && !self.peers.iter().any(|id| is_present(&id)) {
            return false;
        }
        let mut present = cx.raft.membership().members.keys().filter(is_present);
        let has_news = present.any(|id| !self.compared.contains(id))
            || cx.machine.final_membership().0 > self.compared_at;
        let (at, doublings) = self.last_attempt.unwrap_or_default();
        let pause = (PAUSE_TIMEOUTS * self.election_timeout) << doublings;
        let is_due = has_news && (self.last_attempt.is_none() || cx.now >= at + pause);
        if is_due {
            self.last_attempt = Some((cx.now, DOUBLINGS_MAX.min(doublings + 1)));
        }
        is_due
    }
}

impl Replica {
    /// Finds out whether the state that was just loaded is a copy.
    pub(crate) fn examine_new_state(&mut self) {
        let me = self.raft.id();
        let machine = self.machine.idle_mut().expect("no job has a new state");
        let is_own = machine.computed_by.is_none_or(|id| id == me);
        machine.summary.computed_by = Some(if is_own { me } else { NOBODY });
        self.verifier.doubts.loaded_at = machine.restored_index();
        self.verifier.doubts.note_new_state(me);
    }

    /// Makes this member's state count as its own, if `result` has found its copy in the majority.
    pub(super) fn confirm_copy(&mut self, result: &Verification) {
        let me = self.raft.id();
        let agrees_as_copy = result.member(me).is_some_and(|own| {
            own.verdict == Verdict::Agrees && own.state.as_ref().is_some_and(|state| state.is_copy)
        });
        if agrees_as_copy
            && !result.is_inconclusive
            && result.index >= self.verifier.doubts.loaded_at
            && let Some(machine) = self.machine.idle_mut()
        {
            machine.summary.computed_by = Some(me);
        }
    }
}
