//! Breaks connections that have lost consensus messages.

use super::{Network, NetworkWire};
use crate::world::clock::{EventQueue, ScheduledEvent};

impl Network {
    /// Breaks the connections on which consensus messages were lost. On a real network lost data is
    /// sent again, or the connection breaks: none continues as if nothing had been sent.
    pub(super) fn break_lossy_connections(&self, clock: &mut EventQueue) {
        for (wire, NetworkWire { dialler, listener, .. }) in &self.wires {
            let (one, other) = (dialler.place, listener.place);
            if self.link_faults.loses_messages(one, other)
                || self.link_faults.loses_messages(other, one)
            {
                clock.schedule_after(0, ScheduledEvent::Snap(*wire));
            }
        }
    }
}
