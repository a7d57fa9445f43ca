//! Responses that refer to the records of the store. They are encoded chunk by chunk while their client reads, and a
//! value is copied only once: into the buffer of the socket.

use std::collections::VecDeque;
use std::vec;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use raftwright::budget::Charge;
use raftwright_store::{Batch, KeyChange, ReadError, Record};

use crate::unread::{Listed, Unread};

/// Bytes after which a chunk gets no further record.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

/// Size of a value below which a reference costs more than a copy.
const SHARED_BYTES_MIN: usize = 128;

/// Numbers of fields in `proto/`: the events of a `WatchResponse`, and the two records of an `Event`.
const EVENTS: u32 = 11;
const KV: u32 = 2;
const PREV_KV: u32 = 3;

/// Encoded field `type` of an event that is a deletion.
const DELETION: [u8; 2] = [1 << 3, 1];

/// A protobuf message, or several with their gRPC frames. Encoded fields can be joined in any order.
#[derive(Debug, Default)]
pub(crate) struct Message {
    parts: VecDeque<Part>,
    /// Bytes of the encoding that are not in a chunk yet.
    len: usize,
    /// Number of records and events.
    items: usize,
    /// Bytes of the largest of them.
    largest: usize,
    /// The part of `len` and of `items` that is still in the files.
    unread_len: usize,
    unread_items: usize,
    /// Revision from which on the store's history has all these records; `None` if they are copies.
    pub(crate) shared_at: Option<u64>,
    pub(crate) kind: Kind,
}

/// What a response answers. This decides what happens if its connection has no room for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A call that may have changed something. A large response is dropped, and the error says so.
    #[default]
    Write,
    /// A call that has changed nothing. It is refused.
    Read,
    /// A stream, which has waited for room.
    Stream,
}

#[derive(Debug)]
enum Part {
    Encoded(Vec<u8>),
    Records { field: u32, has_values: bool, records: vec::IntoIter<Record> },
    Unread { field: u32, has_values: bool, records: Box<Unread> },
    Events(vec::IntoIter<KeyChange>),
}

/// Records for a field of the type `KeyValue`, with the length of their encoding.
#[derive(Debug)]
pub(crate) struct Records {
    list: Vec<Record>,
    /// Records after those in the list.
    unread: Option<Box<Unread>>,
    has_values: bool,
    len: usize,
    largest: usize,
}

/// A piece of a response, on its way to the socket.
#[derive(Debug, Default)]
pub struct Chunk {
    /// Everything except the large values.
    bytes: Bytes,
    values: VecDeque<Value>,
    remaining: usize,
    /// Memory that is free when the chunk is written.
    pub charge: Option<Charge>,
}

/// The value of a record in a chunk.
#[derive(Debug)]
struct Value {
    /// Number of the chunk's own bytes between the previous value and this one.
    gap: usize,
    record: Record,
    /// Bytes at the end of the value that are not written yet.
    left: usize,
}

#[derive(Default)]
struct ChunkWriter {
    bytes: Vec<u8>,
    values: VecDeque<Value>,
    /// Length of `bytes` at the last value.
    at_last_value: usize,
    value_bytes: usize,
}

/// Returns the length of a field with a number below 16, and with this many bytes.
const fn field_len(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

fn put_field_head(field: u32, bytes: usize, to: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, to);
    encode_varint(bytes as u64, to);
}

/// Returns the fields of a `KeyValue` that are numbers. Protobuf leaves out zeros.
fn numbers(record: &Record) -> impl Iterator<Item = (u32, u64)> {
    let created = record.create_revision();
    let modified = record.mod_revision();
    let numbers = [(2, created), (3, modified), (4, record.version()), (6, record.lease())];
    numbers.into_iter().filter(|(_, number)| *number != 0)
}

fn record_len(record: &Record, has_value: bool) -> usize {
    len_with_value(record, if has_value { record.value().len() } else { 0 })
}

/// Returns the length that a record has with a value of this length.
fn len_with_value(record: &Record, value: usize) -> usize {
    let numbers =
        numbers(record).map(|(field, number)| key_len(field) + encoded_len_varint(number));
    field_len(record.key().len())
        + numbers.sum::<usize>()
        + if value > 0 { field_len(value) } else { 0 }
}

fn event_len(KeyChange { record, before }: &KeyChange) -> usize {
    let kind = if record.is_deleted() { DELETION.len() } else { 0 };
    let records = [record].into_iter().chain(before);
    kind + records.map(|record| field_len(record_len(record, true))).sum::<usize>()
}

/// Returns the length of all fields with these bytes, and that of the largest.
fn sum_and_max(fields: impl Iterator<Item = usize>) -> (usize, usize) {
    fields.map(field_len).fold((0, 0), |(sum, max), len| (sum + len, max.max(len)))
}

impl Records {
    pub(crate) fn new(list: Vec<Record>, has_values: bool) -> Self {
        let (len, largest) = sum_and_max(list.iter().map(|record| record_len(record, has_values)));
        Self { list, unread: None, has_values, len, largest }
    }

    pub(crate) fn push(&mut self, listed: Listed<'_>) {
        let len = match listed {
            Listed::Read(record) => {
                let len = field_len(record_len(&record, self.has_values));
                self.list.push(record);
                len
            }
            Listed::Unread { head, value_len, source } => {
                let len =
                    field_len(len_with_value(&head, if self.has_values { value_len } else { 0 }));
                let unread =
                    self.unread.get_or_insert_with(|| source.starting_at(head.key()).into());
                unread.range.limit += 1;
                unread.len += len;
                len
            }
        };
        self.len += len;
        self.largest = self.largest.max(len);
    }

    pub(crate) fn count(&self) -> usize {
        self.list.len() + self.unread.as_deref().map_or(0, Unread::count)
    }

    /// Returns the length of their encoding.
    pub(crate) const fn bytes(&self) -> usize {
        self.len
    }

    /// Returns the records that are in memory: all of a range that is sorted or filtered.
    pub(crate) fn list(&self) -> &[Record] {
        &self.list
    }
}

impl Message {
    /// Creates a message that begins with these fields.
    pub(crate) fn of(fields: &impl prost::Message) -> Self {
        Self::from(fields.encode_to_vec())
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of records and events.
    pub(crate) const fn items(&self) -> usize {
        self.items
    }

    /// Returns the bytes of the encoding whose records are still in the files.
    pub(crate) const fn unread_len(&self) -> usize {
        self.unread_len
    }

    /// Returns the number of records and events that are in memory.
    pub(crate) const fn read_items(&self) -> usize {
        self.items - self.unread_items
    }

    /// Returns the maximum bytes of a chunk, which has only whole records and events.
    pub(crate) const fn chunk_bytes_max(&self) -> usize {
        CHUNK_BYTES + self.largest
    }

    fn count(&mut self, len: usize, items: usize, largest: usize) {
        self.len += len;
        self.items += items;
        self.largest = self.largest.max(largest);
    }

    /// Adds records as a repeated field.
    pub(crate) fn with_records(mut self, field: u32, records: Records) -> Self {
        let Records { list, unread, has_values, len, largest } = records;
        self.count(len, list.len(), largest);
        self.parts.push_back(Part::Records { field, has_values, records: list.into_iter() });
        if let Some(records) = unread {
            self.items += records.count();
            self.unread_items += records.count();
            self.unread_len += records.len;
            self.parts.push_back(Part::Unread { field, has_values, records });
        }
        self
    }

    /// Returns the records that must be [read](Self::add_batch) before the next chunk.
    pub(crate) fn next_unread(&self) -> Option<&Unread> {
        match self.parts.front()? {
            Part::Unread { records, .. } => Some(records),
            _ => None,
        }
    }

    /// Takes the first batch of [`Self::next_unread`].
    pub(crate) fn add_batch(&mut self, batch: Batch) -> Result<(), ReadError> {
        let Some(Part::Unread { field, has_values, records: unread }) = self.parts.front_mut()
        else {
            return Ok(());
        };
        let Records { list, len, .. } = Records::new(batch.records, *has_values);
        let rest = batch.next.filter(|_| list.len() < unread.count());
        // The client has been told the length.
        let fits = if rest.is_some() { len < unread.len } else { len == unread.len };
        if !fits {
            return Err(ReadError::Failed("the records differ from their index".into()));
        }

        self.unread_len -= len;
        self.unread_items -= list.len();
        unread.len -= len;
        unread.range.limit -= list.len() as u64;
        let read =
            Part::Records { field: *field, has_values: *has_values, records: list.into_iter() };
        match rest {
            Some(next) => unread.range.keys = unread.range.keys.starting_at(next),
            None => drop(self.parts.pop_front()),
        }
        self.parts.push_front(read);
        Ok(())
    }

    /// Adds events to a `WatchResponse`.
    pub(crate) fn with_events(mut self, events: Vec<KeyChange>) -> Self {
        let (len, largest) = sum_and_max(events.iter().map(event_len));
        self.count(len, events.len(), largest);
        self.parts.push_back(Part::Events(events.into_iter()));
        self
    }

    /// Returns this message as a field of another one.
    pub(crate) fn into_field(self, field: u32) -> Self {
        let mut head = Vec::new();
        put_field_head(field, self.len, &mut head);
        self.after(head)
    }

    /// Returns this message with the five bytes that gRPC puts before it.
    pub(crate) fn into_frame(self) -> Self {
        let mut head = Vec::with_capacity(5);
        head.put_u8(0);
        head.put_u32(self.len as u32);
        self.after(head)
    }

    fn after(mut self, head: Vec<u8>) -> Self {
        self.len += head.len();
        self.parts.push_front(Part::Encoded(head));
        self
    }

    pub(crate) fn append(&mut self, mut other: Self) {
        self.count(other.len, other.items, other.largest);
        self.unread_len += other.unread_len;
        self.unread_items += other.unread_items;
        self.shared_at = self.shared_at.into_iter().chain(other.shared_at).min();
        self.parts.append(&mut other.parts);
    }

    /// Encodes and removes the next [`CHUNK_BYTES`] or a little more. It stops at unread records, and may be empty.
    pub(crate) fn next_chunk(&mut self) -> Chunk {
        let bytes = Vec::with_capacity(self.len.min(256 + 96 * self.items).min(CHUNK_BYTES / 8));
        let mut to = ChunkWriter { bytes, ..ChunkWriter::default() };
        while to.bytes.len() + to.value_bytes < CHUNK_BYTES
            && let Some(part) = self.parts.front_mut()
        {
            let item = match part {
                Part::Encoded(bytes) => {
                    to.bytes.extend_from_slice(bytes);
                    None
                }
                Part::Records { field, has_values, records } => {
                    records.next().map(|record| to.put_record(*field, record, *has_values))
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
        Chunk { bytes: to.bytes.into(), values: to.values, remaining, charge: None }
    }

    /// Encodes the whole message, which must have no unread records.
    pub(crate) fn into_bytes(mut self) -> Bytes {
        assert_eq!(self.unread_len, 0, "the records of a message are not read");
        let mut bytes = Vec::with_capacity(self.len);
        while self.len > 0 {
            bytes.put(self.next_chunk());
        }
        bytes.into()
    }
}

impl From<Vec<u8>> for Message {
    fn from(encoded: Vec<u8>) -> Self {
        // Room for the frame before it, and for records after it.
        let len = encoded.len();
        let mut parts = VecDeque::with_capacity(3);
        parts.push_back(Part::Encoded(encoded));
        Self { len, parts, ..Self::default() }
    }
}

impl ChunkWriter {
    fn put_record(&mut self, field: u32, record: Record, has_value: bool) {
        put_field_head(field, record_len(&record, has_value), &mut self.bytes);
        put_field_head(1, record.key().len(), &mut self.bytes);
        self.bytes.extend_from_slice(record.key());
        for (field, number) in numbers(&record) {
            encode_key(field, WireType::Varint, &mut self.bytes);
            encode_varint(number, &mut self.bytes);
        }
        let left = if has_value { record.value().len() } else { 0 };
        if left == 0 {
            return;
        }
        put_field_head(5, left, &mut self.bytes);
        if left < SHARED_BYTES_MIN {
            return self.bytes.extend_from_slice(record.value());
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
        self.put_record(KV, event.record, true);
        if let Some(before) = event.before {
            self.put_record(PREV_KV, before, true);
        }
    }
}

impl From<Bytes> for Chunk {
    fn from(bytes: Bytes) -> Self {
        Self { remaining: bytes.len(), bytes, ..Self::default() }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        match self.values.front() {
            None => &self.bytes,
            Some(Value { gap: 0, record, left }) => {
                // The value is the end of its record.
                let bytes = record.as_bytes();
                &bytes[bytes.len() - left..]
            }
            Some(Value { gap, .. }) => &self.bytes[..*gap],
        }
    }

    fn advance(&mut self, mut count: usize) {
        self.remaining -= count;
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
