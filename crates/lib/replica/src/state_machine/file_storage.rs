//! Support for state machines that are larger than memory and keep their data in immutable files.

use std::fmt;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::report::files::FileStats;

use super::{NotAdmitted, Snapshot, StateMachine, StoredCheckpoint};

/// A state machine that keeps most of its state in immutable files, as an LSM tree does. Enable
/// this trait with [`Extensions::with_file_storage`](super::Extensions::with_file_storage).
///
/// This trait is not part of the API of `raftwright`, because only the built-in store uses it.
///
/// A snapshot of such a state machine is a *checkpoint*: it [lists](Snapshot::files) the files
/// instead of copying their data. The server manages the files:
///
/// - It deletes files that no checkpoint lists.
/// - It sends another member only the files that the member is missing.
/// - It scrubs the files, which means that it reads them in the background to detect corruption.
/// - If a file is [reported as corrupt](crate::StateFile::report_corruption), it
///   [repairs](Self::open_checkpoint) the newest checkpoint and rebuilds the state from it.
///
/// The files differ from member to member, so responses and the [state hash](Snapshot::hash) must
/// not depend on how the data is laid out in files.
pub trait FileStorage: StateMachine {
    /// Gives the state machine the directory in which to create its files. The server calls this on
    /// a new state machine before the first entry, after each restore, and whenever the directory
    /// changes.
    fn use_files(&mut self, files: StateFiles);

    /// Captures the current state for a snapshot file. Unlike the result of
    /// [`StateMachine::snapshot`], the checkpoint may list files.
    ///
    /// The server writes checkpoints in the order in which they were captured. It discards a
    /// checkpoint if there is not enough disk space to write it.
    ///
    /// Unlike the snapshot of a [`State`](super::State), a checkpoint is not decoded before it is stored.
    /// A restore of the built-in store loads all messages and the keys of all leases, which would double
    /// their memory. The simulator restores checkpoints at every restart instead.
    ///
    /// # Errors
    /// See [`StateMachine::snapshot`].
    fn checkpoint(&mut self) -> io::Result<Box<dyn Snapshot>>;

    /// Replaces the state with that of a snapshot. `files` contains the files that the snapshot
    /// lists. The server calls this method instead of [`StateMachine::restore`].
    ///
    /// # Errors
    /// See [`StateMachine::restore`].
    fn restore_checkpoint(&mut self, from: &mut dyn Read, files: Vec<ListedFile>)
    -> io::Result<()>;

    /// Opens a checkpoint without loading its state, to repair its files or to help another member
    /// repair its own. The arguments are as for [`Self::restore_checkpoint`], and any of the files
    /// may be corrupt or missing. The server calls this on an empty state machine.
    ///
    /// # Errors
    /// Fails if `from` cannot be read. The default always fails, so a member with a corrupt file
    /// needs a snapshot from a leader whose files are intact.
    fn open_checkpoint(
        &self,
        _from: &mut dyn Read,
        _files: Vec<ListedFile>,
    ) -> io::Result<Box<dyn StoredCheckpoint>> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "the state machine cannot repair its files"))
    }

    /// Reports what the state machine needs from the server: a checkpoint, disk space, or
    /// background work. Must be fast.
    ///
    /// The server calls this after each batch of commands, each checkpoint and each step of
    /// background work. In each case it calls [`Maintenance::reclaim`](super::Maintenance::reclaim)
    /// first.
    fn file_needs(&self) -> FileNeeds;

    /// Returns statistics for the member's status and metrics. Must be fast, because the server
    /// calls this as often as [`Self::file_needs`].
    fn file_stats(&self) -> FileStats {
        FileStats::default()
    }

    /// Starts the disk reads that applying the encoded command will need. The server calls this for
    /// all commands of a batch before it applies the first, so that their reads overlap.
    ///
    /// This is only a hint. The command may be invalid, and may never be applied.
    fn prefetch(&self, command: &Bytes) {
        let _ = command;
    }

    /// Returns `true` if the command may add data. Such a command must leave
    /// [`FileNeeds::reserved_bytes`] of disk space free.
    fn adds_data(command: &Self::Command) -> bool;

    /// Takes the place of [`Admission::admits`](super::Admission::admits), and also returns how many
    /// bytes of existing data the command may write again. The leader requires disk space for these
    /// *copied bytes*, in addition to the size of the command. Must be fast.
    ///
    /// # Errors
    /// Returns the reason for rejecting the command.
    fn admit(&self, command: &Self::Command, ahead: u64) -> Result<u64, NotAdmitted>;
}

/// What a [`FileStorage`] state machine currently needs from its server.
#[derive(Clone, Debug, Default)]
pub struct FileNeeds {
    /// `true` if a checkpoint would free memory or disk space.
    ///
    /// So that the members do not all take theirs at the same moment, the server delays the
    /// checkpoint by a random amount: up to half as many entries as were applied since the last
    /// checkpoint, and at most two seconds.
    pub wants_checkpoint: bool,
    /// Disk space to keep free, in bytes. Checkpoints and background work need this space to write
    /// new files before old files can be deleted.
    pub reserved_bytes: u64,
    /// Disk space that this member is about to free without any further command, in bytes. A
    /// command that lacks only this space waits for it.
    pub reclaimable_bytes: u64,
    /// Disk space that the [leader's own commands](super::Maintenance::leader_proposal) can free
    /// in addition, in bytes. They must do so only if the [space is wanted](StateFiles::is_space_wanted).
    pub expendable_bytes: u64,
    /// Background work that is ready to run, if any.
    pub work: Option<Arc<dyn FileWork>>,
}

/// Background work on a state machine's files, such as LSM compaction. It runs on a separate
/// thread, concurrently with [`StateMachine::apply`].
pub trait FileWork: fmt::Debug + Send + Sync {
    /// Runs one step of the work. A step should take a fraction of a second.
    ///
    /// # Errors
    /// If the disk is full, a file is corrupt or the process is out of file descriptors, the server
    /// retries later. Any other error stops the server.
    fn step(&self) -> io::Result<()>;
}
