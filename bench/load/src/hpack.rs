//! As much of header compression (RFC 7541) as a client of gRPC needs.

use std::collections::VecDeque;

use crate::Result;
use crate::protobuf::{put_varint, take, take_varint};

/// Index of the newest entry of the dynamic table.
const NEWEST: usize = 62;

/// Number of the smallest entries that fit into a table of the default size.
const ENTRIES_MAX: usize = 4096 / 32;

/// A table of this size holds all headers that the encoder ever sends.
pub const TABLE_BYTES_MIN: u32 = 2048;

/// The Huffman code is canonical, so the symbols of each length, from 1 bit on, define it. Longer
/// codes are not those of printable characters, except for the backslash.
#[rustfmt::skip]
const SYMBOLS: [&str; 19] = [
    "", "", "", "", "012aceiost", " %-./3456789=A_bdfghlmnpru", ":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    "&*,;XZ", "", "!\"()?", "'+|", "#>", "\0$@[]~", "^}", "<`{", "", "", "", "\\",
];

/// Like grpc-go, it sends each header once as text, and as an index of one byte afterwards.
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

/// Indexes count from the newest entry, so it does no harm to keep entries that the server has
/// evicted. The names of the static table are read as empty: none of them belongs to gRPC.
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

/// Decodes up to the first character that is not printable.
fn huffman(bytes: &[u8]) -> String {
    // `rank` is the position among the codes of this length.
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
