//! Splits a protobuf message into its fields, without a schema and without copying.

use prost::encoding::{WireType, decode_key, decode_varint};

use crate::tree::NODES_MAX;

/// The value of a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wire<'a> {
    Varint(u64),
    Fixed(u64),
    Bytes(&'a [u8]),
}

/// Returns the numbers and values of all fields, sorted by number. Returns `None` if the message is
/// malformed or has too many fields.
pub(super) fn split(mut message: &[u8]) -> Option<Vec<(u32, Wire<'_>)>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        let value = match wire_type {
            WireType::Varint => Wire::Varint(decode_varint(&mut message).ok()?),
            WireType::ThirtyTwoBit => Wire::Fixed(little_endian(message.split_off(..4)?)),
            WireType::SixtyFourBit => Wire::Fixed(little_endian(message.split_off(..8)?)),
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                Wire::Bytes(message.split_off(..length)?)
            }
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        if fields.len() == NODES_MAX {
            return None;
        }
        fields.push((number, value));
    }
    fields.sort_by_key(|field| field.0);
    Some(fields)
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
