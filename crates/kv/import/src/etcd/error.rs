//! The errors that can occur when a server imports an etcd data directory at startup.

use std::io;
use std::path::{Path, PathBuf};

use raftwright::{AddressError, Failure};

use crate::import::Conflict;

/// The reason why an import did not finish. None of these errors loses data, and the import resumes
/// when the server is started again.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The data directory contains files from both etcd and this server.
    #[error("{} contains data from both this server and etcd; nothing was changed", dir.display())]
    MixedData {
        /// The data directory.
        dir: PathBuf,
        /// The path of etcd's database.
        database: PathBuf,
        /// The file or directory to move away in order to keep this server's data.
        of_etcd: PathBuf,
    },
    /// The directory contains etcd data, but the server needs an empty directory because it has a
    /// join token.
    #[error("{} is an etcd data directory; nothing was changed", dir.display())]
    NotEmpty {
        /// The data directory.
        dir: PathBuf,
    },
    /// Another process holds the lock on etcd's database.
    #[error("{}: etcd or another import is using it; nothing was changed", database.display())]
    Locked {
        /// The path of etcd's database.
        database: PathBuf,
    },
    /// etcd's database or WAL cannot be imported.
    #[error("{}: cannot import this etcd file: {source}; nothing was changed", path.display())]
    File {
        /// The path of the database or of the WAL directory.
        path: PathBuf,
        /// The cause. Its kind is `InvalidData` if the file is corrupt, `Unsupported` if it is too
        /// new or has a log entry that cannot be interpreted, and `InvalidInput` if a record exceeds a
        /// limit.
        source: io::Error,
    },
    /// etcd's WAL was not found. Without the WAL, there is no way to tell whether the database is
    /// complete.
    #[error(
        "{}: etcd's WAL was not found, so its database may be missing writes; nothing was changed",
        wal_dir.display()
    )]
    MissingWal {
        /// The directory in which the WAL was expected.
        wal_dir: PathBuf,
        /// etcd's `member/` directory.
        member_dir: PathBuf,
    },
    /// etcd's `member/` directory is a mount point, so it cannot be exchanged for the new one.
    #[error("{} is a mount point, which the import cannot replace; nothing was changed", .0.display())]
    MemberIsMounted(PathBuf),
    /// etcd was serving these keys through its v2 API, which this server does not have.
    #[error("etcd has v2 keys, and this server has no v2 API: {0}; nothing was changed")]
    V2Keys(String),
    /// The members' databases cannot be imported safely.
    #[error("cannot import etcd's data: {0}; etcd's files are unchanged")]
    Conflict(#[from] Conflict),
    /// `--force-new-cluster` was given, but the other members still have a quorum, or have one
    /// together with this member.
    #[error(
        "cannot force a new cluster, because a majority of etcd's members are still running, and \
         may have newer data; nothing was changed"
    )]
    EtcdRuns,
    /// A dry run cannot connect to these voters.
    #[error("the import would wait for every voter, but this member cannot connect to {0}")]
    Unreachable(String),
    /// A dry run has found that this member would take no part in the import.
    #[error("the import would leave out this member, because it is a learner or was removed")]
    NotVoter,
    /// Another member reported an invalid address.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The data directory cannot be read or written.
    #[error("{}: cannot import etcd's data: {source}", dir.display())]
    Io {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The peer port cannot be opened, the directory is locked, or the new member cannot be
    /// created.
    #[error(transparent)]
    Node(#[from] Failure),
    /// [`Import::is_cancelled`](super::Import::is_cancelled) returned `true`.
    #[error("the import was cancelled")]
    Cancelled,
}

impl ImportError {
    pub(super) fn of_file(path: &Path, source: io::Error) -> Self {
        Self::File { path: path.into(), source }
    }
}
