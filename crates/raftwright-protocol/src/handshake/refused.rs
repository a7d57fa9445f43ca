//! Reasons why one server refuses a connection of another, and their texts for people. The texts
//! say what is wrong, and not what to do: the data of a refusal is enough to find a remedy.

use raftwright_core::Index;

use crate::hello::{ExpectedIdentity, PeerIdentity, Protocols};

/// Refusal of a connection between two servers or from a client, with the identities of both sides.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{refuser} refuses {refused}: {}", self.why())]
pub struct HelloRefused {
    /// Reason for the refusal.
    pub reason: HelloReason,
    /// Side that refused: the acceptor, or the dialler if it rejects the welcome.
    pub refuser: PeerIdentity,
    /// Side that was refused.
    pub refused: PeerIdentity,
}

/// Reason why a connection was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelloReason {
    /// The two sides have no protocol version in common.
    Unsupported {
        /// Versions of the refuser.
        ours: Protocols,
        /// Versions of the refused server.
        theirs: Protocols,
    },
    /// The two belong to different clusters.
    WrongCluster,
    /// The two name different state machines.
    OtherStateMachine,
    /// The server at the dialled address is not the expected one.
    WrongNode {
        /// Identity that the dialler expected.
        believed: ExpectedIdentity,
    },
    /// A server dialled itself.
    Itself,
    /// The refused server was removed from the cluster: its id is absent from the committed final
    /// configuration at this index.
    Removed {
        /// Index of that configuration.
        at: Index,
    },
    /// The refused server has the id of a member, but another data directory.
    IncarnationMismatch {
        /// Incarnation of the member.
        known: u128,
    },
    /// The refused server has a lower epoch than its peers have seen: its data directory is an
    /// older copy.
    EpochRegressed {
        /// Epoch of the last start seen.
        known: u64,
    },
    /// Two running processes have the identity of the refused server.
    DuplicateIdentity {
        /// Epoch of the other process.
        epoch: u64,
        /// Nonce of the other process.
        nonce: u64,
    },
    /// The data directory of the refused server does not contain the start that was seen last: it
    /// is a copy from before that start.
    Copied {
        /// Epoch of the start that was seen last.
        start: u64,
    },
    /// The start that was seen last is older than all starts in the hello. The refuser dials the
    /// refused server and asks for that start.
    StartNotNamed {
        /// Epoch of the start that was seen last.
        start: u64,
    },
    /// The refused server did not prove that it has the key of its data directory.
    NoKey,
    /// The user at the other end may not use the server; the text says why.
    Denied(String),
    /// The refuser belongs to no cluster yet: it waits for its initial members, or to be added.
    New,
    /// The refuser itself was removed from the cluster.
    AcceptorRemoved {
        /// Index of the configuration that removed it.
        at: Index,
    },
    /// The hello is inconsistent; the text says why.
    Invalid(String),
}

impl HelloRefused {
    /// Describes why a connection was refused. Unlike the text of `Display`, this one does not
    /// begin with the names of both sides.
    #[must_use]
    pub fn why(&self) -> String {
        let Self { reason, refuser, refused } = self;
        match reason {
            HelloReason::Unsupported { theirs, .. } if theirs.max == 0 => {
                "one of them runs version 0.4.0 or earlier, whose protocol is not supported; use the same version on both"
                    .into()
            }
            HelloReason::Unsupported { ours, theirs } => {
                format!("it speaks protocol {theirs}, and {refuser} speaks {ours}")
            }
            HelloReason::WrongCluster => format!(
                "they belong to different clusters ({} and {})",
                cluster_text(refuser),
                cluster_text(refused)
            ),
            HelloReason::OtherStateMachine => format!(
                "it is made for the state machine {:?}, and {refuser} runs {:?}",
                refused.state_machine, refuser.state_machine
            ),
            HelloReason::WrongNode { believed: ExpectedIdentity { id: Some(id), .. } }
                if refuser.id.is_none() && refuser.cluster.is_none() =>
            {
                format!("its data directory is a new one, and not that of {id}")
            }
            HelloReason::WrongNode { believed } if self.is_between_clusters() => format!(
                "two clusters ({} and {}) have a member at {}",
                cluster_text(refuser),
                cluster_text(refused),
                believed.address
            ),
            HelloReason::WrongNode { believed } => {
                format!("{believed} was dialled, and another server answers there")
            }
            HelloReason::Itself => "it dialled itself".into(),
            HelloReason::Removed { at } => {
                format!("it was removed from the cluster at index {at}")
            }
            HelloReason::IncarnationMismatch { known } => format!(
                "it has another data directory ({:032x}) than the member of that id ({known:032x})",
                refused.incarnation
            ),
            HelloReason::EpochRegressed { known: start } | HelloReason::Copied { start } => {
                format!(
                    "its data directory is a copy from before start {start}, or a second process \
                     runs on it"
                )
            }
            HelloReason::StartNotNamed { start } => {
                format!("{refuser} dials it first, and asks it for its start {start}")
            }
            HelloReason::DuplicateIdentity { epoch, nonce } => format!(
                "another running process has the same identity (start {epoch}, nonce {nonce:016x}, \
                 against start {}, nonce {:016x})",
                refused.epoch, refused.nonce
            ),
            HelloReason::NoKey => {
                "it did not prove that it has the key of the data directory that it names".into()
            }
            HelloReason::New => format!(
                "{refuser} belongs to no cluster yet: it waits for its initial members, or to be \
                 added"
            ),
            HelloReason::AcceptorRemoved { at } => {
                format!("{refuser} was removed from its cluster at index {at}")
            }
            HelloReason::Denied(what) | HelloReason::Invalid(what) => what.clone(),
        }
    }

    /// Returns `true` if both sides are members, and of different clusters.
    #[must_use]
    pub fn is_between_clusters(&self) -> bool {
        let Self { refuser, refused, .. } = self;
        refuser.id.is_some() && refused.id.is_some() && refuser.cluster != refused.cluster
    }

    /// Returns `true` if the server that refused the connection belongs to no cluster at present.
    #[must_use]
    pub const fn waits_for_a_cluster(&self) -> bool {
        matches!(self.reason, HelloReason::New | HelloReason::AcceptorRemoved { .. })
    }

    /// Returns `true` if the refusal is a normal step of the handshake, not an error.
    #[must_use]
    pub const fn is_normal_handshake_step(&self) -> bool {
        matches!(self.reason, HelloReason::StartNotNamed { .. })
    }

    /// Returns the index of the configuration that removed the server `own` from its cluster, if
    /// this refused connection reports such a removal. A refusal for an earlier id of the member
    /// does not count: a member that was added again has a new id.
    #[must_use]
    pub fn removal_index_of(&self, own: &PeerIdentity) -> Option<Index> {
        let is_meant = self.refuser.cluster == own.cluster
            && self.refused.id == own.id
            && self.refused.incarnation == own.incarnation;
        match self.reason {
            HelloReason::Removed { at } if is_meant => Some(at),
            _ => None,
        }
    }
}

fn cluster_text(party: &PeerIdentity) -> String {
    party.cluster.map_or_else(|| "none".into(), |cluster| format!("{cluster:032x}"))
}
