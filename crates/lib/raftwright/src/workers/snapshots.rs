//! The threads that work on snapshots and on the state machine's files.
//!
//! These jobs can take a long time. They are kept apart from the helper thread, so that log reads
//! and segment preallocation never queue behind them. On Linux they also run at a lower priority,
//! so that serving requests comes first when CPU time is scarce.
//!
//! A state in memory is also cloned by the thread that writes its snapshot. Allocators keep freed memory for the
//! thread that has allocated it, so the copy that checks the snapshot could otherwise not take the clone's place.
//! Commands wait for the clone, so that thread then keeps its priority.

use std::sync::Arc;
use std::{fs, io};

use raftwright_log::disk_budget::Volume;
use raftwright_log::{Snapshots, layout};
use raftwright_replica::Persistence;
use raftwright_replica::replica::MachineJob;
use raftwright_replica::storage::snapshots::{SnapshotDone, SnapshotJob, SnapshotWorker};
use tokio::sync::mpsc::UnboundedSender;
use tracing::warn;

use crate::event::ReactorEvent;
use crate::log_context::LogContext;
use crate::system;
use crate::workers::readers::Readers;
use crate::workers::worker::Worker;

/// Free space for the log and the reserve that kept files must leave even to a tiny state.
const FREE_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// The threads that run snapshot jobs.
///
/// State hashing and file maintenance (such as LSM compaction) each have their own thread. They
/// must not delay a checkpoint, because a checkpoint frees memory and allows the log to be
/// compacted.
#[derive(Debug)]
pub(crate) struct SnapshotThreads {
    snapshots: Worker<Job>,
    hashes: Worker<Job>,
    merges: Worker<Job>,
    /// Runs slow queries at normal priority, because clients are waiting for them.
    queries: Readers,
    _log_context: Arc<LogContext>,
    answers: UnboundedSender<ReactorEvent>,
}

#[derive(Debug)]
enum Job {
    Snapshot(Box<SnapshotJob>),
    Clone(Box<MachineJob>),
}

impl SnapshotThreads {
    pub(crate) fn start(
        snapshots: &Snapshots,
        persistence: Persistence,
        answers: &UnboundedSender<ReactorEvent>,
    ) -> io::Result<Self> {
        let start =
            |name, is_urgent| start_thread(name, is_urgent, snapshots.clone(), answers.clone());
        let log_context = Arc::new(LogContext::current());
        Ok(Self {
            snapshots: start("raft-snapshot", persistence == Persistence::Snapshot)?,
            hashes: start("raft-hash", false)?,
            merges: start("raft-merge", false)?,
            queries: Readers::new(log_context.downgrade()),
            _log_context: log_context,
            answers: answers.clone(),
        })
    }

    pub(crate) fn submit(&self, job: SnapshotJob) {
        match job {
            SnapshotJob::Hash(_) => self.hashes.submit(Job::Snapshot(job.into())),
            SnapshotJob::Maintain(_) => self.merges.submit(Job::Snapshot(job.into())),
            SnapshotJob::Query(query) => {
                let answers = self.answers.clone();
                self.queries.spawn(move || {
                    // The reactor may have stopped already.
                    let _sent =
                        answers.send(ReactorEvent::Snapshot(SnapshotDone::Answered(query.run())));
                });
            }
            _ => self.snapshots.submit(Job::Snapshot(job.into())),
        }
    }

    /// Runs a job that [clones the state](MachineJob::clones_for_snapshot).
    pub(crate) fn submit_clone(&self, job: Box<MachineJob>) {
        self.snapshots.submit(Job::Clone(job));
    }
}

fn start_thread(
    name: &str,
    is_urgent: bool,
    snapshots: Snapshots,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<Job>> {
    let mut worker = SnapshotWorker::new(snapshots.clone());
    let mut is_first = true;
    Worker::start(name, answers, move |job| {
        if std::mem::take(&mut is_first) && !is_urgent {
            system::lower_thread_priority();
        }
        let job = match job {
            Job::Snapshot(job) => *job,
            Job::Clone(job) => return Some(ReactorEvent::MachineDone(Box::new(job.run()))),
        };
        if let SnapshotJob::Begin { info, .. } = &job {
            make_room(&snapshots, info.bytes);
        }
        let result = worker.run(job);
        if let Ok(Some(SnapshotDone::Written(Ok(info)))) = &result {
            make_room(&snapshots, info.bytes);
        }
        match result {
            Ok(done) => done.map(ReactorEvent::Snapshot),
            Err(error) => Some(ReactorEvent::WorkFailed { failure: error.into() }),
        }
    })
}

/// Makes room before the member serves, so that no write is rejected while kept files take the space.
pub(crate) fn make_room_at_startup(snapshots: &Snapshots) {
    // A snapshot that cannot be read has been reported when the state was loaded.
    let newest = snapshots.list().ok().and_then(|ids| snapshots.open(*ids.first()?).ok());
    if let Some(newest) = newest {
        make_room(snapshots, newest.info().bytes);
    }
}

/// Deletes the files that earlier recoveries and repairs have kept, if the volume has room for
/// fewer than two more copies of a state of `state_bytes`. The next recovery may need one copy, and
/// the other allows for the log and for garbage.
fn make_room(snapshots: &Snapshots, state_bytes: u64) {
    let mut member_dir = snapshots.path();
    member_dir.pop();
    let needed = state_bytes.saturating_mul(2).saturating_add(FREE_BYTES_MIN);
    let delete = || {
        if Volume::of(&member_dir).free.as_limit() < needed {
            for path in layout::superseded_files(&member_dir)? {
                warn!(target: "raft", "disk space is low; deleting the old files in {}", path.display());
                fs::remove_dir_all(path)?;
            }
        }
        io::Result::Ok(())
    };
    if let Err(error) = delete() {
        warn!(
            target: "raft",
            "cannot delete the old files in {}: {error}; delete before-recovery and damaged-* there",
            member_dir.display()
        );
    }
}
