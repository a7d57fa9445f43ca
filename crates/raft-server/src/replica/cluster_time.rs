//! Cluster time: milliseconds that only the leader's monotonic clock advances.
//!
//! The leader writes the time into each command, and sends it with its heartbeats. A new leader goes
//! on from there. The time of the applied entries never goes back, and no wall clock can push it. The
//! leader's date is written beside it, for display.
//!
//! A member takes the time only from the leader that wrote its last log entry. The time stands still
//! during an election, so a deposed leader may be ahead of its successor. Its time would make the
//! cluster time jump, and leases would end early.
//!
//! A state machine may ask to be woken at a time. The leader then appends an entry that has only a
//! time, so that all members wake their state machines at the same place in the log.

use bytes::Bytes;
use raft_core::{Term, Time};
use raft_log::Kind;
use raft_protocol::format::FORMAT_CLUSTER_TIME;
use raft_protocol::payload::EntryTime;
use raft_protocol::users::AdminCommand;
use raft_protocol::wire::encode_admin_command;

use super::clients::QueuedRequest;
use super::entry_header::EntryHeader;
use super::{Origin, Replica};

/// Shortest cluster time between two entries that only wake the state machine, in milliseconds.
const WAKE_INTERVAL: u64 = 10;

/// Cluster time after which such an entry is appended again if it is not applied, in milliseconds.
const RETRY: u64 = 1000;

/// A member's knowledge of the cluster time.
#[derive(Debug, Default)]
pub(super) struct ClusterClock {
    /// Cluster time at `now`, in milliseconds.
    time: u64,
    now: Time,
    /// Term of the last log entry. The time comes from its leader, or from an applied entry.
    term: Term,
    /// This member leads, so its clock advances the time.
    leads: bool,
    /// Date at `now` in milliseconds since 1970, for display.
    date: u64,
    /// Time of the last entry that was appended to wake the state machine.
    woken: u64,
}

impl ClusterClock {
    /// Advances the clock to the time of the current step.
    pub(super) const fn advance(&mut self, now: Time) {
        if self.leads {
            let passed = now.0.saturating_sub(self.now.0);
            self.time = self.time.saturating_add(passed);
        }
        self.now = now;
    }

    /// Records the time of an applied entry.
    pub(super) fn observe(&mut self, time: u64) {
        self.time = self.time.max(time);
    }

    /// Records the time that the leader of a term has sent.
    pub(super) fn observe_leader(&mut self, term: Term, time: u64) {
        if term == self.term {
            self.observe(time);
        }
    }

    /// Records the term of the last log entry. If another leader wrote that entry, the time of the one
    /// before no longer counts. `applied` is the cluster time of the last applied entry.
    pub(super) fn follow_log(&mut self, term: Term, applied: u64) {
        if term != self.term && !self.leads {
            self.time = applied;
        }
        self.term = term;
    }

    /// Begins or ends to advance the time, because this member won or lost leadership.
    pub(super) const fn set_leading(&mut self, leads: bool) {
        (self.leads, self.woken) = (leads, 0);
    }

    pub(super) const fn time(&self) -> u64 {
        self.time
    }

    /// Returns the cluster time from which an entry must wake the state machine, if one must.
    /// `applied` is the cluster time of the last applied entry.
    fn wake_time(&self, wanted: Option<u64>, applied: u64) -> Option<u64> {
        let wanted = wanted.filter(|_| self.leads)?;
        // The last entry may still be on its way, or may have been refused.
        let is_unapplied = applied < self.woken;
        let (last, pause) =
            if is_unapplied { (self.woken, RETRY) } else { (applied, WAKE_INTERVAL) };
        Some(wanted.max(last.saturating_add(pause)))
    }
}

impl Replica {
    /// Sets the date in milliseconds since 1970. It is written into log entries for display.
    pub const fn set_date(&mut self, date: u64) {
        self.clock.date = date;
    }

    /// Queues a client's command for the log, with the cluster time.
    pub(super) fn queue_command(
        &mut self,
        origin: Origin,
        [session, sequence, lowest_unacknowledged]: [u64; 3],
        command: Bytes,
    ) {
        let numbers = [session, sequence, lowest_unacknowledged, self.clock.time, self.clock.date];
        if !origin.user.is_root() {
            let header = EntryHeader::with_user(numbers, origin.user);
            let kind = Kind::USER_COMMAND;
            return self.queue_request(QueuedRequest { origin, kind, header, command });
        }
        let (kind, numbers) = match self.machine.has_feature(FORMAT_CLUSTER_TIME) {
            true => (Kind::TIMED_COMMAND, &numbers[..]),
            false => (Kind::COMMAND, &numbers[..3]),
        };
        let header = EntryHeader::new(None, numbers);
        self.queue_request(QueuedRequest { origin, kind, header, command });
    }

    /// Queues a command of an administrator for the log. `numbers` are those of the request.
    pub(super) fn queue_admin_command(
        &mut self,
        origin: Origin,
        [session, sequence, lowest_unacknowledged]: [u64; 3],
        command: &AdminCommand,
    ) {
        let numbers = [session, sequence, lowest_unacknowledged, self.clock.time, self.clock.date];
        let header = EntryHeader::with_user(numbers, origin.user);
        let (kind, command) = (Kind::ADMIN, encode_admin_command(command));
        self.queue_request(QueuedRequest { origin, kind, header, command });
    }

    /// Returns the time at which this member must append an entry that wakes the state machine.
    pub(super) fn next_wake(&self) -> Option<Time> {
        if self.is_machine_busy() || !self.machine.has_feature(FORMAT_CLUSTER_TIME) {
            return None;
        }
        let wake = self.clock.wake_time(self.machine.next_wake(), self.machine.time())?;
        Some(self.clock.now + wake.saturating_sub(self.clock.time))
    }

    /// Appends an entry that wakes the state machine, if it is time.
    pub(super) fn wake_state_machine(&mut self, now: Time) {
        if self.next_wake().is_none_or(|wake| wake > now) {
            return;
        }
        let time = EntryTime { cluster_ms: self.clock.time, date_ms: self.clock.date };
        let header = EntryHeader::new(None, &[time.cluster_ms, time.date_ms]);
        let (kind, command) = (Kind::TIME, Bytes::new());
        self.clock.woken = time.cluster_ms;
        self.queue_request(QueuedRequest { origin: Origin::NOBODY, kind, header, command });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_advances_the_time_and_it_never_goes_back() {
        let mut clock = ClusterClock::default();
        clock.advance(Time(50));
        assert_eq!(clock.time(), 0);
        clock.observe(700);
        clock.observe(300);
        clock.set_leading(true);
        clock.advance(Time(60));
        assert_eq!(clock.time(), 710);
        clock.set_leading(false);
        clock.advance(Time(90));
        assert_eq!(clock.time(), 710);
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
        assert_eq!(clock.time(), 1000);
        clock.set_leading(true);
        clock.follow_log(Term(3), 900);
        assert_eq!(clock.time(), 1000, "a new leader keeps its time");
    }

    #[test]
    fn an_entry_wakes_the_state_machine_once() {
        let mut clock = ClusterClock { time: 100, leads: true, ..ClusterClock::default() };
        assert_eq!(clock.wake_time(None, 0), None);
        assert_eq!(clock.wake_time(Some(90), 70), Some(90));
        clock.woken = 100;
        assert_eq!(clock.wake_time(Some(90), 70), Some(1100), "the entry is not applied yet");
        // A state machine that asks for a time in the past does not fill the log.
        assert_eq!(clock.wake_time(Some(90), 100), Some(110));
    }
}
