//! The format of the objects in a backup, before compression and encryption.
//!
//! An object is `"raftbak" | format u8 | body | checksum u64`. The checksum is the XXH3 hash of all
//! preceding bytes, seeded with the hash of the object's name. An object that was renamed or
//! swapped with another object therefore fails verification.

use bytes::{BufMut, Bytes};
use raftwright_core::{Index, LogId};
use raftwright_log::Span;
use raftwright_protocol::backup::{Predecessor, Writer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::Error;
use crate::names::{CheckpointNumber, ChunkId};

const MAGIC: &[u8] = b"raftbak";
pub(crate) const FORMAT: u8 = 3;

/// Builds the object that is stored under `name`, by concatenating the parts of `body` and adding
/// the header and the checksum.
pub(crate) fn seal(name: &str, body: &[&[u8]]) -> Bytes {
    let body_bytes: usize = body.iter().map(|part| part.len()).sum();
    let mut object = Vec::with_capacity(MAGIC.len() + 1 + body_bytes + 8);
    object.put_slice(MAGIC);
    object.put_u8(FORMAT);
    for part in body {
        object.put_slice(part);
    }
    object.put_u64_le(checksum(name, &object));
    object.into()
}

/// Verifies an object that was read under `name`, and returns its body.
pub(crate) fn open(name: &str, object: &Bytes) -> Result<Bytes, Error> {
    let corrupt = || Error::corrupt(name, "checksum mismatch; the object was modified or renamed");
    let Some((contents, stored)) = object.split_last_chunk::<8>() else { return Err(corrupt()) };
    if u64::from_le_bytes(*stored) != checksum(name, contents) {
        return Err(corrupt());
    }

    let Some(after_magic) = contents.strip_prefix(MAGIC) else { return Err(corrupt()) };
    match after_magic.split_first() {
        Some((&FORMAT, body)) => Ok(object.slice_ref(body)),
        Some((format, _)) => Err(Error::Unsupported(format!(
            "the object {name} has format {format}, but this version reads only format {FORMAT}; \
             use the version that wrote it, or move its backup out of the target"
        ))),
        None => Err(corrupt()),
    }
}

/// Returns `true` if `object` is an unmodified object that was written under `name`.
#[must_use]
pub fn is_intact(name: &str, object: &Bytes) -> bool {
    // The caller only decides whether to download the object again.
    open(name, object).is_ok()
}

fn checksum(name: &str, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, xxh3_64(name.as_bytes()))
}

/// The description of a checkpoint: which snapshot it contains, and which chunks store the data.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Manifest {
    /// Index of the last log entry that the snapshot includes.
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// Term of that entry.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    /// The cluster time, date and revision in this and the next two fields are sampled shortly
    /// after the snapshot was taken. They are therefore upper bounds for the snapshot's own values.
    #[prost(uint64, tag = "3")]
    pub(crate) time_ms: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) date_ms: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) revision: u64,
    /// ID of the cluster.
    #[prost(message, required, tag = "6")]
    pub(crate) cluster: Wide,
    /// Addresses of the members, which help operators to tell backups apart.
    #[prost(string, repeated, tag = "7")]
    pub(crate) members: Vec<String>,
    /// The part of the snapshot that belongs to the server rather than the state machine, such as
    /// sessions and users.
    #[prost(message, repeated, tag = "8")]
    pub(crate) own: Vec<ChunkRef>,
    /// The part of the snapshot that the state machine has written.
    #[prost(message, repeated, tag = "9")]
    pub(crate) state: Vec<ChunkRef>,
    /// The state files that the snapshot refers to.
    #[prost(message, repeated, tag = "10")]
    pub(crate) files: Vec<FileRef>,
    /// Hash of the leader's state, computed at the snapshot's index or shortly after it.
    #[prost(message, optional, tag = "11")]
    pub(crate) hash: Option<StateHash>,
    #[prost(message, required, tag = "12")]
    pub(crate) writer: Writer,
    /// The backup that this backup takes the place of.
    #[prost(message, optional, tag = "13")]
    pub(crate) replaces: Option<Predecessor>,
    /// Cluster time at which the oldest chunk that this checkpoint may use was uploaded.
    #[prost(uint64, tag = "14")]
    pub(crate) base_time_ms: u64,
    /// The `members` of the backup's earlier checkpoints, which show whether the cluster was restored
    /// on the machines of its predecessor.
    #[prost(string, repeated, tag = "15")]
    pub(crate) past_members: Vec<String>,
}

/// A `u128` split into two halves, because protobuf has no 128-bit integer.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Wide {
    #[prost(fixed64, tag = "1")]
    high: u64,
    #[prost(fixed64, tag = "2")]
    low: u64,
}

/// A reference to a chunk: its name and its size in bytes.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ChunkRef {
    #[prost(uint32, tag = "1")]
    checkpoint: u32,
    #[prost(message, required, tag = "2")]
    hash: Wide,
    #[prost(uint32, tag = "3")]
    bytes: u32,
    #[prost(message, required, tag = "4")]
    writer: Writer,
}

/// A state file that a snapshot refers to, with the chunks that store its contents.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct FileRef {
    /// Name of the file on the leader that uploaded it.
    #[prost(fixed64, tag = "1")]
    pub(crate) name: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) span: Option<SpanBody>,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) label: Bytes,
    #[prost(message, repeated, tag = "4")]
    pub(crate) chunks: Vec<ChunkRef>,
}

/// The protobuf encoding of a [`Span`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SpanBody {
    #[prost(uint64, tag = "1")]
    sequence: u64,
    #[prost(message, required, tag = "2")]
    start: Wide,
    #[prost(message, required, tag = "3")]
    end: Wide,
}

/// The hash of the state after the log entry at `index`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct StateHash {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) hash: u64,
}

/// The header of a log object.
///
/// The body of a log object consists of the header's length as a varint, this header, and the
/// entries in the same encoding as in the Raft log.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct LogHeader {
    /// Date of the last entry that has a date, or the date of the upload if no entry has one.
    #[prost(uint64, tag = "1")]
    pub(crate) date_ms: u64,
    /// Digest of the log up to the last entry. `None` if the object was cut short by the size
    /// limit, because the leader knows the digest only for its last applied entry.
    #[prost(fixed64, optional, tag = "2")]
    pub(crate) digest: Option<u64>,
    /// Revision of the state after the last entry. `None` in the same case as `digest`.
    #[prost(uint64, optional, tag = "3")]
    pub(crate) revision: Option<u64>,
    /// Cluster time of the entry from which `date_ms` comes, or of the upload.
    #[prost(uint64, tag = "4")]
    pub(crate) time_ms: u64,
}

impl Manifest {
    pub(crate) const fn at(&self) -> LogId {
        LogId::new(self.index, self.term)
    }

    pub(crate) const fn last_index(&self) -> Index {
        Index(self.index)
    }

    /// Iterates over all chunks: first the server's part, then the state machine's part, then the
    /// files.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = &ChunkRef> {
        self.own.iter().chain(&self.state).chain(self.files.iter().flat_map(|file| &file.chunks))
    }

    /// Returns the size of the snapshot in bytes, including its files.
    pub(crate) fn bytes(&self) -> u64 {
        self.chunks().map(ChunkRef::bytes).sum()
    }
}

impl ChunkRef {
    /// Creates a reference to a chunk, which must be smaller than 4 GiB.
    pub(crate) fn new(id: ChunkId, bytes: usize) -> Self {
        let ChunkId { checkpoint, hash, writer } = id;
        Self { checkpoint: checkpoint.0, hash: hash.into(), bytes: bytes as u32, writer }
    }

    pub(crate) fn id(&self) -> ChunkId {
        let checkpoint = CheckpointNumber(self.checkpoint);
        ChunkId { checkpoint, hash: self.hash.into(), writer: self.writer }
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
