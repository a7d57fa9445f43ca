//! Records recently rejected requests, to help an operator see why a cluster makes no progress. No
//! decision of the core depends on this record.
//!
//! Rejections tend to repeat. For example, a candidate whose log is behind asks again after every
//! timeout. Rejections of the same kind are therefore counted, and only the details of the latest
//! one are kept.

use alloc::collections::VecDeque;

use crate::interface::message::{AppendResult, ReadRejected, RequestVote, VoteRejection};
use crate::interface::types::{LogId, NodeId, Term, Time};
use crate::raft::Raft;

/// Maximum number of different kinds of rejection that are kept. A cluster of typical size produces
/// fewer.
pub const REJECTIONS_MAX: usize = 32;

/// The most recent rejected requests, with one record for each kind of rejection.
#[derive(Clone, Debug)]
pub struct Rejections<T> {
    kept: VecDeque<RepeatedRejection<T>>,
}

/// The latest rejection of one kind, and how often that kind has occurred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepeatedRejection<T> {
    /// The latest rejection.
    pub what: T,
    /// Number of rejections of this kind.
    pub count: u64,
    /// Time of the first rejection.
    pub first: Time,
    /// Time of the latest rejection.
    pub last: Time,
}

/// Compares rejections by kind, ignoring details such as terms and indexes.
pub trait SameKind {
    /// Returns `true` if both rejections are of the same kind and should share one record.
    fn is_same_kind(&self, other: &Self) -> bool;
}

/// A peer's request that this member rejected, with this member's state at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejected {
    /// Peer that sent the request.
    pub from: NodeId,
    /// Term of this member.
    pub term: Term,
    /// Last entry of this member's log.
    pub last_log_id: LogId,
    /// Leader, as far as this member knew.
    pub leader: Option<NodeId>,
    /// The request and the reason for rejecting it.
    pub what: RejectedRequest,
}

/// A rejected request, with the reason for the rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum RejectedRequest {
    /// A request for a vote or a pre-vote.
    Vote {
        /// `true` for a pre-vote.
        pre: bool,
        /// The request.
        request: RequestVote,
        /// Reason for the rejection.
        why: VoteRejection,
    },
    /// An `AppendEntries`.
    Append {
        /// Term of the sender.
        term: Term,
        /// Index and term of the entry before the sent entries.
        prev_log_id: LogId,
        /// Reason for the rejection. It is never [`AppendResult::Match`].
        result: AppendResult,
    },
    /// A request for the index that a read must wait for.
    Read {
        /// Reason for the rejection.
        why: ReadRejected,
    },
}

impl<T> Default for Rejections<T> {
    fn default() -> Self {
        Self { kept: VecDeque::new() }
    }
}

impl<T: SameKind> Rejections<T> {
    /// Records a rejection. If the list is full, the kind that occurred least recently is
    /// dropped.
    pub fn note(&mut self, now: Time, what: T) {
        let known = self.kept.iter().position(|kept| kept.what.is_same_kind(&what));
        let (count, first) = match known.and_then(|at| self.kept.remove(at)) {
            Some(known) => (known.count + 1, known.first),
            None => (1, now),
        };
        if self.kept.len() >= REJECTIONS_MAX {
            self.kept.pop_front();
        }
        self.kept.push_back(RepeatedRejection { what, count, first, last: now });
    }

    /// Returns the recorded rejections, with the most recent one last.
    pub fn iter(&self) -> impl Iterator<Item = &RepeatedRejection<T>> {
        self.kept.iter()
    }
}

impl SameKind for Rejected {
    fn is_same_kind(&self, other: &Self) -> bool {
        self.from == other.from && self.what.is_same_kind(&other.what)
    }
}

impl SameKind for RejectedRequest {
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
    /// Returns the requests from peers that this member has recently rejected.
    #[must_use]
    pub const fn rejections(&self) -> &Rejections<Rejected> {
        &self.rejections
    }

    pub(crate) fn record_rejection(&mut self, from: NodeId, what: RejectedRequest) {
        let (term, last_log_id, leader) = (self.term(), self.log.last_log_id(), self.leader());
        self.rejections.note(self.now, Rejected { from, term, last_log_id, leader, what });
    }

    pub(crate) fn record_vote_rejection(
        &mut self,
        from: NodeId,
        pre: bool,
        request: RequestVote,
        why: VoteRejection,
    ) {
        self.record_rejection(from, RejectedRequest::Vote { pre, request, why });
    }
}
