//! Writes a new snapshot of the local state. The functions block on disk I/O, and may be called
//! from any thread.

use std::io::{self, Write};
use std::sync::Arc;

use raftwright_core::{Index, LogId};

use super::file_list::{FileRow, ListedFile};
use super::reader::SnapshotReader;
use super::section::{FileId, SectionKind, SectionWriter};
use super::state_file::{StateFile, Writing};
use super::streamed::StreamedFile;
use super::{FileRemovalGuard, SnapshotDirectory, SnapshotInfo, file_name};
use crate::disk::remove_file_if_exists;
use crate::error::SnapshotError;

/// A temporary snapshot file. It is removed on drop, unless it was renamed.
#[derive(Debug)]
pub(super) struct TemporaryFile {
    store: Arc<SnapshotDirectory>,
    pub(super) name: String,
}

/// The [`Write`] target for the state machine's data. It writes STATE sections and counts the
/// bytes.
struct StateWriter<'a> {
    file: &'a mut SectionWriter,
    bytes: u64,
}

/// Checks the state machine's data in a snapshot, which has this many bytes.
pub(super) type StateCheck<'a> = &'a dyn Fn(&mut dyn io::Read, u64) -> io::Result<()>;

/// See [`Snapshots::write`](super::Snapshots::write).
pub(super) fn write_snapshot(
    store: &Arc<SnapshotDirectory>,
    id: LogId,
    own: &[u8],
    state_files: &[ListedFile],
    state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    check: Option<StateCheck<'_>>,
) -> Result<SnapshotInfo, SnapshotError> {
    assert!(id.index > Index(0), "a snapshot must cover at least one entry");
    store.make_dir()?;
    let mut hold = FileRemovalGuard::new(store);
    // Protect the state files from now on, even if the snapshots that listed them so far are
    // pruned.
    for listed in state_files {
        hold.add(listed.file.id.file_name());
    }
    let mut present = store.full_names()?;
    for ListedFile { file, .. } in state_files {
        if present.insert(file.id.file_name()) {
            match copy_into(store, file, &mut hold) {
                // A file of this directory is missing, and stays listed until it is repaired.
                // Failing instead would keep the log from ever being compacted.
                Err(SnapshotError::Corrupt { .. }) if file.belongs_to(store) => {}
                copied => copied?,
            }
            file.discard_if_scratch();
        }
    }

    let file_rows: Vec<FileRow> = state_files.iter().map(FileRow::of).collect();
    let header = store.listing_id(id, &file_rows);
    let (temporary, file) = TemporaryFile::create(store, file_name(id), header, &mut hold)?;
    write_sections(file, &file_rows, own, state)
        .map_err(|source| store.error(&temporary.name, "write", source))?;
    if let Some(check) = check {
        let written = SnapshotReader::open(store, id, temporary.name.clone())?;
        check(&mut written.contents()?, written.info().bytes)
            .map_err(|source| store.error(&temporary.name, "check", source))?;
    }

    // The directory entries of new state files must be durable before the snapshot that lists them.
    store.sync_names()?;
    state_files.iter().for_each(|listed| listed.file.keep());
    store.rename(&temporary.name, &file_name(id))?;
    store.sync_names()?;
    state_files.iter().for_each(|listed| listed.file.release());
    Ok(SnapshotReader::open(store, id, file_name(id))?.info())
}

/// See [`Snapshots::set_aside`](super::Snapshots::set_aside).
pub(super) fn write_aside(
    store: &Arc<SnapshotDirectory>,
    id: LogId,
    name: &str,
    own: &[u8],
    state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<(), SnapshotError> {
    let names = store.disk.list(".").map_err(|source| store.error(".", "list", source))?;
    if !names.iter().any(|found| found == name) {
        let mut hold = FileRemovalGuard::new(store);
        let (temporary, file) =
            TemporaryFile::create(store, "differing".into(), store.snapshot_id(id), &mut hold)?;
        write_sections(file, &[], own, state)
            .map_err(|source| store.error(&temporary.name, "write", source))?;
        store.rename(&temporary.name, name)?;
    }
    store.disk.sync_dir(".").map_err(|source| store.error(".", "sync", source))
}

/// Writes all sections of a snapshot file, and syncs it.
pub(super) fn write_sections(
    mut file: SectionWriter,
    file_rows: &[FileRow],
    own: &[u8],
    state: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    file.add_file_list(file_rows)?;
    file.add(SectionKind::Own, own)?;
    file.flush(SectionKind::Own)?;
    let mut writer = StateWriter { file: &mut file, bytes: 0 };
    state(&mut writer)?;
    let state_bytes = writer.bytes;
    file.flush(SectionKind::State)?;
    file.finish(own.len() as u64, state_bytes)
}

/// Links or copies a state file from another directory, or from a saved snapshot, and verifies it.
fn copy_into(
    store: &Arc<SnapshotDirectory>,
    file: &StateFile,
    hold: &mut FileRemovalGuard,
) -> Result<(), SnapshotError> {
    let temporary = TemporaryFile::named_after(store, &file.id.file_name(), hold)?;
    if file.link_into(store, &temporary.name) {
        file.read_all(|_| Ok(()))?;
        return store.rename(&temporary.name, &file.id.file_name());
    }
    let failed = |source| store.error(&temporary.name, "write", source);
    let copy = store.disk.create(&temporary.name).map_err(failed)?;
    let mut copy = StreamedFile::new(copy, Writing::Cached);
    let mut offset = 0;
    let read = file.read_all(|bytes| {
        offset += bytes.len() as u64;
        copy.append(bytes).map_err(failed)
    });
    match read {
        // A corrupt file of this directory was deleted while it was in use. A repair opens files by
        // name, and needs the intact parts.
        Err(SnapshotError::Corrupt { .. }) if file.belongs_to(store) => {
            copy.append(&file.read_unverified_chunk(offset)?).map_err(failed)?;
        }
        read => read?,
    }
    copy.finish().map_err(failed)?;
    store.rename(&temporary.name, &file.id.file_name())
}

impl Write for StateWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.add(SectionKind::State, bytes)?;
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl TemporaryFile {
    /// Reserves the temporary name for the file `name`, and removes any leftover of an earlier
    /// attempt.
    fn named_after(
        store: &Arc<SnapshotDirectory>,
        name: &str,
        hold: &mut FileRemovalGuard,
    ) -> Result<Self, SnapshotError> {
        let name = format!("{name}.tmp");
        hold.add(name.clone());
        let removed = remove_file_if_exists(&*store.disk, &name);
        removed.map_err(|source| store.error(&name, "create", source))?;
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
        let file = file.map_err(|source| store.error(&temporary.name, "create", source))?;
        Ok((temporary, file))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // Best effort: the next attempt also removes the file.
        let _removed = remove_file_if_exists(&*self.store.disk, &self.name);
    }
}
