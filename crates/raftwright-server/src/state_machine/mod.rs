//! The interface of replicated state machines.
//!
//! [`StateMachine`] is the interface that programs implement. [`Hosted`] wraps one for a server: it decodes commands,
//! and lets the program read the state. The replica sees it as a type-erased [`DynStateMachine`].
//!
//! **Invariant:** `apply` is deterministic. It receives every committed command exactly once and in
//! the same order on every member. It must not depend on a clock or on randomness. Two members that
//! applied the same commands have snapshots with the same [hash](Snapshot::hash).

mod codec;
mod extensions;
mod file_storage;
mod hosted;
#[cfg(feature = "serde")]
mod json;
mod snapshot_check;
mod state_lock;

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_log::{ListedFile, StateFiles};

pub(crate) use codec::stored_response;
pub use codec::{Codec, CodecError, decode_response};
pub use extensions::{
    Admission, Answering, Authorization, Extensions, Maintenance, NotAdmitted, Queries,
};
pub use file_storage::{FileNeeds, FileStorage, FileWork};
pub use hosted::{DynStateMachine, Hosted, NotApplied, StateView};
#[cfg(feature = "serde")]
pub use json::{from_json, to_json};
pub use snapshot_check::SnapshotCheck;

/// How a member keeps the state of its state machine on disk. It follows from the state machine's type, and never changes
/// while the member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Persistence {
    /// The state is in memory, and each snapshot has all of it.
    Snapshot,
    /// The state is in the database of a [`DiskStateMachine`]. Each commit stores a *commit record*, and takes the place of
    /// a snapshot. A snapshot file is written only for a peer or a backup.
    Database,
    /// The state is in the immutable files of a [`FileStorage`]. Each snapshot is a *checkpoint*, which lists those files.
    Files,
}

/// A replicated state machine: a state, and the effect of each command on it.
///
/// ```
/// use std::io::{self, Read};
///
/// use raftwright_server::{Codec, Entry, Snapshot, StateMachine};
///
/// #[derive(Default)]
/// struct Counter(u64);
///
/// impl StateMachine for Counter {
///     const NAME: &str = "counter";
///     type Command = u64;
///     type Response = u64;
///
///     fn apply(&mut self, entry: Entry<u64>) -> io::Result<u64> {
///         self.0 = self.0.wrapping_add(entry.command);
///         Ok(self.0)
///     }
///
///     fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
///         Ok(Box::new(self.0.encode()?))
///     }
///
///     fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
///         self.0 = u64::read_from(from)?;
///         Ok(())
///     }
/// }
/// ```
///
/// The functions that take `&self` run concurrently with the reads of the program. Those that must be fast must not
/// wait for a lock that a read may hold.
pub trait StateMachine: Sized + Send + Sync + 'static {
    /// Name of this kind of state machine: 1 to 64 printable ASCII characters, without spaces. Data
    /// directories, snapshots and connections carry it, and programs with another name refuse them. So it
    /// must stay the same in all releases.
    const NAME: &'static str;

    /// The optional traits that this state machine uses: [`Admission`], [`Authorization`], [`Queries`],
    /// [`Maintenance`] and [`FileStorage`]. One that is implemented and not named here has no effect.
    const EXTENSIONS: Extensions<Self> = Extensions::NONE;

    /// Command that a client sends.
    type Command: Codec;
    /// Response to a command. It is stored, so that a repeated request gets the same response.
    type Response: Codec;

    /// Applies a committed command. Every member applies the same commands in the same order, and
    /// must come to the same state and response. An error in the command itself is a response.
    ///
    /// # Errors
    /// A problem of this member, such as a full disk; [`io::ErrorKind::Unsupported`] for a command of a
    /// newer version. The member then stops, and applies the command again at its next start.
    fn apply(&mut self, entry: Entry<'_, Self::Command>) -> io::Result<Self::Response>;

    /// Captures the current state, so that another thread can write it while `apply` goes on. Share
    /// data instead of copying it where possible.
    ///
    /// Before a snapshot of a state in memory is stored, the node restores it into a new state machine and compares the
    /// two states by [`Snapshot::hash`], in which the order of bytes may differ. If that fails, so does the snapshot.
    ///
    /// # Errors
    /// The state cannot be encoded. The member then keeps its log, reports a problem, goes on serving, and tries again
    /// later. A member with a database does so only for a [`CodecError`]. After any other error of a database, and
    /// any error of a state with [files](FileStorage), the member stops as after an error of `apply`.
    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>>;

    /// Replaces the state by that of a snapshot. `from` has the bytes that [`Snapshot::write`] wrote, and ends
    /// after them.
    ///
    /// # Errors
    /// Any error of `from`; [`io::ErrorKind::InvalidData`] if the data is no snapshot of this kind;
    /// [`io::ErrorKind::Unsupported`] for an unknown version, which the error names. The data may be
    /// damaged: it must not cause a panic, nor the allocation of more memory than the received bytes
    /// account for.
    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()>;

    /// Returns the version of the program's commands that a member needs to apply this one. The leader
    /// refuses the command until the cluster has agreed on it.
    fn needed_version(command: &Self::Command) -> u32 {
        let _ = command;
        0
    }

    /// Returns the cluster time in milliseconds from which [`Self::wake`] must be called, if any. Must be
    /// fast.
    fn next_wake(&self) -> Option<u64> {
        None
    }

    /// Changes the state because time has passed, for example ends leases. All members call this at the
    /// same place in the log, with the same cluster time: before a command, or for an entry that contains
    /// only the time. Afterwards, [`Self::next_wake`] must return a
    /// later time.
    ///
    /// # Errors
    /// The same as for [`Self::apply`].
    fn wake(&mut self, entry: Entry<'_, ()>) -> io::Result<()> {
        let _ = entry;
        Ok(())
    }

    /// Returns the number by which clients name the present state, if there is one. A backup can be restored to it. Must
    /// be fast.
    fn revision(&self) -> u64 {
        0
    }

    /// Raises the numbers that clients keep, such as revisions and fencing tokens, above every value that a client
    /// may have seen. This state comes from a backup or a recovery, and may lack acknowledged writes.
    ///
    /// All members of the new cluster call this once, before any command and any read, with the date of the
    /// first leader in milliseconds since 1970. That date may be wrong.
    fn bump_revision(&mut self, date_ms: u64) {
        let _ = date_ms;
    }
}

/// A state machine that keeps its state in a database of its own. The database takes the place of the newest
/// snapshot: a restart applies only the commands after the last [`Self::commit`].
///
/// `apply`, `wake`, `bump_revision` and `restore` write into one open transaction. Reads see these changes at
/// once, and a crash or a drop undoes them until `commit` has stored them. `snapshot` is called directly after
/// `commit`, so a read transaction is enough for it. `restore` must first remove all that the database holds;
/// `commit` follows it, before any command, read or snapshot.
///
/// Each member chooses its own times for commits, so no response and no state may depend on where they fall.
pub trait DiskStateMachine: StateMachine {
    /// Returns the argument of the last [`Self::commit`]; `None` for a new database.
    ///
    /// # Errors
    /// The database cannot be read. The member then does not start.
    fn committed(&self) -> io::Result<Option<Bytes>>;

    /// Stores `record` and all changes since the last call, atomically, and returns when they are durable.
    /// The *commit record* is opaque: it has the cluster, the last applied entry, and the stored responses.
    ///
    /// # Errors
    /// The same as for [`StateMachine::apply`].
    fn commit(&mut self, record: &[u8]) -> io::Result<()>;
}

/// A committed command, with its position in the log. [`StateMachine::wake`] gets one without a command.
#[derive(Debug)]
#[non_exhaustive]
pub struct Entry<'a, C = Bytes> {
    /// Position of the command in the log.
    pub id: LogId,
    /// Cluster time in milliseconds. Only the leader's monotonic clock advances it, and it never goes
    /// back. It is the same on all members, and stands still while the cluster cannot take commands.
    pub time_ms: u64,
    /// Date of the leader in milliseconds since 1970, for display. It may jump.
    pub date_ms: u64,
    /// The command.
    pub command: C,
    /// Output of this server.
    pub output: &'a mut Output,
}

impl<'a, C> Entry<'a, C> {
    /// Creates an entry without a time, for tests of a state machine.
    pub const fn new(id: LogId, command: C, output: &'a mut Output) -> Self {
        Self { id, time_ms: 0, date_ms: 0, command, output }
    }
}

/// Lines that a state machine writes to the output of its server when it applies a command. A node passes them to its
/// callback for lines, or drops them if it has none. No line is repeated when the server applies the command again
/// after a restart. After a crash, the last lines may be missing.
#[derive(Debug, Default)]
pub struct Output {
    is_wanted: bool,
    lines: Vec<Show>,
}

impl Output {
    /// Creates an output. Lines are dropped if they are not wanted, because they were written before a
    /// restart.
    #[must_use]
    pub const fn new(is_wanted: bool) -> Self {
        Self { is_wanted, lines: Vec::new() }
    }

    /// Writes the line that `line` returns, unless it was written before.
    pub fn show(&mut self, line: impl FnOnce() -> Show) {
        if self.is_wanted {
            self.lines.push(line());
        }
    }

    /// Returns the lines.
    #[must_use]
    pub fn into_lines(self) -> Vec<Show> {
        self.lines
    }
}

/// State of a machine at one point of the log. A small state is simply encoded, as [`Bytes`].
///
/// The whole state is written each time. To keep that affordable, a large state gets its snapshots less often: see
/// [`SnapshotLimits::bytes`](crate::replica::SnapshotLimits::bytes). Data that never changes again need not be written again if
/// it is in the files of a [`FileStorage`].
pub trait Snapshot: Send {
    /// Writes the bytes that [`StateMachine::restore`] reads. It may be called more than once.
    ///
    /// # Errors
    /// Any error of `to`.
    fn write(&self, to: &mut dyn Write) -> io::Result<()>;

    /// Returns the files that belong to a [checkpoint](FileStorage::checkpoint), and first creates in `place` those that
    /// it still lacks. It is called before [`Self::write`]. By default there are none.
    ///
    /// # Errors
    /// Any error of the files.
    fn files(&self, place: &StateFiles) -> io::Result<Vec<ListedFile>> {
        let _ = place;
        Ok(Vec::new())
    }

    /// Writes the bytes whose hash the members compare: equal states must give equal bytes. By default these are the bytes
    /// of [`Self::write`]. A snapshot whose bytes differ between members, such as the file of a database, writes its rows in order.
    ///
    /// # Errors
    /// The state cannot be read.
    fn hash(&self, hasher: &mut dyn Write) -> io::Result<()> {
        self.write(hasher)
    }
}

impl fmt::Debug for dyn Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Snapshot")
    }
}

/// Snapshot of a small state that is already encoded.
impl Snapshot for Bytes {
    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(self)
    }
}

/// A line of output that the state machine produces when it applies a command.
#[derive(Clone, Debug)]
pub enum Show {
    /// Ready text, without a line feed.
    Text(Bytes),
    /// Text that is rendered only when the line is written, from a cheap view of the state as it
    /// was after this command.
    View(Arc<dyn Render>),
}

/// Writes the text of a [`Show::View`], a line of the state machine's output, on the output thread.
pub trait Render: Send + Sync {
    /// Writes one line of the state machine's output, without a line feed.
    ///
    /// # Errors
    /// Any error of `to`.
    fn render(&self, to: &mut dyn Write) -> io::Result<()>;
}

impl fmt::Debug for dyn Render {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Render")
    }
}
