//! Exports a snapshot as a single, self-contained file, for example as a backup. Such a *saved*
//! snapshot has the same format as a snapshot in a data directory, but embeds its state files.

use std::io::{self, Read};
use std::sync::Arc;

use raftwright_core::LogId;

use super::section::{FileId, SECTION_BYTES_MAX, SectionReader, SectionWriter};
use super::writer::write_sections;
use super::{SnapshotReader, Snapshots};
use crate::disk::{Disk, remove_file_if_exists};
use crate::error::SnapshotError;
use crate::snapshot::ReadProgress;

/// Maximum number of attempts. A failed attempt is repeated if a running server changed the
/// snapshots in the meantime.
const PASSES_MAX: usize = 8;

impl Snapshots {
    /// Saves the newest intact snapshot as the file `name` on the disk `to`, replacing any existing
    /// file. The whole snapshot is verified while it is copied.
    ///
    /// Returns the ID of the saved snapshot and the errors of any newer snapshots that had to be
    /// skipped, or `None` if there is no snapshot.
    pub fn save(
        &self,
        to: &dyn Disk,
        name: &str,
        progress: &mut dyn FnMut(ReadProgress),
    ) -> Result<Option<(LogId, Vec<SnapshotError>)>, SnapshotError> {
        for pass in 1.. {
            let (ids, mut faults) = (self.list()?, Vec::new());
            // Comparing IDs is not enough to detect a change, because the newest snapshot may be
            // replaced by another snapshot of the same entry with different state files.
            let newest = || {
                // An error here also makes the attempt below fail, which reports it.
                let id = *self.list().ok()?.first()?;
                Some(self.open(id).ok()?.info())
            };
            let before = newest();
            for id in &ids {
                let saved = self.open(*id).and_then(|reader| reader.save(to, name, progress));
                match saved {
                    Ok(()) => return Ok(Some((*id, faults))),
                    Err(error @ SnapshotError::NoSpace { .. }) => return Err(error),
                    Err(SnapshotError::Io { doing, path, source })
                        if source.kind() != io::ErrorKind::NotFound =>
                    {
                        return Err(SnapshotError::Io { doing, path, source });
                    }
                    Err(fault) => faults.push(fault),
                }
            }
            if pass == PASSES_MAX || (self.list()? == ids && newest() == before) {
                return match faults.into_iter().next() {
                    Some(fault) => Err(fault),
                    None => Ok(None),
                };
            }
        }
        Ok(None)
    }

    /// Opens a snapshot that was exported as the single file `name`.
    pub fn open_saved(disk: Arc<dyn Disk>, name: &str) -> Result<SnapshotReader, SnapshotError> {
        let (main, FileId { cluster, at, .. }) = SectionReader::open_unidentified(&*disk, name)?;
        if main.embedded_bytes == Some(0) {
            let what = "it lists files that it does not contain; it is a snapshot from a data \
                        directory, not a saved snapshot";
            return Err(main.corrupt(0, what));
        }
        let snapshots = Self::new(disk, cluster);
        SnapshotReader::open(&snapshots.store, at, name.to_owned())
    }
}

impl SnapshotReader {
    /// Writes the whole snapshot into one file, and verifies it while copying. The file is renamed
    /// to `name` only after it is durable.
    fn save(
        &self,
        to: &dyn Disk,
        name: &str,
        progress: &mut dyn FnMut(ReadProgress),
    ) -> Result<(), SnapshotError> {
        let temporary = format!("{name}.tmp");
        let failed = |source: io::Error| SnapshotError::from_io(to.path(name), "write", source);
        let saved = self.copy_sections(to, &temporary, progress, failed).and_then(|()| {
            to.rename(&temporary, name).and_then(|()| to.sync_dir(".")).map_err(failed)
        });
        if saved.is_err() {
            // Best effort: the next attempt also removes the file.
            let _removed = remove_file_if_exists(to, &temporary);
        }
        saved
    }

    fn copy_sections(
        &self,
        to: &dyn Disk,
        temporary: &str,
        progress: &mut dyn FnMut(ReadProgress),
        failed: impl Fn(io::Error) -> SnapshotError,
    ) -> Result<(), SnapshotError> {
        // Open the state files first, because a running server removes them once it has a newer
        // snapshot.
        let state_files = self.state_files()?;
        let embedded: u64 = state_files.iter().map(|listed| listed.file.bytes()).sum();
        let embedded_bytes = (embedded > 0).then_some(embedded);
        let id = FileId { cluster: self.cluster(), at: self.info().id, embedded_bytes };
        let mut contents = self.contents()?;

        remove_file_if_exists(to, temporary).map_err(&failed)?;
        let mut file = SectionWriter::create(to, temporary, id).map_err(&failed)?;
        let total = embedded + self.state_bytes();
        let mut done = 0;
        for listed in &state_files {
            listed.file.read_all(|bytes| {
                done += bytes.len() as u64;
                progress(ReadProgress { done, total });
                file.embed(bytes).map_err(&failed)
            })?;
        }

        let own = contents.take_server_bytes();
        let mut piece = vec![0; SECTION_BYTES_MAX];
        // Distinguish read errors from write errors, so that the error names the right file.
        let mut is_unreadable = false;
        let written = write_sections(file, &self.file_rows, &own, |to| {
            loop {
                let read = contents.read(&mut piece).inspect_err(|_| is_unreadable = true)?;
                if read == 0 {
                    return Ok(());
                }
                to.write_all(&piece[..read])?;
                done += read as u64;
                progress(ReadProgress { done, total });
            }
        });
        written.map_err(|error| if is_unreadable { self.unusable(error) } else { failed(error) })
    }
}
