//! Inspects the snapshots of a data directory without changing them, even while a server uses it.
//! Snapshots that the server removes meanwhile are not reported as damaged.

use std::path::PathBuf;

use raftwright_core::LogId;

use super::{Snapshots, file_name};
use crate::error::SnapshotError;
use crate::snapshot::ReadProgress;

/// Description of a snapshot in a data directory, with the damage found in it.
#[derive(Debug)]
pub struct InspectedSnapshot {
    /// Last log entry that the snapshot covers.
    pub id: LogId,
    /// The snapshot's own file.
    pub file: PathBuf,
    /// Size of all its files in bytes, including those shared with other snapshots.
    pub bytes: u64,
    /// `true` if the snapshot lists state files. A start does not read them whole, so it may not notice their damage.
    pub lists_files: bool,
    /// `true` if the log continues from the snapshot: it contains that entry, or begins after it.
    pub held: bool,
    /// Damage found so far.
    pub fault: Option<SnapshotError>,
}

impl InspectedSnapshot {
    /// Returns `true` if a server can start from this snapshot, as far as the snapshot was read.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.held && self.fault.is_none()
    }
}

impl Snapshots {
    /// Lists the snapshots of a data directory, newest first, after a check of their headers and
    /// ends. `held` returns `true` if the log continues from a snapshot.
    pub fn inspect_all(
        &self,
        held: impl Fn(LogId) -> bool,
    ) -> Result<Vec<InspectedSnapshot>, SnapshotError> {
        let mut found = Vec::new();
        for id in self.list()? {
            let file = self.store.disk.path(&file_name(id));
            let mut row = InspectedSnapshot {
                id,
                file,
                bytes: 0,
                lists_files: false,
                held: held(id),
                fault: None,
            };
            match self.open(id) {
                Ok(reader) => {
                    row.bytes = reader.info().bytes;
                    row.lists_files = reader.lists_files();
                }
                Err(_) if !self.snapshot_exists(id)? => continue,
                Err(fault) => row.fault = Some(fault),
            }
            found.push(row);
        }
        Ok(found)
    }

    /// Reads all listed snapshots that are not known to be damaged, and records the damage found.
    pub fn verify(
        &self,
        found: &mut Vec<InspectedSnapshot>,
        progress: &mut dyn FnMut(ReadProgress),
    ) -> Result<(), SnapshotError> {
        let total = found.iter().map(|row| row.bytes).sum();
        let (mut done, mut gone) = (0, Vec::new());
        for row in found.iter_mut().filter(|row| row.fault.is_none()) {
            let mut show =
                |read: u64| progress(ReadProgress { done: (done + read).min(total), total });
            let read = self.open(row.id).and_then(|reader| reader.verify_with_progress(&mut show));
            match read {
                Ok(()) => {}
                Err(_) if !self.snapshot_exists(row.id)? => gone.push(row.id),
                Err(fault) => row.fault = Some(fault),
            }
            done += row.bytes;
        }
        found.retain(|row| !gone.contains(&row.id));
        Ok(())
    }

    /// Returns `true` if the snapshot was not removed meanwhile by a running server.
    fn snapshot_exists(&self, id: LogId) -> Result<bool, SnapshotError> {
        Ok(self.list()?.contains(&id))
    }
}
