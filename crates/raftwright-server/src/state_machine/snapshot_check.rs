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
//! [`StateMachine::snapshot`] describes what can be checked for each kind of persistence.

use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use raftwright_log::{ListedFile, StateFiles};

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

/// Checks a snapshot by restoring it into an empty state machine returned by `create`.
pub(super) fn check<M: StateMachine>(
    snapshot: &dyn Snapshot,
    create: &dyn Fn() -> M,
) -> Result<(), CodecError> {
    without_panic(|| restore_and_compare(snapshot, create()))
}

/// Checks a checkpoint by restoring it into an empty state machine returned by `create`. The states
/// are not compared, because that would read all files twice.
pub(super) fn check_checkpoint<M: StateMachine>(
    checkpoint: &dyn Snapshot,
    dir: &StateFiles,
    files: &[ListedFile],
    create: &dyn Fn() -> M,
) -> Result<(), CodecError> {
    without_panic(|| {
        let mut bytes = Vec::new();
        checkpoint.write(&mut bytes).map_err(as_codec_error)?;
        let mut machine = create();
        (M::EXTENSIONS.use_files)(&mut machine, dir.clone());
        (M::EXTENSIONS.restore)(&mut machine, &mut &bytes[..], files.to_vec())
            .map_err(|error| CodecError::with_source("the checkpoint could not be restored", error))
    })
}

/// Runs a check, and turns a panic into an error.
fn without_panic(check: impl FnOnce() -> Result<(), CodecError>) -> Result<(), CodecError> {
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
) -> Result<(), CodecError> {
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes).map_err(as_codec_error)?;
    machine
        .restore(&mut &bytes[..])
        .map_err(|error| CodecError::with_source("the snapshot could not be restored", error))?;
    drop(bytes);

    let restored = machine.snapshot().map_err(as_codec_error)?;
    if ByteCounts::of(&*restored)? != ByteCounts::of(snapshot)? {
        return Err(CodecError::new(
            "restoring the snapshot produces a different state; `restore` must read everything \
             that `snapshot` writes",
        ));
    }
    Ok(())
}

/// Converts an error from capturing or writing a snapshot into a [`CodecError`].
pub(super) fn as_codec_error(error: io::Error) -> CodecError {
    error
        .downcast()
        .unwrap_or_else(|error| CodecError::with_source("the state cannot be encoded", error))
}

/// A histogram of the byte values that [`Snapshot::hash`] writes. Unlike a hash, the histogram does
/// not depend on the iteration order of a `HashMap`, which changes with every restore.
#[derive(PartialEq, Eq)]
struct ByteCounts([u64; 256]);

impl ByteCounts {
    fn of(snapshot: &dyn Snapshot) -> Result<Self, CodecError> {
        let mut counts = Self([0; 256]);
        snapshot.hash(&mut counts).map_err(as_codec_error)?;
        Ok(counts)
    }
}

impl Write for ByteCounts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for &byte in bytes {
            self.0[usize::from(byte)] += 1;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
