//! Lists the fields of real messages under the names that figures 2 and 13 of the paper use.
//!
//! For example, an `AppendEntries` whose `prev_log_id` is index 3 in term 1 has the fields
//! `prevLogIndex` 3 and `prevLogTerm` 1. Fields that this implementation adds are listed after the
//! paper's. The page of `raft learn` has an explanation for each name.

use std::collections::BTreeMap;

use raftwright_core::{
    AppendEntries, AppendEntriesResponse, AppendResult, Index, Message, RequestVote, Term,
    VoteRejection, VoteResponse,
};
use raftwright_protocol::wire::{Frame, SnapshotAnswer};

use super::flights::Fields;
use super::sentences::Names;
use super::{LogEntry, MessageKind};

/// Builds [`Fields`] from values of any type that implements `Display`.
macro_rules! fields {
    ($($name:literal: $value:expr),* $(,)?) => {
        vec![$(($name, $value.to_string())),*]
    };
}

/// Returns the name and the fields of a Raft message.
///
/// `sender` supplies `candidateId` and `leaderId`, which are not part of the encoded message
/// because the connection identifies the sender. `entries` has the contents of all log entries.
pub(super) fn of_message(
    message: &Message,
    sender: &str,
    names: &Names,
    entries: &BTreeMap<(Index, Term), LogEntry>,
) -> (&'static str, Fields) {
    match message {
        Message::PreVote(request) => ("PreVote", vote_request(request, sender)),
        Message::RequestVote(request) => ("RequestVote", vote_request(request, sender)),
        Message::PreVoteResponse(response) => ("PreVote response", vote_response(response, names)),
        Message::RequestVoteResponse(response) => {
            ("RequestVote response", vote_response(response, names))
        }
        Message::AppendEntries(append) => {
            ("AppendEntries", append_request(append, sender, entries))
        }
        Message::AppendEntriesResponse(response) => {
            ("AppendEntries response", append_response(response))
        }
        Message::TimeoutNow { term } => ("TimeoutNow", fields!["term": term]),
        Message::ReadIndex(read) => {
            ("ReadIndex", fields!["term": read.term, "request": read.request])
        }
        Message::ReadIndexResponse(response) => {
            let mut fields = fields!["term": response.term, "request": response.request];
            fields.extend(match response.result {
                Ok(index) => fields!["readIndex": index],
                Err(_) => fields!["reason": "cannot serve reads as the leader"],
            });
            ("ReadIndex response", fields)
        }
    }
}

/// Returns the kind, the name and the fields of a frame that belongs to a snapshot transfer.
///
/// The paper repeats the snapshot's metadata in every `InstallSnapshot` chunk. This implementation
/// sends the metadata once, as an offer, and the follower then requests the data.
pub(super) fn of_snapshot_frame(
    frame: &Frame,
    sender: &str,
) -> Option<(MessageKind, &'static str, Fields)> {
    Some(match frame {
        Frame::SnapshotOffer { term, info } => {
            let fields = fields![
                "term": term,
                "leaderId": sender,
                "lastIncludedIndex": info.id.index,
                "lastIncludedTerm": info.id.term,
                "size": format!("{} bytes", info.bytes),
            ];
            (MessageKind::Snapshot, "InstallSnapshot offer", fields)
        }
        Frame::SnapshotWant { offset } => {
            (MessageKind::Ack, "InstallSnapshot progress", fields!["offset": offset])
        }
        Frame::SnapshotChunk { offset, bytes } => {
            let fields = fields!["offset": offset, "data": format!("{} bytes", bytes.len())];
            (MessageKind::Snapshot, "InstallSnapshot chunk", fields)
        }
        Frame::SnapshotAnswer(answer) => {
            let (kind, result) = match answer {
                SnapshotAnswer::Installed => (MessageKind::Ack, "installed"),
                SnapshotAnswer::NotNewer { .. } => (MessageKind::Ack, "not needed"),
                SnapshotAnswer::StaleTerm { .. } => (MessageKind::Rejection, "stale term"),
                SnapshotAnswer::NoRoom(_) => (MessageKind::Rejection, "disk full"),
                SnapshotAnswer::Useless(_) => (MessageKind::Rejection, "unusable"),
            };
            (kind, "InstallSnapshot response", fields!["result": result])
        }
        _ => return None,
    })
}

fn vote_request(request: &RequestVote, sender: &str) -> Fields {
    fields![
        "term": request.term,
        "candidateId": sender,
        "lastLogIndex": request.last_log_id.index,
        "lastLogTerm": request.last_log_id.term,
        "transfer": request.transfer,
    ]
}

fn vote_response(response: &VoteResponse, names: &Names) -> Fields {
    let mut fields = fields!["term": response.term, "voteGranted": response.rejection.is_none()];
    if let Some(rejection) = response.rejection {
        let reason = match rejection {
            VoteRejection::StaleTerm => "stale term".into(),
            VoteRejection::AlreadyVoted { candidate } => {
                format!("voted for {}", names.of(candidate))
            }
            VoteRejection::LogBehind { .. } => "log is not up-to-date".into(),
            VoteRejection::LeaderAlive { leader } => {
                format!("leader {} is alive", names.of(leader))
            }
        };
        fields.push(("reason", reason));
    }
    fields
}

fn append_request(
    append: &AppendEntries,
    sender: &str,
    entries: &BTreeMap<(Index, Term), LogEntry>,
) -> Fields {
    let mut lines = Vec::new();
    for (index, entry) in (append.prev_log_id.index.0 + 1..).zip(&append.entries) {
        let text = entries.get(&(Index(index), entry.term)).map_or("?", |entry| &entry.text);
        lines.push(format!("{index}: {text} (term {})", entry.term));
    }
    fields![
        "term": append.term,
        "leaderId": sender,
        "prevLogIndex": append.prev_log_id.index,
        "prevLogTerm": append.prev_log_id.term,
        "entries": if lines.is_empty() { "none".into() } else { lines.join("\n") },
        "leaderCommit": append.commit_index,
        "round": append.round,
    ]
}

fn append_response(response: &AppendEntriesResponse) -> Fields {
    let mut fields = fields!["term": response.term];
    fields.extend(match response.result {
        AppendResult::Match(index) => fields!["success": true, "matchIndex": index],
        AppendResult::Conflict { prev_index, hint } => fields![
            "success": false,
            "rejectedIndex": prev_index,
            "hintIndex": hint.index,
            "hintTerm": hint.term,
        ],
        AppendResult::StaleTerm => fields!["success": false, "reason": "stale term"],
    });
    fields.extend(fields![
        "lastIndex": response.last_index,
        "commitIndex": response.commit_index,
        "round": response.round,
    ]);
    fields
}
