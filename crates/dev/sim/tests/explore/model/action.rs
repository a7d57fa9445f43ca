//! The events of the model. Each is encoded as a single number, so that the search can afford to
//! remember the event that led to every state.

use raftwright_core::{NodeId, RoleKind};

use super::Bounds;
use super::catalog::{LastWrite, StateCatalog};
use super::disk::Corruption;
use super::member::MemberEvent;
use super::world::WorldState;

/// An encoded event: either the delivery of a message, or an [`EventKind`] at one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EventCode(pub(super) u32);

/// The kind of an event other than a message delivery. Its discriminant is part of an
/// [`EventCode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EventKind {
    Persist,
    Timeout,
    Campaign,
    Heartbeat,
    QuorumLost,
    TransferLate,
    Propose,
    Remove,
    Crash,
    Reconnect,
    Read,
    CorruptEntries,
    CorruptHeader,
}

const KINDS: [EventKind; 13] = [
    EventKind::Persist,
    EventKind::Timeout,
    EventKind::Campaign,
    EventKind::Heartbeat,
    EventKind::QuorumLost,
    EventKind::TransferLate,
    EventKind::Propose,
    EventKind::Remove,
    EventKind::Crash,
    EventKind::Reconnect,
    EventKind::Read,
    EventKind::CorruptEntries,
    EventKind::CorruptHeader,
];

/// Codes from this value upward are message deliveries. Lower codes are other events.
const MESSAGES: u32 = 1024;

impl EventCode {
    pub(super) const fn of(kind: EventKind, at: usize, peer: usize) -> Self {
        Self((kind as u32) << 6 | (at as u32) << 3 | peer as u32)
    }

    /// Returns the event that delivers a message. `late` means that the receiver has not heard from
    /// its leader for an election timeout.
    pub(super) const fn of_delivery(envelope: u32, late: bool) -> Self {
        Self(MESSAGES + 2 * envelope + late as u32)
    }

    /// Returns the number of the message that this event delivers, and whether it arrives late.
    /// Returns `None` for other events.
    pub(super) fn delivered_message(self) -> Option<(u32, bool)> {
        let code = self.0.checked_sub(MESSAGES)?;
        Some((code / 2, code % 2 == 1))
    }

    /// Returns the kind of the event, or `None` for a message delivery.
    pub(super) fn kind(self) -> Option<EventKind> {
        KINDS.get((self.0 >> 6) as usize).copied().filter(|_| self.0 < MESSAGES)
    }

    pub(super) const fn at(self) -> usize {
        (self.0 >> 3 & 7) as usize
    }

    pub(super) const fn peer(self) -> usize {
        (self.0 & 7) as usize
    }

    /// Converts the event to a `MemberEvent`. Returns `None` for a message delivery.
    pub(super) fn member_event(self) -> Option<MemberEvent<'static>> {
        let peer = NodeId(self.peer() as u64 + 1);
        Some(match self.kind()? {
            EventKind::Persist => MemberEvent::Persist,
            EventKind::Timeout => MemberEvent::Timeout,
            EventKind::Campaign => MemberEvent::Campaign,
            EventKind::Heartbeat => MemberEvent::Heartbeat,
            EventKind::QuorumLost => MemberEvent::QuorumLost,
            EventKind::TransferLate => MemberEvent::TransferLate,
            EventKind::Propose => MemberEvent::Propose,
            EventKind::Remove => MemberEvent::Remove(peer),
            EventKind::Crash => MemberEvent::Crash(None),
            EventKind::CorruptEntries => MemberEvent::Crash(Some(Corruption::Entries)),
            EventKind::CorruptHeader => MemberEvent::Crash(Some(Corruption::Header)),
            EventKind::Reconnect => MemberEvent::Reconnect(peer),
            EventKind::Read => MemberEvent::Read(peer),
        })
    }

    /// Returns the events that this event causes at other members. After a crash or a reconnect,
    /// the affected peers see their connections break.
    pub(super) fn events_at_peers(self, members: usize) -> Vec<Self> {
        let at = self.at();
        match self.kind() {
            Some(EventKind::Crash | EventKind::CorruptEntries | EventKind::CorruptHeader) => {
                let peers = (0..members).filter(|peer| *peer != at);
                peers.map(|peer| Self::of(EventKind::Reconnect, peer, at)).collect()
            }
            Some(EventKind::Reconnect) => vec![Self::of(EventKind::Reconnect, self.peer(), at)],
            _ => Vec::new(),
        }
    }
}

/// Lists every event that can happen next in `world`, in a fixed order.
pub(super) fn list_events(
    bounds: &Bounds,
    world: &WorldState,
    catalog: &StateCatalog,
    actions: &mut Vec<EventCode>,
) {
    actions.clear();
    for &envelope in &world.flight {
        let to = catalog.labels[envelope as usize].to;
        let glance = catalog.glances[world.members[to] as usize];
        let campaigns = catalog.is_order_to_campaign(envelope);
        if campaigns && glance.role_and_term.term >= bounds.terms {
            continue;
        }
        actions.push(EventCode::of_delivery(envelope, false));
        if glance.follows && catalog.is_vote_request(envelope) {
            actions.push(EventCode::of_delivery(envelope, true));
        }
    }
    for at in 0..world.members.len() {
        list_events_at(at, bounds, world, catalog, actions);
    }
}

/// Adds the events that can happen next at one member, except message deliveries.
fn list_events_at(
    at: usize,
    bounds: &Bounds,
    world: &WorldState,
    catalog: &StateCatalog,
    actions: &mut Vec<EventCode>,
) {
    let chronicle = catalog.chronicles.get(world.chronicle);
    let glance = catalog.glances[world.members[at] as usize];
    let young = glance.role_and_term.term < bounds.terms;
    let peers = (0..world.members.len()).filter(|&peer| peer != at);
    let mut may = |kind, when: bool| {
        if when {
            actions.push(EventCode::of(kind, at, 0));
        }
    };
    may(EventKind::Persist, glance.writes);
    may(EventKind::Crash, chronicle.crashes < bounds.crashes);
    if chronicle.corruptions < bounds.corruptions {
        may(EventKind::CorruptEntries, glance.last_write == Some(LastWrite::Entries));
        may(EventKind::CorruptHeader, glance.last_write.is_some());
    }
    if glance.role_and_term.role == RoleKind::Leader {
        may(EventKind::QuorumLost, young);
        may(EventKind::Heartbeat, bounds.heartbeats);
        may(EventKind::TransferLate, glance.hands_over);
        may(EventKind::Propose, !glance.hands_over && chronicle.proposals < bounds.proposals);
        if chronicle.removals < bounds.removals {
            actions.extend(peers.clone().map(|peer| EventCode::of(EventKind::Remove, at, peer)));
        }
        let read = peers.clone().filter(|peer| glance.reads >> peer & 1 == 1);
        actions.extend(read.map(|peer| EventCode::of(EventKind::Read, at, peer)));
    } else {
        let asks = young && chronicle.campaigns < bounds.campaigns;
        may(if bounds.pre_votes { EventKind::Timeout } else { EventKind::Campaign }, asks);
    }
    if chronicle.reconnects < bounds.reconnects {
        let later = peers.filter(|&peer| peer > at);
        actions.extend(later.map(|peer| EventCode::of(EventKind::Reconnect, at, peer)));
    }
}
