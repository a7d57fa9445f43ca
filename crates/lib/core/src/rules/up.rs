//! Decides which members are *up*, which means that they can append the leader's next entries. Every
//! check before a membership change or a planned restart uses this definition.
//!
//! Responding is not enough, because a member whose disk is full or hangs still answers heartbeats.
//! If one of three voters is in that state, removing another one would stop all writes.
//!
//! Lag and disk space are measured against what a quorum achieves. A cluster whose disks are all slow
//! or nearly full can therefore still replace its members.

use crate::interface::input::Room;
use crate::interface::types::{NodeId, Time};
use crate::raft::Raft;
use crate::state::progress::{PeerProgress, ProgressState};
use crate::state::role::RoleState;

impl Raft {
    /// Returns `true` if the member `id`, which may be this one, can append entries: it responds,
    /// stores committed entries in time, and has disk space. Only the leader knows this, so other
    /// members always return `false`.
    #[must_use]
    pub fn is_up(&self, id: NodeId) -> bool {
        self.keeps_pace(id) && self.has_room(id)
    }

    /// Returns what the last [`Input::Room`](crate::Input::Room) said about the member `id`.
    #[must_use]
    pub fn room_of(&self, id: NodeId) -> Room {
        self.rooms.get(&id).copied().unwrap_or(Room::Everything)
    }

    /// Returns `true` if the member `id` has room for a membership change, and for every other kind
    /// of entry that the cluster can commit now.
    pub(crate) fn has_room(&self, id: NodeId) -> bool {
        let usable = |id| if self.keeps_pace(id) { self.room_of(id) } else { Room::Nothing };
        let of_quorum = self.membership().highest_quorum_value(usable).unwrap_or(Room::Nothing);
        self.room_of(id) >= of_quorum.max(Room::Changes)
    }

    /// Returns `true` if the member `id` is this leader, or is connected and has responded to it
    /// within the last election timeout.
    pub(crate) fn hears_from(&self, id: NodeId) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let since = Time(self.now - Time(self.config.election_timeout));
        let is_connected = self.links.get(&id).is_some_and(|link| link.up);
        id == self.id || (is_connected && leader.answered_since(id, since))
    }

    /// Samples the commit index once per election timeout, and makes the previous sample due. A
    /// member thus has between one and two election timeouts to store a committed entry.
    pub(crate) fn advance_due_index(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (sampled_at, index) = leader.commit_sample;
        if self.now - sampled_at >= self.config.election_timeout {
            leader.due_index = leader.due_index.max(index);
            leader.commit_sample = (self.now, self.commit_index);
        }
    }

    /// Returns `true` if the member `id` responds, and has stored the entries that are due.
    fn keeps_pace(&self, id: NodeId) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let due = leader.due_index.min(self.commit_index);
        if id == self.id {
            return self.durable_index() >= due;
        }
        let has_stored =
            |peer: &PeerProgress| peer.match_index >= due && peer.state != ProgressState::Snapshot;
        self.hears_from(id) && leader.progress.get(&id).is_some_and(has_stored)
    }
}
