//! Inspects the snapshots of a data directory without changing them, even while a server is using
//! it. A snapshot that the server removes during the inspection is skipped rather than reported as
//! corrupt.

use std::path::PathBuf;

use raftwright_core::LogId;

use super::{Snapshots, file_name};
use crate::error::SnapshotError;
use crate::snapshot::ReadProgress;

/// Describes a snapshot in a data directory, and any corruption found in it.
#[derive(Debug)]
pub struct InspectedSnapshot {
    /// Last log entry that the snapshot covers.
    pub id: LogId,
    /// Path of the snapshot's main file.
    pub file: PathBuf,
    /// Size of all its files in bytes, including those shared with other snapshots.
    pub bytes: u64,
    /// `true` if the snapshot lists state files. A server does not read those completely at
    /// startup, so it may not notice that they are corrupt.
    pub lists_files: bool,
    /// `true` if the snapshot fits the log: the log contains the snapshot's last entry, starts right
    /// after that entry, or is behind the snapshot.
    pub held: bool,
    /// The corruption or I/O error found so far, if any.
    pub fault: Option<SnapshotError>,
}

impl InspectedSnapshot {
    /// Returns `true` if a server can start from this snapshot, judging by the parts that were read
    /// so far.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        self.held && self.fault.is_none()
    }
}

impl Snapshots {
    /// Lists the snapshots, newest first, and checks the header and the end section of each. `held`
    /// must return `true` for the snapshots that fit the log.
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
                // A running server has just pruned this snapshot.
                Err(_) if !self.snapshot_exists(id)? => continue,
                Err(fault) => row.fault = Some(fault),
            }
            found.push(row);
        }
        Ok(found)
    }

    /// Completely reads each snapshot in `found` that has no fault yet, and records any fault.
    /// Snapshots that no longer exist are removed from `found`.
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
            let mut opened = None;
            let read = self.open(row.id).and_then(|reader| {
                opened = Some(reader.info());
                reader.verify_with_progress(&mut show)
            });
            // A running server may replace a snapshot by one of the same entry with other files.
            let is_replaced = |info| matches!(self.open(row.id), Ok(now) if now.info() != info);
            match read {
                Ok(()) => {}
                Err(_) if !self.snapshot_exists(row.id)? => gone.push(row.id),
                Err(_) if opened.is_some_and(is_replaced) => gone.push(row.id),
                Err(fault) => row.fault = Some(fault),
            }
            done += row.bytes;
        }
        found.retain(|row| !gone.contains(&row.id));
        Ok(())
    }

    /// Returns `true` if the snapshot still exists. A running server may have removed it.
    fn snapshot_exists(&self, id: LogId) -> Result<bool, SnapshotError> {
        Ok(self.list()?.contains(&id))
    }
}
