//! Descriptions of elections and membership changes for the operator.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{
    ChangeKind, LogId, Membership, Message, NodeId, RoleKind, Term, VoteRefusal, VoteResponse,
};

use super::Action;
use crate::notice::Notice;
use crate::replica::RoleChange;

/// Reports the elections that a member sees, each event once.
#[derive(Debug)]
pub(super) struct ElectionEvents {
    me: NodeId,
    /// Current leader and its term.
    leader: Option<(NodeId, u64)>,
    /// Last vote response sent to each candidate.
    votes: BTreeMap<NodeId, Message>,
}

impl ElectionEvents {
    pub(super) const fn new(me: NodeId) -> Self {
        Self { me, leader: None, votes: BTreeMap::new() }
    }

    /// Returns the leader that was reported last.
    pub(super) fn leader(&self) -> Option<NodeId> {
        self.leader.map(|(id, _)| id)
    }

    /// Records this member's answer to a candidate as an event. If the candidate gets the same
    /// answer again, it is not recorded again.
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

    /// Tells the operator about a candidacy, a new leader, or the loss of one. Returns `true` if the
    /// leader changed.
    pub(super) fn handle_role_change(
        &mut self,
        change: RoleChange,
        members: &Membership,
        out: &mut Vec<Action>,
    ) -> bool {
        let RoleChange { role, term: Term(term), leader } = change;
        if role == RoleKind::Candidate {
            let text = format!("{} is a candidate in term {term}", self.me);
            out.push(Action::RecordEvent("vote", text));
        }
        let known = leader.map(|leader| (leader, term));
        if known == self.leader {
            return false;
        }
        let had_one = std::mem::replace(&mut self.leader, known).is_some();
        let leader_name = leader.map_or_else(|| "nobody".into(), |id| describe_member(id, members));
        out.push(Action::RecordEvent("role", format!("{leader_name} leads in term {term}")));
        match leader {
            Some(id) => {
                let address = address_or_id(id, members);
                let own = id == self.me;
                out.push(Action::Log(Notice::Leads { address, term, own }));
            }
            None if had_one => out.push(Action::Log(Notice::NoLeader { term })),
            None => {}
        }
        true
    }
}

/// Returns the address of a member, or its id if it is not in the configuration.
pub(super) fn address_or_id(id: NodeId, membership: &Membership) -> String {
    membership.members.get(&id).map_or_else(|| id.to_string(), |member| member.address.clone())
}

/// Describes the answer of `voter` to a candidate. Also returns the term if the vote is granted. A
/// granted pre-vote is no event, because it promises nothing.
fn describe_vote(
    voter: NodeId,
    candidate: NodeId,
    message: &Message,
) -> Option<(String, Option<Term>)> {
    let text = match message {
        Message::RequestVoteResponse(VoteResponse { term, refusal: None }) => {
            return Some((format!("{voter} voted for {candidate} in term {term}"), Some(*term)));
        }
        Message::RequestVoteResponse(VoteResponse { term, refusal: Some(why) }) => {
            let why = describe_vote_refusal(voter, candidate, *why);
            format!("{voter} did not vote for {candidate} in term {term}: {why}")
        }
        Message::PreVoteResponse(VoteResponse { refusal: Some(why), .. }) => {
            let why = describe_vote_refusal(voter, candidate, *why);
            format!("{voter} would not vote for {candidate}: {why}")
        }
        _ => return None,
    };
    Some((text, None))
}

/// Describes the reason for which a vote was refused.
fn describe_vote_refusal(voter: NodeId, candidate: NodeId, why: VoteRefusal) -> String {
    match why {
        VoteRefusal::StaleTerm => format!("the term of {candidate} is over"),
        VoteRefusal::AlreadyVoted { candidate: other } if other == voter => {
            "it is a candidate itself".into()
        }
        VoteRefusal::AlreadyVoted { candidate: other } => format!("it voted for {other}"),
        VoteRefusal::LogBehind { last_log_id: LogId { index, term } } => {
            format!("the log of {candidate} lacks entries up to {index} of term {term}")
        }
        VoteRefusal::LeaderAlive { leader } => format!("{leader} leads, as far as it knows"),
    }
}

/// Describes a configuration, such as `n4 (:9993) is being added: n1, n2, n3 decide`.
pub(super) fn describe_membership(membership: &Membership) -> String {
    let voters = list_ids(&membership.voters);
    let Some(pending) = &membership.pending_change else {
        let learners = membership.members.keys().filter(|id| !membership.is_voter(**id));
        let learners: BTreeSet<NodeId> = learners.copied().collect();
        if learners.is_empty() {
            return format!("the members are {voters}");
        }
        return format!("the members are {voters}, and without a vote {}", list_ids(&learners));
    };
    let describe = |id| describe_member(id, membership);
    let change = match pending.kind {
        ChangeKind::Promote(id) => format!("{} is being added", describe(id)),
        ChangeKind::Remove(id) => format!("{} is being removed", describe(id)),
        ChangeKind::Demote(id) => format!("{} is losing its vote", describe(id)),
        ChangeKind::Replace { old, new } => {
            format!("{} is replacing {}", describe(new), describe(old))
        }
    };
    match &membership.old_voters {
        None => format!("{change}: {voters} decide"),
        Some(old) => format!(
            "{change}: a majority of the old members ({}) and one of the new ones ({voters}) decide",
            list_ids(old)
        ),
    }
}

/// Describes a member by its id, and by its address if the member is known.
fn describe_member(id: NodeId, membership: &Membership) -> String {
    match membership.members.get(&id) {
        Some(member) => format!("{id} ({})", member.address),
        None => id.to_string(),
    }
}

/// Returns the ids of members as text, such as `n1, n2`.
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
    fn changes_of_members_are_sentences() {
        let mut all = membership(&[1, 2, 3]);
        assert_eq!(describe_membership(&all), "the members are n1, n2, n3");
        let learner = membership(&[4]).members;
        all.members.extend(learner);
        assert_eq!(describe_membership(&all), "the members are n1, n2, n3, and without a vote n4");
        all.pending_change =
            Some(PendingChange { request: RequestId(1), kind: ChangeKind::Promote(NodeId(4)) });
        assert_eq!(describe_membership(&all), "n4 (:9993) is being added: n1, n2, n3 decide");
        all.old_voters = Some(all.voters.clone());
        all.voters.insert(NodeId(4));
        assert_eq!(
            describe_membership(&all),
            "n4 (:9993) is being added: a majority of the old members (n1, n2, n3) and one of the \
             new ones (n1, n2, n3, n4) decide"
        );
    }

    #[test]
    fn votes_are_sentences() {
        let said = |refusal, pre| {
            let response = VoteResponse { term: Term(3), refusal };
            let message = match pre {
                true => Message::PreVoteResponse(response),
                false => Message::RequestVoteResponse(response),
            };
            describe_vote(NodeId(1), NodeId(2), &message)
        };
        let granted = ("n1 voted for n2 in term 3".to_owned(), Some(Term(3)));
        assert_eq!(said(None, false), Some(granted));
        assert_eq!(said(None, true), None);
        let refused = |refusal, pre| said(Some(refusal), pre).map(|(text, _)| text);
        assert_eq!(
            refused(VoteRefusal::AlreadyVoted { candidate: NodeId(3) }, false).as_deref(),
            Some("n1 did not vote for n2 in term 3: it voted for n3")
        );
        assert_eq!(
            refused(VoteRefusal::AlreadyVoted { candidate: NodeId(1) }, true).as_deref(),
            Some("n1 would not vote for n2: it is a candidate itself")
        );
        assert_eq!(
            refused(VoteRefusal::LogBehind { last_log_id: LogId::new(9, 2) }, false).as_deref(),
            Some("n1 did not vote for n2 in term 3: the log of n2 lacks entries up to 9 of term 2")
        );
        assert_eq!(
            refused(VoteRefusal::LeaderAlive { leader: NodeId(3) }, true).as_deref(),
            Some("n1 would not vote for n2: n3 leads, as far as it knows")
        );
    }
}
