//! Converts the messages that establish a server's identity to and from protobuf: `Hello`,
//! `Welcome`, `Bootstrap` and `Admit`.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::Index;
use raftwright_log::{Boot, Lineage, is_state_machine_name};

use super::Admit;
use super::body::{Decoded, Fields, encode_u128, unknown};
use super::pb::bootstrap::View as ViewBody;
use super::pb::{self, Empty};
use crate::bootstrap::{AddressUse, Formed, InitialMember, Report, View};
use crate::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role, Welcome};
use crate::status::{MEMBER_DATA_BYTES_MAX, MembershipState, member_data_bytes};

impl From<&Hello> for pb::Hello {
    fn from(hello: &Hello) -> Self {
        Self {
            protocol: Some(hello.protocol.into()),
            role: hello.role as u32,
            from: Some((&hello.from).into()),
            to: Some((&hello.to).into()),
        }
    }
}

pub(super) fn decode_hello(fields: Fields, body: Bytes) -> Decoded<Hello> {
    let body: pb::Hello = fields.decode(body)?;
    let role = Role::try_from(body.role).map_err(|_| unknown("role", body.role))?;
    Ok(Hello {
        protocol: decode_protocols(fields, body.protocol)?,
        role,
        from: decode_peer_identity(fields, body.from)?,
        to: decode_expected_identity(fields, body.to.unwrap_or_default())?,
    })
}

impl From<&Welcome> for pb::Welcome {
    fn from(welcome: &Welcome) -> Self {
        Self {
            protocol: welcome.protocol,
            from: Some((&welcome.from).into()),
            membership_state: Some(welcome.membership_state.into()),
            has_start: welcome.has_start,
        }
    }
}

pub(super) fn decode_welcome(fields: Fields, body: Bytes) -> Decoded<Welcome> {
    let body: pb::Welcome = fields.decode(body)?;
    Ok(Welcome {
        protocol: body.protocol,
        from: decode_peer_identity(fields, body.from)?,
        membership_state: decode_membership_state(fields, body.membership_state)?,
        has_start: body.has_start,
    })
}

impl From<Protocols> for pb::Protocols {
    fn from(protocols: Protocols) -> Self {
        Self { min: protocols.min, max: protocols.max }
    }
}

pub(super) fn decode_protocols(fields: Fields, body: Option<pb::Protocols>) -> Decoded<Protocols> {
    let body = body.unwrap_or_default();
    if body.min > body.max {
        return Err(fields.invalid("the minimum protocol version exceeds the maximum"));
    }
    Ok(Protocols { min: body.min, max: body.max })
}

impl From<&PeerIdentity> for pb::PeerIdentity {
    fn from(party: &PeerIdentity) -> Self {
        Self {
            cluster: party.cluster.map(encode_u128),
            id: party.id.map(|id| id.0),
            incarnation: encode_u128(party.incarnation),
            epoch: party.epoch,
            nonce: party.nonce,
            address: party.address.clone(),
            recorded_at: party.recorded_at.0,
            predecessors: party.lineage.predecessors.iter().copied().map(encode_u128).collect(),
            replaced: party.lineage.replaced.iter().copied().map(encode_u128).collect(),
            service: party.has_quorum.then_some(pb::Service { has_quorum: true }),
            badge: party.badge.map(encode_u128),
            former_id: party.former_id.map(|id| id.0),
            state_machine: party.state_machine.clone(),
            data: party.data.clone(),
        }
    }
}

pub(super) fn decode_peer_identity(
    fields: Fields,
    body: Option<pb::PeerIdentity>,
) -> Decoded<PeerIdentity> {
    let body = body.ok_or(fields.invalid("the identity of a server or client is missing"))?;
    if !body.state_machine.is_empty() && !is_state_machine_name(&body.state_machine) {
        return Err(fields.invalid("the state machine name is invalid"));
    }
    if member_data_bytes(&body.data) > MEMBER_DATA_BYTES_MAX {
        return Err(fields.invalid("the member's metadata is too large"));
    }
    Ok(PeerIdentity {
        cluster: fields.optional_u128(body.cluster)?,
        id: body.id.map(|id| fields.node_id(id)).transpose()?,
        incarnation: fields.decode_u128(&body.incarnation)?,
        epoch: body.epoch,
        nonce: body.nonce,
        address: body.address,
        recorded_at: fields.index(body.recorded_at)?,
        lineage: decode_lineage(fields, &body.predecessors, &body.replaced)?,
        has_quorum: body.service.is_some_and(|service| service.has_quorum),
        badge: fields.optional_u128(body.badge)?,
        former_id: body.former_id.map(|id| fields.node_id(id)).transpose()?,
        state_machine: body.state_machine,
        data: body.data,
    })
}

impl From<&ExpectedIdentity> for pb::ExpectedIdentity {
    fn from(believed: &ExpectedIdentity) -> Self {
        Self {
            id: believed.id.map(|id| id.0),
            incarnation: believed.incarnation.map(encode_u128),
            address: believed.address.clone(),
            start: believed.start.map(|Boot { epoch, nonce }| pb::Start { epoch, nonce }),
        }
    }
}

pub(super) fn decode_expected_identity(
    fields: Fields,
    body: pb::ExpectedIdentity,
) -> Decoded<ExpectedIdentity> {
    Ok(ExpectedIdentity {
        id: body.id.map(|id| fields.node_id(id)).transpose()?,
        incarnation: fields.optional_u128(body.incarnation)?,
        address: body.address,
        start: body.start.map(|pb::Start { epoch, nonce }| Boot { epoch, nonce }),
    })
}

impl From<MembershipState> for pb::MembershipState {
    fn from(membership_state: MembershipState) -> Self {
        match membership_state {
            MembershipState::New => Self { kind: 1, removed_at: 0 },
            MembershipState::Member => Self { kind: 2, removed_at: 0 },
            MembershipState::Removed { at } => Self { kind: 3, removed_at: at.0 },
        }
    }
}

fn decode_membership_state(
    fields: Fields,
    body: Option<pb::MembershipState>,
) -> Decoded<MembershipState> {
    let body = body.unwrap_or_default();
    match body.kind {
        1 => Ok(MembershipState::New),
        2 => Ok(MembershipState::Member),
        3 => Ok(MembershipState::Removed { at: fields.index(body.removed_at)? }),
        kind => Err(unknown("membership state", kind)),
    }
}

impl From<&Report> for pb::Bootstrap {
    fn from(report: &Report) -> Self {
        let view = match &report.view {
            View::Gathering { revision, seen, initial_members, awaits_backup } => {
                ViewBody::Gathering(pb::Gathering {
                    revision: *revision,
                    seen: *seen,
                    awaits_backup: *awaits_backup,
                    initial_members: initial_members
                        .iter()
                        .map(|(address, incarnation)| pb::InitialMember {
                            address: address.clone(),
                            incarnation: incarnation.map(encode_u128).unwrap_or_default(),
                        })
                        .collect(),
                })
            }
            View::Formed(formed, address_use) => ViewBody::Formed(pb::Formed {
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

pub(super) fn decode_report(fields: Fields, body: Bytes) -> Decoded<Report> {
    let body: pb::Bootstrap = fields.decode(body)?;
    let view = match body.view.ok_or_else(|| unknown("bootstrap state", 0))? {
        ViewBody::Gathering(view) => {
            let mut initial_members = BTreeMap::new();
            for initial_member in view.initial_members {
                // The incarnation is empty if the sender has not contacted this member yet.
                let known = Some(initial_member.incarnation).filter(|it| !it.is_empty());
                let incarnation = fields.optional_u128(known)?;
                if initial_members.insert(initial_member.address, incarnation).is_some() {
                    return Err(fields.invalid("an initial member is listed twice"));
                }
            }
            View::Gathering {
                revision: view.revision,
                seen: view.seen,
                initial_members,
                awaits_backup: view.awaits_backup,
            }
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

impl From<&Admit> for pb::Admit {
    fn from(admit: &Admit) -> Self {
        Self {
            cluster: encode_u128(admit.cluster),
            id: admit.id.0,
            incarnation: encode_u128(admit.incarnation),
            address: admit.address.clone(),
            initial_members: initial_member_bodies(&admit.initial_members),
            at: admit.at.0,
            predecessors: admit.lineage.predecessors.iter().copied().map(encode_u128).collect(),
            replaced: admit.lineage.replaced.iter().copied().map(encode_u128).collect(),
        }
    }
}

pub(super) fn decode_admit(fields: Fields, body: Bytes) -> Decoded<Admit> {
    let body: pb::Admit = fields.decode(body)?;
    let at = fields.index(body.at)?;
    if at == Index(0) {
        return Err(fields.invalid("the member's configuration index is zero"));
    }
    Ok(Admit {
        cluster: fields.decode_u128(&body.cluster)?,
        id: fields.node_id(body.id)?,
        incarnation: fields.decode_u128(&body.incarnation)?,
        address: body.address,
        initial_members: decode_initial_members(fields, body.initial_members)?,
        lineage: decode_lineage(fields, &body.predecessors, &body.replaced)?,
        at,
    })
}

fn decode_lineage(fields: Fields, ids: &[Bytes], replaced: &[Bytes]) -> Decoded<Lineage> {
    if ids.len() > Lineage::PREDECESSORS_MAX {
        return Err(fields.invalid("the cluster has too many predecessors"));
    }
    let mut lineage = Lineage::default();
    for id in ids {
        lineage.add(fields.decode_u128(id)?, replaced.contains(id));
    }
    Ok(lineage)
}

fn initial_member_bodies(initial_members: &[InitialMember]) -> Vec<pb::InitialMember> {
    let body = |initial_member: &InitialMember| pb::InitialMember {
        address: initial_member.address.clone(),
        incarnation: encode_u128(initial_member.incarnation),
    };
    initial_members.iter().map(body).collect()
}

/// Validates a received list of initial members. The list must be non-empty, sorted by address and
/// free of duplicates. Each address must be valid, because the list will be written to the `NODE`
/// file in the data directory.
fn decode_initial_members(
    fields: Fields,
    bodies: Vec<pb::InitialMember>,
) -> Decoded<Vec<InitialMember>> {
    let mut initial_members = Vec::new();
    for body in bodies {
        let incarnation = fields.decode_u128(&body.incarnation)?;
        initial_members.push(InitialMember { address: fields.address(body.address)?, incarnation });
    }
    let in_order = initial_members.is_sorted_by(|first, second| first.address < second.address);
    if initial_members.is_empty() || !in_order {
        return Err(fields.invalid("the list of initial members is empty or not sorted"));
    }
    Ok(initial_members)
}
