//! Rules that keep slow disks and stalled processes from causing useless elections (rule R15).
//!
//! An election takes time and needs disk writes of its own, so it cannot fix a slowdown that
//! affects all members. A slow leader therefore gives up leadership only if the other members would
//! do better. For example, with an election timeout of 1 s:
//!
//! - The leader's write has been pending for 1 s, and the followers committed the same entries in 5
//!   ms. The leader transfers leadership.
//! - Every member needs 4 s for a write. The followers keep reporting that they have received the
//!   entries, so the leader stays, although it commits nothing for longer than its progress timeout
//!   of 3 s.
//! - All processes are suspended for 5 s. When they resume, they give each other time to send a
//!   message instead of starting an election.

use crate::LeaderChange;
use crate::interface::types::Time;
use crate::raft::Raft;
use crate::state::role::{Leader, RoleState};

/// How many times slower than the other members the leader's disk must be before the leader gives
/// up leadership.
///
/// The factor is high because latency varies even between equal disks. The same write may take one
/// fsync on one member and five on another, where it waits for the previous write and starts a new
/// log segment.
const SLOWDOWN_FACTOR: u64 = 6;

/// How many election timeouts the leader's disk may lag behind the other members, regardless of
/// [`SLOWDOWN_FACTOR`]. Without this limit, one very slow commit would let a leader with a hung
/// disk stay for hours.
const LAG_TIMEOUTS_MAX: u64 = 10;

/// How long slow disks may extend the leader's progress timeout while any voter is unresponsive, in
/// election timeouts.
const STALL_TIMEOUTS: u64 = 5;

impl Raft {
    /// Returns the time at which the leader next compares its disk with those of the other members.
    /// The checks start when a write has been pending for an election timeout.
    pub(crate) fn disk_check_deadline(&self, leader: &Leader) -> Option<Time> {
        let since = self.pending_writes.oldest_write_time()?;
        Some(leader.next_disk_check.max(since + self.config.election_timeout))
    }

    /// Transfers leadership if the other members have much faster disks. If the same write is still
    /// stuck one election timeout later, the transfer has failed, and the leader steps down.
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
            self.start_transfer(None, LeaderChange::SlowDisk);
        } else {
            self.leader_change = Some(LeaderChange::SlowDisk);
            self.become_follower(self.term(), None);
        }
    }

    /// Returns `true` if the other members commit all of the leader's pending writes much faster
    /// than the leader's disk completes the oldest one.
    ///
    /// The comparison uses commit times, so the faster members must form a quorum without the
    /// leader. A single fast follower is not enough, because as the leader it would also have to
    /// wait for a slow disk.
    fn is_outpaced(&self) -> bool {
        let own = self.pending_writes.oldest_write_time().map_or(0, |since| self.now - since);
        let others = self.pending_writes.longest_wait_for_commit(self.now);
        own >= (SLOWDOWN_FACTOR * others)
            .min(others + LAG_TIMEOUTS_MAX * self.config.election_timeout)
    }

    /// Extends the leader's progress timeout if a quorum has received the uncommitted entries and
    /// is only waiting for its disks. A different leader would have to wait for the same disks.
    pub(crate) fn excuse_slow_disks(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let has_entries = |id| {
            let peer = leader.progress.get(&id);
            id == self.id
                || peer.is_some_and(|peer| peer.is_writing || peer.match_index > self.commit_index)
        };

        // A leader whose disk hangs cannot read old entries for a voter that lags behind. Another
        // leader could, so there is no extension in that case.
        let recently = Time(self.now.0.saturating_sub(self.config.election_timeout));
        let is_starved = |id| leader.answered_since(id, recently) && !has_entries(id);
        let membership = self.history.current();
        let is_obstacle = self.pending_writes.durable_index() <= self.commit_index
            && membership.all_voters().any(is_starved);

        // A voter that this leader cannot reach may have a fast disk, and another leader may be
        // able to reach it. The extension is therefore limited while any voter is unresponsive.
        let hears_all =
            membership.all_voters().all(|id| id == self.id || leader.answered_since(id, recently));
        let is_recent =
            self.now < leader.progressed + STALL_TIMEOUTS * self.config.election_timeout;

        if membership.is_quorum(has_entries) && !is_obstacle && (hears_all || is_recent) {
            leader.excused = self.now;
        }
    }

    /// Makes a follower respond to the leader without waiting for its disk, if its last response
    /// was more than a heartbeat interval ago.
    ///
    /// A leader that keeps sending entries sends no heartbeats, and followers acknowledge entries
    /// only once they are durable. Without this response, the leader would mistake slow disks for a
    /// lost quorum.
    pub(crate) fn schedule_keepalive(&mut self) {
        if let RoleState::Follower(follower) = &mut self.role {
            follower.heartbeat_owed |=
                self.now - follower.answered > self.config.heartbeat_interval;
        }
    }

    /// Extends the timeouts after this process was stalled, because the other members may have been
    /// stalled too and need time to send a message.
    ///
    /// The timeouts are extended only once until the other members are heard from again, so a
    /// machine that stalls constantly still detects a real failure.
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
