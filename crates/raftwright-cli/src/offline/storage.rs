//! Memory and scratch files of a store that no server runs.

use std::env;
use std::path::Path;
use std::sync::Arc;

use raftwright::budget::available_memory;
use raftwright::state_machine::StateFiles;
use raftwright_store::{Storage, StorageOptions, Store};

use crate::errors::Problem;
use crate::exit::Exit;

/// Returns the sizes that a server on this machine has by default.
pub(crate) fn offline_storage() -> Arc<Storage> {
    Storage::new(StorageOptions::for_memory(available_memory()))
}

pub(crate) fn offline_store() -> Store {
    Store::default().with_storage(&offline_storage())
}

/// Returns a place for files without names, on the volume that has this directory, or will have it.
pub(crate) fn scratch_files(dir: &Path) -> Result<StateFiles, Problem> {
    raftwright::frontend::scratch_files(dir).map_err(|error| {
        Problem::new(Exit::Io, format!("{}: cannot open: {error}", dir.display()))
            .hint("check the owner and permissions of the directory, and of its parent")
    })
}

/// Like [`scratch_files`], for a command that only reads.
pub(crate) fn temporary_files() -> Result<StateFiles, Problem> {
    scratch_files(&env::temp_dir())
}
