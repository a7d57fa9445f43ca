//! Encodes and decodes the two protobuf wire types that etcd's messages use: varints, and
//! length-delimited bytes or messages.

use crate::Result;

/// A decoded field. `bytes` is empty if the field is a varint.
#[derive(Clone, Copy, Default)]
pub struct Field<'a> {
    pub number: u64,
    pub bytes: &'a [u8],
}

pub fn put_number(tag: u8, number: u64, out: &mut Vec<u8>) {
    out.push(tag << 3);
    put_varint(number, out);
}

pub fn put_bytes(tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    out.push(tag << 3 | 2);
    put_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

pub fn put_message(tag: u8, out: &mut Vec<u8>, fields: impl FnOnce(&mut Vec<u8>)) {
    out.push(tag << 3 | 2);
    let start = out.len();
    fields(out);
    // The length precedes the fields but is known only now, so append it and rotate it to the
    // front.
    let length = out.len() - start;
    put_varint(length as u64, out);
    out[start..].rotate_left(length);
}

pub fn put_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Passes each field with this tag to `visit`, and returns how many there were.
pub fn each<'a>(
    tag: u64,
    mut message: &'a [u8],
    mut visit: impl FnMut(Field<'a>) -> Result<()>,
) -> Result<usize> {
    let mut count = 0;
    while !message.is_empty() {
        let (key, number) = (take_varint(&mut message)?, take_varint(&mut message)?);
        let bytes = match key & 7 {
            0 => &[],
            2 => take(number as usize, &mut message)?,
            kind => return Err(format!("an answer has a field of the unknown kind {kind}").into()),
        };
        if key >> 3 == tag {
            visit(Field { number, bytes })?;
            count += 1;
        }
    }
    Ok(count)
}

/// Returns the nested field at the path `tags`. For example, `[1, 3]` is field 3 of the message in
/// field 1. A missing field is returned as empty.
pub fn find<'a>(tags: &[u64], message: &'a [u8]) -> Result<Field<'a>> {
    let mut found = Field { number: 0, bytes: message };
    for &tag in tags {
        each(tag, std::mem::take(&mut found).bytes, |field| {
            found = field;
            Ok(())
        })?;
    }
    Ok(found)
}

pub fn take<'a>(length: usize, bytes: &mut &'a [u8]) -> Result<&'a [u8]> {
    Ok(bytes.split_off(..length).ok_or("an answer ends too early")?)
}

pub fn take_varint(bytes: &mut &[u8]) -> Result<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = take(1, bytes)?[0];
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err("an answer has a number that is too long".into())
}
