//! Saves a snapshot as a single file, to be kept elsewhere. The format is the same, with all state
//! files inside.

use std::io::{self, Read};
use std::sync::Arc;

use raftwright_core::LogId;

use super::section::{FileId, SECTION_BYTES_MAX, SectionReader, SectionWriter};
use super::writer::write_sections;
use super::{SnapshotReader, Snapshots};
use crate::disk::{Disk, remove_file_if_exists};
use crate::error::{SnapshotError, is_full};
use crate::snapshot::ReadProgress;

/// Highest number of attempts. The list of snapshots is read again if it changed during one.
const PASSES_MAX: usize = 8;

impl Snapshots {
    /// Saves the newest sound snapshot as the file `name` on the disk `to`, replacing an existing
    /// file. All of it is read and verified. Returns its id and the errors of newer snapshots;
    /// `None` if there is no snapshot.
    pub fn save(
        &self,
        to: &dyn Disk,
        name: &str,
        progress: &mut dyn FnMut(ReadProgress),
    ) -> Result<Option<(LogId, Vec<SnapshotError>)>, SnapshotError> {
        for look in 1.. {
            let (ids, mut faults) = (self.list()?, Vec::new());
            // Another snapshot of the same entry may replace the newest one, with other state files.
            let newest =
                || self.list().ok()?.first().and_then(|id| self.open(*id).ok()).map(|it| it.info());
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
            if look == PASSES_MAX || self.list()? == ids && newest() == before {
                return faults.into_iter().next().map_or(Ok(None), Err);
            }
        }
        Ok(None)
    }

    /// Opens a snapshot that was exported as the single file `name`.
    pub fn open_saved(disk: Arc<dyn Disk>, name: &str) -> Result<SnapshotReader, SnapshotError> {
        let (main, FileId { cluster, at, .. }) = SectionReader::open_unidentified(&*disk, name)?;
        if main.embedded_bytes == Some(0) {
            let what = "it lists files that it does not contain, so it is not a saved snapshot, but one of a \
                        data directory";
            return Err(main.damaged(0, what));
        }
        let snapshots = Self::new(disk, cluster);
        SnapshotReader::open(&snapshots.store, at, name.to_owned())
    }
}

impl SnapshotReader {
    /// Writes the whole snapshot into one file and verifies it on the way. The file gets its name
    /// once it is durable.
    fn save(
        &self,
        to: &dyn Disk,
        name: &str,
        progress: &mut dyn FnMut(ReadProgress),
    ) -> Result<(), SnapshotError> {
        let temporary = format!("{name}.tmp");
        let failed = |source: io::Error| {
            let path = to.path(name);
            match is_full(&source) {
                true => SnapshotError::NoSpace { path },
                false => SnapshotError::Io { doing: "write", path, source },
            }
        };
        let saved = self.copy_sections(to, &temporary, progress, failed).and_then(|()| {
            to.rename(&temporary, name).and_then(|()| to.sync_dir(".")).map_err(failed)
        });
        if saved.is_err() {
            // Best effort: it is removed again before the next attempt.
            drop(remove_file_if_exists(to, &temporary));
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
        // They are opened first, because the server removes them when it has a newer snapshot.
        let state_files = self.state_files()?;
        let embedded: u64 = state_files.iter().map(|listed| listed.file.bytes()).sum();
        let embedded_bytes = (embedded > 0).then_some(embedded);
        let id = FileId { cluster: self.cluster(), at: self.info().id, embedded_bytes };
        let mut contents = self.contents()?;
        let made = remove_file_if_exists(to, temporary);
        let made = made.and_then(|()| SectionWriter::create(to, temporary, id));
        let mut file = made.map_err(&failed)?;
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
        // A failed read is an error of this snapshot, not of the copy.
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
