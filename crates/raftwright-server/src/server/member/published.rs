//! The data that members publish, and the list of members for the program.
//!
//! A member's data is fixed while its process runs, and all members connect to each other. So the handshake carries
//! the data, which needs neither a log entry nor a leader. Safety does not depend on it.

use std::collections::BTreeMap;

use raftwright_core::{Index, NodeId};
use raftwright_protocol::{KnownMember, MemberData};

use super::Member;
use crate::replica::known_members;

/// The latest data of each member, including this member.
#[derive(Debug)]
pub(super) struct Published {
    data: BTreeMap<NodeId, MemberData>,
    /// Index of the configuration that [`Member::take_members`] last returned; `None` if the data has changed since.
    taken: Option<Index>,
}

impl Published {
    pub(super) fn new(me: NodeId, own: MemberData) -> Self {
        Self { data: [(me, own)].into(), taken: None }
    }

    pub(super) fn get(&self, member: NodeId, name: &str) -> Option<&str> {
        self.data.get(&member)?.get(name).map(String::as_str)
    }

    /// Fills in the `data` of each of these members.
    pub(super) fn add_to(&self, members: &mut [KnownMember]) {
        for member in members {
            member.data = member.id.and_then(|id| self.data.get(&id)).cloned().unwrap_or_default();
        }
    }
}

impl Member {
    /// Records the data of a peer whose connection is bound. The peer may be in no known configuration yet.
    pub(super) fn note_member_data(&mut self, peer: NodeId, data: MemberData) {
        let configurations = [self.replica.raft().membership(), self.replica.final_membership().1];
        self.published.data.retain(|id, _| {
            *id == self.me.id
                || self.connections.inbound(*id).is_some()
                || configurations.iter().any(|known| known.members.contains_key(id))
        });
        self.published.data.insert(peer, data);
        self.published.taken = None;
    }

    /// Returns the members of the last applied configuration that is not joint, if they or their data may have changed
    /// since the last call.
    pub fn take_members(&mut self) -> Option<Vec<KnownMember>> {
        let (at, membership) = self.replica.final_membership();
        (self.published.taken.replace(at) != Some(at)).then(|| {
            let mut members = known_members(membership);
            self.published.add_to(&mut members);
            members
        })
    }
}
