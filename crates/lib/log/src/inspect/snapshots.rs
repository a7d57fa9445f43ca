//! The snapshot part of inspecting a data directory: opens and verifies snapshots without changing
//! them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raftwright_core::{Index, LogId};

use super::{InspectError, Inspection, ReadProgress, infer_identity, read_identity};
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

/// Like [`snapshots_of`], for a directory whose file `NODE` is corrupt or missing.
///
/// Only the cluster ID and the incarnation of the identity are real. The rest describes a cluster
/// with a single initial member.
pub fn snapshots_without_node(
    disk: &Arc<dyn Disk>,
) -> Result<(MemberIdentity, Snapshots), InspectError> {
    let (identity, ..) = infer_identity(&**disk)?;
    let snapshots = Snapshots::new(Arc::clone(disk), identity.cluster);
    Ok((identity, snapshots))
}

/// Converts an error from listing the snapshot directory. Corruption in a single snapshot is not
/// such an error: it is reported in that snapshot's [`InspectedSnapshot::fault`].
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

    /// Reads all snapshots completely, and records any corruption in their
    /// [`InspectedSnapshot::fault`]. If the log is compacted and this leaves no usable snapshot, an
    /// error is also added to [`Self::corruptions`].
    pub fn read_snapshots(
        &mut self,
        progress: &mut dyn FnMut(ReadProgress),
    ) -> Result<(), InspectError> {
        let snapshots = Snapshots::new(Arc::clone(&self.disk), self.identity.cluster);
        snapshots.verify(&mut self.snapshots, progress).map_err(snapshot_list_error)?;
        let start = self.log.start.index;
        let needed = start > Index(0) && !self.snapshots.iter().any(InspectedSnapshot::is_usable);
        let lost = self.snapshots.iter().find(|row| row.held && row.fault.is_some());
        if needed
            && let Some(InspectedSnapshot { file, fault: Some(fault), .. }) = lost
            && (self.log.snapshot.is_some() || !self.log.newer_snapshots.is_empty())
        {
            let what = format!("no usable snapshot covers the compacted entries: {fault}");
            let (file, first, last) = (file.clone(), Some(Index(1)), Some(start));
            self.corruptions.push(OpenError::Corrupt { file, offset: 0, what, first, last });
        }
        Ok(())
    }
}
