//! Replicates the data that members publish about themselves, such as their names.
//!
//! Members exchange this data when they connect. The leader also records it in the log, so that the
//! cluster still knows a member's name while that member is down.
//!
//! Only the data of members that have a name is recorded. An application that does not name its
//! members gets no such log entries.

use std::sync::Arc;

use raftwright_core::{NodeId, Time};
use raftwright_log::Kind;
use raftwright_protocol::MemberData;
use raftwright_protocol::keyring::KEYRING;
use raftwright_protocol::member_data::{DataByMember, MEMBER_NAME, encode_member_data};

use crate::replica::{Machine, Replica, Summary};

impl Replica {
    /// Proposes an entry with the member data that differs from the replicated copy. Does nothing
    /// unless this member is the leader.
    ///
    /// `running` must contain only members that are running now. Data that a stopped member
    /// published earlier may be older than the replicated copy.
    pub(crate) fn record_member_data<'a>(
        &mut self,
        now: Time,
        running: impl Iterator<Item = (NodeId, &'a MemberData)>,
        for_keyring: Option<MemberData>,
    ) {
        if !self.raft.is_leader() || !self.own_entries.are_applied(&self.machine) {
            return;
        }
        let changed = running.filter(|(id, data)| self.machine.needs_record(*id, data));
        let mut changed: DataByMember = changed.map(|(id, data)| (id, data.clone())).collect();
        changed.extend(for_keyring.map(|data| (KEYRING, data)));
        if changed.is_empty() || !self.accepts_entries() {
            return;
        }

        self.begin_call(now);
        self.propose_own_entry(now, Kind::MEMBER_DATA, encode_member_data(&changed));
    }
}

impl Summary {
    /// Returns the replicated copy of the data that the members have published.
    #[must_use]
    pub const fn member_data(&self) -> &Arc<DataByMember> {
        &self.member_data
    }

    fn needs_record(&self, id: NodeId, data: &MemberData) -> bool {
        match self.member_data.get(&id) {
            Some(recorded) => recorded != data,
            None => {
                data.contains_key(MEMBER_NAME)
                    && self.final_membership().1.members.contains_key(&id)
            }
        }
    }
}

impl Machine {
    /// Stores the given member data, skipping any member that was removed after the entry was
    /// proposed. The keyring only grows: a key or a pass is never replaced.
    pub(crate) fn apply_member_data(&mut self, mut members: DataByMember) {
        if let Some(mut added) = members.remove(&KEYRING) {
            let all = Arc::make_mut(&mut self.summary.member_data);
            added.extend(all.remove(&KEYRING).unwrap_or_default());
            all.insert(KEYRING, added);
        }
        members.retain(|id, _| self.final_membership().1.members.contains_key(id));
        Arc::make_mut(&mut self.summary.member_data).extend(members);
    }
}
