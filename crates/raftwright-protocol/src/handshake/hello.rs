//! Handshake of a connection: it identifies both ends and decides if the connection is allowed.
//!
//! The dialler sends [`Hello`]. The acceptor answers with [`Welcome`] or [`HelloRefused`]
//! ([`check_hello`]), and the dialler checks the welcome in turn ([`check_welcome`]). Both
//! functions are pure: they depend only on the server's [`HandshakeState`], not on a socket or a
//! clock. One case is left to the server: a peer connects with another start while connections of
//! its known start are open.
//!
//! A member with an unknown id is accepted unless it is *removed*: a voter that lags does not have
//! every candidate in its configuration yet, and its vote may be needed (thesis 4.2.2). *Removed*
//! means: absent from a committed final configuration that is not older than the id.

use std::collections::BTreeMap;
use std::fmt;

use raftwright_core::{Index, Membership, NodeId};

use crate::credential::Credential;
use crate::earlier_starts::{EarlierStarts, contains_start};
use crate::format::{FORMAT_NEWEST, FORMAT_OLDEST};
use crate::status::MembershipState;

pub use crate::refused::{HelloReason, HelloRefused};

/// State of a server on which its decisions about new connections depend: see [`check_hello`] and
/// [`check_welcome`].
#[derive(Clone, Copy, Debug)]
pub struct HandshakeState<'a> {
    /// Identity of this server.
    pub own: &'a PeerIdentity,
    /// Membership of this server, as stored in its data directory.
    pub membership_state: MembershipState,
    /// Configuration in force; `None` before the server is a member.
    pub membership: Option<&'a Membership>,
    /// Last committed configuration that is not joint, with its index.
    pub committed: Option<(Index, &'a Membership)>,
    /// Last known start of each peer.
    pub peers: &'a BTreeMap<NodeId, Boot>,
    /// Earlier starts of this server's data directory.
    pub starts: &'a [raftwright_log::Boot],
    /// Size in bytes of the largest frame that this server accepts.
    pub frame_bytes_max: u32,
    /// Format versions that a peer may use, from the cluster's current version to the newest known.
    pub formats: Protocols,
}

/// Identity of one start of a server: its data directory, the number of the start, and a nonce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boot {
    /// Random number, created with the data directory.
    pub incarnation: u128,
    /// Number of the start.
    pub epoch: u64,
    /// Random number, created at this start.
    pub nonce: u64,
}

impl Boot {
    /// Compares a start of a server with this one, the last that was seen of it. Returns `Ok(true)`
    /// if `other` is newer, `Ok(false)` if it is the same.
    ///
    /// # Errors
    /// The other start is older, or belongs to another data directory or to a copy.
    pub fn compare_start(&self, other: &Self) -> Result<bool, HelloReason> {
        if other.incarnation != self.incarnation {
            return Err(HelloReason::IncarnationMismatch { known: self.incarnation });
        }
        if other.epoch < self.epoch {
            return Err(HelloReason::EpochRegressed { known: self.epoch });
        }
        if other.epoch == self.epoch && other.nonce != self.nonce {
            return Err(self.duplicate());
        }
        Ok(other.epoch > self.epoch)
    }

    /// Returns the number and nonce of this start, without the id of the data directory.
    #[must_use]
    pub const fn start(&self) -> raftwright_log::Boot {
        raftwright_log::Boot { epoch: self.epoch, nonce: self.nonce }
    }

    /// Returns the reason for refusing a second process that runs with the same identity and start
    /// number.
    #[must_use]
    pub const fn duplicate(&self) -> HelloReason {
        HelloReason::DuplicateIdentity { epoch: self.epoch, nonce: self.nonce }
    }
}

/// Purpose of a connection to a server, such as client requests or Raft messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Raft messages from one member to another.
    Peer,
    /// Requests of a client.
    Client,
    /// Reports between initial members that have no cluster yet.
    InitialMember,
    /// Invitation by a leader to a server that is to be added.
    Admission,
    /// Snapshot from a leader to another member.
    Snapshot,
}

/// First message on a connection, from the side that dialled: its identity and the one that it
/// expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Oldest and newest protocol version that the dialler supports.
    pub protocol: Protocols,
    /// Purpose of the connection.
    pub role: Role,
    /// Identity of the dialler.
    pub from: PeerIdentity,
    /// Expected identity of the acceptor.
    pub to: ExpectedIdentity,
    /// Latest of the dialler's earlier starts.
    pub starts: Vec<raftwright_log::Boot>,
}

/// Answer to a [`Hello`] that accepts the connection, with the identity of the accepting server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// Protocol version of the connection: the newest that both ends support.
    pub protocol: u32,
    /// Identity of the acceptor.
    pub from: PeerIdentity,
    /// Membership of the acceptor, as stored in its data directory.
    pub membership_state: MembershipState,
    /// Size in bytes of the largest frame that the acceptor accepts.
    pub frame_bytes_max: u32,
    /// `true` if the acceptor's earlier starts include [`ExpectedIdentity::start`]; `None` if that
    /// is unknown.
    pub has_start: Option<bool>,
}

/// A range of protocol versions, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocols {
    /// Oldest version.
    pub min: u32,
    /// Newest version.
    pub max: u32,
}

/// Identity of one end of a connection, as sent by itself. A client leaves most of it empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerIdentity {
    /// Id of the cluster; `None` before the server belongs to one.
    pub cluster: Option<u128>,
    /// Id of the node in that cluster.
    pub id: Option<NodeId>,
    /// Last id of a server that is damaged or was removed. It takes only a later one.
    pub former_id: Option<NodeId>,
    /// Random number, created with the data directory.
    pub incarnation: u128,
    /// Number of the current start as a member, counted from 1; zero before.
    pub epoch: u64,
    /// Random number, created at each start.
    pub nonce: u64,
    /// Listening address, as given by the user.
    pub address: String,
    /// `true` if the server listens at an address that its configuration does not have yet.
    pub moved: bool,
    /// Name of the state machine that a server runs, or whose commands a client sends. Empty for a
    /// client that can use any.
    pub state_machine: String,
    /// Data that a member publishes.
    pub data: crate::MemberData,
}

/// Identity of the server that a dialler expects at an address. Unknown fields are not checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpectedIdentity {
    /// Id of the node.
    pub id: Option<NodeId>,
    /// Incarnation of the data directory.
    pub incarnation: Option<u128>,
    /// Address that was dialled.
    pub address: String,
    /// Last start of the server that the dialler has seen.
    pub start: Option<raftwright_log::Boot>,
}

/// Checks the [`Hello`] of a new connection, at the server that was dialled, and returns its
/// answer. A peer that gets a welcome still has to be bound: see `raftwright_server::server::binding`.
pub fn check_hello(
    known: &HandshakeState<'_>,
    credential: Credential,
    hello: &Hello,
) -> Result<Welcome, Box<HelloRefused>> {
    match check_dialler(known, credential, hello) {
        Ok(protocol) => Ok(Welcome {
            protocol,
            from: known.own.clone(),
            membership_state: known.membership_state,
            frame_bytes_max: known.frame_bytes_max,
            has_start: hello.to.start.and_then(|start| contains_start(known.starts, start)),
        }),
        Err(reason) => Err(create_refusal(known, reason, &hello.from)),
    }
}

/// Checks the [`Welcome`] with which a dialled server accepted the connection, at the dialler.
pub fn check_welcome(
    known: &HandshakeState<'_>,
    hello: &Hello,
    welcome: &Welcome,
) -> Result<(), Box<HelloRefused>> {
    let ours = hello.protocol;
    let answered = Protocols { min: welcome.protocol, max: welcome.protocol };
    let verdict = if ours.newest_common(answered).is_none() {
        Err(HelloReason::Unsupported { ours, theirs: answered })
    } else if !hello.to.matches(&welcome.from) {
        Err(HelloReason::WrongNode { believed: hello.to.clone() })
    } else if matches!(hello.role, Role::Peer | Role::Snapshot) {
        let earlier = EarlierStarts::Answered { asked: hello.to.start, answer: welcome.has_start };
        check_member(known, hello.role, &welcome.from, earlier)
    } else {
        Ok(())
    };
    verdict.map_err(|reason| create_refusal(known, reason, &welcome.from))
}

/// Returns the message that tells a server of its removal, if `welcome` comes from a removed server
/// that still claims to be a member.
pub fn create_removal_notice(
    known: &HandshakeState<'_>,
    welcome: &Welcome,
) -> Option<Box<HelloRefused>> {
    let from = &welcome.from;
    let (at, membership) = known.committed?;
    let is_ours =
        welcome.membership_state == MembershipState::Member && from.cluster == known.own.cluster;
    let is_removed = is_ours && from.id.is_some_and(|id| membership.has_removed(id, at));
    is_removed.then(|| create_refusal(known, HelloReason::Removed { at }, from))
}

/// Creates the refusal of a connection, which names both sides.
fn create_refusal(
    known: &HandshakeState<'_>,
    reason: HelloReason,
    of: &PeerIdentity,
) -> Box<HelloRefused> {
    Box::new(HelloRefused { reason, refuser: known.own.clone(), refused: of.clone() })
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
    // The commands of one state machine may be valid for another by chance, and would change its data.
    // Their versions cannot be compared, so this comes first.
    if !from.state_machine.is_empty() && from.state_machine != own.state_machine {
        return Err(HelloReason::OtherStateMachine);
    }
    // Members must support the cluster's format version. Clients, and servers that look for their
    // cluster, may be older.
    let ours = known.formats.versions_for_role(role);
    let theirs = hello.protocol;
    let protocol = ours.newest_common(theirs).ok_or(HelloReason::Unsupported { ours, theirs })?;
    if role != Role::Client && !credential.allows(from.incarnation) {
        return Err(HelloReason::NoKey);
    }
    if role != Role::Client && from.incarnation == own.incarnation {
        // Both ends use one directory. If the start is the same too, they are one process;
        // otherwise the directory was copied.
        let same_start = from.boot() == own.boot();
        return Err(if same_start { HelloReason::Itself } else { own.boot().duplicate() });
    }
    if !hello.to.matches(own) {
        return Err(HelloReason::WrongNode { believed: hello.to.clone() });
    }
    match (role, known.membership_state) {
        (Role::Peer | Role::Snapshot | Role::InitialMember, MembershipState::Removed { at }) => {
            Err(HelloReason::AcceptorRemoved { at })
        }
        (Role::Peer | Role::Snapshot, MembershipState::New) => Err(HelloReason::New),
        (Role::Peer | Role::Snapshot, MembershipState::Member) => {
            check_member(known, role, from, EarlierStarts::Named(&hello.starts)).map(|()| protocol)
        }
        (Role::Client | Role::Admission | Role::InitialMember, _) => {
            match (own.cluster, from.cluster) {
                (Some(ours), Some(theirs)) if ours != theirs => Err(HelloReason::WrongCluster),
                _ => Ok(protocol),
            }
        }
    }
}

/// Checks that the server at the other end of a connection is a valid peer of this member: not
/// removed, and no copy.
fn check_member(
    known: &HandshakeState<'_>,
    role: Role,
    other: &PeerIdentity,
    earlier: EarlierStarts<'_>,
) -> Result<(), HelloReason> {
    if other.cluster != known.own.cluster {
        return Err(HelloReason::WrongCluster);
    }
    let Some(id) = other.id else {
        return Err(HelloReason::Invalid("a member without an id".into()));
    };
    if other.epoch == 0 {
        return Err(HelloReason::Invalid("a member that was never started as one".into()));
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
        // This member may lag, and know only the invitation of the other one.
        member.filter(|member| !member.is_invited()).map(|member| member.incarnation)
    };
    if let Some(known) = expected.filter(|expected| *expected != other.incarnation) {
        return Err(HelloReason::IncarnationMismatch { known });
    }
    let Some(seen) = known.peers.get(&id) else { return Ok(()) };
    match seen.compare_start(&other.boot()) {
        // `raftwright_server::server::binding` finds out if the other process of the two still runs.
        Err(HelloReason::DuplicateIdentity { .. }) if role == Role::Peer => Ok(()),
        Err(reason) => Err(reason),
        Ok(true) => earlier.check_last_start(seen.start()),
        Ok(false) => Ok(()),
    }
}

impl Protocols {
    /// Format versions that this program supports.
    pub const OURS: Self = Self { min: FORMAT_OLDEST, max: FORMAT_NEWEST };

    /// Returns the protocol versions allowed on a connection for this purpose; `self` is the range
    /// for peers.
    #[must_use]
    pub const fn versions_for_role(self, role: Role) -> Self {
        match role {
            Role::Client | Role::InitialMember => Self { min: FORMAT_OLDEST, ..self },
            Role::Peer | Role::Admission | Role::Snapshot => self,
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
    /// Returns the start of the server's process that this identity describes.
    #[must_use]
    pub const fn boot(&self) -> Boot {
        Boot { incarnation: self.incarnation, epoch: self.epoch, nonce: self.nonce }
    }
}

impl ExpectedIdentity {
    /// Returns `true` if `party` may be the expected server. Addresses are not compared, because
    /// one place can have many names. A server that has no id yet matches any id.
    #[must_use]
    pub fn matches(&self, party: &PeerIdentity) -> bool {
        self.id.is_none_or(|id| party.id.is_none_or(|own| own == id))
            && self.incarnation.is_none_or(|incarnation| party.incarnation == incarnation)
    }
}

impl fmt::Display for Protocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            write!(f, "{}", self.min)
        } else {
            write!(f, "{} to {}", self.min, self.max)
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
