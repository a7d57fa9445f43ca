//! Wording for the evidence in `raft why`: rejected requests, ages and sizes.

use raftwright_protocol::NodeId;
use raftwright_protocol::diagnosis::{
    AppendResult, Asked, PastRejection, ReadRejected, RejectedItem, RejectedRequest, RequestVote,
    StateAtRejection, VoteRejection,
};

use crate::output::text::format_size_or_dash;

/// Describes a request that a server rejected, as in `refused to vote for :9991 in term 7: it is
/// already in term 8`. `named` returns the name to print for a member ID.
pub(super) fn describe_rejection(past: &PastRejection, named: &dyn Fn(NodeId) -> String) -> String {
    let knew = &past.knew;
    match &past.what {
        RejectedItem::Peer { from, request } => match request {
            RejectedRequest::Vote { pre, request, why } => {
                describe_rejected_vote(*from, *pre, request, *why, knew, named)
            }
            RejectedRequest::Append { term, prev_log_id, result } => {
                let why = match result {
                    AppendResult::StaleTerm => format!("it was already in term {}", knew.term),
                    AppendResult::Conflict { hint, .. } => {
                        format!("its log lacks that entry; the logs may match up to {hint}")
                    }
                    AppendResult::Match(_) => "nothing".into(),
                };
                let from = named(*from);
                format!(
                    "rejected entries after {prev_log_id} from {from}, the leader of term {term}: \
                     {why}"
                )
            }
            RejectedRequest::Read { why } => {
                let why = match why {
                    ReadRejected::NotLeader { leader: None } => "it was not the leader".into(),
                    ReadRejected::NotLeader { leader: Some(id) } => {
                        format!("the leader was {}", named(*id))
                    }
                    ReadRejected::HandingOver { to } => {
                        format!("it was transferring leadership to {}", named(*to))
                    }
                };
                format!("did not confirm reads for {}: {why}", named(*from))
            }
        },
        RejectedItem::Entries { from, bytes: wanted, free } => format!(
            "has no disk space for {} of entries from {}: {} free",
            format_size(*wanted),
            named(*from),
            format_size(*free)
        ),
        RejectedItem::Hello { from, why } => {
            format!("rejected a connection from {}: {why}", named(*from))
        }
        RejectedItem::Client { asked, rejection } => {
            format!("rejected {}: {}", describe_request(*asked), rejection.reason)
        }
        other => format!("rejected {other:?}"),
    }
}

fn describe_rejected_vote(
    from: NodeId,
    pre: bool,
    request: &RequestVote,
    why: VoteRejection,
    knew: &StateAtRejection,
    named: &dyn Fn(NodeId) -> String,
) -> String {
    let who = named(from);
    let why = match why {
        VoteRejection::StaleTerm => format!("it is already in term {}", knew.term),
        VoteRejection::AlreadyVoted { candidate } => {
            format!("it already voted for {}", named(candidate))
        }
        VoteRejection::LogBehind { last_log_id: own } => {
            let last = request.last_log_id;
            format!("its log ends at {own}, while the log of {who} ends at {last}")
        }
        VoteRejection::LeaderAlive { leader } => {
            format!("it is in contact with {}, the leader of term {}", named(leader), knew.term)
        }
    };
    let what = if pre { "refused to pre-vote for" } else { "refused to vote for" };
    format!("{what} {who} in term {}: {why}", request.term)
}

const fn describe_request(asked: Asked) -> &'static str {
    match asked {
        Asked::Write => "a write",
        Asked::Read => "a read",
        Asked::Change => "a membership change",
        _ => "a request",
    }
}

/// Formats an age in milliseconds, as in `just now` or `3 min ago`.
pub(super) fn format_age(ms: u64) -> String {
    match ms / 1_000 {
        0 => "just now".into(),
        seconds @ 1..120 => format!("{seconds} s ago"),
        seconds @ 120..7_200 => format!("{} min ago", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h ago", seconds / 3_600),
        seconds => format!("{} d ago", seconds / 86_400),
    }
}

/// Formats a number of bytes as `raft status` does, except that zero becomes `0 B`.
pub(super) fn format_size(count: u64) -> String {
    if count == 0 { "0 B".into() } else { format_size_or_dash(count) }
}
