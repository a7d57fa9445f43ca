//! The replicated copy of what members publish, so that a member that is down keeps its name at all others.
//!
//! Only the data of members with a name is recorded. A program that names no members gets no such entries.

use std::sync::Arc;

use raftwright_core::{NodeId, Time};
use raftwright_log::Kind;
use raftwright_protocol::MemberData;
use raftwright_protocol::member_data::{DataByMember, MEMBER_NAME, encode_member_data};

use super::proposals::{EntryHeader, QueuedRequest};
use super::{Machine, Origin, Replica};

impl Replica {
    /// Proposes the data that differs from the recorded one, if this member leads. `running` must have only members
    /// that run now: what an earlier start has published may be older than the record.
    pub(crate) fn record_member_data<'a>(
        &mut self,
        now: Time,
        running: impl Iterator<Item = (NodeId, &'a MemberData)>,
    ) {
        // Until then, an entry that changes the record may still be on its way.
        let is_ready = self.raft.is_leader() && self.machine.applied() >= self.own_command_at;
        if !is_ready {
            return;
        }
        let changed = running.filter(|(id, data)| self.machine.needs_record(*id, data));
        let changed: DataByMember = changed.map(|(id, data)| (id, data.clone())).collect();
        if changed.is_empty() || !self.accepts_entries() {
            return;
        }

        self.begin_call(now);
        self.proposals.queue(QueuedRequest {
            origin: Origin::NOBODY,
            kind: Kind::MEMBER_DATA,
            header: EntryHeader::new(None, &[]),
            command: encode_member_data(&changed).into(),
        });
        self.propose_queued_requests(now);
        self.own_command_at = self.raft.last_log_id().index;
    }
}

impl Machine {
    /// Returns the recorded data of the members.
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

    /// Records the data of these members. One may have been removed since the entry was proposed.
    pub(super) fn apply_member_data(&mut self, mut members: DataByMember) {
        members.retain(|id, _| self.final_membership().1.members.contains_key(id));
        Arc::make_mut(&mut self.member_data).extend(members);
    }
}
