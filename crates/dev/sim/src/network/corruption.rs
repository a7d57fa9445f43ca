//! Corrupts frames in transit by flipping one bit. The receiver must detect the corruption and
//! close the connection.

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_log::decode_entries;
use raftwright_protocol::wire::{Frame, PeerContent};

/// The byte range `from..to` that a corrupted frame occupies in its connection's stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct CorruptedFrame {
    pub(super) from: u64,
    pub(super) to: u64,
    /// `true` once the receiver has read the whole frame. It must not read from the connection
    /// again.
    pub(super) read: bool,
}

/// Returns the frame with one random bit flipped.
pub(super) fn flip_random_bit(frame: &Bytes, random: &mut Random) -> Bytes {
    let mut bytes = frame.to_vec();
    let bit = random.below(8 * bytes.len() as u64);
    if let Some(byte) = bytes.get_mut(bit as usize / 8) {
        *byte ^= 1 << (bit % 8);
    }
    bytes.into()
}

/// Returns `true` if a receiver would accept the frame. The entries of an `AppendEntries` have
/// checksums of their own, which the receiver verifies.
pub(super) fn is_valid_frame(frame: &Frame) -> bool {
    match frame {
        Frame::Message(message) => match &message.content {
            PeerContent::Append(_, entries) => decode_entries(entries).is_ok(),
            PeerContent::Whole(_) => true,
        },
        _ => true,
    }
}
