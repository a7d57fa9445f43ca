//! The error that a failed determinism check returns.

use std::fmt;

/// Name of the environment variable that sets the seed of a check.
pub(super) const SEED_VARIABLE: &str = "RAFTWRIGHT_SEED";

/// Describes the first entry at which two instances of a state machine differed, or at which one of
/// them failed.
///
/// The message also shows the command and the differing values. `Debug` prints the same message as
/// `Display`, because `unwrap` and tests that return an error use `Debug`.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "entry {entry}: {what}\n  likely cause: {cause}\n  \
     to repeat this check, set {SEED_VARIABLE}={seed}"
)]
pub struct CheckError {
    /// The random seed of the check. To reproduce the failure, set the environment variable
    /// `RAFTWRIGHT_SEED` to this value.
    pub seed: u64,
    /// The index of the entry, starting at 1.
    pub entry: u64,
    /// The likely cause.
    pub cause: Cause,
    pub(super) what: String,
}

/// Likely cause of a [`CheckError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[non_exhaustive]
pub enum Cause {
    /// Different runs produce the same bytes in a different order, which is typical of iterating
    /// over a `HashMap`.
    #[display("iteration over a HashMap or HashSet; use a BTreeMap or BTreeSet")]
    Order,
    /// The results change when a second of real time passes, so the state machine probably reads a
    /// clock.
    #[display("the state machine reads a clock; use entry.time_ms instead")]
    Clock,
    /// The results differ between runs, and no other cause fits. The state machine may be using
    /// random numbers.
    #[display(
        "a random number, a high-resolution clock, a global variable, or a decision that depends \
         on HashMap order; use only the state and the entry"
    )]
    Chance,
    /// The results differ only after a snapshot is restored.
    #[display("a field is missing from the snapshot, or restore does not replace the whole state")]
    Restore,
    /// The results differ only after the database is closed and reopened.
    #[display(
        "commit does not persist the commit record and the whole state, or changes are persisted \
         before commit is called"
    )]
    Reopen,
    /// The results differ only if the database commits at different entries.
    #[display(
        "a result depends on when the database commits, for example because a command rolls back \
         the whole transaction"
    )]
    Commit,
    /// The results differ only if a snapshot is written after further entries have been applied.
    #[display(
        "the snapshot changes when later entries are applied; it must preserve the state at the \
         time it was taken"
    )]
    NotFrozen,
    /// A command, a response or the state cannot be encoded, or its bytes cannot be decoded again.
    #[display("the codec cannot represent this value; change its type, or use another codec")]
    Codec,
    /// The state machine returned an error or panicked.
    #[display(
        "an error or a panic stops the member; to reject a command, return a response that says so"
    )]
    Failed,
    /// The application's invariants do not hold after this entry.
    #[display("this command breaks an invariant of the state")]
    Invariant,
    /// The new release reaches another state than the old one, from the same entries.
    #[display(
        "the new release changes what an existing command does; raise VERSION, and keep the old \
         behavior while entry.version is lower"
    )]
    ChangedEffect,
    /// The new release gives another response than the old one to the same entry.
    #[display(
        "the new release changes a response; raise VERSION, and return the old response while \
         entry.version is lower, for example by leaving out a new field with skip_serializing_if"
    )]
    ChangedResponse,
    /// One release cannot read the other's snapshots or commands, or reads them as something else.
    #[display(
        "the releases encode a value differently; give new fields a default, remove nothing, keep \
         the old name of a field or variant with serde(rename) and not serde(alias), and raise VERSION"
    )]
    ChangedEncoding,
    /// After the upgrade is finished, a member that has applied all entries differs from one that has
    /// restored the old release's snapshot.
    #[display(
        "the new version depends on something that the old release's snapshot lacks, such as an index \
         that restore does not rebuild, or it is not deterministic; run check on the new release"
    )]
    AfterUpgrade,
}

impl fmt::Debug for CheckError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
