//! The subset of HPACK header compression (RFC 7541) that a gRPC client needs.

use std::collections::VecDeque;

use crate::Result;
use crate::protobuf::{put_varint, take, take_varint};

/// Index of the newest entry of the dynamic table.
const NEWEST: usize = 62;

/// The maximum number of entries in a dynamic table of the default size. Each entry takes at least
/// 32 bytes.
const ENTRIES_MAX: usize = 4096 / 32;

/// A dynamic table of this size can hold every header that the encoder sends, so the encoder never
/// has to evict an entry.
pub const TABLE_BYTES_MIN: u32 = 2048;

/// The symbols of HPACK's Huffman code, grouped by code length, starting at 1 bit. The code is
/// canonical, so this table defines it. Longer codes are omitted, because they do not encode
/// printable characters.
#[rustfmt::skip]
const SYMBOLS: [&str; 19] = [
    "", "", "", "", "012aceiost", " %-./3456789=A_bdfghlmnpru", ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    "&*,;XZ", "", "!\"()?", "'+|", "#>", "\0$@[]~", "^}", "<`{", "", "", "", "\\",
];

/// Encodes headers. Like grpc-go, it sends each header as a literal the first time, and as a
/// one-byte index afterwards.
#[derive(Default)]
pub struct Encoder {
    table: VecDeque<(&'static str, String)>,
}

impl Encoder {
    pub fn encode(&mut self, name: &'static str, value: &str, out: &mut Vec<u8>) {
        if let Some(at) = self.table.iter().position(|entry| entry.0 == name && entry.1 == value) {
            return put_integer(0x80, 7, NEWEST + at, out);
        }
        out.push(0x40);
        for text in [name, value] {
            put_integer(0, 7, text.len(), out);
            out.extend_from_slice(text.as_bytes());
        }
        self.table.push_front((name, value.to_owned()));
    }
}

/// Decodes headers, with two simplifications. It may keep entries that the server has evicted,
/// which is harmless because indexes count from the newest entry. It also decodes static table
/// entries as empty strings, because the static table contains no gRPC headers.
#[derive(Default)]
pub struct Decoder {
    table: VecDeque<(String, String)>,
}

impl Decoder {
    pub fn decode(&mut self, mut block: &[u8], mut found: impl FnMut(&str, &str)) -> Result<()> {
        while let Some(&first) = block.first() {
            match first {
                0x80.. => {
                    let (name, value) = self.entry(take_integer(7, &mut block)?)?;
                    found(name, value);
                }
                0x40.. => {
                    let (name, value) = self.literal(6, &mut block)?;
                    found(&name, &value);
                    self.table.push_front((name, value));
                    self.table.truncate(ENTRIES_MAX);
                }
                0x20.. => _ = take_integer(5, &mut block)?,
                _ => {
                    let (name, value) = self.literal(4, &mut block)?;
                    found(&name, &value);
                }
            }
        }
        Ok(())
    }

    fn entry(&self, index: usize) -> Result<(&str, &str)> {
        let Some(at) = index.checked_sub(NEWEST) else { return Ok(("", "")) };
        let (name, value) = self.table.get(at).ok_or("a header has an unknown index")?;
        Ok((name, value))
    }

    fn literal(&self, bits: u32, block: &mut &[u8]) -> Result<(String, String)> {
        let name = match take_integer(bits, block)? {
            0 => take_text(block)?,
            index => self.entry(index)?.0.to_owned(),
        };
        Ok((name, take_text(block)?))
    }
}

pub fn put_integer(flags: u8, bits: u32, number: usize, out: &mut Vec<u8>) {
    let most = (1 << bits) - 1;
    out.push(flags | number.min(most) as u8);
    if number >= most {
        put_varint((number - most) as u64, out);
    }
}

fn take_integer(bits: u32, block: &mut &[u8]) -> Result<usize> {
    let most = (1 << bits) - 1;
    let first = usize::from(take(1, block)?[0]) & most;
    Ok(if first < most { first } else { most + take_varint(block)? as usize })
}

fn take_text(block: &mut &[u8]) -> Result<String> {
    let is_coded = block.first().is_some_and(|first| first & 0x80 != 0);
    let bytes = take(take_integer(7, block)?, block)?;
    Ok(if is_coded { huffman(bytes) } else { String::from_utf8_lossy(bytes).into_owned() })
}

/// Decodes a Huffman-coded string, up to the first character that is not in [`SYMBOLS`].
fn huffman(bytes: &[u8]) -> String {
    // `rank` is the position of the bits read so far among the codes of the same length.
    let (mut text, mut length, mut rank) = (String::new(), 0, 0);
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |at| byte >> at & 1)) {
        let Some(symbols) = SYMBOLS.get(length) else { break };
        rank = rank * 2 + usize::from(bit);
        (length, rank) = match symbols.as_bytes().get(rank) {
            Some(&symbol) => {
                text.push(symbol.into());
                (0, 0)
            }
            None => (length + 1, rank - symbols.len()),
        };
    }
    text
}
