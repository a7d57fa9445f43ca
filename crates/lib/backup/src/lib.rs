//! Continuous backup and point-in-time recovery.
//!
//! The leader uploads its committed log entries to the backup target every second, and occasionally
//! uploads a *checkpoint*, which is a snapshot of its state. A restore loads a checkpoint and
//! replays the log entries that follow it. `docs/internals/backup.md` describes the design.
//!
//! This crate contains only the logic, and has no async runtime, clock or socket of its own. It
//! works through two traits: a [`Target`] stores objects, and a [`Member`] provides the data to
//! back up. The simulator implements both traits, so it can inject a delay, an error or a crash at
//! every call.
//!
//! - [`upload`] writes a backup, [`restore`] restores one, and [`list`] reports which points in
//!   time can be restored.
//! - `names.rs` and `objects.rs` define the format, and `folder.rs` reads and writes the objects of
//!   one backup.

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

mod choose;
mod dates;
mod folder;
mod list;
mod names;
mod new_cluster;
mod objects;
mod restore;
mod survey;
#[cfg(test)]
mod tests;
mod upload;

use bytes::Bytes;

pub use choose::{ChoiceError, Standing, choose_backup, list_all};
pub use list::{BackupSummary, backup_ids, list};
pub use new_cluster::{IfBackupExists, check_empty_start};
pub use objects::is_intact;
pub use restore::{
    HashComparison, LostEntries, Point, RestoreError, RestoreReport, RestoreRequest, RestoreStep,
    Restored, Until, restore, salvage,
};
pub use survey::Fork;
pub use upload::{Member, Progress, Settings, upload};

/// The backup target: an object store, such as an S3 bucket or a directory, with names of the form
/// `a/b/c`.
///
/// A listing must include every object whose creation completed before the listing started. A call
/// that fails or is canceled may still take effect, possibly much later.
#[expect(async_fn_in_trait, reason = "the callers run on one thread")]
pub trait Target {
    /// Stores an object durably and atomically. If an object with this name already exists, the
    /// call succeeds without changing that object.
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), Error>;

    /// Returns the contents of an object.
    async fn read(&self, name: &str) -> Result<Bytes, Error>;

    /// Lists the objects in `folder` whose names sort after `after`, in any order. Both `after` and
    /// the returned names are relative to `folder`.
    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error>;

    /// Lists the top-level folders: the first component of every name that has more than one
    /// component.
    async fn folders(&self) -> Result<Vec<String>, Error>;

    /// Deletes objects, in any order. Names that do not exist are ignored.
    async fn remove(&self, names: Vec<String>) -> Result<(), Error>;
}

/// An error while writing or reading a backup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The backup target did not respond or rejected the request. A retry may succeed.
    #[error("{0}")]
    Target(String),
    /// The backup target does not permit deletions. Nothing was deleted, or only some objects.
    #[error("{0}")]
    Forbidden(String),
    /// The backup target has no room for the object. It may still have room for a checkpoint, which
    /// lets the retention delete older objects.
    #[error("{0}")]
    Full(String),
    /// The object with this name does not exist.
    #[error("the object {0} is missing")]
    Missing(String),
    /// An object is corrupt: its contents differ from what was written under its name.
    #[error("the object {name} is corrupt: {why}")]
    Corrupt {
        /// Name of the object.
        name: String,
        /// What is wrong with the object.
        why: String,
    },
    /// An object cannot be read with the configured encryption key, because it uses a different key
    /// or is not encrypted, or because no key is configured.
    #[error("the object {name} {why}")]
    OtherKey {
        /// Name of the object.
        name: String,
        /// The rest of the error message, such as "is not encrypted".
        why: String,
    },
    /// The backup lacks a range of log entries.
    #[error(
        "{folder} has no object with the entries {first} to {last}; the object was deleted or \
         never uploaded"
    )]
    Gap {
        /// The folder that should contain the entries.
        folder: String,
        /// Index of the first missing entry.
        first: u64,
        /// Index of the last missing entry.
        last: u64,
    },
    /// The backup has an unknown format, or was written by a different state machine.
    #[error("{0}")]
    Unsupported(String),
    /// An operation failed locally, for example on the disk or in the state machine.
    #[error("{0}")]
    Local(String),
}

impl Error {
    /// Returns the name of the affected object if the error concerns only one object. In that case,
    /// other objects may be able to provide the same data.
    const fn object(&self) -> Option<&String> {
        match self {
            Self::Missing(name) | Self::Corrupt { name, .. } | Self::OtherKey { name, .. } => {
                Some(name)
            }
            _ => None,
        }
    }

    fn corrupt(name: &str, why: impl ToString) -> Self {
        Self::Corrupt { name: name.into(), why: why.to_string() }
    }

    /// Returns a function that wraps a local error in the message "cannot {doing}: {error}".
    fn cannot<E: std::fmt::Display>(doing: &str) -> impl Fn(E) -> Self {
        move |error| Self::Local(format!("cannot {doing}: {error}"))
    }
}

/// Separates errors that make one object unusable from errors that must abort the whole operation.
///
/// The first kind is returned in the inner result and the second kind in the outer result. With
/// `or_unusable(result)?`, a caller therefore propagates an outage of the backup target, but
/// handles a missing or corrupt object itself.
fn or_unusable<T>(result: Result<T, Error>) -> Result<Result<T, Error>, Error> {
    match result {
        Err(error) if error.object().is_none() => Err(error),
        result => Ok(result),
    }
}
