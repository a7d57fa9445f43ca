//! Sanity checks for messages and snapshots from peers.
//!
//! The core does not trust its peers: nothing that a peer sends may make this member panic. The
//! checks here reject contents that no correct member would send, before any Raft rule sees them.

use crate::interface::message::{AppendEntries, AppendResult, Message};
use crate::interface::types::{Index, LogId, NUMBER_MAX, Snapshot, Term};

/// How far a peer's term may be ahead of this member's term.
///
/// Each election increments the term by one, so a larger jump is a bug or an attack. Terms never
/// decrease, so adopting a huge term could leave the cluster without terms for future elections.
const TERM_JUMP_MAX: u64 = 1 << 32;

/// The highest term that a new member accepts while its own term is still zero. Such a member has
/// no term to compare with, and this limit leaves half of all terms unused.
const FIRST_TERM_MAX: u64 = NUMBER_MAX / 2;

/// Returns an error if a peer's `term` is implausibly far ahead of this member's term `own`.
pub(crate) fn check_term(own: Term, term: Term) -> Result<(), &'static str> {
    let max = if own == Term(0) { FIRST_TERM_MAX } else { own.0.saturating_add(TERM_JUMP_MAX) };
    if term.0 > max { Err("sent a term that is too far ahead") } else { Ok(()) }
}

impl Message {
    /// Returns an error if a Raft message has contents that no correct peer sends. `own` is the
    /// term of the receiver.
    pub(crate) fn validate(&self, own: Term) -> Result<(), &'static str> {
        if !self.is_valid() {
            return Err("sent a message that contradicts itself");
        }
        check_term(own, self.term())
    }

    fn is_valid(&self) -> bool {
        if self.term() == Term(0) || self.term().0 > NUMBER_MAX {
            // Only a member that rejects a pre-vote before the first election sends term 0.
            return matches!(self, Self::PreVoteResponse(_)) && self.term() == Term(0);
        }
        match self {
            Self::PreVote(request) | Self::RequestVote(request) => {
                is_valid_log_id(request.last_log_id) && request.last_log_id.term <= request.term
            }
            Self::AppendEntries(append) => append.is_valid(),
            Self::AppendEntriesResponse(response) => match response.result {
                AppendResult::Match(index) => index.0 <= NUMBER_MAX,
                AppendResult::Conflict { prev_index, hint } => {
                    is_valid_log_id(hint) && hint.index <= prev_index && prev_index.0 <= NUMBER_MAX
                }
                AppendResult::StaleTerm => true,
            },
            Self::ReadIndexResponse(response) => match response.result {
                Ok(index) => index.0 <= NUMBER_MAX,
                // A rejection has no numbers to validate.
                Err(_) => true,
            },
            Self::PreVoteResponse(_)
            | Self::RequestVoteResponse(_)
            | Self::TimeoutNow { .. }
            | Self::ReadIndex(_) => true,
        }
    }
}

impl AppendEntries {
    /// Returns `true` if `prev_log_id` is valid and the terms of the entries are positive, never
    /// decrease and never exceed the leader's term.
    fn is_valid(&self) -> bool {
        let mut term = self.prev_log_id.term;
        for entry in &self.entries {
            if entry.term < term || entry.term == Term(0) {
                return false;
            }
            term = entry.term;
        }
        is_valid_log_id(self.prev_log_id) && term <= self.term
    }

    /// Returns the index of the last entry that this `AppendEntries` covers.
    pub(crate) const fn last_index(&self) -> Index {
        Index(self.prev_log_id.index.0 + self.entries.len() as u64)
    }
}

/// Returns `true` if the snapshot is plausible for a leader of `term`. It must cover at least one
/// entry, its last entry must not be from a later term, and its configuration must have voters and
/// come from a covered entry.
pub(crate) fn is_valid_snapshot(term: Term, snapshot: &Snapshot) -> bool {
    let at = snapshot.at;
    let has_valid_end =
        is_valid_log_id(at) && at.index > Index(0) && at.term <= term && term.0 <= NUMBER_MAX;
    has_valid_end && snapshot.membership_index <= at.index && !snapshot.membership.voters.is_empty()
}

/// Returns `true` if the index is within the limit, and the index and term are either both zero
/// (the position before the first entry) or both positive.
const fn is_valid_log_id(id: LogId) -> bool {
    (id.index.0 == 0) == (id.term.0 == 0) && id.index.0 <= NUMBER_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_too_far_ahead_are_rejected() {
        let accepts = |own: u64, term: u64| check_term(Term(own), Term(term)).is_ok();
        assert!(accepts(7, 7 + TERM_JUMP_MAX) && !accepts(7, 8 + TERM_JUMP_MAX));
        assert!(accepts(0, FIRST_TERM_MAX) && !accepts(0, FIRST_TERM_MAX + 1));
        assert!(accepts(NUMBER_MAX, 1), "stale terms are left to `observe_term`");
    }
}
