//! The framing layer: the frame header, its checksum, size limits, and a decoder that splits a byte
//! stream into frames. The parent module describes the layout of a frame.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use derive_more::{Display, TryFrom};

/// Size of a frame's header in bytes.
pub const HEADER_BYTES: usize = 24;
/// Default maximum size of a message, such as a client's command or an entry's payload, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum size of a command in bytes. It allows for the largest message, plus a prefix with which
/// a state machine identifies the type of the command.
pub const COMMAND_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 64;
/// Maximum size of a frame's body in bytes. Bodies are kept small because a decoded protobuf
/// message can need many times its encoded size in memory.
pub const BODY_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a frame without its header, in bytes. It allows for the largest message and the
/// largest body.
pub const FRAME_BYTES_MAX: usize = MESSAGE_BYTES_MAX + BODY_BYTES_MAX;
/// Maximum size of a state machine's response in bytes. It leaves room for the other fields of the
/// frame.
pub const RESPONSE_BYTES_MAX: usize = FRAME_BYTES_MAX - 4 * 1024;
/// Maximum size of a JSON report in bytes. The decoded report can need a hundred times as much
/// memory.
pub const REPORT_BYTES_MAX: usize = 512 * 1024;
/// Maximum size of a frame without its header until the handshake is complete, in bytes. This
/// limits how much memory an unidentified peer can make the receiver allocate.
pub const HELLO_BYTES_MAX: usize = 64 * 1024;

/// Trailers up to this size are copied into the same buffer as the body, because writing one small
/// buffer is cheaper than writing two.
const INLINE_BYTES_MAX: usize = 1024;

/// A larger frame does not share its memory with the receive buffer.
const SHARED_BYTES_MAX: usize = 128 * 1024;

/// Offset of the checksum in the header.
const CRC_AT: usize = 16;

/// The kind of a frame, as stored in its header. The numbers are part of the wire format and never
/// change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, TryFrom)]
#[repr(u8)]
#[try_from(repr)]
pub enum Kind {
    /// The first message from the end that opened the connection.
    Hello = 1,
    /// The server accepts the connection.
    Welcome = 2,
    /// The server rejects the connection.
    Rejected = 3,
    /// A report from an initial member during bootstrap.
    Bootstrap = 4,
    /// Assigns a new member its identity.
    Admit = 5,
    /// A Raft message.
    Message = 6,
    /// A client's request.
    Request = 7,
    /// The reply to a client's request.
    Reply = 8,
    /// A client's request that is forwarded to the leader.
    Forward = 9,
    /// The reply to a forwarded request.
    ForwardReply = 10,
    /// Checks that the other end is alive.
    Ping = 11,
    /// The response to a ping.
    Pong = 12,
    /// Describes a snapshot that the leader offers to send.
    SnapshotOffer = 13,
    /// Reports how much of a snapshot has been received.
    SnapshotWant = 14,
    /// A chunk of a snapshot.
    SnapshotChunk = 15,
    /// The receiver's final response to a snapshot.
    SnapshotAnswer = 16,
    /// A member's backup settings, and whether it could take over the backup.
    BackupReport = 19,
}

/// A received frame whose checksum has been verified, but whose body has not been decoded yet. The
/// body and the trailer are slices of the receive buffer, so nothing is copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawFrame {
    /// Kind of the frame.
    pub kind: Kind,
    /// The protobuf-encoded body.
    pub body: Bytes,
    /// Raw data that is protected by its own checksums.
    pub trailer: Bytes,
}

/// A frame that is ready to be sent. It consists of a newly encoded head, followed by shared slices
/// of bulk data that are not copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedFrame {
    /// The header and the body, followed by the trailer if it is small.
    pub head: Bytes,
    /// The trailer, unless it is included in `head`.
    pub trailer: Vec<Bytes>,
}

/// Splits the bytes received on a connection into frames.
#[derive(Debug)]
pub struct FrameDecoder {
    buffer: BytesMut,
    frame_bytes_max: usize,
}

/// The reason why received bytes could not be split into frames.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is longer than allowed.
    #[error("the frame size of {length} bytes exceeds the limit of {limit} bytes")]
    TooLong {
        /// The length stated in the header.
        length: u32,
        /// Maximum length.
        limit: usize,
    },
    /// The body length in the header exceeds the frame length or the maximum body size.
    #[error("invalid body length of {body} bytes in a frame of {length} bytes")]
    BodyTooLong {
        /// Length of the frame.
        length: u32,
        /// Length of the body.
        body: u32,
    },
    /// The bytes were corrupted, or belong to a different protocol.
    #[error("frame checksum mismatch: found {found:08x}, expected {expected:08x}")]
    Checksum {
        /// The checksum stored in the header.
        found: u32,
        /// The checksum computed from the received bytes.
        expected: u32,
    },
    /// The header contains a value that this version does not support.
    #[error("this version does not support frames with {what} {value}")]
    Unsupported {
        /// Name of the field.
        what: &'static str,
        /// The unsupported value.
        value: u64,
    },
}

impl EncodedFrame {
    /// Encodes a frame from a body and a trailer.
    pub(super) fn seal(kind: Kind, body: &impl prost::Message, trailer: Vec<Bytes>) -> Self {
        let trailer_length = trailer.iter().map(Bytes::len).sum();
        Self { head: encode_head(kind, body, trailer_length, 0).freeze(), trailer }
    }

    /// Encodes a frame like [`Self::seal`], but copies a small trailer into the head. Used for
    /// client requests and replies.
    pub(super) fn seal_small(kind: Kind, body: &impl prost::Message, trailer: Bytes) -> Self {
        if trailer.len() > INLINE_BYTES_MAX {
            return Self::seal(kind, body, vec![trailer]);
        }
        let mut head = encode_head(kind, body, trailer.len(), trailer.len());
        head.put_slice(&trailer);
        Self { head: head.freeze(), trailer: Vec::new() }
    }

    /// Returns the total size of the frame in bytes.
    #[must_use]
    pub fn byte_count(&self) -> usize {
        self.slices().map(Bytes::len).sum()
    }

    /// Returns the frame's buffers in the order in which they must be sent.
    pub fn slices(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.head).chain(&self.trailer)
    }

    /// Converts the frame into its buffers, in the order in which they must be sent.
    pub fn into_slices(self) -> impl Iterator<Item = Bytes> {
        std::iter::once(self.head).chain(self.trailer)
    }
}

impl Default for FrameDecoder {
    /// Creates a decoder for a new connection. It accepts frames of up to [`HELLO_BYTES_MAX`] bytes
    /// until [`Self::set_frame_bytes_max`] is called.
    fn default() -> Self {
        Self { buffer: BytesMut::new(), frame_bytes_max: HELLO_BYTES_MAX }
    }
}

impl FrameDecoder {
    /// Sets the maximum size of a received frame. Call this once the handshake is complete.
    pub const fn set_frame_bytes_max(&mut self, frame_bytes_max: usize) {
        self.frame_bytes_max = frame_bytes_max;
    }

    /// Returns the receive buffer, to which the caller appends incoming bytes.
    pub const fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Makes room for the next read, and returns the receive buffer. The room is the rest of a large
    /// frame, or else `room` bytes.
    ///
    /// Nothing else allocates a large frame, so a receiver can first wait until it has the memory.
    pub fn reserve(&mut self, room: usize) -> &mut BytesMut {
        let whole = self.incoming_frame_bytes().min(HEADER_BYTES + self.frame_bytes_max);
        let missing = whole.saturating_sub(self.buffer.len());
        // Asking for more than the rest would double the buffer just before the frame is complete.
        self.buffer.reserve(if whole > SHARED_BYTES_MAX && missing > 0 { missing } else { room });
        &mut self.buffer
    }

    /// Returns the total size of the partially received frame, or zero if there is none. If its
    /// header is still incomplete, returns the size of the header.
    #[must_use]
    pub fn incoming_frame_bytes(&self) -> usize {
        match self.buffer.first_chunk::<HEADER_BYTES>() {
            Some(header) => HEADER_BYTES + FrameHeader::read(header).length as usize,
            None if self.buffer.is_empty() => 0,
            None => HEADER_BYTES,
        }
    }

    /// Returns the next frame, or `None` if it has not been received completely. After an error, no
    /// further frames can be decoded.
    pub fn next_frame(&mut self) -> Result<Option<RawFrame>, FrameError> {
        let Some(header) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let header = FrameHeader::read(header);
        if header.length as usize > self.frame_bytes_max {
            let limit = self.frame_bytes_max;
            return Err(FrameError::TooLong { length: header.length, limit });
        }
        if header.body_length > header.length || header.body_length as usize > BODY_BYTES_MAX {
            let length = header.length;
            let body = header.body_length;
            return Err(FrameError::BodyTooLong { length, body });
        }

        let whole = HEADER_BYTES + header.length as usize;
        let checked = HEADER_BYTES + header.body_length as usize;
        // Verify the checksum, which covers the length, before waiting for the trailer. Otherwise a
        // corrupt length could make the decoder consume megabytes of later frames as this frame's
        // trailer, while the sender still appears to be alive.
        if let Some(expected) = self.buffer.get(..checked).map(checksum)
            && header.crc != expected
        {
            return Err(FrameError::Checksum { found: header.crc, expected });
        }
        if self.buffer.len() < whole {
            return Ok(None);
        }

        let kind = header.kind()?;
        let mut body = self.buffer.split_to(whole).freeze();
        if whole > SHARED_BYTES_MAX {
            // The rest would keep the frame's memory alive for as long as the connection is open.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        body.advance(HEADER_BYTES);
        let trailer = body.split_off(header.body_length as usize);
        Ok(Some(RawFrame { kind, body, trailer }))
    }
}

/// Fields of a frame's header.
struct FrameHeader {
    length: u32,
    kind: u8,
    flags: u8,
    reserved: u16,
    group: u64,
    crc: u32,
    body_length: u32,
}

impl FrameHeader {
    fn read(mut bytes: &[u8]) -> Self {
        Self {
            length: bytes.get_u32_le(),
            kind: bytes.get_u8(),
            flags: bytes.get_u8(),
            reserved: bytes.get_u16_le(),
            group: bytes.get_u64_le(),
            crc: bytes.get_u32_le(),
            body_length: bytes.get_u32_le(),
        }
    }

    /// Returns the kind of the frame, or an error if the header contains a value that this version
    /// does not support. Call this only after verifying the checksum, so that corruption is not
    /// mistaken for a newer version.
    fn kind(&self) -> Result<Kind, FrameError> {
        for (what, value) in [
            ("flags", u64::from(self.flags)),
            ("reserved bits", u64::from(self.reserved)),
            ("group", self.group),
        ] {
            if value != 0 {
                return Err(FrameError::Unsupported { what, value });
            }
        }
        Kind::try_from(self.kind)
            .map_err(|_| FrameError::Unsupported { what: "kind", value: u64::from(self.kind) })
    }
}

/// Encodes the header and body of a frame. The length in the header includes `trailer_length`. The
/// buffer has spare capacity for `room` more bytes.
fn encode_head(
    kind: Kind,
    body: &impl prost::Message,
    trailer_length: usize,
    room: usize,
) -> BytesMut {
    let body_length = body.encoded_len();
    let mut head = BytesMut::with_capacity(HEADER_BYTES + body_length + room);
    head.put_u32_le(encode_length(body_length + trailer_length));
    head.put_u8(kind as u8);
    head.put_u8(0); // flags
    head.put_u16_le(0); // reserved
    head.put_u64_le(0); // group
    head.put_u32_le(0); // checksum, filled in below
    head.put_u32_le(encode_length(body_length));
    body.encode_raw(&mut head);
    let crc = checksum(&head);
    head[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
    head
}

/// Converts a length to the `u32` stored in the header. A length that does not fit becomes
/// `u32::MAX`, which every receiver rejects.
fn encode_length(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

/// Returns the CRC32C of a frame's header and body, skipping the four bytes of the checksum itself.
fn checksum(head: &[u8]) -> u32 {
    let before = crc32c::crc32c(&head[..CRC_AT]);
    crc32c::crc32c_append(before, &head[CRC_AT + 4..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Frame;

    #[test]
    fn the_decoder_does_not_keep_the_memory_of_a_large_frame() {
        let large = Frame::SnapshotChunk { offset: 0, bytes: vec![0; 1 << 20].into() };
        let mut decoder = FrameDecoder::default();
        decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        for frame in [large, Frame::Ping { nonce: 7 }] {
            frame.encode().slices().for_each(|slice| decoder.buffer().extend_from_slice(slice));
        }
        let RawFrame { body, trailer, .. } = decoder.next_frame().unwrap().unwrap();
        drop(body);
        assert!(trailer.is_unique());
        assert!(decoder.next_frame().unwrap().is_some());
    }

    #[test]
    fn a_large_frame_is_allocated_once_and_only_on_request() {
        let large = Frame::SnapshotChunk { offset: 0, bytes: vec![0; 1 << 20].into() }.encode();
        let mut decoder = FrameDecoder::default();
        decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        decoder.buffer().extend_from_slice(&large.head);
        assert_eq!(decoder.next_frame(), Ok(None));
        assert!(decoder.buffer().capacity() < 1024);

        for piece in large.trailer[0].chunks(1000) {
            let buffer = decoder.reserve(4096);
            assert_eq!(buffer.capacity(), large.byte_count());
            buffer.extend_from_slice(piece);
        }
        assert!(decoder.next_frame().unwrap().is_some());
    }
}
