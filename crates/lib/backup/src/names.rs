//! The names of the objects in a backup. Numbers are zero-padded to a fixed width, so that names
//! sort in numeric order.
//!
//! | name | contents |
//! |---|---|
//! | `ID/checkpoints/NUMBER` | the manifest of a checkpoint, which lists its chunks |
//! | `ID/chunks/NUMBER-HASH-WRITER` | a chunk of data, first used by checkpoint `NUMBER` |
//! | `ID/log/LAST-FIRST-WRITER` | the log entries from index `FIRST` to index `LAST` |
//! | `ID/probe` | nothing; members create it to check that they may write |
//! | `ID/disappeared` | nothing; records that a leader found the folder emptied |
//!
//! A listing thus shows who wrote each chunk and log object. A manifest names its [`Writer`] in its
//! body instead, because leaders must compete for the same name.

use raftwright_core::Index;
use raftwright_protocol::backup::Writer;
use xxhash_rust::xxh3::xxh3_128;

pub(crate) const CHECKPOINTS: &str = "checkpoints";
pub(crate) const CHUNKS: &str = "chunks";
pub(crate) const LOG: &str = "log";

const ID_DIGITS: usize = 16;

/// Returns the name of the folder of the backup `id`.
pub(crate) fn folder_name(id: u64) -> String {
    format!("{id:0ID_DIGITS$x}")
}

fn encode_writer(writer: Writer) -> String {
    format!("{}.{:08x}", writer.since, writer.tag)
}

fn parse_writer(text: &str) -> Option<Writer> {
    let (since, tag) = text.split_once('.')?;
    Some(Writer { since: since.parse().ok()?, tag: u32::from_str_radix(tag, 16).ok()? })
}

pub(crate) fn is_backup_id(name: &str) -> bool {
    name.len() == ID_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The last component of an object's name.
pub(crate) trait Name: Ord + Sized {
    /// The folder within a backup that contains objects of this kind.
    const FOLDER: &str;

    fn encode(&self) -> String;

    /// Parses a name. Returns `None` for most invalid names, but may accept a non-canonical
    /// spelling, such as a number without padding.
    fn parse(name: &str) -> Option<Self>;
}

/// The sequence number of a checkpoint. Checkpoint n builds on checkpoint n - 2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CheckpointNumber(pub(crate) u32);

/// The name of a chunk, which is derived from the hash of its contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChunkId {
    /// The checkpoint for which the chunk was uploaded.
    pub(crate) checkpoint: CheckpointNumber,
    pub(crate) hash: u128,
    pub(crate) writer: Writer,
}

/// The inclusive range of log entries in one object. Ranges that were uploaded by different leaders
/// may overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryRange {
    /// The last index comes first in both the name and the sort order, so that a listing can skip
    /// all objects that end before a checkpoint.
    pub(crate) last: Index,
    pub(crate) first: Index,
    pub(crate) writer: Writer,
}

impl Name for CheckpointNumber {
    const FOLDER: &str = CHECKPOINTS;

    fn encode(&self) -> String {
        format!("{:010}", self.0)
    }

    fn parse(name: &str) -> Option<Self> {
        name.parse().ok().map(Self)
    }
}

impl ChunkId {
    pub(crate) fn hash_of(bytes: &[u8]) -> u128 {
        xxh3_128(bytes)
    }
}

impl Name for ChunkId {
    const FOLDER: &str = CHUNKS;

    fn encode(&self) -> String {
        format!("{}-{:032x}-{}", self.checkpoint.encode(), self.hash, encode_writer(self.writer))
    }

    fn parse(name: &str) -> Option<Self> {
        let (checkpoint, rest) = name.split_once('-')?;
        let (hash, writer) = rest.split_once('-')?;
        let writer = parse_writer(writer)?;
        let checkpoint = CheckpointNumber::parse(checkpoint)?;
        Some(Self { checkpoint, hash: u128::from_str_radix(hash, 16).ok()?, writer })
    }
}

impl EntryRange {
    /// Returns the starting point for a listing of the objects that contain entries after `index`.
    /// The names of all such objects sort after the returned string.
    pub(crate) fn names_after(index: Index) -> String {
        format!("{:020}", index.next().0)
    }
}

impl Name for EntryRange {
    const FOLDER: &str = LOG;

    fn encode(&self) -> String {
        format!("{:020}-{:020}-{}", self.last.0, self.first.0, encode_writer(self.writer))
    }

    fn parse(name: &str) -> Option<Self> {
        let (last, rest) = name.split_once('-')?;
        let (first, writer) = rest.split_once('-')?;
        let writer = parse_writer(writer)?;
        let (last, first) = (Index(last.parse().ok()?), Index(first.parse().ok()?));
        (1 <= first.0 && first <= last && last.0 < 1 << 63).then_some(Self { last, first, writer })
    }
}

/// Returns the last index that can be reached from `start` without a gap. `ranges` must be sorted.
///
/// For example, with `start` = 10 and the ranges 8 to 15, 16 to 20 and 25 to 30, the result is 20.
pub(crate) fn end_of_chain(start: Index, ranges: &[EntryRange]) -> Index {
    let mut end = start;
    for range in ranges {
        if range.first <= end.next() {
            end = end.max(range.last);
        }
    }
    end
}
