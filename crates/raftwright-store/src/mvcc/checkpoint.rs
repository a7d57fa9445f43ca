//! The map in a checkpoint, which lists the files that have its records.
//!
//! `revision u64 | oldest u64 | sequence u64 | bytes of the keys u64 | bytes of the history u64 | leases`. The leases are
//! as in a snapshot without files.

use std::io::{self, Read, Write};
use std::sync::Arc;

use raftwright_server::ListedFile;

use crate::lsm::{FileSet, FlushPoint, IndexKind, ReadMode, Revision, Storage};
use crate::snapshot_codec::{SnapshotReader, damage_error};

use super::flusher::{CheckpointFiles, Flusher, RECORD_OVERHEAD};
use super::layers::{Layers, NEWEST};
use super::memtable::Memtable;
use super::record::NO_LEASE;
use super::restore::REVISION_MAX;
use super::{MapView, MvccMap};

impl MapView {
    pub(crate) fn write_checkpoint(
        &self,
        files: &CheckpointFiles,
        to: &mut dyn Write,
    ) -> io::Result<()> {
        for number in [self.revision, self.oldest, files.sequence, self.bytes, self.history_bytes] {
            to.write_all(&number.to_le_bytes())?;
        }
        self.write_leases(to)
    }
}

impl MvccMap {
    /// Opens the map of a checkpoint. A small one is loaded into memory.
    pub(crate) fn read_checkpoint(
        from: &mut SnapshotReader<impl Read>,
        files: Vec<ListedFile>,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let mut map = Self::read_revisions(from)?;
        let [sequence, bytes, history_bytes] = [from.u64()?, from.u64()?, from.u64()?];
        if bytes.max(history_bytes) > REVISION_MAX {
            return Err(damage_error("the map's size cannot be"));
        }
        map.read_leases(from)?;

        // Whatever the writer's GC watermark was, these files may have lost all that is dead at `oldest`.
        let end = Revision::after(map.revision);
        let point =
            FlushPoint { end, gc_watermark: map.oldest, needed_bytes: bytes + history_bytes };
        let set = FileSet::open(files, point, storage)?;
        let memory_bytes =
            point.needed_bytes.saturating_add(set.entries().saturating_mul(RECORD_OVERHEAD));
        let flusher = Flusher::new(storage, set, sequence);
        let files = Some(flusher.tree.newest());
        let on_disk = Layers { active: Memtable::starting_at(end), sealed: Vec::new(), files };

        if memory_bytes <= storage.options.in_memory_bytes {
            map.load(&on_disk, storage)?;
            if [map.bytes, map.history_bytes] != [bytes, history_bytes] {
                return Err(damage_error(
                    "the files have other records than the checkpoint counts",
                ));
            }
        } else {
            map = Self { layers: on_disk, bytes, history_bytes, ..map };
            map.find_keys_of_leases()?;
        }
        Ok(Self { end, flusher: Some(flusher), ..map })
    }

    /// Fills the memtable with all keys and their history.
    fn load(&mut self, from: &Layers, storage: &Storage) -> io::Result<()> {
        for record in from.all_records(self.oldest, self.revision, storage.options.revs_max()) {
            let record = record?;
            let is_history = record.mod_revision() > self.oldest;
            self.copy_change(record, is_history)?;
        }
        Ok(())
    }

    fn find_keys_of_leases(&mut self) -> io::Result<()> {
        let mut versions =
            self.layers.file_set().versions(IndexKind::Leased, b"", NEWEST, ReadMode::Streaming)?;
        while versions.key().is_some() {
            let Some(entry) = versions.pass_key(NEWEST)?.filter(|entry| !entry.is_tombstone())
            else {
                continue;
            };
            if self.leases.get(entry.meta.lease).is_none() {
                return Err(damage_error("a lease is missing"));
            }
            self.leases.move_key(versions.passed_key(), NO_LEASE, entry.meta.lease);
        }
        Ok(())
    }

    /// Continues with files whose index was replaced, and that have `bytes` of keys and no history.
    pub(super) fn continue_with(&mut self, set: Arc<FileSet>, bytes: u64) -> io::Result<()> {
        self.layers = Layers {
            active: Memtable::starting_at(self.end),
            sealed: Vec::new(),
            files: Some(set),
        };
        self.bytes = bytes;
        self.history_bytes = 0;
        self.leases.forget_keys();
        self.find_keys_of_leases()
    }
}
