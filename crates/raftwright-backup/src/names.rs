//! The names of a backup's objects. Numbers have a fixed width, so that names sort as their numbers do.
//!
//! | name | object |
//! |---|---|
//! | `ID/checkpoints/NUMBER` | the manifest of a checkpoint |
//! | `ID/chunks/NUMBER-HASH` | bytes of a checkpoint; `NUMBER` is that of the first one that has them |
//! | `ID/log/LAST-FIRST` | consecutive entries |

use raftwright_core::Index;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use crate::objects::FORMAT;

pub(crate) const CHECKPOINTS: &str = "checkpoints";
pub(crate) const CHUNKS: &str = "chunks";
pub(crate) const LOG: &str = "log";

const ID_DIGITS: usize = 16;

/// Returns the id of a cluster's backup. Another key or format begins another backup, so no backup mixes two of them,
/// and an upload never extends or removes objects that it cannot read.
pub(crate) fn backup_id(cluster: u128, nonce: u64, key: &str) -> String {
    let mut hash = Xxh3Default::new();
    hash.update(&[FORMAT]);
    hash.update(&cluster.to_le_bytes());
    hash.update(&nonce.to_le_bytes());
    hash.update(key.as_bytes());
    format!("{:0ID_DIGITS$x}", hash.digest())
}

pub(crate) fn is_backup_id(name: &str) -> bool {
    name.len() == ID_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The last part of an object's name.
pub(crate) trait Name: Ord + Sized {
    const FOLDER: &str;

    fn encode(&self) -> String;

    /// Returns `None` for most names that are none of this kind.
    fn parse(name: &str) -> Option<Self>;
}

/// Number of a checkpoint. Each has the one after that of the checkpoint on which it builds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CheckpointNumber(pub(crate) u32);

/// Name of a chunk, which follows from its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChunkId {
    /// The checkpoint for which it was uploaded.
    pub(crate) checkpoint: CheckpointNumber,
    pub(crate) hash: u128,
}

/// The entries of an object, both included. Two leaders may upload ranges that overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryRange {
    /// It comes first, so that a listing can begin at the entries after a checkpoint.
    pub(crate) last: Index,
    pub(crate) first: Index,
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
        format!("{}-{:032x}", self.checkpoint.encode(), self.hash)
    }

    fn parse(name: &str) -> Option<Self> {
        let (checkpoint, hash) = name.split_once('-')?;
        let checkpoint = CheckpointNumber::parse(checkpoint)?;
        Some(Self { checkpoint, hash: u128::from_str_radix(hash, 16).ok()? })
    }
}

impl EntryRange {
    /// Returns a name after which all objects with entries after this one sort.
    pub(crate) fn names_after(index: Index) -> String {
        format!("{:020}", index.next().0)
    }
}

impl Name for EntryRange {
    const FOLDER: &str = LOG;

    fn encode(&self) -> String {
        format!("{:020}-{:020}", self.last.0, self.first.0)
    }

    fn parse(name: &str) -> Option<Self> {
        let (last, first) = name.split_once('-')?;
        let (last, first) = (Index(last.parse().ok()?), Index(first.parse().ok()?));
        (1 <= first.0 && first <= last && last.0 < 1 << 63).then_some(Self { last, first })
    }
}

/// Returns the last entry that sorted ranges have without a gap after `start`.
pub(crate) fn end_of_chain(start: Index, ranges: &[EntryRange]) -> Index {
    let extend =
        |end: Index, it: &EntryRange| if it.first <= end.next() { end.max(it.last) } else { end };
    ranges.iter().fold(start, extend)
}
