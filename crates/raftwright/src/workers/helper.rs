//! The helper thread, for slow disk work that must not delay the writing of the log. It reads old
//! entries for members that lag and for a state machine that catches up, and creates spare
//! segments.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use raftwright_log::{Disk, LogReader, ReadError, Space, SpareMaker, StateFiles};
use raftwright_server::replica::LogRead;
use tokio::sync::mpsc::UnboundedSender;

use crate::event::ReactorEvent;
use crate::workers::worker::Worker;
use crate::{Failure, FailureClass};

/// Disk work that the helper thread does, so that the reactor does not wait for it.
#[derive(Debug)]
pub(crate) enum HelperJob {
    /// Read entries back from the log.
    Read(LogRead),
    /// Create a spare segment, if the log needs one.
    Spare,
    /// Check how full the disk is.
    Disk,
}

/// Pause between two steps of creating a segment, while the log does not need it sooner.
const PAUSE: Duration = Duration::from_millis(4);

/// Starts the helper thread.
pub(crate) fn start(
    reader: LogReader,
    spares: SpareMaker,
    state_files: StateFiles,
    disk: Arc<dyn Disk>,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<HelperJob>> {
    let helper = Helper { reader, spares, state_files, disk, answers: answers.clone() };
    Worker::start("raft-helper", answers, move |job, other_jobs| {
        Some(match job {
            HelperJob::Read(read) => helper.read(&read),
            HelperJob::Disk => helper.measure_disk(),
            HelperJob::Spare => helper.make_segment(other_jobs),
        })
    })
}

/// State of the helper thread, which reads old log entries, checks the free disk space and creates
/// log segments.
struct Helper {
    reader: LogReader,
    spares: SpareMaker,
    state_files: StateFiles,
    disk: Arc<dyn Disk>,
    answers: UnboundedSender<ReactorEvent>,
}

impl Helper {
    /// Reads log entries back from disk.
    fn read(&self, read: &LogRead) -> ReactorEvent {
        let LogRead { request, first, last, bytes_max } = *read;
        match self.reader.read(first, last, bytes_max) {
            Ok(read) => ReactorEvent::LogRead { request, chunk: Some(read) },
            // The entries were removed after they were requested. The requester then asks for what
            // is there.
            Err(ReadError::Missing { .. }) => ReactorEvent::LogRead { request, chunk: None },
            Err(error @ ReadError::Io { .. }) => {
                ReactorEvent::WorkFailed { failure: Failure::from_error(FailureClass::Disk, error) }
            }
            Err(error @ ReadError::Corrupt { .. }) => ReactorEvent::LogDamaged(error.to_string()),
        }
    }

    /// Measures the free disk space, and the size of the data directory. First removes the spares that are not needed.
    fn measure_disk(&self) -> ReactorEvent {
        self.spares.fit_to_disk(self.free_space());
        let free = self.free_space();
        self.state_files.set_free_space(free);
        ReactorEvent::Disk { used: used_bytes(&*self.disk), free }
    }

    /// If the free space is unknown, no shortage is assumed: a write that finds no space reports it.
    fn free_space(&self) -> Space {
        self.disk.free_space().unwrap_or(Space::Unknown)
    }

    /// Creates a spare log segment slowly, and reads old entries in the pauses. Gives up when the
    /// reactor ends. A disk check waits for the end, because half a segment is neither free space
    /// nor a segment.
    fn make_segment(&self, other_jobs: &Receiver<HelperJob>) -> ReactorEvent {
        self.spares.fit_to_disk(self.free_space());
        let Some(bytes) = self.spares.needed_spare_bytes() else {
            return ReactorEvent::Spare { result: Ok(()) };
        };
        let mut must_poll_disk = false;
        let result = self.spares.make_slowly(bytes, &mut || {
            match other_jobs.recv_timeout(PAUSE) {
                // If the reactor has ended, the next pause notices it.
                Ok(HelperJob::Read(read)) => drop(self.answers.send(self.read(&read))),
                Ok(HelperJob::Disk) => must_poll_disk = true,
                // A segment is being created already.
                Ok(HelperJob::Spare) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return false,
            }
            true
        });
        if must_poll_disk {
            // Report the segment first, then the space that is left beside it.
            drop(self.answers.send(ReactorEvent::Spare { result }));
            return self.measure_disk();
        }
        ReactorEvent::Spare { result }
    }
}

/// Returns the size of all files in the data directory. Files that cannot be read count as zero.
fn used_bytes(disk: &dyn Disk) -> u64 {
    let dir_bytes = |dir: &str, prefix: &str| -> u64 {
        let names = disk.list(dir).unwrap_or_default();
        let size = |name: &String| disk.file_bytes(&format!("{prefix}{name}")).ok();
        names.iter().filter_map(size).sum()
    };
    dir_bytes(".", "") + dir_bytes("wal", "wal/") + dir_bytes("snap", "snap/")
}
