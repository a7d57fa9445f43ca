//! Checks that membership changes match what clients requested and what they were told.
//!
//! - A change that is reported as successful is committed.
//! - The membership changes only at a client's request. The exceptions are an invited server that
//!   starts, and a member that is repaired under a new ID.
//! - Each request takes effect at most once, and never if its client was told that it was not
//!   applied.
//!
//! One change can span several log entries. For example, adding a voter first adds a learner and
//! then passes through a joint configuration. The checker skips these intermediate steps and
//! compares only *final* configurations, which are not joint and have no change in progress.
//!
//! The checker takes the requests from the clients and the configurations from the committed
//! entries. It does not use the state of any server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::{ChangeOutcome, Index, Member, Membership, NodeId, RequestId};
use raftwright_protocol::{Answer, Changed, MemberChange, MemberName, Outcome};

use super::{CheckResult, Checkers};
use crate::client::ClientResult;

/// Compares the committed configurations, and the responses to clients, with the requested
/// membership changes.
#[derive(Debug, Default)]
pub(super) struct MembershipChangeChecker {
    requests: BTreeMap<RequestId, MembershipRequest>,
    /// The committed final configurations and their log indexes, oldest first.
    final_memberships: Vec<(Index, Arc<Membership>)>,
    /// Members that were invited as voters, and whose server has started but is still a learner. The
    /// leader promotes them without a client request.
    owed_votes: BTreeSet<NodeId>,
}

/// A client's request for a membership change, and its outcome once that is known.
#[derive(Debug)]
struct MembershipRequest {
    change: MemberChange,
    /// The commit index when the request was first sent.
    after: Index,
    ended: Option<RequestOutcome>,
}

/// Outcome of a membership change request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestOutcome {
    /// The configuration at this index completed the change.
    Done(Index),
    /// The client was told that the change was not applied.
    Rejected,
}

impl MembershipChangeChecker {
    /// Checks that two consecutive final configurations differ by exactly one valid change: a
    /// client's request, an accepted invitation, or a step of a repair.
    fn check_change(&mut self, at: Index, old: &Membership, new: &Membership) -> CheckResult {
        let difference = Difference::between(old, new);
        let is_late_promotion = difference.is_promotion_of(&self.owed_votes);
        self.owed_votes.extend(difference.started.iter().filter(|id| !old.stays_learner(**id)));
        self.owed_votes.retain(|id| !new.voters.contains(id));

        let newest = new.outcomes.last().map(|(request, _)| *request);
        let Some(request) = newest.and_then(|newest| self.requests.get_mut(&newest)) else {
            if difference.is_acceptance(old)
                || is_late_promotion
                || difference.is_repair_step(old, new)
            {
                return Ok(());
            }
            return Err(format!(
                "entry {at} changed the membership from {old} to {new} without a request"
            ));
        };
        let change = &request.change;
        match request.ended.replace(RequestOutcome::Done(at)) {
            None => {}
            Some(RequestOutcome::Done(before)) => {
                return Err(format!("{change:?} took effect at {before} and again at {at}"));
            }
            Some(RequestOutcome::Rejected) => {
                return Err(format!(
                    "{change:?} took effect at {at} after it was reported as not applied"
                ));
            }
        }
        // A removal can cancel an addition, whose learner no final configuration has contained.
        let is_canceled = matches!(
            (change, &new.outcomes[..]),
            (
                MemberChange::Remove(_),
                [.., (_, ChangeOutcome::Undone { id, .. }), (_, ChangeOutcome::Removed { id: gone, .. })]
            ) if id == gone && old.members == new.members && old.voters == new.voters
        );
        if !is_canceled && !difference.matches_request(change, old, new) {
            return Err(format!("the change from {old} to {new} does not match {change:?}"));
        }
        Ok(())
    }

    /// Checks a successful response to a membership change. A committed configuration must confirm
    /// what the response says.
    fn check_success(&self, request: RequestId, changed: &Changed) -> CheckResult {
        let Some(MembershipRequest { change, after, .. }) = self.requests.get(&request) else {
            return Err(format!("{changed:?} was returned for a request that no client sent"));
        };
        // If no change was needed, the response may describe any moment since the request was sent.
        // That includes the configuration that was already in effect at that time.
        let is_no_op =
            matches!(changed, Changed::AlreadyMember { .. } | Changed::AlreadyLearner { .. });
        let before = self.final_memberships.partition_point(|(at, _)| at <= after);
        let since = if is_no_op { before.saturating_sub(1) } else { before };
        let shows = |(_, members): &(Index, Arc<Membership>)| is_true_of(changed, members);
        if self.final_memberships.iter().skip(since).any(shows) {
            return Ok(());
        }
        let newest =
            self.final_memberships.last().map(|(at, members)| format!("{members} at entry {at}"));
        let newest = newest.unwrap_or_default();
        Err(format!(
            "{change:?} was sent after entry {after} and returned {changed:?}, but no committed \
             configuration confirms that; the newest is {newest}"
        ))
    }
}

/// Returns `true` if the response to a membership change correctly describes this configuration.
fn is_true_of(changed: &Changed, members: &Membership) -> bool {
    let is_member = |id: &NodeId| members.members.contains_key(id);
    let is_at = |id: &NodeId, address: &String| {
        members.members.get(id).is_some_and(|member| member.address == *address)
    };
    match changed {
        Changed::Added { id, address } => members.voters.contains(id) && is_at(id, address),
        Changed::AlreadyMember { id, .. } => is_member(id),
        Changed::Removed { id, .. } => !is_member(id),
        Changed::Demoted { id, .. } | Changed::AlreadyLearner { id, .. } => {
            is_member(id) && !members.voters.contains(id)
        }
        Changed::Replaced { id, address, old, .. } => {
            members.voters.contains(id) && is_at(id, address) && !is_member(old)
        }
        Changed::Updated { id, address } => is_at(id, address),
        Changed::Undone { id, .. } => !members.voters.contains(id),
        // A new kind of response counts as a violation until a rule is added for it here.
        _ => false,
    }
}

/// Difference between two configurations.
#[derive(Debug)]
struct Difference {
    removed: Vec<NodeId>,
    added: Vec<NodeId>,
    moved: Vec<NodeId>,
    /// Invited members whose server has started, so that their incarnation is now known.
    started: Vec<NodeId>,
    /// Members that became voters.
    gained: Vec<NodeId>,
    /// Members that are no longer voters.
    lost: Vec<NodeId>,
}

impl Difference {
    /// Compares two configurations.
    fn between(old: &Membership, new: &Membership) -> Self {
        let less = |one: &BTreeMap<NodeId, Member>, other: &BTreeMap<NodeId, Member>| {
            one.keys().copied().filter(|id| !other.contains_key(id)).collect()
        };
        let votes = |one: &BTreeSet<NodeId>, other: &BTreeSet<NodeId>| {
            one.difference(other).copied().collect()
        };
        let differs =
            |(id, member): &(&NodeId, &Member)| new.members.get(id).is_some_and(|m| m != *member);
        let changed = old.members.iter().filter(differs).map(|(id, _)| *id);
        let (started, moved) = changed.partition(|id| {
            let (old, new) = (&old.members[id], &new.members[id]);
            old.is_invited() && !new.is_invited() && old.address == new.address
        });
        Self {
            removed: less(&old.members, &new.members),
            added: less(&new.members, &old.members),
            moved,
            started,
            gained: votes(&new.voters, &old.voters),
            lost: votes(&old.voters, &new.voters),
        }
    }

    /// Returns `true` if the only change is that one invited server has started. That server may
    /// also have become a voter, unless it was invited as a learner.
    fn is_acceptance(&self, old: &Membership) -> bool {
        let Self { removed, added, moved, started, gained, lost } = self;
        let may_vote = |id: &NodeId| started.contains(id) && !old.stays_learner(*id);
        started.len() == 1
            && gained.iter().all(may_vote)
            && [removed, added, moved, lost].iter().all(|ids| ids.is_empty())
    }

    /// Returns `true` if the only change is that one of `learners` has become a voter.
    fn is_promotion_of(&self, learners: &BTreeSet<NodeId>) -> bool {
        let Self { removed, added, moved, started, gained, lost } = self;
        matches!(gained[..], [id] if learners.contains(&id))
            && [removed, added, moved, started, lost].iter().all(|ids| ids.is_empty())
    }

    /// Returns `true` if only member IDs have changed, as in a repair: the same servers are
    /// members, and the same servers are voters.
    fn is_repair_step(&self, old: &Membership, new: &Membership) -> bool {
        let servers = |it: &Membership| {
            BTreeSet::from_iter(it.members.values().map(|member| member.incarnation))
        };
        let voting = |it: &Membership| {
            BTreeSet::from_iter(it.voters.iter().map(|id| it.members[id].incarnation))
        };
        let votes_at_once = self.added.iter().any(|id| new.voters.contains(id));
        servers(old) == servers(new)
            && voting(old) == voting(new)
            && old.voters.len() == new.voters.len()
            && self.moved.is_empty()
            && !votes_at_once
    }

    /// Returns `true` if the difference between two configurations is exactly the requested change.
    fn matches_request(&self, change: &MemberChange, old: &Membership, new: &Membership) -> bool {
        let Self { removed, added, moved, started, gained, lost } = self;
        let is_at =
            |id: &NodeId, at: &String| new.members.get(id).is_some_and(|m| m.address == *at);
        let is_named = |id: &NodeId, name: &MemberName| match name {
            MemberName::Id(named) => id == named,
            MemberName::Address(address) => {
                old.members.get(id).is_some_and(|member| member.address == *address)
            }
        };
        let only = |ids: &[NodeId], name| matches!(ids, [id] if is_named(id, name));
        // When an existing learner is promoted, the request may use a different address for it than
        // the configuration does.
        let votes_at = |ids: &[NodeId], address: &String| match ids {
            [id] => old.members.contains_key(id) || is_at(id, address),
            _ => false,
        };
        let same = [removed, added, moved, gained, lost].iter().all(|ids| ids.is_empty());
        let stays = removed.is_empty() && lost.is_empty();
        let is_added = |id| match change {
            MemberChange::Add(at) | MemberChange::Replace { new: at, .. } => is_at(id, at),
            _ => false,
        };
        match change {
            _ if !started.iter().all(is_added) => false,
            // If the new server makes no progress, the change is rolled back and nothing differs.
            MemberChange::Add(_) | MemberChange::Replace { .. } if same => true,
            MemberChange::Add(address) => stays && moved.is_empty() && votes_at(gained, address),
            MemberChange::AddLearner(address) | MemberChange::Invite { address, .. } => {
                let has_joined = matches!(&added[..], [id] if is_at(id, address));
                has_joined && stays && moved.is_empty() && gained.is_empty()
            }
            MemberChange::Remove(name) => {
                only(removed, name) && added.is_empty() && moved.is_empty() && gained.is_empty()
            }
            MemberChange::Demote(name) => {
                only(lost, name) && removed.is_empty() && added.is_empty()
            }
            MemberChange::Replace { old: name, new: address } => {
                only(removed, name) && moved.is_empty() && votes_at(gained, address)
            }
            MemberChange::Update { member, address } => {
                let is_there = |id| is_at(id, address);
                only(moved, member) && moved.iter().all(is_there) && stays && gained.is_empty()
            }
        }
    }
}

impl Checkers {
    /// Records that a client sends or retries a membership change request.
    pub(crate) fn change_requested(&mut self, request: RequestId, change: &MemberChange) {
        let after = Index(self.committed_count() as u64);
        let new = || MembershipRequest { change: change.clone(), after, ended: None };
        self.changes.requests.entry(request).or_insert_with(new);
    }

    /// Checks the result that a client received for a membership change request.
    pub(crate) fn check_change_outcome(&mut self, request: RequestId, result: ClientResult<'_>) {
        self.check_new_configurations();
        let checked = match result.map_err(|error| error.outcome) {
            Ok(Answer::Changed(changed)) => self.changes.check_success(request, changed),
            Ok(_) | Err(Outcome::Unknown) => Ok(()),
            Err(_) => match self.changes.requests.get_mut(&request) {
                Some(MembershipRequest {
                    change, ended: Some(RequestOutcome::Done(at)), ..
                }) => {
                    Err(format!("{change:?} took effect at {at}, but was reported as not applied"))
                }
                Some(request) => {
                    request.ended = Some(RequestOutcome::Rejected);
                    Ok(())
                }
                None => Ok(()),
            },
        };
        self.record_result("changes of members", checked);
    }

    /// Returns the last committed final configuration and its log index.
    pub(crate) fn final_configuration(&mut self) -> Option<(Index, Arc<Membership>)> {
        self.check_new_configurations();
        self.changes.final_memberships.last().cloned()
    }

    /// Checks the configurations that were committed since the last call.
    pub(super) fn check_new_configurations(&mut self) {
        let checked = self.follow_configurations(Index(self.committed_count() as u64));
        self.record_result("changes of members", checked);
    }

    fn follow_configurations(&mut self, through: Index) -> CheckResult {
        for (at, new) in self.committed_configurations(through)? {
            let last = self.changes.final_memberships.last().cloned();
            let is_known = last.as_ref().is_some_and(|(known, _)| at <= *known);
            if is_known || new.pending_change.is_some() || new.is_joint() {
                continue;
            }
            if let Some((_, old)) = last {
                self.changes.check_change(at, &old, &new)?;
            }
            self.changes.final_memberships.push((at, new));
        }
        Ok(())
    }
}
