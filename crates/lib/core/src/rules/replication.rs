//! The parts of log replication that leaders and followers share: appending an entry, advancing the
//! commit index, and telling the caller which entries to apply.

use alloc::sync::Arc;

use crate::interface::output::Output;
use crate::interface::types::{EntryKind, EntryMeta, Index};
use crate::raft::Raft;
use crate::state::role::RoleState;

/// How long the leader waits for a regular message to carry a new commit index to a follower, in
/// milliseconds. After that, it sends an extra heartbeat.
const ANNOUNCE_AFTER_MS: u64 = 10;

impl Raft {
    /// Appends an entry to this member's log and returns its index. If the entry is a
    /// configuration, it takes effect immediately (thesis 4.1).
    pub(crate) fn append_entry(&mut self, entry: EntryMeta) -> Index {
        let membership = match &entry.kind {
            EntryKind::Membership(membership) => Some(Arc::clone(membership)),
            EntryKind::Noop | EntryKind::Command => None,
        };
        let index = self.log.append(entry);
        self.pending_writes.record_appended_entries(index);
        if let Some(membership) = membership {
            self.history.push(index, membership);
            self.report_membership();
        }
        index
    }

    /// Advances the commit index to `index`, unless it is already that high. A leader also
    /// schedules a message that tells its followers.
    pub(crate) fn commit_to(&mut self, index: Index) {
        if index <= self.commit_index {
            return;
        }
        assert!(index <= self.log.last_index(), "commit index {index} exceeds the log");
        self.commit_index = index;
        let soon = self.now + ANNOUNCE_AFTER_MS.min(self.config.heartbeat_interval / 2);
        if let RoleState::Leader(leader) = &mut self.role {
            leader.progressed = self.now;
            self.pending_writes.record_commit(index, self.now);
            leader.announce = leader.announce.or(Some(soon));
        }
    }

    /// Tells the caller which committed entries it may apply. A follower applies an entry only
    /// after the entry is also durable on its own disk (rule R6).
    pub(crate) fn advance_apply(&mut self) {
        let bound = if self.is_leader() {
            self.commit_index
        } else {
            self.commit_index.min(self.pending_writes.durable_index())
        };
        if bound > self.apply_through {
            self.apply_through = bound;
            self.outputs.push(Output::Apply { through: bound });
        }
        self.answer_change_requests();
        self.record_own_removal();
        self.history.drop_unneeded(self.applied_index);
    }

    /// Tells the caller which cluster configuration is now in effect.
    pub(crate) fn report_membership(&mut self) {
        self.outputs.push(Output::MembershipChanged {
            index: self.history.current_index(),
            membership: Arc::clone(self.history.current()),
        });
    }
}
