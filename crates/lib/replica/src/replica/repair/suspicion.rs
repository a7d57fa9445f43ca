//! Starts a comparison for a member that suspects its state or the leader's.
//!
//! A member is suspicious while its responses differ from the leader's, and from its start with another release
//! of the application until its first comparison. Each of its messages says so. A bad release thus stops at its
//! first member, while the majority is still right. A new release is not ready while it is suspicious.

use std::collections::BTreeSet;

use raftwright_core::{NodeId, Time};
use raftwright_protocol::verification::{Verdict, Verification};

use crate::replica::context::Context;

/// The leader waits this many milliseconds, so that one comparison serves all members. The wait doubles
/// while a suspicious member provides no hash, at most [`DOUBLINGS_MAX`] times.
const WAIT_MS: u64 = 250;
const DOUBLINGS_MAX: u32 = 14;

/// A member reports differing responses after this many milliseconds. A comparison without a majority stops all
/// writes, so a member that is briefly away should take part. A new release reports at once, before its rollout
/// goes on to the next member.
const REPORT_AFTER_MS: u64 = 4000;

/// This member's own suspicion, and what it knows of the others'.
#[derive(Debug, Default)]
pub(crate) struct Suspicion {
    responses_differ: bool,
    /// When this member reports that they do, and whether that time has come.
    report: Option<(Time, bool)>,
    is_new_release: bool,
    /// Whether the state has yet to be compared under the new release.
    is_uncompared: bool,
    /// Whether this member's state could not be hashed. Waiting for a comparison is then of no use.
    pub(super) cannot_hash: bool,
    /// The suspicious members, as of their last messages.
    peers: BTreeSet<NodeId>,
    /// Since when this leader has waited.
    since: Option<Time>,
    doublings: u32,
}

impl Suspicion {
    /// Records that this member has started with another release. Unless `compares_state` is set, only its
    /// responses are checked.
    pub(crate) const fn note_new_release(&mut self, compares_state: bool) {
        (self.is_new_release, self.is_uncompared) = (true, compares_state);
    }

    pub(crate) const fn awaits_comparison(&self) -> bool {
        self.is_uncompared && !self.cannot_hash || self.is_new_release && self.responses_differ
    }

    pub(crate) const fn is_own(&self) -> bool {
        self.responses_differ && matches!(self.report, Some((_, true))) || self.is_uncompared
    }

    /// Records whether the responses differ from the leader's. Returns `true` if that is news.
    pub(crate) const fn note_responses(&mut self, differ: bool) -> bool {
        !std::mem::replace(&mut self.responses_differ, differ) && differ
    }

    pub(crate) fn note_report(&mut self, peer: NodeId, is_suspicious: bool) {
        if !is_suspicious {
            self.peers.remove(&peer);
        } else if self.peers.insert(peer) {
            self.doublings = 0;
        }
    }

    pub(crate) fn note_result(&mut self, me: NodeId, release: u64, result: &Verification) {
        let has = |id, verdict| result.member(id).is_some_and(|it| it.verdict == verdict);
        let own = result.member(me).and_then(|it| it.state.as_ref());
        self.is_uncompared &= own.is_none_or(|state| state.release != release);
        // An outvoted member sends no more messages.
        self.peers.retain(|id| !has(*id, Verdict::HashMismatch));
        let is_repeated = self.is_own() && own.is_none()
            || self.peers.iter().any(|id| has(*id, Verdict::NoAnswer));
        self.doublings = if is_repeated { DOUBLINGS_MAX.min(self.doublings + 1) } else { 0 };
        self.since = None;
    }

    /// Returns `true` if this member is a leader that must start a comparison now.
    pub(crate) fn take_due(&mut self, may_begin: bool, cx: &Context<'_>) -> bool {
        // Whoever differs from this leader says so.
        self.responses_differ &= !cx.raft.is_leader();
        let delay = if self.is_new_release { 0 } else { REPORT_AFTER_MS };
        let at = self.report.map_or(cx.now + delay, |(at, _)| at);
        self.report = self.responses_differ.then_some((at, at <= cx.now));
        let is_wanted = self.is_own() || self.peers.iter().any(|id| cx.peers.is_linked(*id));
        if !may_begin || !is_wanted || cx.machine.disputed_at.is_some() {
            self.since = None;
            return false;
        }
        let due = *self.since.get_or_insert(cx.now) + (WAIT_MS << self.doublings);
        self.since.take_if(|_| due <= cx.now).is_some()
    }
}
