//! Scrubs the state files of the newest snapshot: reads them in small steps and verifies their
//! checksums, to find corruption before the data is needed.

use super::section::SECTION_BYTES_MAX;
use super::state_file::{RunningChecksum, StateFile};
use super::{SnapshotError, SnapshotReader, Snapshots};

/// The progress of a scrub, which reads and verifies the state files of the newest snapshot in the
/// order of their names.
///
/// A pass begins at a random name and wraps around. A server that often restarts would otherwise
/// never reach the last files.
#[derive(Debug, Default)]
pub struct Scrub {
    /// The name at which each pass begins. It is chosen in the first step.
    start: Option<u64>,
    /// Distance from `start` to the name of the current file. All files before it are done.
    position: u64,
    checksum: RunningChecksum,
    /// Whether an error has made this pass skip files.
    has_skipped: bool,
    /// The last error that kept the scrub from reading a file.
    error: Option<SnapshotError>,
}

/// The result of [`Scrub::step`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStep {
    /// `false` if all files are done. The next step then starts over.
    pub has_more: bool,
    /// `true` if this step has finished a pass that skipped no file because of an error.
    pub is_full_pass: bool,
    /// Bytes that this step has verified.
    pub verified_bytes: u64,
    /// Size of all files in bytes.
    pub total_bytes: u64,
}

impl Scrub {
    /// Verifies up to `bytes` more bytes. Corruption is reported through
    /// [`StateFiles::corruption`](super::StateFiles::corruption), and other errors through
    /// [`Self::take_error`].
    pub fn step(&mut self, snapshots: &Snapshots, bytes: u64) -> ScrubStep {
        let reader = open_newest(snapshots).unwrap_or_else(|error| {
            self.skip(error);
            None
        });
        let mut ids: Vec<_> = match &reader {
            Some(reader) => reader.file_rows.iter().map(|row| row.id).collect(),
            None => Vec::new(),
        };
        let total_bytes = ids.iter().map(|id| id.bytes).fold(0, u64::saturating_add);
        let start = *self.start.get_or_insert_with(|| snapshots.store.new_name());
        ids.sort_by_key(|id| id.name.wrapping_sub(start));

        let mut left = bytes;
        for id in ids {
            let position = id.name.wrapping_sub(start);
            if position < self.position {
                continue;
            }
            if position > self.position {
                (self.position, self.checksum) = (position, RunningChecksum::default());
            }
            let file = match StateFile::open(&snapshots.store, id) {
                Ok(file) => file,
                // The file is missing, which has been recorded as corruption.
                Err(SnapshotError::Corrupt { .. }) => continue,
                Err(error) => {
                    self.skip(error);
                    continue;
                }
            };
            while self.checksum.offset < id.bytes {
                if left == 0 {
                    return ScrubStep {
                        has_more: true,
                        is_full_pass: false,
                        verified_bytes: bytes,
                        total_bytes,
                    };
                }
                let length = left.min(SECTION_BYTES_MAX as u64) as usize;
                // A failed read is recorded as corruption.
                let Ok(read) = file.read_next(&mut self.checksum, length) else { break };
                left -= read.len() as u64;
            }
        }
        (self.position, self.checksum) = (0, RunningChecksum::default());
        let is_full_pass = !std::mem::take(&mut self.has_skipped);
        ScrubStep { has_more: false, is_full_pass, verified_bytes: bytes - left, total_bytes }
    }

    fn skip(&mut self, error: SnapshotError) {
        (self.has_skipped, self.error) = (true, Some(error));
    }

    /// Returns the last error that made the scrub skip files, unless it has been taken already.
    pub const fn take_error(&mut self) -> Option<SnapshotError> {
        self.error.take()
    }
}

fn open_newest(snapshots: &Snapshots) -> Result<Option<SnapshotReader>, SnapshotError> {
    loop {
        let Some(&id) = snapshots.list()?.first() else { return Ok(None) };
        match snapshots.open(id) {
            // A newer snapshot has just replaced this one.
            Err(_) if !snapshots.list()?.contains(&id) => {}
            opened => return opened.map(Some),
        }
    }
}
