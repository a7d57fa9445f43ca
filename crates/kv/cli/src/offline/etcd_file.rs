//! Reads etcd's database files: a snapshot from `etcdctl snapshot save`, or `member/snap/db` in an
//! etcd data directory.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::Path;

use raftwright_etcd_api::{Database, Imported, is_database};
use raftwright_import::etcd::CORRUPT_WARNING;
use raftwright_replica::StateFiles;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::storage::offline_storage;
use crate::output::Printer;
use crate::output::progress_line::ProgressLine;
use crate::output::text::format_size;

/// Opens `path` if it is an etcd database. Returns `None` on any error, because the caller then
/// tries to open the file in another format and reports the error from that attempt.
pub(crate) fn open_etcd_file(path: &Path) -> Option<File> {
    // The caller's next attempt to open the file reports the error.
    File::open(path).ok().filter(|file| is_database(file).unwrap_or(false))
}

/// Reads and verifies a whole etcd database. `keeps_history` also imports old revisions, which is
/// only needed to preserve the revisions or to rewind to one of them.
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
        let what = format!("{}: in use by etcd; nothing was changed", path.display());
        return Err(Problem::new(Exit::Locked, what)
            .hint("stop etcd, or use a snapshot: etcdctl snapshot save FILE"));
    }
    // The size only appears in a progress message. Reading the file reports any error.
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
            "this file is not a snapshot, so its values have no checksum. It contains the latest \
             writes only if its member was up to date and was shut down cleanly",
        );
    }
    Ok(imported)
}

/// Creates the error message for an etcd database that cannot be imported.
pub(crate) fn import_problem(path: &Path, error: &io::Error) -> Problem {
    let (exit, what, hint) = match error.kind() {
        ErrorKind::InvalidData => (
            Exit::Corrupt,
            "is corrupt",
            "use another copy, or take a new snapshot, preferably from another member: etcdctl \
             snapshot save FILE",
        ),
        ErrorKind::Unsupported => {
            (Exit::UnknownFormat, "is too new", "this version reads the files of etcd 3.4 to 3.7")
        }
        ErrorKind::QuotaExceeded => (
            Exit::Rejected,
            "is too large",
            "raise --quota for this command and for the servers, if their disks have enough space",
        ),
        ErrorKind::InvalidInput => (
            Exit::Rejected,
            "exceeds a limit",
            "fix that item in etcd (if it is a key, also compact the history), then take a new \
             snapshot",
        ),
        ErrorKind::StorageFull | ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => (
            Exit::Io,
            "needs temporary files",
            "check that the data directory is writable and has free space (for raft backup \
             inspect, check TMPDIR)",
        ),
        _ => (Exit::Io, "cannot be read", "check the disk, or use another copy"),
    };
    let what = format!("{}: this etcd file {what}: {error}; nothing was changed", path.display());
    Problem::new(exit, what).hint(hint)
}
