//! The mutants, and the lines of code that they replace. Most of them once escaped the tests
//! of a released system.
//!
//! A mutant quotes the lines that it replaces. Each quoted text must appear exactly once in its
//! file, so a change of such a line requires a change of the mutant. In the new lines, `MUTATED`
//! is true if the fault is active.

mod backup;
mod consensus;
mod damage;
mod database;
mod disk;
mod idempotency;
mod membership;
mod server;
mod slowness;
mod snapshots;
mod standby;
mod state_files;
mod state_machine;
mod store;
mod users;
mod verification;

/// A fault.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mutant {
    /// The name, which `RAFT_MUTANT` selects.
    pub(crate) name: &'static str,
    /// A description of the fault.
    pub(crate) what: &'static str,
    /// The project and issue where it escaped, or the reason to include it.
    pub(crate) escaped: &'static str,
    /// The checker that must find it.
    pub(crate) caught_by: &'static str,
    pub(crate) edits: &'static [Edit],
}

/// A replacement of lines in one file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Edit {
    /// The path below `crates/`.
    pub(crate) file: &'static str,
    pub(crate) find: &'static str,
    pub(crate) replace: &'static str,
}

/// All mutants.
pub(crate) fn all() -> Vec<Mutant> {
    [
        consensus::ALL,
        membership::ALL,
        disk::ALL,
        damage::ALL,
        server::ALL,
        slowness::ALL,
        snapshots::ALL,
        state_machine::ALL,
        database::ALL,
        store::ALL,
        state_files::ALL,
        users::ALL,
        idempotency::ALL,
        verification::ALL,
        standby::ALL,
        backup::ALL,
    ]
    .concat()
}
