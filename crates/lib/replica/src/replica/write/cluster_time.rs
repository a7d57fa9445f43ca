//! Cluster time: a replicated clock that drives lease expiry.
//!
//! Wall clocks differ between machines and can jump, and one jump could expire all leases at once.
//! The state machine therefore uses *cluster time*, a count of milliseconds that only the leader's
//! monotonic clock advances. The leader writes the cluster time into each command entry and sends
//! it with its heartbeats. A new leader continues from the last value that it received. The cluster
//! time of applied entries never decreases. Entries also carry the leader's wall-clock time, for
//! display.
//!
//! # Example
//!
//! 1. At cluster time 5000, leader A grants a lease with a TTL of 10 s. It expires at 15000.
//! 2. A sends a heartbeat with cluster time 8000, and crashes.
//! 3. The election takes 2 s. No client can renew a lease, and the cluster time stays at 8000.
//! 4. The new leader B continues from 8000, so the lease still has 7 s left, unless the state
//!    machine extends it.
//!
//! # When the clock pauses
//!
//! A lease may expire only if its holder had a chance to renew it. Cluster time therefore pauses in
//! three cases:
//!
//! - There is no leader, or the leader's process is suspended. A new leader restarts the clock when
//!   it has applied the first entry of its term.
//! - The leader rejects all entries, for example because the disks are full.
//! - Entries are waiting, but the commit index or the applied index has not advanced for
//!   [`STALL_TIMEOUT_MS`]. Likewise if a renewal from memory waits that long for a quorum.
//!
//! A request that has to wait at the leader is stamped with the cluster time of its arrival, and no
//! later time reaches the log or the followers ahead of it. A lease therefore cannot expire while
//! its renewal is queued at the leader.
//!
//! # Deposed leaders
//!
//! A member accepts cluster time only from the leader that wrote its last log entry. Because the
//! clock pauses during an election, a deposed leader can be ahead of its successor. Accepting its
//! value would make the cluster time jump, and leases would expire early.
//!
//! # Wake-ups
//!
//! A state machine can ask to be woken at a given cluster time. At that time, the leader appends an
//! entry that contains only a timestamp, so that all members wake their state machines at the same
//! log index.

use bytes::Bytes;
use raftwright_core::{Index, Raft, Term, Time};
use raftwright_log::Kind;

use crate::replica::write::proposals::{EntryHeader, QueuedRequest};
use crate::replica::{Machine, Origin, Replica};

/// Minimum interval between two wake-up entries, in milliseconds of cluster time.
const WAKE_INTERVAL_MS: u64 = 10;

/// How long the leader waits for a wake-up entry to be applied before it appends another, in
/// milliseconds of cluster time.
const WAKE_RETRY_MS: u64 = 1000;

/// How long the commit index or the applied index may stall before the cluster time pauses, in
/// milliseconds.
///
/// This is half of the shortest lease TTL in etcd's API, whose clients renew after a third of the
/// TTL. It does not depend on the election timeout, so that a longer timeout does not let a stall
/// use up more of a lease.
const STALL_TIMEOUT_MS: u64 = 1000;

/// Maximum interval between two steps of the leader while the cluster time is running, in
/// milliseconds.
///
/// A gap of more than twice this interval means that the process was suspended. The excess is not
/// added to the cluster time.
const TICK_MS: u64 = 200;

/// A member's view of the cluster time.
///
/// Cluster times are `u64` milliseconds. Local times are [`Time`] values from this member's
/// monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    /// Cluster time at `local_now`, in milliseconds.
    cluster_time: u64,
    /// Local time of the last call of [`Self::advance`].
    local_now: Time,
    /// Latest cluster time at which the leader had no uncommitted entries and no postponed
    /// requests.
    ///
    /// This is the value that followers receive and that the next leader continues from. If a lease
    /// renewal is lost when this leader fails, the client's retry therefore still arrives in time.
    settled_cluster_time: u64,
    /// Term of the last log entry. Only the leader of this term, or an applied entry, can advance
    /// the cluster time.
    term: Term,
    /// Whether this member is the leader.
    leads: bool,
    /// Local time at which the cluster time pauses, unless a later step extends this limit.
    local_limit: Time,
    /// Local time at which the next step is due. `None` while the cluster time is paused.
    local_tick: Option<Time>,
    commit: ProgressWatch,
    apply: ProgressWatch,
    confirmation: ProgressWatch,
    /// Wall-clock time at `local_now` in milliseconds since the Unix epoch, for display.
    pub(crate) date_ms: u64,
    /// Cluster time of the last wake-up entry that this leader appended.
    woken_cluster_time: u64,
}

/// Detects a stall: the commit index or the applied index does not advance although entries are
/// waiting.
#[derive(Debug, Default)]
struct ProgressWatch {
    index: Index,
    waits_since: Option<Time>,
}

impl ProgressWatch {
    /// Records the current index. If entries are waiting, returns the time at which the index will
    /// count as stalled unless it advances first.
    fn stalls_at(&mut self, now: Time, index: Index, entries_wait: bool) -> Option<Time> {
        let since = self.waits_since.filter(|_| index == self.index).unwrap_or(now);
        *self = Self { index, waits_since: entries_wait.then_some(since) };
        self.waits_since.map(|since| since + STALL_TIMEOUT_MS)
    }
}

impl ClusterClock {
    /// Advances the clock to the time of the current step.
    pub(crate) fn advance(&mut self, now: Time) {
        let passed = now.min(self.local_limit).0.saturating_sub(self.local_now.0);
        self.cluster_time = self.cluster_time.saturating_add(passed);
        self.local_now = now;
    }

    /// Lets the cluster time run until the next step, but not beyond `limit`.
    fn run_until(&mut self, limit: Time) {
        self.local_limit = limit.min(self.local_now + 2 * TICK_MS);
        self.local_tick = (self.local_now < limit).then_some(self.local_now + TICK_MS);
    }

    /// Advances the clock to the cluster time of an applied entry, if that is later.
    pub(crate) fn observe(&mut self, cluster_time: u64) {
        self.cluster_time = self.cluster_time.max(cluster_time);
        self.settled_cluster_time = self.settled_cluster_time.max(cluster_time);
    }

    /// Records a cluster time sent by the leader of `term`. Ignores the value unless that leader
    /// wrote this member's last log entry.
    pub(crate) fn observe_leader(&mut self, term: Term, cluster_time: u64) {
        if term == self.term {
            self.observe(cluster_time);
        }
    }

    /// Records the term of the last log entry.
    ///
    /// If the term has changed, a follower discards the time that it received from the former
    /// leader and falls back to the cluster time of the last applied entry.
    pub(crate) fn follow_log(&mut self, term: Term, applied_cluster_time: u64) {
        if term != self.term && !self.leads {
            self.cluster_time = applied_cluster_time;
            self.settled_cluster_time = applied_cluster_time;
        }
        self.term = term;
    }

    /// Records that this member won or lost leadership. In both cases, the cluster time is reset to
    /// its last settled value and paused.
    pub(crate) fn set_leading(&mut self, leads: bool) {
        self.leads = leads;
        self.woken_cluster_time = 0;
        self.cluster_time = self.settled_cluster_time;
        self.commit = ProgressWatch::default();
        self.apply = ProgressWatch::default();
        self.confirmation = ProgressWatch::default();
        self.run_until(self.local_now);
    }

    pub(crate) const fn cluster_time(&self) -> u64 {
        self.cluster_time
    }

    /// Returns the cluster time that is sent to the followers.
    pub(crate) const fn settled_cluster_time(&self) -> u64 {
        self.settled_cluster_time
    }

    /// Returns the cluster time at which to append a wake-up entry, given the time that the state
    /// machine `wanted`. Returns `None` if it wants no wake-up or this member is not the leader.
    fn wake_time(&self, wanted: Option<u64>, applied_cluster_time: u64) -> Option<u64> {
        if !self.leads {
            return None;
        }
        let wanted = wanted?;
        // If the last wake-up entry is not applied yet, wait `WAKE_RETRY_MS` before appending
        // another.
        let is_unapplied = applied_cluster_time < self.woken_cluster_time;
        let earliest = if is_unapplied {
            self.woken_cluster_time.saturating_add(WAKE_RETRY_MS)
        } else {
            applied_cluster_time.saturating_add(WAKE_INTERVAL_MS)
        };
        Some(wanted.max(earliest))
    }

    /// Decides how long the cluster time keeps running. The leader calls this at the end of each
    /// step.
    ///
    /// `serves` is `true` if the leader accepts writes. `has_postponed` is `true` if requests are
    /// waiting for the state machine. `unconfirmed` is the number of the oldest response from
    /// memory that waits for a quorum.
    pub(crate) fn pace(
        &mut self,
        raft: &Raft,
        applied_index: Index,
        serves: bool,
        has_postponed: bool,
        unconfirmed: Option<u64>,
    ) {
        let now = self.local_now;
        let commit_index = raft.commit_index();
        let has_uncommitted = raft.last_log_id().index > commit_index;
        // Both a confirmation and an applied entry show that a quorum responds.
        let responses = Index(applied_index.0 + unconfirmed.unwrap_or(0));
        let limits = [
            (!serves).then_some(now),
            self.commit.stalls_at(now, commit_index, has_uncommitted),
            self.apply.stalls_at(now, applied_index, commit_index > applied_index || has_postponed),
            self.confirmation.stalls_at(now, responses, unconfirmed.is_some()),
        ];
        self.run_until(limits.into_iter().flatten().min().unwrap_or(Time(u64::MAX)));
        if !has_uncommitted && !has_postponed {
            self.settled_cluster_time = self.cluster_time;
        }
    }

    /// Returns the local time at which the clock needs the next step, or `None` if it is paused.
    /// `machine` is `None` while a job is using the state machine.
    pub(crate) fn next_deadline(&self, machine: Option<&Machine>) -> Option<Time> {
        let tick = self.local_tick?;
        let Some(until_wake) = self.time_until_wake(machine) else { return Some(tick) };
        let wake = self.local_now + until_wake.clamp(1, TICK_MS);
        Some(wake.min(tick))
    }

    /// Returns the milliseconds of cluster time until this member must append a wake-up entry.
    pub(crate) fn time_until_wake(&self, machine: Option<&Machine>) -> Option<u64> {
        let machine = machine?;
        let wake = self.wake_time(machine.next_wake, machine.time)?;
        Some(wake.saturating_sub(self.cluster_time))
    }

    /// Records that a wake-up entry is appended now, and returns the header for that entry.
    pub(crate) fn wake(&mut self) -> EntryHeader {
        self.woken_cluster_time = self.cluster_time;
        EntryHeader::new(None, &[self.cluster_time, self.date_ms])
    }
}

impl Replica {
    /// Sets the wall-clock time in milliseconds since the Unix epoch.
    ///
    /// The leader writes this time into log entries, where it is used for display.
    pub const fn set_date(&mut self, date: u64) {
        self.clock.date_ms = date;
    }

    /// Returns the cluster time from which this member would continue if it were elected now.
    #[must_use]
    pub const fn settled_cluster_time(&self) -> u64 {
        self.clock.settled_cluster_time()
    }

    /// Queues a wake-up entry if one is due.
    pub(crate) fn wake_state_machine(&mut self) {
        if self.clock.time_until_wake(self.idle_machine()) == Some(0) && self.accepts_writes() {
            self.queue_time_entry();
        }
    }

    /// Advances the cluster time to `time` and appends an entry with that time, if this member is a
    /// leader that accepts entries. Intended for tests.
    ///
    /// Returns the cluster time of the last applied entry.
    pub fn skip_time_to(&mut self, now: Time, time: u64) -> u64 {
        self.begin_call(now);
        if self.machine.time < time && self.accepts_entries() {
            self.clock.observe(time);
            self.queue_time_entry();
        }
        self.machine.time
    }

    pub(crate) fn queue_time_entry(&mut self) {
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
        // The next leader was partitioned from the first, and continued from an earlier time.
        clock.follow_log(Term(2), 900);
        clock.observe_leader(Term(2), 1000);
        clock.observe_leader(Term(1), 5100);
        assert_eq!(clock.cluster_time(), 1000);
        clock.set_leading(true);
        clock.follow_log(Term(3), 900);
        assert_eq!(clock.cluster_time(), 1000, "a new leader keeps its time");
    }

    #[test]
    fn a_wake_up_entry_is_proposed_once_and_rate_limited() {
        let mut clock = ClusterClock { cluster_time: 100, leads: true, ..ClusterClock::default() };
        assert_eq!(clock.wake_time(None, 0), None);
        assert_eq!(clock.wake_time(Some(90), 70), Some(90));
        clock.woken_cluster_time = 100;
        assert_eq!(clock.wake_time(Some(90), 70), Some(1100), "the entry is not applied yet");
        // Wake-ups are rate-limited, so asking for a time in the past cannot flood the log.
        assert_eq!(clock.wake_time(Some(90), 100), Some(110));
    }
}
