//! The result of a check that has failed.

use std::fmt;

/// Name of the environment variable that sets the seed of a check.
pub(super) const SEED_VARIABLE: &str = "RAFTWRIGHT_SEED";

/// The first entry at which two state machines differ, or at which one fails. Its text also has the command and what
/// differs. `Debug` prints that text too, for `unwrap` and for tests that return the error.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// Each run has the same bytes in another order, as from a `HashMap`.
    Order,
    /// Runs agree unless a second passes.
    Clock,
    /// Runs differ for no visible reason, as with a random number.
    Chance,
    /// Runs agree unless a snapshot is restored.
    Restore,
    /// Runs agree unless [`StateMachine::tidy`](crate::StateMachine::tidy) is called.
    Tidy,
    /// Runs agree unless the database is opened again.
    Reopen,
    /// The state machine returned an error or panicked, or a command cannot be decoded.
    Failed,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Order => "iteration over a HashMap or HashSet; use a BTreeMap or BTreeSet",
            Self::Clock => "a clock; use entry.time_ms",
            Self::Chance => {
                "a random number, a fine clock, a global variable, or a choice by the order of a HashMap; \
                 use only the state and the entry"
            }
            Self::Restore => {
                "a field is missing from the snapshot, or restore does not replace the whole state"
            }
            Self::Tidy => "tidy changes the replicated state; it may only do work that nobody sees",
            Self::Reopen => {
                "commit does not store the checkpoint and the whole state, or changes are stored without commit"
            }
            Self::Failed => {
                "a command that cannot be carried out needs a response; after an error or a panic, a member stops"
            }
        })
    }
}

impl fmt::Debug for CheckError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
