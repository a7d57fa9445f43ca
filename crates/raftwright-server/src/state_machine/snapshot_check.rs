//! Proof that a snapshot can be restored, before it replaces any part of the log.
//!
//! Checksums show that the disk returns the bytes that were written. They do not show that `restore` understands
//! those bytes. A state machine whose `snapshot` and `restore` disagree works until the first restart after a
//! compaction, and then fails on all members at once. The fault may depend on the data, so every snapshot is checked.

use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::{CodecError, Snapshot, StateMachine};

/// Restores a snapshot into a new state machine, and returns an error unless that gives the same state.
pub type SnapshotCheck = Box<dyn Fn(&dyn Snapshot) -> Result<(), CodecError> + Send>;

/// Takes the place of a snapshot that the state machine could not take. It fails when it is written or hashed, so
/// that the failure is handled like that of a snapshot which is encoded only then.
pub(super) struct FailedSnapshot(pub(super) CodecError);

impl Snapshot for FailedSnapshot {
    fn write(&self, _to: &mut dyn Write) -> io::Result<()> {
        Err(self.0.clone().into())
    }
}

/// Checks a snapshot by restoring it into an empty state machine from `create`.
pub(super) fn check<M: StateMachine>(
    snapshot: &dyn Snapshot,
    create: &dyn Fn() -> M,
) -> Result<(), CodecError> {
    // A panic leaves nothing half changed, because only the new state machine is modified.
    catch_unwind(AssertUnwindSafe(|| restore_and_compare(snapshot, create()))).unwrap_or_else(
        |_| {
            Err(CodecError::new(
                "the state machine panicked while its snapshot was written or restored",
            ))
        },
    )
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
            "restoring the snapshot gives a different state; `restore` must read all that `snapshot` writes",
        ));
    }
    Ok(())
}

/// Converts the error with which a state machine failed to take or write a snapshot.
pub(super) fn as_codec_error(error: io::Error) -> CodecError {
    error
        .downcast()
        .unwrap_or_else(|error| CodecError::with_source("the state cannot be encoded", error))
}

/// How often each byte value occurs in what [`Snapshot::hash`] writes. Unlike a hash, this does not depend on the
/// order of a `HashMap`, which changes with each restore.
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
