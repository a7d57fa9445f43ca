//! The result of a check that has failed.

use std::fmt;

/// Name of the environment variable that sets the seed of a check.
pub(super) const SEED_VARIABLE: &str = "RAFTWRIGHT_SEED";

/// The first entry at which two state machines differ, or at which one fails. Its text also shows the command and the
/// values that differ. `Debug` prints the same text, because `unwrap` and tests that return the error use `Debug`.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "entry {entry}: {what}\n  likely cause: {cause}\n  to repeat this check, set {SEED_VARIABLE}={seed}"
)]
pub struct CheckError {
    /// Seed of the commands. To repeat the check, set the environment variable `RAFTWRIGHT_SEED` to it.
    pub seed: u64,
    /// Index of the entry, from 1.
    pub entry: u64,
    /// The likely cause.
    pub cause: Cause,
    pub(super) what: String,
}

/// Likely cause of a [`CheckError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum Cause {
    /// Runs produce the same bytes in different orders, as iteration over a `HashMap` does.
    #[display("iteration over a HashMap or HashSet; use a BTreeMap or BTreeSet")]
    Order,
    /// Runs agree unless a second of real time passes.
    #[display("a clock; use entry.time_ms")]
    Clock,
    /// Runs differ, and none of the other causes fits. The state machine may use a random number.
    #[display(
        "a random number, a fine clock, a global variable, or a choice by the order of a HashMap; \
         use only the state and the entry"
    )]
    Chance,
    /// Runs agree unless a snapshot is restored.
    #[display("a field is missing from the snapshot, or restore does not replace the whole state")]
    Restore,
    /// Runs agree unless [`reclaim`](crate::state_machine::Maintenance::reclaim) is called.
    #[display("reclaim changes the replicated state; it may only do work that nobody sees")]
    Reclaim,
    /// Runs agree unless the database is closed and opened again.
    #[display(
        "commit does not store the commit record and the whole state, or changes are stored without commit"
    )]
    Reopen,
    /// Runs agree unless the database commits after different entries.
    #[display(
        "a result depends on where commits fall, as after a rollback of the whole transaction"
    )]
    Commit,
    /// Runs agree unless a snapshot is written after further entries.
    #[display(
        "the snapshot is not frozen: it must keep the state of the moment in which it was taken"
    )]
    NotFrozen,
    /// A command, a response or the state cannot be encoded, or its bytes cannot be decoded again.
    #[display(
        "the encoding cannot represent this value; change its type, or implement Codec with another format"
    )]
    Codec,
    /// The state machine returned an error or panicked.
    #[display(
        "a command that cannot be carried out needs a response; after an error or a panic, a member stops"
    )]
    Failed,
}

impl fmt::Debug for CheckError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
