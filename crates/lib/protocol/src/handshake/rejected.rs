//! The reasons for rejecting a connection during the handshake, and their error messages.
//!
//! The messages say what is wrong, but generally not how to fix it. A [`HelloRejected`] contains
//! enough data for the caller to suggest a fix.
//!
//! An *incarnation* is the ID of a data directory, and an *epoch* is the number of one startup of
//! that directory.

use raftwright_core::Index;

use crate::hello::{ExpectedIdentity, PeerIdentity, Protocols};

/// The rejection of a connection from a server or a client, with the identities of both ends.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{rejecter} rejected {rejected}: {}", self.why())]
pub struct HelloRejected {
    /// The reason for the rejection.
    pub reason: HelloReason,
    /// The end that rejected the connection. This is the accepting server, or the connecting server
    /// if it rejects the welcome.
    pub rejecter: PeerIdentity,
    /// The end that was rejected.
    pub rejected: PeerIdentity,
}

/// The reason why a connection was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelloReason {
    /// The two ends have no protocol version in common.
    Unsupported {
        /// The versions that the rejecting end supports.
        ours: Protocols,
        /// The versions that the rejected end supports.
        theirs: Protocols,
    },
    /// The two ends belong to different clusters.
    WrongCluster,
    /// The two ends use different state machines.
    OtherStateMachine,
    /// The server at the address is not the server that the connecting end expected.
    WrongNode {
        /// The identity that the connecting end expected.
        believed: ExpectedIdentity,
    },
    /// A server connected to itself.
    Itself,
    /// The rejected server was removed from the cluster. Its ID is missing from a committed
    /// configuration that is not joint.
    Removed {
        /// Index of that configuration.
        at: Index,
    },
    /// The rejected server has the ID of a member, but a different data directory.
    IncarnationMismatch {
        /// The incarnation that the member is known to have.
        known: u128,
    },
    /// The rejected server does not remember the last startup that its peer has seen, so its data
    /// directory is an older copy.
    RolledBack {
        /// Epoch of the last known startup.
        start: u64,
    },
    /// The rejected server is not the process that answers at its member's recorded address. The string
    /// says what the rejecting server has found there.
    NotAtAddress(String),
    /// An operator has replaced the rejected server's cluster, so that server must stop serving.
    Replaced {
        /// ID of the new cluster.
        by: u128,
    },
    /// The rejected server did not prove that it holds the private key of its data directory.
    NoKey,
    /// The remote user is not allowed to use this server. The string explains why.
    Denied(String),
    /// The rejecting server does not belong to a cluster yet. It is waiting for the other initial
    /// members, or to be added.
    New,
    /// The rejecting server has itself been removed from the cluster.
    AcceptorRemoved {
        /// Index of the configuration that removed it.
        at: Index,
    },
    /// The hello is inconsistent. The string explains why.
    Invalid(String),
}

impl HelloRejected {
    /// Describes why the connection was rejected. Unlike the `Display` output, this text does not
    /// start with the names of the two ends.
    #[must_use]
    pub fn why(&self) -> String {
        let Self { reason, rejecter, rejected } = self;
        match reason {
            HelloReason::Unsupported { ours, theirs } => {
                format!("it supports protocol version {theirs}, but {rejecter} supports {ours}")
            }
            HelloReason::WrongCluster => format!(
                "they belong to different clusters ({} and {})",
                cluster_text(rejecter),
                cluster_text(rejected)
            ),
            HelloReason::OtherStateMachine => format!(
                "it uses the state machine {:?}, but {rejecter} runs {:?}",
                rejected.state_machine, rejecter.state_machine
            ),
            HelloReason::WrongNode { believed: ExpectedIdentity { id: Some(id), .. } }
                if rejecter.id.is_none() && rejecter.cluster.is_none() =>
            {
                format!("the server has a new data directory instead of the data directory of {id}")
            }
            HelloReason::WrongNode { believed } if self.is_between_clusters() => format!(
                "two clusters ({} and {}) have a member at {}",
                cluster_text(rejecter),
                cluster_text(rejected),
                believed.address
            ),
            HelloReason::WrongNode { believed } => {
                format!("expected {believed}, but found a different server at that address")
            }
            HelloReason::Itself => "the server connected to itself".into(),
            HelloReason::Removed { at } => {
                format!("it was removed from the cluster at index {at}")
            }
            HelloReason::IncarnationMismatch { known } => format!(
                "its data directory ({:032x}) is not the one recorded for that member ID \
                 ({known:032x})",
                rejected.incarnation
            ),
            HelloReason::RolledBack { start } => {
                format!("its data directory was rolled back to a copy made before startup {start}")
            }
            HelloReason::NotAtAddress(found) => {
                format!("it does not answer at its recorded address: {found}")
            }
            HelloReason::Replaced { by } => {
                format!("a forced recovery or a restore has replaced its cluster with {by:032x}")
            }
            HelloReason::NoKey => {
                "it did not prove that it holds the private key for its data directory".into()
            }
            HelloReason::New => format!(
                "{rejecter} does not belong to a cluster yet; it is waiting for the other initial \
                 members, or to be added"
            ),
            HelloReason::AcceptorRemoved { at } => {
                format!("{rejecter} was removed from its cluster at index {at}")
            }
            HelloReason::Denied(what) | HelloReason::Invalid(what) => what.clone(),
        }
    }

    /// Returns `true` if the two ends are members of different clusters.
    #[must_use]
    pub fn is_between_clusters(&self) -> bool {
        let Self { rejecter, rejected, .. } = self;
        rejecter.id.is_some() && rejected.id.is_some() && rejecter.cluster != rejected.cluster
    }

    /// Returns `true` if the rejecting server does not currently belong to a cluster.
    #[must_use]
    pub const fn waits_for_a_cluster(&self) -> bool {
        matches!(self.reason, HelloReason::New | HelloReason::AcceptorRemoved { .. })
    }

    /// If this rejection reports that the server `own` was removed from its cluster, returns the
    /// index of the configuration that removed it.
    ///
    /// A rejection that refers to a previous ID of the server is ignored, because the server may
    /// have been added again under a new ID.
    #[must_use]
    pub fn removal_index_of(&self, own: &PeerIdentity) -> Option<Index> {
        let is_meant = self.rejecter.cluster == own.cluster
            && self.rejected.id == own.id
            && self.rejected.incarnation == own.incarnation;
        match self.reason {
            HelloReason::Removed { at } if is_meant => Some(at),
            _ => None,
        }
    }
}

fn cluster_text(party: &PeerIdentity) -> String {
    party.cluster.map_or_else(|| "none".into(), |cluster| format!("{cluster:032x}"))
}
