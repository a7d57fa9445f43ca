//! Checks the answers to clients about changes of members. A change that is reported done is
//! committed. The members stay the same until another change that a client asked for. Each request
//! takes effect once, or never if its client was told that it is not applied.
//!
//! Requests come from the clients that send them, and configurations from the committed entries.
//! The check does not use the state of any server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raftwright_core::{Index, Member, Membership, NodeId, RequestId};
use raftwright_protocol::{Answer, Changed, MemberChange, MemberName, Outcome};

use super::{CheckResult, Checkers};
use crate::client::ClientResult;

/// Checks that the committed configurations and the answers to clients agree with the requested
/// membership changes.
#[derive(Debug, Default)]
pub(super) struct MembershipChangeChecker {
    requests: BTreeMap<RequestId, MembershipRequest>,
    /// Committed configurations between two changes, oldest first.
    final_memberships: Vec<(Index, Arc<Membership>)>,
    /// New addresses of servers that moved, by incarnation. The leader enters them without a client's request.
    moved: BTreeMap<u128, String>,
}

/// A client's request to change the members, with the outcome that the client was told.
#[derive(Debug)]
struct MembershipRequest {
    change: MemberChange,
    /// Last committed entry when the request was first sent.
    after: Index,
    ended: Option<RequestOutcome>,
}

/// Outcome of a membership change, as its client was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestOutcome {
    /// The configuration at this index completed the change.
    Done(Index),
    /// The client was told that the change is not applied.
    Refused,
}

impl MembershipChangeChecker {
    /// Checks that the difference between two successive final configurations is one change: one
    /// that a client requested, the new address of a member that moved, an accepted invitation, or a repair.
    fn check_change(&mut self, at: Index, old: &Membership, new: &Membership) -> CheckResult {
        let difference = Difference::between(old, new);
        let newest = new.outcomes.last().map(|(request, _)| *request);
        let Some(request) = newest.and_then(|newest| self.requests.get_mut(&newest)) else {
            let mut moves = old.members.iter().filter_map(|(id, member)| {
                let address = self.moved.get(&member.incarnation)?.clone();
                Some(MemberChange::Update { member: MemberName::Id(*id), address })
            });
            if moves.any(|change| difference.matches_request(&change, old, new))
                || difference.is_acceptance(old)
                || difference.is_repair_step(old, new)
            {
                return Ok(());
            }
            return Err(format!("entry {at} changes {old} to {new}, and nobody asked for that"));
        };
        let change = &request.change;
        match request.ended.replace(RequestOutcome::Done(at)) {
            None => {}
            Some(RequestOutcome::Done(before)) => {
                return Err(format!("{change:?} is done at {before} and again at {at}"));
            }
            Some(RequestOutcome::Refused) => {
                return Err(format!("{change:?} is done at {at}, and its client was told: never"));
            }
        }
        if !difference.matches_request(change, old, new) {
            return Err(format!("{change:?} makes {new} of {old}"));
        }
        Ok(())
    }

    /// Checks the answer to a client that its membership change succeeded: a committed
    /// configuration must show it.
    fn check_success(&self, request: RequestId, changed: &Changed) -> CheckResult {
        let Some(MembershipRequest { change, after, .. }) = self.requests.get(&request) else {
            return Err(format!("{changed:?} is said of a request that nobody sent"));
        };
        // These answers may describe any moment since the client asked.
        let was_so =
            matches!(changed, Changed::AlreadyMember { .. } | Changed::AlreadyLearner { .. });
        let before = self.final_memberships.partition_point(|(at, _)| at <= after);
        let since = if was_so { before.saturating_sub(1) } else { before };
        let shows = |(_, members): &(Index, Arc<Membership>)| is_true_of(changed, members);
        if self.final_memberships.iter().skip(since).any(shows) {
            return Ok(());
        }
        let newest =
            self.final_memberships.last().map(|(at, members)| format!("{members}, of entry {at}"));
        let newest = newest.unwrap_or_default();
        Err(format!("{change:?} -> {changed:?}, and committed is {newest}; asked after {after}"))
    }
}

/// Returns `true` if the answer to a membership change is true of this configuration.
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
        // A new kind of answer is a violation until it has its rule here.
        _ => false,
    }
}

/// Difference between two configurations.
#[derive(Debug)]
struct Difference {
    gone: Vec<NodeId>,
    come: Vec<NodeId>,
    moved: Vec<NodeId>,
    /// Invited members that got their data directory.
    started: Vec<NodeId>,
    /// Members that gained a vote, and members that lost it.
    gained: Vec<NodeId>,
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
            gone: less(&old.members, &new.members),
            come: less(&new.members, &old.members),
            moved,
            started,
            gained: votes(&new.voters, &old.voters),
            lost: votes(&old.voters, &new.voters),
        }
    }

    /// Returns `true` if one invited server has started, and has no vote unless it was invited for one.
    fn is_acceptance(&self, old: &Membership) -> bool {
        let Self { gone, come, moved, started, gained, lost } = self;
        let may_vote = |id: &NodeId| started.contains(id) && !old.stays_learner(*id);
        started.len() == 1
            && gained.iter().all(may_vote)
            && [gone, come, moved, lost].iter().all(|ids| ids.is_empty())
    }

    /// Returns `true` if only ids have changed: the same servers are members, and the same ones vote.
    fn is_repair_step(&self, old: &Membership, new: &Membership) -> bool {
        let servers = |it: &Membership| {
            BTreeSet::from_iter(it.members.values().map(|member| member.incarnation))
        };
        let voting = |it: &Membership| {
            BTreeSet::from_iter(it.voters.iter().map(|id| it.members[id].incarnation))
        };
        let votes_at_once = self.come.iter().any(|id| new.voters.contains(id));
        servers(old) == servers(new)
            && voting(old) == voting(new)
            && old.voters.len() == new.voters.len()
            && self.moved.is_empty()
            && !votes_at_once
    }

    /// Returns `true` if the difference between two configurations is exactly the requested change.
    fn matches_request(&self, change: &MemberChange, old: &Membership, new: &Membership) -> bool {
        let Self { gone, come, moved, started, gained, lost } = self;
        let is_at =
            |id: &NodeId, at: &String| new.members.get(id).is_some_and(|m| m.address == *at);
        let is_named = |id: &NodeId, name: &MemberName| match name {
            MemberName::Id(named) => id == named,
            MemberName::Address(address) => {
                old.members.get(id).is_some_and(|member| member.address == *address)
            }
        };
        let only = |ids: &[NodeId], name| matches!(ids, [id] if is_named(id, name));
        // A learner that is already a member may be known by another address.
        let votes_at = |ids: &[NodeId], address: &String| match ids {
            [id] => old.members.contains_key(id) || is_at(id, address),
            _ => false,
        };
        let same = [gone, come, moved, gained, lost].iter().all(|ids| ids.is_empty());
        let stays = gone.is_empty() && lost.is_empty();
        let is_added = |id| match change {
            MemberChange::Add(at) | MemberChange::Replace { new: at, .. } => is_at(id, at),
            _ => false,
        };
        match change {
            _ if !started.iter().all(is_added) => false,
            // If the new server makes no progress, all members stay as they were.
            MemberChange::Add(_) | MemberChange::Replace { .. } if same => true,
            MemberChange::Add(address) => stays && moved.is_empty() && votes_at(gained, address),
            MemberChange::AddLearner(address) | MemberChange::Invite { address, .. } => {
                let has_come = matches!(&come[..], [id] if is_at(id, address));
                has_come && stays && moved.is_empty() && gained.is_empty()
            }
            MemberChange::Remove(name) => {
                only(gone, name) && come.is_empty() && moved.is_empty() && gained.is_empty()
            }
            MemberChange::Demote(name) => only(lost, name) && gone.is_empty() && come.is_empty(),
            MemberChange::Replace { old: name, new: address } => {
                only(gone, name) && moved.is_empty() && votes_at(gained, address)
            }
            MemberChange::Update { member, address } => {
                let is_there = |id| is_at(id, address);
                only(moved, member) && moved.iter().all(is_there) && stays && gained.is_empty()
            }
        }
    }
}

impl Checkers {
    /// Records that a member is restarted at another address.
    pub(crate) fn address_changed(&mut self, host: usize, address: String) {
        if let Some(state) = self.disks.model_of(host).and_then(|model| model.state.as_ref()) {
            self.changes.moved.insert(state.incarnation(), address);
        }
    }

    /// Records that a client sends a request to change the members, or sends it again.
    pub(crate) fn change_requested(&mut self, request: RequestId, change: &MemberChange) {
        let after = Index(self.committed_count() as u64);
        let new = || MembershipRequest { change: change.clone(), after, ended: None };
        self.changes.requests.entry(request).or_insert_with(new);
    }

    /// Checks the outcome of a membership change that a client is told.
    pub(crate) fn check_change_outcome(&mut self, request: RequestId, told: ClientResult<'_>) {
        self.check_new_configurations();
        let checked = match told.map_err(|error| error.outcome) {
            Ok(Answer::Changed(changed)) => self.changes.check_success(request, changed),
            Ok(_) | Err(Outcome::Unknown) => Ok(()),
            Err(_) => match self.changes.requests.get_mut(&request) {
                Some(MembershipRequest {
                    change, ended: Some(RequestOutcome::Done(at)), ..
                }) => {
                    Err(format!("{change:?} is done at {at}, and its client is told: not applied"))
                }
                Some(request) => {
                    request.ended = Some(RequestOutcome::Refused);
                    Ok(())
                }
                None => Ok(()),
            },
        };
        self.record_result("changes of members", checked);
    }

    /// Returns the last committed configuration that is not part of a change in progress, and the
    /// index of its entry.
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
