//! Overwrites the `:authority` header in incoming HTTP/2 requests, before the `h2` library parses
//! them.
//!
//! gRPC clients put whatever target they were given into `:authority`: a URL, a list of addresses,
//! or the path of a socket. `h2` rejects such values as malformed. The server never reads this
//! header, so this module replaces every value in place with a valid one. An empty value remains
//! invalid, because it has no bytes to overwrite.
//!
//! For example, these are the HPACK bytes for `:authority: /run/s`:
//!
//! ```text
//! received:   0x41 0x06 "/run/s"
//! rewritten:  0x41 0x06 "XXXXXX"
//!             |    |
//!             |    length of the value, not Huffman-coded
//!             literal header whose name is entry 1 of the static table (:authority)
//! ```
//!
//! The bytes arrive in arbitrary pieces, so two small state machines track the position in the
//! stream: [`Position`] for frames and [`Headers`] for the HPACK data within them.
//!
//! The new value must not be longer than the old one after decoding. Otherwise the server's dynamic
//! table could evict a header that the client still refers to (RFC 7541, section 4.4). A shorter
//! value is harmless, because indexes count from the newest entry.

/// The connection preface that every HTTP/2 client sends first.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The frame types that carry headers, and the flags that add other bytes to a `HEADERS` frame.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The three encodings of the name `:authority`: plain text, Huffman-coded, and as an index into
/// the static table.
const AUTHORITY: &[u8] = b":authority";
const HUFFMAN_AUTHORITY: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
const AUTHORITY_INDEX: usize = 1;

/// The index of the newest entry in the dynamic table.
const NEWEST_INDEX: usize = 62;

/// The Huffman codes of `~+` and of `X`, used to overwrite Huffman-coded values. `~` and `+` have
/// long codes, so the filler decodes to fewer characters than even a value such as `[::1]`.
const HUFFMAN_FILLER: [u8; 3] = [0xff, 0xef, 0xfb];
const HUFFMAN_X: u8 = 0xfc;

/// Scans the bytes that a client sends and overwrites each `:authority` value. It does not validate
/// anything, because `h2` rejects malformed input afterwards.
pub(super) struct NameCorrection {
    position: Position,
    headers: Headers,
}

/// The position within the stream of HTTP/2 frames.
#[derive(Clone, Copy)]
enum Position {
    /// In a frame header, after this many of its 9 bytes.
    FrameHead([u8; 9], usize),
    /// At the pad length byte of a `HEADERS` frame. `left` bytes of the frame follow it, and the
    /// first `before` of those precede the header block.
    PadLength { left: usize, before: usize },
    /// In a frame's payload. The three numbers are the bytes remaining before the header block, in
    /// the block, and after it.
    Payload([usize; 3]),
}

/// Tracks the position within a connection's HPACK-encoded headers (RFC 7541, section 6).
struct Headers {
    next: Part,
    /// Whether the current header is `:authority`, judging by the part of its name read so far.
    is_authority: bool,
    /// Whether the current header will be added to the dynamic table.
    is_stored: bool,
    /// One bit per entry of the dynamic table, set if the entry is `:authority`. The lowest bit is
    /// the newest entry. The table has at most 128 entries.
    authorities: u128,
}

/// The part of a header that the next byte belongs to.
#[derive(Clone, Copy)]
enum Part {
    Start,
    /// The first byte of the length of a name or a value.
    Length {
        is_name: bool,
    },
    /// The continuation bytes of an integer, with its value so far and the shift for the next byte.
    Number(Meaning, usize, u32),
    /// A name or a value, of which this many bytes have been read.
    Text(Text, usize),
}

/// What an HPACK integer represents.
#[derive(Clone, Copy)]
enum Meaning {
    /// The index of a complete header, or a new size for the dynamic table.
    Other,
    NameIndex,
    Length {
        is_name: bool,
        is_huffman: bool,
    },
}

/// Describes the string that is being read: a header's name or its value.
#[derive(Clone, Copy)]
struct Text {
    is_name: bool,
    is_huffman: bool,
    length: usize,
}

impl NameCorrection {
    pub(super) const fn new() -> Self {
        let headers =
            Headers { next: Part::Start, is_authority: false, is_stored: false, authorities: 0 };
        // The preface is skipped like a payload.
        Self { position: Position::Payload([0, 0, PREFACE.len()]), headers }
    }

    /// Processes the next bytes from the client, overwriting `:authority` values in place. For each
    /// frame, `on_frame` gets the bytes from its start on, and may change them.
    pub(super) fn correct(&mut self, mut bytes: &mut [u8], mut on_frame: impl FnMut(&mut [u8])) {
        while let Some(&byte) = bytes.first() {
            let mut taken = 1;
            self.position = match self.position {
                Position::FrameHead(mut head, seen) => {
                    taken = bytes.len().min(head.len() - seen);
                    head[seen..][..taken].copy_from_slice(&bytes[..taken]);
                    Position::in_head(head, seen + taken)
                }
                Position::PadLength { left, before } => {
                    Position::headers(left, before, byte.into())
                }
                Position::Payload([0, 0, 0]) => {
                    taken = 0;
                    on_frame(bytes);
                    Position::FrameHead([0; 9], 0)
                }
                Position::Payload([0, 0, after]) => {
                    taken = after.min(bytes.len());
                    Position::Payload([0, 0, after - taken])
                }
                Position::Payload([0, headers, after]) => {
                    taken = headers.min(bytes.len());
                    self.headers.correct(&mut bytes[..taken]);
                    Position::Payload([0, headers - taken, after])
                }
                Position::Payload([before, headers, after]) => {
                    taken = before.min(bytes.len());
                    Position::Payload([before - taken, headers, after])
                }
            };
            bytes = &mut bytes[taken..];
        }
    }
}

impl Position {
    /// Returns the position after `seen` bytes of a frame header have been read.
    fn in_head(head: [u8; 9], seen: usize) -> Self {
        let [high, middle, low, kind, flags, ..] = head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        let before = if flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
        match kind {
            _ if seen < head.len() => Self::FrameHead(head, seen),
            HEADERS if flags & PADDED != 0 && length > 0 => {
                Self::PadLength { left: length - 1, before }
            }
            HEADERS => Self::headers(length, before, 0),
            CONTINUATION => Self::headers(length, 0, 0),
            _ => Self::Payload([0, 0, length]),
        }
    }

    /// Returns the position at the start of a payload of `length` bytes, whose header block is
    /// preceded by `before` bytes and followed by `after` bytes. A payload that is too short for
    /// that is skipped.
    fn headers(length: usize, before: usize, after: usize) -> Self {
        match length.checked_sub(before + after) {
            Some(headers) => Self::Payload([before, headers, after]),
            None => Self::Payload([0, 0, length]),
        }
    }
}

impl Headers {
    fn correct(&mut self, mut bytes: &mut [u8]) {
        while let Some(&byte) = bytes.first() {
            let mut taken = 1;
            self.next = match self.next {
                Part::Start => {
                    self.is_stored = matches!(byte, 0x40..0x80);
                    match byte {
                        0x80.. => self.start_number(Meaning::Other, byte, 0x7f),
                        0x40..0x80 => self.start_number(Meaning::NameIndex, byte, 0x3f),
                        0x20..0x40 => self.start_number(Meaning::Other, byte, 0x1f),
                        0..0x20 => self.start_number(Meaning::NameIndex, byte, 0x0f),
                    }
                }
                Part::Length { is_name } => {
                    let meaning = Meaning::Length { is_name, is_huffman: byte >= 0x80 };
                    self.start_number(meaning, byte, 0x7f)
                }
                Part::Number(meaning, sum, shift) => {
                    let sum = sum.saturating_add(usize::from(byte & 0x7f) << shift);
                    match byte {
                        // Capping the shift is safe, because `h2` rejects longer integers.
                        0x80.. => Part::Number(meaning, sum, (shift + 7).min(21)),
                        _ => self.after_number(meaning, sum),
                    }
                }
                Part::Text(text, seen) => {
                    taken = bytes.len().min(text.length - seen);
                    if self.is_authority && text.is_name {
                        self.is_authority = text.authority()[seen..].starts_with(&bytes[..taken]);
                    } else if self.is_authority {
                        text.overwrite(seen, &mut bytes[..taken]);
                    }
                    self.in_text(text, seen + taken)
                }
            };
            bytes = &mut bytes[taken..];
        }
    }

    /// Reads the first byte of an HPACK integer, whose prefix occupies the bits in `mask`.
    fn start_number(&mut self, meaning: Meaning, byte: u8, mask: u8) -> Part {
        match byte & mask {
            number if number < mask => self.after_number(meaning, number.into()),
            number => Part::Number(meaning, number.into(), 0),
        }
    }

    fn after_number(&mut self, meaning: Meaning, number: usize) -> Part {
        match meaning {
            Meaning::Other => Part::Start,
            Meaning::NameIndex => {
                self.is_authority = match number.checked_sub(NEWEST_INDEX) {
                    Some(age) => age < u128::BITS as usize && (self.authorities >> age) & 1 == 1,
                    None => number == AUTHORITY_INDEX,
                };
                Part::Length { is_name: number == 0 }
            }
            Meaning::Length { is_name, is_huffman } => {
                let text = Text { is_name, is_huffman, length: number };
                if is_name {
                    self.is_authority = number == text.authority().len();
                }
                self.in_text(text, 0)
            }
        }
    }

    /// Returns the part that comes next after `seen` bytes of a name or a value.
    fn in_text(&mut self, text: Text, seen: usize) -> Part {
        if seen < text.length {
            return Part::Text(text, seen);
        }
        if text.is_name {
            return Part::Length { is_name: false };
        }
        if self.is_stored {
            self.authorities = (self.authorities << 1) | u128::from(self.is_authority);
        }
        Part::Start
    }
}

impl Text {
    /// Returns the name `:authority` in the same encoding as this string.
    const fn authority(self) -> &'static [u8] {
        if self.is_huffman { HUFFMAN_AUTHORITY } else { AUTHORITY }
    }

    /// Overwrites `bytes`, which start at offset `seen` of this string, with filler.
    fn overwrite(self, seen: usize, bytes: &mut [u8]) {
        let whole_fillers = self.length - self.length % HUFFMAN_FILLER.len();
        for (at, byte) in (seen..).zip(bytes) {
            *byte = match self.is_huffman {
                true if at < whole_fillers => HUFFMAN_FILLER[at % HUFFMAN_FILLER.len()],
                true => HUFFMAN_X,
                false => b'X',
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns the bytes of a connection that sends `headers` in every kind of frame. All other
    /// bytes also look like an `:authority` header, to catch a rewrite in the wrong place.
    fn connection(headers: &[u8]) -> Vec<u8> {
        let other: &[u8] = b"\x41\x03a/b";
        let (first, second) = headers.split_at(headers.len() / 2);
        let frames = [
            PREFACE.to_vec(),
            frame(4, 0, &[]),
            frame(HEADERS, 4, headers),
            frame(0, 0, &other.repeat(100)),
            frame(HEADERS, 4 | PRIORITY, &[other, headers].concat()),
            frame(HEADERS, 4 | PADDED, &[&[5], headers, other].concat()),
            frame(HEADERS, PADDED | PRIORITY, &[&[5], other, first, other].concat()),
            frame(CONTINUATION, 4, second),
        ];
        frames.concat()
    }

    fn corrected(sent: &[u8], part_bytes: usize) -> Vec<u8> {
        let mut correction = NameCorrection::new();
        let mut received = sent.to_vec();
        received.chunks_mut(part_bytes).for_each(|part| correction.correct(part, |_| ()));
        received
    }

    #[test]
    fn only_the_authority_header_is_rewritten_in_every_hpack_encoding() {
        let long = |byte| [&[0x7f, 0x81, 1][..], &[byte; 256]].concat();
        let names: [(&[u8], &[u8]); 5] = [
            (b"\x07a:1,b:2", b"\x07XXXXXXX"),
            (b"\x06/run/s", b"\x06XXXXXX"),
            // `http://a` in the Huffman code.
            (b"\x86\x9d\x29\xae\xe3\x0c\x0f", b"\x86\xff\xef\xfb\xff\xef\xfb"),
            (b"\x85\x9d\x29\xae\xe3\x1f", b"\x85\xff\xef\xfb\xfc\xfc"),
            (&long(b'#'), &long(b'X')),
        ];
        let starts: [&[u8]; 8] = [
            // Go, Java and nginx refer to the name by index, possibly after a table size update.
            b"\x83\x86\x44\x02/A\x41",
            b"\x3f\xe1\x1f\x41",
            // Headers that are not added to the dynamic table.
            b"\x83\x86\x04\x02/A\x01",
            b"\xff\x00\x11",
            // gRPC's C library sends the names as literals.
            b"\x40\x05:path\x02/A\x40\x0a:authority",
            b"\x00\x0a:authoritz\x01#\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f",
            // A name from the dynamic table, whose index grows with each added entry.
            b"\x41\x01X\x44\x02/A\x04\x02/B\x7e\x02/C\x7f\x01",
            b"\x41\x01X\x0f\x2f",
        ];
        let end = b"\x5f\x01#\x40\x05token\x00\x00\x02te\x02\x41\x01";
        for start in starts {
            for (name, expected) in names {
                let [sent, expected] =
                    [name, expected].map(|name| connection(&[start, name, end].concat()));
                for part_bytes in [1, 7, 10_000] {
                    assert_eq!(corrected(&sent, part_bytes), expected, "{start:x?} {name:x?}");
                }
            }
        }
    }

    #[test]
    fn a_malformed_frame_does_not_reach_into_the_next() {
        let data = frame(0, 0, b"\x41\x03a/b");
        let endless_number =
            [&[0x7f][..], &[0xff; 99], &[0x7f, 0x7f], &[0xff; 99], &[0x7f]].concat();
        let frames = [
            frame(HEADERS, PADDED, &[]),
            frame(HEADERS, PADDED, &[200, 0x41]),
            frame(HEADERS, PRIORITY, &[0x41]),
            frame(HEADERS, 0, b"\x41\x7e"),
            frame(HEADERS, 0, &endless_number),
        ];
        for malformed in frames {
            let sent = [PREFACE, &malformed, &data].concat();
            assert_eq!(corrected(&sent, 1000), sent);
        }
    }
}
