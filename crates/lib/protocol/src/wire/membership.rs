//! Encodes a cluster configuration as the payload of a log entry: a version byte, followed by a
//! protobuf message.
//!
//! The encoding is deterministic, so equal configurations have identical bytes on all members.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use raftwright_core::{
    ChangeKind, ChangeOutcome, Member, Membership, NodeId, OUTCOMES_MAX, PendingChange, RequestId,
};

use super::WireError;
use super::body::{Decoded, Fields, encode_u128, unknown};
use super::frame::Kind;
use super::pb::pending_change::Kind as ChangeKindBody;
use super::pb::{self};

/// Version of the encoding, stored in the first byte of the payload.
const MEMBERSHIP_VERSION: u8 = 1;

/// Maximum size of the payload in bytes. A larger payload is rejected without being decoded.
pub const MEMBERSHIP_BYTES_MAX: usize = 1024 * 1024;

/// Encodes a cluster configuration as the payload of its log entry.
#[must_use]
pub fn encode_membership(membership: &Membership) -> Bytes {
    let body = pb::Membership {
        initial_members: membership.initial_members,
        members: membership
            .members
            .iter()
            .map(|(id, member)| pb::Member {
                id: id.0,
                address: member.address.clone(),
                incarnation: encode_u128(member.incarnation),
            })
            .collect(),
        voters: id_numbers(&membership.voters),
        old_voters: membership
            .old_voters
            .as_ref()
            .map(|old| pb::OldVoters { ids: id_numbers(old) }),
        pending_change: membership.pending_change.as_ref().map(|pending| pb::PendingChange {
            request: encode_u128(pending.request.0),
            kind: Some(match pending.kind {
                ChangeKind::Promote(id) => ChangeKindBody::Promote(id.0),
                ChangeKind::Remove(id) => ChangeKindBody::Remove(id.0),
                ChangeKind::Demote(id) => ChangeKindBody::Demote(id.0),
                ChangeKind::Replace { old, new } => {
                    ChangeKindBody::Replace(pb::Replace { old: old.0, new: new.0 })
                }
            }),
        }),
        outcomes: membership.outcomes.iter().map(outcome_body).collect(),
    };
    let mut payload = BytesMut::with_capacity(1 + body.encoded_len());
    payload.put_u8(MEMBERSHIP_VERSION);
    body.encode_raw(&mut payload);
    payload.freeze()
}

/// Decodes and validates a cluster configuration from the payload of its log entry.
pub fn decode_membership(payload: &Bytes) -> Result<Membership, WireError> {
    let fields = Fields(Kind::Message);
    let (&version, _) =
        payload.split_first().ok_or(fields.invalid("the configuration entry is empty"))?;
    if version != MEMBERSHIP_VERSION {
        return Err(unknown("configuration entry version", version.into()));
    }
    if payload.len() > MEMBERSHIP_BYTES_MAX {
        return Err(fields.invalid("the configuration entry is too large"));
    }
    fields.decode::<pb::Membership>(payload.slice(1..))?.validate(fields)
}

fn id_numbers(set: &BTreeSet<NodeId>) -> Vec<u64> {
    set.iter().map(|id| id.0).collect()
}

fn outcome_body((request, outcome): &(RequestId, ChangeOutcome)) -> pb::ChangeOutcome {
    let (kind, id, address) = match outcome {
        ChangeOutcome::Added { id, address } => (1, id, address),
        ChangeOutcome::Removed { id, address } => (2, id, address),
        ChangeOutcome::Undone { id, address } => (3, id, address),
        ChangeOutcome::Demoted { id, address } => (4, id, address),
        ChangeOutcome::Updated { id, address } => (5, id, address),
        ChangeOutcome::Replaced { id, address, .. } => (6, id, address),
    };
    let (old, old_address) = match outcome {
        ChangeOutcome::Replaced { old, old_address, .. } => (old.0, old_address.clone()),
        _ => (0, String::new()),
    };
    let request = encode_u128(request.0);
    let address = address.clone();
    pb::ChangeOutcome { request, kind, id: id.0, address, old, old_address }
}

impl pb::Membership {
    fn validate(self, fields: Fields) -> Decoded<Membership> {
        let mut members = BTreeMap::new();
        for body in self.members {
            let id = fields.node_id(body.id)?;
            let incarnation = fields.decode_u128(&body.incarnation)?;
            let member = Member { address: body.address, incarnation };
            if members.insert(id, member).is_some() {
                return Err(fields.invalid("the configuration lists a member twice"));
            }
        }
        let voters = voters_of(fields, &members, &self.voters)?;
        let old_voters =
            self.old_voters.map(|old| voters_of(fields, &members, &old.ids)).transpose()?;
        if self.outcomes.len() > OUTCOMES_MAX {
            return Err(fields.invalid("the configuration records too many change outcomes"));
        }
        let outcomes = self
            .outcomes
            .into_iter()
            .map(|body| body.validate(fields))
            .collect::<Result<_, _>>()?;
        let pending_change = self.pending_change.map(|body| body.validate(fields)).transpose()?;
        // The IDs of later members are derived from this number, so it has the same upper limit as
        // an index.
        let initial_members = fields.index(self.initial_members)?.0;
        Ok(Membership { initial_members, members, voters, old_voters, pending_change, outcomes })
    }
}

/// Validates a list of voters in a received configuration. The list must not be empty or contain
/// duplicates, and every voter must be a member.
fn voters_of(
    fields: Fields,
    members: &BTreeMap<NodeId, Member>,
    ids: &[u64],
) -> Decoded<BTreeSet<NodeId>> {
    let voters: BTreeSet<NodeId> = ids.iter().copied().map(NodeId).collect();
    if voters.is_empty() {
        return Err(fields.invalid("the configuration has no voters"));
    }
    if voters.len() != ids.len() {
        return Err(fields.invalid("the configuration lists a voter twice"));
    }
    if !voters.iter().all(|id| members.contains_key(id)) {
        return Err(fields.invalid("the configuration has a voter that is not a member"));
    }
    Ok(voters)
}

impl pb::PendingChange {
    fn validate(self, fields: Fields) -> Decoded<PendingChange> {
        let kind = match self.kind.ok_or_else(|| unknown("membership change type", 0))? {
            ChangeKindBody::Promote(id) => ChangeKind::Promote(fields.node_id(id)?),
            ChangeKindBody::Remove(id) => ChangeKind::Remove(fields.node_id(id)?),
            ChangeKindBody::Demote(id) => ChangeKind::Demote(fields.node_id(id)?),
            ChangeKindBody::Replace(pb::Replace { old, new }) => {
                ChangeKind::Replace { old: fields.node_id(old)?, new: fields.node_id(new)? }
            }
        };
        Ok(PendingChange { request: RequestId(fields.decode_u128(&self.request)?), kind })
    }
}

impl pb::ChangeOutcome {
    fn validate(self, fields: Fields) -> Decoded<(RequestId, ChangeOutcome)> {
        let id = fields.node_id(self.id)?;
        let address = self.address;
        let outcome = match self.kind {
            1 => ChangeOutcome::Added { id, address },
            2 => ChangeOutcome::Removed { id, address },
            3 => ChangeOutcome::Undone { id, address },
            4 => ChangeOutcome::Demoted { id, address },
            5 => ChangeOutcome::Updated { id, address },
            6 => {
                let old = fields.node_id(self.old)?;
                let old_address = self.old_address;
                ChangeOutcome::Replaced { id, address, old, old_address }
            }
            kind => return Err(unknown("membership change outcome", kind)),
        };
        Ok((RequestId(fields.decode_u128(&self.request)?), outcome))
    }
}
