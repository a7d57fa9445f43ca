//! The list that describes the kept files, and ties them to this member's checkpoints.
//!
//! Kept files are of use only together with the live files that have replaced them. The list is written
//! before each checkpoint, and names that checkpoint. A store that is loaded from any other, such as a
//! leader's or one that an older release has written, starts without a kept history.
//!
//! ```text
//! format u8 | reach | age | checkpoints | samples | files
//! ```
//!
//! Numbers are varints, and each of the last three parts begins with the number of its items.

use raftwright_replica::KeptId;
use xxhash_rust::xxh3::xxh3_64;

use super::{KeptFile, State};
use crate::lsm::sstable::TableMetadata;
use crate::lsm::varint::{put_varint, take_varint};
use crate::lsm::{FileSet, Revision};

const FORMAT: u8 = 1;

/// Identifies the checkpoint that has these files and this revision.
pub(crate) fn fingerprint(set: &FileSet, revision: u64) -> u64 {
    let files = set.log_files.iter();
    let numbers = files.flat_map(|it| [it.table.file.name(), it.end.main, it.end.sub.into()]);
    xxh3_64(&Vec::from_iter(numbers.chain([revision]).flat_map(u64::to_le_bytes)))
}

impl State {
    /// Adapts a saved state to a store that restarts from a checkpoint at `revision`.
    ///
    /// The list may be newer than the checkpoint. Its later changes are ignored, because after a
    /// recovery, other changes could get their revisions.
    pub(super) fn resume_at(
        mut self,
        checkpoint: u64,
        revision: u64,
        is_present: impl Fn(KeptId) -> bool,
    ) -> Self {
        self.checkpoints = [checkpoint].into();
        self.samples.retain(|(at, known)| *known <= revision && *at <= self.age_ms);
        for file in &mut self.files {
            file.span.end = file.span.end.min(Revision::after(revision));
        }
        self.files.retain(|file| !file.span.is_empty());
        let missing = self.files.iter().map(|file| file.id).filter(|id| !is_present(*id)).max();
        self.forget_through(missing.map_or(0, |id| id.rank));
        self
    }

    /// Returns `None` if nothing is kept.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        let mut bytes = vec![FORMAT];
        let put = |to: &mut Vec<u8>, numbers: &[u64]| {
            numbers.iter().for_each(|number| put_varint(to, *number));
        };
        let to = &mut bytes;
        put(to, &[self.reach?, self.age_ms, self.checkpoints.len() as u64]);
        put(to, &Vec::from(self.checkpoints.clone()));
        put(to, &[self.samples.len() as u64]);
        for (at, revision) in &self.samples {
            put(to, &[*at, *revision]);
        }
        put(to, &[self.files.len() as u64]);
        for KeptFile { id, metadata, span, has_authors, .. } in &self.files {
            put(to, &[id.rank, id.name, u64::from(*has_authors)]);
            put(to, &[span.start.main, span.start.sub.into(), span.end.main, span.end.sub.into()]);
            to.extend(metadata.encode());
        }
        Some(bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        fn list<T, L: FromIterator<T>>(
            from: &mut &[u8],
            take: fn(&mut &[u8]) -> Option<T>,
        ) -> Option<L> {
            (0..take_varint(from)?).map(|_| take(from)).collect()
        }
        let from = &mut bytes.strip_prefix(&[FORMAT])?;
        Some(Self {
            reach: Some(take_varint(from)?),
            age_ms: take_varint(from)?,
            checkpoints: list(from, take_varint)?,
            samples: list(from, |from| Some((take_varint(from)?, take_varint(from)?)))?,
            files: list(from, take_file)?,
            ..Self::default()
        })
    }
}

fn take_file(from: &mut &[u8]) -> Option<KeptFile> {
    let id = KeptId { rank: take_varint(from)?, name: take_varint(from)? };
    let has_authors = take_varint(from)? == 1;
    let mut take_rev =
        || Some(Revision { main: take_varint(from)?, sub: take_varint(from)? as u32 });
    let span = take_rev()?..take_rev()?;
    let metadata;
    (metadata, *from) = TableMetadata::decode(from)?;
    Some(KeptFile { id, metadata, span, has_authors, table: None })
}
