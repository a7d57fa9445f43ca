//! Opens the log and the snapshots in a data directory read-only, and turns failures into error
//! messages with hints.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use raftwright::{Failure, FailureClass};
use raftwright_log::{
    Disk, InspectError, Inspection, OtherStateMachine, RealDisk, SnapshotError, SnapshotReader,
    Snapshots, inspect, is_data_dir, snapshots_of,
};
use raftwright_protocol::{Address, Index, Membership};
use raftwright_replica::replica::{Machine, initial_membership};
use raftwright_replica::storage::recovery::apply_whole_log;
use raftwright_replica::storage::snapshots::restore_from_reader;
use raftwright_replica::{Hosted, StateMachine};
use raftwright_store::Store;

use crate::errors::{OTHER_STATE_MACHINE_HINT, Problem, UNKNOWN_FORMAT_HINT};
use crate::exit::Exit;
use crate::offline::storage::{offline_store, temporary_files};
use crate::output::progress_line::ProgressLine;

/// Opens a data directory read-only.
fn open_dir_read_only(dir: &Path) -> Result<Arc<dyn Disk>, Problem> {
    raftwright_log::layout::reject_unknown_format(dir).map_err(Failure::from)?;
    let disk = RealDisk::open_data_dir_read_only(dir).map_err(|error| {
        let absent = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];
        let exit = if absent.contains(&error.kind()) { Exit::NotFound } else { Exit::Io };
        Problem::new(exit, format!("{}: cannot open the log: {error}", dir.display()))
    })?;
    Ok(Arc::new(disk))
}

/// Returns the member address stored in a data directory, or `None` if it is missing or unreadable.
pub(crate) fn member_address(dir: &Path) -> Option<Address> {
    // The address is optional. The error is reported when the directory is opened for use.
    let (identity, _) = snapshots_of(&open_dir_read_only(dir).ok()?).ok()?;
    identity.address.parse().ok()
}

/// Reads the whole log in a data directory.
pub(crate) fn inspect_log(dir: &Path) -> Result<Inspection, Problem> {
    let disk = &open_dir_read_only(dir)?;
    let mut meter = ProgressLine::new("reading");
    let inspected = inspect(disk, &mut |progress| meter.show(progress));
    inspected.map_err(|error| missing_log_problem(dir, &error))
}

/// Creates the error message for a directory whose log is missing or cannot be read.
pub(crate) fn missing_log_problem(dir: &Path, error: &InspectError) -> Problem {
    match error {
        InspectError::Rejected(rejection) => Problem::of_log(rejection),
        InspectError::New { .. } => Problem::new(Exit::NotFound, error.to_string()),
        InspectError::Absent { .. } => {
            with_data_dirs(Problem::new(Exit::NotFound, error.to_string()), dir)
        }
    }
}

/// If `problem` is a "not found" error and `dir` is not a data directory, adds a hint about where
/// the data directory might be.
pub(crate) fn with_data_dirs(problem: Problem, dir: &Path) -> Problem {
    if problem.exit != Exit::NotFound || is_data_dir(dir) {
        return problem;
    }
    match data_dirs_in(dir) {
        None => problem.hint("the default data directory is ~/.goraft/HOSTNAME_PORT"),
        Some(dirs) => problem.hint(format!("it contains these data directories: {dirs}")),
    }
}

/// Returns the data directories directly under `dir` as a comma-separated list. This helps a user
/// who passed `~/.goraft` instead of one of its subdirectories.
fn data_dirs_in(dir: &Path) -> Option<String> {
    // The list is only a hint for another error.
    let mut found: Vec<String> = fs::read_dir(dir)
        .ok()?
        .flatten()
        .filter(|entry| is_data_dir(&entry.path()))
        .map(|entry| entry.path().display().to_string())
        .collect();
    found.sort();
    (!found.is_empty()).then(|| found.join(", "))
}

/// Opens the snapshots of a data directory read-only.
pub(crate) fn open_snapshots(dir: &Path) -> Result<Snapshots, Problem> {
    let disk = open_dir_read_only(dir)?;
    let (_, snapshots) = snapshots_of(&disk).map_err(|error| missing_log_problem(dir, &error))?;
    Ok(snapshots)
}

pub(crate) fn no_snapshot_problem(dir: &Path) -> Problem {
    Problem::new(Exit::NotFound, format!("{}: there is no snapshot yet", dir.display()))
        .hint("to take one: raft backup snapshot --endpoints 'ITS ADDRESS'")
}

/// Creates the error message and hint for a snapshot file that cannot be read.
pub(crate) fn snapshot_problem(error: SnapshotError) -> Problem {
    Failure::from(error).into()
}

/// Converts the failure of an offline operation on a backup or a data directory. The hints here are
/// generic, and commands replace them when they know better.
impl From<Failure> for Problem {
    fn from(Failure { class, what, .. }: Failure) -> Self {
        let problem = Self::new(Exit::of_server(class), what);
        let hint = match class {
            FailureClass::Corrupt => {
                "use another copy of the snapshot; to list the snapshots in a data directory: \
                 raft backup ls DIR"
            }
            FailureClass::UnknownFormat => UNKNOWN_FORMAT_HINT,
            FailureClass::StateMachine => {
                "nothing was changed; use the version that wrote the data, or a newer one"
            }
            FailureClass::OtherStateMachine => OTHER_STATE_MACHINE_HINT,
            FailureClass::Disk => {
                "check the permissions, the disk and its free space, then try again"
            }
            FailureClass::Directory => {
                "check the owner and permissions of the directory and its parent"
            }
            _ => return problem,
        };
        problem.hint(hint)
    }
}

/// Reads a whole snapshot into a new state machine.
pub(crate) fn load_state_machine(reader: &SnapshotReader) -> Result<Machine, Problem> {
    let mut machine = empty_machine(Membership::default());
    restore_from_reader(reader, &mut machine).map_err(snapshot_problem)?;
    if reader.lists_files() {
        // Restoring only opens the files that the snapshot lists, so verify their contents
        // separately.
        reader.verify().map_err(snapshot_problem)?;
    }
    Ok(machine)
}

/// Applies the whole log in a data directory and returns the resulting state, which is the state
/// that `raft backup recover` would recover.
pub(crate) fn load_whole_log(dir: &Path) -> Result<Machine, Problem> {
    let mut inspection = inspect_log(dir)?;
    let snapshots = open_snapshots(dir)?;
    OtherStateMachine::check(dir.into(), inspection.state_machine.as_deref(), Store::NAME)
        .map_err(|other| snapshot_problem(other.into()))?;
    if let Some(corruption) = inspection.corruptions.drain(..).next() {
        return Err(Failure::from(corruption).into());
    }
    if inspection.removed_at.is_some() {
        return Err(Problem::new(Exit::Identity, "this member was removed from the cluster"));
    }
    let mut machine = empty_machine(initial_membership(&inspection.identity));
    machine.set_files(temporary_files()?);
    Ok(apply_whole_log(&inspection, &snapshots, machine).map_err(Failure::from)?.0)
}

fn empty_machine(initial: Membership) -> Machine {
    Machine::new(Box::new(Hosted::new(offline_store)), Index(u64::MAX), initial)
}
