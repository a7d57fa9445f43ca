//! The interface between the server and the application's replicated state machine.
//!
//! An application implements [`State`], or [`StateMachine`] and [`DiskStateMachine`] for a state in a
//! database. A committed command gets from the replica to that implementation through three types:
//!
//! 1. [`MachineJob::run`](crate::replica::MachineJob::run) takes a batch of entries to any thread.
//! 2. [`Machine::apply_entry`](crate::replica::Machine::apply_entry) skips a retry that its session
//!    has already seen, and applies the library's own entries.
//! 3. [`Hosted::apply`](DynStateMachine::apply) decodes the command, checks the user, locks the state,
//!    and calls [`StateMachine::apply`], or [`StoreHooks::apply_from`] for the built-in store.
//!
//! The replica is not generic, so it knows [`Hosted`] only as a [`DynStateMachine`].
//!
//! **Invariant:** [`StateMachine::apply`] is deterministic. Every member passes it each committed
//! command exactly once and in the same order, and it must not depend on a clock or on randomness.
//! Two members that have applied the same commands therefore have the same [state
//! hash](Snapshot::hash).

mod cloned;
mod codec;
mod digest;
mod dropped;
mod erased;
mod extensions;
mod feed;
mod file_repair;
mod hosted;
mod leases;
mod serde_codecs;
mod sorted;
mod state_lock;
mod store_hooks;
mod value;

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_log::{ListedFile, StateFiles};

pub use cloned::ValueSnapshot;
pub(crate) use codec::stored_response;
pub use codec::{Codec, CodecError, Raw, decode_response};
pub use digest::{Digest, Subject};
pub use erased::{ApplyContext, DynStateMachine, MachineStatus, MachineType, NotApplied};
pub use extensions::{Admission, Answering, Extensions, NotAdmitted, Queries};
pub use feed::{AppliedCommand, FeedFile, Gap};
pub use file_repair::{
    RepairFuture, RepairPeers, RepairPoll, RepairedFiles, RunningRepair, StoredCheckpoint,
};
pub use hosted::{Hosted, StateView};
pub use leases::{LeaseRequest, LeaseResponse, LeaseTable};
pub use serde_codecs::{Json, MessagePack};
pub use state_lock::LiveState;
pub use store_hooks::{CommandFacts, FileNeeds, FileWork, Sender, StoreHooks};
pub use value::State;

/// How a member stores its state machine's state on disk. This is determined by the state machine's
/// type and never changes while the member is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// The state is in memory, and each snapshot contains a complete copy of it.
    Snapshot,
    /// The state is in the database of a [`DiskStateMachine`]. Each database commit also stores a
    /// *commit record* and serves as the member's snapshot. A snapshot file is only written when a
    /// peer or a backup needs one.
    Database,
    /// The state is in [immutable files](StoreHooks::HAS_FILES). Each snapshot is a *checkpoint*,
    /// which lists those files instead of copying them.
    Files,
}

/// A replicated state machine that saves and loads its state itself.
///
/// Every [`State`] is a state machine. Implement this trait yourself only for a state in a database,
/// together with [`DiskStateMachine`].
///
/// Every member of the cluster has its own instance and applies the same commands to it in the same
/// order (section 2 of the Raft paper). [`Self::apply`] executes a command. [`Self::snapshot`] and
/// [`Self::restore`] copy the state to other members and to backups (section 7).
///
/// Methods that take `&self` run concurrently with the application's reads. If a method's
/// documentation says that it must be fast, the method must not wait for a lock that such a read
/// may hold.
#[diagnostic::on_unimplemented(note = "implement `State` for a state in memory")]
pub trait StateMachine: Sized + Send + Sync + 'static {
    /// The name of this type of state machine: 1 to 64 printable ASCII characters, without spaces.
    ///
    /// The name is stored in data directories and snapshots and is sent when a connection is
    /// opened. A server rejects data and connections that carry a different name, so the name must
    /// stay the same across all releases of the application.
    const NAME: &'static str;

    /// The commands version of this release. See [`State::VERSION`].
    const VERSION: u32 = 0;

    /// The oldest commands version that this release still applies. See [`State::OLDEST_VERSION`].
    const OLDEST_VERSION: u32 = 0;

    /// The optional traits that this state machine implements: [`Admission`] and [`Queries`]. Such a
    /// trait has no effect unless it is also enabled here.
    const EXTENSIONS: Extensions<Self> = Extensions::NONE;

    /// Whether the members compare their responses. All releases must then encode them alike.
    #[doc(hidden)]
    const COMPARES_RESPONSES: bool = true;

    /// The encoding of the commands and the responses, such as [`Json`] or [`MessagePack`].
    type Codec: Codec<Self::Command> + Codec<Self::Response>;
    /// The command that a client sends to modify the state.
    type Command;
    /// The response to a command. The cluster stores it, so that a retried request receives the
    /// same response.
    type Response;

    /// Applies a committed command and returns the response for the client.
    ///
    /// This method must be deterministic: every member applies the same commands in the same order
    /// and must arrive at the same state and the same response. If the command itself is invalid,
    /// for example because it violates a constraint, report that in the response and return `Ok`.
    ///
    /// # Errors
    /// Return an error only for a local problem of this member, such as a full disk. Use
    /// [`io::ErrorKind::Unsupported`] for a command that needs a newer version of the application.
    /// The member then stops, and it applies the command again when it restarts.
    fn apply(&mut self, entry: Entry<Self::Command>) -> io::Result<Self::Response>;

    /// Captures the current state so that another thread can write it out while `apply` continues.
    ///
    /// A node cannot check the snapshot of a database, because `restore` would overwrite that database.
    /// Test it with `testing::check_on_disk`.
    ///
    /// # Errors
    /// After a [`CodecError`], the member reports a problem, continues to serve, and retries later. Any
    /// other error stops the member, like an error from `apply`.
    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>>;

    /// Like [`Self::snapshot`], for a snapshot that may check itself against the state.
    #[doc(hidden)]
    fn snapshot_beside(&self, _live: LiveState<Self>) -> io::Result<Box<dyn Snapshot>> {
        self.snapshot()
    }

    /// Hashes the state without copying it, if that is possible.
    #[doc(hidden)]
    fn digest(&self) -> Result<Option<Digest>, CodecError> {
        Ok(None)
    }

    /// Replaces the state with that of a snapshot. `from` yields exactly the bytes that
    /// [`Snapshot::write`] wrote.
    ///
    /// The data may be corrupt. Corrupt data must not cause a panic, or an allocation larger than
    /// the bytes read so far justify. For example, do not preallocate a buffer from an unchecked
    /// length field.
    ///
    /// # Errors
    /// Return any error from reading `from`. Use [`io::ErrorKind::InvalidData`] if the data is not
    /// a snapshot of this state machine. Use [`io::ErrorKind::Unsupported`] if the snapshot has an
    /// unknown format version, and include that version in the message.
    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()>;

    /// Returns the lowest commands version that knows this command. See [`State::needed_version`].
    fn needed_version(command: &Self::Command) -> u32 {
        let _ = command;
        0
    }

    /// Returns the [cluster time](Entry::time_ms), in milliseconds, at which [`Self::wake`] should
    /// be called next, or `None` if no timer is pending. Must be fast.
    fn next_wake(&self) -> Option<u64> {
        None
    }

    /// Updates the state because the time returned by [`Self::next_wake`] has been reached, for
    /// example to expire leases. Afterwards, `next_wake` must return a later time or `None`.
    ///
    /// All members call this method at the same position in the log and with the same cluster time.
    /// The call happens either just before a command is applied, or for a log entry that only
    /// advances the time.
    ///
    /// # Errors
    /// See [`Self::apply`].
    fn wake(&mut self, entry: Entry<()>) -> io::Result<()> {
        let _ = entry;
        Ok(())
    }

    /// Raises the counters that clients remember. See [`State::bump_counters`].
    fn bump_counters(&mut self, amount: u64) {
        let _ = amount;
    }
}

/// A state machine that stores its state in its own database, such as SQLite. The database serves
/// as the member's latest snapshot, so a restart only replays the commands after the last
/// [`Self::commit`].
///
/// An implementation must follow these rules:
///
/// - `apply`, `wake`, `bump_counters` and `restore` all write into one open transaction. Reads must
///   see those changes immediately. If the process crashes or the state machine is dropped before
///   `commit`, the changes must be rolled back.
/// - `snapshot` is only called directly after `commit`, so it can simply open a read transaction.
/// - `restore` must first remove everything that the database contains. The server calls `commit`
///   directly after `restore`, before any command, read or snapshot.
/// - Each member decides for itself when to commit, so responses and state must not depend on where
///   the transaction boundaries fall.
pub trait DiskStateMachine: StateMachine {
    /// Returns the `record` that was passed to the last [`Self::commit`], or `None` if the database
    /// is new.
    ///
    /// # Errors
    /// Return an error if the database cannot be read. The member then fails to start.
    fn committed(&self) -> io::Result<Option<Bytes>>;

    /// Atomically stores `record` and all changes since the previous commit. Must not return until
    /// they are durable.
    ///
    /// Treat `record`, the *commit record*, as opaque bytes. The server uses it to store the
    /// cluster ID, the last applied entry, and the responses that it keeps for client retries.
    ///
    /// # Errors
    /// See [`StateMachine::apply`].
    fn commit(&mut self, record: &[u8]) -> io::Result<()>;
}

/// A committed command together with its log position and time. [`StateMachine::wake`] receives an
/// entry whose command is `()`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<C = Bytes> {
    /// Position of the command in the log.
    pub id: LogId,
    /// The *cluster time* in milliseconds. Use this instead of a local clock, because it is the
    /// same on all members for a given entry.
    ///
    /// Cluster time is advanced only by the leader's monotonic clock and never goes backwards. It
    /// pauses while the cluster cannot accept commands.
    pub time_ms: u64,
    /// The leader's wall-clock time in milliseconds since the Unix epoch. It can jump, so use it
    /// only for display.
    pub date_ms: u64,
    /// The [commands version](State::VERSION) that the cluster had agreed on at this entry.
    ///
    /// It is the same on all members and in every replay, whichever release they run. It rises only
    /// after all members run the new release, so put every change of behavior behind a condition such
    /// as `entry.version >= 2`.
    pub version: u32,
    /// The command.
    pub command: C,
}

impl<C> Entry<C> {
    /// Creates an entry whose timestamps and version are zero, for testing a state machine.
    pub const fn new(id: LogId, command: C) -> Self {
        Self { id, time_ms: 0, date_ms: 0, version: 0, command }
    }

    /// Returns the same entry with another command.
    pub const fn with<D>(&self, command: D) -> Entry<D> {
        let Self { id, time_ms, date_ms, version, .. } = *self;
        Entry { id, time_ms, date_ms, version, command }
    }
}

/// The lines that a member prints for one entry. See [`StoreHooks::output`].
///
/// The node passes the lines to the callback that was set with `Builder::lines`, or discards them
/// if there is no callback. Each line is delivered at most once: lines are not repeated when
/// commands are replayed after a restart, and the last lines before a crash may be lost.
#[derive(Debug, Default)]
pub struct Output {
    is_wanted: bool,
    lines: Vec<Show>,
}

impl Output {
    /// Creates an empty output. If `is_wanted` is `false`, all lines are discarded. The server uses
    /// that when it replays commands whose lines were printed before a restart.
    #[must_use]
    pub const fn new(is_wanted: bool) -> Self {
        Self { is_wanted, lines: Vec::new() }
    }

    /// Prints the line that `line` returns, if any. If this entry's lines were already printed before
    /// a restart, the closure is not called.
    pub fn show(&mut self, line: impl FnOnce() -> Option<Show>) {
        if self.is_wanted {
            self.lines.extend(line());
        }
    }

    /// Returns the collected lines.
    #[must_use]
    pub fn into_lines(self) -> Vec<Show> {
        self.lines
    }
}

/// The state of a state machine at one position in the log. [`Bytes`] implements this trait, so a
/// small state can simply be encoded and returned as its own snapshot.
pub trait Snapshot: Send {
    /// Writes the bytes that [`StateMachine::restore`] reads. This method may be called more than
    /// once.
    ///
    /// # Errors
    /// Return any error from writing to `to`.
    fn write(&self, to: &mut dyn Write) -> io::Result<()>;

    /// Returns the files that belong to a [checkpoint](StoreHooks::checkpoint), after creating any
    /// that do not exist yet in `dir`. The server calls this before [`Self::write`]. The default
    /// returns no files.
    ///
    /// # Errors
    /// Return any error from reading or writing the files.
    #[doc(hidden)]
    fn files(&self, dir: &StateFiles) -> io::Result<Vec<ListedFile>> {
        let _ = dir;
        Ok(Vec::new())
    }

    /// Writes the input for the *state hash*. Equal states must produce equal bytes, because all
    /// comparisons of states use this hash: between members, after a snapshot, and in tests.
    ///
    /// The default writes the same bytes as [`Self::write`]. Override it if those bytes can differ
    /// between members with the same state. For example, a snapshot that copies a database file
    /// should write the rows here, in sorted order.
    ///
    /// # Errors
    /// Return an error if the state cannot be read.
    fn hash(&self, hasher: &mut dyn Write) -> io::Result<()> {
        self.write(hasher)
    }

    /// Returns the cheaper interface that the snapshot of a [`State`] has.
    #[doc(hidden)]
    fn as_value(&self) -> Option<&dyn ValueSnapshot> {
        None
    }
}

impl fmt::Debug for dyn Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Snapshot")
    }
}

/// A small state that is already encoded can serve as its own snapshot.
impl Snapshot for Bytes {
    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(self)
    }
}

/// A line of output that the state machine produces when it applies a command.
#[derive(Clone, Debug)]
pub enum Show {
    /// The text of the line, without a trailing newline.
    Text(Bytes),
    /// A line that is rendered later, when it is printed. The value should be a cheap view of the
    /// state as it was after this command.
    View(Arc<dyn Render>),
}

/// Renders a [`Show::View`] line of the state machine's output. Rendering runs on the output
/// thread.
pub trait Render: Send + Sync {
    /// Writes the line, without a trailing newline.
    ///
    /// # Errors
    /// Return any error from writing to `to`.
    fn render(&self, to: &mut dyn Write) -> io::Result<()>;
}

impl fmt::Debug for dyn Render {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Render")
    }
}
