//! Scrubs the state files of the newest snapshot: reads them in small steps and verifies their
//! checksums, to find corruption before the data is needed.

use super::section::SECTION_BYTES_MAX;
use super::state_file::{RunningChecksum, StateFile};
use super::{SnapshotError, SnapshotReader, Snapshots};

/// The progress of a scrub, which reads and verifies the state files of the newest snapshot in the
/// order of their names.
#[derive(Debug, Default)]
pub struct Scrub {
    /// Name of the current file. All files with lower names are done.
    name: u64,
    checksum: RunningChecksum,
    /// The last error that kept the scrub from reading a file.
    error: Option<SnapshotError>,
}

impl Scrub {
    /// Verifies up to `bytes` more bytes. Returns `false` when all files are done, and the next
    /// call then starts over. Corruption is reported through
    /// [`StateFiles::damage`](super::StateFiles::damage), and other errors through
    /// [`Self::take_error`].
    pub fn step(&mut self, snapshots: &Snapshots, bytes: u64) -> bool {
        let reader = open_newest(snapshots).unwrap_or_else(|error| {
            self.error = Some(error);
            None
        });
        let mut ids: Vec<_> = match &reader {
            Some(reader) => reader.file_rows.iter().map(|row| row.id).collect(),
            None => Vec::new(),
        };
        ids.sort_by_key(|id| id.name);

        let mut left = bytes;
        for id in ids {
            if id.name < self.name {
                continue;
            }
            if id.name > self.name {
                (self.name, self.checksum) = (id.name, RunningChecksum::default());
            }
            let file = match StateFile::open(&snapshots.store, id) {
                Ok(file) => file,
                // The file is missing, which has been recorded as corruption.
                Err(SnapshotError::Damaged { .. }) => continue,
                Err(error) => {
                    self.error = Some(error);
                    continue;
                }
            };
            while self.checksum.offset < id.bytes {
                if left == 0 {
                    return true;
                }
                let length = left.min(SECTION_BYTES_MAX as u64) as usize;
                // A failed read is recorded as corruption.
                let Ok(read) = file.read_next(&mut self.checksum, length) else { break };
                left -= read.len() as u64;
            }
        }
        (self.name, self.checksum) = (0, RunningChecksum::default());
        false
    }

    /// Returns the last error that made the scrub skip files, unless it has been taken already.
    pub const fn take_error(&mut self) -> Option<SnapshotError> {
        self.error.take()
    }
}

fn open_newest(snapshots: &Snapshots) -> Result<Option<SnapshotReader>, SnapshotError> {
    let Some(&id) = snapshots.list()?.first() else { return Ok(None) };
    match snapshots.open(id) {
        // A newer snapshot has just replaced this one.
        Err(_) if !snapshots.list()?.contains(&id) => Ok(None),
        opened => opened.map(Some),
    }
}
