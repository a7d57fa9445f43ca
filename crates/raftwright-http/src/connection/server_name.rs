//! Correction of invalid server names in the requests of an HTTP/2 connection.
//!
//! `etcdctl` 3.4 asks for `http://HOST` in calls for one member, and programs with version 3.5.0 of etcd's Go
//! library ask for `#initially=[ENDPOINTS]`. The HTTP/2 library would refuse these requests. Nothing reads the
//! name, so each of its bytes is replaced by the code of an `X`. The decoded name does not get longer. So this
//! end forgets no header that the client still refers to (RFC 7541, section 4.4).

/// First bytes of an HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Type of the frame with the headers of a request, and its flags for bytes before the headers.
const HEADERS: u8 = 1;
const PADDED_OR_PRIORITY: u8 = 0x28;

/// Huffman code of `X`, and the first bytes of the codes of `http` and `#`.
const HUFFMAN_X: u8 = 0xfc;
const HUFFMAN_STARTS: [u8; 2] = [0x9d, 0xff];

/// Position in the bytes that a client sends.
pub(super) enum NameCorrection {
    /// After this many bytes of the preface.
    Preface(usize),
    /// After this many bytes of the head of a frame.
    FrameHead([u8; 9], usize),
    /// In a frame of which this many bytes are left.
    Frame(usize, Header),
    /// The connection is not HTTP/2.
    Off,
}

/// Position in the pseudo-headers of a request, which come first.
#[derive(Clone, Copy)]
pub(super) enum Header {
    Start,
    /// In the rest of a number.
    Number,
    /// Before the length of a value, or after some of its bytes.
    Length(Value, Option<u32>),
    /// In a value, with the byte that replaces the rest of it.
    Value(Value, Option<u8>),
    /// After the pseudo-headers, or in another frame.
    Done,
}

/// Value of a pseudo-header.
#[derive(Clone, Copy, Default)]
pub(super) struct Value {
    /// The next byte is the first of the server's name.
    starts_name: bool,
    is_huffman: bool,
    left: usize,
}

impl NameCorrection {
    pub(super) const fn new() -> Self {
        Self::Preface(0)
    }

    /// Corrects the next bytes that a client sent.
    pub(super) fn correct(&mut self, bytes: &mut [u8]) {
        let mut at = 0;
        while let Some(byte) = bytes.get_mut(at) {
            let mut taken = 1;
            *self = match *self {
                Self::Off => return,
                Self::Preface(seen) if PREFACE.get(seen) != Some(&*byte) => Self::Off,
                Self::Preface(seen) if seen + 1 < PREFACE.len() => Self::Preface(seen + 1),
                Self::Preface(_) => Self::frame(0, Header::Done),
                Self::FrameHead(mut head, seen) => {
                    head[seen] = *byte;
                    if seen + 1 < head.len() {
                        Self::FrameHead(head, seen + 1)
                    } else {
                        Self::after_head(head)
                    }
                }
                Self::Frame(left, Header::Done) => {
                    taken = left.min(bytes.len() - at);
                    Self::frame(left - taken, Header::Done)
                }
                Self::Frame(left, header) => Self::frame(left - 1, header.next(byte)),
            };
            at += taken;
        }
    }

    fn after_head([high, middle, low, kind, flags, ..]: [u8; 9]) -> Self {
        let has_headers = kind == HEADERS && flags & PADDED_OR_PRIORITY == 0;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Self::frame(length, if has_headers { Header::Start } else { Header::Done })
    }

    const fn frame(left: usize, header: Header) -> Self {
        if left == 0 { Self::FrameHead([0; 9], 0) } else { Self::Frame(left, header) }
    }
}

impl Header {
    /// Reads one byte of HPACK (RFC 7541, section 6), and replaces it if it belongs to an invalid name.
    fn next(self, byte: &mut u8) -> Self {
        let (low_bits, high_bit) = (usize::from(*byte & 0x7f), *byte >= 0x80);
        match self {
            Self::Start => match *byte {
                0xff | 0x3f => Self::Number,
                // A header from a table, or a new size of the table.
                0x80.. | 0x20..0x3f => Self::Start,
                // The names 1 to 7 are those of pseudo-headers. The first is `:authority`.
                0x01..=0x07 | 0x11..=0x17 | 0x41..=0x47 => {
                    Self::Length(Value { starts_name: *byte & 7 == 1, ..Value::default() }, None)
                }
                _ => Self::Done,
            },
            Self::Number if high_bit => Self::Number,
            Self::Number => Self::Start,
            Self::Length(value, None) => {
                let value = Value { is_huffman: high_bit, left: low_bits, ..value };
                if low_bits == 0x7f {
                    Self::Length(value, Some(0))
                } else {
                    Self::value(value, None)
                }
            }
            Self::Length(_, Some(21..)) | Self::Done => Self::Done,
            Self::Length(value, Some(shift)) => {
                let value = Value { left: value.left + (low_bits << shift), ..value };
                if high_bit {
                    Self::Length(value, Some(shift + 7))
                } else {
                    Self::value(value, None)
                }
            }
            Self::Value(value, replacement) => {
                let replacement = match (value.starts_name, value.is_huffman) {
                    (false, _) => replacement,
                    (true, true) => HUFFMAN_STARTS.contains(byte).then_some(HUFFMAN_X),
                    (true, false) => (*byte == b'#').then_some(b'X'),
                };
                *byte = replacement.unwrap_or(*byte);
                Self::value(
                    Value { starts_name: false, left: value.left - 1, ..value },
                    replacement,
                )
            }
        }
    }

    const fn value(value: Value, replacement: Option<u8>) -> Self {
        if value.left == 0 { Self::Start } else { Self::Value(value, replacement) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a connection with settings and two requests for this name. Their data looks like the name, too.
    fn connection(name: &[u8], data: &[u8]) -> Vec<u8> {
        let frame =
            |kind, bytes: &[u8]| [&[0, 0, bytes.len() as u8, kind, 4, 0, 0, 0, 1], bytes].concat();
        let headers = [b"\x83\x86\x44\x02#A\x41", name, b"\x5f\x01#"].concat();
        let request = [frame(HEADERS, &headers), frame(0, &[b"\x41", data].concat())].concat();
        [PREFACE, &frame(4, &[]), &request, &request].concat()
    }

    fn corrected(sent: &[u8], part_bytes: usize) -> Vec<u8> {
        let (mut correction, mut received) = (NameCorrection::new(), sent.to_vec());
        received.chunks_mut(part_bytes).for_each(|part| correction.correct(part));
        received
    }

    #[test]
    fn invalid_names_are_replaced_in_all_requests() {
        let long = |byte| [&[0x7f, 3][..], &[byte; 130]].concat();
        let cases: [(&[u8], &[u8]); 3] = [
            (b"\x83\x9d\x29\xae", b"\x83\xfc\xfc\xfc"),
            (&long(b'#'), &long(b'X')),
            (b"\x03a:1", b"\x03a:1"),
        ];
        for (name, expected) in cases {
            for part_bytes in [1, 7, 1000] {
                assert_eq!(
                    corrected(&connection(name, name), part_bytes),
                    connection(expected, name)
                );
            }
        }
    }

    #[test]
    fn other_connections_stay_as_they_are() {
        let request = [b"POST / HTTP/1.1\r\n\r\n", &*connection(b"\x01#", b"")].concat();
        assert_eq!(corrected(&request, 1000), request);
    }
}
