//! Decides how a server starts.
//!
//! **A server is the member that its directory names. Otherwise it waits, and only an operator's
//! explicit act changes that.** An empty directory may be a missing mount, and a silent peer may be
//! behind a firewall, so neither is evidence of what the operator wants.
//!
//! Unless the directory names a member, the runtime runs a [`Joining`](super::Joining) server, which
//! collects [`Answers`] and calls [`decide`] at each step. The answers expire, so every wait ends when
//! its cause is gone. `docs/internals/membership.md` has the same rules as a table.

use raftwright_log::NodeState;

use super::{ClusterState, Settings};

/// What a server that is not running as a member has heard from other servers and from its operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answers {
    /// Whether every running member that expects a peer at this address has had time to dial it.
    pub has_listened: bool,
    /// A member that has dialed this address in the last few seconds.
    pub dialed_by: Option<String>,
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
    /// For this member of another cluster to stop expecting a peer at this address.
    DialedBy(String),
}

/// Decides what a server does, given the state of its data directory.
#[must_use]
pub fn decide(directory: &NodeState, settings: &Settings, answers: &Answers) -> Decision {
    match directory {
        NodeState::Removed(..) => Decision::Wait(Wait::Addition),
        // As in etcd, bootstrap flags mean nothing once there is data.
        NodeState::Member(_) => Decision::Run,
        NodeState::New { .. } => decide_for_empty_directory(settings, answers),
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
        if let Some(member) = &answers.dialed_by {
            return Decision::Wait(Wait::DialedBy(member.clone()));
        }
        if !answers.has_listened {
            return Decision::Wait(Wait::Listening);
        }
        if settings.needs_init() && !answers.is_init_requested {
            return Decision::Wait(Wait::Init);
        }
    }
    Decision::Bootstrap
}
