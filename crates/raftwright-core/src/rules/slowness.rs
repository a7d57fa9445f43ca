//! Slow is not down (rule R15). An election needs disks and time itself, so it cannot mend what hits all members
//! alike. A slow leader yields only to members that do better.

use crate::interface::types::Time;
use crate::raft::Raft;
use crate::state::role::{Leader, RoleState};

/// Factor by which the others must be faster. Among equal disks, one write may take a single sync at one member, and
/// five at another: it waits for the one before it, and begins a new segment.
const FASTER: u64 = 6;

/// Election timeouts by which the others may be ahead in any case. Without this limit, one very slow commit would
/// excuse a hung disk for hours.
const LEAD_MAX: u64 = 10;

/// Election timeouts for which slow disks are an excuse while a voter is silent.
const STALL_TIMEOUTS: u64 = 5;

impl Raft {
    /// Returns the time at which a leader compares its disk with the others: from T after the start of a write on.
    pub(crate) fn disk_check_deadline(&self, leader: &Leader) -> Option<Time> {
        let since = self.pending_writes.oldest_write_time()?;
        Some(leader.next_disk_check.max(since + self.config.election_timeout))
    }

    /// Hands leadership over if the others have better disks. Steps down if that has failed.
    pub(crate) fn yield_to_faster_disks(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        if self.disk_check_deadline(leader).is_none_or(|due| self.now < due) {
            return;
        }
        let is_outpaced = self.is_outpaced();
        let write = self.pending_writes.oldest_write_time();
        let RoleState::Leader(leader) = &mut self.role else { return };
        if !is_outpaced {
            leader.next_disk_check = self.now + self.config.heartbeat_interval.max(1);
        } else if leader.slow_write != write {
            leader.slow_write = write;
            leader.next_disk_check = self.now + self.config.election_timeout;
            self.start_transfer(None);
        } else {
            self.become_follower(self.term(), None);
        }
    }

    /// Returns `true` if a quorum without this leader commits all its unfinished writes much faster than it makes the
    /// oldest. One fast follower is not enough, because it would have to wait for a slow disk, too.
    fn is_outpaced(&self) -> bool {
        let own = self.pending_writes.oldest_write_time().map_or(0, |since| self.now - since);
        let others = self.pending_writes.longest_wait_for_commit(self.now);
        own >= (FASTER * others).min(others + LEAD_MAX * self.config.election_timeout)
    }

    /// Excuses a lack of progress if a quorum has the entries, and only waits for its disks.
    pub(crate) fn excuse_slow_disks(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let has_entries = |id| {
            let peer = leader.progress.get(&id);
            id == self.id
                || peer.is_some_and(|it| it.is_writing || it.match_index > self.commit_index)
        };
        // A leader with a hung disk cannot read old entries for a voter that lags. Another leader could.
        let recently = Time(self.now.0.saturating_sub(self.config.election_timeout));
        let is_starved = |id| leader.answered_since(id, recently) && !has_entries(id);
        let membership = self.history.current();
        let is_obstacle = self.pending_writes.durable_index() <= self.commit_index
            && membership.all_voters().any(is_starved);
        // A voter that this leader does not reach may have a good disk, and another leader may reach it.
        let hears_all =
            membership.all_voters().all(|id| id == self.id || leader.answered_since(id, recently));
        let is_recent =
            self.now < leader.progressed + STALL_TIMEOUTS * self.config.election_timeout;
        if membership.is_quorum(has_entries) && !is_obstacle && (hears_all || is_recent) {
            leader.excused = self.now;
        }
    }

    /// Lets a follower answer without its disk if it has been silent for more than a heartbeat interval. A leader that
    /// keeps sending entries sends no heartbeats, and would take slow disks for a lost quorum.
    pub(crate) fn break_silence(&mut self) {
        if let RoleState::Follower(follower) = &mut self.role {
            follower.heartbeat_owed |=
                self.now - follower.answered > self.config.heartbeat_interval;
        }
    }

    /// Gives the others time to speak after this process stood still, because they may have stood still with it. Each
    /// silence is excused only once, so that a machine that stalls all the time still notices a failure.
    pub(crate) fn on_resumed(&mut self) {
        let soon = self.now + self.config.election_timeout / 2;
        let RoleState::Leader(leader) = &self.role else {
            return self.postpone_election_once(soon);
        };
        let is_due = self.step_down_deadline(leader).is_some_and(|end| end < soon);
        let has_answered = |id| id == self.id || leader.answered_since(id, leader.since);
        if is_due
            && self.membership().is_quorum(has_answered)
            && let RoleState::Leader(leader) = &mut self.role
        {
            leader.since = self.now;
            leader.excused = self.now;
            leader.next_disk_check = soon;
        }
    }
}
