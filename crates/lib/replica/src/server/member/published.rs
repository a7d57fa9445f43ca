//! Tracks the data that members publish about themselves, such as their client URLs, and provides
//! the member list for the application.
//!
//! A member's data does not change while its process runs, and all members connect to each other.
//! The data can therefore travel in the handshake, which needs neither a log entry nor a leader.
//! The leader also records the data in the log, so that it remains available while the member is
//! down. Safety does not depend on this data.

use std::sync::Arc;

use raftwright_core::{Index, NodeId, Time};
use raftwright_protocol::member_data::DataByMember;
use raftwright_protocol::{KnownMember, MemberData};

use super::Member;
use crate::replica::known_members;

/// This member's own data, and the data from the latest handshake of each peer.
#[derive(Debug)]
pub(super) struct Published {
    data: DataByMember,
    /// The configuration index and the data in the log at the last result of
    /// [`Member::take_members`]. `None` if `data` has changed since then.
    taken: Option<(Index, Arc<DataByMember>)>,
}

impl Published {
    pub(super) fn new(me: NodeId, own: MemberData) -> Self {
        Self { data: [(me, own)].into(), taken: None }
    }
}

impl Member {
    /// Fills in the `data` of each member.
    ///
    /// For a running member, the data from its handshake takes precedence. For a disconnected
    /// member, the log takes precedence, because the member may have restarted with different data
    /// since its last handshake with this member.
    pub(super) fn add_member_data(&self, members: &mut [KnownMember]) {
        for member in members {
            let Some(id) = member.id else { continue };
            let published = self.published.data.get(&id);
            let recorded = self.replica.summary().member_data().get(&id);
            let is_running = id == self.me.id || self.connections.is_connected(id);
            let data = if is_running { published.or(recorded) } else { recorded.or(published) };
            member.data = data.cloned().unwrap_or_default();
        }
    }

    /// Records the data of this member and of all connected members in the log, if this member is
    /// the leader. Also completes the keyring.
    pub(super) fn record_member_data(&mut self, now: Time) {
        let all = self.published.data.iter().map(|(id, data)| (*id, data));
        let running = all.filter(|(id, _)| *id == self.me.id || self.connections.is_connected(*id));
        let additions = self.keyring_additions();
        self.replica.record_member_data(now, running, additions);
    }

    /// Stores the data of a peer whose connection has just been bound, and drops the data of former
    /// members. The peer may not be in any configuration that this member knows yet.
    pub(super) fn note_member_data(&mut self, peer: NodeId, data: MemberData) {
        let configurations =
            [self.replica.raft().membership(), self.replica.summary().final_membership().1];
        self.published.data.retain(|id, _| {
            *id == self.me.id
                || self.connections.inbound(*id).is_some()
                || configurations.iter().any(|known| known.members.contains_key(id))
        });
        self.published.data.insert(peer, data);
        self.published.taken = None;
    }

    /// Returns the members of the last applied non-joint configuration. Returns `None` if neither
    /// the members nor their data can have changed since the last call.
    pub fn take_members(&mut self) -> Option<Vec<KnownMember>> {
        let (at, membership) = self.replica.summary().final_membership();
        let recorded = self.replica.summary().member_data();
        if let Some((index, data)) = &self.published.taken
            && *index == at
            && Arc::ptr_eq(data, recorded)
        {
            return None;
        }
        self.published.taken = Some((at, Arc::clone(recorded)));
        let mut members = known_members(membership);
        self.add_member_data(&mut members);
        Some(members)
    }
}
