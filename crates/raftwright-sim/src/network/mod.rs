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
use raftwright_server::server::NoConnection;

use crate::faults::RunSettings;
use crate::plan::Reach;
use crate::probes::Probe;
use crate::world::clock::{EventQueue, ScheduledEvent};
use crate::world::random::random_stream;
use corruption::{CorruptedFrame, flip_random_bit};
use delays::link_latency;
use link_faults::MessageFate;
use wire::NetworkWire;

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

/// One direction between two participants: the sender and the receiver.
pub(crate) type Link = (Participant, Participant);

/// One of the two ends of a simulated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WireEnd {
    /// The end that dialled.
    Dialler,
    /// The end that was dialled.
    Listener,
}

/// The simulated network: all connections, and the faults of its links.
#[derive(Debug, Default)]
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

/// Frames that received bytes complete, or the reason why they are invalid.
pub(crate) type Received = Result<Vec<Frame>, String>;

/// The wire that a dial has opened, or the reason why there is none.
pub(crate) type DialResult = Result<WireId, NoConnection>;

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
    const BOTH: [Self; 2] = [Self::Dialler, Self::Listener];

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
        let RunSettings { delays, reach, t, .. } = *settings;
        Self { seed, delays, reach, t, ..Self::default() }
    }

    /// Opens a simulated connection between two participants.
    pub(crate) fn connect(&mut self, from: Participant, to: Participant) -> WireId {
        self.last += 1;
        let count = self.counts.entry((from, to)).or_default();
        *count += 1;
        let pair = (from.number() << 20 | to.number()) << 20;
        let random = random_stream(self.seed, "wire", pair | *count);
        let (halves, way) = (Default::default(), self.latency(from, to));
        let wire = NetworkWire { places: [from, to], halves, way, breaking: false, random };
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
        Some(self.wires.get(&wire)?.places[end as usize])
    }

    /// Returns the credential of the server or client at one end of a simulated connection.
    pub(crate) fn credential_at(&self, wire: WireId, end: WireEnd) -> Credential {
        let participant = self.participant_at(wire, end);
        participant.and_then(|place| self.credentials.get(&place)).copied().unwrap_or_default()
    }

    /// Returns `true` if one end of a simulated connection is open.
    pub(crate) fn is_open(&self, wire: WireId, end: WireEnd) -> bool {
        self.wires.get(&wire).is_some_and(|found| !found.half(end).closed)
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
        self.link_faults = LinkFaults::default();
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
        for (wire, found) in &self.wires {
            let loses = |end| self.link_faults.has(found.link(end), LinkFault::DropMessages);
            if WireEnd::BOTH.into_iter().any(loses) {
                clock.schedule_after(0, ScheduledEvent::Snap(*wire));
            }
        }
    }

    /// Delivers data that waited for the end of a network fault and is no longer blocked.
    fn deliver_held_data(&mut self, clock: &mut EventQueue) {
        let mut held = Vec::new();
        for (wire, found) in &mut self.wires {
            for (end, half) in WireEnd::BOTH.into_iter().zip(&mut found.halves) {
                if !half.stalled {
                    held.extend(half.held.drain(..).map(|bytes| (*wire, end, bytes)));
                }
            }
        }
        held.into_iter().for_each(|(wire, end, bytes)| self.transmit(clock, wire, end, bytes));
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
        let luck = match found.link(end) {
            _ if !is_message => MessageFate::Good,
            link if self.link_faults.has(link, LinkFault::DropMessages) => MessageFate::Lost,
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
        let link = found.link(end);
        let half = &mut found.halves[end as usize];
        if half.closed {
            return;
        }
        if half.stalled || self.link_faults.is_cut(link) {
            let breaks = !half.stalled && self.link_faults.has(link, LinkFault::Cut);
            half.held.push(bytes);
            if breaks && !std::mem::replace(&mut found.breaking, true) {
                let delay = 20 + found.random.below(4 * self.t);
                clock.schedule_after(delay, ScheduledEvent::Snap(wire));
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
        let limit = self.link_faults.bytes_per_ms(link).map(|limit| (limit, self.t));
        let way = found.way + self.link_faults.delay(link);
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
    pub(crate) fn receive(&mut self, wire: WireId, end: WireEnd, bytes: &[u8]) -> Received {
        let Some(found) = self.wires.get_mut(&wire) else { return Ok(Vec::new()) };
        let way = found.half_mut(end.other());
        way.taken += bytes.len() as u64;
        let (taken, corrupted) = (way.taken, way.corrupted);
        if let Some(corrupted) = &mut way.corrupted {
            corrupted.read |= taken >= corrupted.to;
        }
        let half = found.half_mut(end);
        if half.closed {
            return Ok(Vec::new());
        }
        let mistaken = match half.decode_received_frames(bytes, taken, corrupted) {
            _ if corrupted.is_some_and(|corrupted| corrupted.read) => {
                "a connection is still read after a corrupted frame".into()
            }
            Ok((_, Some(mistaken))) => mistaken,
            received => return received.map(|(frames, _)| frames),
        };
        found.half_mut(end.other()).corrupted = None;
        Err(mistaken)
    }

    /// Flips a bit of the next frame that one end of a connection sends. Returns `false` if the end
    /// is closed, or if a flip is pending already.
    pub(crate) fn corrupt_next_frame(&mut self, wire: WireId, end: WireEnd) -> bool {
        let half = self.wires.get_mut(&wire).map(|found| found.half_mut(end));
        half.is_some_and(|half| !half.closed && !std::mem::replace(&mut half.corrupt_next, true))
    }

    /// Closes all connections of a process that ended; `dark` if its machine lost power.
    pub(crate) fn close_all_ends(&mut self, clock: &mut EventQueue, of: Participant, dark: bool) {
        for wire in self.wires() {
            for end in WireEnd::BOTH {
                if self.participant_at(wire, end) == Some(of) {
                    self.close_end(clock, wire, end, dark);
                }
            }
        }
    }

    /// Closes one end of a simulated connection. Data that it sent before still arrives; the other
    /// end is notified after it. That takes much longer if `dark`: the machine has lost power.
    pub(crate) fn close_end(
        &mut self,
        clock: &mut EventQueue,
        wire: WireId,
        end: WireEnd,
        dark: bool,
    ) {
        let Some(found) = self.wires.get_mut(&wire) else { return };
        let delay = match dark {
            true => 100 + found.random.below(4 * self.t),
            false => found.way + self.delays.draw(&mut found.random),
        };
        let link = found.link(end);
        let half = found.half_mut(end);
        if std::mem::replace(&mut half.closed, true) {
            return;
        }
        half.held.clear();
        let arrival = half.arrival.saturating_sub(clock.now().0);
        let is_cut = self.link_faults.is_cut(link);
        let delay = if is_cut { found.way + found.random.below(4 * self.t) } else { delay };
        let end = end.other();
        if !found.half(end).closed {
            clock.schedule_after(delay.max(arrival), ScheduledEvent::Hangup { wire, end });
        } else {
            self.wires.remove(&wire);
        }
    }

    /// Breaks a simulated connection, so that data in flight is lost. Returns the ends to notify.
    pub(crate) fn break_wire(&mut self, wire: WireId) -> Vec<(Participant, WireEnd)> {
        let Some(found) = self.wires.remove(&wire) else { return Vec::new() };
        let ends = found.places.into_iter().zip(WireEnd::BOTH);
        ends.filter(|(_, end)| !found.half(*end).closed).collect()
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
        half.is_some_and(|half| !half.closed && !std::mem::replace(&mut half.stalled, true))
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
