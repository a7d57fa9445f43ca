//! Checks that the cluster is bootstrapped only once.
//!
//! - All members store the same list of initial members and the same cluster ID, which is computed
//!   from that list.
//! - The identity of each initial member matches its entry in the list.
//! - No server takes part in consensus until its data directory durably records that it is a
//!   member. [`super::Checkers::check_sent_message`] checks this last rule.

use std::collections::BTreeSet;

use raftwright_core::NodeId;
use raftwright_log::{InitialMember, MemberIdentity, NodeState};
use raftwright_replica::server::bootstrap::cluster_id;

use super::CheckResult;

/// Checks that all members belong to the same cluster.
#[derive(Debug, Default)]
pub(super) struct BootstrapChecker {
    /// The cluster ID and the initial members, as stored by the first member that was checked.
    bootstrapped: Option<(u128, Vec<InitialMember>)>,
    members: BTreeSet<NodeId>,
}

impl BootstrapChecker {
    /// Returns `true` if this is an initial member that joins for the first time after entries have
    /// already been committed.
    pub(super) fn joins_late(&self, state: &NodeState, committed: usize) -> bool {
        let NodeState::Member(me) = state else { return false };
        let is_initial_member = me.id.0 <= me.initial_members.len() as u64;
        is_initial_member && committed > 0 && !self.members.contains(&me.id)
    }

    /// Checks the member identity in a server's data directory against the list of initial members.
    pub(super) fn check_identity(&mut self, host: usize, state: &NodeState) -> CheckResult {
        let (NodeState::Member(me) | NodeState::Removed(me, _)) = state else { return Ok(()) };
        let is_new = self.members.insert(me.id);
        self.check_same_cluster(host, me)?;
        let Some(place) = (me.id.0 as usize).checked_sub(1) else {
            return Err(format!("host {host} has the invalid member ID {}", me.id));
        };
        // A member may move to a new address later, so compare addresses only the first time.
        let is_own = |initial_member: &InitialMember| {
            initial_member.incarnation == me.incarnation
                && (!is_new || initial_member.address == me.address)
        };
        match me.initial_members.get(place) {
            Some(initial_member) if !is_own(initial_member) => Err(format!(
                "host {host} is {}, but the initial member with that ID is {initial_member:?}",
                me.id
            )),
            _ => Ok(()),
        }
    }

    /// Checks that a member's cluster ID is computed from its list of initial members, and that
    /// both match those of all other members.
    fn check_same_cluster(&mut self, host: usize, me: &MemberIdentity) -> CheckResult {
        if me.cluster != cluster_id(&me.initial_members) {
            return Err(format!(
                "the cluster ID of host {host} does not match its initial members"
            ));
        }
        let bootstrapped =
            self.bootstrapped.get_or_insert_with(|| (me.cluster, me.initial_members.clone()));
        if *bootstrapped != (me.cluster, me.initial_members.clone()) {
            return Err(format!("host {host} is in a different cluster than the earlier members"));
        }
        Ok(())
    }
}
