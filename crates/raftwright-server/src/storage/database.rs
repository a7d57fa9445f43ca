//! Loading of the state when a member starts. The database of a [state machine on disk](crate::DiskStateMachine) must
//! match the log.
//!
//! The database is used as it is, unless a snapshot file is newer. Such a file is a leader's snapshot whose
//! installation was interrupted, or the first snapshot of a restored or recovered cluster.

use std::io;

use raftwright_core::{Index, LogId};
use raftwright_log::{DataDir, NodeState, RecoveredLog, SnapshotError, SnapshotReader, Snapshots};
use thiserror::Error;

use crate::notice::Notice;
use crate::replica::{CommitRecord, Database, Machine, decode_superseded};
use crate::state_machine::{DynStateMachine, Persistence};
use crate::storage::snapshots::{
    notices_of_unusable_snapshots, restore_first_usable_snapshot, restore_without_state,
};

/// Remedy for a database that does not fit its log.
const REMEDY: &str = "start with the database and the data directory that belong together; if one of \
                      them is lost, remove both, and let the new node replace this member";

/// Reason why a state machine cannot continue from the data of its member.
#[derive(Debug, Error)]
pub enum LoadError {
    /// No snapshot can be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The state machine returned an error, or its commit record cannot be read.
    #[error("cannot use the database: {0}")]
    StateMachine(#[from] io::Error),
    /// The database does not belong to the data directory. It was not changed.
    #[error("{0}; {REMEDY}")]
    Mismatch(#[from] Mismatch),
    /// The database was changed by a recovery, and the data directory was not.
    #[error(
        "the database was changed by a recovery, and this data directory is from before it; start \
         with the recovered directory, or run the recovery again"
    )]
    Recovered,
}

impl LoadError {
    /// Returns `true` if the cause is damage in the data directory with this log, which a repair mends.
    #[must_use]
    pub const fn is_damage(&self, log: &RecoveredLog) -> bool {
        match self {
            Self::Snapshot(SnapshotError::Damaged { .. }) => true,
            Self::Mismatch(Mismatch::Ahead(..) | Mismatch::OtherHistory(_)) => {
                log.lost_through.is_some()
            }
            _ => false,
        }
    }
}

/// The way in which a database does not belong to a data directory.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Mismatch {
    /// The data directory is new, and the database is not.
    #[error("the database has the state of a cluster, and the data directory is new")]
    NewDirectory,
    /// The database and the data directory belong to different clusters, in this order.
    #[error("the database belongs to cluster {0:032x}, and the data directory to {1:032x}")]
    OtherCluster(u128, u128),
    /// The database has this entry, but the log ends earlier, at this index.
    #[error("the database is ahead of the log: it has entry {0}, and the log ends at index {1}")]
    Ahead(LogId, Index),
    /// The database ends at the first entry, but the log begins after the second, later one.
    #[error("the database is behind the log: it ends at entry {0}, and the log begins after {1}")]
    Behind(LogId, LogId),
    /// The database has no commit record, and the log begins after this entry.
    #[error("the database is empty, and the log begins after entry {0}")]
    Empty(LogId),
    /// The database ends at this entry, but the log has another term at its index.
    #[error("the database ends at entry {0}, and the log has another entry there")]
    OtherHistory(LogId),
}

/// Tells a data directory whether a database takes the place of the snapshot for the compacted log. Must be called
/// before the log is opened.
///
/// # Errors
/// The directory is new, and the database is not.
pub fn attach(dir: &mut DataDir, machine: &dyn DynStateMachine) -> Result<(), LoadError> {
    dir.set_has_database(machine.persistence() == Persistence::Database);
    if matches!(dir.identity(), NodeState::New { .. }) && machine.committed()?.is_some() {
        return Err(Mismatch::NewDirectory.into());
    }
    Ok(())
}

/// Loads the state with which a member starts: from its database or its newest usable snapshot.
/// Returns notices about newer snapshots that cannot be used.
///
/// # Errors
/// Neither the database nor a snapshot reaches the beginning of the log, or the database does not belong to the log.
pub fn load_state(
    log: &RecoveredLog,
    snapshots: &Snapshots,
    machine: &mut Machine,
) -> Result<Vec<Notice>, LoadError> {
    machine.set_files(snapshots.state_files());
    load(log, snapshots, machine, false)
}

/// Like [`load_state`]. If `recovers`, the database may come from a recovery that was interrupted.
pub(super) fn load(
    log: &RecoveredLog,
    snapshots: &Snapshots,
    machine: &mut Machine,
    recovers: bool,
) -> Result<Vec<Notice>, LoadError> {
    if machine.persistence() != Persistence::Database {
        return Ok(restore_first_usable_snapshot(log, snapshots, machine)?);
    }
    let cluster = snapshots.cluster();
    let record = own_commit_record(log, snapshots, machine)?;
    if !recovers && record.as_ref().is_some_and(|record| record.is_recovered) {
        return Err(LoadError::Recovered);
    }

    // A member that was removed and added again continues with its open transaction.
    if machine.database.is_none() {
        let at = record.as_ref().map_or_else(LogId::default, |record| record.at);
        if let Some(CommitRecord { own, .. }) = &record {
            machine.restore_without_state(at, own)?;
        }
        machine.database = Some(Database { cluster, at, record_bytes: 0 });
    }

    let mut faults = Vec::new();
    if let Some((mut newer, file)) = newer_snapshot(log, snapshots, machine, &mut faults) {
        newer.fill_database(&file).map_err(io::Error::other)?;
        *machine = newer;
    }

    let at = machine.database.map_or_else(LogId::default, |database| database.at);
    if let Err(mismatch) = check_fit(at, log) {
        // An unusable snapshot file is the real cause, so it is reported. It may be readable at the next start.
        return Err(faults.into_iter().next().map_or(mismatch.into(), LoadError::Snapshot));
    }
    machine.refresh();
    Ok(notices_of_unusable_snapshots(&faults))
}

/// Returns the commit record of the database; `None` if it has none, or if this cluster's first snapshot replaces it.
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

/// Returns `true` if the log begins with the first snapshot of a cluster that was recovered from this commit record.
fn is_superseded(
    record: &CommitRecord,
    log: &RecoveredLog,
    snapshots: &Snapshots,
) -> Result<bool, LoadError> {
    let Some(first) = log.snapshot else { return Ok(false) };
    let own = snapshots.open(first)?.contents()?.take_server_bytes();
    Ok(decode_superseded(&own)? == Some(record.hash))
}

/// Returns the newest intact snapshot beyond the applied index, with a machine that has everything of it but the
/// state machine's data. The file is verified first, because a restore into the database cannot be undone.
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

/// Checks that the log continues a database that ends with the entry `at`.
fn check_fit(at: LogId, log: &RecoveredLog) -> Result<(), Mismatch> {
    let run = log.term_starts.iter().rfind(|(first, _)| *first <= at.index);
    match at.index {
        index if index > log.last_index => Err(Mismatch::Ahead(at, log.last_index)),
        Index(0) if at.index < log.start.index => Err(Mismatch::Empty(log.start)),
        index if index < log.start.index => Err(Mismatch::Behind(at, log.start)),
        _ if run.is_some_and(|(_, term)| *term != at.term) => Err(Mismatch::OtherHistory(at)),
        _ => Ok(()),
    }
}
