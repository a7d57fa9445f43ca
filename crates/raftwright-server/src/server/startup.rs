//! Decides how a server starts.
//!
//! **A server is the member that its directory names. Otherwise it waits, and only an operator's
//! explicit act changes that.** An empty directory may be a missing mount, and a silent peer may be
//! behind a firewall, so neither is evidence of what the operator wants.
//!
//! The runtime calls [`decide`] before it has heard from any other server. Unless the result is
//! [`Decision::Run`], it runs a [`Joining`](super::Joining) server, which collects [`Answers`] and
//! decides again at each step. `docs/internals/membership.md` has the same rules as a table.

use raftwright_log::{MemberIdentity, NodeState};

use super::{ClusterState, Settings};

/// What a server that is not running as a member has heard from other servers and from its operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answers {
    /// Whether every running member that expects a peer at this address has had time to dial it.
    pub has_listened: bool,
    /// A member that has dialed this address, and whose cluster may be serving.
    pub dialed_by: Option<String>,
    /// The ID of a predecessor that has dialed this address, and is known to be serving.
    pub serving_predecessor: Option<u128>,
    /// Whether another server is bootstrapping with the same list of initial members.
    pub is_peer_bootstrapping: bool,
    /// Whether the operator is asking this server to create a cluster.
    pub is_init_requested: bool,
}

/// What a server does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Run as the member that the directory names.
    Run,
    /// Record that the restored cluster enters service now, and run as its only member.
    EnterService,
    /// Record that the cluster with this ID supersedes this member.
    Yield(u128),
    /// Agree on a new, empty cluster with the other initial members.
    Bootstrap,
    /// Serve nothing but the status.
    Wait(Wait),
}

/// What a server is waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    /// For an operator to add it to a cluster, or to replace a member with it.
    Addition,
    /// For an operator to create the cluster.
    Init,
    /// For the time in which former peers would dial it.
    Listening,
    /// For an operator, because this member of another cluster expects a peer at this address.
    DialedBy(String),
    /// For an operator, because the cluster with this ID serves instead of the member's own.
    Superseded(u128),
}

/// Decides what a server does, given the state of its data directory.
#[must_use]
pub fn decide(directory: &NodeState, settings: &Settings, answers: &Answers) -> Decision {
    match directory {
        NodeState::Removed(..) => Decision::Wait(Wait::Addition),
        NodeState::Member(me) => decide_for_member(me, answers),
        NodeState::New { .. } => decide_for_empty_directory(settings, answers),
    }
}

/// The settings play no part here. As in etcd, bootstrap flags mean nothing once there is data.
fn decide_for_member(me: &MemberIdentity, answers: &Answers) -> Decision {
    if let Some(cluster) = me.lineage.superseded_by {
        return Decision::Wait(Wait::Superseded(cluster));
    }
    // Several restored members need an election, which they can postpone. A single member would
    // serve at once, so it has to listen for its predecessor first.
    if !me.lineage.awaits_service() || me.initial_members.len() > 1 {
        return Decision::Run;
    }
    if let Some(cluster) = answers.serving_predecessor {
        return Decision::Yield(cluster);
    }
    match wait_for_former_peers(answers) {
        Some(wait) => Decision::Wait(wait),
        None => Decision::EnterService,
    }
}

fn decide_for_empty_directory(settings: &Settings, answers: &Answers) -> Decision {
    let is_listed = settings.cluster.iter().any(|it| it.is_same_address(&settings.address));
    // As in etcd, an initial member that starts late may already say `existing`.
    let joins =
        settings.cluster_state == Some(ClusterState::Existing) && !answers.is_peer_bootstrapping;
    if !is_listed || joins {
        return Decision::Wait(Wait::Addition);
    }
    // If this server has lost its disk, the other initial members will not agree to a bootstrap. A
    // server that lists only itself has nobody to ask, but its cluster may have grown.
    if settings.is_alone_and_reachable() {
        if let Some(wait) = wait_for_former_peers(answers) {
            return Decision::Wait(wait);
        }
        if settings.needs_init() && !answers.is_init_requested {
            return Decision::Wait(Wait::Init);
        }
    }
    Decision::Bootstrap
}

fn wait_for_former_peers(answers: &Answers) -> Option<Wait> {
    if let Some(member) = &answers.dialed_by {
        return Some(Wait::DialedBy(member.clone()));
    }
    (!answers.has_listened).then_some(Wait::Listening)
}
