//! Checks that a message must pass, independent of its sender. Messages are never trusted: nothing
//! that a peer sends may make this member panic.

use crate::interface::message::{AppendEntries, AppendResult, Message};
use crate::interface::types::{Index, LogId, NUMBER_MAX, Snapshot, Term};

/// Largest accepted distance of a peer's term above the own one. Elections count up by one: a
/// larger jump is an error or an attack, and used terms never become free again.
const TERM_JUMP_MAX: u64 = 1 << 32;

/// Highest first term that a new member accepts from its cluster, because it has no term to compare
/// with. Half of all terms are then still free.
const FIRST_TERM_MAX: u64 = NUMBER_MAX / 2;

/// Returns an error if a peer's `term` is implausibly far ahead of the own term.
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
            Self::ReadIndexResponse(response) => {
                response.result.is_ok_and(|index| index.0 <= NUMBER_MAX) || response.result.is_err()
            }
            Self::PreVoteResponse(_)
            | Self::RequestVoteResponse(_)
            | Self::TimeoutNow { .. }
            | Self::ReadIndex(_) => true,
        }
    }
}

impl AppendEntries {
    /// Returns `true` if the terms of the entries in an `AppendEntries` never fall and never exceed
    /// the leader's.
    fn is_valid(&self) -> bool {
        let mut term = self.prev_log_id.term;
        let rising = self.entries.iter().all(|entry| {
            let follows = entry.term >= term && entry.term > Term(0);
            term = entry.term;
            follows
        });
        is_valid_log_id(self.prev_log_id) && rising && term <= self.term
    }

    /// Returns the index of the last entry that this `AppendEntries` covers.
    pub(crate) const fn last_index(&self) -> Index {
        Index(self.prev_log_id.index.0 + self.entries.len() as u64)
    }
}

/// Returns `true` if the snapshot covers at least one entry, and has a configuration with voters
/// that is not newer than its last entry.
pub(crate) fn is_valid_snapshot(term: Term, snapshot: &Snapshot) -> bool {
    let at = snapshot.at;
    let placed =
        is_valid_log_id(at) && at.index > Index(0) && at.term <= term && term.0 <= NUMBER_MAX;
    placed && snapshot.membership_index <= at.index && !snapshot.membership.voters.is_empty()
}

/// Returns `true` if index and term of a log id are both zero ("before the log") or both positive,
/// and the index is within the limit.
const fn is_valid_log_id(id: LogId) -> bool {
    (id.index.0 == 0) == (id.term.0 == 0) && id.index.0 <= NUMBER_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_may_be_ahead_by_so_much() {
        let is_taken = |own: u64, term: u64| check_term(Term(own), Term(term)).is_ok();
        assert!(is_taken(7, 7 + TERM_JUMP_MAX) && !is_taken(7, 8 + TERM_JUMP_MAX));
        assert!(is_taken(0, FIRST_TERM_MAX) && !is_taken(0, FIRST_TERM_MAX + 1));
        assert!(is_taken(NUMBER_MAX, 1), "older terms are judged elsewhere");
    }
}
