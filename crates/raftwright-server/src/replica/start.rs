//! Starting state of a replica, derived from the contents of the data directory.

use std::io;
use std::sync::Arc;

use raftwright_core::{Index, Member, Membership, NodeId, Recovered, Snapshot, Term};
use raftwright_log::{DataDir, Kind, MemberIdentity, RecoveredLog, Shown, ShownMark};
use raftwright_protocol::payload::Payload;
use raftwright_protocol::verification::Verdict;
use raftwright_protocol::wire::{WireError, decode_membership};

use crate::notice::Notice;

/// Reason why a member cannot start from its recovered log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// A configuration cannot be decoded, because a newer version wrote it.
    #[error("the configuration at index {at} cannot be read: {error}")]
    Membership {
        /// Index of its entry.
        at: Index,
        /// Error of the decoder.
        error: WireError,
    },
    /// The log contains an entry of a later term than the recorded one. A correct member records a
    /// term before it stores entries of it.
    #[error(
        "the log has entries of term {newest} and knows no term above {known}: the vote of that \
         term is lost"
    )]
    LostTerm {
        /// Term of the last entry.
        newest: Term,
        /// Recorded term of this member.
        known: Term,
    },
}

/// Returns the state from which the Raft core starts after the log is recovered. The configuration
/// at index 0 is that of the initial members, unless the state machine was restored from a
/// snapshot, which contains a later one.
///
/// # Errors
/// Returns an error if a configuration cannot be decoded, or if the recorded term is lost.
pub fn recovered(
    me: &MemberIdentity,
    log: &RecoveredLog,
    base: Option<&Snapshot>,
) -> Result<Recovered, Unusable> {
    let begin = match base {
        Some(snapshot) => (snapshot.membership_index, Arc::clone(&snapshot.membership)),
        None => (Index(0), Arc::new(initial_membership(me))),
    };
    let snapshot_index = base.map_or(Index(0), |snapshot| snapshot.at.index);
    let mut memberships = vec![begin];
    for (at, payload) in log.memberships.iter().filter(|(at, _)| *at > snapshot_index) {
        let membership =
            decode_membership(payload).map_err(|error| Unusable::Membership { at: *at, error })?;
        memberships.push((*at, Arc::new(membership)));
    }
    let newest = log.term_starts.last().map_or(Term(0), |(_, term)| *term);
    let known = log.hard_state.term;
    if newest > known {
        return Err(Unusable::LostTerm { newest, known });
    }
    Ok(Recovered {
        hard_state: log.hard_state,
        log_start: log.start,
        snapshot_index,
        last_index: log.last_index,
        term_starts: log.term_starts.clone(),
        commit_index: log.commit_hint.min(log.last_index),
        memberships,
        lost_through: log.lost_through,
    })
}

/// Returns the index of a comparison in which a majority had another state than this member. Only results after
/// `applied` count, because a state beyond the result comes from a resync. A result counts even if it is not known to
/// be committed, because the compared states were.
pub(crate) fn outvoted_at(id: NodeId, log: &RecoveredLog, applied: Index) -> Option<Index> {
    log.verifications.iter().filter(|(at, _)| *at > applied).find_map(|(_, payload)| {
        let Ok(Payload::Verification(result)) = Payload::decode(Kind::VERIFICATION, payload) else {
            return None;
        };
        let own = result.members.iter().find(|member| member.id == id)?;
        (own.verdict == Verdict::Outvoted).then_some(result.index)
    })
}

/// Reads the index up to which the state machine's output lines were shown. If it is lost, all
/// recovered entries count as shown. Then no line is repeated, but one may be missing; the returned
/// notice says so.
///
/// # Errors
/// Returns an error if the mark cannot be read or written.
pub fn read_shown_mark(
    dir: &DataDir,
    last_index: Index,
) -> io::Result<(ShownMark, Option<Notice>)> {
    let (mut mark, shown) = dir.open_shown_mark()?;
    let Shown::Lost(why) = shown else { return Ok((mark, None)) };
    mark.advance(last_index)?;
    let warning = format!(
        "it is not known which lines were shown ({why}): those up to index {last_index} are not \
         shown again"
    );
    Ok((mark, Some(Notice::Warning(warning))))
}

/// Returns the configuration of a new cluster at index 0, in which all initial members are voters.
#[must_use]
pub fn initial_membership(me: &MemberIdentity) -> Membership {
    let members = me.initial_members.iter();
    let members =
        members.map(|it| Member { address: it.address.clone(), incarnation: it.incarnation });
    Membership::bootstrap((1..).map(NodeId).zip(members).collect())
}
