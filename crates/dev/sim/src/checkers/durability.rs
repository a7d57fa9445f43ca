//! Checks that a member makes its state durable before it sends a message that depends on that
//! state (paper, figure 2: "updated on stable storage before responding to RPCs").
//!
//! - A term must be durable before any message of that term is sent. Pre-votes are exempt.
//! - A vote must be durable before it is granted. A candidate's own vote must be durable before it
//!   requests votes.
//! - Entries must be durable before they are acknowledged.
//!
//! These are the rules R1 to R4 in `docs/learn/paper-to-code.md`.

use raftwright_core::{AppendResult, Message, NodeId, Raft, Term};

use super::disks::position_of;
use super::{CheckResult, Checkers};

/// Checks that the term, the vote and the entries that a message depends on are on its sender's
/// disk.
pub(super) fn check_durable_before_sent(
    Checkers { disks, elected_logs, .. }: &Checkers,
    host: usize,
    to: NodeId,
    message: &Message,
) -> CheckResult {
    let Some(model) = disks.model_of(host) else { return Ok(()) };
    let held = model.hard_state;
    let durable = |term: Term, vote: Option<NodeId>| {
        held.term > term || held.term == term && (vote.is_none() || vote == held.voted_for)
    };
    let (me, term) = (disks.id_of(host), message.term());
    match message {
        Message::PreVote(_) | Message::PreVoteResponse(_) => return Ok(()),
        Message::RequestVote(request) => {
            if !durable(term, model.id) {
                return Err(format!(
                    "{me} requested votes in term {term}, but its disk has {held}"
                ));
            }
            let last = request.last_log_id;
            if last.index.0 > 0 && !disks.is_durable(host, last) {
                return Err(format!(
                    "{me} requested votes before its last entry {last} was durable"
                ));
            }
        }
        Message::RequestVoteResponse(response) if response.rejection.is_none() => {
            if !durable(term, Some(to)) {
                return Err(format!("{me} voted for {to} in term {term}, but its disk has {held}"));
            }
        }
        Message::AppendEntriesResponse(response) => {
            if let AppendResult::Match(index) = response.result
                && index.0 > 0
            {
                let at = position_of(index);
                let on_disk = model.durable.get(at);
                let Some(on_disk) =
                    on_disk.filter(|digest| model.submitted.get(at) == Some(*digest))
                else {
                    return Err(format!("{me} acknowledged entry {index} before it was durable"));
                };
                // The leader must have the same entry (rule R3). This also catches a rejection that
                // is treated as an acknowledgement, like the "commit on NACK" bug in CCF.
                let differs = |log: &Vec<_>| log.get(at) != Some(on_disk);
                if on_disk.term != term && elected_logs.get(&term).is_some_and(differs) {
                    return Err(format!(
                        "{me} acknowledged entry {index}, which differs from leader {to}'s entry"
                    ));
                }
            }
        }
        Message::RequestVoteResponse(_)
        | Message::AppendEntries(_)
        | Message::TimeoutNow { .. }
        | Message::ReadIndex(_)
        | Message::ReadIndexResponse(_) => {}
    }
    if !durable(term, None) {
        return Err(format!("{me} sent a message in term {term}, but its disk has {held}"));
    }
    Ok(())
}

/// Checks that the leader sends no entries to a new member until the entry that adds the member is
/// committed. Until then, the member's ID could still be assigned to a different server.
pub(super) fn check_new_member_committed(
    to: NodeId,
    message: &Message,
    raft: &Raft,
) -> CheckResult {
    let added_at = raft.membership().added_at(to);
    let is_append = matches!(message, Message::AppendEntries(_));
    if is_append && raft.membership().members.contains_key(&to) && added_at > raft.commit_index() {
        return Err(format!(
            "entries were sent to {to} before entry {added_at}, which adds it, was committed"
        ));
    }
    Ok(())
}
