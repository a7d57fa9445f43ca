//! Loads a member's state at startup, and checks that the database of a
//! [`DiskStateMachine`](crate::DiskStateMachine) matches the log.
//!
//! A state machine without a database is restored from its newest usable snapshot. A database is
//! normally used as it is, but it is stored separately from the log, so the operator may have
//! paired it with the wrong data directory. The log must continue where the database ends. For
//! example, if the log begins after entry 100 and ends at entry 150:
//!
//! ```text
//! database ends at   result
//! entry 120          entries 121 to 150 can be replayed, if the log has the same term at 120
//! entry 80           Mismatch::Behind: entries 81 to 100 are no longer in the log
//! entry 170          Mismatch::Ahead: the log is missing entries that were already applied
//! ```
//!
//! If a snapshot file is newer than the database, the database is first restored from that file.
//! This happens when the installation of a leader's snapshot was interrupted, and at the first
//! startup of a restored or recovered cluster.

use std::io;

use raftwright_core::{Index, LogId};
use raftwright_log::{
    DataDir, Log, NodeState, RecoveredLog, SnapshotError, SnapshotReader, Snapshots,
};
use thiserror::Error;

use crate::notice::Notice;
use crate::replica::{CommitRecord, Database, Machine, decode_superseded};
use crate::state_machine::{DynStateMachine, Persistence};
use crate::storage::newer_snapshot::continue_from_newer_snapshot;
use crate::storage::snapshots::{
    notices_of_unusable_snapshots, restore_first_usable_snapshot, restore_without_state,
};

/// Advice for the operator when the database does not match the log.
const REMEDY: &str = "start the node with a matching database and data directory; if either is \
                      lost, remove both and replace this member with the new node";

/// The reason why a member's state cannot be loaded.
#[derive(Debug, Error)]
pub enum LoadError {
    /// No snapshot can be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The state machine returned an error, or its commit record cannot be read.
    #[error("cannot use the database: {0}")]
    StateMachine(#[from] io::Error),
    /// The database does not belong to the data directory. The database was not modified.
    #[error("{0}; {REMEDY}")]
    Mismatch(#[from] Mismatch),
    /// Disaster recovery has modified the database, but the data directory predates that recovery.
    #[error(
        "the database was modified by a disaster recovery, but this data directory predates the \
         recovery; start the node with the recovered directory or run the recovery again"
    )]
    Recovered,
}

impl LoadError {
    /// Returns `true` if the error is caused by corruption in the data directory, which a repair
    /// can fix. `log` is the log that was recovered from that directory.
    #[must_use]
    pub const fn is_corruption(&self, log: &RecoveredLog) -> bool {
        match self {
            Self::Snapshot(SnapshotError::Corrupt { .. }) => true,
            Self::Mismatch(Mismatch::Ahead(..) | Mismatch::OtherHistory(_)) => {
                log.last_lost_id.is_some()
            }
            _ => false,
        }
    }
}

/// Describes how a database fails to match a data directory.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Mismatch {
    /// The data directory is new, but the database already contains state.
    #[error("the database contains the state of a cluster, but the data directory is new")]
    NewDirectory,
    /// The database (first ID) and the data directory (second ID) belong to different clusters.
    #[error("the database belongs to cluster {0:032x}, but the data directory to {1:032x}")]
    OtherCluster(u128, u128),
    /// The database has applied the given entry, but the log ends at the given, lower index.
    #[error("the database is ahead of the log: it has entry {0}, but the log ends at index {1}")]
    Ahead(LogId, Index),
    /// There is a gap: the database ends at the first given entry, but the log only begins after
    /// the second.
    #[error("the database is behind the log: it ends at entry {0}, but the log begins after {1}")]
    Behind(LogId, LogId),
    /// The database has no commit record, but the log has been compacted up to the given entry.
    #[error("the database is empty, but the log has been compacted up to entry {0}")]
    Empty(LogId),
    /// The database ends at the given entry, but the log has a different term at that index.
    #[error("the database ends at entry {0}, but the log has a different term at that index")]
    OtherHistory(LogId),
}

/// Tells the data directory whether the state machine has a database. If it does, the database
/// covers the compacted part of the log, so no snapshot file is required. Must be called before the
/// log is opened.
///
/// # Errors
/// Fails if the directory is new but the database is not.
pub fn attach(dir: &mut DataDir, machine: &dyn DynStateMachine) -> Result<(), LoadError> {
    dir.set_has_database(machine.machine_type().persistence() == Persistence::Database);
    if matches!(dir.identity(), NodeState::New { .. }) && machine.committed()?.is_some() {
        return Err(Mismatch::NewDirectory.into());
    }
    Ok(())
}

/// Loads a member's state at startup, from its database or its newest usable snapshot. If that snapshot
/// is ahead of the log, the log continues after it. Returns messages for the operator.
///
/// # Errors
/// Fails if neither the database nor a snapshot reaches the beginning of the log, or if the
/// database does not match the log.
pub fn load_state(log: &mut Log, machine: &mut Machine) -> Result<Vec<Notice>, LoadError> {
    machine.set_files(log.snapshots.state_files());
    let mut notices = continue_from_newer_snapshot(log, machine)?;
    notices.extend(load_within_log(&log.recovered, &log.snapshots, machine)?);
    Ok(notices)
}

/// The part of [`load_state`] that does not change the log.
///
/// # Errors
/// As for [`load_state`].
pub fn load_within_log(
    log: &RecoveredLog,
    snapshots: &Snapshots,
    machine: &mut Machine,
) -> Result<Vec<Notice>, LoadError> {
    load(log, snapshots, machine, false)
}

/// Like [`load_state`]. If `is_recovery` is `true`, this also accepts a database that an
/// interrupted disaster recovery has already modified.
pub(super) fn load(
    log: &RecoveredLog,
    snapshots: &Snapshots,
    machine: &mut Machine,
    is_recovery: bool,
) -> Result<Vec<Notice>, LoadError> {
    if machine.persistence() != Persistence::Database {
        return Ok(restore_first_usable_snapshot(log, snapshots, machine, !is_recovery)?);
    }

    let cluster = snapshots.cluster();
    let record = own_commit_record(log, snapshots, machine)?;
    if !is_recovery && record.as_ref().is_some_and(|record| record.is_recovered) {
        return Err(LoadError::Recovered);
    }

    // Resume from the database's last commit. A member that was removed and added again already has
    // its database loaded, and continues with its open transaction instead.
    if machine.database.is_none() {
        let at = record.as_ref().map_or_else(LogId::default, |record| record.at);
        if let Some(CommitRecord { own, .. }) = &record {
            machine.restore_without_state(at, own)?;
        }
        machine.summary.database = Some(Database { cluster, at, record_bytes: 0 });
    }

    // If a snapshot file is newer than the database, restore the database from that file.
    let mut faults = Vec::new();
    if let Some((mut newer, file)) = newer_snapshot(log, snapshots, machine, &mut faults) {
        newer.fill_database(&file).map_err(io::Error::other)?;
        *machine = newer;
    }

    let at = machine.database.map_or_else(LogId::default, |database| database.at);
    if let Err(mismatch) = check_log_continues(at, log) {
        // If a newer snapshot file could not be used, report that error, because it is the real
        // cause of the mismatch. The file may be readable at the next startup.
        return Err(match faults.into_iter().next() {
            Some(fault) => LoadError::Snapshot(fault),
            None => LoadError::Mismatch(mismatch),
        });
    }
    machine.refresh();
    Ok(notices_of_unusable_snapshots(&faults))
}

/// Returns the database's commit record if it belongs to this cluster. Returns `None` if the
/// database has no record, or if this cluster was recovered from that database and its first
/// snapshot will replace it.
fn own_commit_record(
    log: &RecoveredLog,
    snapshots: &Snapshots,
    machine: &Machine,
) -> Result<Option<CommitRecord>, LoadError> {
    let Some(record) = machine.read_commit_record()? else { return Ok(None) };
    let cluster = snapshots.cluster();
    if record.cluster == cluster {
        return Ok(Some(record));
    }
    if is_superseded(&record, log, snapshots)? {
        return Ok(None);
    }
    Err(Mismatch::OtherCluster(record.cluster, cluster).into())
}

/// Returns `true` if the log's snapshot is the first snapshot of a cluster that was recovered from
/// the database with this commit record.
fn is_superseded(
    record: &CommitRecord,
    log: &RecoveredLog,
    snapshots: &Snapshots,
) -> Result<bool, LoadError> {
    let Some(first) = log.snapshot else { return Ok(false) };
    let own = snapshots.open(first)?.contents()?.take_server_bytes();
    Ok(decode_superseded(&own)? == Some(record.hash))
}

/// Finds the newest intact snapshot that is ahead of the applied index. Returns the open file, and
/// a `Machine` into which everything except the state machine's own data has been restored. Errors
/// from unusable snapshots are added to `faults`.
///
/// The whole file is verified first, because a restore into the database cannot be undone.
fn newer_snapshot(
    log: &RecoveredLog,
    snapshots: &Snapshots,
    machine: &Machine,
    faults: &mut Vec<SnapshotError>,
) -> Option<(Machine, SnapshotReader)> {
    let open = |id: &LogId| {
        let mut newer = machine.fresh();
        let file = snapshots.open(*id)?;
        file.verify()?;
        restore_without_state(&file, &mut newer)?;
        Ok((newer, file))
    };
    let ids = log.snapshot.iter().chain(&log.older_snapshots);
    for id in ids.filter(|id| id.index > machine.applied()) {
        match open(id) {
            Ok(newer) => return Some(newer),
            Err(fault) => faults.push(fault),
        }
    }
    None
}

/// Checks that the log continues from a database whose last applied entry is `at`.
fn check_log_continues(at: LogId, log: &RecoveredLog) -> Result<(), Mismatch> {
    if at.index > log.last_index {
        return Err(Mismatch::Ahead(at, log.last_index));
    }
    if at.index < log.start.index {
        if at.index == Index(0) {
            return Err(Mismatch::Empty(log.start));
        }
        return Err(Mismatch::Behind(at, log.start));
    }
    if let Some((_, term)) = log.term_starts.iter().rfind(|(first, _)| *first <= at.index)
        && *term != at.term
    {
        return Err(Mismatch::OtherHistory(at));
    }
    Ok(())
}
