//! Writes and reads the key-value store's part of a checkpoint.
//!
//! A checkpoint is a snapshot that lists the files containing the records, instead of including the
//! records themselves. Besides that list, it only needs a few numbers and the leases:
//!
//! ```text
//! revision u64 | oldest u64 | sequence u64 | key bytes u64 | history bytes u64 | leases |
//! compacted at u64
//! ```
//!
//! The leases are encoded as in a snapshot without files (see `restore.rs`).

use std::io::{self, Read, Write};
use std::sync::Arc;

use raftwright_replica::ListedFile;

use crate::Keys;
use crate::lsm::{FileSet, FlushPoint, ReadMode, Storage, Summary, Totals, TreeCheckpoint};
use crate::snapshot_codec::{SnapshotReader, corruption_error};

use super::flusher::{CheckpointFiles, Flusher};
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
    let (map, sequence) = MvccMap::read_without_files(from)?;
    let MvccMap { revision, oldest, bytes, history_bytes, .. } = map;
    let set = map.open_files(files, storage)?;
    let totals = Totals { keys: set.index.estimate_count(&Keys::ALL), bytes, history_bytes };
    let (storage, base) = (Arc::clone(storage), map.base());
    Ok(TreeCheckpoint { set, storage, sequence, oldest, base, revision, totals })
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
        self.write_end(to)
    }
}

impl MvccMap {
    /// Opens the store from a checkpoint and its files.
    pub(crate) fn read_checkpoint(
        from: &mut SnapshotReader<impl Read>,
        files: Vec<ListedFile>,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let (mut map, sequence) = Self::read_without_files(from)?;
        let flusher = Flusher::new(storage, map.open_files(files, storage)?, sequence);
        let files = flusher.tree.newest();
        map.layers = Layers { active: Memtable::starting_at(map.end), sealed: Vec::new(), files };
        map.flusher = Some(flusher);
        map.find_keys_of_leases()?;
        Ok(map)
    }

    /// Reads what [`MapView::write_checkpoint`] wrote. Returns a store without records, and the
    /// sequence of its files.
    fn read_without_files(from: &mut SnapshotReader<impl Read>) -> io::Result<(Self, u64)> {
        let mut map = Self::read_revisions(from)?;
        let [sequence, bytes, history_bytes] = [from.u64()?, from.u64()?, from.u64()?];
        if bytes.max(history_bytes) > REVISION_MAX {
            return Err(corruption_error(&format!(
                "invalid sizes: {bytes} bytes of keys, {history_bytes} bytes of history"
            )));
        }
        map.read_end(from)?;
        Ok((Self { bytes, history_bytes, ..map }, sequence))
    }

    fn open_files(&self, files: Vec<ListedFile>, storage: &Arc<Storage>) -> io::Result<FileSet> {
        // Assume that garbage collection has already dropped everything that is compacted. The
        // member that wrote the checkpoint may have collected that far, and the checkpoint does not
        // record its GC watermark.
        let point = FlushPoint {
            end: self.end,
            gc_watermark: self.base(),
            changes_after: self.oldest,
            needed_bytes: Some(self.bytes + self.history_bytes),
        };
        FileSet::open(files, point, storage)
    }

    /// Attaches keys to their leases. Only the index pages that mention a lease are scanned.
    fn find_keys_of_leases(&mut self) -> io::Result<()> {
        let index = &self.layers.files.index;
        let leased = Summary { has_lease: true, ..Summary::ANY };
        let mut versions = index.versions(&Keys::ALL, leased, ReadMode::Streaming)?;
        while versions.key().is_some() {
            let Some(entry) = versions.consume_key(NEWEST)? else { continue };
            if entry.meta.lease == NO_LEASE {
                continue;
            }
            // A newer version without a lease may be in a page that the scan has skipped.
            let key = versions.consumed_key();
            if index.get(key, NEWEST, ReadMode::Blocking)?.is_none_or(|it| it.rev != entry.rev) {
                continue;
            }
            if self.leases.read().get(entry.meta.lease).is_none() {
                return Err(corruption_error("a key refers to a lease that does not exist"));
            }
            self.leases.write().move_key(key, NO_LEASE, entry.meta.lease);
        }
        Ok(())
    }

    /// Switches to `set`, a file set whose index was rebuilt by a rewind. It holds `bytes` of
    /// current records and no history.
    pub(super) fn continue_with(&mut self, set: Arc<FileSet>, bytes: u64) -> io::Result<()> {
        self.layers =
            Layers { active: Memtable::starting_at(self.end), sealed: Vec::new(), files: set };
        self.bytes = bytes;
        self.history_bytes = 0;
        self.leases.write().forget_keys();
        self.find_keys_of_leases()
    }
}
