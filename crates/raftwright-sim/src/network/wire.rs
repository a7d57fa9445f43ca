//! A simulated connection: two directions, each with its data in flight.

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame, FrameDecoder, RawFrame};

use super::corruption::{CorruptedFrame, is_valid_frame};
use super::{Link, Participant, WireEnd, WireId};
use crate::world::clock::{EventQueue, ScheduledEvent};

/// A simulated connection between two participants of the network.
#[derive(Debug)]
pub(super) struct NetworkWire {
    /// The dialler and the listener, and the states of their ends.
    pub(super) places: [Participant; 2],
    pub(super) halves: [WireHalf; 2],
    /// Latency of the wire in milliseconds.
    pub(super) way: u64,
    pub(super) breaking: bool,
    pub(super) random: Random,
}

/// One end of a simulated connection, and the data that it has sent.
#[derive(Debug, Default)]
pub(super) struct WireHalf {
    pub(super) closed: bool,
    pub(super) decoder: FrameDecoder,
    /// Arrival time of the last bytes that it sent.
    pub(super) arrival: u64,
    /// `true` if the socket accepts no bytes.
    pub(super) stalled: bool,
    /// `true` if the socket is about to accept no more bytes, because the path is too slow.
    pub(super) filling: bool,
    pub(super) held: Vec<Bytes>,
    /// Message that is sent after the next one.
    pub(super) aside: Option<Bytes>,
    /// Number of bytes sent.
    pub(super) sent: u64,
    /// Number of bytes that the receiver has read.
    pub(super) taken: u64,
    /// `true` if a bit of the next frame is to flip on its way.
    pub(super) corrupt_next: bool,
    /// Damaged frame, with its place in the bytes sent.
    pub(super) corrupted: Option<CorruptedFrame>,
}

impl NetworkWire {
    /// Returns the state of one end of the simulated connection.
    pub(super) const fn half(&self, end: WireEnd) -> &WireHalf {
        &self.halves[end as usize]
    }

    /// Returns the state of one end of the simulated connection, for changes.
    pub(super) const fn half_mut(&mut self, end: WireEnd) -> &mut WireHalf {
        &mut self.halves[end as usize]
    }

    /// Returns the link over which one end sends.
    pub(super) const fn link(&self, end: WireEnd) -> Link {
        (self.places[end as usize], self.places[end.other() as usize])
    }
}

impl WireHalf {
    /// Schedules the arrival of bytes at the other end of the connection, after all bytes that were
    /// sent before.
    pub(super) fn schedule_delivery(
        &mut self,
        clock: &mut EventQueue,
        (wire, end): (WireId, WireEnd),
        delay: u64,
        limit: Option<(u64, u64)>,
        bytes: Bytes,
    ) {
        let now = clock.now().0;
        self.arrival = self.arrival.max(now + delay);
        if let Some((bytes_per_ms, t)) = limit {
            // Data in flight does not stay slow for long when the path becomes fast again.
            let slowest = self.arrival.max(now + 2 * t);
            self.arrival += (bytes.len() as u64).div_ceil(bytes_per_ms.max(1));
            self.arrival = self.arrival.min(slowest);
            // The socket's buffer holds the data in flight for half an election timeout.
            if self.arrival > now + t / 2 && !std::mem::replace(&mut self.filling, true) {
                let until = raftwright_core::Time(self.arrival);
                clock.schedule_after(0, ScheduledEvent::Filled { wire, end, until });
            }
        }
        let end = end.other();
        clock.schedule_after(self.arrival - now, ScheduledEvent::Bytes { wire, end, bytes });
    }

    /// Returns the frames that are complete with these bytes, and a description of a corrupted one
    /// that was accepted.
    pub(super) fn decode_received_frames(
        &mut self,
        bytes: &[u8],
        taken: u64,
        corrupted: Option<CorruptedFrame>,
    ) -> Result<(Vec<Frame>, Option<String>), String> {
        self.decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        self.decoder.buffer().extend_from_slice(bytes);
        let (mut frames, mut mistaken) = (Vec::new(), None);
        while let Some(raw) = self.decoder.next_frame().map_err(|error| error.to_string())? {
            let frame = RawFrame::decode(raw).map_err(|error| error.to_string())?;
            let end = taken - self.decoder.buffer().len() as u64;
            if corrupted.is_some_and(|corrupted| end == corrupted.to) && is_valid_frame(&frame) {
                mistaken = Some(format!("a corrupted frame was accepted as {frame:?}"));
            }
            frames.push(frame);
        }
        Ok((frames, mistaken))
    }
}
