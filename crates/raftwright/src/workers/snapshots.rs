//! The snapshot thread, which works on snapshot files. They may be large, so segments and old
//! entries are left to the helper thread and never wait behind them. Where processors are scarce,
//! this thread gives way to those that serve.

use std::io;

use raftwright_log::Snapshots;
use raftwright_server::storage::snapshots::{SnapshotJob, SnapshotWorker};
use tokio::sync::mpsc::UnboundedSender;

use crate::event::ReactorEvent;
use crate::workers::worker::Worker;

/// Niceness of the thread. It gets a quarter of the processor time that another busy thread gets.
const NICE: i32 = 6;

/// Starts the thread that works on snapshot files.
pub(crate) fn start(
    snapshots: Snapshots,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<SnapshotJob>> {
    let mut worker = SnapshotWorker::new(snapshots);
    let mut is_first = true;
    Worker::start("raft-snapshot", answers, move |job, _| {
        if std::mem::take(&mut is_first) {
            // Applies to this thread only. Where it is not allowed, the thread keeps its normal
            // priority.
            let _lowered = rustix::process::setpriority_process(None, NICE);
        }
        match worker.run(job) {
            Ok(done) => done.map(ReactorEvent::Snapshot),
            Err(error) => Some(ReactorEvent::WorkFailed { failure: error.into() }),
        }
    })
}
