//! Handshake and identity of members: `Hello`, `Welcome`, `Bootstrap`, `Admit`.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_log::is_state_machine_name;

use super::body::{Empty, Fields, InitialMemberBody, encode_u128};
use super::{Admit, WireError};
use crate::bootstrap::{AddressUse, Formed, InitialMember, Report, View};
use crate::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role, Welcome};
use crate::status::MembershipState;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct HelloBody {
    /// Development versions had field 1 for this, with other numbers. So they and this one refuse each other.
    #[prost(message, optional, tag = "6")]
    protocol: Option<ProtocolsBody>,
    /// 1 peer, 2 client, 3 initial member, 4 admission, 5 snapshot.
    #[prost(uint32, tag = "2")]
    role: u32,
    #[prost(message, optional, tag = "3")]
    from: Option<PeerIdentityBody>,
    #[prost(message, optional, tag = "4")]
    to: Option<ExpectedIdentityBody>,
    #[prost(message, repeated, tag = "5")]
    starts: Vec<StartBody>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct WelcomeBody {
    #[prost(uint32, tag = "1")]
    protocol: u32,
    #[prost(message, optional, tag = "2")]
    from: Option<PeerIdentityBody>,
    #[prost(message, optional, tag = "3")]
    membership_state: Option<MembershipStateBody>,
    #[prost(uint32, tag = "4")]
    frame_bytes_max: u32,
    #[prost(bool, optional, tag = "5")]
    has_start: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct ProtocolsBody {
    #[prost(uint32, tag = "1")]
    min: u32,
    #[prost(uint32, tag = "2")]
    max: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PeerIdentityBody {
    #[prost(bytes = "bytes", optional, tag = "1")]
    cluster: Option<Bytes>,
    #[prost(uint64, optional, tag = "2")]
    id: Option<u64>,
    #[prost(bytes = "bytes", tag = "3")]
    incarnation: Bytes,
    #[prost(uint64, tag = "4")]
    epoch: u64,
    #[prost(fixed64, tag = "5")]
    nonce: u64,
    #[prost(string, tag = "6")]
    address: String,
    #[prost(bool, tag = "7")]
    moved: bool,
    #[prost(string, tag = "8")]
    state_machine: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ExpectedIdentityBody {
    #[prost(uint64, optional, tag = "1")]
    id: Option<u64>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    incarnation: Option<Bytes>,
    #[prost(string, tag = "3")]
    address: String,
    #[prost(message, optional, tag = "4")]
    start: Option<StartBody>,
}

/// Encoding of a start of a member's process: its number and a random value.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct StartBody {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(fixed64, tag = "2")]
    nonce: u64,
}

/// Encoding of a server's membership state: new, member or removed.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct MembershipStateBody {
    /// 1 new, 2 member, 3 removed.
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(uint64, tag = "2")]
    removed_at: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ReportBody {
    #[prost(string, tag = "1")]
    address: String,
    #[prost(bytes = "bytes", tag = "2")]
    incarnation: Bytes,
    #[prost(oneof = "ViewBody", tags = "3, 4, 5")]
    view: Option<ViewBody>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum ViewBody {
    #[prost(message, tag = "3")]
    Gathering(GatheringBody),
    #[prost(message, tag = "4")]
    Formed(FormedBody),
    #[prost(message, tag = "5")]
    Joining(Empty),
}

#[derive(Clone, PartialEq, prost::Message)]
struct GatheringBody {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(uint64, tag = "2")]
    seen: u64,
    /// Initial members; the incarnation is empty until the initial member has been contacted.
    #[prost(message, repeated, tag = "3")]
    initial_members: Vec<InitialMemberBody>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct FormedBody {
    #[prost(bytes = "bytes", tag = "1")]
    cluster: Bytes,
    #[prost(message, repeated, tag = "2")]
    initial_members: Vec<InitialMemberBody>,
    #[prost(bool, tag = "3")]
    is_taken: bool,
    #[prost(uint64, tag = "4")]
    at: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct AdmitBody {
    #[prost(bytes = "bytes", tag = "1")]
    cluster: Bytes,
    #[prost(uint64, tag = "2")]
    id: u64,
    #[prost(bytes = "bytes", tag = "3")]
    incarnation: Bytes,
    #[prost(string, tag = "4")]
    address: String,
    #[prost(message, repeated, tag = "5")]
    initial_members: Vec<InitialMemberBody>,
    #[prost(uint64, tag = "6")]
    at: u64,
}

impl From<&Hello> for HelloBody {
    fn from(hello: &Hello) -> Self {
        Self {
            protocol: Some(hello.protocol.into()),
            role: match hello.role {
                Role::Peer => 1,
                Role::Client => 2,
                Role::InitialMember => 3,
                Role::Admission => 4,
                Role::Snapshot => 5,
            },
            from: Some((&hello.from).into()),
            to: Some((&hello.to).into()),
            starts: hello.starts.iter().map(|start| (*start).into()).collect(),
        }
    }
}

pub(super) fn decode_hello(fields: Fields, body: Bytes) -> Result<Hello, WireError> {
    let body: HelloBody = fields.decode(body)?;
    let role = match body.role {
        1 => Role::Peer,
        2 => Role::Client,
        3 => Role::InitialMember,
        4 => Role::Admission,
        5 => Role::Snapshot,
        role => return Err(WireError::Unsupported { what: "role", value: u64::from(role) }),
    };
    Ok(Hello {
        protocol: decode_protocols(fields, body.protocol)?,
        role,
        from: decode_peer_identity(fields, body.from)?,
        to: decode_expected_identity(fields, body.to.unwrap_or_default())?,
        starts: body.starts.into_iter().map(Into::into).collect(),
    })
}

impl From<&Welcome> for WelcomeBody {
    fn from(welcome: &Welcome) -> Self {
        Self {
            protocol: welcome.protocol,
            from: Some((&welcome.from).into()),
            membership_state: Some(welcome.membership_state.into()),
            frame_bytes_max: welcome.frame_bytes_max,
            has_start: welcome.has_start,
        }
    }
}

pub(super) fn decode_welcome(fields: Fields, body: Bytes) -> Result<Welcome, WireError> {
    let body: WelcomeBody = fields.decode(body)?;
    Ok(Welcome {
        protocol: body.protocol,
        from: decode_peer_identity(fields, body.from)?,
        membership_state: decode_membership_state(fields, body.membership_state)?,
        frame_bytes_max: body.frame_bytes_max,
        has_start: body.has_start,
    })
}

impl From<Protocols> for ProtocolsBody {
    fn from(protocols: Protocols) -> Self {
        Self { min: protocols.min, max: protocols.max }
    }
}

pub(super) fn decode_protocols(
    fields: Fields,
    body: Option<ProtocolsBody>,
) -> Result<Protocols, WireError> {
    let body = body.unwrap_or_default();
    if body.min > body.max {
        return Err(fields.invalid("a range of protocols that ends before it begins"));
    }
    Ok(Protocols { min: body.min, max: body.max })
}

impl From<&PeerIdentity> for PeerIdentityBody {
    fn from(party: &PeerIdentity) -> Self {
        Self {
            cluster: party.cluster.map(encode_u128),
            id: party.id.map(|id| id.0),
            incarnation: encode_u128(party.incarnation),
            epoch: party.epoch,
            nonce: party.nonce,
            address: party.address.clone(),
            moved: party.moved,
            state_machine: party.state_machine.clone(),
        }
    }
}

pub(super) fn decode_peer_identity(
    fields: Fields,
    body: Option<PeerIdentityBody>,
) -> Result<PeerIdentity, WireError> {
    let body = body.ok_or(fields.invalid("the identity of a server or client is missing"))?;
    if !body.state_machine.is_empty() && !is_state_machine_name(&body.state_machine) {
        return Err(fields.invalid("the name of a state machine is not valid"));
    }
    Ok(PeerIdentity {
        cluster: body.cluster.map(|bytes| fields.decode_u128(&bytes)).transpose()?,
        id: body.id.map(|id| fields.node_id(id)).transpose()?,
        incarnation: fields.decode_u128(&body.incarnation)?,
        epoch: body.epoch,
        nonce: body.nonce,
        address: body.address,
        moved: body.moved,
        state_machine: body.state_machine,
    })
}

impl From<&ExpectedIdentity> for ExpectedIdentityBody {
    fn from(believed: &ExpectedIdentity) -> Self {
        Self {
            id: believed.id.map(|id| id.0),
            incarnation: believed.incarnation.map(encode_u128),
            address: believed.address.clone(),
            start: believed.start.map(Into::into),
        }
    }
}

impl From<raftwright_log::Boot> for StartBody {
    fn from(start: raftwright_log::Boot) -> Self {
        Self { epoch: start.epoch, nonce: start.nonce }
    }
}

impl From<StartBody> for raftwright_log::Boot {
    fn from(body: StartBody) -> Self {
        Self { epoch: body.epoch, nonce: body.nonce }
    }
}

pub(super) fn decode_expected_identity(
    fields: Fields,
    body: ExpectedIdentityBody,
) -> Result<ExpectedIdentity, WireError> {
    Ok(ExpectedIdentity {
        id: body.id.map(|id| fields.node_id(id)).transpose()?,
        incarnation: body.incarnation.map(|bytes| fields.decode_u128(&bytes)).transpose()?,
        address: body.address,
        start: body.start.map(Into::into),
    })
}

impl From<MembershipState> for MembershipStateBody {
    fn from(membership_state: MembershipState) -> Self {
        match membership_state {
            MembershipState::New => Self { kind: 1, removed_at: 0 },
            MembershipState::Member => Self { kind: 2, removed_at: 0 },
            MembershipState::Removed { at } => Self { kind: 3, removed_at: at.0 },
        }
    }
}

pub(super) fn decode_membership_state(
    fields: Fields,
    body: Option<MembershipStateBody>,
) -> Result<MembershipState, WireError> {
    let body = body.unwrap_or_default();
    match body.kind {
        1 => Ok(MembershipState::New),
        2 => Ok(MembershipState::Member),
        3 => Ok(MembershipState::Removed { at: fields.index(body.removed_at)? }),
        kind => Err(WireError::Unsupported { what: "membership state", value: u64::from(kind) }),
    }
}

impl From<&Report> for ReportBody {
    fn from(report: &Report) -> Self {
        let view = match &report.view {
            View::Gathering { revision, seen, initial_members } => {
                ViewBody::Gathering(GatheringBody {
                    revision: *revision,
                    seen: *seen,
                    initial_members: initial_members
                        .iter()
                        .map(|(address, incarnation)| InitialMemberBody {
                            address: address.clone(),
                            incarnation: incarnation.map(encode_u128).unwrap_or_default(),
                        })
                        .collect(),
                })
            }
            View::Formed(formed, address_use) => ViewBody::Formed(FormedBody {
                cluster: encode_u128(formed.cluster),
                initial_members: initial_member_bodies(&formed.initial_members),
                is_taken: address_use.is_taken,
                at: address_use.at.0,
            }),
            View::Joining => ViewBody::Joining(Empty {}),
        };
        Self {
            address: report.address.clone(),
            incarnation: encode_u128(report.incarnation),
            view: Some(view),
        }
    }
}

pub(super) fn decode_report(fields: Fields, body: Bytes) -> Result<Report, WireError> {
    let body: ReportBody = fields.decode(body)?;
    let view = match fields.require_known(body.view, "an initial member's view")? {
        ViewBody::Gathering(view) => {
            let mut initial_members = BTreeMap::new();
            for initial_member in view.initial_members {
                let met = !initial_member.incarnation.is_empty();
                let incarnation =
                    met.then(|| fields.decode_u128(&initial_member.incarnation)).transpose()?;
                if initial_members.insert(initial_member.address, incarnation).is_some() {
                    return Err(fields.invalid("one initial member twice"));
                }
            }
            View::Gathering { revision: view.revision, seen: view.seen, initial_members }
        }
        ViewBody::Formed(formed) => View::Formed(
            Formed {
                cluster: fields.decode_u128(&formed.cluster)?,
                initial_members: decode_initial_members(fields, formed.initial_members)?,
            },
            AddressUse { is_taken: formed.is_taken, at: fields.index(formed.at)? },
        ),
        ViewBody::Joining(Empty {}) => View::Joining,
    };
    Ok(Report { address: body.address, incarnation: fields.decode_u128(&body.incarnation)?, view })
}

impl From<&Admit> for AdmitBody {
    fn from(admit: &Admit) -> Self {
        Self {
            cluster: encode_u128(admit.cluster),
            id: admit.id.0,
            incarnation: encode_u128(admit.incarnation),
            address: admit.address.clone(),
            initial_members: initial_member_bodies(&admit.initial_members),
            at: admit.at.0,
        }
    }
}

pub(super) fn decode_admit(fields: Fields, body: Bytes) -> Result<Admit, WireError> {
    let body: AdmitBody = fields.decode(body)?;
    let at = fields.index(body.at)?;
    if at == Index(0) {
        return Err(fields.invalid("a member added by no entry"));
    }
    Ok(Admit {
        cluster: fields.decode_u128(&body.cluster)?,
        id: fields.node_id(body.id)?,
        incarnation: fields.decode_u128(&body.incarnation)?,
        address: body.address,
        initial_members: decode_initial_members(fields, body.initial_members)?,
        at,
    })
}

fn initial_member_bodies(initial_members: &[InitialMember]) -> Vec<InitialMemberBody> {
    let body = |initial_member: &InitialMember| InitialMemberBody {
        address: initial_member.address.clone(),
        incarnation: encode_u128(initial_member.incarnation),
    };
    initial_members.iter().map(body).collect()
}

/// Checks a received list of a cluster's initial members: not empty, in the order of their
/// addresses, without duplicates. The list is written into the file NODE, which may only contain
/// valid addresses.
fn decode_initial_members(
    fields: Fields,
    bodies: Vec<InitialMemberBody>,
) -> Result<Vec<InitialMember>, WireError> {
    let initial_members = bodies
        .into_iter()
        .map(|body| {
            let incarnation = fields.decode_u128(&body.incarnation)?;
            let address = fields.address(body.address)?;
            Ok(InitialMember { address, incarnation })
        })
        .collect::<Result<Vec<_>, WireError>>()?;
    let in_order = initial_members.windows(2).all(|pair| match pair {
        [first, second] => first.address < second.address,
        _ => false,
    });
    if initial_members.is_empty() || !in_order {
        return Err(fields.invalid("a list of initial members that is empty or out of order"));
    }
    Ok(initial_members)
}
