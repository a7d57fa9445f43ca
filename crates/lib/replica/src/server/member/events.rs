//! Turns elections and membership changes into readable events for the log, `raft status` and the
//! console.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{
    ChangeKind, LeaderChange, LogId, Membership, Message, NodeId, RoleKind, Term, VoteRejection,
    VoteResponse,
};

use super::Action;
use crate::notice::Notice;
use crate::replica::RoleChange;

/// Reports the election events that a member observes, and suppresses duplicates.
#[derive(Debug)]
pub(super) struct ElectionEvents {
    me: NodeId,
    /// Current leader and its term.
    leader: Option<(NodeId, u64)>,
    /// Whether this member has known a leader before the current one.
    has_had_leader: bool,
    /// Last vote response sent to each candidate.
    votes: BTreeMap<NodeId, Message>,
}

impl ElectionEvents {
    pub(super) const fn new(me: NodeId) -> Self {
        Self { me, leader: None, has_had_leader: false, votes: BTreeMap::new() }
    }

    /// Returns the leader that was reported last.
    pub(super) fn leader(&self) -> Option<NodeId> {
        self.leader.map(|(id, _)| id)
    }

    /// Records this member's response to a vote request as an event, unless the candidate last got
    /// the same response. Other messages are ignored.
    pub(super) fn record_vote(
        &mut self,
        candidate: NodeId,
        message: &Message,
        out: &mut Vec<Action>,
    ) {
        let Some((text, granted)) = describe_vote(self.me, candidate, message) else { return };
        if self.votes.insert(candidate, message.clone()).as_ref() == Some(message) {
            return;
        }
        out.push(match granted {
            Some(term) => Action::RecordVote { candidate, term, text },
            None => Action::RecordEvent("vote", text),
        });
    }

    /// Reports a new candidacy, a new leader, or the loss of the leader. Returns `true` if the
    /// leader or its term changed.
    pub(super) fn handle_role_change(
        &mut self,
        change: RoleChange,
        members: &Membership,
        transfer_reason: &str,
        out: &mut Vec<Action>,
    ) -> bool {
        let RoleChange { role, term: Term(term), leader, cause } = change;
        if role == RoleKind::Candidate {
            let text = format!("{} is a candidate in term {term}", self.me);
            out.push(Action::RecordEvent("vote", text));
        }
        let known = leader.map(|leader| (leader, term));
        if known == self.leader {
            return false;
        }
        let had_leader = self.leader.is_some();
        let was_leader = self.leader() == Some(self.me);
        self.leader = known;
        self.has_had_leader |= had_leader;
        let because = cause.map(|cause| describe_cause(cause, members, transfer_reason));
        let explanation = if was_leader {
            because.map(|why| format!("has given up leadership, because {why}"))
        } else if leader == Some(self.me)
            && (self.has_had_leader || term > 1 && members.voters.len() > 1)
        {
            // Any other cause is why this member itself has stepped down, and nobody has followed it.
            let is_of_other = matches!(
                cause,
                Some(LeaderChange::Silent(_) | LeaderChange::Exited(_) | LeaderChange::Invited(_))
            );
            let why =
                because.filter(|_| is_of_other).unwrap_or_else(|| "there was no leader".into());
            Some(format!("has taken over in term {term}, because {why}"))
        } else {
            None
        };
        if let Some(what) = explanation {
            out.push(Action::RecordEvent("role", format!("{} {what}", self.me)));
            out.push(Action::Log(Notice::Fact(format!("this server {what}"))));
        }

        match leader {
            Some(id) => {
                let name = describe_member(id, members);
                out.push(Action::RecordEvent(
                    "role",
                    format!("{name} is the leader in term {term}"),
                ));
                let address = address_or_id(id, members);
                let own = id == self.me;
                out.push(Action::Log(Notice::Leads { address, term, own }));
            }
            None => {
                out.push(Action::RecordEvent("role", format!("no known leader in term {term}")));
                if had_leader {
                    out.push(Action::Log(Notice::NoLeader { term }));
                }
            }
        }
        true
    }
}

/// Says why a leader was replaced. "It" is this member.
fn describe_cause(cause: LeaderChange, members: &Membership, transfer_reason: &str) -> String {
    let leader = |id, what| format!("the leader {} {what}", address_or_id(id, members));
    match cause {
        LeaderChange::Silent(id) => leader(id, "was silent for an election timeout"),
        LeaderChange::Exited(id) => leader(id, "has closed its connection, and refuses new ones"),
        LeaderChange::Invited(id) => leader(id, "has asked for a transfer"),
        LeaderChange::NoQuorum => "it did not hear from a majority for an election timeout".into(),
        LeaderChange::NoProgress => "it committed nothing for three election timeouts".into(),
        LeaderChange::SlowDisk => "it has a slow disk, and other voters write faster".into(),
        LeaderChange::NotVoter => "it is being removed, or demoted to a learner".into(),
        LeaderChange::Requested => transfer_reason.into(),
        LeaderChange::LaterTerm => "another member has started a later term".into(),
    }
}

/// Returns the address of a member, or its ID if it is not in the configuration.
pub(super) fn address_or_id(id: NodeId, membership: &Membership) -> String {
    membership.members.get(&id).map_or_else(|| id.to_string(), |member| member.address.clone())
}

/// Describes the response of `voter` to a candidate, and also returns the term if the vote was
/// granted. Returns `None` for other messages, and for a granted pre-vote because it promises
/// nothing.
fn describe_vote(
    voter: NodeId,
    candidate: NodeId,
    message: &Message,
) -> Option<(String, Option<Term>)> {
    let text = match message {
        Message::RequestVoteResponse(VoteResponse { term, rejection: None }) => {
            return Some((format!("{voter} voted for {candidate} in term {term}"), Some(*term)));
        }
        Message::RequestVoteResponse(VoteResponse { term, rejection: Some(why) }) => {
            let why = describe_vote_rejection(voter, candidate, *why);
            format!("{voter} did not vote for {candidate} in term {term}: {why}")
        }
        Message::PreVoteResponse(VoteResponse { rejection: Some(why), .. }) => {
            let why = describe_vote_rejection(voter, candidate, *why);
            format!("{voter} would not vote for {candidate}: {why}")
        }
        _ => return None,
    };
    Some((text, None))
}

/// Describes why a vote was rejected.
fn describe_vote_rejection(voter: NodeId, candidate: NodeId, why: VoteRejection) -> String {
    match why {
        VoteRejection::StaleTerm => format!("the term of {candidate} is stale"),
        VoteRejection::AlreadyVoted { candidate: other } if other == voter => {
            format!("{voter} is a candidate itself")
        }
        VoteRejection::AlreadyVoted { candidate: other } => {
            format!("{voter} already voted for {other}")
        }
        VoteRejection::LogBehind { last_log_id: LogId { index, term } } => {
            format!("the log of {candidate} is behind index {index} of term {term}")
        }
        VoteRejection::LeaderAlive { leader } => {
            format!("{voter} still considers {leader} the leader")
        }
    }
}

/// Describes a configuration, for example `n4 (:9993) is being added; the voters are n1, n2, n3`.
pub(super) fn describe_membership(membership: &Membership) -> String {
    let voters = list_ids(&membership.voters);
    let Some(pending) = &membership.pending_change else {
        let learners = membership.members.keys().filter(|id| !membership.is_voter(**id));
        let learners: BTreeSet<NodeId> = learners.copied().collect();
        if learners.is_empty() {
            return format!("the voters are {voters}");
        }
        return format!("the voters are {voters}; the learners are {}", list_ids(&learners));
    };
    let describe = |id| describe_member(id, membership);
    let change = match pending.kind {
        ChangeKind::Promote(id) => format!("{} is being added", describe(id)),
        ChangeKind::Remove(id) => format!("{} is being removed", describe(id)),
        ChangeKind::Demote(id) => format!("{} is being demoted to a learner", describe(id)),
        ChangeKind::Replace { old, new } => {
            format!("{} is replacing {}", describe(new), describe(old))
        }
    };
    match &membership.old_voters {
        None => format!("{change}; the voters are {voters}"),
        Some(old) => format!(
            "{change}; joint consensus needs a majority of both the old voters ({}) and the new \
             voters ({voters})",
            list_ids(old)
        ),
    }
}

/// Describes a member by its ID, followed by its address if it is in the configuration.
fn describe_member(id: NodeId, membership: &Membership) -> String {
    match membership.members.get(&id) {
        Some(member) => format!("{id} ({})", member.address),
        None => id.to_string(),
    }
}

/// Formats member IDs as a list, for example `n1, n2`.
fn list_ids(ids: &BTreeSet<NodeId>) -> String {
    ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use raftwright_core::{PendingChange, RequestId};

    use super::*;

    fn membership(ids: &[u64]) -> Membership {
        let member = |id: &u64| {
            let address = format!(":{}", 9989 + id);
            (NodeId(*id), raftwright_core::Member { address, incarnation: 0 })
        };
        Membership::bootstrap(ids.iter().map(member).collect())
    }

    #[test]
    fn membership_changes_are_described_in_words() {
        let mut all = membership(&[1, 2, 3]);
        assert_eq!(describe_membership(&all), "the voters are n1, n2, n3");
        let learner = membership(&[4]).members;
        all.members.extend(learner);
        assert_eq!(describe_membership(&all), "the voters are n1, n2, n3; the learners are n4");
        all.pending_change =
            Some(PendingChange { request: RequestId(1), kind: ChangeKind::Promote(NodeId(4)) });
        assert_eq!(
            describe_membership(&all),
            "n4 (:9993) is being added; the voters are n1, n2, n3"
        );
        all.old_voters = Some(all.voters.clone());
        all.voters.insert(NodeId(4));
        assert_eq!(
            describe_membership(&all),
            "n4 (:9993) is being added; joint consensus needs a majority of both the old voters \
             (n1, n2, n3) and the new voters (n1, n2, n3, n4)"
        );
    }

    #[test]
    fn votes_are_described_in_words() {
        let said = |rejection, pre| {
            let response = VoteResponse { term: Term(3), rejection };
            let message = if pre {
                Message::PreVoteResponse(response)
            } else {
                Message::RequestVoteResponse(response)
            };
            describe_vote(NodeId(1), NodeId(2), &message)
        };
        let granted = ("n1 voted for n2 in term 3".to_owned(), Some(Term(3)));
        assert_eq!(said(None, false), Some(granted));
        assert_eq!(said(None, true), None);
        let rejected = |rejection, pre| said(Some(rejection), pre).map(|(text, _)| text);
        assert_eq!(
            rejected(VoteRejection::AlreadyVoted { candidate: NodeId(3) }, false).as_deref(),
            Some("n1 did not vote for n2 in term 3: n1 already voted for n3")
        );
        assert_eq!(
            rejected(VoteRejection::AlreadyVoted { candidate: NodeId(1) }, true).as_deref(),
            Some("n1 would not vote for n2: n1 is a candidate itself")
        );
        assert_eq!(
            rejected(VoteRejection::LogBehind { last_log_id: LogId::new(9, 2) }, false).as_deref(),
            Some("n1 did not vote for n2 in term 3: the log of n2 is behind index 9 of term 2")
        );
        assert_eq!(
            rejected(VoteRejection::LeaderAlive { leader: NodeId(3) }, true).as_deref(),
            Some("n1 would not vote for n2: n1 still considers n3 the leader")
        );
    }
}
