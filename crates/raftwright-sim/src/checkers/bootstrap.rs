//! Checks that a cluster is created once. All members name the same initial members and the same
//! cluster id, which is computed from the initial members. Each initial member has the identity
//! that this list contains. No server takes part in consensus before its directory says, durably,
//! that it is a member.

use std::collections::BTreeSet;

use raftwright_core::NodeId;
use raftwright_log::{InitialMember, MemberIdentity, NodeState};
use raftwright_server::server::bootstrap::cluster_id;

use super::CheckResult;

/// Checks that all members belong to one cluster, which was created once.
#[derive(Debug, Default)]
pub(super) struct BootstrapChecker {
    /// Cluster id and initial members of the first member.
    bootstrapped: Option<(u128, Vec<InitialMember>)>,
    members: BTreeSet<NodeId>,
}

impl BootstrapChecker {
    /// Returns `true` if an initial member becomes a member only after entries were committed.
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
            return Err(format!("host {host} is {}", me.id));
        };
        // Its address may change later.
        let is_own = |initial_member: &InitialMember| {
            initial_member.incarnation == me.incarnation
                && (!is_new || initial_member.address == me.address)
        };
        match me.initial_members.get(place) {
            Some(initial_member) if !is_own(initial_member) => Err(format!(
                "host {host} is {}, and the initial member of that id is {initial_member:?}",
                me.id
            )),
            _ => Ok(()),
        }
    }

    /// Checks that a member's cluster id comes from its list of initial members, and that all other
    /// members have the same.
    fn check_same_cluster(&mut self, host: usize, me: &MemberIdentity) -> CheckResult {
        if me.cluster != cluster_id(&me.initial_members) {
            return Err(format!("host {host} is in a cluster that is not its initial members'"));
        }
        let bootstrapped =
            self.bootstrapped.get_or_insert_with(|| (me.cluster, me.initial_members.clone()));
        if *bootstrapped != (me.cluster, me.initial_members.clone()) {
            return Err(format!("host {host} is in another cluster than those before it"));
        }
        Ok(())
    }
}
