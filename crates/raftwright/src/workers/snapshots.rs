//! The threads that work on snapshots and on the state machine's files.
//!
//! These jobs can take a long time. They are kept apart from the helper thread, so that log reads
//! and segment preallocation never queue behind them. On Linux they also run at a lower priority,
//! so that serving requests comes first when CPU time is scarce.

use std::io;

use raftwright_log::Snapshots;
use raftwright_server::storage::snapshots::{SnapshotDone, SnapshotJob, SnapshotWorker};
use tokio::sync::mpsc::UnboundedSender;

use crate::event::ReactorEvent;
use crate::system;
use crate::workers::readers::Readers;
use crate::workers::worker::Worker;

/// The threads that run snapshot jobs.
///
/// State hashing and file maintenance (such as LSM compaction) each have their own thread. They
/// must not delay a checkpoint, because a checkpoint frees memory and allows the log to be
/// compacted.
#[derive(Debug)]
pub(crate) struct SnapshotThreads {
    snapshots: Worker<SnapshotJob>,
    hashes: Worker<SnapshotJob>,
    merges: Worker<SnapshotJob>,
    /// Runs slow queries at normal priority, because clients are waiting for them.
    queries: Readers,
    answers: UnboundedSender<ReactorEvent>,
}

impl SnapshotThreads {
    pub(crate) fn start(
        snapshots: &Snapshots,
        answers: &UnboundedSender<ReactorEvent>,
    ) -> io::Result<Self> {
        let start = |name| start_thread(name, snapshots.clone(), answers.clone());
        Ok(Self {
            snapshots: start("raft-snapshot")?,
            hashes: start("raft-hash")?,
            merges: start("raft-merge")?,
            queries: Readers::default(),
            answers: answers.clone(),
        })
    }

    pub(crate) fn submit(&self, job: SnapshotJob) {
        match job {
            SnapshotJob::Hash(_) => self.hashes.submit(job),
            SnapshotJob::Maintain(_) => self.merges.submit(job),
            SnapshotJob::Query(query) => {
                let answers = self.answers.clone();
                self.queries.spawn(move || {
                    // The reactor may have stopped already.
                    let _sent =
                        answers.send(ReactorEvent::Snapshot(SnapshotDone::Answered(query.run())));
                });
            }
            _ => self.snapshots.submit(job),
        }
    }
}

fn start_thread(
    name: &str,
    snapshots: Snapshots,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<SnapshotJob>> {
    let mut worker = SnapshotWorker::new(snapshots);
    let mut is_first = true;
    Worker::start(name, answers, move |job| {
        if std::mem::take(&mut is_first) {
            system::lower_thread_priority();
        }
        match worker.run(job) {
            Ok(done) => done.map(ReactorEvent::Snapshot),
            Err(error) => Some(ReactorEvent::WorkFailed { failure: error.into() }),
        }
    })
}
