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
//! The check must never change the live state. It would if the application's constructor returned a
//! handle to shared state, as in `start(move || handle.clone())`, because restoring a snapshot would
//! then undo the later commands. [`Factory`] therefore restores only if new instances are still empty.
//!
//! [`StateMachine::snapshot`] describes what can be checked for each kind of persistence.

use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use raftwright_log::{ListedFile, StateFiles};
use xxhash_rust::xxh3::Xxh3Default;

use super::{CodecError, Snapshot, StateMachine};

/// A function that restores a snapshot into a new state machine, and fails if that does not work.
/// It also receives the directory for state files, and the files that the snapshot lists.
pub type SnapshotCheck =
    Box<dyn Fn(&dyn Snapshot, &StateFiles, &[ListedFile]) -> Result<(), CodecError> + Send>;

/// A placeholder for a snapshot that the state machine failed to capture. It returns the error when
/// it is written or hashed. The server therefore needs only one error path, whether a state machine
/// encodes its state in `snapshot` or later in `write`.
pub(super) struct FailedSnapshot(pub(super) CodecError);

impl Snapshot for FailedSnapshot {
    fn write(&self, _to: &mut dyn Write) -> io::Result<()> {
        Err(self.0.clone().into())
    }
}

/// Creates empty state machines with the application's constructor.
pub(super) struct Factory<M> {
    pub(super) create: Box<dyn Fn() -> M + Send + Sync>,
    /// The hash of the first instance before its first command, or `None` if it has no snapshot.
    empty_hash: Option<u64>,
}

impl<M: StateMachine> Factory<M> {
    /// Returns the factory, and the first state machine.
    pub(super) fn new(create: impl Fn() -> M + Send + Sync + 'static) -> (Arc<Self>, M) {
        let first = create();
        // Such an error is reported when a snapshot is due.
        let empty_hash = without_panic(|| hash_state(&first)).ok();
        (Arc::new(Self { create: Box::new(create), empty_hash }), first)
    }

    /// Returns the check for a snapshot that has just been captured. Call this before the next command
    /// is applied: if instances share their state, a new one then equals the snapshot.
    pub(super) fn snapshot_check(self: &Arc<Self>) -> SnapshotCheck {
        let (factory, is_empty) = (Arc::clone(self), self.check_new_instance());
        Box::new(move |snapshot, _, _| {
            without_panic(|| {
                let expected = hash(snapshot)?;
                is_empty.clone()?;
                // Only an empty snapshot could hide that the state is shared.
                if Some(expected) == factory.empty_hash {
                    return Ok(());
                }
                restore_and_compare(snapshot, (factory.create)(), expected)
            })
        })
    }

    /// Like [`Self::snapshot_check`], but for a checkpoint. The states are not compared, because that
    /// would read all files twice.
    pub(super) fn checkpoint_check(self: &Arc<Self>) -> SnapshotCheck {
        let (factory, is_empty) = (Arc::clone(self), self.check_new_instance());
        Box::new(move |checkpoint, dir, files| {
            is_empty.clone()?;
            without_panic(|| {
                let mut bytes = Vec::new();
                checkpoint.write(&mut bytes).map_err(as_codec_error)?;
                let mut machine = (factory.create)();
                (M::EXTENSIONS.use_files)(&mut machine, dir.clone());
                (M::EXTENSIONS.restore)(&mut machine, &mut &bytes[..], files.to_vec()).map_err(
                    |error| CodecError::with_source("the checkpoint could not be restored", error),
                )
            })
        })
    }

    /// Checks that a new instance is as empty as the first one was.
    fn check_new_instance(&self) -> Result<(), CodecError> {
        // If the empty state has no snapshot, a new instance must have none either.
        if without_panic(|| hash_state(&(self.create)())).ok() == self.empty_hash {
            return Ok(());
        }
        Err(CodecError::new(
            "a new state machine is not empty; the function that is passed to `start` must return \
             the same empty state every time, and not a handle to shared state such as an `Arc`",
        ))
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
    machine
        .restore(&mut &bytes[..])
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
