//! Writes a snapshot part by part, on any thread that may block on the disk.

use std::io::{self, Write};
use std::sync::Arc;

use raftwright_core::{Index, LogId};

use super::file_list::{FileRow, ListedFile};
use super::reader::SnapshotReader;
use super::section::{EndSection, FileId, SectionKind, SectionWriter};
use super::state_file::{StateFile, Writing};
use super::streamed::StreamedFile;
use super::{
    FileRemovalGuard, PartRow, SnapshotDirectory, SnapshotInfo, SnapshotPart, file_name,
    sealed_name,
};
use crate::disk::remove_file_if_exists;
use crate::error::SnapshotError;

/// Writes a new snapshot to the disk. If it is dropped before it is finished, only complete sealed
/// parts remain.
#[derive(Debug)]
pub struct SnapshotWriter {
    store: Arc<SnapshotDirectory>,
    id: LogId,
    file: SectionWriter,
    rows: Vec<PartRow>,
    state_files: Vec<ListedFile>,
    own_bytes: u64,
    temporary: TemporaryFile,
    hold: FileRemovalGuard,
}

/// A temporary snapshot file. It is removed on drop, unless it was renamed.
#[derive(Debug)]
pub(super) struct TemporaryFile {
    store: Arc<SnapshotDirectory>,
    pub(super) name: String,
}

/// Implements [`Write`] for the data of one part of the state machine: writes it to the snapshot in
/// sections, and counts the bytes.
struct PartWriter<'a> {
    file: &'a mut SectionWriter,
    part: u32,
    bytes: u64,
}

impl SnapshotWriter {
    pub(super) fn begin(
        store: &Arc<SnapshotDirectory>,
        id: LogId,
        own: &[u8],
        state_files: Vec<ListedFile>,
    ) -> Result<Self, SnapshotError> {
        assert!(id.index > Index(0), "a snapshot stands for an entry");
        store.make_dir()?;
        let mut hold = FileRemovalGuard::new(store);
        // The directory must keep them from here on, whatever happens to the snapshots that listed them before.
        state_files.iter().for_each(|listed| hold.add(listed.file.id.file_name()));
        let mut present = store.full_names()?;
        for ListedFile { file, .. } in &state_files {
            if present.insert(file.id.file_name()) {
                copy_into(store, file, &mut hold)?;
                file.discard_if_scratch();
            }
        }

        let file_rows: Vec<FileRow> = state_files.iter().map(FileRow::of).collect();
        let header = store.listing_id(id, &file_rows);
        let (temporary, mut file) = TemporaryFile::create(store, file_name(id), header, &mut hold)?;
        let written =
            file.add_file_list(&file_rows).and_then(|()| file.add(SectionKind::Own, 0, own));
        written
            .and_then(|()| file.flush(SectionKind::Own, 0))
            .map_err(|source| store.error(&temporary.name, "write", source))?;
        let (store, own_bytes) = (Arc::clone(store), own.len() as u64);
        Ok(Self { store, id, file, rows: Vec::new(), state_files, own_bytes, temporary, hold })
    }

    /// Adds the next part of the state machine to the snapshot; `write` supplies its bytes. `write`
    /// is not called for a sealed part that exists already.
    pub fn part(
        &mut self,
        part: SnapshotPart,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), SnapshotError> {
        let row = match part {
            SnapshotPart::Changing => {
                let number = u32::try_from(self.rows.len()).unwrap_or(u32::MAX);
                let error = |source| self.store.error(&self.temporary.name, "write", source);
                let bytes = write_part(&mut self.file, number, write).map_err(error)?;
                PartRow { part, bytes, checksum: 0 }
            }
            SnapshotPart::Sealed(name) => {
                let end = self.reuse_or_write_part(name, write)?;
                PartRow { part, bytes: end.part_bytes, checksum: end.checksum }
            }
        };
        self.rows.push(row);
        Ok(())
    }

    /// Makes the snapshot durable and gives it its final name.
    pub fn finish(self) -> Result<SnapshotInfo, SnapshotError> {
        let Self { store, id, file, rows, state_files, own_bytes, temporary, hold: _hold } = self;
        let ended = write_part_list(file, &rows, own_bytes);
        ended.map_err(|source| store.error(&temporary.name, "write", source))?;
        // The names of new sealed parts and state files must be durable before that of the snapshot that uses them.
        store.sync_names()?;
        state_files.iter().for_each(|listed| listed.file.keep());
        store.rename(&temporary.name, &file_name(id))?;
        store.sync_names()?;
        state_files.iter().for_each(|listed| listed.file.release());
        Ok(SnapshotReader::open(&store, id, file_name(id))?.info())
    }

    /// Uses the file of a sealed part from an earlier snapshot if it is intact. Otherwise writes a
    /// new one in its place, which also repairs the earlier snapshots. Returns the last section of
    /// the file.
    fn reuse_or_write_part(
        &mut self,
        name: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<EndSection, SnapshotError> {
        let (file, id) = (sealed_name(name), self.store.sealed_id(name));
        self.hold.add(file.clone());
        if let Ok(there) = self.store.read_sealed_part_end(name) {
            return Ok(there);
        }
        let (temporary, mut new) = TemporaryFile::create(&self.store, file, id, &mut self.hold)?;
        let written = write_part(&mut new, 0, write).and_then(|part_bytes| {
            let parts = 1;
            new.finish(EndSection { parts, part_bytes, ..EndSection::default() })
        });
        let error = |source| self.store.error(&temporary.name, "write", source);
        let end = written.map_err(error)?;
        self.store.rename(&temporary.name, &sealed_name(name))?;
        self.store.lock_proven().insert(name);
        Ok(end)
    }
}

/// Copies a state file from another directory, or from a saved snapshot, and verifies it.
fn copy_into(
    store: &Arc<SnapshotDirectory>,
    file: &StateFile,
    hold: &mut FileRemovalGuard,
) -> Result<(), SnapshotError> {
    let temporary = TemporaryFile::named_after(store, &file.id.file_name(), hold)?;
    let failed = |source| store.error(&temporary.name, "write", source);
    let copy = store.disk.create(&temporary.name).map_err(failed)?;
    let mut copy = StreamedFile::new(copy, Writing::Cached);
    file.read_all(|bytes| copy.append(bytes).map_err(failed))?;
    copy.finish().map_err(failed)?;
    store.rename(&temporary.name, &file.id.file_name())
}

/// Writes the list of the state machine's parts and the last section of the snapshot file.
pub(super) fn write_part_list(
    mut file: SectionWriter,
    rows: &[PartRow],
    own_bytes: u64,
) -> io::Result<EndSection> {
    for row in rows {
        file.add(SectionKind::Table, 0, &row.encode())?;
    }
    file.flush(SectionKind::Table, 0)?;
    let part_bytes = rows.iter().map(|row| row.bytes).sum();
    file.finish(EndSection {
        own_bytes,
        parts: rows.len() as u64,
        part_bytes,
        ..EndSection::default()
    })
}

fn write_part(
    file: &mut SectionWriter,
    part: u32,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<u64> {
    let mut writer = PartWriter { file, part, bytes: 0 };
    write(&mut writer)?;
    let bytes = writer.bytes;
    file.flush(SectionKind::Part, part)?;
    Ok(bytes)
}

impl Write for PartWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.add(SectionKind::Part, self.part, bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl TemporaryFile {
    /// Returns the temporary name for a file, and removes what an earlier attempt has left under it.
    fn named_after(
        store: &Arc<SnapshotDirectory>,
        name: &str,
        hold: &mut FileRemovalGuard,
    ) -> Result<Self, SnapshotError> {
        let name = format!("{name}.tmp");
        hold.add(name.clone());
        let removed = remove_file_if_exists(&*store.disk, &name);
        removed.map_err(|source| store.error(&name, "make", source))?;
        Ok(Self { store: Arc::clone(store), name })
    }

    pub(super) fn create(
        store: &Arc<SnapshotDirectory>,
        name: String,
        id: FileId,
        hold: &mut FileRemovalGuard,
    ) -> Result<(Self, SectionWriter), SnapshotError> {
        let temporary = Self::named_after(store, &name, hold)?;
        let file = SectionWriter::create(&*store.disk, &temporary.name, id);
        let file = file.map_err(|source| store.error(&temporary.name, "make", source))?;
        Ok((temporary, file))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // Best effort: it is removed again before the next attempt.
        drop(remove_file_if_exists(&*self.store.disk, &self.name));
    }
}
