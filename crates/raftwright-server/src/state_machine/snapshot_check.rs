//! Verifies that a snapshot can be restored before the log entries that it covers are deleted.
//!
//! Checksums prove that the disk returns the bytes that were written, but not that `restore`
//! understands those bytes. Suppose `snapshot` writes a field that `restore` cannot parse. The
//! cluster runs normally and compacts its logs, and then every member fails at its next restart,
//! when the original commands are already gone.
//!
//! To catch such bugs, each snapshot is restored into a new state machine, and the two states are
//! compared. Every snapshot is checked because the bug may only appear with certain data.
//!
//! A restore must never change the live state. It would if the application's constructor returned a
//! handle to shared state, as in `start(move || handle.clone())`, and would undo the later commands.
//! [`Factory`] therefore creates a *witness* at startup, an instance that it never changes. If the
//! witness stops being empty, the instances share their state. From then on, snapshots fail, no
//! further instance is used, and the leader rejects commands. Looking at the witness does not call
//! the constructor, which might clear the shared state.
//!
//! [`StateMachine::snapshot`] describes what can be checked for each kind of persistence.

use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use xxhash_rust::xxh3::Xxh3Default;

use super::{CodecError, Snapshot, StateMachine};

/// A function that restores a snapshot into a new state machine, and fails if that does not work.
pub type SnapshotCheck = Box<dyn Fn(&dyn Snapshot) -> Result<(), CodecError> + Send>;

/// A placeholder for a snapshot that the state machine failed to capture. It returns the error when
/// it is written or hashed. The server therefore needs only one error path, whether a state machine
/// encodes its state in `snapshot` or later in `write`.
pub(super) struct FailedSnapshot(pub(super) CodecError);

impl Snapshot for FailedSnapshot {
    fn write(&self, _to: &mut dyn Write) -> io::Result<()> {
        Err(self.0.clone().into())
    }
}

/// The application's function that creates an empty state machine.
pub(super) type Constructor<M> = Box<dyn Fn() -> M + Send + Sync>;

/// Creates empty state machines with the application's constructor.
pub(super) struct Factory<M> {
    create: Constructor<M>,
    witness: M,
    /// The hash of the first instance before its first command, or `None` if it has no snapshot.
    empty_hash: Option<u64>,
    /// Whether the witness has ever had a different hash. This is never reset, because a shared
    /// state can become empty again.
    is_shared: AtomicBool,
}

impl<M: StateMachine> Factory<M> {
    /// Returns the factory, and the first state machine.
    pub(super) fn new(create: Constructor<M>) -> (Arc<Self>, M) {
        let (witness, first) = (create(), create());
        // Such an error is reported when a snapshot is due.
        let empty_hash = without_panic(|| hash_state(&first)).ok();
        (Arc::new(Self { create, witness, empty_hash, is_shared: false.into() }), first)
    }

    /// Creates an instance, unless the instances share their state.
    pub(super) fn create(&self) -> Result<M, CodecError> {
        self.detect_sharing();
        self.ensure_not_shared()?;
        Ok((self.create)())
    }

    /// Remembers if the witness is not empty.
    pub(super) fn detect_sharing(&self) {
        let hashed = without_panic(|| hash_state(&self.witness));
        // A state that cannot be encoded proves nothing. Its snapshot fails and reports the error.
        if hashed.is_ok_and(|hash| Some(hash) != self.empty_hash) {
            self.is_shared.store(true, Ordering::Relaxed);
        }
    }

    /// Fails if [`Self::detect_sharing`] has ever found that the instances share their state.
    pub(super) fn ensure_not_shared(&self) -> Result<(), CodecError> {
        if !self.is_shared.load(Ordering::Relaxed) {
            return Ok(());
        }
        Err(CodecError::new(
            "a new state machine is not empty; the function that is passed to `start` must return \
             the same empty state every time, and not a handle to shared state such as an `Arc`, or \
             a state with a timestamp; create initial data with a command",
        ))
    }

    /// Returns the check for a snapshot that has just been captured.
    ///
    /// Call this before the next command is applied, and not on the thread that runs the check. Only
    /// now is the witness certain to equal the snapshot if the instances share their state.
    pub(super) fn snapshot_check(self: &Arc<Self>) -> SnapshotCheck {
        self.detect_sharing();
        let factory = Arc::clone(self);
        Box::new(move |snapshot| {
            without_panic(|| {
                let expected = hash(snapshot)?;
                factory.ensure_not_shared()?;
                // An empty state could hide that it is shared, so it is not restored.
                if factory.empty_hash == Some(expected) {
                    return Ok(());
                }
                restore_and_compare(snapshot, factory.create()?, expected)
            })
        })
    }
}

/// Runs a check, and turns a panic into an error.
fn without_panic<T>(check: impl FnOnce() -> Result<T, CodecError>) -> Result<T, CodecError> {
    // It is safe to continue after a panic, because only the temporary state machine is modified.
    match catch_unwind(AssertUnwindSafe(check)) {
        Ok(result) => result,
        Err(_panic) => Err(CodecError::new(
            "the state machine panicked while its snapshot was written or restored",
        )),
    }
}

fn restore_and_compare<M: StateMachine>(
    snapshot: &dyn Snapshot,
    mut machine: M,
    expected: u64,
) -> Result<(), CodecError> {
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).map_err(as_codec_error)?;
    // A snapshot file is read in pieces, so a `restore` must not expect everything from one `read`.
    let (first, rest) = bytes.split_at(bytes.len().min(64 * 1024));
    machine
        .restore(&mut first.chain(rest))
        .map_err(|error| CodecError::with_source("the snapshot could not be restored", error))?;
    drop(bytes);

    if hash_state(&machine)? != expected {
        return Err(CodecError::new(
            "restoring the snapshot produces a different state; `restore` must read everything \
             that `snapshot` writes, and equal states must produce equal bytes, so sort the \
             entries of a HashMap or HashSet",
        ));
    }
    Ok(())
}

fn hash_state(machine: &impl StateMachine) -> Result<u64, CodecError> {
    hash(&*machine.snapshot().map_err(as_codec_error)?)
}

/// Hashes a snapshot by the rule with which members compare their states.
fn hash(snapshot: &dyn Snapshot) -> Result<u64, CodecError> {
    let mut hasher = Xxh3Default::new();
    snapshot.hash(&mut hasher).map_err(as_codec_error)?;
    Ok(hasher.digest())
}

/// Converts an error from capturing or writing a snapshot into a [`CodecError`].
pub(super) fn as_codec_error(error: io::Error) -> CodecError {
    error
        .downcast()
        .unwrap_or_else(|error| CodecError::with_source("the state cannot be encoded", error))
}
