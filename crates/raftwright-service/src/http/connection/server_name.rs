//! Replacement of the server's name, `:authority`, in the requests of an HTTP/2 connection.
//!
//! gRPC clients send whatever they dialled: a URL, a list of addresses, or the path of a socket. The HTTP/2 library
//! would refuse these requests. Nothing reads the name, so every name is overwritten with a valid one.
//! Only an empty name stays invalid: it has no bytes to overwrite.
//!
//! The new name must not be longer when it is decoded. Otherwise this end could forget a header that the client
//! still refers to (RFC 7541, section 4.4). A shorter one does no harm, because indexes count from the newest header.

/// First bytes of an HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Types of the frames with headers, and the flags for other bytes in a frame `HEADERS`.
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// `:authority` as text, in the Huffman code, and as an index of the static table.
const AUTHORITY: &[u8] = b":authority";
const HUFFMAN_AUTHORITY: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
const AUTHORITY_INDEX: usize = 1;

/// Index of the newest header in the dynamic table.
const NEWEST_INDEX: usize = 62;

/// Huffman codes of `~+` and of `X`. The first two are long, so they decode to fewer characters than even `[::1]`.
const HUFFMAN_FILLER: [u8; 3] = [0xff, 0xef, 0xfb];
const HUFFMAN_X: u8 = 0xfc;

/// Follows the bytes that a client sends. It checks nothing: the HTTP/2 library refuses what is malformed.
pub(super) struct NameCorrection {
    position: Position,
    headers: Headers,
}

#[derive(Clone, Copy)]
enum Position {
    /// After this many bytes of the preface.
    Preface(usize),
    /// After this many bytes of the head of a frame.
    FrameHead([u8; 9], usize),
    /// Before the length of the padding. `left` bytes follow it, of which `before` come before the headers.
    PadLength { left: usize, before: usize },
    /// In a frame, with the bytes that are left before its headers, of them, and after them.
    Payload([usize; 3]),
    /// The connection is not HTTP/2.
    Off,
}

/// Follows the headers of a connection, in the format HPACK (RFC 7541, section 6).
struct Headers {
    next: Part,
    /// The current header is `:authority`, as far as its name has been read.
    is_authority: bool,
    /// The current header enters the dynamic table.
    is_stored: bool,
    /// A bit for each header in the dynamic table, the newest first: it is `:authority`. The table holds at most 128.
    authorities: u128,
}

/// Part of a header.
#[derive(Clone, Copy)]
enum Part {
    Start,
    /// The first byte of the length of a name or a value.
    Length {
        is_name: bool,
    },
    /// The rest of a number, with its sum so far and the shift of its next byte.
    Number(Meaning, usize, u32),
    /// The rest of a name or a value, of which this many bytes were read.
    Text(Text, usize),
}

/// Meaning of a number.
#[derive(Clone, Copy)]
enum Meaning {
    /// The index of a whole header, or a new size of the table.
    Other,
    NameIndex,
    Length {
        is_name: bool,
        is_huffman: bool,
    },
}

/// Name or value of a header.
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
        Self { position: Position::Preface(0), headers }
    }

    /// Corrects the next bytes that a client sent.
    pub(super) fn correct(&mut self, mut bytes: &mut [u8]) {
        while let Some(&byte) = bytes.first() {
            let mut taken = 1;
            self.position = match self.position {
                Position::Off => return,
                Position::Preface(seen) if PREFACE.get(seen) != Some(&byte) => Position::Off,
                Position::Preface(seen) if seen + 1 < PREFACE.len() => Position::Preface(seen + 1),
                Position::Preface(_) => Position::FrameHead([0; 9], 0),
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
    /// Returns the position after this many bytes of the head of a frame.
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

    fn headers(length: usize, before: usize, after: usize) -> Self {
        let headers = length.checked_sub(before + after);
        Self::Payload(headers.map_or([0, 0, length], |headers| [before, headers, after]))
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
                        // The library refuses longer numbers.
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

    /// Reads the first byte of a number, which has the bits of `mask`.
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

    /// Returns the part that follows this many bytes of a name or a value.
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
    /// Returns `:authority` in the encoding of this text.
    const fn authority(self) -> &'static [u8] {
        if self.is_huffman { HUFFMAN_AUTHORITY } else { AUTHORITY }
    }

    /// Overwrites the bytes of this text that follow the first `seen`.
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

    /// Returns a connection that has these headers in all kinds of frames. All other bytes look like a name, too.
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
        received.chunks_mut(part_bytes).for_each(|part| correction.correct(part));
        received
    }

    #[test]
    fn every_name_is_replaced_and_nothing_else() {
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
            // Go, Java and nginx use the index of the name, perhaps after a new size of the table.
            b"\x83\x86\x44\x02/A\x41",
            b"\x3f\xe1\x1f\x41",
            // Headers that are not stored.
            b"\x83\x86\x04\x02/A\x01",
            b"\xff\x00\x11",
            // gRPC's C library spells the names.
            b"\x40\x05:path\x02/A\x40\x0a:authority",
            b"\x00\x0a:authoritz\x01#\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f",
            // The name of a stored header, whose index grows with each stored header.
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

    #[test]
    fn other_connections_stay_as_they_are() {
        let request = [b"POST / HTTP/1.1\r\n\r\n", &*connection(b"\x41\x01#")].concat();
        assert_eq!(corrected(&request, 1000), request);
    }
}
