//! Checks that the promises of a message are on its sender's disk when it leaves: rules R1 to R4. A
//! term is durable before any message in it, a vote before it is asked for or given, and entries
//! before they are acknowledged (paper, figure 2: "updated on stable storage before responding to
//! RPCs").

use raftwright_core::{AppendResult, Message, NodeId, Raft, Term};

use super::disks::position_of;
use super::{CheckResult, Checkers};

/// Checks that everything that a message promises is on its sender's disk: term, vote and
/// acknowledged entries.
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
                return Err(format!("{me} asks for votes in term {term} and its disk has {held}"));
            }
            let last = request.last_log_id;
            if last.index.0 > 0 && !disks.is_durable(host, last) {
                return Err(format!("{me} offers a log up to {last} that its disk does not have"));
            }
        }
        Message::RequestVoteResponse(response) if response.refusal.is_none() => {
            if !durable(term, Some(to)) {
                return Err(format!("{me} votes for {to} in term {term}, its disk has {held}"));
            }
        }
        Message::AppendEntriesResponse(response) => {
            if let AppendResult::Match(index) = response.result
                && index.0 > 0
            {
                let at = position_of(index);
                let on_disk = model.durable.get(at);
                let Some(on_disk) = on_disk.filter(|digest| model.handed.get(at) == Some(*digest))
                else {
                    return Err(format!("{me} acknowledges {index}, which its disk does not have"));
                };
                // The leader must have the same entry: rule R3, and rejections never count (CCF's "commit on NACK").
                let differs = |log: &Vec<_>| log.get(at) != Some(on_disk);
                if on_disk.term != term && elected_logs.get(&term).is_some_and(differs) {
                    return Err(format!("{me} acknowledges {index}, which is not {to}'s entry"));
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
        return Err(format!("{me} speaks in term {term} and its disk has {held}"));
    }
    Ok(())
}

/// Checks that a new member gets no entries before the entry that adds it is committed, because
/// until then another server may get its id.
pub(super) fn check_new_member_committed(
    to: NodeId,
    message: &Message,
    raft: &Raft,
) -> CheckResult {
    let added_at = raft.membership().added_at(to);
    let is_append = matches!(message, Message::AppendEntries(_));
    if is_append && raft.membership().members.contains_key(&to) && added_at > raft.commit_index() {
        return Err(format!(
            "{to} gets entries, and entry {added_at}, which adds it, is not committed"
        ));
    }
    Ok(())
}
