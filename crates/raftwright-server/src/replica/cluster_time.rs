//! Cluster time: milliseconds that only the leader's monotonic clock advances.
//!
//! The leader writes the time into each command, and sends it with its heartbeats. A new leader continues from the
//! last time that it has received. The time of the applied entries never goes back, and no wall clock affects it.
//! Each entry also has the leader's date, for display.
//!
//! A lease may end only if its holder could have renewed it. So the time stands still in three cases:
//!
//! - There is no leader. A new one counts from the moment at which it has applied its first entry. A
//!   leader whose process is suspended does not count.
//! - The leader refuses all entries, for example because the disks are full.
//! - Entries wait, and the commit index or the applied index has not moved for [`STALL_TIMEOUT_MS`].
//!
//! A request that has reached the leader gets the cluster time of its arrival. No later time reaches the log or the
//! followers before that request does, so a lease cannot expire while its renewal waits at the leader.
//!
//! A member takes the time only from the leader that wrote its last log entry. The time stands still
//! during an election, so a deposed leader may be ahead of its successor. Its time would make the
//! cluster time jump, and leases would end early.
//!
//! A state machine may ask to be woken at a time. The leader then appends an entry that has only a
//! time, so that all members wake their state machines at the same place in the log.

use bytes::Bytes;
use raftwright_core::{Index, Raft, Term, Time};
use raftwright_log::Kind;

use super::proposals::{EntryHeader, QueuedRequest};
use super::{Machine, Origin, Replica};

/// Shortest cluster time between two entries that only wake the state machine, in milliseconds.
const WAKE_INTERVAL_MS: u64 = 10;

/// Cluster time after which another wake-up entry is appended if the last one is not applied, in milliseconds.
const WAKE_RETRY_MS: u64 = 1000;

/// Milliseconds without progress of the commit index or the applied index after which the cluster time stands still.
/// This is half of the shortest lease of etcd's API, whose holders renew after a third. It is a constant, so that a
/// longer election timeout does not take more time from a lease.
const STALL_TIMEOUT_MS: u64 = 1000;

/// Longest interval between two steps of a leader whose cluster time runs, in milliseconds. A gap of more than twice
/// this time means that the process was suspended, and the excess is not added to the cluster time.
const TICK_MS: u64 = 200;

/// A member's knowledge of the cluster time.
///
/// A cluster time is a `u64` of milliseconds. A local time is a [`Time`] of this member's monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    /// Cluster time at `local_now`, in milliseconds.
    cluster_time: u64,
    local_now: Time,
    /// Latest cluster time at which the leader had no uncommitted entry and no postponed request. Followers get this
    /// time, and the next leader continues from it. So a renewal that is lost with this leader is still in time when
    /// the client sends it again.
    settled_cluster_time: u64,
    /// Term of the last log entry. Only the leader of this term and applied entries can advance the time.
    term: Term,
    leads: bool,
    /// Local time up to which the cluster time advances with this member's monotonic clock.
    local_limit: Time,
    /// Local time of the next step, if the cluster time runs.
    local_tick: Option<Time>,
    commit: ProgressWatch,
    apply: ProgressWatch,
    /// Date at `local_now` in milliseconds since 1970, for display.
    pub(super) date_ms: u64,
    /// Cluster time of the last entry that was appended to wake the state machine.
    woken_cluster_time: u64,
}

/// Detects a stall: an index that does not advance although entries wait for it.
#[derive(Debug, Default)]
struct ProgressWatch {
    index: Index,
    waits_since: Option<Time>,
}

impl ProgressWatch {
    /// Records the index. If entries wait, returns the time at which the index counts as stalled unless it advances.
    fn stalls_at(&mut self, now: Time, index: Index, entries_wait: bool) -> Option<Time> {
        let since = self.waits_since.filter(|_| index == self.index).unwrap_or(now);
        *self = Self { index, waits_since: entries_wait.then_some(since) };
        self.waits_since.map(|since| since + STALL_TIMEOUT_MS)
    }
}

impl ClusterClock {
    /// Advances the clock to the time of the current step.
    pub(super) fn advance(&mut self, now: Time) {
        let passed = now.min(self.local_limit).0.saturating_sub(self.local_now.0);
        self.cluster_time = self.cluster_time.saturating_add(passed);
        self.local_now = now;
    }

    /// Lets the cluster time run until the next step, but not beyond `limit`.
    fn run_until(&mut self, limit: Time) {
        self.local_limit = limit.min(self.local_now + 2 * TICK_MS);
        self.local_tick = (self.local_now < limit).then_some(self.local_now + TICK_MS);
    }

    /// Records the time of an applied entry.
    pub(super) fn observe(&mut self, cluster_time: u64) {
        self.cluster_time = self.cluster_time.max(cluster_time);
        self.settled_cluster_time = self.settled_cluster_time.max(cluster_time);
    }

    /// Records the time that the leader of a term has sent.
    pub(super) fn observe_leader(&mut self, term: Term, cluster_time: u64) {
        if term == self.term {
            self.observe(cluster_time);
        }
    }

    /// Records the term of the last log entry. If the term has changed, a follower discards the time of the former
    /// leader, and falls back to the cluster time of the last applied entry.
    pub(super) fn follow_log(&mut self, term: Term, applied_cluster_time: u64) {
        if term != self.term && !self.leads {
            self.cluster_time = applied_cluster_time;
            self.settled_cluster_time = applied_cluster_time;
        }
        self.term = term;
    }

    /// Records that this member won or lost leadership. Either way, the time stands still at first.
    pub(super) fn set_leading(&mut self, leads: bool) {
        self.leads = leads;
        self.woken_cluster_time = 0;
        self.cluster_time = self.settled_cluster_time;
        self.commit = ProgressWatch::default();
        self.apply = ProgressWatch::default();
        self.run_until(self.local_now);
    }

    pub(super) const fn cluster_time(&self) -> u64 {
        self.cluster_time
    }

    /// Returns the cluster time for the followers.
    pub(super) const fn settled_cluster_time(&self) -> u64 {
        self.settled_cluster_time
    }

    /// Returns the cluster time from which an entry must wake the state machine, if one must.
    fn wake_time(&self, wanted: Option<u64>, applied_cluster_time: u64) -> Option<u64> {
        if !self.leads {
            return None;
        }
        let wanted = wanted?;
        // The last wake-up entry may not be applied yet. A second one follows only after `WAKE_RETRY_MS`.
        let is_unapplied = applied_cluster_time < self.woken_cluster_time;
        let earliest = if is_unapplied {
            self.woken_cluster_time.saturating_add(WAKE_RETRY_MS)
        } else {
            applied_cluster_time.saturating_add(WAKE_INTERVAL_MS)
        };
        Some(wanted.max(earliest))
    }

    /// Decides at the end of a leader's step how long the cluster time runs from now on.
    pub(super) fn pace(
        &mut self,
        raft: &Raft,
        applied_index: Index,
        serves: bool,
        has_postponed: bool,
    ) {
        let now = self.local_now;
        let commit_index = raft.commit_index();
        let has_uncommitted = raft.last_log_id().index > commit_index;
        let limits = [
            (!serves).then_some(now),
            self.commit.stalls_at(now, commit_index, has_uncommitted),
            self.apply.stalls_at(now, applied_index, commit_index > applied_index || has_postponed),
        ];
        self.run_until(limits.into_iter().flatten().min().unwrap_or(Time(u64::MAX)));
        if !has_uncommitted && !has_postponed {
            self.settled_cluster_time = self.cluster_time;
        }
    }

    /// Returns the local time of the next step that the cluster time needs, if it runs. `machine` is `None` during
    /// a job.
    pub(super) fn next_deadline(&self, machine: Option<&Machine>) -> Option<Time> {
        let tick = self.local_tick?;
        let wake =
            self.time_until_wake(machine).map(|left| self.local_now + left.clamp(1, TICK_MS));
        Some(wake.map_or(tick, |wake| wake.min(tick)))
    }

    /// Returns the cluster time until this member must append an entry that wakes the state machine.
    pub(super) fn time_until_wake(&self, machine: Option<&Machine>) -> Option<u64> {
        let wake = self.wake_time(machine?.next_wake, machine?.time)?;
        Some(wake.saturating_sub(self.cluster_time))
    }

    /// Records that an entry wakes the state machine now, and returns its header.
    pub(super) fn wake(&mut self) -> EntryHeader {
        self.woken_cluster_time = self.cluster_time;
        EntryHeader::new(None, &[self.cluster_time, self.date_ms])
    }
}

impl Replica {
    /// Appends an entry that wakes the state machine, if it is time.
    pub(super) fn wake_state_machine(&mut self) {
        if self.clock.time_until_wake(self.idle_machine()) == Some(0) && self.accepts_entries() {
            self.queue_time_entry();
        }
    }

    /// For tests: a leader lets the cluster time jump forward to `time`, and appends an entry with it. Returns the
    /// cluster time of the last applied entry.
    pub fn skip_time_to(&mut self, now: Time, time: u64) -> u64 {
        self.begin_call(now);
        if self.machine.time < time && self.accepts_entries() {
            self.clock.observe(time);
            self.queue_time_entry();
        }
        self.machine.time
    }

    fn queue_time_entry(&mut self) {
        let header = self.clock.wake();
        let command = Bytes::new();
        self.queue_request(QueuedRequest {
            origin: Origin::NOBODY,
            kind: Kind::TIME,
            header,
            command,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_advances_the_time_and_it_never_goes_back() {
        let mut clock = ClusterClock::default();
        clock.advance(Time(50));
        assert_eq!(clock.cluster_time(), 0);
        clock.observe(700);
        clock.observe(300);
        clock.set_leading(true);
        clock.run_until(Time(60));
        clock.advance(Time(70));
        assert_eq!(clock.cluster_time(), 710);
        clock.observe(710);
        clock.set_leading(false);
        clock.advance(Time(90));
        assert_eq!(clock.cluster_time(), 710);
    }

    #[test]
    fn the_time_of_a_deposed_leader_does_not_count() {
        let mut clock = ClusterClock::default();
        clock.follow_log(Term(1), 0);
        clock.observe_leader(Term(1), 5000);
        // The next leader was cut off from the first one, and went on from an earlier time.
        clock.follow_log(Term(2), 900);
        clock.observe_leader(Term(2), 1000);
        clock.observe_leader(Term(1), 5100);
        assert_eq!(clock.cluster_time(), 1000);
        clock.set_leading(true);
        clock.follow_log(Term(3), 900);
        assert_eq!(clock.cluster_time(), 1000, "a new leader keeps its time");
    }

    #[test]
    fn an_entry_wakes_the_state_machine_once() {
        let mut clock = ClusterClock { cluster_time: 100, leads: true, ..ClusterClock::default() };
        assert_eq!(clock.wake_time(None, 0), None);
        assert_eq!(clock.wake_time(Some(90), 70), Some(90));
        clock.woken_cluster_time = 100;
        assert_eq!(clock.wake_time(Some(90), 70), Some(1100), "the entry is not applied yet");
        // A state machine that asks for a time in the past does not fill the log.
        assert_eq!(clock.wake_time(Some(90), 100), Some(110));
    }
}
