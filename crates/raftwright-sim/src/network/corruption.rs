//! Frames with a bit that flipped on their way. The receiver must detect them and close the
//! connection.

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_log::decode_entries;
use raftwright_protocol::wire::{Frame, PeerContent};

use super::KIND_AT;

/// Position of a frame that was corrupted on its way, in the bytes of its connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct CorruptedFrame {
    pub(super) from: u64,
    pub(super) to: u64,
    /// `true` once the receiver has read the whole frame: it must read no more from this wire.
    pub(super) read: bool,
}

/// Returns the frame with one random bit flipped, but not in its length. A frame that claims to be
/// longer swallows those that follow until it is complete, and only then fails its checksum.
pub(super) fn flip_random_bit(frame: &Bytes, random: &mut Random) -> Bytes {
    let mut bytes = frame.to_vec();
    let length = 8 * KIND_AT as u64;
    let bit = length + random.below((8 * bytes.len() as u64).saturating_sub(length));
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
