//! Frame format: header, checksum and lengths, and a decoder for streams of frames.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use derive_more::{Display, TryFrom};

/// Size of a frame's header in bytes.
pub const HEADER_BYTES: usize = 24;
/// Maximum size in bytes of a message, such as a client's command or an entry's payload, unless
/// configured otherwise.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum size of a command in bytes: a message, and a prefix by which state machines distinguish
/// their commands.
pub const COMMAND_BYTES_MAX: usize = MESSAGE_BYTES_MAX + 64;
/// Maximum size of a body in bytes. Bodies are small because prost may need many times their size
/// in memory.
pub const BODY_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of bytes after a header: the largest message and its body.
pub const FRAME_BYTES_MAX: usize = MESSAGE_BYTES_MAX + BODY_BYTES_MAX;
/// Maximum size in bytes of a state machine's response. It leaves room for the other fields of its
/// frame.
pub const RESPONSE_BYTES_MAX: usize = FRAME_BYTES_MAX - 4 * 1024;
/// Maximum size in bytes of a report as JSON. Decoded, it may take a hundred times as many.
pub const REPORT_BYTES_MAX: usize = 512 * 1024;
/// Maximum number of bytes after a header until the handshake is complete. An unknown peer cannot
/// make us allocate more.
pub const HELLO_BYTES_MAX: usize = 64 * 1024;

/// Trailers up to this size are copied behind the body, because writing one small piece costs less
/// than writing two.
const INLINE_BYTES_MAX: usize = 1024;

/// Offsets of the kind and of the checksum in the header.
const KIND_AT: usize = 4;
const CRC_AT: usize = 16;

/// Kind of a message between servers and clients, as its frame's header names it. The numbers are
/// part of the format and never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, TryFrom)]
#[repr(u8)]
#[try_from(repr)]
pub enum Kind {
    /// First message of the dialler.
    Hello = 1,
    /// The acceptor accepts the connection.
    Welcome = 2,
    /// The acceptor refuses the connection.
    Refused = 3,
    /// An initial member's report.
    Bootstrap = 4,
    /// Identity of a new member.
    Admit = 5,
    /// A message of the core.
    Message = 6,
    /// A client's request.
    Request = 7,
    /// Reply to a client's request.
    Reply = 8,
    /// Client's request, forwarded to the leader.
    Forward = 9,
    /// Reply to a forwarded request.
    ForwardReply = 10,
    /// Checks that the other end responds.
    Ping = 11,
    /// Answer to a ping.
    Pong = 12,
    /// Description of a snapshot that a leader offers.
    SnapshotOffer = 13,
    /// Progress of a snapshot's receiver.
    SnapshotWant = 14,
    /// Part of a snapshot.
    SnapshotChunk = 15,
    /// The receiver's answer to a snapshot.
    SnapshotAnswer = 16,
    /// Request for a connection, by a member that cannot dial.
    DialBack = 17,
    /// First frame on that connection.
    DialledBack = 18,
}

/// A received frame with a verified checksum, whose body is not decoded yet. Both parts are slices
/// of the received bytes: nothing is copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawFrame {
    /// Kind of the frame.
    pub kind: Kind,
    /// Body, encoded with prost.
    pub body: Bytes,
    /// Raw bytes that carry checksums of their own.
    pub trailer: Bytes,
}

/// A frame to be sent: a newly encoded piece, followed by shared slices of larger data that is not
/// copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedFrame {
    /// Header and body, followed by the trailer if it is small.
    pub head: Bytes,
    /// Trailer, unless it is contained in `head`.
    pub trailer: Vec<Bytes>,
}

/// Splits the bytes received on a connection into frames.
#[derive(Debug)]
pub struct FrameDecoder {
    buffer: BytesMut,
    frame_bytes_max: usize,
}

/// Reason why received bytes are not a stream of frames.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is longer than allowed.
    #[error("a frame of {length} bytes is more than the {limit} that are taken here")]
    TooLong {
        /// Length from the header.
        length: u32,
        /// Maximum length.
        limit: usize,
    },
    /// The stated length of the body exceeds the frame, or the maximum of a body.
    #[error("a frame of {length} bytes says that {body} of them are its body, which is too many")]
    BodyTooLong {
        /// Length of the frame.
        length: u32,
        /// Length of the body.
        body: u32,
    },
    /// The bytes were damaged, or belong to another protocol.
    #[error("a frame's checksum is {found:08x} and should be {expected:08x}")]
    Checksum {
        /// Checksum in the header.
        found: u32,
        /// Checksum of the received bytes.
        expected: u32,
    },
    /// The header has a value that this version does not know.
    #[error("a frame with {what} {value}, which this version of the program does not know")]
    Unsupported {
        /// Name of the field.
        what: &'static str,
        /// Its value.
        value: u64,
    },
}

impl EncodedFrame {
    /// Encodes a frame from a body and a trailer.
    pub(super) fn seal(kind: Kind, body: &impl prost::Message, trailer: Vec<Bytes>) -> Self {
        let trailer_length = trailer.iter().map(Bytes::len).sum();
        Self { head: encode_head(kind, body, trailer_length, 0).freeze(), trailer }
    }

    /// Like [`Self::seal`], for frames of clients: a small trailer becomes part of the head.
    pub(super) fn seal_small(kind: Kind, body: &impl prost::Message, trailer: Bytes) -> Self {
        if trailer.len() > INLINE_BYTES_MAX {
            return Self::seal(kind, body, vec![trailer]);
        }
        let mut head = encode_head(kind, body, trailer.len(), trailer.len());
        head.put_slice(&trailer);
        Self { head: head.freeze(), trailer: Vec::new() }
    }

    /// Returns the size of an encoded frame in bytes.
    #[must_use]
    pub fn byte_count(&self) -> usize {
        self.slices().map(Bytes::len).sum()
    }

    /// Returns the id of the request, if this is a reply to a client.
    #[must_use]
    pub fn reply_id(&self) -> Option<u64> {
        self.head.get(KIND_AT).filter(|kind| **kind == Kind::Reply as u8)?;
        // The id is the first field, and protobuf leaves out a zero.
        match self.head.get(HEADER_BYTES..)?.strip_prefix(&[1 << 3]) {
            Some(mut id) => prost::encoding::decode_varint(&mut id).ok(),
            None => Some(0),
        }
    }

    /// Returns the pieces of an encoded frame in the order in which they must be sent.
    pub fn slices(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.head).chain(&self.trailer)
    }

    /// Converts an encoded frame into its pieces, in the order in which they must be sent.
    pub fn into_slices(self) -> impl Iterator<Item = Bytes> {
        std::iter::once(self.head).chain(self.trailer)
    }
}

impl Default for FrameDecoder {
    fn default() -> Self {
        Self::new()
    }
}

impl FrameDecoder {
    /// Creates a frame decoder for a connection whose handshake is not complete.
    #[must_use]
    pub fn new() -> Self {
        Self { buffer: BytesMut::new(), frame_bytes_max: HELLO_BYTES_MAX }
    }

    /// Sets the maximum size of a received frame, once the handshake is complete.
    pub const fn set_frame_bytes_max(&mut self, frame_bytes_max: usize) {
        self.frame_bytes_max = frame_bytes_max;
    }

    /// Returns the frame decoder's buffer, to which the caller appends the bytes that it receives.
    pub const fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Returns the size of the frame that is partly received, as far as it is known; zero if there
    /// is none.
    #[must_use]
    pub fn incoming_frame_bytes(&self) -> usize {
        match self.buffer.first_chunk::<HEADER_BYTES>() {
            Some(header) => HEADER_BYTES + FrameHeader::read(header).length as usize,
            None if self.buffer.is_empty() => 0,
            None => HEADER_BYTES,
        }
    }

    /// Returns the next received frame if it is complete. After an error, no further frames can be
    /// decoded.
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
        // The checksum covers the length, and is verified before the wait for the trailer. Otherwise a damaged
        // length would swallow megabytes of later frames, while their sender counts as alive.
        if let Some(expected) = self.buffer.get(..checked).map(checksum)
            && header.crc != expected
        {
            return Err(FrameError::Checksum { found: header.crc, expected });
        }
        if self.buffer.len() < whole {
            self.buffer.reserve(whole - self.buffer.len());
            return Ok(None);
        }
        let kind = header.kind()?;
        let mut body = self.buffer.split_to(whole).freeze();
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

    /// Returns the kind of the frame, if this version knows all values in the header. Called only
    /// after the checksum was verified, so that damage is not mistaken for a newer version.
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

/// Encodes the header and body of a frame. `trailer_length` is counted in the header; `room` bytes
/// are reserved at the end of the buffer.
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
    head.put_u16_le(0);
    head.put_u64_le(0); // group
    head.put_u32_le(0); // the checksum's place
    head.put_u32_le(encode_length(body_length));
    body.encode_raw(&mut head);
    let crc = checksum(&head);
    head[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
    head
}

/// Converts a length for the header of a frame. A length that does not fit becomes the largest
/// value, which every receiver refuses.
fn encode_length(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

/// Returns the CRC32C of a frame's header and body, without the four bytes of the checksum itself.
fn checksum(head: &[u8]) -> u32 {
    let before = crc32c::crc32c(&head[..CRC_AT]);
    crc32c::crc32c_append(before, &head[CRC_AT + 4..])
}
