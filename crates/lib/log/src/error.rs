//! The errors of opening, writing and reading the log and the snapshots.

use std::io;
use std::path::PathBuf;

use raftwright_core::Index;
use rustix::io::Errno;
use thiserror::Error;

use crate::disk::Disk;

/// Reason why a data directory or its log cannot be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Data that was durable is corrupt or missing. The log is never silently truncated to fix
    /// this, because the truncated part could contain acknowledged writes.
    #[error("{}: corrupt at byte {offset}: {what}{}", file.display(), affected_indexes(*first, *last))]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// Byte offset of the corruption, or 0 if it affects the whole file.
        offset: u64,
        /// Description of the corruption.
        what: String,
        /// First affected log index, if known.
        first: Option<Index>,
        /// Last log index known to be affected.
        last: Option<Index>,
    },
    /// The operating system returned an error.
    #[error("{}: cannot {doing}: {source}", path.display())]
    Io {
        /// Operation that failed.
        doing: &'static str,
        /// File or directory of the operation.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The disk is full. Nothing was changed, so it is safe to retry later.
    #[error("{}: no space for a log segment of {bytes} bytes", path.display())]
    NoSpace {
        /// File that was to be created.
        path: PathBuf,
        /// Size of the file in bytes.
        bytes: u64,
    },
    /// Another process holds the lock on the directory.
    #[error("{}: in use by {}", path.display(), holder_text(*pid, address.as_deref()))]
    Locked {
        /// Lock file.
        path: PathBuf,
        /// ID of the other process, if it has already written it to the lock file.
        pid: Option<u32>,
        /// Address of the other process, if it has already written it to the lock file.
        address: Option<String>,
    },
    /// The directory has no `NODE` file, but contains unrecognized files.
    #[error("{}: has no NODE file, but contains unrecognized files ({})", dir.display(), names(found))]
    ForeignFiles {
        /// The directory.
        dir: PathBuf,
        /// Names of some of the unrecognized files.
        found: Vec<String>,
    },
    /// The log belongs to another member or cluster.
    #[error("{}: {what}", file.display())]
    OtherIdentity {
        /// File that does not belong here.
        file: PathBuf,
        /// Actual and expected owner.
        what: String,
    },
    /// The directory holds the data of another state machine.
    #[error(transparent)]
    OtherStateMachine(#[from] OtherStateMachine),
    /// The file was written by another version, in a format that this version cannot read.
    #[error("{}: written in format {version}, which this version cannot read", file.display())]
    UnknownFormat {
        /// File in the unknown format.
        file: PathBuf,
        /// Version or feature of the format.
        version: String,
    },
    /// The directory has a marker file of version 0.5.0, about which an operator must decide.
    #[error("{}: {what}; {remedy}", file.display())]
    OldMarker {
        /// The marker file.
        file: PathBuf,
        /// What the file means.
        what: &'static str,
        /// What the operator can do.
        remedy: &'static str,
    },
    /// The directory is new, or its member was removed, so there is no log to open.
    #[error("{}: cannot open the log, because this server is not a member of a cluster", dir.display())]
    NotMember {
        /// The directory.
        dir: PathBuf,
    },
}

/// Returns a function for `map_err` that adds the file `name` and the operation `doing` to an I/O
/// error.
pub(crate) fn io_error(
    disk: &dyn Disk,
    name: &str,
    doing: &'static str,
) -> impl Fn(io::Error) -> OpenError + Copy {
    move |source| OpenError::Io { doing, path: disk.path(name), source }
}

/// Returns the error for corruption that affects the file `name` as a whole.
pub(crate) fn corruption_error(disk: &dyn Disk, name: &str, what: impl Into<String>) -> OpenError {
    let (file, what) = (disk.path(name), what.into());
    OpenError::Corrupt { file, offset: 0, what, first: None, last: None }
}

/// A data directory or a snapshot was written for a different state machine than the one that this
/// process runs.
#[derive(Debug, Error)]
#[error("{}: belongs to {}, but this binary runs the state machine {expected:?}", path.display(), state_machine_text(found.as_deref()))]
pub struct OtherStateMachine {
    /// The directory or file.
    pub path: PathBuf,
    /// Name of the state machine that is stored in the directory or file, if any.
    pub found: Option<String>,
    /// Name of the state machine that this process runs.
    pub expected: &'static str,
}

impl OtherStateMachine {
    /// Checks that the directory or file at `path` names the expected state machine.
    pub fn check(path: PathBuf, found: Option<&str>, expected: &'static str) -> Result<(), Self> {
        if found == Some(expected) {
            return Ok(());
        }
        Err(Self { path, found: found.map(str::to_owned), expected })
    }
}

fn state_machine_text(name: Option<&str>) -> String {
    match name {
        Some(name) => format!("the state machine {name:?}"),
        None => "a state machine without a name".into(),
    }
}

/// Reason why a write to the log failed.
#[derive(Debug, Error)]
pub enum WriteError {
    /// The disk is full. Nothing was written, so it is safe to retry the call.
    #[error("{}: no space for a log segment of {bytes} bytes", path.display())]
    NoSpace {
        /// File that was to be created.
        path: PathBuf,
        /// Size of the file in bytes.
        bytes: u64,
    },
    /// A write or fsync failed. The contents of the disk are unknown until the log is opened again,
    /// so the process must exit. All later calls return this error too.
    #[error("the log cannot be written any more: {0}")]
    Failed(io::Error),
}

/// Reason why an entry cannot be read from the log on disk.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The entry is not currently in the log on disk.
    #[error("entry {index} is not in the log on disk")]
    Missing {
        /// Index of the entry.
        index: Index,
    },
    /// The data on disk is corrupt.
    #[error("{}: corrupt at byte {offset}: {what}", file.display())]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// Byte offset of the corruption.
        offset: u64,
        /// Description of the corruption.
        what: String,
    },
    /// The operating system returned an error.
    #[error("{}: cannot read: {source}", file.display())]
    Io {
        /// File that could not be read.
        file: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
}

/// Reason why a snapshot cannot be written, read or received. The log itself is not affected.
#[derive(Debug, Error)]
pub enum SnapshotError {
    /// The data on disk is corrupt.
    #[error("{}: corrupt at byte {offset}: {what}", file.display())]
    Corrupt {
        /// The corrupt file.
        file: PathBuf,
        /// Byte offset of the corruption, or 0 if it affects the whole file.
        offset: u64,
        /// Description of the corruption.
        what: String,
    },
    /// The file was written by another version, in a format that this version cannot read.
    #[error("{}: written in format {version}, which this version cannot read", file.display())]
    UnknownFormat {
        /// File in the unknown format.
        file: PathBuf,
        /// Version or feature of the format.
        version: String,
    },
    /// The snapshot belongs to another cluster.
    #[error("{}: {what}", file.display())]
    OtherCluster {
        /// File of the snapshot.
        file: PathBuf,
        /// Actual and expected cluster.
        what: String,
    },
    /// The snapshot holds the data of another state machine.
    #[error(transparent)]
    OtherStateMachine(#[from] OtherStateMachine),
    /// The file is intact, but the code that reads its contents rejected them.
    #[error("{}: the file is intact, but this version cannot restore it: {source}", file.display())]
    Unusable {
        /// File of the snapshot.
        file: PathBuf,
        /// Reason why the contents cannot be used.
        source: io::Error,
    },
    /// No snapshot was written, because the state machine failed to encode its state, or failed to
    /// restore what it had encoded.
    #[error("the state machine cannot take a snapshot: {source}")]
    Unencodable {
        /// Error of the state machine.
        source: io::Error,
    },
    /// The disk is full; the temporary file was removed. Try again later.
    #[error("{}: no space for a snapshot", path.display())]
    NoSpace {
        /// File that was to be created.
        path: PathBuf,
    },
    /// The operating system returned another error.
    #[error("{}: cannot {doing}: {source}", path.display())]
    Io {
        /// Operation that failed.
        doing: &'static str,
        /// File or directory of the operation.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
}

/// Reason why a new segment file for the log cannot be created.
#[derive(Debug, Error)]
pub enum SpareSegmentError {
    /// The disk is full; the temporary file was removed. Try again later.
    #[error("{}: no space for a log segment of {bytes} bytes", path.display())]
    NoSpace {
        /// File that was to be created.
        path: PathBuf,
        /// Size of the file in bytes.
        bytes: u64,
    },
    /// The operating system returned another error.
    #[error("{}: cannot create a log segment: {source}", path.display())]
    Io {
        /// File that was to be created.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
}

impl From<SpareSegmentError> for OpenError {
    fn from(error: SpareSegmentError) -> Self {
        match error {
            SpareSegmentError::NoSpace { path, bytes } => Self::NoSpace { path, bytes },
            SpareSegmentError::Io { path, source } => {
                Self::Io { doing: "create a log segment", path, source }
            }
        }
    }
}

/// Returns `true` if an I/O error means that the disk is full or the user's disk quota is exceeded.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns `true` if an I/O error means that the process or the system has too many open files.
#[must_use]
pub fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Formats file names for an error message. The names are escaped, because they may contain
/// terminal control characters.
fn names(found: &[String]) -> String {
    found.iter().map(|name| name.escape_debug().to_string()).collect::<Vec<_>>().join(", ")
}

/// Formats the range of log indexes that a corruption affects, as a suffix for the error message.
fn affected_indexes(first: Option<Index>, last: Option<Index>) -> String {
    match (first, last) {
        (Some(first), Some(last)) if first < last => format!(" (log indexes {first} to {last})"),
        (Some(first), Some(_)) => format!(" (log index {first})"),
        (Some(first), None) => format!(" (log indexes from {first} on)"),
        (None, _) => String::new(),
    }
}

/// Describes the process that holds the lock.
fn holder_text(pid: Option<u32>, address: Option<&str>) -> String {
    match (pid, address) {
        (Some(pid), Some(address)) => format!("process {pid}, which serves {address}"),
        (Some(pid), None) => format!("process {pid}"),
        _ => "another process".into(),
    }
}

impl SnapshotError {
    /// Converts the error of an operation on `path`, and tells a full disk from other failures.
    pub(crate) fn from_io(path: PathBuf, doing: &'static str, source: io::Error) -> Self {
        if is_full(&source) { Self::NoSpace { path } } else { Self::Io { doing, path, source } }
    }

    /// Converts this error to an `io::Error` that can be passed to a state machine.
    /// [`SnapshotReader::unusable`](crate::SnapshotReader::unusable) converts it back.
    pub(crate) fn into_io(self) -> io::Error {
        match self {
            Self::Io { source, .. } => source,
            error => io::Error::new(io::ErrorKind::InvalidData, error),
        }
    }
}
