//! The connection handshake, which identifies both ends and decides whether the connection is
//! allowed.
//!
//! An address does not identify a member, because the server at that address may have lost its
//! disk, been started from a copy, or joined another cluster. Each server therefore sends its
//! cluster ID, its node ID, its *incarnation* (the ID of its data directory) and its *epoch* (the
//! number of its current startup).
//!
//! The *dialer* opens the connection and sends a [`Hello`]. The *acceptor* validates it with
//! [`check_hello`], and replies with a [`Welcome`] or a [`HelloRejected`]. The dialer then
//! validates the welcome with [`check_welcome`].
//!
//! # Example
//!
//! The configuration lists `n1` with incarnation 7. `n2` last saw its startup `4:a`, written as epoch
//! and nonce, and asks about that startup in its hello. Each row is a welcome from `n1`'s address.
//!
//! ```text
//! incarnation  startup  remembers 4:a  result
//! 7            4:a                     accepted: the same process
//! 7            5:b      yes            accepted: n1 has restarted
//! 7            4:x                     RolledBack: the data directory is an older copy
//! 7            5:y      no             RolledBack: the same copy, started once more
//! 9            1:z                     WrongNode: the data directory was replaced
//! ```
//!
//! Both checks are pure functions of the server's [`HandshakeState`], and need no socket or clock.
//! A hello can come from a clone on any machine, so the server accepts a peer's hello only from the
//! startup that has sent the last welcome.
//!
//! # Unknown node IDs
//!
//! A member with an unknown ID is accepted unless it is known to have been removed. A lagging voter
//! may not have a candidate in its configuration yet, but its vote may be needed (thesis 4.2.2). An
//! ID counts as removed if it is missing from a committed, non-joint configuration that is at least
//! as new as the ID. If the cluster has a [pass](crate::keyring), such a member must show its badge.

use std::collections::BTreeMap;
use std::fmt;

use raftwright_core::{Index, Membership, NodeId};
use raftwright_log::{Boot, Lineage, PeerBoot};

use crate::credential::{Credential, LACKS_SECRET};
use crate::format::{FORMAT_NEWEST, FORMAT_OLDEST, commands_version, library_format};
use crate::keyring::Keyring;
use crate::previous_release::{self, FORMAT_PREVIOUS, oldest_written};
use crate::status::MembershipState;

pub use crate::rejected::{HelloReason, HelloRejected};

/// Why a server is not accepted that neither the configuration nor a badge shows to be a member.
const LACKS_BADGE: &str =
    "it is not a known member, and did not prove that it belongs to the cluster";

/// The server state that [`check_hello`] and [`check_welcome`] need to validate a new connection.
#[derive(Clone, Copy, Debug)]
pub struct HandshakeState<'a> {
    /// Identity of this server.
    pub own: &'a PeerIdentity,
    /// Whether this server belongs to a cluster, as stored in its data directory.
    pub membership_state: MembershipState,
    /// The current configuration, or `None` if the server is not a member yet.
    pub membership: Option<&'a Membership>,
    /// The last committed configuration that is not joint, and its index.
    pub committed: Option<(Index, &'a Membership)>,
    /// The last known startup of each peer.
    pub peers: &'a BTreeMap<NodeId, PeerBoot>,
    /// The recorded keys and the pass of the cluster.
    pub keyring: &'a Keyring,
    /// The earlier startups of this server's data directory.
    pub starts: &'a [Boot],
    /// The format versions that a peer may use, from the cluster's current version to the newest
    /// version that this server supports.
    pub formats: Protocols,
}

/// The purpose of a connection, such as client requests or Raft messages. The numbers are part of
/// the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::TryFrom)]
#[repr(u32)]
#[try_from(repr)]
pub enum Role {
    /// Raft messages from one member to another.
    Peer = 1,
    /// Requests from a client.
    Client = 2,
    /// Bootstrap reports between initial members that have not formed a cluster yet.
    InitialMember = 3,
    /// A member asks for a server's identity, and may then admit the server to the cluster.
    Admission = 4,
    /// A snapshot transfer from the leader to another member.
    Snapshot = 5,
}

/// The first message on a connection. The dialer sends its own identity, and the identity that it
/// expects the acceptor to have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The range of protocol versions that the dialer supports.
    pub protocol: Protocols,
    /// Purpose of the connection.
    pub role: Role,
    /// Identity of the dialer.
    pub from: PeerIdentity,
    /// Expected identity of the acceptor.
    pub to: ExpectedIdentity,
}

/// The reply to a [`Hello`] if the connection is accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The protocol version for this connection, which is the newest version that both ends
    /// support.
    pub protocol: u32,
    /// Identity of the acceptor.
    pub from: PeerIdentity,
    /// Whether the acceptor belongs to a cluster, as stored in its data directory.
    pub membership_state: MembershipState,
    /// Whether the acceptor's earlier startups include [`ExpectedIdentity::start`], or `None` if
    /// this is unknown.
    pub has_start: Option<bool>,
}

/// An inclusive range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocols {
    /// Oldest version.
    pub min: u32,
    /// Newest version.
    pub max: u32,
}

/// The identity that one end of a connection reports for itself. A client leaves most fields empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The cluster ID, or `None` if the server does not belong to a cluster yet.
    pub cluster: Option<u128>,
    /// The node ID in that cluster.
    pub id: Option<NodeId>,
    /// The previous node ID of a server that was removed or whose data is corrupt. The server can
    /// only rejoin under a higher ID.
    pub former_id: Option<NodeId>,
    /// ID of the data directory, chosen when the directory is created.
    pub incarnation: u128,
    /// Number of the current startup as a member, starting at 1. Zero if the server is not a member
    /// yet.
    pub epoch: u64,
    /// A random number chosen at each startup.
    pub nonce: u64,
    /// The address that the server's log records for it, or else its listening address.
    pub address: String,
    /// Index of the configuration that `address` is from. Zero if it is not from a log entry.
    pub recorded_at: Index,
    /// The predecessors of the server's cluster. The marks of version 0.6.0 are not transmitted.
    pub lineage: Lineage,
    /// Whether the member is connected to a quorum of its cluster.
    pub has_quorum: bool,
    /// The member's [badge](crate::keyring), if its cluster has a pass.
    pub badge: Option<u128>,
    /// Name of the state machine that the server runs, or that the client sends commands for. Empty
    /// if the client works with any state machine.
    pub state_machine: String,
    /// The metadata that the member publishes, such as its client URLs.
    pub data: crate::MemberData,
}

/// The identity that the dialer expects the acceptor to have. Fields that are `None` are not
/// checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpectedIdentity {
    /// The node ID.
    pub id: Option<NodeId>,
    /// ID of the data directory.
    pub incarnation: Option<u128>,
    /// The address that the dialer connected to.
    pub address: String,
    /// The last startup of the acceptor that the dialer has seen.
    pub start: Option<Boot>,
}

/// Validates a [`Hello`] on the accepting server, and returns the reply to send.
///
/// The caller must still check that a peer is the process at its recorded address.
pub fn check_hello(
    known: &HandshakeState<'_>,
    credential: Credential,
    hello: &Hello,
) -> Result<Welcome, Box<HelloRejected>> {
    match check_dialler(known, credential, hello) {
        Ok(protocol) => Ok(Welcome {
            protocol,
            from: known.own.clone(),
            membership_state: known.membership_state,
            has_start: hello.to.start.and_then(|start| contains_start(known.starts, start)),
        }),
        Err(reason) => Err(create_rejection(known, reason, &hello.from)),
    }
}

/// Validates the acceptor's [`Welcome`] on the server that opened the connection.
pub fn check_welcome(
    known: &HandshakeState<'_>,
    hello: &Hello,
    welcome: &Welcome,
) -> Result<(), Box<HelloRejected>> {
    let ours = hello.protocol;
    let answered = Protocols { min: welcome.protocol, max: welcome.protocol };
    let verdict = if ours.newest_common(answered).is_none() {
        Err(HelloReason::Unsupported { ours, theirs: answered })
    } else if !hello.to.matches(&welcome.from) {
        Err(HelloReason::WrongNode { believed: hello.to.clone() })
    } else if hello.to.id.is_some() || matches!(hello.role, Role::Peer | Role::Snapshot) {
        check_member(known, &welcome.from).and_then(|()| check_rollback(known, welcome))
    } else {
        Ok(())
    };
    verdict.map_err(|reason| create_rejection(known, reason, &welcome.from))
}

/// Creates the message with which this server rejects the remote end `of`.
fn create_rejection(
    known: &HandshakeState<'_>,
    reason: HelloReason,
    of: &PeerIdentity,
) -> Box<HelloRejected> {
    Box::new(HelloRejected { reason, rejecter: known.own.clone(), rejected: of.clone() })
}

/// Checks that the sender of a hello may connect. Returns the protocol version of the connection.
fn check_dialler(
    known: &HandshakeState<'_>,
    credential: Credential,
    hello: &Hello,
) -> Result<u32, HelloReason> {
    let own = known.own;
    let from = &hello.from;
    let role = hello.role;

    if role != Role::Client && credential.lacks_secret {
        return Err(HelloReason::Denied(LACKS_SECRET.into()));
    }
    // A command for one state machine could happen to be valid for another, and would then modify
    // its data. Check this before the format versions, because the versions of different state
    // machines are not comparable.
    if !from.state_machine.is_empty() && from.state_machine != own.state_machine {
        return Err(HelloReason::OtherStateMachine);
    }
    // A member of a replaced cluster must stop, even if its binary is too old for this cluster.
    let has_key = known.keyring.allows(credential, from.incarnation);
    if let (Role::Peer, Some(by), Some(old)) = (role, own.cluster, from.cluster)
        && has_key
        && own.lineage.replaced.contains(&old)
    {
        return Err(HelloReason::Replaced { by });
    }
    previous_release::check_peer(known, hello)?;
    // Members must support the cluster's current format version. Clients and bootstrapping servers
    // may be older.
    let ours = known.formats.versions_for_role(role);
    let theirs = hello.protocol;
    let protocol = ours.newest_common(theirs).ok_or(HelloReason::Unsupported { ours, theirs })?;

    if role != Role::Client && !has_key {
        return Err(HelloReason::NoKey);
    }
    if role != Role::Client && from.incarnation == own.incarnation {
        // Both ends have the same data directory. If the startup is also the same, the server has
        // connected to itself. Otherwise the directory was copied.
        if from.epoch == own.epoch && from.nonce == own.nonce {
            return Err(HelloReason::Itself);
        }
        return Err(HelloReason::Invalid("they run on copies of one data directory".into()));
    }
    if !hello.to.matches(own) {
        // A removed member must learn of that even if all of its former peers have been replaced.
        if role == Role::Peer
            && let Err(removed @ HelloReason::Removed { .. }) = check_member(known, from)
        {
            return Err(removed);
        }
        return Err(HelloReason::WrongNode { believed: hello.to.clone() });
    }

    match (role, known.membership_state) {
        (Role::Peer | Role::Snapshot | Role::InitialMember, MembershipState::Removed { at }) => {
            Err(HelloReason::AcceptorRemoved { at })
        }
        (Role::Peer | Role::Snapshot, MembershipState::New) => Err(HelloReason::New),
        (Role::Peer | Role::Snapshot, MembershipState::Member) => {
            check_member(known, from)?;
            if !known.recognizes(credential, from) {
                return Err(HelloReason::Denied(LACKS_BADGE.into()));
            }
            Ok(protocol)
        }
        (Role::Client | Role::Admission | Role::InitialMember, _) => {
            match (own.cluster, from.cluster) {
                (Some(ours), Some(theirs)) if ours != theirs => Err(HelloReason::WrongCluster),
                _ => Ok(protocol),
            }
        }
    }
}

/// Checks that the remote server is a valid peer of this member: it belongs to the same cluster,
/// has not been removed, and does not run on a replaced data directory.
fn check_member(known: &HandshakeState<'_>, other: &PeerIdentity) -> Result<(), HelloReason> {
    if other.cluster != known.own.cluster {
        return Err(HelloReason::WrongCluster);
    }
    let Some(id) = other.id else {
        return Err(HelloReason::Invalid("the member did not send its node ID".into()));
    };
    if other.epoch == 0 {
        return Err(HelloReason::Invalid("the member sent the invalid epoch 0".into()));
    }
    if let Some((at, membership)) = known.committed
        && membership.has_removed(id, at)
    {
        return Err(HelloReason::Removed { at });
    }

    let member = known.membership.and_then(|membership| membership.members.get(&id));
    let expected = if Some(id) == known.own.id {
        Some(known.own.incarnation)
    } else {
        // An invited member was added before its server started, so it has no incarnation to
        // compare with. Its server may have joined already, if the local configuration lags behind.
        member.filter(|member| !member.is_invited()).map(|member| member.incarnation)
    };
    if let Some(known) = expected.filter(|expected| *expected != other.incarnation) {
        return Err(HelloReason::IncarnationMismatch { known });
    }

    Ok(())
}

/// Checks that a peer's data directory is not older than the last startup that this member has seen.
/// An older directory lacks votes and entries that the peer has acknowledged.
fn check_rollback(known: &HandshakeState<'_>, welcome: &Welcome) -> Result<(), HelloReason> {
    let Some(seen) = welcome.from.id.and_then(|id| known.peers.get(&id)) else { return Ok(()) };
    let boot = welcome.from.boot(seen.id);
    if boot.incarnation != seen.incarnation {
        return Err(HelloReason::IncarnationMismatch { known: seen.incarnation });
    }
    // The epoch alone is not enough, because a copy can be restarted until its epoch is higher.
    let is_restart = boot.epoch > seen.epoch && welcome.has_start != Some(false);
    if boot != *seen && !is_restart {
        return Err(HelloReason::RolledBack { start: seen.epoch });
    }
    Ok(())
}

/// Returns whether the history `earlier` contains `start`. Returns `None` if the history has no
/// startup with that epoch, which happens if its file was corrupted.
#[must_use]
pub fn contains_start(earlier: &[Boot], start: Boot) -> Option<bool> {
    earlier.iter().any(|other| other.epoch == start.epoch).then(|| earlier.contains(&start))
}

impl HandshakeState<'_> {
    /// Returns `true` if `server` has proved that it is or was a member, as far as the cluster demands.
    #[must_use]
    pub fn recognizes(&self, credential: Credential, server: &PeerIdentity) -> bool {
        let listed = self.membership.zip(server.id).and_then(|(it, id)| it.members.get(&id));
        listed.is_some_and(|it| !it.is_invited() && it.incarnation == server.incarnation)
            || self.keyring.admits(credential, server.badge)
    }
}

impl Protocols {
    /// The format versions that this library supports.
    pub const OURS: Self = Self { min: FORMAT_PREVIOUS, max: FORMAT_NEWEST };

    /// Returns the protocol versions that are allowed for a connection with this role. `self` reaches
    /// from the cluster's version to the newest one that this server supports.
    #[must_use]
    pub const fn versions_for_role(self, role: Role) -> Self {
        match role {
            // `raft status` must see all members of a cluster that an operator has mixed by mistake.
            Role::Client => Self { min: FORMAT_OLDEST, ..self },
            Role::InitialMember => Self { min: FORMAT_PREVIOUS, ..self },
            Role::Peer | Role::Admission | Role::Snapshot => {
                Self { min: oldest_written(self.min), ..self }
            }
        }
    }

    /// Returns the newest protocol version that both ranges contain.
    #[must_use]
    pub fn newest_common(self, other: Self) -> Option<u32> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

impl PeerIdentity {
    /// Returns `true` if the clusters of the two servers are known to have data of the same origin.
    #[must_use]
    pub fn is_related_to(&self, other: &Self) -> bool {
        let is_theirs = |id| other.cluster == Some(id) || other.lineage.predecessors.contains(&id);
        self.cluster.iter().chain(&self.lineage.predecessors).copied().any(is_theirs)
    }

    /// Returns the startup that this identity describes, as a startup of the member `id`.
    #[must_use]
    pub const fn boot(&self, id: NodeId) -> PeerBoot {
        PeerBoot { id, incarnation: self.incarnation, epoch: self.epoch, nonce: self.nonce }
    }
}

impl ExpectedIdentity {
    /// Returns `true` if `party` could be the expected server. A server that has no node ID yet
    /// matches any expected ID.
    ///
    /// Addresses are not compared, because one server can be reachable under many names.
    #[must_use]
    pub fn matches(&self, party: &PeerIdentity) -> bool {
        self.id.is_none_or(|id| party.id.is_none_or(|own| own == id))
            && self.incarnation.is_none_or(|incarnation| party.incarnation == incarnation)
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |format| match commands_version(format) {
            0 => format.to_string(),
            commands => format!("{} with commands version {commands}", library_format(format)),
        };
        if self.min == self.max {
            f.write_str(&show(self.min))
        } else {
            write!(f, "{} to {}", show(self.min), show(self.max))
        }
    }
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.address.is_empty(), self.id) {
            (true, None) => f.write_str("a client"),
            (true, Some(id)) => write!(f, "{id}"),
            (false, None) => f.write_str(&self.address),
            (false, Some(id)) => write!(f, "{} ({id})", self.address),
        }
    }
}

impl fmt::Display for ExpectedIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.id {
            Some(id) => write!(f, "{} ({id})", self.address),
            None => f.write_str(&self.address),
        }
    }
}
