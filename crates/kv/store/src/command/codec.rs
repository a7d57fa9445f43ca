//! Encoding primitives for commands, queries and responses.
//!
//! Integers are little-endian. Byte strings ("pieces") and lists are prefixed with their length as
//! a `u32`.

use bytes::{Buf, BufMut, Bytes};

use crate::command::rejection::StoreRejection;

/// Appends a length-prefixed byte string.
pub(crate) fn put_piece(to: &mut Vec<u8>, piece: &[u8]) {
    to.put_u32_le(piece.len() as u32);
    to.put_slice(piece);
}

/// Appends a list, prefixed with its number of items.
pub(crate) fn put_list<T>(to: &mut Vec<u8>, list: &[T], put: impl Fn(&T, &mut Vec<u8>)) {
    to.put_u32_le(list.len() as u32);
    for item in list {
        put(item, to);
    }
}

/// Decodes integers, byte strings and lists from untrusted input. Decoded byte strings share memory
/// with the input.
pub(crate) struct Reader {
    bytes: Bytes,
    /// Maximum total number of items in all remaining lists.
    items_left: usize,
    /// Number of list items for which memory may still be preallocated. It starts at the length of
    /// the input, because each item uses at least one byte.
    reservable: usize,
}

impl Reader {
    /// Creates a reader, and checks that the first byte is `format`.
    pub(crate) fn of_format(bytes: &Bytes, format: u8) -> Result<Self, StoreRejection> {
        let mut reader =
            Self { reservable: bytes.len(), bytes: bytes.clone(), items_left: usize::MAX };
        match reader.u8()? {
            known if known == format => Ok(reader),
            other => Err(StoreRejection::UnknownFormat { format: other }),
        }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, StoreRejection> {
        self.bytes.try_get_u8().map_err(|_| StoreRejection::Malformed)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, StoreRejection> {
        self.bytes.try_get_u32_le().map_err(|_| StoreRejection::Malformed)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, StoreRejection> {
        self.bytes.try_get_u64_le().map_err(|_| StoreRejection::Malformed)
    }

    /// Decodes a `bool`. Any byte other than 0 or 1 is an error.
    pub(crate) fn flag(&mut self) -> Result<bool, StoreRejection> {
        self.one_of(&[false, true])
    }

    /// Decodes one byte as an index into `values`, and returns that value.
    pub(crate) fn one_of<T: Copy>(&mut self, values: &[T]) -> Result<T, StoreRejection> {
        values.get(usize::from(self.u8()?)).copied().ok_or(StoreRejection::Malformed)
    }

    /// Decodes an optional value, which is preceded by a flag that says whether it is present.
    pub(crate) fn optional<T>(
        &mut self,
        take: impl FnOnce(&mut Self) -> Result<T, StoreRejection>,
    ) -> Result<Option<T>, StoreRejection> {
        if self.flag()? { take(self).map(Some) } else { Ok(None) }
    }

    /// Decodes a length-prefixed byte string.
    pub(crate) fn piece(&mut self) -> Result<Bytes, StoreRejection> {
        let length = self.u32()? as usize;
        if length > self.bytes.len() {
            Err(StoreRejection::Malformed)
        } else {
            Ok(self.bytes.split_to(length))
        }
    }

    /// Decodes a length-prefixed byte string. If the input is truncated, returns the part that is
    /// available.
    pub(crate) fn start_of_piece(&mut self) -> Result<Bytes, StoreRejection> {
        let length = self.u32()? as usize;
        Ok(self.bytes.split_to(length.min(self.bytes.len())))
    }

    /// Limits the total number of items in all remaining lists.
    pub(crate) const fn limit_items(&mut self, max: usize) {
        self.items_left = max;
    }

    /// Decodes a list of at most `max` items. Memory is allocated as items are decoded, so a bogus
    /// length cannot cause a large allocation.
    pub(crate) fn list<T>(
        &mut self,
        max: usize,
        take: impl Fn(&mut Self) -> Result<T, StoreRejection>,
    ) -> Result<Vec<T>, StoreRejection> {
        (0..self.list_length(max)?).map(|_| take(self)).collect()
    }

    /// Decodes a list of at most `max` small items with a single allocation. This avoids the memory
    /// peak of a growing vector, which briefly needs three times the size of its items when it
    /// doubles.
    pub(crate) fn reserved_list<T>(
        &mut self,
        max: usize,
        take: impl Fn(&mut Self) -> Result<T, StoreRejection>,
    ) -> Result<Vec<T>, StoreRejection> {
        let count = self.list_length(max)?;
        self.reservable = self.reservable.checked_sub(count).ok_or(StoreRejection::Malformed)?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(take(self)?);
        }
        Ok(items)
    }

    /// Decodes the length of a list, and checks it against both `max` and the limit for all lists.
    fn list_length(&mut self, max: usize) -> Result<usize, StoreRejection> {
        let count = self.u32()? as usize;
        if count > max.min(self.items_left) {
            return Err(StoreRejection::TooManyOps);
        }
        self.items_left -= count;
        Ok(count)
    }

    /// Returns an error unless all bytes have been decoded.
    pub(crate) fn end(self) -> Result<(), StoreRejection> {
        if self.bytes.is_empty() { Ok(()) } else { Err(StoreRejection::Malformed) }
    }
}
