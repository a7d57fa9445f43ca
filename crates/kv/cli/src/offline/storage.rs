//! Provides the memory settings and scratch files for a store that a command opens without a
//! server.

use std::env;
use std::path::Path;
use std::sync::Arc;

use raftwright::internal::budget::available_memory;
use raftwright_replica::StateFiles;
use raftwright_store::{Storage, StorageOptions, Store};

use crate::errors::Problem;
use crate::exit::Exit;

/// Returns storage with the same memory settings that a server on this machine would use by
/// default.
pub(crate) fn offline_storage() -> Arc<Storage> {
    Storage::new(StorageOptions::for_memory(available_memory()))
}

pub(crate) fn offline_store() -> Store {
    Store::default().with_storage(&offline_storage())
}

/// Returns a location for anonymous scratch files on the same volume as `dir`. `dir` does not have
/// to exist yet.
pub(crate) fn scratch_files(dir: &Path) -> Result<StateFiles, Problem> {
    raftwright::internal::scratch_files(dir).map_err(|error| {
        Problem::new(Exit::Io, format!("{}: cannot open: {error}", dir.display()))
            .hint("check the owner and permissions of the directory and its parent")
    })
}

/// Like [`scratch_files`], but uses the temporary directory. This is for commands that must not
/// write to the data directory.
pub(crate) fn temporary_files() -> Result<StateFiles, Problem> {
    scratch_files(&env::temp_dir())
}
