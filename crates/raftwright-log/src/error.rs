//! Errors of opening, writing and reading. Every message says what failed and why.

use std::io;
use std::path::PathBuf;

use raftwright_core::Index;
use thiserror::Error;

use crate::disk::Disk;

const TOO_OLD: &str =
    "written by version 0.4.0 or earlier, in a format that this version cannot read";

/// Reason why a data directory or its log cannot be opened.
#[derive(Debug, Error)]
pub enum OpenError {
    /// Durable data is damaged. It is never repaired silently, because the part to cut away could
    /// be what a client was promised.
    #[error("{}: damaged at byte {offset}: {what}{}", file.display(), affected_indexes(*first, *last))]
    Damaged {
        /// Damaged file.
        file: PathBuf,
        /// Byte offset of the damage.
        offset: u64,
        /// Description of the damage.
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
    /// The disk is full. Nothing was changed: trying again later is safe.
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
        /// Id of the other process, if the lock file has it yet.
        pid: Option<u32>,
        /// Address that the other process serves, if the lock file has it yet.
        address: Option<String>,
    },
    /// The directory contains foreign files and no NODE file.
    #[error("{}: has no NODE file, but files that are not ours ({})", dir.display(), names(found))]
    ForeignFiles {
        /// The directory.
        dir: PathBuf,
        /// Names of some of the foreign files.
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
    /// The file has an older format, which this version cannot read. Nothing was changed.
    #[error("{}: {TOO_OLD}", file.display())]
    TooOld {
        /// File in the older format.
        file: PathBuf,
    },
    /// A newer version of the program wrote the file.
    #[error("{}: written in format {version}, newer than this program knows", file.display())]
    TooNew {
        /// File in the newer format.
        file: PathBuf,
        /// Version or feature of the format.
        version: String,
    },
    /// The directory is not in state member, so it has no log.
    #[error("{}: this directory is not a member's, so it has no log", dir.display())]
    NotMember {
        /// The directory.
        dir: PathBuf,
    },
}

/// Returns the conversion for the error of an operation on a file.
pub(crate) fn io_error(
    disk: &dyn Disk,
    name: &str,
    doing: &'static str,
) -> impl Fn(io::Error) -> OpenError + Copy {
    move |source| OpenError::Io { doing, path: disk.path(name), source }
}

/// Returns the error for a file that is damaged as a whole.
pub(crate) fn damage_error(disk: &dyn Disk, name: &str, what: impl Into<String>) -> OpenError {
    let (file, what) = (disk.path(name), what.into());
    OpenError::Damaged { file, offset: 0, what, first: None, last: None }
}

/// A data directory or a snapshot does not name the state machine of this program.
#[derive(Debug, Error)]
#[error("{}: belongs to {}, and this program runs the state machine {expected:?}", path.display(), state_machine_text(found.as_deref()))]
pub struct OtherStateMachine {
    /// The directory or file.
    pub path: PathBuf,
    /// Name that it contains, if any.
    pub found: Option<String>,
    /// Name of this program's state machine.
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
    name.map_or_else(
        || "a state machine without a name".into(),
        |name| format!("the state machine {name:?}"),
    )
}

/// Reason why a write to the log failed.
#[derive(Debug, Error)]
pub enum WriteError {
    /// The disk is full. Nothing of this call was written: trying it again is safe.
    #[error("{}: no space for a log segment of {bytes} bytes", path.display())]
    NoSpace {
        /// File that was to be created.
        path: PathBuf,
        /// Size of the file in bytes.
        bytes: u64,
    },
    /// A write or sync failed. The contents of the disk are unknown until the log is opened again:
    /// the process must end. Every later call returns this error too.
    #[error("the log cannot be written any more: {0}")]
    Failed(io::Error),
}

/// Reason why an entry cannot be read from the log on disk.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The entry is not in the log on disk at present.
    #[error("entry {index} is not in the log on disk")]
    Missing {
        /// Index of the entry.
        index: Index,
    },
    /// The data on the disk is damaged.
    #[error("{}: damaged at byte {offset}: {what}", file.display())]
    Corrupt {
        /// Damaged file.
        file: PathBuf,
        /// Byte offset of the damage.
        offset: u64,
        /// Description of the damage.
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
    /// The data on the disk is damaged.
    #[error("{}: damaged at byte {offset}: {what}", file.display())]
    Damaged {
        /// Damaged file.
        file: PathBuf,
        /// Byte offset of the damage.
        offset: u64,
        /// Description of the damage.
        what: String,
    },
    /// The file has an older format, which this version cannot read. Nothing was changed.
    #[error("{}: {TOO_OLD}", file.display())]
    TooOld {
        /// File in the older format.
        file: PathBuf,
    },
    /// A newer version of the program wrote the file.
    #[error("{}: written in format {version}, newer than this program knows", file.display())]
    TooNew {
        /// File in the newer format.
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
    /// The contents are undamaged, but the reader cannot use them.
    #[error("{}: the file is intact, but this program cannot restore it: {source}", file.display())]
    Unusable {
        /// File of the snapshot.
        file: PathBuf,
        /// Reason why the contents cannot be used.
        source: io::Error,
    },
    /// No snapshot was written, because the state machine cannot encode its state, or cannot restore the result.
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
    #[error("{}: cannot make a log segment: {source}", path.display())]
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
                Self::Io { doing: "make a log segment", path, source }
            }
        }
    }
}

/// Returns `true` if an input/output error means that the disk or the user's quota is full.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Lists file names for an error message, escaped: they may contain control characters for a
/// terminal.
fn names(found: &[String]) -> String {
    found.iter().map(|name| name.escape_debug().to_string()).collect::<Vec<_>>().join(", ")
}

/// Describes the log indexes that damage affects, as the end of a message.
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
    /// Converts the error for a state machine. [`SnapshotReader::unusable`](crate::SnapshotReader::unusable) converts it back.
    pub(crate) fn into_io(self) -> io::Error {
        match self {
            Self::Io { source, .. } => source,
            error => io::Error::new(io::ErrorKind::InvalidData, error),
        }
    }
}
