//! Files of etcd: its snapshots, and `member/snap/db` in its data directory.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::Path;

use raftwright::state_machine::StateFiles;
use raftwright_etcd::{Database, Imported, is_database};
use raftwright_migrate::etcd::import::CORRUPT_WARNING;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::storage::offline_storage;
use crate::output::Printer;
use crate::output::progress_line::ProgressLine;
use crate::output::text::format_size;

/// Opens a file if it is one of etcd. Whoever opens it as something else reports any error.
pub(crate) fn open_etcd_file(path: &Path) -> Option<File> {
    File::open(path).ok().filter(|file| is_database(file))
}

/// Reads and checks a whole file of etcd. The history is needed only to keep the revisions, or to go back in it.
pub(crate) fn read_etcd_file(
    file: File,
    path: &Path,
    keeps_history: bool,
    quota: u64,
    scratch: StateFiles,
    output: &Printer,
) -> Result<Imported, Problem> {
    // etcd locks its database while it runs.
    if matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        let what = format!("{}: etcd is using it; nothing was changed", path.display());
        return Err(Problem::new(Exit::Locked, what)
            .hint("stop etcd, or use a snapshot: etcdctl snapshot save FILE"));
    }
    let size = format_size(file.metadata().map_or(0, |file| file.len()));
    let mut meter = ProgressLine::new("reading");
    let mut progress = |done, total| meter.show_count(done, total, &size);
    let read = Database::open(file, &mut progress).and_then(|mut database| {
        database.files = Some((scratch, offline_storage()));
        database.import(keeps_history, quota)
    });
    meter.clear();
    let imported = read.map_err(|error| import_problem(path, &error))?;
    if imported.has_corrupt_alarm {
        output.write_note(&format!("warning: {CORRUPT_WARNING}"));
    }
    if !imported.file.is_checked {
        output.write_note(
            "this is no snapshot, so its values have no checksum. It has the last writes only if its member was \
             up to date, and was stopped and not killed",
        );
    }
    Ok(imported)
}

/// Describes why a database of etcd cannot be imported.
pub(crate) fn import_problem(path: &Path, error: &io::Error) -> Problem {
    let (exit, what, hint) = match error.kind() {
        ErrorKind::InvalidData => (
            Exit::Damaged,
            "is damaged",
            "use another copy, or take a new one, best from another member: etcdctl snapshot save FILE",
        ),
        ErrorKind::Unsupported => {
            (Exit::TooNew, "is too new", "this version reads the files of etcd 3.4 to 3.7")
        }
        ErrorKind::QuotaExceeded => (
            Exit::Refused,
            "is too large",
            "give this command and the servers a higher --quota, if their disks have room",
        ),
        ErrorKind::InvalidInput => (
            Exit::Refused,
            "is above a limit",
            "change that in etcd, compact its history if it is a key, and take a new snapshot",
        ),
        ErrorKind::StorageFull | ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => (
            Exit::Io,
            "needs temporary files",
            "make room in a writable data directory; raft backup inspect uses TMPDIR instead",
        ),
        _ => (Exit::Io, "cannot be read", "check the disk, or use another copy"),
    };
    let what =
        format!("{}: this file of etcd {what}: {error}; nothing was changed", path.display());
    Problem::new(exit, what).hint(hint)
}
