//! The bytes of a backup's objects, before they are compressed and encrypted.
//!
//! An object is `"raftbak" | format u8 | body | checksum u64`. The checksum is the XXH3 of all before it, with that of the
//! object's name as the seed. So an object under another name does not pass for the right one.

use bytes::{BufMut, Bytes};
use raftwright_core::{Index, LogId};
use raftwright_log::Span;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::Error;
use crate::names::{CheckpointNumber, ChunkId};

const MAGIC: &[u8] = b"raftbak";
pub(crate) const FORMAT: u8 = 2;

/// Returns the object that has this body, in parts, under this name.
pub(crate) fn seal(name: &str, body: &[&[u8]]) -> Bytes {
    let body_bytes: usize = body.iter().map(|part| part.len()).sum();
    let mut object = Vec::with_capacity(MAGIC.len() + 1 + body_bytes + 8);
    object.put_slice(MAGIC);
    object.put_u8(FORMAT);
    body.iter().for_each(|part| object.put_slice(part));
    object.put_u64_le(checksum(name, &object));
    object.into()
}

/// Returns the body of the object that was read under this name.
pub(crate) fn open(name: &str, object: &Bytes) -> Result<Bytes, Error> {
    let checked = object
        .split_last_chunk()
        .filter(|(rest, stored)| u64::from_le_bytes(**stored) == checksum(name, rest));
    match checked.and_then(|(rest, _)| rest.strip_prefix(MAGIC)?.split_first()) {
        Some((&FORMAT, body)) => Ok(object.slice_ref(body)),
        Some((&format, _)) if format < FORMAT => Err(Error::TooOld(name.into())),
        Some((format, _)) => Err(Error::Unsupported(format!(
            "the object {name} has format {format}, and this version reads {FORMAT}: use the newer program"
        ))),
        None => Err(Error::damaged(name, "it does not match its checksum, or had another name")),
    }
}

fn checksum(name: &str, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, xxh3_64(name.as_bytes()))
}

/// The body of a checkpoint's object: the chunks of a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Manifest {
    /// Last entry of the snapshot.
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    /// Cluster time, date and revision shortly after the snapshot. So none of its own is higher.
    #[prost(uint64, tag = "3")]
    pub(crate) time_ms: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) date_ms: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) revision: u64,
    #[prost(message, required, tag = "6")]
    pub(crate) cluster: Wide,
    /// Addresses of the members, by which people tell backups apart.
    #[prost(string, repeated, tag = "7")]
    pub(crate) members: Vec<String>,
    /// The replica's own part of the snapshot, such as sessions and users.
    #[prost(message, repeated, tag = "8")]
    pub(crate) own: Vec<ChunkRef>,
    /// The state machine's own data.
    #[prost(message, repeated, tag = "9")]
    pub(crate) state: Vec<ChunkRef>,
    #[prost(message, repeated, tag = "10")]
    pub(crate) files: Vec<FileRef>,
    /// Hash of the leader's state at the snapshot, or at an entry soon after it.
    #[prost(message, optional, tag = "11")]
    pub(crate) hash: Option<StateHash>,
}

/// A u128.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Wide {
    #[prost(fixed64, tag = "1")]
    high: u64,
    #[prost(fixed64, tag = "2")]
    low: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ChunkRef {
    #[prost(uint32, tag = "1")]
    checkpoint: u32,
    #[prost(message, required, tag = "2")]
    hash: Wide,
    #[prost(uint32, tag = "3")]
    bytes: u32,
}

/// A state file, as its snapshot lists it.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct FileRef {
    /// Name of the file at the leader.
    #[prost(fixed64, tag = "1")]
    pub(crate) name: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) span: Option<SpanBody>,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) label: Bytes,
    #[prost(message, repeated, tag = "4")]
    pub(crate) chunks: Vec<ChunkRef>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SpanBody {
    #[prost(uint64, tag = "1")]
    sequence: u64,
    #[prost(message, required, tag = "2")]
    start: Wide,
    #[prost(message, required, tag = "3")]
    end: Wide,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct StateHash {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) hash: u64,
}

/// The beginning of the body of an object with entries, after its length as a varint. The entries follow, encoded as in
/// the log.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct LogHeader {
    /// Date of the last entry that has one, or else of the upload.
    #[prost(uint64, tag = "1")]
    pub(crate) date_ms: u64,
    /// Digest of the log and revision of the state after the last entry. They are unknown if the object was cut for its size.
    #[prost(fixed64, optional, tag = "2")]
    pub(crate) digest: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    pub(crate) revision: Option<u64>,
}

impl Manifest {
    pub(crate) const fn at(&self) -> LogId {
        LogId::new(self.index, self.term)
    }

    pub(crate) const fn last_index(&self) -> Index {
        Index(self.index)
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = &ChunkRef> {
        self.own.iter().chain(&self.state).chain(self.files.iter().flat_map(|file| &file.chunks))
    }

    /// Returns the size of the snapshot with its files.
    pub(crate) fn bytes(&self) -> u64 {
        self.chunks().map(ChunkRef::bytes).sum()
    }
}

impl ChunkRef {
    /// Returns the reference to a chunk with fewer than 4 GiB.
    pub(crate) fn new(id: ChunkId, bytes: usize) -> Self {
        Self { checkpoint: id.checkpoint.0, hash: id.hash.into(), bytes: bytes as u32 }
    }

    pub(crate) fn id(&self) -> ChunkId {
        ChunkId { checkpoint: CheckpointNumber(self.checkpoint), hash: self.hash.into() }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.into()
    }
}

impl FileRef {
    pub(crate) fn span(&self) -> Option<Span> {
        self.span.map(|it| Span {
            sequence: it.sequence,
            start: it.start.into(),
            end: it.end.into(),
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.chunks.iter().map(ChunkRef::bytes).sum()
    }
}

impl From<Span> for SpanBody {
    fn from(Span { sequence, start, end }: Span) -> Self {
        Self { sequence, start: start.into(), end: end.into() }
    }
}

impl From<u128> for Wide {
    fn from(number: u128) -> Self {
        Self { high: (number >> 64) as u64, low: number as u64 }
    }
}

impl From<Wide> for u128 {
    fn from(Wide { high, low }: Wide) -> Self {
        Self::from(high) << 64 | Self::from(low)
    }
}
