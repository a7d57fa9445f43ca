//! Encodes protobuf responses lazily, without copying the values that they contain.
//!
//! A range response can be as large as the store, so encoding it up front would need a second copy
//! of all its values in memory. Instead, a [`LazyMessage`] holds references to the store's records and
//! encodes them one [`BodyChunk`] at a time, as fast as the client reads. A large value is copied only
//! once, into the socket's output buffer.
//!
//! This works because protobuf fields can be encoded separately and concatenated in any order. Only
//! the total length must be known in advance, for the gRPC frame header. For example, a range
//! response with 1,000 records, of which the first 200 have been read into memory, has these parts:
//!
//! ```text
//! Encoded   the 5-byte gRPC frame header, with the total length
//! Encoded   the response header and the other small fields
//! Records   200 references to records in memory
//! Unread    a cursor for the other 800 records
//! ```
//!
//! The sender calls [`LazyMessage::next_chunk`] repeatedly. When the `Unread` part reaches the front,
//! the sender reads a batch of its records and passes the batch to
//! `add_batch`, which inserts a new `Records` part in front of the remaining ones.

use std::collections::VecDeque;
use std::sync::Arc;
use std::vec;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use raftwright::internal::budget::Charge;
use raftwright_store::{KeyChange, ReadError, Record};

use crate::locked;
use crate::read::unread::{Listed, Unread};

/// Target size of a chunk. Once a chunk has reached this size, no more records are added to it.
pub const CHUNK_BYTES: usize = 64 * 1024;

/// Values smaller than this are copied into the chunk, because a reference would cost more than the
/// copy.
const SHARED_BYTES_MIN: usize = 128;

/// Field numbers from `proto/`: `WatchResponse.events`, `Event.kv` and `Event.prev_kv`.
const EVENTS: u32 = 11;
const KV: u32 = 2;
const PREV_KV: u32 = 3;

/// The encoding of the field `Event.type` for a delete event.
const DELETION: [u8; 2] = [1 << 3, 1];

/// A protobuf message, or a sequence of gRPC-framed messages, stored as a list of parts that are
/// encoded on demand.
#[derive(Debug, Default)]
pub struct LazyMessage {
    parts: VecDeque<Part>,
    /// Number of encoded bytes that have not been moved into a chunk yet.
    len: usize,
    /// Number of records and events.
    items: usize,
    /// Encoded size of the largest record or event.
    largest: usize,
    /// How much of `len` and of `items` belongs to records that have not been read yet.
    unread_len: usize,
    unread_items: usize,
    /// Memory in bytes that is needed to find those records, for example to sort them.
    working_bytes: usize,
    /// `true` if this answers a read of keys, which has changed nothing.
    pub is_read: bool,
    /// Set if this is only a part of a response on a stream.
    pub piece: Option<Piece>,
}

/// The place of a message in a watch response that is too large to hold in memory. Every piece has
/// at least one event, and only the first has other fields.
#[derive(Clone, Copy, Debug)]
pub struct Piece {
    pub(crate) is_first: bool,
    /// The encoded length of all later pieces, in bytes.
    pub later_len: usize,
}

#[derive(Debug)]
enum Part {
    Encoded(Vec<u8>),
    Records { field: u32, fields: Fields, records: vec::IntoIter<Record> },
    Unread { field: u32, fields: Fields, records: Unread },
    Events(vec::IntoIter<KeyChange>),
}

/// Which fields of its records a response includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fields {
    All,
    WithoutValue,
    WithoutValueAndLease,
}

/// The records for a repeated `KeyValue` field, together with their encoded length.
#[derive(Debug)]
pub(crate) struct Records {
    list: Vec<Record>,
    /// The records that follow those in `list` and have not been read yet.
    pub(crate) unread: Option<Unread>,
    fields: Fields,
    len: usize,
    largest: usize,
}

/// A piece of an encoded response that is ready to be written to the socket. Read it through its
/// [`Buf`] implementation.
#[derive(Debug, Default)]
pub struct BodyChunk {
    /// The encoded bytes, except for the large values, which are referenced by `values`.
    bytes: Bytes,
    values: VecDeque<Value>,
    remaining: usize,
    /// The memory charged to the connection for this chunk. It is released when the chunk has been
    /// written and is dropped.
    pub charge: Option<Charge>,
}

/// A large value that a chunk references instead of copying it.
#[derive(Debug)]
struct Value {
    /// How many bytes of [`BodyChunk::bytes`] must be written between the previous value and this
    /// value.
    gap: usize,
    record: Record,
    /// Number of bytes at the end of the value that have not been written yet.
    left: usize,
}

#[derive(Default)]
struct ChunkWriter {
    bytes: Vec<u8>,
    values: VecDeque<Value>,
    /// The length that `bytes` had when the last value was added.
    at_last_value: usize,
    value_bytes: usize,
}

/// Returns the encoded length of a length-delimited field with a payload of `bytes` bytes. The
/// field number must be below 16, so that the tag fits in one byte.
const fn field_len(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

fn put_field_head(field: u32, bytes: usize, to: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, to);
    encode_varint(bytes as u64, to);
}

/// Returns the integer fields of a `KeyValue` as pairs of field number and value. Zero values are
/// omitted, as protobuf requires.
fn numbers(record: &Record, fields: Fields) -> impl Iterator<Item = (u32, u64)> {
    let created = record.create_revision();
    let modified = record.mod_revision();
    let lease = if fields == Fields::WithoutValueAndLease { 0 } else { record.lease() };
    let numbers = [(2, created), (3, modified), (4, record.version()), (6, lease)];
    numbers.into_iter().filter(|(_, number)| *number != 0)
}

fn record_len(record: &Record, fields: Fields) -> usize {
    len_with_value(record, fields, if fields == Fields::All { record.value().len() } else { 0 })
}

/// Returns the encoded length of `record`, assuming that its value has `value` bytes.
fn len_with_value(record: &Record, fields: Fields, value: usize) -> usize {
    let numbers =
        numbers(record, fields).map(|(field, number)| key_len(field) + encoded_len_varint(number));
    field_len(record.key().len())
        + numbers.sum::<usize>()
        + if value > 0 { field_len(value) } else { 0 }
}

/// Returns the new and the previous records of `events`.
pub(crate) fn records_of(events: &[KeyChange]) -> impl Iterator<Item = &Record> {
    events.iter().flat_map(|event| std::iter::once(&event.record).chain(&event.before))
}

fn event_len(event: &KeyChange) -> usize {
    len_with_previous_value(event, 0)
}

/// Returns the encoded length of an event whose previous value lacks `omitted` bytes.
fn len_with_previous_value(KeyChange { record, before }: &KeyChange, omitted: usize) -> usize {
    let kind = if record.is_deleted() { DELETION.len() } else { 0 };
    let before_len = |before: &Record| {
        field_len(len_with_value(before, Fields::All, before.value().len() + omitted))
    };
    kind + field_len(record_len(record, Fields::All)) + before.as_ref().map_or(0, before_len)
}

/// Returns the length that `events` take in a response. `omitted_lengths` has the length of each
/// previous value that has not been read, or is empty.
pub(crate) fn events_len(events: &[KeyChange], omitted_lengths: &[usize]) -> usize {
    let omitted = omitted_lengths.iter().copied().chain(std::iter::repeat(0));
    events
        .iter()
        .zip(omitted)
        .map(|(event, len)| field_len(len_with_previous_value(event, len)))
        .sum()
}

/// Returns the total and the maximum encoded length of fields with the given payload lengths.
fn sum_and_max(fields: impl Iterator<Item = usize>) -> (usize, usize) {
    fields.map(field_len).fold((0, 0), |(sum, max), len| (sum + len, max.max(len)))
}

impl Records {
    pub(crate) fn new(list: Vec<Record>, fields: Fields) -> Self {
        let (len, largest) = sum_and_max(list.iter().map(|record| record_len(record, fields)));
        Self { list, unread: None, fields, len, largest }
    }

    pub(crate) fn push(&mut self, listed: Listed<'_>) {
        let (len, largest) = match listed {
            Listed::Read(mut list) => {
                let lengths = list.iter().map(|record| record_len(record, self.fields));
                let lengths = sum_and_max(lengths);
                if self.list.is_empty() {
                    self.list = list;
                } else {
                    self.list.append(&mut list);
                }
                lengths
            }
            Listed::Unread { head, pending } => {
                let value_len = if self.fields == Fields::All { head.value_len } else { 0 };
                let len = field_len(len_with_value(&head.record, self.fields, value_len));
                let new = || Unread { pending: Arc::clone(pending), count: 0, len: 0 };
                let unread = self.unread.get_or_insert_with(new);
                unread.count += 1;
                unread.len += len;
                (len, len)
            }
        };
        self.len += len;
        self.largest = self.largest.max(largest);
    }

    pub(crate) fn count(&self) -> usize {
        self.list.len() + self.unread.as_ref().map_or(0, |unread| unread.count)
    }

    /// Returns the encoded length of all records.
    pub(crate) const fn bytes(&self) -> usize {
        self.len
    }

    /// Returns the records that are in memory.
    pub(crate) fn into_list(self) -> Vec<Record> {
        self.list
    }
}

impl LazyMessage {
    /// Creates a message that starts with the encoding of `fields`.
    pub fn of(fields: &impl prost::Message) -> Self {
        Self::from(fields.encode_to_vec())
    }

    /// Returns the number of encoded bytes that have not been moved into a chunk yet.
    #[allow(clippy::len_without_is_empty, reason = "it is a size, not a number of items")]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of records and events.
    pub(crate) const fn items(&self) -> usize {
        self.items
    }

    /// Returns the encoded length of the records that have not been read yet.
    pub const fn unread_len(&self) -> usize {
        self.unread_len
    }

    pub(crate) const fn working_bytes(&self) -> usize {
        self.working_bytes
    }

    /// Returns the number of records and events that are in memory.
    pub(crate) const fn read_items(&self) -> usize {
        self.items - self.unread_items
    }

    /// Returns an upper bound for the size of a chunk. A chunk can exceed [`CHUNK_BYTES`] because
    /// records and events are never split.
    pub(crate) const fn chunk_bytes_max(&self) -> usize {
        CHUNK_BYTES + self.largest
    }

    /// Visits the values of at least `bytes_min` that this message refers to and will send.
    pub(crate) fn for_each_value(&self, bytes_min: usize, mut visit: impl FnMut(&[u8])) {
        if self.largest < bytes_min {
            return;
        }
        let mut visit = |record: &Record| {
            if record.value().len() >= bytes_min {
                visit(record.value());
            }
        };
        for part in &self.parts {
            match part {
                Part::Records { fields: Fields::All, records, .. } => {
                    records.as_slice().iter().for_each(&mut visit);
                }
                Part::Events(events) => records_of(events.as_slice()).for_each(&mut visit),
                _ => {}
            }
        }
    }

    fn count(&mut self, len: usize, items: usize, largest: usize) {
        self.len += len;
        self.items += items;
        self.largest = self.largest.max(largest);
    }

    /// Appends `records` as the repeated field with number `field`.
    pub(crate) fn with_records(mut self, field: u32, records: Records) -> Self {
        let Records { list, unread, fields, len, largest } = records;
        self.count(len, list.len(), largest);
        if !list.is_empty() {
            self.parts.push_back(Part::Records { field, fields, records: list.into_iter() });
        }
        if let Some(records) = unread {
            self.items += records.count;
            self.unread_items += records.count;
            self.unread_len += records.len;
            let working_bytes = locked(&records.pending.cursor).working_bytes();
            self.working_bytes = self.working_bytes.max(working_bytes);
            self.parts.push_back(Part::Unread { field, fields, records });
        }
        self
    }

    /// Returns the position of the first part with records or events.
    fn first_list(&self) -> Option<usize> {
        self.parts.iter().position(|part| !matches!(part, Part::Encoded(_)))
    }

    /// Returns the next records if they have not been read yet. Pass them to [`Self::add_batch`]
    /// before encoding the next chunk.
    pub(crate) fn next_unread(&self) -> Option<&Unread> {
        match &self.parts[self.first_list()?] {
            Part::Unread { records, .. } => Some(records),
            _ => None,
        }
    }

    /// Adds the first records of [`Self::next_unread`].
    ///
    /// Fails if the records do not have the length that was computed from the store's index.
    pub(crate) fn add_batch(&mut self, batch: Vec<Record>) -> Result<(), ReadError> {
        let Some(at) = self.first_list().filter(|_| !batch.is_empty()) else { return Ok(()) };
        let Part::Unread { field, fields, records: unread } = &mut self.parts[at] else {
            return Ok(());
        };
        let Records { list, len, .. } = Records::new(batch, *fields);
        let is_last = list.len() == unread.count;
        // The total length has already been sent to the client, so the records must match it
        // exactly.
        let fits = if is_last { len == unread.len } else { len < unread.len };
        if !fits {
            return Err(ReadError::Failed(
                "the records on disk do not match the lengths in the index".into(),
            ));
        }

        self.unread_len -= len;
        self.unread_items -= list.len();
        unread.len -= len;
        unread.count -= list.len();
        let read = Part::Records { field: *field, fields: *fields, records: list.into_iter() };
        if is_last {
            self.parts[at] = read;
        } else {
            self.parts.insert(at, read);
        }
        Ok(())
    }

    /// Appends `events` to a `WatchResponse`.
    pub(crate) fn with_events(mut self, events: Vec<KeyChange>) -> Self {
        let (len, largest) = sum_and_max(events.iter().map(event_len));
        self.count(len, events.len(), largest);
        self.parts.push_back(Part::Events(events.into_iter()));
        self
    }

    /// Wraps this message as the field with number `field` of an enclosing message.
    pub(crate) fn into_field(self, field: u32) -> Self {
        let mut head = Vec::new();
        put_field_head(field, self.len, &mut head);
        self.prepend(head)
    }

    /// Prepends the 5-byte gRPC frame header: the compression flag and the length. The pieces of a
    /// response share one frame.
    pub fn into_frame(self) -> Self {
        let later_len = match self.piece {
            Some(Piece { is_first: false, .. }) => return self,
            Some(Piece { later_len, .. }) => later_len,
            None => 0,
        };
        assert!(self.unread_len <= self.len, "the frame would end before its unread records");
        let mut head = Vec::with_capacity(5);
        head.put_u8(0);
        head.put_u32((self.len + later_len) as u32);
        self.prepend(head)
    }

    /// Joins the responses of a stream, each in its gRPC frame.
    #[must_use]
    pub fn framed(responses: Vec<Self>) -> Self {
        let mut all = Self::default();
        for response in responses {
            all.append(response.into_frame());
        }
        all
    }

    fn prepend(mut self, head: Vec<u8>) -> Self {
        self.len += head.len();
        self.parts.push_front(Part::Encoded(head));
        self
    }

    /// Adds `other` at the end.
    pub fn append(&mut self, mut other: Self) {
        self.count(other.len, other.items, other.largest);
        self.unread_len += other.unread_len;
        self.unread_items += other.unread_items;
        self.working_bytes = self.working_bytes.max(other.working_bytes);
        self.parts.append(&mut other.parts);
    }

    /// Encodes the next [`CHUNK_BYTES`] bytes, or slightly more, and removes them from the message.
    ///
    /// Encoding stops early at records that have not been read yet, so the chunk may be empty.
    pub fn next_chunk(&mut self) -> BodyChunk {
        let bytes = Vec::with_capacity(self.len.min(256 + 96 * self.items).min(CHUNK_BYTES / 8));
        let mut to = ChunkWriter { bytes, ..ChunkWriter::default() };
        while to.bytes.len() + to.value_bytes < CHUNK_BYTES
            && let Some(part) = self.parts.front_mut()
        {
            let item = match part {
                // Move a long part, such as a list of leases, so that it is not in memory twice.
                Part::Encoded(bytes) if bytes.len() > 4 * CHUNK_BYTES => {
                    if !to.bytes.is_empty() {
                        break;
                    }
                    to.bytes = std::mem::take(bytes);
                    None
                }
                Part::Encoded(bytes) => {
                    to.bytes.extend_from_slice(bytes);
                    None
                }
                Part::Records { field, fields, records } => {
                    records.next().map(|record| to.put_record(*field, record, *fields))
                }
                Part::Unread { .. } => break,
                Part::Events(events) => events.next().map(|event| to.put_event(event)),
            };
            if item.is_none() {
                self.parts.pop_front();
            }
        }
        let remaining = to.bytes.len() + to.value_bytes;
        self.len -= remaining;
        BodyChunk { bytes: to.bytes.into(), values: to.values, remaining, charge: None }
    }

    /// Encodes the whole message.
    ///
    /// # Panics
    /// Panics if some records have not been read from disk yet.
    #[cfg(test)]
    pub(crate) fn into_bytes(mut self) -> Bytes {
        assert_eq!(self.unread_len, 0, "all records must be read from disk before encoding");
        let mut bytes = Vec::with_capacity(self.len);
        while self.len > 0 {
            bytes.put(self.next_chunk());
        }
        bytes.into()
    }
}

impl From<Vec<u8>> for LazyMessage {
    fn from(encoded: Vec<u8>) -> Self {
        // Leave room for a frame header in front and for records at the end.
        let len = encoded.len();
        let mut parts = VecDeque::with_capacity(3);
        parts.push_back(Part::Encoded(encoded));
        Self { len, parts, ..Self::default() }
    }
}

impl ChunkWriter {
    fn put_record(&mut self, field: u32, record: Record, fields: Fields) {
        put_field_head(field, record_len(&record, fields), &mut self.bytes);
        put_field_head(1, record.key().len(), &mut self.bytes);
        self.bytes.extend_from_slice(record.key());
        for (field, number) in numbers(&record, fields) {
            encode_key(field, WireType::Varint, &mut self.bytes);
            encode_varint(number, &mut self.bytes);
        }
        let left = if fields == Fields::All { record.value().len() } else { 0 };
        if left == 0 {
            return;
        }
        put_field_head(5, left, &mut self.bytes);
        if left < SHARED_BYTES_MIN {
            self.bytes.extend_from_slice(record.value());
            return;
        }
        self.values.push_back(Value { gap: self.bytes.len() - self.at_last_value, record, left });
        self.at_last_value = self.bytes.len();
        self.value_bytes += left;
    }

    fn put_event(&mut self, event: KeyChange) {
        put_field_head(EVENTS, event_len(&event), &mut self.bytes);
        if event.record.is_deleted() {
            self.bytes.extend_from_slice(&DELETION);
        }
        self.put_record(KV, event.record, Fields::All);
        if let Some(before) = event.before {
            self.put_record(PREV_KV, before, Fields::All);
        }
    }
}

impl BodyChunk {
    /// Attaches the memory of a chunk that is about to be sent. The server waits for the client from
    /// now on, until the chunk is dropped.
    #[must_use]
    pub fn with_charge(self, mut charge: Charge) -> Self {
        charge.await_client(true);
        Self { charge: Some(charge), ..self }
    }
}

impl From<Bytes> for BodyChunk {
    fn from(bytes: Bytes) -> Self {
        Self { remaining: bytes.len(), bytes, ..Self::default() }
    }
}

impl Buf for BodyChunk {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        match self.values.front() {
            None => &self.bytes,
            Some(Value { gap: 0, record, left }) => {
                // The value is stored at the end of its record.
                let bytes = record.as_bytes();
                &bytes[bytes.len() - left..]
            }
            Some(Value { gap, .. }) => &self.bytes[..*gap],
        }
    }

    fn advance(&mut self, mut count: usize) {
        self.remaining -= count;
        if let Some(charge) = &mut self.charge {
            charge.count_transferred(count);
            if count > 0 && self.remaining > 0 {
                charge.note_partly_read();
            }
        }
        while let Some(value) = self.values.front_mut() {
            let of_gap = count.min(value.gap);
            let of_value = (count - of_gap).min(value.left);
            self.bytes.advance(of_gap);
            value.gap -= of_gap;
            value.left -= of_value;
            count -= of_gap + of_value;
            if value.left > 0 {
                return;
            }
            self.values.pop_front();
        }
        self.bytes.advance(count);
    }
}
