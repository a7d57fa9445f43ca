//! Reads objects back from the backup target, and commits the newest point that is known to be
//! restorable.
//!
//! Every object is read once soon after its upload. The *scrub* then keeps reading the objects that
//! a restore of the newest state needs, a few per audit.
//!
//! # Example
//!
//! ```text
//! checkpoints   7 at index 100, read back     8 at index 200, one chunk is corrupt
//! log objects   101-180, 181-230, read back   231-260, not read yet
//! ```
//!
//! The verified point is index 230, from checkpoint 7 and without a spare. The audit now uploads
//! checkpoints 9 and 10, of which 10 replaces the corrupt chunk.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;

use futures_util::stream::{self, StreamExt};
use raftwright_core::Index;
use raftwright_protocol::backup::{BackupChange, VerifiedPoint};

use super::inventory::{Inventory, LogStatus};
use super::{Member, Upload};
use crate::names::{CheckpointNumber, ChunkId, EntryRange, end_of_chain};
use crate::objects::{ChunkRef, Manifest};
use crate::{Error, or_unusable};

/// Maximum number of objects that are read back concurrently.
const READS: usize = 4;

/// While the verified point only advances, it is committed once per this many retry pauses.
const COMMIT_PAUSES: u64 = 3;

/// The scrub reads at least this many chunks' worth of bytes per audit.
const SCRUB_CHUNKS: u64 = 4;
/// It reads more if a pass would otherwise take longer than this many milliseconds.
const SCRUB_PASS_MS: u64 = 86_400_000;
/// A smaller object counts as 1/64 of a chunk, which limits the number of requests.
const SMALL_OBJECT_SHARE: u64 = 64;

impl<M: Member> Upload<'_, M> {
    /// Keeps reading new log objects back, and commits the resulting point of the backup `id`.
    pub(super) async fn verify_regularly(&self, id: u64) -> Infallible {
        let mut commit_at_ms = 0;
        loop {
            let result = self.read_new_log_objects().await;
            if result.as_ref().err() != self.progress.borrow().read_error.as_ref() {
                self.report(|progress| progress.read_error = result.clone().err());
            }

            let committed = self.view().state.verified;
            let point = self.newest_point(committed);
            let is_mere_advance = point.zip(committed).is_some_and(|(new, old)| {
                (new.checkpoint, new.has_spare) == (old.checkpoint, old.has_spare)
                    && new.index >= old.index
            });
            if point != committed && (!is_mere_advance || commit_at_ms <= self.member.now_ms()) {
                self.commit(BackupChange::Verify { id, point }).await;
                commit_at_ms = self.member.now_ms() + COMMIT_PAUSES * self.settings.retry_ms();
            }
            let pause_ms =
                if result.is_ok() { self.settings.poll_ms() } else { self.settings.retry_ms() };
            self.member.sleep(pause_ms).await;
        }
    }

    /// Returns the newest point whose objects have all been read back. Returns `committed` while
    /// this leader knows too little to contradict it.
    fn newest_point(&self, committed: Option<VerifiedPoint>) -> Option<VerifiedPoint> {
        let catalog = &mut *self.catalog.borrow_mut();
        let Some(bases) = &catalog.bases else { return committed };
        let ends: Vec<Index> =
            bases.iter().map(|it| catalog.verified_end(Index(it.index))).collect();
        let end = *ends.iter().max()?;
        let base = bases[ends.iter().position(|it| *it == end)?];
        let has_spare = ends == [end, end];

        let mut point = base;
        if end.0 > base.index {
            let mut last = catalog.log.iter_mut().filter(|(range, _)| range.last == end);
            let (_, object) = last.find(|(_, object)| object.status.is_intact())?;
            match object.status {
                LogStatus::Intact(Some(known)) => point = known,
                // The object has to be read once more, because its header describes the point.
                _ => object.status = LogStatus::Unread,
            }
        }
        let point = VerifiedPoint { checkpoint: base.checkpoint, has_spare, ..point };

        // Objects that an earlier leader has read back may be unread here.
        if let Some(old) = committed
            && point.index < old.index
            && let Some(base) = bases.iter().find(|base| base.checkpoint == old.checkpoint)
            && end_of_chain(Index(base.index), &catalog.log_with(LogStatus::is_stored))
                >= Index(old.index)
        {
            return Some(VerifiedPoint { has_spare: old.has_spare && bases.len() == 2, ..old });
        }
        Some(point)
    }

    async fn read_new_log_objects(&self) -> Result<(), Error> {
        let unread = {
            let catalog = self.catalog.borrow();
            let start = catalog.bases.iter().flatten().map(|base| base.index).min();
            let mut unread = catalog.log_with(|status| matches!(status, LogStatus::Unread));
            unread.retain(|range| start.is_some_and(|start| range.last.0 > start));
            unread
        };
        let mut reads =
            pin!(stream::iter(unread).map(|it| self.read_log_object(it)).buffered(READS));
        while let Some(result) = reads.next().await {
            result?;
        }
        Ok(())
    }

    /// Reads a log object back and records the result. Returns its size in bytes.
    async fn read_log_object(&self, range: EntryRange) -> Result<u64, Error> {
        let (header, entries) = match or_unusable(self.folder.log_object(range).await)? {
            Ok(object) => object,
            Err(error) => {
                self.note_bad_log_object(range, error);
                return Ok(0);
            }
        };
        let mut catalog = self.catalog.borrow_mut();
        let Some(object) = catalog.log.get_mut(&range).filter(|it| it.status.is_stored()) else {
            return Ok(0);
        };
        if object.digest.zip(header.digest).is_some_and(|(own, stored)| own != stored) {
            drop(catalog);
            let why = "it contains other entries than this leader has uploaded";
            self.note_bad_log_object(range, Error::corrupt(&self.folder.name_of(&range), why));
            return Ok(0);
        }
        object.status = LogStatus::Intact(Some(VerifiedPoint {
            index: range.last.0,
            revision: header.revision.unwrap_or(0),
            date_ms: header.date_ms,
            time_ms: header.time_ms,
            ..VerifiedPoint::default()
        }));
        Ok(entries.len() as u64)
    }

    pub(super) fn note_bad_log_object(&self, range: EntryRange, error: Error) {
        let mut catalog = self.catalog.borrow_mut();
        if let Some(object) = catalog.log.get_mut(&range).filter(|it| it.status.is_stored()) {
            object.status = LogStatus::Bad(error);
            drop(catalog);
            self.needs_audit.set(true);
            self.count_bad_objects(1);
        }
    }

    pub(super) fn count_bad_objects(&self, count: u64) {
        if count > 0 {
            self.report(|progress| progress.bad_objects += count);
        }
    }

    /// Reads the chunks of the two newest checkpoints that have not been read yet. Then makes the
    /// intact checkpoints the bases of the verified point.
    pub(super) async fn verify_checkpoints(&self, inventory: &Inventory) -> Result<(), Error> {
        let needed = chunks_of(inventory);
        for id in needed.difference(&inventory.chunks) {
            self.note_chunk(*id, Err(Error::Missing(self.folder.name_of(id))));
        }
        let mut unread = needed.clone();
        unread.retain(|id| !self.catalog.borrow().chunks.contains_key(id));
        let mut reads = pin!(stream::iter(unread).map(|id| self.read_chunk(id)).buffered(READS));
        while let Some(result) = reads.next().await {
            result?;
        }

        let intact = inventory.manifests().filter(|(_, it)| self.find_bad_chunk(it).is_none());
        let bases = intact.map(|(number, manifest)| point_of(number, manifest)).collect();
        let catalog = &mut *self.catalog.borrow_mut();
        catalog.bases = Some(bases);
        catalog.chunks.retain(|id, _| needed.contains(id));
        if let Some(start) = inventory.manifests().map(|(_, it)| it.last_index()).min() {
            catalog.log_start = catalog.log_start.max(start);
            catalog.log.retain(|range, _| range.last > start);
        }
        // The older checkpoint is a spare only if the log connects it to the newer one.
        self.must_reach.update(|index| index.max(catalog.newest_index));
        Ok(())
    }

    /// Reads a chunk back and records the result. Returns its size in bytes.
    async fn read_chunk(&self, id: ChunkId) -> Result<u64, Error> {
        let read = or_unusable(self.folder.read(&id).await)?;
        let bytes = read.as_ref().map_or(0, |chunk| chunk.len() as u64);
        self.note_chunk(id, read.map(drop));
        Ok(bytes)
    }

    fn note_chunk(&self, id: ChunkId, result: Result<(), Error>) {
        let mut catalog = self.catalog.borrow_mut();
        if catalog.chunks.get(&id).is_some_and(Result::is_err) {
            return;
        }
        let is_bad = result.is_err();
        catalog.chunks.insert(id, result);
        if is_bad && let Some(bases) = &mut catalog.bases {
            // Only every second checkpoint can use the chunk.
            let may_use =
                |number: u32| number >= id.checkpoint.0 && number % 2 == id.checkpoint.0 % 2;
            bases.retain(|base| !may_use(base.checkpoint));
        }
        drop(catalog);
        self.count_bad_objects(is_bad.into());
    }

    /// Returns the error of a chunk of `manifest` that is known to be missing or corrupt.
    pub(super) fn find_bad_chunk(&self, manifest: &Manifest) -> Option<Error> {
        let catalog = self.catalog.borrow();
        manifest.chunks().find_map(|chunk| catalog.chunks.get(&chunk.id())?.clone().err())
    }

    pub(super) fn without_bad_chunks(&self, chunks: &BTreeSet<ChunkId>) -> BTreeSet<ChunkId> {
        let catalog = self.catalog.borrow();
        chunks
            .iter()
            .copied()
            .filter(|id| catalog.chunks.get(id).is_none_or(Result::is_ok))
            .collect()
    }

    /// Reads some objects again that were intact before, beginning at `position` in the sequence of
    /// all such objects, and advances `position`.
    pub(super) async fn scrub(
        &self,
        inventory: &Inventory,
        position: &mut usize,
    ) -> Result<(), Error> {
        let mut chunks = Vec::from_iter(chunks_of(inventory));
        chunks.retain(|id| self.catalog.borrow().chunks.get(id) == Some(&Ok(())));
        let log = self.catalog.borrow().log_with(LogStatus::is_intact);
        let objects = chunks.len() + log.len();

        let settings = &self.settings;
        let bytes: u64 = inventory.manifests().map(|(_, manifest)| manifest.bytes()).sum();
        let mut budget = (bytes / SCRUB_PASS_MS.div_ceil(settings.audit_ms))
            .max(SCRUB_CHUNKS * settings.chunk_bytes);
        for _ in 0..objects {
            *position %= objects;
            let read = match chunks.get(*position) {
                Some(id) => self.read_chunk(*id).await?,
                None => self.read_log_object(log[*position - chunks.len()]).await?,
            };
            *position += 1;
            budget = budget.saturating_sub(read.max(settings.chunk_bytes / SMALL_OBJECT_SHARE));
            if budget == 0 {
                break;
            }
        }
        Ok(())
    }
}

fn chunks_of(inventory: &Inventory) -> BTreeSet<ChunkId> {
    inventory.manifests().flat_map(|(_, manifest)| manifest.chunks()).map(ChunkRef::id).collect()
}

const fn point_of(number: CheckpointNumber, manifest: &Manifest) -> VerifiedPoint {
    let Manifest { index, revision, date_ms, time_ms, .. } = *manifest;
    VerifiedPoint { checkpoint: number.0, has_spare: false, index, revision, date_ms, time_ms }
}
