//! Writes and reads the key-value store's part of a checkpoint.
//!
//! A checkpoint is a snapshot that lists the files containing the records, instead of including the
//! records themselves. Besides that list, it only needs a few numbers and the leases:
//!
//! ```text
//! revision u64 | oldest u64 | sequence u64 | key bytes u64 | history bytes u64 | leases
//! ```
//!
//! The leases are encoded as in a snapshot without files (see `restore.rs`).

use std::io::{self, Read, Write};
use std::sync::Arc;

use raftwright_server::ListedFile;

use crate::lsm::{
    FileSet, FlushPoint, IndexKind, ReadMode, Revision, Storage, Totals, TreeCheckpoint,
};
use crate::snapshot_codec::{SnapshotReader, damage_error};

use super::flusher::{CheckpointFiles, Flusher, RECORD_OVERHEAD};
use super::layers::{Layers, NEWEST};
use super::memtable::Memtable;
use super::record::NO_LEASE;
use super::restore::REVISION_MAX;
use super::{MapView, MvccMap};

/// Opens the key-value store's part of a checkpoint for a repair, without reading its records.
pub(crate) fn open_for_repair(
    from: &mut SnapshotReader<impl Read>,
    files: Vec<ListedFile>,
    storage: &Arc<Storage>,
) -> io::Result<TreeCheckpoint> {
    let MvccMap { revision, oldest, end, .. } = MvccMap::read_revisions(from)?;
    let [sequence, bytes, history_bytes] = [from.u64()?, from.u64()?, from.u64()?];
    let needed_bytes = bytes.saturating_add(history_bytes);
    let set =
        FileSet::open(files, FlushPoint { end, gc_watermark: oldest, needed_bytes }, storage)?;
    let totals = Totals { keys: set.estimate_count(&super::whole::ALL), bytes, history_bytes };
    Ok(TreeCheckpoint { set, storage: Arc::clone(storage), sequence, oldest, revision, totals })
}

impl MapView {
    /// Writes the revisions, the sizes and the leases. The records are in `files`.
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
    /// Opens the store from a checkpoint and its files. A store that is small enough is loaded into
    /// memory, unless one of its files is corrupt.
    pub(crate) fn read_checkpoint(
        from: &mut SnapshotReader<impl Read>,
        files: Vec<ListedFile>,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let mut map = Self::read_revisions(from)?;
        let [sequence, bytes, history_bytes] = [from.u64()?, from.u64()?, from.u64()?];
        if bytes.max(history_bytes) > REVISION_MAX {
            return Err(damage_error(&format!(
                "invalid sizes: {bytes} bytes of keys, {history_bytes} bytes of history"
            )));
        }
        map.read_leases(from)?;

        // Assume that garbage collection has already dropped every record that no read at `oldest`
        // or later can see. The member that wrote the checkpoint may have collected that far, and
        // the checkpoint does not record its GC watermark.
        let end = Revision::after(map.revision);
        let point =
            FlushPoint { end, gc_watermark: map.oldest, needed_bytes: bytes + history_bytes };
        let listed = files.clone();
        let set = FileSet::open(files, point, storage)?;
        let memory_bytes =
            point.needed_bytes.saturating_add(set.entries().saturating_mul(RECORD_OVERHEAD));
        let flusher = Flusher::new(storage, set, sequence);
        let files = Some(flusher.tree.newest());
        let on_disk = Layers { active: Memtable::starting_at(end), sealed: Vec::new(), files };

        let mut loaded = None;
        if memory_bytes <= storage.options.in_memory_bytes {
            let Self { revision, oldest, released_through, end, .. } = map;
            let leases = map.leases.clone();
            let mut copy =
                Self { revision, oldest, released_through, end, leases, ..Self::default() };
            match copy.load(&on_disk, storage) {
                Ok(()) => loaded = Some(copy),
                // On disk, only the reads that need the corrupt data fail.
                Err(_) if listed.iter().any(|listed| listed.file.is_damaged()) => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(loaded) = loaded {
            map = loaded;
            if [map.bytes, map.history_bytes] != [bytes, history_bytes] {
                return Err(damage_error(&format!(
                    "the files contain {} bytes of keys and {} bytes of history, but the \
                     checkpoint expects {bytes} and {history_bytes}",
                    map.bytes, map.history_bytes
                )));
            }
        } else {
            map = Self { layers: on_disk, bytes, history_bytes, ..map };
            map.find_keys_of_leases()?;
        }
        Ok(Self { end, flusher: Some(flusher), ..map })
    }

    /// Loads all keys and their history from the files into the active memtable.
    fn load(&mut self, from: &Layers, storage: &Storage) -> io::Result<()> {
        for record in from.all_records(self.oldest, self.revision, storage.options.revs_max()) {
            let record = record?;
            let is_history = record.mod_revision() > self.oldest;
            self.copy_change(record, is_history)?;
        }
        Ok(())
    }

    /// Attaches keys to their leases, by scanning the index of leased keys.
    fn find_keys_of_leases(&mut self) -> io::Result<()> {
        let mut versions =
            self.layers.file_set().versions(IndexKind::Leased, b"", NEWEST, ReadMode::Streaming)?;
        while versions.key().is_some() {
            let Some(entry) = versions.consume_key(NEWEST)?.filter(|entry| !entry.is_tombstone())
            else {
                continue;
            };
            if self.leases.get(entry.meta.lease).is_none() {
                return Err(damage_error("a key refers to a lease that does not exist"));
            }
            self.leases.move_key(versions.consumed_key(), NO_LEASE, entry.meta.lease);
        }
        Ok(())
    }

    /// Switches to `set`, a file set whose index was rebuilt by a rewind. It holds `bytes` of
    /// current records and no history.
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
