//! Faults for experiments: a node that is cut off from its peers, and slow motion.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use raftwright_core::Time;
use raftwright_protocol::hello::Role;
use raftwright_protocol::wire::Frame;
use raftwright_server::server::binding::ConnectionId;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep};

use crate::Faults;
use crate::event::ReactorEvent;

/// Factor by which slow motion stretches the time.
const SLOWDOWN: u32 = 10;

/// Delay of each message from a peer in slow motion.
const SLOW_DELAY: Duration = Duration::from_millis(250);

/// The faults of a node, and its clock.
#[derive(Debug)]
pub(crate) struct FaultState {
    faults: Faults,
    /// When the faults, and with them the clock's speed, were last set.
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

    const fn slowdown(&self) -> u32 {
        if self.faults.is_slow { SLOWDOWN } else { 1 }
    }

    fn elapsed(&self) -> Duration {
        let Self { changed_at, clock_at_change, .. } = *self;
        clock_at_change
            + if self.faults.is_slow {
                changed_at.elapsed() / SLOWDOWN
            } else {
                changed_at.elapsed()
            }
    }

    /// Returns the time since the node started.
    pub(crate) fn now(&self) -> Time {
        Time(u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Converts a time since the node's start to an [`Instant`].
    pub(crate) fn to_instant(&self, time: Time) -> Instant {
        let Self { changed_at, clock_at_change, .. } = *self;
        changed_at + Duration::from_millis(time.0).saturating_sub(clock_at_change) * self.slowdown()
    }

    /// Changes the faults. Sends an event for each connection that has to end.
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

    /// Records a connection that this node has opened, which is always one to another member.
    pub(crate) fn add_peer(&mut self, connection: ConnectionId) {
        self.peers.insert(connection);
    }

    /// Forgets a connection that has ended.
    pub(crate) fn remove(&mut self, connection: ConnectionId) {
        self.peers.remove(&connection);
    }

    /// Returns the event that the node sees instead of this one, if any. A delayed event is sent to `events`.
    pub(crate) fn disturb(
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
                let is_peer = match frames.first() {
                    Some(Frame::Hello(hello)) => hello.role != Role::Client,
                    Some(Frame::DialledBack { .. }) => true,
                    _ => false,
                };
                if is_peer {
                    self.add_peer(connection);
                }
                if self.faults == Faults::default() || !self.peers.contains(&connection) {
                    return Some(event);
                }
                if self.faults.is_cut_off {
                    return Some(ReactorEvent::Cut(connection));
                }
                // The connection delivers no more frames before these, so the order stays.
                let events = events.clone();
                tokio::spawn(async move {
                    sleep(SLOW_DELAY).await;
                    // The server may have ended.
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
