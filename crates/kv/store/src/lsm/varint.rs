//! Variable-length integers, as in Protocol Buffers: seven bits per byte, lowest bits first. The
//! high bit of a byte is set if another byte follows.

pub(crate) fn put_varint(to: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        to.push(number as u8 | 0x80);
        number >>= 7;
    }
    to.push(number as u8);
}

/// Removes a number from the start of `from`. Returns `None` if it is truncated or too long.
pub(crate) fn take_varint(from: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    let mut shift = 0;
    while shift < 64 {
        let (&byte, rest) = from.split_first()?;
        *from = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
    None
}

/// Appends a signed number in zigzag encoding, which keeps small negative numbers short.
pub(crate) fn put_signed(to: &mut Vec<u8>, number: i64) {
    put_varint(to, ((number << 1) ^ (number >> 63)).cast_unsigned());
}

pub(crate) fn take_signed(from: &mut &[u8]) -> Option<i64> {
    let zigzag = take_varint(from)?;
    Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}
