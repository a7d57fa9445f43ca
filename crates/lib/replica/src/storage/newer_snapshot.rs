//! Continues from a snapshot that is ahead of the log.
//!
//! A snapshot contains only committed entries, so one that the log does not reach is never wrong. Either
//! a crash has interrupted its installation, or the log has lost its end. In both cases, the member
//! resets its log to the snapshot, as it does when it installs one.

use raftwright_core::{Index, LogId};
use raftwright_log::{Log, RecoveredLog, SnapshotError, Snapshots, Write, WriteError};

use crate::notice::Notice;
use crate::replica::Machine;
use crate::state_machine::Persistence;
use crate::storage::snapshots::{
    notices_of_unusable_snapshots, restore_from_reader, restore_without_state,
};

/// Resets the log to the newest usable snapshot that is ahead of it, if there is one. Returns messages
/// for the operator.
pub(super) fn continue_from_newer_snapshot(
    log: &mut Log,
    machine: &Machine,
) -> Result<Vec<Notice>, SnapshotError> {
    let (found, mut notices) = find_newer_snapshot(&log.recovered, &log.snapshots, machine)?;
    if let Some(at) = found {
        let last = log.recovered.last_index;
        reset_log(log, at)?;
        let what = format!("the snapshot at {at} is ahead of the log, which ends at index {last}");
        notices.push(Notice::Fact(format!("{what}; continuing from the snapshot")));
    }
    Ok(notices)
}

/// Returns the newest snapshot that is ahead of the log and that a machine like `template` can restore,
/// and a warning for each newer one. A diverged log is never given up, so it has no such snapshot.
///
/// # Errors
/// Fails if such a snapshot cannot be read, or if it is unusable and nothing else covers the compacted
/// part of the log.
pub fn find_newer_snapshot(
    log: &RecoveredLog,
    snapshots: &Snapshots,
    template: &Machine,
) -> Result<(Option<LogId>, Vec<Notice>), SnapshotError> {
    let has_database = template.persistence() == Persistence::Database;
    let is_needed = log.snapshot.is_none() && log.start.index > Index(0) && !has_database;
    let mut faults = Vec::new();
    for id in log.newer_snapshots.iter().filter(|_| log.diverged_at.is_none() || is_needed) {
        let restored = snapshots.open(*id).and_then(|file| {
            if !has_database {
                return restore_from_reader(&file, &mut template.fresh());
            }
            file.verify()?;
            restore_without_state(&file, &mut template.fresh())
        });
        match restored {
            Ok(()) => return Ok((Some(*id), notices_of_unusable_snapshots(&faults))),
            Err(fault @ SnapshotError::Io { .. }) => return Err(fault),
            Err(fault) => faults.push(fault),
        }
    }
    if is_needed && let Some(fault) = faults.pop() {
        return Err(fault);
    }
    Ok((None, notices_of_unusable_snapshots(&faults)))
}

/// Makes a log that was just opened begin after the committed entry `at`.
pub(super) fn reset_log(log: &mut Log, at: LogId) -> Result<(), SnapshotError> {
    log.recovered.continue_after(at);
    let write = Write {
        hard_state: Some(log.recovered.hard_state),
        reset: Some(at),
        first: at.index.next(),
        commit_hint: at.index,
        is_log_complete: log.recovered.last_lost_id.is_none(),
        ..Write::default()
    };
    let path = log.snapshots.path();
    match log.writer.write(&[write]) {
        Ok(_) => Ok(()),
        Err(WriteError::NoSpace { path, .. }) => Err(SnapshotError::NoSpace { path }),
        Err(WriteError::Failed(source)) => {
            Err(SnapshotError::Io { doing: "start a new log", path, source })
        }
    }
}
