//! Simulated time, and the queue of scheduled events. Events that are due at the same time happen
//! in the order in which they were scheduled.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::Time;
use raftwright_server::replica::LogRead;

use crate::network::{DialResult, Participant, WireEnd, WireId};

/// The simulated time, and the queue of scheduled events.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    now: Time,
    next: u64,
    /// Events by their time and their sequence number.
    queue: BTreeMap<(Time, u64), ScheduledEvent>,
}

/// Clock of one simulated machine. It never goes back, but it may run fast or slow, and it may jump
/// ahead as after a suspend.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostClock {
    /// Time that the clock showed at `at`.
    shown: u64,
    /// True time to which `shown` belongs.
    at: u64,
    /// Milliseconds by which the clock advances in a true second.
    rate: u64,
}

/// Rate of an exact clock.
const TRUE_RATE: u64 = 1000;

impl HostClock {
    /// Creates a clock that is `skew` thousandths fast, or slow if negative.
    pub(crate) const fn new(skew: i64) -> Self {
        Self { shown: 0, at: 0, rate: TRUE_RATE.saturating_add_signed(skew) }
    }

    /// Returns the time that the machine's clock shows at a true time.
    pub(crate) const fn local_time_at(&self, at: Time) -> Time {
        Time(self.shown + at.0.saturating_sub(self.at) * self.rate / TRUE_RATE)
    }

    /// Returns the first true time at which the machine's clock shows `shown`.
    pub(crate) const fn true_time_when(&self, shown: Time) -> Time {
        Time(self.at + (shown.0.saturating_sub(self.shown) * TRUE_RATE).div_ceil(self.rate))
    }

    /// Moves the machine's clock ahead by `by` milliseconds.
    pub(crate) const fn jump_ahead(&mut self, now: Time, by: u64) {
        self.shown = self.local_time_at(now).0 + by;
        self.at = now.0;
    }
}

/// An event in the event queue of the simulation.
#[derive(Debug)]
pub(crate) enum ScheduledEvent {
    /// Bytes reach an end of a wire.
    Bytes { wire: WireId, end: WireEnd, bytes: Bytes },
    /// This end of a wire is notified that the other end was closed.
    Hangup { wire: WireId, end: WireEnd },
    /// A wire breaks, and all data in flight is lost.
    Snap(WireId),
    /// The full socket of the sender at this end takes bytes again.
    Drained { wire: WireId, end: WireEnd },
    /// A dial reaches the machine at an address. The dialler has chosen its number.
    Knock { from: Participant, address: String, dial: u64 },
    /// The result of a dial reaches the dialler.
    Dialled { to: Participant, dial: u64, result: DialResult },
    /// Work of a server is due. It is dropped if this start of the server has ended.
    Work { host: usize, start: u64, work: Work },
    /// A host starts its server.
    Start { host: usize },
    /// A client chooses its next operation.
    Think { client: usize },
    /// The fault with this number is due.
    CauseFault(u32),
    /// The link faults of the fault with this number are removed.
    EndFault(u32),
    /// The flapping connections of the fault with this number are cut, or restored.
    Flap(u32),
    /// The fault with this number checks whether the state that it waits for has come.
    CheckTrigger(u32),
    /// The socket of the sender at this end is full for a while.
    Filled { wire: WireId, end: WireEnd, until: Time },
    /// A full disk has room again.
    RoomAgain { host: usize },
    /// The leadership is checked, where the schedule guarantees something about it.
    Watch,
    /// All disks are checked in the state in which a power cut would leave them.
    Inspect,
}

/// Work of a server's disk or helper threads that takes time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    /// The disk finishes a log write.
    LogWrite,
    /// The timer of the log thread expires.
    LogTimer,
    /// Old log entries are read for a request of the replica.
    LogRead(LogRead),
    /// A snapshot job is finished.
    Snapshot,
    /// Background work on the files of the store is finished.
    Files,
    /// A spare segment is made, if one is needed.
    Spare,
    /// The free space of the disk is measured.
    FreeSpace,
    /// The state machine finishes a job.
    Machine,
    /// The uploader of the backup goes on.
    Backup,
}

impl ScheduledEvent {
    /// Returns a number for the trace hash, made of the kind of event and the id of its subject.
    pub(crate) fn trace_number(&self) -> u64 {
        let (kind, of) = match self {
            Self::Bytes { wire, .. } => (1, wire.0),
            Self::Hangup { wire, .. } => (2, wire.0),
            Self::Snap(wire) => (3, wire.0),
            Self::Drained { wire, .. } => (4, wire.0),
            Self::Knock { dial, .. } => (5, *dial),
            Self::Dialled { dial, .. } => (6, *dial),
            Self::Work { host, work, .. } => match work {
                Work::FreeSpace => (7, *host as u64),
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
            Self::Think { client } => (14, *client as u64),
            Self::CauseFault(number) => (15, u64::from(*number)),
            Self::EndFault(number) => (17, u64::from(*number)),
            Self::Flap(number) => (18, u64::from(*number)),
            Self::Filled { wire, .. } => (19, wire.0),
            Self::Watch => (20, 0),
            Self::Inspect => (16, 0),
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

    /// Moves simulated time forward to `now`. No event may be due by then.
    pub(crate) fn advance_to(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// Moves simulated time forward to `now`, and removes the first event that is due by then.
    pub(crate) fn take_due_event(&mut self, now: Time) -> Option<ScheduledEvent> {
        self.advance_to(now);
        Some(self.queue.first_entry().filter(|first| first.key().0 <= self.now)?.remove())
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
