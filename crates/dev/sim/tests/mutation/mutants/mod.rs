//! The list of mutants. Most of them reproduce a bug that once escaped the tests of a released
//! system.
//!
//! A mutant quotes the source lines that it replaces. Each quote must appear exactly once in its
//! file, so if you change such a line, you must also update the mutant. In the replacement,
//! `MUTATED` is true while the mutant is active.

mod backup;
mod consensus;
mod corruption;
mod database;
mod disk;
mod etcd_calls;
mod etcd_watches;
mod health;
mod idempotency;
mod kept_history;
mod membership;
mod operator;
mod server;
mod slowness;
mod snapshots;
mod state_files;
mod state_machine;
mod store;
mod users;
mod verification;

/// A deliberately injected bug.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mutant {
    /// The name by which `RAFT_MUTANT` selects the mutant.
    pub(crate) name: &'static str,
    /// A description of the bug.
    pub(crate) what: &'static str,
    /// The project and issue in which the bug appeared, or another reason to include it.
    pub(crate) escaped: &'static str,
    /// The checker that must catch the mutant.
    pub(crate) caught_by: &'static str,
    pub(crate) edits: &'static [Edit],
}

/// A replacement of lines in one file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Edit {
    /// The path of the file, relative to `crates/`.
    pub(crate) file: &'static str,
    pub(crate) find: &'static str,
    pub(crate) replace: &'static str,
}

/// Returns all mutants.
pub(crate) fn all() -> Vec<Mutant> {
    [
        consensus::ALL,
        membership::ALL,
        disk::ALL,
        corruption::ALL,
        server::ALL,
        slowness::ALL,
        snapshots::ALL,
        state_machine::ALL,
        database::ALL,
        store::ALL,
        etcd_calls::ALL,
        etcd_watches::ALL,
        state_files::ALL,
        kept_history::ALL,
        users::ALL,
        idempotency::ALL,
        verification::ALL,
        health::ALL,
        backup::ALL,
        operator::ALL,
    ]
    .concat()
}
