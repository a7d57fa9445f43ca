//! Removes snapshots and parts that are no longer needed.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftwright_core::LogId;

use super::reader::SnapshotReader;
use super::{
    SNAPSHOT_DIR, SnapshotDirectory, SnapshotPart, Snapshots, file_name, parse_id, sealed_name,
};
use crate::error::SnapshotError;

impl SnapshotDirectory {
    pub(super) fn prune(self: &Arc<Self>, newest: LogId) -> Result<(), SnapshotError> {
        let ids = Snapshots { store: Arc::clone(self) }.list()?;
        let (mut needed, mut unknown, mut older) = (BTreeSet::new(), false, 0);
        let mut removed = false;
        for id in ids {
            let name = file_name(id);
            if older > 0 && !self.lock_held().contains_key(&name) {
                self.remove(&name)?;
                removed = true;
                continue;
            }
            match SnapshotReader::open(self, id) {
                Ok(reader) => {
                    older += u32::from((id.index, id.term) < (newest.index, newest.term));
                    needed.extend(reader.parts().into_iter().filter_map(sealed_file));
                }
                // The snapshot may be readable again later, and its parts are unknown until then:
                // all parts are kept.
                Err(_) => unknown = true,
            }
        }
        if removed {
            // A part is removed only after the names of all snapshots that use it.
            self.sync_names()?;
        }
        for name in self.names()? {
            let full = format!("{SNAPSHOT_DIR}/{name}");
            let useless = if name.ends_with(".part") {
                !unknown && !needed.contains(&full)
            } else {
                parse_id(&name).is_none() && is_temporary(&name)
            };
            if useless && !self.lock_held().contains_key(&full) {
                self.remove(&full)?;
            }
        }
        Ok(())
    }
}

fn sealed_file(part: SnapshotPart) -> Option<String> {
    match part {
        SnapshotPart::Sealed(name) => Some(sealed_name(name)),
        SnapshotPart::Changing => None,
    }
}

/// Returns `true` for the names of temporary snapshot files that an interrupted process left.
/// Foreign files are left alone.
fn is_temporary(name: &str) -> bool {
    name.ends_with(".tmp") || name.ends_with(".recv")
}
