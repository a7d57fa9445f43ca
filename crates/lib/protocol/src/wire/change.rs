//! Converts membership changes and their results to and from protobuf, as part of a `Request` or a
//! `Reply`.

use raftwright_core::RequestId;

use super::body::{Decoded, Fields, encode_u128, unknown};
use super::pb::{self};
use crate::request::{Changed, MemberChange, MemberName, Request};

impl pb::Change {
    pub(super) fn of(request: RequestId, change: &MemberChange) -> Self {
        let to = match change {
            MemberChange::Replace { new: to, .. } | MemberChange::Update { address: to, .. } => to,
            _ => "",
        };
        let (address, id) = match change.subject() {
            MemberName::Id(id) => (String::new(), Some(id.0)),
            MemberName::Address(address) => (address, None),
        };
        Self { request: encode_u128(request.0), address, id, to: to.into() }
    }

    /// Converts the body into a request to add a server. The server is identified by its address,
    /// because it has no ID yet.
    pub(super) fn into_add_request(
        self,
        fields: Fields,
        change: impl FnOnce(String) -> MemberChange,
    ) -> Decoded<Request> {
        let request = RequestId(fields.decode_u128(&self.request)?);
        let address = fields.client_given_address(self.address)?;
        Ok(Request::Change { request, change: change(address) })
    }

    /// Converts the body into a request that changes an existing member. `change` receives the
    /// member and the address in the `to` field.
    pub(super) fn into_member_request(
        self,
        fields: Fields,
        change: impl FnOnce(MemberName, String) -> MemberChange,
    ) -> Decoded<Request> {
        let request = RequestId(fields.decode_u128(&self.request)?);
        let name = match self.id {
            Some(id) => MemberName::Id(fields.node_id(id)?),
            None => MemberName::Address(fields.client_given_address(self.address)?),
        };
        Ok(Request::Change { request, change: change(name, fields.client_given_address(self.to)?) })
    }
}

impl From<&Changed> for pb::Changed {
    fn from(changed: &Changed) -> Self {
        let (kind, id, address) = match changed {
            Changed::Added { id, address } => (1, id, address),
            Changed::AlreadyMember { id, address } => (2, id, address),
            Changed::Removed { id, address } => (3, id, address),
            Changed::Undone { id, address } => (4, id, address),
            Changed::Demoted { id, address } => (5, id, address),
            Changed::AlreadyLearner { id, address } => (6, id, address),
            Changed::Replaced { id, address, .. } => (7, id, address),
            Changed::Updated { id, address } => (8, id, address),
        };
        let (old, old_address) = match changed {
            Changed::Replaced { old, old_address, .. } => (old.0, old_address.clone()),
            _ => (0, String::new()),
        };
        Self { kind, id: id.0, address: address.clone(), old, old_address }
    }
}

impl pb::Changed {
    pub(super) fn validate(self, fields: Fields) -> Decoded<Changed> {
        let id = fields.node_id(self.id)?;
        let address = self.address;
        Ok(match self.kind {
            1 => Changed::Added { id, address },
            2 => Changed::AlreadyMember { id, address },
            3 => Changed::Removed { id, address },
            4 => Changed::Undone { id, address },
            5 => Changed::Demoted { id, address },
            6 => Changed::AlreadyLearner { id, address },
            7 => {
                let old = fields.node_id(self.old)?;
                let old_address = self.old_address;
                Changed::Replaced { id, address, old, old_address }
            }
            8 => Changed::Updated { id, address },
            kind => return Err(unknown("membership change result", kind)),
        })
    }
}
