//! Moves corrupt files aside when a member is repaired.
//!
//! A member with a corrupt log is repaired by rejoining the cluster under a new ID, with an empty
//! log. Its old log and snapshots are moved to `damaged-<old ID>/`, together with a copy of `NODE`.
//! The read-only tools can open that directory like any other data directory.

use std::io;

use raftwright_core::NodeId;

use super::end::END_NAME;
use super::layout::GUARD_NAME;
use super::node_file::{MemberIdentity, NodeFile, NodeState};
use super::{DataDir, NODE_NAME, write_node};
use crate::dir::layout::CORRUPT_PREFIX;
use crate::disk::{Disk, write_file};
use crate::error::{OpenError, corruption_error, io_error};
use crate::format::segment::WAL_DIR;
use crate::snapshot::SNAPSHOT_DIR;

impl DataDir {
    /// Moves the log and the snapshots aside, and assigns the directory to the member `new`. If a
    /// crash interrupts the move, the directory still has the old member's identity, and its log is
    /// treated as corrupt.
    ///
    /// # Panics
    /// If the directory is not in the member state, or if `new` does not have the same incarnation
    /// and a higher ID.
    pub fn begin_again_as(&mut self, new: MemberIdentity) -> io::Result<()> {
        let NodeState::Member(old) = &self.node.state else { panic!("only a member has a log") };
        assert!(new.id > old.id, "an empty log needs a new ID, or the member could vote twice");
        assert_eq!(new.incarnation, old.incarnation, "a directory's incarnation must not change");
        let disk = &*self.disk;
        let copy = copy_name(old.id);
        disk.create_dir(&copy)?;
        disk.sync_dir(".")?;
        write_file(disk, &format!("{copy}/{NODE_NAME}"), self.node.encode()?.as_bytes())?;
        match disk.rename(END_NAME, &format!("{copy}/{END_NAME}")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => moved?,
        }
        for dir in [WAL_DIR, SNAPSHOT_DIR] {
            let aside = format!("{copy}/{dir}");
            disk.create_dir(dir)?;
            disk.create_dir(&aside)?;
            disk.sync_dir(&copy)?;
            // The previous process may have left directory entries that are not durable yet.
            disk.sync_dir(dir)?;
            for name in disk.list(dir)?.iter().filter(|name| *name != GUARD_NAME) {
                disk.rename(&format!("{dir}/{name}"), &format!("{aside}/{name}"))?;
            }
            disk.sync_dir(&aside)?;
            disk.sync_dir(dir)?;
        }
        let node = NodeFile { state: NodeState::Member(new), epoch: 0, ..self.node.clone() };
        write_node(disk, &node)?;
        self.node = node;
        // Drop the cached `Snapshots`, because it holds state about the files that were just moved.
        if let Some(moved) = self.snapshots.take() {
            moved.note_move(&copy);
        }
        Ok(())
    }

    /// Returns the number of completed repairs whose corrupt files are still kept in the directory.
    pub fn repairs(&self) -> io::Result<usize> {
        let mut copies = corrupt_copies(&*self.disk)?;
        if let NodeState::Member(me) = &self.node.state {
            copies.retain(|copy| *copy != copy_name(me.id));
        }
        Ok(copies.len())
    }
}

/// Returns an error if a repair of member `id` was interrupted while it moved files aside. The
/// remaining files could otherwise be mistaken for a complete but shorter log.
pub(crate) fn reject_interrupted_repair(disk: &dyn Disk, id: NodeId) -> Result<(), OpenError> {
    let copies = corrupt_copies(disk).map_err(io_error(disk, ".", "list"))?;
    let copy = copy_name(id);
    if copies.contains(&copy) {
        let what = format!("a repair started moving the log to {copy} and has not finished");
        return Err(corruption_error(disk, WAL_DIR, what));
    }
    Ok(())
}

/// Returns the names of the directories to which repairs have moved corrupt files.
pub(super) fn corrupt_copies(disk: &dyn Disk) -> io::Result<Vec<String>> {
    let mut names = disk.list(".")?;
    names.retain(|name| name.starts_with(CORRUPT_PREFIX));
    Ok(names)
}

fn copy_name(id: NodeId) -> String {
    format!("{CORRUPT_PREFIX}{id}")
}
