//! Recent refusals and the numbers behind them, for diagnosis only: no decision depends on them.
//!
//! Refusals repeat: a candidate that lacks entries asks again with every timeout. So similar
//! refusals are counted, and only the numbers of the last one are kept.

use alloc::collections::VecDeque;

use crate::interface::message::{AppendResult, ReadRefused, RequestVote, VoteRefusal};
use crate::interface::types::{LogId, NodeId, Term, Time};
use crate::raft::Raft;

/// Maximum number of different refusals that are kept: more than a cluster of usual size can cause.
pub const REFUSALS_MAX: usize = 32;

/// The most recent refusals of requests, one of each kind, latest last; they help to explain why a
/// cluster makes no progress.
#[derive(Clone, Debug)]
pub struct Refusals<T> {
    kept: VecDeque<RepeatedRefusal<T>>,
}

/// A refused request, and the number of times that a similar one was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepeatedRefusal<T> {
    /// The latest refusal.
    pub what: T,
    /// Number of similar refusals.
    pub count: u64,
    /// Time of the first one.
    pub first: Time,
    /// Time of the last one.
    pub last: Time,
}

/// Comparison of refused requests that ignores the numbers in them, such as terms and indexes.
pub trait SameKind {
    /// Returns `true` if the refusals are of the same kind, so that the later one replaces the
    /// other.
    fn is_same_kind(&self, other: &Self) -> bool;
}

/// A peer's request that this member refused, with the member's state at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refused {
    /// Peer that sent the request.
    pub from: NodeId,
    /// Term of this member.
    pub term: Term,
    /// Last entry of this member.
    pub last_log_id: LogId,
    /// Leader, as far as this member knew.
    pub leader: Option<NodeId>,
    /// The request and the reason for refusing it.
    pub what: RefusedRequest,
}

/// A peer's refused request, such as a request for a vote, with the reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum RefusedRequest {
    /// A request for a vote or a pre-vote.
    Vote {
        /// `true` for a pre-vote.
        pre: bool,
        /// The request.
        request: RequestVote,
        /// Reason for the refusal.
        why: VoteRefusal,
    },
    /// An `AppendEntries`.
    Append {
        /// Term of the sender.
        term: Term,
        /// Log id of the entry before the sent ones.
        prev_log_id: LogId,
        /// Reason for the refusal; never a match.
        result: AppendResult,
    },
    /// A request for the index that a read must wait for.
    Read {
        /// Reason for the refusal.
        why: ReadRefused,
    },
}

impl<T> Default for Refusals<T> {
    fn default() -> Self {
        Self { kept: VecDeque::new() }
    }
}

impl<T: SameKind> Refusals<T> {
    /// Records a refused request for later diagnosis.
    pub fn note(&mut self, now: Time, what: T) {
        let known = self.kept.iter().position(|kept| kept.what.is_same_kind(&what));
        let (count, first) = match known.and_then(|at| self.kept.remove(at)) {
            Some(known) => (known.count + 1, known.first),
            None => (1, now),
        };
        if self.kept.len() >= REFUSALS_MAX {
            self.kept.pop_front();
        }
        self.kept.push_back(RepeatedRefusal { what, count, first, last: now });
    }

    /// Returns all recorded refusals, the latest last.
    pub fn iter(&self) -> impl Iterator<Item = &RepeatedRefusal<T>> {
        self.kept.iter()
    }
}

impl SameKind for Refused {
    fn is_same_kind(&self, other: &Self) -> bool {
        self.from == other.from && self.what.is_same_kind(&other.what)
    }
}

impl SameKind for RefusedRequest {
    fn is_same_kind(&self, other: &Self) -> bool {
        use core::mem::discriminant;
        match (self, other) {
            (Self::Vote { pre, why, .. }, Self::Vote { pre: other_pre, why: other_why, .. }) => {
                pre == other_pre && discriminant(why) == discriminant(other_why)
            }
            (Self::Append { result, .. }, Self::Append { result: other, .. }) => {
                discriminant(result) == discriminant(other)
            }
            (Self::Read { why }, Self::Read { why: other }) => {
                discriminant(why) == discriminant(other)
            }
            _ => false,
        }
    }
}

impl Raft {
    /// Returns the recent refusals of this member to its peers.
    #[must_use]
    pub const fn refusals(&self) -> &Refusals<Refused> {
        &self.refusals
    }

    pub(crate) fn record_refusal(&mut self, from: NodeId, what: RefusedRequest) {
        let (term, last_log_id, leader) = (self.term(), self.log.last_log_id(), self.leader());
        self.refusals.note(self.now, Refused { from, term, last_log_id, leader, what });
    }

    pub(crate) fn record_vote_refusal(
        &mut self,
        from: NodeId,
        pre: bool,
        request: RequestVote,
        why: VoteRefusal,
    ) {
        self.record_refusal(from, RefusedRequest::Vote { pre, request, why });
    }
}
