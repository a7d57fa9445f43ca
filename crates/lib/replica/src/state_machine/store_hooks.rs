//! What the built-in store needs beyond the public traits: users, work that the leader starts itself,
//! and a state in files that is larger than memory.

use std::fmt;
use std::io::{self, Read};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::Term;
use raftwright_log::{ListedFile, StateFiles};
use raftwright_protocol::MemberProblem;
use raftwright_protocol::report::files::FileStats;
use raftwright_protocol::users::Permissions;

use super::{
    Entry, Extensions, LeaseTable, NotAdmitted, Show, Snapshot, StateMachine, StoredCheckpoint,
};

/// The hooks that only the built-in store uses, which are not part of the API of `raftwright`. Enable
/// them with [`Extensions::with_store_hooks`]. Each default does what the server does without this trait.
///
/// # Files
///
/// A state machine with [`Self::HAS_FILES`] keeps most of its state in immutable files, as an LSM tree does.
/// Its snapshot is a *checkpoint*, which [lists](Snapshot::files) the files instead of copying their data.
/// The server manages the files:
///
/// - It deletes files that no checkpoint lists.
/// - It sends another member only the files that the member is missing.
/// - It scrubs the files, which means that it reads them in the background to detect corruption.
/// - If a file is [reported as corrupt](crate::StateFile::report_corruption), it
///   [repairs](Self::open_checkpoint) the newest checkpoint and rebuilds the state from it.
///
/// The files differ from member to member, so responses and the [state hash](Snapshot::hash) must
/// not depend on how the data is laid out in files.
pub trait StoreHooks: StateMachine {
    /// Whether the state is in files.
    const HAS_FILES: bool = false;

    // ---- commands and users ---------------------------------------------------------------------

    /// Describes an encoded command without using the state. `permissions` is `None` if the sender may
    /// do everything. By default, a command requires write permission for all keys. Must be fast.
    fn inspect(command: &Bytes, permissions: Option<&Permissions>) -> CommandFacts {
        (Extensions::<Self>::NONE.inspect)(command, permissions)
    }

    /// Takes the place of [`Admission::admits`](super::Admission::admits), and also returns how many
    /// bytes of existing data the command may write again. The leader requires disk space for these
    /// *copied bytes*, in addition to the size of the command. Must be fast.
    ///
    /// # Errors
    /// Returns the reason for rejecting the command.
    fn admit(&self, command: &Self::Command, ahead: u64) -> Result<u64, NotAdmitted> {
        (Extensions::NONE.admit)(self, command, ahead)
    }

    /// Returns `true` if a user with these permissions may run the command against the current state.
    /// For example, revoking a lease requires permission for the keys that are attached to the lease.
    ///
    /// Every member calls this method just before it applies the command, so it must be deterministic.
    fn permits(&self, permissions: &Permissions, command: &Self::Command) -> bool {
        (Extensions::NONE.permits)(self, permissions, command)
    }

    /// Returns `true` if a user with these permissions may run the encoded query. By default, a query
    /// requires read permission for all keys.
    fn permits_query(permissions: &Permissions, query: &[u8]) -> bool {
        (Extensions::<Self>::NONE.permits_query)(permissions, query)
    }

    /// Takes the place of [`StateMachine::apply`], and also receives the sender of the command.
    ///
    /// # Errors
    /// See [`StateMachine::apply`].
    fn apply_from(
        &mut self,
        entry: Entry<Self::Command>,
        _sender: Sender<'_>,
    ) -> io::Result<Self::Response> {
        self.apply(entry)
    }

    // ---- revisions, output and maintenance ------------------------------------------------------

    /// Returns the revision number by which clients identify the current state. A backup can be
    /// restored to a given revision. Must be fast. If a command lowers the revision, the cluster starts
    /// a new backup.
    fn revision(&self) -> u64 {
        0
    }

    /// Like [`StateMachine::bump_counters`], for a cluster that has given up entries but was not restored.
    fn skip_revisions(&mut self, amount: u64) {
        self.bump_counters(amount);
    }

    /// Returns the line to print for the encoded command that has just been applied, if any.
    fn output(&self, _command: &Bytes) -> Option<Show> {
        None
    }

    /// Returns a command that the leader should propose on its own initiative, such as a history
    /// compaction. `term` is the leader's term, and `time_ms` is the current
    /// [cluster time](Entry::time_ms). A command that needs more than the cluster's
    /// commands version is not proposed. Must be fast.
    ///
    /// Only the leader calls this method, so the decision may depend on the local settings of that
    /// member. If it returns a command, the next call happens after that command has been applied.
    /// Otherwise the leader calls it again in every step of its event loop.
    fn leader_proposal(&self, _term: Term, _time_ms: u64) -> Option<Self::Command> {
        None
    }

    /// Returns the warning to log for the [proposal](Self::leader_proposal) that was just made, if any.
    fn proposal_warning(&self, _command: &Self::Command) -> Option<String> {
        None
    }

    /// Returns the leases that the leader renews in memory, if there can be any.
    fn lease_table(&self) -> Option<Arc<dyn LeaseTable>> {
        None
    }

    /// Does a small amount of local cleanup, such as freeing memory, and returns `true` if more
    /// work remains. It must not change the replicated state.
    ///
    /// The server calls this method after other work on the state machine, and several times per
    /// second for as long as it returns `true`. A call is skipped if the application is reading the
    /// state at that moment.
    fn reclaim(&mut self) -> bool {
        false
    }

    /// Returns `true` for a lease renewal of version 0.5.0, which did not count as a change that the
    /// backup needs. Its logs replay to the recorded state hashes only with this exception.
    fn is_keep_alive(_command: &Bytes) -> bool {
        false
    }

    // ---- files ----------------------------------------------------------------------------------

    /// Gives the state machine the directory in which to create its files. The server calls this on
    /// a new state machine before the first entry, after each restore, and whenever the directory
    /// changes.
    fn use_files(&mut self, _files: StateFiles) {}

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
    fn checkpoint(&mut self) -> io::Result<Box<dyn Snapshot>> {
        self.snapshot()
    }

    /// Replaces the state with that of a snapshot. `files` contains the files that the snapshot
    /// lists. The server calls this method instead of [`StateMachine::restore`].
    ///
    /// # Errors
    /// See [`StateMachine::restore`].
    fn restore_checkpoint(
        &mut self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<()> {
        (Extensions::NONE.restore)(self, from, files)
    }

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
    /// background work. In each case it calls [`Self::reclaim`] first.
    fn file_needs(&self) -> FileNeeds {
        FileNeeds::default()
    }

    /// Returns statistics for the member's status and metrics. Must be fast, because the server
    /// calls this as often as [`Self::file_needs`].
    fn file_stats(&self) -> FileStats {
        FileStats::default()
    }

    /// Returns a problem of the state that an operator must know about. The server calls this after every
    /// batch of commands, so it must be fast.
    fn problem(&self) -> Option<MemberProblem> {
        None
    }

    /// Starts the disk reads that applying the encoded command will need. The server calls this for
    /// all commands of a batch before it applies the first, so that their reads overlap.
    ///
    /// This is only a hint. The command may be invalid, and may never be applied.
    fn prefetch(&self, _command: &Bytes) {}
}

/// The result of [`StoreHooks::inspect`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommandFacts {
    /// Whether the leader may append the user's command to the log. Unlike [`StoreHooks::permits`], this
    /// may become stricter in a new release, because it does not affect the commands in a log.
    pub is_permitted: bool,
    /// See [`Admission::may_be_costly`](super::Admission::may_be_costly).
    pub may_be_costly: bool,
    /// Whether the command may add data. It must then leave [`FileNeeds::reserved_bytes`] free.
    pub adds_data: bool,
}

/// Who has sent a command. It is the same on all members.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sender<'a> {
    /// The name of the user, or of the client's certificate.
    pub user: &'a str,
    /// The IP address of the client, if the entry has it.
    pub address: Option<IpAddr>,
}

/// What a state machine with files currently needs from its server.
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
    /// Disk space that the [leader's own commands](StoreHooks::leader_proposal) can free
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
