//! Inspection of snapshots.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raftwright_core::{Index, LogId};

use super::{InspectError, Inspection, ReadProgress, read_identity};
use crate::dir::node_file::MemberIdentity;
use crate::disk::Disk;
use crate::error::{OpenError, SnapshotError};
use crate::snapshot::{InspectedSnapshot, SNAPSHOT_DIR, SnapshotReader, Snapshots};

/// Returns the identity of a member and the snapshots in its data directory, without reading the
/// log.
pub fn snapshots_of(disk: &Arc<dyn Disk>) -> Result<(MemberIdentity, Snapshots), InspectError> {
    let (identity, ..) = read_identity(&**disk)?;
    let snapshots = Snapshots::new(Arc::clone(disk), identity.cluster);
    Ok((identity, snapshots))
}

/// Converts an error of listing the snapshots in a data directory. Damage of a single snapshot is
/// reported with that snapshot instead.
pub(super) fn snapshot_list_error(error: SnapshotError) -> OpenError {
    match error {
        SnapshotError::Io { doing, path, source } => OpenError::Io { doing, path, source },
        other => {
            let path = PathBuf::from(SNAPSHOT_DIR);
            OpenError::Io { doing: "list", path, source: io::Error::other(other) }
        }
    }
}

impl Inspection {
    /// Opens a snapshot of the inspected data directory for reading.
    pub fn open_snapshot(&self, id: LogId) -> Result<SnapshotReader, SnapshotError> {
        Snapshots::new(Arc::clone(&self.disk), self.identity.cluster).open(id)
    }

    /// Reads all snapshots of the inspected data directory and records their damage. If the log
    /// needs a snapshot and no usable one is left, the damage is also added to `damages`.
    pub fn read_snapshots(
        &mut self,
        progress: &mut dyn FnMut(ReadProgress),
    ) -> Result<(), InspectError> {
        let snapshots = Snapshots::new(Arc::clone(&self.disk), self.identity.cluster);
        snapshots.verify(&mut self.snapshots, progress).map_err(snapshot_list_error)?;
        let start = self.log.start.index;
        let needed = start > Index(0) && !self.snapshots.iter().any(InspectedSnapshot::is_usable);
        let lost = self.snapshots.iter().find(|row| row.held && row.fault.is_some());
        if let Some(InspectedSnapshot { file, fault: Some(fault), .. }) = lost.filter(|_| needed)
            && self.log.snapshot.is_some()
        {
            let what = format!("no snapshot can be used where the log begins: {fault}");
            let (file, first, last) = (file.clone(), Some(Index(1)), Some(start));
            self.damages.push(OpenError::Damaged { file, offset: 0, what, first, last });
        }
        Ok(())
    }
}
