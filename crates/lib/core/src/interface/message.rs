//! The Raft messages that members exchange (paper, figure 2). As in the paper, a heartbeat is an
//! `AppendEntries` without entries.
//!
//! `AppendEntries` and its response also carry the number of a *read round*, which the leader uses
//! to confirm its leadership for linearizable reads. See `rules/reads.rs`.

use alloc::vec::Vec;

use crate::interface::types::{EntryMeta, Index, LogId, NodeId, Term};

/// A Raft message between two members. It does not contain the sender, which the caller knows from
/// the connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// Asks whether the receiver would vote for the sender in `term`. Neither member changes its
    /// term or vote because of this request (thesis 9.6).
    PreVote(RequestVote),
    /// Response to [`Message::PreVote`].
    ///
    /// If the pre-vote is granted, `term` is the requested term. If it is rejected, `term` is the
    /// voter's own term, so that a sender with an outdated term can catch up.
    PreVoteResponse(VoteResponse),
    /// Request for a vote (paper, figure 2).
    RequestVote(RequestVote),
    /// Response to [`Message::RequestVote`] (paper, figure 2).
    RequestVoteResponse(VoteResponse),
    /// Replication and heartbeat (paper, figure 2).
    AppendEntries(AppendEntries),
    /// Response to [`Message::AppendEntries`] (paper, figure 2).
    AppendEntriesResponse(AppendEntriesResponse),
    /// Tells the receiver to start an election immediately. This is the last step of a leadership
    /// transfer (thesis 3.10).
    TimeoutNow {
        /// Term of the leader.
        term: Term,
    },
    /// A follower asks its leader for the index that a linearizable read must wait for (thesis
    /// 6.4).
    ReadIndex(ReadIndex),
    /// Response to [`Message::ReadIndex`].
    ReadIndexResponse(ReadIndexResponse),
}

/// Request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestVote {
    /// The candidate's term. In a pre-vote, this is the term that the candidate would start.
    pub term: Term,
    /// The last entry of the candidate's log. In a real vote request, this entry is durable.
    pub last_log_id: LogId,
    /// `true` if the election is part of a leadership transfer. Voters then consider the request
    /// even though their leader is alive.
    pub transfer: bool,
}

/// Response to a request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct VoteResponse {
    /// The voter's term. For pre-votes, see [`Message::PreVoteResponse`].
    pub term: Term,
    /// The reason for the rejection, or `None` if the vote is granted.
    pub rejection: Option<VoteRejection>,
}

/// Reason for rejecting a request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum VoteRejection {
    /// The candidate's term is outdated. The response contains the voter's term.
    StaleTerm,
    /// The voter has voted for another candidate in this term.
    AlreadyVoted {
        /// The candidate that received the vote.
        candidate: NodeId,
    },
    /// The candidate's log is less up to date than the voter's.
    LogBehind {
        /// The last entry of the voter's log.
        last_log_id: LogId,
    },
    /// The voter has heard from a leader within the election timeout (thesis 4.2.3).
    LeaderAlive {
        /// ID of that leader.
        leader: NodeId,
    },
}

/// The message with which a leader replicates entries and its commit index to a follower. Without
/// entries, it is a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AppendEntries {
    /// Term of the leader.
    pub term: Term,
    /// Index and term of the entry just before `entries` (`prevLogIndex` and `prevLogTerm` in the
    /// paper).
    pub prev_log_id: LogId,
    /// Metadata of the entries to append, in log order. The caller adds the payloads when it sends
    /// the message.
    pub entries: Vec<EntryMeta>,
    /// The leader's commit index (`leaderCommit` in the paper). The follower commits no further
    /// than the last entry that this message shows to match.
    pub commit_index: Index,
    /// Number of the leader's latest read round, or zero before the first round.
    pub round: u64,
}

/// Response to [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AppendEntriesResponse {
    /// Term of the follower.
    pub term: Term,
    /// Whether the follower's log matches the leader's.
    pub result: AppendResult,
    /// Index of the last entry in the follower's log, durable or not.
    pub last_index: Index,
    /// Commit index of the follower.
    pub commit_index: Index,
    /// The latest read round that the follower received from the leader of `term` on this
    /// connection. By echoing the number, the follower confirms that it still recognized that
    /// leader after the round began.
    pub round: u64,
}

/// Result of an `AppendEntries`: the logs match, or the follower rejects the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum AppendResult {
    /// The follower's log matches the leader's and is durable up to this index.
    Match(Index),
    /// The consistency check failed: the follower has no entry at `prev_log_id.index`, or its entry
    /// has a different term.
    Conflict {
        /// The `prev_log_id.index` of the rejected message.
        prev_index: Index,
        /// The follower's last entry at or below `prev_index` whose term is at most
        /// `prev_log_id.term`. No entry after the hint can match, so the leader skips them all in
        /// one step.
        hint: LogId,
    },
    /// The sender's term is outdated. The response contains the current term.
    StaleTerm,
}

/// A follower's request to the leader for the commit index that linearizable reads must wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadIndex {
    /// The follower's term, in which it believes the receiver to be the leader.
    pub term: Term,
    /// A number chosen by the sender, which the response echoes.
    pub request: u64,
}

/// Response to [`ReadIndex`]: the commit index that linearizable reads must wait for, or a
/// rejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadIndexResponse {
    /// Term of the responding member.
    pub term: Term,
    /// Number from the request.
    pub request: u64,
    /// The index that the follower must apply before it serves the read. This is the leader's
    /// commit index, which was sampled and confirmed by a quorum after the read began.
    pub result: Result<Index, ReadRejected>,
}

/// Reason for rejecting a linearizable read. A read changes nothing, so it is always safe to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
pub enum ReadRejected {
    /// The member is not the leader and cannot reach one, or leadership changed while the read was
    /// waiting.
    NotLeader {
        /// Current leader, as far as this member knows.
        leader: Option<NodeId>,
    },
    /// Leadership is being transferred. Retry shortly.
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

    /// Returns `true` if this message is a response. A response must be sent on the connection that
    /// delivered the request, and is dropped if that connection has closed.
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
