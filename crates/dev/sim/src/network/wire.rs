//! A *wire*, which is a simulated TCP connection. It has two ends, and each end tracks the data
//! that it has sent.

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame, FrameDecoder, RawFrame};

use super::corruption::{CorruptedFrame, is_valid_frame};
use super::{Link, Participant, WireEnd, WireId};
use crate::world::clock::{EventQueue, ScheduledEvent};

/// A simulated connection between two participants of the network.
#[derive(Debug)]
pub(super) struct NetworkWire {
    /// The participant that opened the connection, followed by the one that accepted it.
    pub(super) participants: [Participant; 2],
    /// The state of each end, in the same order as the participants.
    pub(super) halves: [WireHalf; 2],
    /// Base latency in milliseconds.
    pub(super) latency: u64,
    /// `true` once a partition has scheduled this wire to break.
    pub(super) breaking: bool,
    pub(super) random: Random,
}

/// One end of a simulated connection, and the data that it has sent.
#[derive(Debug, Default)]
pub(super) struct WireHalf {
    pub(super) closed: bool,
    /// Decodes the bytes that this end receives.
    pub(super) decoder: FrameDecoder,
    /// The true time at which the last bytes sent from this end arrive.
    pub(super) arrival: u64,
    /// `true` while the send buffer is full.
    pub(super) stalled: bool,
    /// `true` if the send buffer is scheduled to fill up because the link is too slow.
    pub(super) filling: bool,
    /// Data that is held back because the link is partitioned or the send buffer is full.
    pub(super) held: Vec<Bytes>,
    /// A reordered message, which will be sent after the next frame.
    pub(super) aside: Option<Bytes>,
    /// Number of bytes sent.
    pub(super) sent: u64,
    /// Number of bytes that the receiver has read.
    pub(super) taken: u64,
    /// `true` if a bit of the next frame will be flipped in transit.
    pub(super) corrupt_next: bool,
    /// The position of the corrupted frame among the bytes sent, if there is one.
    pub(super) corrupted: Option<CorruptedFrame>,
}

impl NetworkWire {
    /// Returns the state of one end of the simulated connection.
    pub(super) const fn half(&self, end: WireEnd) -> &WireHalf {
        &self.halves[end as usize]
    }

    /// Returns the mutable state of one end of the connection.
    pub(super) const fn half_mut(&mut self, end: WireEnd) -> &mut WireHalf {
        &mut self.halves[end as usize]
    }

    /// Returns the link over which one end sends.
    pub(super) const fn link(&self, end: WireEnd) -> Link {
        (self.participants[end as usize], self.participants[end.other() as usize])
    }
}

impl WireHalf {
    /// Schedules the arrival of `bytes` at the other end, after `delay` milliseconds and after all
    /// bytes that were sent earlier.
    ///
    /// On a slow link, `limit` holds the bandwidth in bytes per millisecond and the election
    /// timeout in milliseconds.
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
            // Cap the backlog at two election timeouts, so that the wire recovers soon after the
            // link becomes fast again.
            let slowest = self.arrival.max(now + 2 * t);
            self.arrival += (bytes.len() as u64).div_ceil(bytes_per_ms.max(1));
            self.arrival = self.arrival.min(slowest);
            // The send buffer holds as much data as the link carries in half an election timeout.
            if self.arrival > now + t / 2 && !std::mem::replace(&mut self.filling, true) {
                let until = raftwright_core::Time(self.arrival);
                clock.schedule_after(0, ScheduledEvent::Filled { wire, end, until });
            }
        }
        let end = end.other();
        clock.schedule_after(self.arrival - now, ScheduledEvent::Bytes { wire, end, bytes });
    }

    /// Decodes the frames that `bytes` complete. `taken` is the number of bytes received so far,
    /// including `bytes`.
    ///
    /// If a corrupted frame passed all checksums, a description of that frame is returned along
    /// with the frames.
    pub(super) fn decode_received_frames(
        &mut self,
        bytes: &[u8],
        taken: u64,
        corrupted: Option<CorruptedFrame>,
    ) -> Result<(Vec<Frame>, Option<String>), String> {
        self.decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        self.decoder.buffer().extend_from_slice(bytes);
        let (mut frames, mut undetected) = (Vec::new(), None);
        while let Some(raw) = self.decoder.next_frame().map_err(|error| error.to_string())? {
            let frame = RawFrame::decode(raw).map_err(|error| error.to_string())?;
            let end = taken - self.decoder.buffer().len() as u64;
            if corrupted.is_some_and(|corrupted| end == corrupted.to) && is_valid_frame(&frame) {
                undetected = Some(format!("a corrupted frame was accepted as {frame:?}"));
            }
            frames.push(frame);
        }
        Ok((frames, undetected))
    }
}
