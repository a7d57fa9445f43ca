//! The simulated network. A *wire* is a simulated TCP connection, and a *link* is the one-way path
//! from one participant to another. Faults apply to links, and so affect every wire that uses them.
//!
//! Like TCP, a wire delivers bytes in order and loses nothing, unless a fault is injected. Senders
//! encode frames with the production codec. Receivers decode them from pieces of any size. Each
//! wire has its own random stream.
//!
//! For example, a partition affects a wire from host 0 to host 1 like this:
//!
//! 1. A fault adds [`LinkFault::Cut`] to the link from host 0 to host 1.
//! 2. Host 0 sends a frame. The wire holds the bytes back, and schedules its own failure after a
//!    random delay of up to about four election timeouts.
//! 3. If the partition heals first, the held bytes are sent on, in their original order.
//! 4. When the scheduled failure is due, the wire breaks, data in flight is lost, and both ends are
//!    notified.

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
use raftwright_replica::server::NoConnection;

use crate::faults::RunSettings;
use crate::plan::Reach;
use crate::probes::Probe;
use crate::world::clock::{EventQueue, ScheduledEvent};
use crate::world::random::random_stream;
use corruption::{CorruptedFrame, flip_random_bit};
use delays::link_latency;
use link_faults::MessageFate;
use wire::NetworkWire;

pub(crate) use delays::{Delays, link_latency_max};
pub(crate) use link_faults::{LinkFault, LinkFaults, MessageFaults};

/// The ID of a simulated connection. IDs are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WireId(pub u64);

/// A server, client or unknown peer on the simulated network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Participant {
    /// A server, identified by its host index.
    Host(usize),
    /// A client, identified by its index.
    Client(usize),
    /// A process outside the cluster, identified by the number of the fault that started it.
    UnknownPeer(u32),
}

/// The one-way path between two participants, as `(sender, receiver)`.
pub(crate) type Link = (Participant, Participant);

/// One of the two ends of a simulated connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WireEnd {
    /// The end that opened the connection.
    Dialler,
    /// The end that accepted the connection.
    Listener,
}

/// The simulated network: all connections, and the faults of its links.
#[derive(Debug, Default)]
pub(crate) struct Network {
    seed: u64,
    wires: BTreeMap<WireId, NetworkWire>,
    /// Number of wires opened so far from one participant to another. It selects the random stream
    /// of the next wire.
    counts: BTreeMap<(Participant, Participant), u64>,
    /// The most recently assigned wire ID.
    last: u64,
    /// The credential that each participant authenticates with when it opens or accepts a
    /// connection.
    pub credentials: BTreeMap<Participant, Credential>,
    /// Faults of the links between participants.
    pub link_faults: LinkFaults,
    /// The distribution of message delays.
    pub delays: Delays,
    /// Whether this is a local or a wide-area network.
    reach: Reach,
    /// The election timeout in milliseconds.
    t: u64,
    /// Counts of corrupted frames, and of lost, duplicated and reordered messages.
    pub counted: BTreeMap<Probe, u64>,
}

/// The frames decoded from received bytes, or the reason why decoding failed.
pub(crate) type Received = Result<Vec<Frame>, String>;

/// The wire that a connection attempt opened, or the reason why the attempt failed.
pub(crate) type DialResult = Result<WireId, NoConnection>;

/// Byte offset of the kind field in a frame header.
const KIND_AT: usize = 4;

impl Participant {
    /// Returns a number below 2^20 that is unique to this participant.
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
    /// Creates a network without any connections.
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
        let wire = NetworkWire {
            participants: [from, to],
            halves: Default::default(),
            latency: self.latency(from, to),
            breaking: false,
            random,
        };
        self.wires.insert(WireId(self.last), wire);
        WireId(self.last)
    }

    /// Returns the base latency between two participants in milliseconds. Random delays are added
    /// to it.
    pub(crate) fn latency(&self, from: Participant, to: Participant) -> u64 {
        link_latency(self.seed, self.reach, from, to)
    }

    /// Counts a network fault, such as a lost message, for the statistics of the run.
    fn count_event(&mut self, what: Probe) {
        *self.counted.entry(what).or_default() += 1;
    }

    /// Returns the server or client at one end of a simulated connection.
    pub(crate) fn participant_at(&self, wire: WireId, end: WireEnd) -> Option<Participant> {
        Some(self.wires.get(&wire)?.participants[end as usize])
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
        let Some(found) = self.wires.get(&wire) else { return false };
        let sender = found.half(end.other());
        sender.corrupted.is_some_and(|corrupted| sender.taken > corrupted.from)
    }

    /// Removes all link faults, and sends the data that they held back.
    pub(crate) fn remove_all_link_faults(&mut self, clock: &mut EventQueue) {
        self.break_lossy_connections(clock);
        self.link_faults = LinkFaults::default();
        self.deliver_held_data(clock);
    }

    /// Removes the link faults caused by the injected fault `number`, and sends the data that they
    /// held back.
    pub(crate) fn remove_link_faults(&mut self, clock: &mut EventQueue, number: u32) {
        self.break_lossy_connections(clock);
        self.link_faults.remove_fault(number);
        self.deliver_held_data(clock);
    }

    /// Breaks the connections whose links drop Raft messages. Real TCP either retransmits lost data
    /// or breaks the connection. It never continues as if the data had not been sent.
    fn break_lossy_connections(&self, clock: &mut EventQueue) {
        for (wire, found) in &self.wires {
            let loses = |end| self.link_faults.has(found.link(end), LinkFault::DropMessages);
            if WireEnd::BOTH.into_iter().any(loses) {
                clock.schedule_after(0, ScheduledEvent::Snap(*wire));
            }
        }
    }

    /// Retries all data that was held back, except on wires whose send buffer is still full. Data
    /// on a link that is still partitioned is held back again.
    fn deliver_held_data(&mut self, clock: &mut EventQueue) {
        let mut held = Vec::new();
        for (wire, found) in &mut self.wires {
            for (end, half) in WireEnd::BOTH.into_iter().zip(&mut found.halves) {
                if !half.stalled {
                    held.extend(half.held.drain(..).map(|bytes| (*wire, end, bytes)));
                }
            }
        }
        for (wire, end, bytes) in held {
            self.transmit(clock, wire, end, bytes);
        }
    }

    /// Sends a frame. If the frame is a Raft message, it may be lost, duplicated or reordered.
    pub(crate) fn send(
        &mut self,
        clock: &mut EventQueue,
        (wire, end): (WireId, WireEnd),
        frame: EncodedFrame,
    ) {
        let Some(found) = self.wires.get_mut(&wire) else { return };
        let is_message = frame.head.get(KIND_AT) == Some(&(Kind::Message as u8));
        let fate = if !is_message {
            MessageFate::Good
        } else if self.link_faults.has(found.link(end), LinkFault::DropMessages) {
            MessageFate::Lost
        } else {
            self.link_faults.draw_message_fate(&mut found.random)
        };
        let bytes = if frame.trailer.is_empty() {
            frame.head
        } else {
            frame.slices().map(|slice| &slice[..]).collect::<Vec<_>>().concat().into()
        };
        // A message is reordered by setting it aside and sending it after the next frame.
        let aside = match fate {
            MessageFate::Reordered => found.half_mut(end).aside.replace(bytes.clone()),
            _ => found.half_mut(end).aside.take(),
        };
        match fate {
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

    /// Schedules the arrival of bytes at the other end of a wire. Holds the bytes back instead if
    /// the link is partitioned or the send buffer is full.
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
        let latency = found.latency + self.link_faults.delay(link);
        // TCP does not preserve frame boundaries, so a frame sometimes arrives in two pieces.
        if bytes.len() > 1 && found.random.below(16) == 0 {
            let first = bytes.split_to(1 + found.random.below(bytes.len() as u64 - 1) as usize);
            let delay = latency + self.delays.draw(&mut found.random);
            half.schedule_delivery(clock, (wire, end), delay, limit, first);
        }
        let delay = latency + self.delays.draw(&mut found.random);
        // On a slow link, a large frame arrives in pieces that each take about a quarter of an
        // election timeout.
        let most =
            limit.map_or(usize::MAX, |(bytes_per_ms, t)| (bytes_per_ms * t / 4 + 1) as usize);
        while bytes.len() > most {
            half.schedule_delivery(clock, (wire, end), delay, limit, bytes.split_to(most));
        }
        half.schedule_delivery(clock, (wire, end), delay, limit, bytes);
    }

    /// Decodes received bytes, and returns the frames that they complete.
    ///
    /// Returns an error if the bytes cannot be decoded, which is the expected result for a
    /// corrupted frame. Also returns an error if the receiver mishandles corruption, either because
    /// the checksums miss it or because the receiver keeps reading afterward.
    pub(crate) fn receive(&mut self, wire: WireId, end: WireEnd, bytes: &[u8]) -> Received {
        let Some(found) = self.wires.get_mut(&wire) else { return Ok(Vec::new()) };
        let sender = found.half_mut(end.other());
        sender.taken += bytes.len() as u64;
        let (taken, corrupted) = (sender.taken, sender.corrupted);
        if let Some(corrupted) = &mut sender.corrupted {
            corrupted.read |= taken >= corrupted.to;
        }
        let half = found.half_mut(end);
        if half.closed {
            return Ok(Vec::new());
        }
        let decoded = half.decode_received_frames(bytes, taken, corrupted);
        let violation = if corrupted.is_some_and(|corrupted| corrupted.read) {
            "the receiver kept reading from a connection after a corrupted frame".into()
        } else {
            match decoded? {
                (frames, None) => return Ok(frames),
                (_, Some(undetected)) => undetected,
            }
        };
        // Forget the injected corruption, so that the caller treats this error as a violation and
        // not as the expected result of a flipped bit.
        found.half_mut(end.other()).corrupted = None;
        Err(violation)
    }

    /// Arranges to flip a bit in the next frame that this end sends. Returns `false` if the end is
    /// closed or a flip is already pending.
    pub(crate) fn corrupt_next_frame(&mut self, wire: WireId, end: WireEnd) -> bool {
        let half = self.wires.get_mut(&wire).map(|found| found.half_mut(end));
        half.is_some_and(|half| !half.closed && !std::mem::replace(&mut half.corrupt_next, true))
    }

    /// Closes all connections of a process that has exited. `dark` is `true` if its machine lost
    /// power.
    pub(crate) fn close_all_ends(&mut self, clock: &mut EventQueue, of: Participant, dark: bool) {
        for wire in self.wires() {
            for end in WireEnd::BOTH {
                if self.participant_at(wire, end) == Some(of) {
                    self.close_end(clock, wire, end, dark);
                }
            }
        }
    }

    /// Closes one end of a connection. Data that is already in flight still arrives, and the other
    /// end is notified after that data. The notification takes much longer if the machine lost
    /// power (`dark`) or the link is partitioned.
    pub(crate) fn close_end(
        &mut self,
        clock: &mut EventQueue,
        wire: WireId,
        end: WireEnd,
        dark: bool,
    ) {
        let Some(found) = self.wires.get_mut(&wire) else { return };
        let delay = if dark {
            100 + found.random.below(4 * self.t)
        } else {
            found.latency + self.delays.draw(&mut found.random)
        };
        let link = found.link(end);
        let half = found.half_mut(end);
        if std::mem::replace(&mut half.closed, true) {
            return;
        }
        half.held.clear();
        let arrival = half.arrival.saturating_sub(clock.now().0);
        let is_cut = self.link_faults.is_cut(link);
        let delay = if is_cut { found.latency + found.random.below(4 * self.t) } else { delay };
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
        let ends = found.participants.into_iter().zip(WireEnd::BOTH);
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

    /// Blocks the sender at one end of a connection, as if its send buffer were full. Returns
    /// `false` if the end is closed or already blocked.
    pub(crate) fn block_sender(&mut self, wire: WireId, end: WireEnd) -> bool {
        let half = self.wires.get_mut(&wire).map(|found| found.half_mut(end));
        half.is_some_and(|half| !half.closed && !std::mem::replace(&mut half.stalled, true))
    }

    /// Unblocks a sender whose send buffer was full, and sends the data that was held back.
    pub(crate) fn unblock_sender(&mut self, clock: &mut EventQueue, wire: WireId, end: WireEnd) {
        if let Some(found) = self.wires.get_mut(&wire) {
            let half = found.half_mut(end);
            (half.stalled, half.filling) = (false, false);
        }
        self.deliver_held_data(clock);
    }
}
