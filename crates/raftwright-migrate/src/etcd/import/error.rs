//! The reasons why an import fails.

use std::io;
use std::path::{Path, PathBuf};

use raftwright::{AddressError, Failure};

use crate::import::Conflict;

/// Reason why an import has not finished. No data is lost in any case, and the next start continues the import.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The data directory has the files of both etcd and this server.
    #[error("{} has data of both this program and etcd; nothing was changed", dir.display())]
    MixedData {
        /// The data directory.
        dir: PathBuf,
        /// etcd's database in it.
        database: PathBuf,
        /// The file or directory to move away, in order to keep this server's data.
        of_etcd: PathBuf,
    },
    /// The directory is etcd's, and the server is a standby or has a join token.
    #[error("{} is a data directory of etcd; nothing was changed", dir.display())]
    NotEmpty {
        /// The data directory.
        dir: PathBuf,
    },
    /// Another process has the lock of etcd's database.
    #[error("{}: etcd or another import is using it; nothing was changed", database.display())]
    Locked {
        /// etcd's database.
        database: PathBuf,
    },
    /// etcd's database or WAL cannot be imported.
    #[error("{}: cannot import this file of etcd: {source}; nothing was changed", path.display())]
    File {
        /// The database, or the directory of the WAL.
        path: PathBuf,
        /// The cause. Its kind is `InvalidData` for a corrupt file, `Unsupported` for one that is too new, `QuotaExceeded`
        /// for one that is too large, and `InvalidInput` for a record above a limit.
        source: io::Error,
    },
    /// Without its WAL, nobody can tell if etcd's database is complete.
    #[error("{}: etcd's WAL is not there, so its database may lack writes; nothing was changed", wal_dir.display())]
    MissingWal {
        /// The place where the WAL was expected.
        wal_dir: PathBuf,
        /// etcd's `member/`.
        member_dir: PathBuf,
    },
    /// The databases of the members allow no safe import.
    #[error("cannot import etcd's data: {0}; etcd's files are unchanged")]
    Conflict(#[from] Conflict),
    /// A new cluster was forced, but the old one can still accept writes.
    #[error("a majority of etcd's members still run; nothing was changed")]
    EtcdRuns,
    /// Another member has offered an invalid address.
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
    /// The port of the members cannot be opened, the directory is locked, or the new member cannot be created.
    #[error(transparent)]
    Node(#[from] Failure),
    /// [`Import::is_cancelled`](super::Import::is_cancelled) has returned `true`.
    #[error("the import was cancelled")]
    Cancelled,
}

impl ImportError {
    pub(super) fn of_file(path: &Path, source: io::Error) -> Self {
        Self::File { path: path.into(), source }
    }
}
