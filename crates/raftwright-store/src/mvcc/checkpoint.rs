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

use crate::Keys;
use crate::lsm::{
    FileSet, FlushPoint, ReadMode, Revision, Storage, Summary, Totals, TreeCheckpoint,
};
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
    let MvccMap { revision, oldest, end, .. } = MvccMap::read_revisions(from)?;
    let [sequence, bytes, history_bytes] = [from.u64()?, from.u64()?, from.u64()?];
    let needed_bytes = Some(bytes.saturating_add(history_bytes));
    let set =
        FileSet::open(files, FlushPoint { end, gc_watermark: oldest, needed_bytes }, storage)?;
    let totals = Totals { keys: set.index.estimate_count(&Keys::ALL), bytes, history_bytes };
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
    /// Opens the store from a checkpoint and its files.
    pub(crate) fn read_checkpoint(
        from: &mut SnapshotReader<impl Read>,
        files: Vec<ListedFile>,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let mut map = Self::read_revisions(from)?;
        let [sequence, bytes, history_bytes] = [from.u64()?, from.u64()?, from.u64()?];
        if bytes.max(history_bytes) > REVISION_MAX {
            return Err(corruption_error(&format!(
                "invalid sizes: {bytes} bytes of keys, {history_bytes} bytes of history"
            )));
        }
        map.read_leases(from)?;

        // Assume that garbage collection has already dropped every record that no read at `oldest`
        // or later can see. The member that wrote the checkpoint may have collected that far, and
        // the checkpoint does not record its GC watermark.
        let end = Revision::after(map.revision);
        let needed_bytes = Some(bytes + history_bytes);
        let point = FlushPoint { end, gc_watermark: map.oldest, needed_bytes };
        let flusher = Flusher::new(storage, FileSet::open(files, point, storage)?, sequence);
        let files = flusher.tree.newest();
        let layers = Layers { active: Memtable::starting_at(end), sealed: Vec::new(), files };
        let mut map = Self { layers, end, bytes, history_bytes, flusher: Some(flusher), ..map };
        map.find_keys_of_leases()?;
        Ok(map)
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
            if self.leases.get(entry.meta.lease).is_none() {
                return Err(corruption_error("a key refers to a lease that does not exist"));
            }
            self.leases.move_key(key, NO_LEASE, entry.meta.lease);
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
        self.leases.forget_keys();
        self.find_keys_of_leases()
    }
}
