//! The continuous backup: a leader uploads its committed entries every second, and now and then a checkpoint. A restore
//! loads a checkpoint, and applies the entries after it. `docs/internals/backup.md` has the design.
//!
//! This crate makes the decisions, and has no runtime, clock or socket. It reaches the world through two traits, so the
//! simulator can delay, fail and kill it at each call: a [`Target`] stores objects, and a [`Leader`] has the data.
//!
//! - `names.rs` and `objects.rs` are the format, and `folder.rs` reads and writes the objects of one backup.
//! - [`upload`] writes a backup, [`restore`] reads it, and [`list`] says what can be restored.

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

mod folder;
mod list;
mod names;
mod objects;
mod restore;
mod upload;

use bytes::Bytes;

pub use list::{BackupSummary, backup_ids, list};
pub use restore::{
    HashComparison, Point, RestoreError, RestoreReport, RestoreRequest, RestoreStep, Restored,
    Until, restore,
};
pub use upload::{Leader, Progress, Settings, upload};

/// A place that stores objects under names such as `a/b/c`. A listing has every object whose creation has returned before
/// it began. A call that fails or is dropped may still take effect, also much later.
#[expect(async_fn_in_trait, reason = "the callers run on one thread")]
pub trait Target {
    /// Stores an object durably, whole or not at all. If the name exists, it changes nothing, and succeeds.
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), Error>;

    /// Returns the bytes of an object.
    async fn read(&self, name: &str) -> Result<Bytes, Error>;

    /// Returns the last parts of the names in a folder that sort after `after`, in any order.
    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error>;

    /// Returns the first parts of all names that have several.
    async fn folders(&self) -> Result<Vec<String>, Error>;

    /// Removes objects, in any order. A name that does not exist is no error.
    async fn remove(&self, names: Vec<String>) -> Result<(), Error>;
}

/// Reason why something could not be written to a backup, or read from it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The target does not answer, or refuses the call. Another attempt may succeed.
    #[error("{0}")]
    Target(String),
    /// The object with this name does not exist.
    #[error("the object {0} is missing")]
    Missing(String),
    /// An object has other bytes than were written under its name.
    #[error("the object {name} is damaged: {why}")]
    Damaged {
        /// Name of the object.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// An object needs another key, or none.
    #[error("the object {name} {why}")]
    OtherKey {
        /// Name of the object.
        name: String,
        /// How it is encrypted, such as "is not encrypted".
        why: String,
    },
    /// No object in this folder has these entries.
    #[error(
        "{folder} has no object with the entries {first} to {last}: it was removed, or never uploaded"
    )]
    Gap {
        /// Name of the folder.
        folder: String,
        /// First entry that is missing.
        first: u64,
        /// Last entry that is missing.
        last: u64,
    },
    /// The object with this name has an older format, and so has the whole backup.
    #[error(
        "the object {0} was written by version 0.4.0 or earlier, in a format that this version cannot read"
    )]
    TooOld(String),
    /// A newer version or another state machine has written the backup.
    #[error("{0}")]
    Unsupported(String),
    /// The disk or the state machine on this side has failed.
    #[error("{0}")]
    Local(String),
}

impl Error {
    /// Returns the name of the object, if the error is only of that one. Others may then take its place.
    const fn object(&self) -> Option<&String> {
        match self {
            Self::Missing(name) | Self::Damaged { name, .. } | Self::OtherKey { name, .. } => {
                Some(name)
            }
            _ => None,
        }
    }

    fn damaged(name: &str, why: impl ToString) -> Self {
        Self::Damaged { name: name.into(), why: why.to_string() }
    }

    /// Returns a function that describes the failure of an action on this side.
    fn cannot<E: std::fmt::Display>(doing: &str) -> impl Fn(E) -> Self {
        move |error| Self::Local(format!("cannot {doing}: {error}"))
    }
}

/// Moves the error of one object into the inner result.
fn or_unusable<T>(result: Result<T, Error>) -> Result<Result<T, Error>, Error> {
    match result {
        Err(error) if error.object().is_none() => Err(error),
        result => Ok(result),
    }
}
