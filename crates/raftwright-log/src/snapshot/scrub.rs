//! Scrubs the state files of the newest snapshot: reads them in small steps and verifies their
//! checksums, to find corruption before the data is needed.

use super::Snapshots;
use super::section::SECTION_BYTES_MAX;
use super::state_file::{RunningChecksum, StateFile};

/// The progress of a scrub, which reads and verifies the state files of the newest snapshot in the
/// order of their names.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scrub {
    /// Name of the current file. All files with lower names are done.
    name: u64,
    checksum: RunningChecksum,
}

impl Scrub {
    /// Verifies up to `bytes` more bytes. Returns `false` when all files are done, and the next
    /// call then starts over. Corruption is reported through
    /// [`StateFiles::damage`](super::StateFiles::damage).
    pub fn step(&mut self, snapshots: &Snapshots, bytes: u64) -> bool {
        let newest = snapshots.list().unwrap_or_default().into_iter().next();
        let reader = newest.and_then(|id| snapshots.open(id).ok());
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
                *self = Self { name: id.name, checksum: RunningChecksum::default() };
            }
            let Ok(file) = StateFile::open(&snapshots.store, id) else { continue };
            while self.checksum.offset < id.bytes {
                if left == 0 {
                    return true;
                }
                let length = left.min(SECTION_BYTES_MAX as u64) as usize;
                let Ok(read) = file.read_next(&mut self.checksum, length) else { break };
                left -= read.len() as u64;
            }
        }
        *self = Self::default();
        false
    }
}
