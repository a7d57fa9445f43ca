//! Encoding of numbers and byte strings: little-endian, with a length before everything of variable
//! length.

use bytes::{Buf, BufMut, Bytes};

use crate::command::refusal::Refusal;

/// Appends a byte string, preceded by its length.
pub(crate) fn put_piece(to: &mut Vec<u8>, piece: &[u8]) {
    to.put_u32_le(piece.len() as u32);
    to.put_slice(piece);
}

/// Appends a list, preceded by its length.
pub(crate) fn put_list<T>(to: &mut Vec<u8>, list: &[T], put: impl Fn(&T, &mut Vec<u8>)) {
    to.put_u32_le(list.len() as u32);
    for item in list {
        put(item, to);
    }
}

/// Decoder of numbers and byte strings. The byte strings share memory with the input.
pub(crate) struct Reader {
    bytes: Bytes,
    /// Number of items that all further lists may have together.
    items_left: usize,
    /// Number of items for which memory may still be reserved: one for each byte of the input.
    reservable: usize,
}

impl Reader {
    pub(crate) const fn new(bytes: Bytes) -> Self {
        Self { reservable: bytes.len(), bytes, items_left: usize::MAX }
    }

    /// Creates a reader for bytes that must begin with this format number.
    pub(crate) fn of_format(bytes: &Bytes, format: u8) -> Result<Self, Refusal> {
        let mut reader = Self::new(bytes.clone());
        match reader.u8()? {
            known if known == format => Ok(reader),
            other => Err(Refusal::UnknownFormat { format: other }),
        }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, Refusal> {
        self.bytes.try_get_u8().map_err(|_| Refusal::Malformed)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, Refusal> {
        self.bytes.try_get_u32_le().map_err(|_| Refusal::Malformed)
    }

    pub(crate) fn u64(&mut self) -> Result<u64, Refusal> {
        self.bytes.try_get_u64_le().map_err(|_| Refusal::Malformed)
    }

    /// Decodes a `bool`; any other byte than 0 and 1 is an error.
    pub(crate) fn flag(&mut self) -> Result<bool, Refusal> {
        self.one_of(&[false, true])
    }

    /// Decodes a byte that is the position of a value in this list.
    pub(crate) fn one_of<T: Copy>(&mut self, values: &[T]) -> Result<T, Refusal> {
        values.get(usize::from(self.u8()?)).copied().ok_or(Refusal::Malformed)
    }

    /// Decodes a value that may be absent; a byte before it tells.
    pub(crate) fn optional<T>(
        &mut self,
        take: impl FnOnce(&mut Self) -> Result<T, Refusal>,
    ) -> Result<Option<T>, Refusal> {
        if self.flag()? { take(self).map(Some) } else { Ok(None) }
    }

    /// Decodes a byte string, which is preceded by its length.
    pub(crate) fn piece(&mut self) -> Result<Bytes, Refusal> {
        let length = self.u32()? as usize;
        if length > self.bytes.len() {
            Err(Refusal::Malformed)
        } else {
            Ok(self.bytes.split_to(length))
        }
    }

    /// Decodes a byte string that is UTF-8.
    pub(crate) fn text(&mut self) -> Result<String, Refusal> {
        String::from_utf8(self.piece()?.into()).map_err(|_| Refusal::Malformed)
    }

    /// Reads a byte string, or the available part of it.
    pub(crate) fn start_of_piece(&mut self) -> Result<Bytes, Refusal> {
        let length = self.u32()? as usize;
        Ok(self.bytes.split_to(length.min(self.bytes.len())))
    }

    /// Limits the number of items in all further lists together.
    pub(crate) const fn limit_items(&mut self, max: usize) {
        self.items_left = max;
    }

    /// Reads a list of at most `max` items. Memory grows with the items, not with the claimed
    /// length.
    pub(crate) fn list<T>(
        &mut self,
        max: usize,
        take: impl Fn(&mut Self) -> Result<T, Refusal>,
    ) -> Result<Vec<T>, Refusal> {
        (0..self.list_length(max)?).map(|_| take(self)).collect()
    }

    /// Reads a list of at most `max` small items with one allocation. A vector that doubles would
    /// hold three times its items for a moment.
    pub(crate) fn reserved_list<T>(
        &mut self,
        max: usize,
        take: impl Fn(&mut Self) -> Result<T, Refusal>,
    ) -> Result<Vec<T>, Refusal> {
        let count = self.list_length(max)?;
        self.reservable = self.reservable.checked_sub(count).ok_or(Refusal::Malformed)?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(take(self)?);
        }
        Ok(items)
    }

    fn list_length(&mut self, max: usize) -> Result<usize, Refusal> {
        let count = self.u32()? as usize;
        if count > max.min(self.items_left) {
            return Err(Refusal::TooManyOps);
        }
        self.items_left -= count;
        Ok(count)
    }

    /// Returns an error unless all bytes have been decoded.
    pub(crate) fn end(self) -> Result<(), Refusal> {
        if self.bytes.is_empty() { Ok(()) } else { Err(Refusal::Malformed) }
    }
}
