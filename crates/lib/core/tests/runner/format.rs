//! Formats members, logs and messages for the output of a golden script. The format is the core's
//! own, except that some values are abbreviated.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use raftwright_core::{
    AppendEntries, ChangeRejected, EntryKind, EntryMeta, LogId, Membership, Message, NodeId, Output,
};

use super::node::{Entry, Node};

pub(crate) fn list(ids: &BTreeSet<NodeId>) -> String {
    if ids.is_empty() {
        return "none".to_owned();
    }
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

pub(crate) fn optional(id: Option<NodeId>) -> String {
    id.map_or_else(|| "none".to_owned(), |id| id.to_string())
}

pub(crate) fn learners(membership: &Membership) -> BTreeSet<NodeId> {
    let votes = |id: &NodeId| {
        membership.voters.contains(id)
            || membership.old_voters.as_ref().is_some_and(|old| old.contains(id))
    };
    membership.members.keys().filter(|id| !votes(id)).copied().collect()
}

/// Formats a log as the terms of its entries. `n` marks a no-op and `m` a configuration.
pub(crate) fn log(entries: &[Entry]) -> String {
    let mut tokens: Vec<(String, usize)> = Vec::new();
    for entry in entries {
        let kind = match entry.meta.kind {
            EntryKind::Noop => "n",
            EntryKind::Command => "",
            EntryKind::Membership(_) => "m",
        };
        let token = format!("{}{kind}", entry.meta.term);
        match tokens.last_mut() {
            Some((last, count)) if *last == token => *count += 1,
            _ => tokens.push((token, 1)),
        }
    }
    let words = tokens.into_iter().map(|(token, count)| {
        if count > 12 { format!("{token}x{count}") } else { vec![token; count].join(" ") }
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Formats the status of a member as one line. For a leader, adds one line per peer.
pub(crate) fn status(node: &Node) -> String {
    let Some(raft) = &node.raft else { return format!("{} down", node.id()) };
    let status = raft.status();
    let leader = status.leader.map_or("none".into(), |id| id.to_string());
    let mut text = format!("{} {} term={} leader={leader}", status.id, status.role, status.term);
    let _written = write!(text, " last={} durable={}", status.last_log_id, status.durable_index);
    let _written = write!(text, " commit={}", status.commit_index);
    text.extend(status.handing_over.map(|to| format!(" handing over to {to}")));
    let _written = write!(text, " applied={}", node.applied);
    for peer in status.peers {
        let _written =
            write!(text, "\n   {} match={} next={}", peer.id, peer.match_index, peer.next_index);
        if !peer.connected {
            text.push_str(" not connected");
        }
    }
    text
}

fn span(first: LogId, last: LogId) -> String {
    if first == last { format!("{first}") } else { format!("{}..{last}", first.index) }
}

/// Formats the entries that follow `prev`, such as `3@1 4..7@2`.
fn entries(prev: LogId, entries: &[EntryMeta]) -> String {
    let mut spans: Vec<(LogId, LogId)> = Vec::new();
    for (entry, index) in entries.iter().zip(prev.index.0 + 1..) {
        let at = LogId::new(index, entry.term.0);
        match spans.last_mut() {
            Some((_, last)) if last.term == at.term => *last = at,
            _ => spans.push((at, at)),
        }
    }
    spans.into_iter().map(|(first, last)| span(first, last)).collect::<Vec<_>>().join(" ")
}

fn append(append: &AppendEntries) -> String {
    let (term, prev, commit) = (append.term, append.prev_log_id, append.commit_index);
    let entries = entries(prev, &append.entries);
    let round = if append.round > 0 { format!(" round={}", append.round) } else { String::new() };
    format!("AppendEntries term={term} prev={prev} [{entries}] commit={commit}{round}")
}

/// Formats a message, with its entries as ranges.
pub(crate) fn message(message: &Message) -> String {
    if let Message::AppendEntries(entries) = message {
        append(entries)
    } else {
        message.to_string()
    }
}

/// Formats an output. Request IDs are printed as small numbers, although real ones are long and
/// random.
pub(crate) fn output(output: &Output) -> String {
    match output {
        Output::Send { to, message: sent } => format!("→ {to}  {}", message(sent)),
        Output::ChangeEnded { request, result: Ok(how) } => {
            format!("change {} ended: {how}", request.0)
        }
        Output::ChangeEnded {
            request,
            result: Err(ChangeRejected::ChangeInProgress { request: r }),
        } => {
            format!("change {} refused: change {} in progress", request.0, r.0)
        }
        Output::ChangeEnded { request, result: Err(why) } => {
            format!("change {} refused: {why}", request.0)
        }
        Output::ChangeUnknown { request, leader } => {
            format!("change {} unknown, leader={}", request.0, optional(*leader))
        }
        other => other.to_string(),
    }
}
