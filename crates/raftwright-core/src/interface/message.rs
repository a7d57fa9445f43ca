//! Messages between members. A heartbeat is an `AppendEntries` without entries.

use alloc::vec::Vec;

use crate::interface::types::{EntryMeta, Index, LogId, NodeId, Term};

/// A Raft message between two members. The sender is passed separately.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// Asks whether the receiver would vote for the sender in `term`. Changes no state at either
    /// end (thesis 9.6).
    PreVote(RequestVote),
    /// Answer to [`Message::PreVote`]. If granted, `term` is the requested term. If refused, it is
    /// the voter's own term, so that the sender learns a higher one.
    PreVoteResponse(VoteResponse),
    /// Request for a vote (paper, figure 2).
    RequestVote(RequestVote),
    /// Answer to [`Message::RequestVote`] (paper, figure 2).
    RequestVoteResponse(VoteResponse),
    /// Replication and heartbeat (paper, figure 2).
    AppendEntries(AppendEntries),
    /// Answer to [`Message::AppendEntries`] (paper, figure 2).
    AppendEntriesResponse(AppendEntriesResponse),
    /// Tells the receiver to campaign now: the last step of a leadership transfer (thesis 3.10).
    TimeoutNow {
        /// Term of the leader.
        term: Term,
    },
    /// A follower asks its leader for the index that a linearizable read must wait for (thesis
    /// 6.4).
    ReadIndex(ReadIndex),
    /// Answer to [`Message::ReadIndex`].
    ReadIndexResponse(ReadIndexResponse),
}

/// Request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestVote {
    /// Term of the candidate; in a pre-vote, the term in which it would campaign.
    pub term: Term,
    /// Last entry of the candidate. In a request for a vote, it is durable before this is sent.
    pub last_log_id: LogId,
    /// `true` if the leader asked the sender to campaign. Voters then do not
    /// refuse because that leader is alive.
    pub transfer: bool,
}

/// Answer to a request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct VoteResponse {
    /// Term, as described at [`Message::PreVoteResponse`]; in answer to a vote, the voter's own
    /// term.
    pub term: Term,
    /// Reason for a refusal; `None` grants the vote.
    pub refusal: Option<VoteRefusal>,
}

/// Reason for refusing a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum VoteRefusal {
    /// The voter's term is higher; the response contains it.
    StaleTerm,
    /// The voter has voted for another candidate in this term.
    AlreadyVoted {
        /// Candidate that has the vote.
        candidate: NodeId,
    },
    /// The candidate's log is less up to date than the voter's.
    LogBehind {
        /// Last entry of the voter.
        last_log_id: LogId,
    },
    /// The voter received a message from a leader within the election timeout (thesis 4.2.3).
    LeaderAlive {
        /// Id of that leader.
        leader: NodeId,
    },
}

/// A leader's message with log entries for a follower, and the commit index. Without entries, it is
/// a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AppendEntries {
    /// Term of the leader.
    pub term: Term,
    /// Log id of the entry just before `entries`.
    pub prev_log_id: LogId,
    /// Entries that follow it, in order. Their payloads are sent beside the message.
    pub entries: Vec<EntryMeta>,
    /// Commit index of the leader. The receiver commits only entries that this message verified.
    pub commit_index: Index,
    /// Number of the leader's newest round of reads; zero before the first.
    pub round: u64,
}

/// Answer to [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AppendEntriesResponse {
    /// Term of the follower.
    pub term: Term,
    /// Result of comparing the logs.
    pub result: AppendResult,
    /// Index of the last entry in the follower's log, durable or not.
    pub last_index: Index,
    /// Commit index of the follower.
    pub commit_index: Index,
    /// Newest round of reads that the leader of `term` sent on this connection. Repeating it
    /// confirms that the leader still led when it sent that round.
    pub round: u64,
}

/// Result of an `AppendEntries` at the follower: the logs match, or the message is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum AppendResult {
    /// The follower's log is durable and equal to the leader's up to this index.
    Match(Index),
    /// The entry at `prev_log_id` is missing or has another term.
    Conflict {
        /// Refused `prev_log_id.index`.
        prev_index: Index,
        /// Last entry of the follower at or below `prev_index` whose term is at most
        /// `prev_log_id.term`. No entry between the two can match.
        hint: LogId,
    },
    /// The sender's term is old; the response contains the current one.
    StaleTerm,
}

/// A follower's request to the leader for the commit index that linearizable reads must wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadIndex {
    /// Term of the leader that is asked.
    pub term: Term,
    /// Number chosen by the sender, repeated in the answer.
    pub request: u64,
}

/// Answer to a follower's [`ReadIndex`]: the commit index that linearizable reads must wait for, or
/// a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadIndexResponse {
    /// Term of the answering member.
    pub term: Term,
    /// Number from the request.
    pub request: u64,
    /// Index that must be applied before the read: the leader's commit index, taken and confirmed
    /// after the request arrived.
    pub result: Result<Index, ReadRefused>,
}

/// Reason for refusing a linearizable read. A read changes nothing, so it may always be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum ReadRefused {
    /// The member does not lead, or no longer leads, or its connection to the leader is down.
    NotLeader {
        /// Current leader, as far as this member knows.
        leader: Option<NodeId>,
    },
    /// Leadership is being transferred: ask again shortly.
    HandingOver {
        /// Target of the transfer.
        to: NodeId,
    },
}

impl Message {
    /// Returns the term that this Raft message carries.
    #[must_use]
    pub const fn term(&self) -> Term {
        match self {
            Self::PreVote(m) | Self::RequestVote(m) => m.term,
            Self::PreVoteResponse(m) | Self::RequestVoteResponse(m) => m.term,
            Self::AppendEntries(m) => m.term,
            Self::AppendEntriesResponse(m) => m.term,
            Self::TimeoutNow { term } => *term,
            Self::ReadIndex(m) => m.term,
            Self::ReadIndexResponse(m) => m.term,
        }
    }

    /// Returns `true` if this Raft message answers a request. An answer is sent on the connection
    /// that delivered the request, and is lost with it.
    #[must_use]
    pub const fn is_response(&self) -> bool {
        matches!(
            self,
            Self::PreVoteResponse(_)
                | Self::RequestVoteResponse(_)
                | Self::AppendEntriesResponse(_)
                | Self::ReadIndexResponse(_)
        )
    }
}
