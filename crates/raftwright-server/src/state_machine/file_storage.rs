//! A state that is larger than memory, in files that never change.

use std::fmt;
use std::io::{self, Read};
use std::sync::Arc;

use raftwright_log::{ListedFile, StateFiles};

use super::{Snapshot, StateMachine};

/// Keeps most of the state in files that never change, as an LSM tree does. A snapshot is then a checkpoint that only
/// [lists](Snapshot::files) them. The server removes the files that no checkpoint lists, sends a member those that it
/// lacks, scrubs them, and replaces the state if one is [damaged](crate::StateFile::report_damage).
///
/// Each member has files of its own, so no response and no [hash](Snapshot::hash) may depend on them.
pub trait FileStorage: StateMachine {
    /// Lets the state machine create files in this place. The server calls it on a new state before the first entry, and
    /// again after each restore and whenever the place changes.
    fn use_files(&mut self, files: StateFiles);

    /// Captures the state for a snapshot file. Unlike [`StateMachine::snapshot`], the result may list files. The server
    /// writes such snapshots in the order of these calls, and drops one for which the disk has no room.
    ///
    /// # Errors
    /// The same as for [`StateMachine::snapshot`].
    fn checkpoint(&mut self) -> io::Result<Box<dyn Snapshot>>;

    /// Takes the place of [`StateMachine::restore`], with the files that the snapshot lists.
    ///
    /// # Errors
    /// The same as for [`StateMachine::restore`].
    fn restore_checkpoint(&mut self, from: &mut dyn Read, files: Vec<ListedFile>)
    -> io::Result<()>;

    /// Returns what the files need from the server. It is called after each batch of commands, and after each
    /// checkpoint and step of work, each time after [`Maintenance::reclaim`](super::Maintenance::reclaim). Must be fast.
    fn file_needs(&self) -> FileNeeds;

    /// Returns `true` if a command may add data, and so must leave [`FileNeeds::reserved_bytes`] free.
    fn adds_data(command: &Self::Command) -> bool;
}

/// What the files of a state machine need from its server.
#[derive(Clone, Debug, Default)]
pub struct FileNeeds {
    /// A checkpoint would free memory or disk space.
    pub wants_checkpoint: bool,
    /// Disk space that checkpoints and background work need to free space, in bytes.
    pub reserved_bytes: u64,
    /// Background work that is due.
    pub work: Option<Arc<dyn FileWork>>,
}

/// Background work on the files of a state machine, such as a merge. It runs on a thread of its own, beside `apply`.
pub trait FileWork: fmt::Debug + Send + Sync {
    /// Does a step that takes a fraction of a second.
    ///
    /// # Errors
    /// After a full disk or a damaged file, the server tries again later. Any other error ends it.
    fn step(&self) -> io::Result<()>;
}
