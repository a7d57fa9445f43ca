//! The simulated network: wires that carry bytes in order in both directions, or break.
//!
//! As with TCP, an intact wire loses nothing, unless a fault causes it. Data waits while its
//! direction is cut; if the cut lasts, the wire breaks. Frames are encoded by the sender and
//! decoded by the receiver with the production codec, in pieces of any size. Every wire has its own
//! random numbers.

pub(crate) mod byzantine;
mod corruption;
mod delays;
mod link_faults;
mod wire;

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::wire::{EncodedFrame, Frame, Kind};

use crate::faults::RunSettings;
use crate::plan::Reach;
use crate::probes::Probe;
use crate::world::clock::{EventQueue, ScheduledEvent};
use crate::world::random::random_stream;
use corruption::{CorruptedFrame, flip_random_bit};
use delays::link_latency;
use link_faults::MessageFate;
use wire::{NetworkWire, WireHalf};

pub(crate) use delays::Delays;
pub(crate) use link_faults::{LinkFault, LinkFaults, MessageFaults};

/// Id of a simulated connection, never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WireId(pub u64);

/// A server, client or foreign program that takes part in the simulated network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Participant {
    /// A server, by its number.
    Host(usize),
    /// A client, by its number.
    Client(usize),
    /// A program outside the cluster, by the number of the fault that started it.
    UnknownPeer(u32),
}

/// One of the two ends of a simulated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WireEnd {
    /// The end that dialled.
    Dialler,
    /// The end that was dialled.
    Listener,
}

/// The simulated network: all connections, and the faults of its links.
#[derive(Debug)]
pub(crate) struct Network {
    seed: u64,
    wires: BTreeMap<WireId, NetworkWire>,
    /// Number of wires so far from one place to another.
    counts: BTreeMap<(Participant, Participant), u64>,
    last: u64,
    /// Keys that the participants prove when a connection begins.
    pub credentials: BTreeMap<Participant, Credential>,
    /// Faults of the links between participants.
    pub link_faults: LinkFaults,
    /// Delays of messages.
    pub delays: Delays,
    /// Distance between the machines.
    reach: Reach,
    /// Election timeout T in milliseconds.
    t: u64,
    /// Number of corrupted frames, and of lost, duplicated and reordered messages.
    pub counted: BTreeMap<Probe, u64>,
}

/// Offset of the kind in a frame's header.
const KIND_AT: usize = 4;

impl Participant {
    /// Returns a number below 2^20 that no other participant has.
    fn number(self) -> u64 {
        match self {
            Self::Host(host) => 2 * host as u64,
            Self::Client(client) => 2 * client as u64 + 1,
            Self::UnknownPeer(number) => 1 << 19 | u64::from(number),
        }
    }
}

impl WireEnd {
    /// Returns the opposite end of a simulated connection.
    pub(crate) const fn other(self) -> Self {
        match self {
            Self::Dialler => Self::Listener,
            Self::Listener => Self::Dialler,
        }
    }
}

impl Network {
    /// Creates a network without wires.
    pub(crate) fn new(seed: u64, settings: &RunSettings) -> Self {
        Self {
            seed,
            wires: BTreeMap::new(),
            counts: BTreeMap::new(),
            last: 0,
            credentials: BTreeMap::new(),
            link_faults: LinkFaults::default(),
            delays: settings.delays,
            reach: settings.reach,
            t: settings.t,
            counted: BTreeMap::new(),
        }
    }

    /// Opens a simulated connection between two participants.
    pub(crate) fn connect(&mut self, from: Participant, to: Participant) -> WireId {
        self.last += 1;
        let count = self.counts.entry((from, to)).or_default();
        *count += 1;
        let pair = (from.number() << 20 | to.number()) << 20;
        let random = random_stream(self.seed, "wire", pair | *count);
        let (dialler, listener) = (WireHalf::new(from), WireHalf::new(to));
        let way = self.latency(from, to);
        let wire = NetworkWire { dialler, listener, way, breaking: false, random };
        self.wires.insert(WireId(self.last), wire);
        WireId(self.last)
    }

    /// Returns the latency between two participants in milliseconds, the lower bound of all delays.
    pub(crate) fn latency(&self, from: Participant, to: Participant) -> u64 {
        link_latency(self.seed, self.reach, from, to)
    }

    /// Counts a network fault, such as a lost message, for the statistics of the run.
    fn count_event(&mut self, what: Probe) {
        *self.counted.entry(what).or_default() += 1;
    }

    /// Returns the server or client at one end of a simulated connection.
    pub(crate) fn participant_at(&self, wire: WireId, end: WireEnd) -> Option<Participant> {
        Some(self.wires.get(&wire)?.half(end).place)
    }

    /// Returns the credential of the server or client at one end of a simulated connection.
    pub(crate) fn credential_at(&self, wire: WireId, end: WireEnd) -> Credential {
        let participant = self.participant_at(wire, end);
        participant.and_then(|place| self.credentials.get(&place)).copied().unwrap_or_default()
    }

    /// Returns `true` if one end of a simulated connection is open.
    pub(crate) fn is_open(&self, wire: WireId, end: WireEnd) -> bool {
        self.wires.get(&wire).is_some_and(|found| found.half(end).open)
    }

    /// Returns `true` if one end of a simulated connection has received bytes of a corrupted frame.
    pub(crate) fn has_corrupted_data(&self, wire: WireId, end: WireEnd) -> bool {
        let way = self.wires.get(&wire).map(|found| found.half(end.other()));
        way.is_some_and(|way| way.corrupted.is_some_and(|corrupted| way.taken > corrupted.from))
    }

    /// Removes all faults from the links of the simulated network, and delivers the data that
    /// waited for their end.
    pub(crate) fn remove_all_link_faults(&mut self, clock: &mut EventQueue) {
        self.break_lossy_connections(clock);
        self.link_faults.remove_all_faults();
        self.deliver_held_data(clock);
    }

    /// Removes the link faults that one injected fault caused, and delivers the data that waited
    /// for their end.
    pub(crate) fn remove_link_faults(&mut self, clock: &mut EventQueue, number: u32) {
        self.break_lossy_connections(clock);
        self.link_faults.remove_fault(number);
        self.deliver_held_data(clock);
    }

    /// Breaks the connections on which consensus messages were lost. On a real network lost data is
    /// sent again, or the connection breaks: none continues as if nothing had been sent.
    fn break_lossy_connections(&self, clock: &mut EventQueue) {
        for (wire, NetworkWire { dialler, listener, .. }) in &self.wires {
            let (one, other) = (dialler.place, listener.place);
            if self.link_faults.loses_messages(one, other)
                || self.link_faults.loses_messages(other, one)
            {
                clock.schedule_after(0, ScheduledEvent::Snap(*wire));
            }
        }
    }

    /// Delivers data that waited for the end of a network fault and is no longer blocked.
    fn deliver_held_data(&mut self, clock: &mut EventQueue) {
        let waits = |(wire, found): (&WireId, &NetworkWire)| {
            let waits = !found.dialler.held.is_empty() || !found.listener.held.is_empty();
            waits.then_some(*wire)
        };
        for wire in self.wires.iter().filter_map(waits).collect::<Vec<_>>() {
            for end in [WireEnd::Dialler, WireEnd::Listener] {
                let Some(half) = self.wires.get_mut(&wire).map(|w| w.half_mut(end)) else {
                    continue;
                };
                if !half.stalled {
                    for bytes in std::mem::take(&mut half.held) {
                        self.transmit(clock, wire, end, bytes);
                    }
                }
            }
        }
    }

    /// Sends a frame through the simulated network. A consensus message may be lost, duplicated or
    /// reordered.
    pub(crate) fn send(
        &mut self,
        clock: &mut EventQueue,
        (wire, end): (WireId, WireEnd),
        frame: EncodedFrame,
    ) {
        let Some(found) = self.wires.get_mut(&wire) else { return };
        let is_message = frame.head.get(KIND_AT) == Some(&(Kind::Message as u8));
        let luck = match (found.half(end).place, found.half(end.other()).place) {
            _ if !is_message => MessageFate::Good,
            (from, to) if self.link_faults.loses_messages(from, to) => MessageFate::Lost,
            _ => self.link_faults.draw_message_fate(&mut found.random),
        };
        let bytes = if frame.trailer.is_empty() {
            frame.head
        } else {
            frame.slices().map(|slice| &slice[..]).collect::<Vec<_>>().concat().into()
        };
        let aside = match luck {
            MessageFate::Reordered => found.half_mut(end).aside.replace(bytes.clone()),
            _ => found.half_mut(end).aside.take(),
        };
        match luck {
            MessageFate::Good => self.transmit(clock, wire, end, bytes),
            MessageFate::Lost => self.count_event(Probe::MessageLost),
            MessageFate::Reordered => self.count_event(Probe::MessageReordered),
            MessageFate::Duplicated => {
                self.count_event(Probe::MessageDuplicated);
                self.transmit(clock, wire, end, bytes.clone());
                self.transmit(clock, wire, end, bytes);
            }
        }
        if let Some(aside) = aside {
            self.transmit(clock, wire, end, aside);
        }
    }

    /// Transmits bytes over a simulated connection, with its delays, or holds them while the link
    /// is cut or the socket is full.
    fn transmit(&mut self, clock: &mut EventQueue, wire: WireId, end: WireEnd, mut bytes: Bytes) {
        let Some(found) = self.wires.get_mut(&wire) else { return };
        let (from, to) = (found.half(end).place, found.half(end.other()).place);
        let half = match end {
            WireEnd::Dialler => &mut found.dialler,
            WireEnd::Listener => &mut found.listener,
        };
        if !half.open {
            return;
        }
        if half.stalled || self.link_faults.is_cut(from, to) {
            let breaks = !half.stalled && self.link_faults.breaks_connections(from, to);
            half.held.push(bytes);
            if breaks && !std::mem::replace(&mut found.breaking, true) {
                clock.schedule_after(
                    20 + found.random.below(4 * self.t),
                    ScheduledEvent::Snap(wire),
                );
            }
            return;
        }
        if std::mem::take(&mut half.corrupt_next) {
            let (from, to) = (half.sent, half.sent + bytes.len() as u64);
            half.corrupted.get_or_insert(CorruptedFrame { from, to, read: false });
            bytes = flip_random_bit(&bytes, &mut found.random);
            *self.counted.entry(Probe::FrameCorrupted).or_default() += 1;
        }
        half.sent += bytes.len() as u64;
        let limit = self.link_faults.bytes_per_ms(from, to).map(|limit| (limit, self.t));
        let way = found.way + self.link_faults.delay(from, to);
        // Streams have no frames: sometimes a frame arrives in two pieces.
        if bytes.len() > 1 && found.random.below(16) == 0 {
            let first = bytes.split_to(1 + found.random.below(bytes.len() as u64 - 1) as usize);
            let delay = way + self.delays.draw(&mut found.random);
            half.schedule_delivery(clock, (wire, end), delay, limit, first);
        }
        let delay = way + self.delays.draw(&mut found.random);
        // On a slow path a large frame arrives in small pieces.
        let most =
            limit.map_or(usize::MAX, |(bytes_per_ms, t)| (bytes_per_ms * t / 4 + 1) as usize);
        while bytes.len() > most {
            half.schedule_delivery(clock, (wire, end), delay, limit, bytes.split_to(most));
        }
        half.schedule_delivery(clock, (wire, end), delay, limit, bytes);
    }

    /// Decodes received bytes, and returns the frames that are complete. A frame that was corrupted
    /// on its way must be detected, by its checksum or by those of its entries; if it is not, this
    /// returns an error.
    pub(crate) fn receive(
        &mut self,
        wire: WireId,
        end: WireEnd,
        bytes: &[u8],
    ) -> Option<Result<Vec<Frame>, String>> {
        let found = self.wires.get_mut(&wire)?;
        let way = found.half_mut(end.other());
        way.taken += bytes.len() as u64;
        let (taken, corrupted) = (way.taken, way.corrupted);
        if let Some(corrupted) = &mut way.corrupted {
            corrupted.read |= taken >= corrupted.to;
        }
        let half = found.half_mut(end);
        if !half.open {
            return None;
        }
        let kept = corrupted.filter(|corrupted| corrupted.read);
        let received = half.decode_received_frames(bytes, taken, corrupted);
        let mistaken = match &received {
            _ if kept.is_some() => {
                Some("a connection is still read after a corrupted frame".into())
            }
            Ok((_, mistaken)) => mistaken.clone(),
            Err(_) => None,
        };
        if let Some(mistaken) = mistaken {
            found.half_mut(end.other()).corrupted = None;
            return Some(Err(mistaken));
        }
        Some(received.map(|(frames, _)| frames))
    }

    /// Flips a bit of the next frame that one end of a connection sends. Returns `false` if the end
    /// is closed, or if a flip is pending already.
    pub(crate) fn corrupt_next_frame(&mut self, wire: WireId, end: WireEnd) -> bool {
        let half = self.wires.get_mut(&wire).map(|found| found.half_mut(end));
        half.is_some_and(|half| half.open && !std::mem::replace(&mut half.corrupt_next, true))
    }

    /// Closes one end of a simulated connection. Data that it sent before still arrives; the other
    /// end is notified after it.
    pub(crate) fn close_end(&mut self, clock: &mut EventQueue, wire: WireId, end: WireEnd) {
        if let Some(found) = self.wires.get_mut(&wire) {
            let delay = found.way + self.delays.draw(&mut found.random);
            self.close_and_notify(clock, (wire, end), delay);
        }
    }

    /// Closes all connections of a process that ended, as its operating system does.
    pub(crate) fn close_all_ends(&mut self, clock: &mut EventQueue, place: Participant) {
        for (wire, end) in self.ends_at(place) {
            self.close_end(clock, wire, end);
        }
    }

    /// Closes all connections of a machine that lost power. The other ends notice it only much
    /// later.
    pub(crate) fn close_ends_after_power_cut(
        &mut self,
        clock: &mut EventQueue,
        place: Participant,
    ) {
        for (wire, end) in self.ends_at(place) {
            let random = self.wires.get_mut(&wire).map(|found| &mut found.random);
            let delay = 100 + random.map_or(0, |random| random.below(4 * self.t));
            self.close_and_notify(clock, (wire, end), delay);
        }
    }

    /// Returns all ends of connections that belong to a server or client.
    fn ends_at(&self, place: Participant) -> Vec<(WireId, WireEnd)> {
        let mut ends = Vec::new();
        for (wire, found) in &self.wires {
            for end in [WireEnd::Dialler, WireEnd::Listener] {
                if found.half(end).place == place {
                    ends.push((*wire, end));
                }
            }
        }
        ends
    }

    /// Closes one end of a simulated connection, and notifies the other end after a delay.
    fn close_and_notify(
        &mut self,
        clock: &mut EventQueue,
        (wire, end): (WireId, WireEnd),
        delay: u64,
    ) {
        let Some(found) = self.wires.get_mut(&wire) else { return };
        let (from, to) = (found.half(end).place, found.half(end.other()).place);
        let half = found.half_mut(end);
        if !std::mem::replace(&mut half.open, false) {
            return;
        }
        half.held.clear();
        let arrival = half.arrival.saturating_sub(clock.now().0);
        let is_cut = self.link_faults.is_cut(from, to);
        let delay = if is_cut { found.way + found.random.below(4 * self.t) } else { delay };
        if found.half(end.other()).open {
            clock.schedule_after(
                delay.max(arrival),
                ScheduledEvent::Hangup { wire, end: end.other() },
            );
        } else {
            self.wires.remove(&wire);
        }
    }

    /// Breaks a simulated connection, so that data in flight is lost. Returns the ends to notify.
    pub(crate) fn break_wire(&mut self, wire: WireId) -> Vec<(Participant, WireEnd)> {
        let Some(found) = self.wires.remove(&wire) else { return Vec::new() };
        let ends = [WireEnd::Dialler, WireEnd::Listener].into_iter();
        ends.filter(|end| found.half(*end).open).map(|end| (found.half(end).place, end)).collect()
    }

    /// Returns the random number stream of each simulated connection.
    pub(crate) fn random_streams(&self) -> impl Iterator<Item = &Random> {
        self.wires.values().map(|wire| &wire.random)
    }

    /// Returns the ids of all open connections of the simulated network.
    pub(crate) fn wires(&self) -> Vec<WireId> {
        self.wires.keys().copied().collect()
    }

    /// Blocks the sender at one end of a connection, as if its socket were full. Returns `false` if
    /// the end is closed or already blocked.
    pub(crate) fn block_sender(&mut self, wire: WireId, end: WireEnd) -> bool {
        let half = self.wires.get_mut(&wire).map(|found| found.half_mut(end));
        half.is_some_and(|half| half.open && !std::mem::replace(&mut half.stalled, true))
    }

    /// Unblocks a sender whose socket was full, and delivers the data that it held.
    pub(crate) fn unblock_sender(&mut self, clock: &mut EventQueue, wire: WireId, end: WireEnd) {
        if let Some(found) = self.wires.get_mut(&wire) {
            let half = found.half_mut(end);
            (half.stalled, half.filling) = (false, false);
        }
        self.deliver_held_data(clock);
    }
}
