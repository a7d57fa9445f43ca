//! Simulated time and the queue of scheduled events.
//!
//! [`EventQueue`] holds the *true time*, which only the simulator can read. Each host has a
//! [`HostClock`] that drifts from the true time. For example, a clock with a skew of +50 runs 5 %
//! fast, so a timer of 1050 ms on that host fires after 1000 ms of true time.
//!
//! Events that are due at the same time run in the order in which they were scheduled.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::Time;
use raftwright_replica::replica::LogRead;

use crate::network::{DialResult, Participant, WireEnd, WireId};

/// The true simulated time, and the queue of scheduled events.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    now: Time,
    /// Sequence number of the most recently scheduled event.
    next: u64,
    /// Pending events, ordered by due time and then by sequence number.
    queue: BTreeMap<(Time, u64), ScheduledEvent>,
}

/// The clock of one simulated machine. It never goes backward, but it may run fast or slow, and it
/// may jump ahead as it would after a suspend.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostClock {
    /// The clock's reading at the true time `at`, in milliseconds.
    shown: u64,
    /// True time of the last jump, or 0 if the clock has never jumped.
    at: u64,
    /// Milliseconds by which the clock advances in one second of true time.
    rate: u64,
}

/// The rate of a clock without drift.
const TRUE_RATE: u64 = 1000;

impl HostClock {
    /// Creates a clock that runs fast by `skew` parts per thousand, or slow if `skew` is negative.
    pub(crate) const fn new(skew: i64) -> Self {
        Self { shown: 0, at: 0, rate: TRUE_RATE.saturating_add_signed(skew) }
    }

    /// Returns the clock's reading at the true time `at`.
    pub(crate) const fn local_time_at(&self, at: Time) -> Time {
        Time(self.shown + at.0.saturating_sub(self.at) * self.rate / TRUE_RATE)
    }

    /// Returns the earliest true time at which the clock has reached the reading `shown`.
    pub(crate) const fn true_time_when(&self, shown: Time) -> Time {
        Time(self.at + (shown.0.saturating_sub(self.shown) * TRUE_RATE).div_ceil(self.rate))
    }

    /// Moves the machine's clock ahead by `by` milliseconds.
    pub(crate) const fn jump_ahead(&mut self, now: Time, by: u64) {
        self.shown = self.local_time_at(now).0 + by;
        self.at = now.0;
    }
}

/// An event in the simulator's queue. A *wire* is a simulated TCP connection.
#[derive(Debug)]
pub(crate) enum ScheduledEvent {
    /// Bytes arrive at one end of a wire.
    Bytes { wire: WireId, end: WireEnd, bytes: Bytes },
    /// This end of a wire learns that the other end was closed.
    Hangup { wire: WireId, end: WireEnd },
    /// A wire breaks, and all data in flight is lost.
    Snap(WireId),
    /// The send buffer at this end, which was full, accepts bytes again.
    Drained { wire: WireId, end: WireEnd },
    /// A connection attempt arrives at `address`. `dial` is the caller's ID for the attempt.
    DialArrives { from: Participant, address: String, dial: u64 },
    /// The result of a connection attempt arrives back at the caller.
    Dialled { to: Participant, dial: u64, result: DialResult },
    /// A server's background work is due. `start` identifies the server instance that scheduled the
    /// work. If that instance no longer runs, the event is ignored.
    Work { host: usize, start: u64, work: Work },
    /// A host starts its server.
    Start { host: usize },
    /// A client chooses its next operation.
    NextOperation { client: usize },
    /// The fault with this number is injected.
    CauseFault(u32),
    /// The fault with this number ends, which removes the link faults that it caused.
    EndFault(u32),
    /// The flapping partition with this fault number goes down or comes back up.
    Flap(u32),
    /// The fault with this number checks whether the condition that triggers it holds yet.
    CheckTrigger(u32),
    /// The send buffer at this end fills up, and stays full until `until`.
    Filled { wire: WireId, end: WireEnd, until: Time },
    /// A full disk has free space again.
    RoomAgain { host: usize },
    /// The simulator checks leadership, in fault schedules that make a guarantee about it.
    Watch,
    /// All disks are checked in the state in which a power cut would leave them.
    Inspect,
    /// The operator takes the next step with the servers' backup settings.
    OperateBackup,
}

/// Work that a real server does on a background thread. It takes simulated time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    /// The disk finishes a log write.
    LogWrite,
    /// The timer of the WAL thread expires.
    LogTimer,
    /// Old log entries that the replica requested are read from disk.
    LogRead(LogRead),
    /// A snapshot job finishes.
    Snapshot,
    /// A job of LSM compaction or value-log GC finishes.
    Files,
    /// A spare WAL segment is preallocated, if one is needed.
    Spare,
    /// The end of the log is recorded outside the log.
    LogEnd,
    /// The free space of the disk is measured.
    FreeSpace,
    /// The erasure of the log's stale files continues, for at most this many more steps.
    EraseLog(u32),
    /// The state machine finishes a job.
    Machine,
    /// The backup uploader runs its next step.
    Backup,
}

impl ScheduledEvent {
    /// Returns the number that represents this event in the trace hash. It combines the kind of
    /// event with the ID of its subject, such as a wire or a host.
    pub(crate) fn trace_number(&self) -> u64 {
        let (kind, of) = match self {
            Self::Bytes { wire, .. } => (1, wire.0),
            Self::Hangup { wire, .. } => (2, wire.0),
            Self::Snap(wire) => (3, wire.0),
            Self::Drained { wire, .. } => (4, wire.0),
            Self::DialArrives { dial, .. } => (5, *dial),
            Self::Dialled { dial, .. } => (6, *dial),
            Self::Work { host, work, .. } => match work {
                Work::FreeSpace => (7, *host as u64),
                Work::LogEnd => (40, *host as u64),
                Work::EraseLog(_) => (41, *host as u64),
                Work::Snapshot => (8, *host as u64),
                Work::LogWrite => (9, *host as u64),
                Work::LogTimer => (10, *host as u64),
                Work::LogRead(read) => (11, read.request),
                Work::Spare => (12, *host as u64),
                Work::Machine => (23, *host as u64),
                Work::Backup => (25, *host as u64),
                Work::Files => (24, *host as u64),
            },
            Self::Start { host } => (13, *host as u64),
            Self::NextOperation { client } => (14, *client as u64),
            Self::CauseFault(number) => (15, u64::from(*number)),
            Self::EndFault(number) => (17, u64::from(*number)),
            Self::Flap(number) => (18, u64::from(*number)),
            Self::Filled { wire, .. } => (19, wire.0),
            Self::Watch => (20, 0),
            Self::Inspect => (16, 0),
            Self::OperateBackup => (26, 0),
            Self::RoomAgain { host } => (21, *host as u64),
            Self::CheckTrigger(number) => (22, u64::from(*number)),
        };
        (kind << 56) ^ of
    }
}

impl EventQueue {
    /// Returns the true simulated time.
    pub(crate) const fn now(&self) -> Time {
        self.now
    }

    /// Schedules an event that happens after `delay` milliseconds of simulated time.
    pub(crate) fn schedule_after(&mut self, delay: u64, what: ScheduledEvent) {
        self.next += 1;
        self.queue.insert((self.now + delay, self.next), what);
    }

    /// Returns the time of the next scheduled event.
    pub(crate) fn next_event_time(&self) -> Option<Time> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    /// Moves the true time forward to `now`. No event may be due before then.
    pub(crate) fn advance_to(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// Moves the true time forward to `now`, then removes and returns the first event that is due.
    pub(crate) fn take_due_event(&mut self, now: Time) -> Option<ScheduledEvent> {
        self.advance_to(now);
        let first = self.queue.first_entry()?;
        let (due, _) = *first.key();
        if due > self.now {
            return None;
        }
        Some(first.remove())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_fires_when_the_local_clock_shows_its_time() {
        for skew in [-50, -1, 0, 1, 50] {
            let mut clock = HostClock::new(skew);
            let mut before = clock.local_time_at(Time(0));
            for at in 1..3000 {
                if at % 997 == 0 {
                    clock.jump_ahead(Time(at), at);
                }
                let shown = clock.local_time_at(Time(at));
                assert!(shown >= before, "the clock went back, skew {skew}, at {at}");
                before = shown;
                let due = clock.true_time_when(shown + 37);
                assert!(
                    clock.local_time_at(due) >= shown + 37 && due > Time(at),
                    "skew {skew}, at {at}"
                );
                assert!(clock.local_time_at(Time(due.0 - 1)) < shown + 37, "skew {skew}, at {at}");
            }
        }
    }
}
