//! Fault injection for experiments with a real node. A node can be partitioned from its peers, or
//! run in slow motion.
//!
//! Faults are applied by filtering the events that the reactor receives and by slowing down the
//! node's clock. Client connections are not disturbed.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use raftwright_core::Time;
use raftwright_protocol::hello::Role;
use raftwright_protocol::wire::Frame;
use raftwright_replica::server::ConnectionId;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep};

use crate::event::ReactorEvent;
use crate::faults::Faults;

/// In slow motion, the node's clock runs this many times slower than real time.
const SLOWDOWN: u32 = 10;

/// In slow motion, each message from a peer is delayed by this long.
const SLOW_DELAY: Duration = Duration::from_millis(250);

/// The faults that are currently injected into a node, and the node's clock.
#[derive(Debug)]
pub(crate) struct FaultState {
    faults: Faults,
    /// When the faults were last set. The clock has run at a constant speed since then.
    changed_at: Instant,
    /// Reading of the node's clock at `changed_at`.
    clock_at_change: Duration,
    /// Connections to other members.
    peers: BTreeSet<ConnectionId>,
}

impl FaultState {
    pub(crate) fn new() -> Self {
        Self {
            faults: Faults::default(),
            changed_at: Instant::now(),
            clock_at_change: Duration::ZERO,
            peers: BTreeSet::new(),
        }
    }

    /// Returns how many times slower than real time the node's clock runs.
    pub(crate) const fn slowdown(&self) -> u32 {
        if self.faults.is_slow { SLOWDOWN } else { 1 }
    }

    fn elapsed(&self) -> Duration {
        self.clock_at_change + self.changed_at.elapsed() / self.slowdown()
    }

    /// Returns the time since the node started.
    pub(crate) fn now(&self) -> Time {
        Time(u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Converts a time on the node's clock to an [`Instant`], at the clock's current speed.
    pub(crate) fn to_instant(&self, time: Time) -> Instant {
        let Self { changed_at, clock_at_change, .. } = *self;
        changed_at + Duration::from_millis(time.0).saturating_sub(clock_at_change) * self.slowdown()
    }

    /// Replaces the injected faults. If the node is now partitioned, this sends
    /// [`ReactorEvent::Cut`] for each peer connection.
    pub(crate) fn set(&mut self, faults: Faults, events: &UnboundedSender<ReactorEvent>) {
        let now = Instant::now();
        self.clock_at_change = self.elapsed();
        self.changed_at = now;
        self.faults = faults;
        if !faults.is_cut_off {
            return;
        }
        for connection in &self.peers {
            // This cannot fail, because the caller holds the receiver.
            let _sent = events.send(ReactorEvent::Cut(*connection));
        }
    }

    /// Records that a connection leads to another member. This is true of all connections that the
    /// node opens itself.
    pub(crate) fn add_peer(&mut self, connection: ConnectionId) {
        self.peers.insert(connection);
    }

    /// Forgets a closed connection.
    pub(crate) fn remove(&mut self, connection: ConnectionId) {
        self.peers.remove(&connection);
    }

    /// Applies the faults to an event, and returns the event that the reactor should handle
    /// instead.
    ///
    /// Returns `None` if the event is delayed. It is then sent to `events` later, wrapped in
    /// [`ReactorEvent::Delayed`].
    pub(crate) fn filter_event(
        &mut self,
        event: ReactorEvent,
        events: &UnboundedSender<ReactorEvent>,
    ) -> Option<ReactorEvent> {
        match event {
            ReactorEvent::Delayed(event) => Some(*event),
            ReactorEvent::Dialled { dial, .. } if self.faults.is_cut_off => {
                Some(ReactorEvent::Dialled {
                    dial,
                    result: Err(io::ErrorKind::NetworkUnreachable.into()),
                })
            }
            ReactorEvent::Frames { connection, ref frames } => {
                if matches!(frames.first(), Some(Frame::Hello(hello)) if hello.role != Role::Client)
                {
                    self.add_peer(connection);
                }
                if self.faults == Faults::default() || !self.peers.contains(&connection) {
                    return Some(event);
                }
                if self.faults.is_cut_off {
                    return Some(ReactorEvent::Cut(connection));
                }
                // The delay cannot reorder frames, because the connection delivers no further
                // frames until these have been processed.
                let events = events.clone();
                tokio::spawn(async move {
                    sleep(SLOW_DELAY).await;
                    // The run of the server may have finished by now.
                    let _sent = events.send(ReactorEvent::Delayed(Box::new(event)));
                });
                None
            }
            ReactorEvent::Closed { connection, .. } | ReactorEvent::Cut(connection) => {
                self.remove(connection);
                Some(event)
            }
            event => Some(event),
        }
    }
}
