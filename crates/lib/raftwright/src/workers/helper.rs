//! The helper thread, which does slow disk I/O that must not delay writes to the log.
//!
//! It reads old entries for lagging members and for a state machine that is catching up. It also
//! preallocates spare WAL segments, measures disk usage, and records where the log ends.

use std::cell::Cell;
use std::io;
use std::sync::Arc;

use raftwright_log::disk_budget::Volume;
use raftwright_log::{
    Disk, EndRecorder, KEPT_DIR, LogReader, ReadError, Space, SpareMaker, StateFiles,
};
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::LogRead;
use tokio::sync::mpsc::UnboundedSender;

use crate::event::ReactorEvent;
use crate::workers::worker::Worker;
use crate::{Failure, FailureClass, notice};

/// A job for the helper thread.
#[derive(Debug)]
pub(crate) enum HelperJob {
    /// Read entries back from the log.
    Read(LogRead),
    /// Preallocate a spare WAL segment, if the log needs one.
    Spare,
    /// Measure disk usage and free space.
    Disk,
    /// Record how far the log is durable, if that has changed.
    LogEnd,
}

/// Starts the helper thread.
pub(crate) fn start(
    reader: LogReader,
    spares: SpareMaker,
    log_end: EndRecorder,
    state_files: StateFiles,
    disk: Arc<dyn Disk>,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<HelperJob>> {
    let size = DirectorySize::default();
    let helper = Helper { reader, spares, state_files, disk, size };
    let mut is_recording_failing = false;
    Worker::start("raft-helper", answers, move |job| match job {
        HelperJob::Read(read) => Some(helper.read(&read)),
        HelperJob::Disk => Some(helper.measure_disk()),
        HelperJob::Spare => Some(helper.make_segment()),
        HelperJob::LogEnd => {
            let recorded = log_end.record();
            if !std::mem::replace(&mut is_recording_failing, recorded.is_err()) {
                warn_if_unrecorded(recorded);
            }
            None
        }
    })
}

/// Logs a failure to record the end of the log.
pub(crate) fn warn_if_unrecorded(recorded: io::Result<()>) {
    if let Err(error) = recorded {
        notice::emit(&Notice::Warning(format!(
            "cannot write the file END: {error}; until that works again, this member would not \
             notice if its disk lost the newest entries"
        )));
    }
}

/// The state of the helper thread.
struct Helper {
    reader: LogReader,
    spares: SpareMaker,
    state_files: StateFiles,
    disk: Arc<dyn Disk>,
    size: DirectorySize,
}

impl Helper {
    /// Reads log entries back from disk.
    fn read(&self, read: &LogRead) -> ReactorEvent {
        let LogRead { request, first, last, bytes_max } = *read;
        match self.reader.read(first, last, bytes_max) {
            Ok(read) => ReactorEvent::LogRead { request, chunk: Some(read) },
            // The entries were removed from the log after they were requested. The requester then
            // asks again for entries that still exist.
            Err(ReadError::Missing { .. }) => ReactorEvent::LogRead { request, chunk: None },
            Err(error @ ReadError::Io { .. }) => {
                ReactorEvent::WorkFailed { failure: Failure::from_error(FailureClass::Disk, error) }
            }
            Err(error @ ReadError::Corrupt { .. }) => {
                ReactorEvent::LogCorrupt(*read, error.to_string())
            }
        }
    }

    /// Removes spare segments that are not needed, and then measures the free disk space and the
    /// size of the data directory.
    fn measure_disk(&self) -> ReactorEvent {
        self.spares.fit_to_disk(self.free_space());
        let free = self.free_space();
        self.state_files.set_free_space(free);
        ReactorEvent::Disk { used: self.size.measure(&*self.disk), free, total: self.total_space() }
    }

    /// Returns the free disk space, after the kept files have given way. If it cannot be determined, the
    /// disk is assumed not to be full.
    /// A write that runs out of space still reports the problem.
    fn free_space(&self) -> Space {
        // `Unknown` is neither zero nor full.
        let measure = || self.disk.free_space().unwrap_or(Space::Unknown);
        let volume = Volume { size: self.total_space(), free: measure() };
        let has_given_way = self.state_files.kept().is_some_and(|kept| kept.fit_to_disk(volume));
        if has_given_way { measure() } else { volume.free }
    }

    fn total_space(&self) -> Space {
        // Without the size, the diagnosis judges by the free space alone.
        self.disk.total_space().unwrap_or(Space::Unknown)
    }

    /// Preallocates a spare WAL segment, if the log needs one.
    fn make_segment(&self) -> ReactorEvent {
        self.spares.fit_to_disk(self.free_space());
        let result = match self.spares.needed_spare_bytes() {
            Some(bytes) => self.spares.make(bytes),
            None => Ok(()),
        };
        ReactorEvent::Spare { result }
    }
}

/// The size of the data directory at the last successful measurement.
#[derive(Default)]
struct DirectorySize {
    bytes: Cell<u64>,
    is_failing: Cell<bool>,
}

impl DirectorySize {
    /// Returns the size of the data directory in bytes. If it cannot be measured, for example
    /// because no file descriptor is free, logs a warning once and returns the previous size.
    fn measure(&self, disk: &dyn Disk) -> u64 {
        let measured = used_bytes(disk);
        let was_failing = self.is_failing.replace(measured.is_err());
        match measured {
            Ok(bytes) => self.bytes.set(bytes),
            // The first failure was logged.
            Err(_) if was_failing => {}
            Err(error) => notice::emit(&Notice::Warning(format!(
                "cannot measure the data directory: {error}; its reported size may be outdated"
            ))),
        }
        self.bytes.get()
    }
}

/// Returns the total size of the files in the data directory, in bytes.
fn used_bytes(disk: &dyn Disk) -> io::Result<u64> {
    let mut total = 0;
    for dir in [".", "wal", "snap", KEPT_DIR] {
        for name in disk.list(dir)? {
            match disk.file_bytes(&format!("{dir}/{name}")) {
                // The file was removed after the directory was listed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                bytes => total += bytes?,
            }
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use raftwright_log::RealDisk;

    use super::*;

    #[test]
    fn a_directory_that_cannot_be_listed_does_not_count_as_empty() {
        let temp = tempfile::tempdir().unwrap();
        let (disk, wal) = (RealDisk::open(temp.path()).unwrap(), temp.path().join("wal"));
        fs::create_dir(&wal).unwrap();
        fs::write(wal.join("segment"), [0; 100]).unwrap();
        let size = DirectorySize::default();
        assert_eq!(size.measure(&disk), 100);

        // A regular file cannot be listed, even by root.
        fs::remove_dir_all(&wal).unwrap();
        fs::write(&wal, []).unwrap();
        assert_eq!(size.measure(&disk), 100);
    }
}
