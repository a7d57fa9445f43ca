//! Keeps a new cluster from starting empty beside a backup.
//!
//! A server with a new data directory cannot tell its first startup from the loss of all volumes,
//! but its backup target can. So before it takes part in creating a cluster, it has the runtime
//! examine the target, and repeats that until the cluster exists.

use raftwright_core::Time;

/// Pause between two jobs, in milliseconds.
const PAUSE: u64 = 2000;

/// A new server's request that its runtime examine the backup target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupJob {
    /// The token to suggest for a restore. It is derived from the data directories of all initial
    /// members, so they all suggest the same token, and a different one after the next loss.
    pub restore_token: u64,
}

/// The progress or the result of a [`BackupJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupResult {
    /// The job is still running, because a request has failed. The string describes the error.
    Retrying(String),
    /// No cluster may be created yet, or the job has failed. The string explains why.
    Wait(String),
    /// The cluster may start empty.
    Empty,
}

/// Schedules the [`BackupJob`]s of a new server, and keeps the latest result.
#[derive(Debug)]
pub(super) struct BackupGate {
    /// The time at which the next job may start. `None` while a job is running.
    next_job: Option<Time>,
    result: Option<BackupResult>,
}

impl BackupGate {
    pub(super) const fn new() -> Self {
        Self { next_job: Some(Time(0)), result: None }
    }

    /// Returns `true` if a job is due. The caller must then run it.
    pub(super) fn start_job(&mut self, now: Time) -> bool {
        self.next_job.take_if(|due| *due <= now).is_some()
    }

    pub(super) fn handle_result(&mut self, now: Time, result: BackupResult) {
        if !matches!(result, BackupResult::Retrying(_)) {
            self.next_job = Some(now + PAUSE);
        }
        self.result = Some(result);
    }

    /// Discards the last result, because the server may now wait for a long time, during which the
    /// target can change.
    pub(super) fn forget_result(&mut self) {
        self.result = None;
    }

    pub(super) fn allows_empty_start(&self) -> bool {
        self.result == Some(BackupResult::Empty)
    }

    /// Describes why the backup target makes the server wait.
    pub(super) fn describe_wait(&self) -> Option<String> {
        match self.result.as_ref()? {
            BackupResult::Retrying(why) | BackupResult::Wait(why) => Some(why.clone()),
            BackupResult::Empty => None,
        }
    }
}
