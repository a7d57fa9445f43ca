//! The helper thread, which does slow disk I/O that must not delay writes to the log.
//!
//! It reads old entries for lagging members and for a state machine that is catching up. It also
//! preallocates spare WAL segments and measures disk usage.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use raftwright_log::{Disk, LogReader, ReadError, Space, SpareMaker, StateFiles};
use raftwright_server::notice::Notice;
use raftwright_server::replica::LogRead;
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
}

/// Pause between the steps of preallocating a segment, unless the log needs the segment urgently.
const PAUSE: Duration = Duration::from_millis(4);

/// Starts the helper thread.
pub(crate) fn start(
    reader: LogReader,
    spares: SpareMaker,
    state_files: StateFiles,
    disk: Arc<dyn Disk>,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<HelperJob>> {
    let size = DirectorySize::default();
    let helper = Helper { reader, spares, state_files, disk, size, answers: answers.clone() };
    Worker::start("raft-helper", answers, move |job, other_jobs| {
        Some(match job {
            HelperJob::Read(read) => helper.read(&read),
            HelperJob::Disk => helper.measure_disk(),
            HelperJob::Spare => helper.make_segment(other_jobs),
        })
    })
}

/// The state of the helper thread.
struct Helper {
    reader: LogReader,
    spares: SpareMaker,
    state_files: StateFiles,
    disk: Arc<dyn Disk>,
    size: DirectorySize,
    answers: UnboundedSender<ReactorEvent>,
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
            Err(error @ ReadError::Corrupt { .. }) => ReactorEvent::LogDamaged(error.to_string()),
        }
    }

    /// Removes spare segments that are not needed, and then measures the free disk space and the
    /// size of the data directory.
    fn measure_disk(&self) -> ReactorEvent {
        self.spares.fit_to_disk(self.free_space());
        let free = self.free_space();
        self.state_files.set_free_space(free);
        // Without the size, the diagnosis judges by the free space alone.
        let total = self.disk.total_space().unwrap_or(Space::Unknown);
        ReactorEvent::Disk { used: self.size.measure(&*self.disk), free, total }
    }

    /// Returns the free disk space. If it cannot be determined, the disk is assumed not to be full.
    /// A write that runs out of space still reports the problem.
    fn free_space(&self) -> Space {
        // `Unknown` is neither zero nor full.
        self.disk.free_space().unwrap_or(Space::Unknown)
    }

    /// Preallocates a spare WAL segment in small steps, and serves log reads between the steps.
    /// Gives up if the reactor stops.
    ///
    /// Disk measurements are postponed until the segment is complete, because a partial segment
    /// would count neither as free space nor as a spare.
    fn make_segment(&self, other_jobs: &Receiver<HelperJob>) -> ReactorEvent {
        self.spares.fit_to_disk(self.free_space());
        let Some(bytes) = self.spares.needed_spare_bytes() else {
            return ReactorEvent::Spare { result: Ok(()) };
        };
        let mut must_poll_disk = false;
        let result = self.spares.make_slowly(bytes, &mut || {
            match other_jobs.recv_timeout(PAUSE) {
                // If the reactor has stopped, the next `recv_timeout` detects it.
                Ok(HelperJob::Read(read)) => {
                    let _sent = self.answers.send(self.read(&read));
                }
                Ok(HelperJob::Disk) => must_poll_disk = true,
                // A segment is already being created.
                Ok(HelperJob::Spare) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return false,
            }
            true
        });
        if must_poll_disk {
            // Report the new segment first, and then the remaining free space.
            let _sent = self.answers.send(ReactorEvent::Spare { result });
            return self.measure_disk();
        }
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
    for (dir, prefix) in [(".", ""), ("wal", "wal/"), ("snap", "snap/")] {
        for name in disk.list(dir)? {
            match disk.file_bytes(&format!("{prefix}{name}")) {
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
