//! A secret that a waiting server has created for itself, and that no cluster uses yet.
//!
//! A server that other machines can reach needs a secret before it is known whether it will create
//! a cluster or join one. A join token may replace such a secret, but never that of a cluster. So a
//! copy next to the file marks the secret as unused, until a server becomes a member with it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raftwright::Secret;

use crate::errors::Problem;
use crate::secret;

/// The file of a secret that no cluster uses yet.
#[derive(Debug)]
pub(super) struct UnusedSecret(PathBuf);

impl UnusedSecret {
    /// Creates a new secret in this file, which must not exist.
    pub(super) fn create(file: PathBuf) -> Result<Self, Problem> {
        let (unused, text) = (Self(file), Secret::create());
        // The mark comes first, so that a crash leaves no secret without it.
        let created = remove(&unused.mark())
            .and_then(|()| secret::create_file(&unused.mark(), &text))
            .and_then(|()| secret::create_file(&unused.0, &text));
        created.map_err(|error| secret::creation_problem(&unused.0, &error))?;
        Ok(unused)
    }

    /// Returns the secret of this process, if it is marked as unused. `named` is its file, if given.
    pub(super) fn find(named: Option<&Path>) -> Option<Self> {
        let unused = Self(secret::file_to_create(named).ok()?);
        (secret::read(&unused.mark()).ok()? == secret::find(named).ok()?).then_some(unused)
    }

    /// Makes it the secret of a cluster, which no join token replaces.
    pub(super) fn keep(&self) -> io::Result<()> {
        remove(&self.mark())
    }

    /// Deletes the secret, to make room for that of a cluster.
    pub(super) fn discard(self) -> Result<(), Problem> {
        let removed = remove(&self.0).and_then(|()| remove(&self.mark()));
        removed.map_err(|error| secret::creation_problem(&self.0, &error))
    }

    fn mark(&self) -> PathBuf {
        self.0.with_added_extension("unused")
    }
}

/// Removes a file, if it exists.
fn remove(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
