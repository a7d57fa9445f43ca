//! The scrub reads the state files of the newest snapshot in short steps, to find damage before it is needed.

use super::Snapshots;
use super::section::SECTION_BYTES_MAX;
use super::state_file::{RunningChecksum, StateFile};

/// The position of a scrub. It goes through the files in the order of their names.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scrub {
    /// Name of the file that is being read, or a number above those that are done.
    name: u64,
    checksum: RunningChecksum,
}

impl Scrub {
    /// Reads about this many bytes. Returns `false` if all files are done; the next call begins again. Damage is
    /// reported by [`StateFiles::damage`](super::StateFiles::damage).
    pub fn step(&mut self, snapshots: &Snapshots, bytes: u64) -> bool {
        let newest = snapshots.list().unwrap_or_default().into_iter().next();
        let reader = newest.and_then(|id| snapshots.open(id).ok());
        let mut ids: Vec<_> =
            reader.iter().flat_map(|it| &it.file_rows).map(|row| row.id).collect();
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
