//! Examines the backup target of a new node on a thread of its own, so that the node keeps
//! responding. `raftwright_replica::server` decides when these [`BackupJob`]s run.

use std::io;
use std::sync::mpsc;

use raftwright_backup::{IfBackupExists, check_empty_start, list_all};
use raftwright_log::NodeState;
use raftwright_replica::server::{BackupJob, BackupResult};
use tokio::sync::mpsc::UnboundedSender;

use super::BackupTarget;
use super::objects::Objects;
use crate::event::ReactorEvent;
use crate::internal::RestoreAdvice;
use crate::{Builder, notice};

/// What a new node needs in order to examine its backup target.
#[derive(derive_more::Debug)]
pub(crate) struct FirstStartSettings {
    target: BackupTarget,
    setting: IfBackupExists,
    #[debug(skip)]
    restore_advice: RestoreAdvice,
}

impl Builder {
    /// Sets what a new cluster does if its [backup target](Self::backup) already contains a backup.
    ///
    /// By default, the node waits and logs the choices, so that a cluster that has lost all its data
    /// directories does not start empty. It also waits while the target cannot be read. Neither
    /// applies to a node that has data, or that joins an existing cluster.
    #[must_use]
    pub fn if_backup_exists(mut self, setting: IfBackupExists) -> Self {
        self.if_backup_exists = setting;
        self
    }

    /// Returns `None` unless the node is new and has a backup target.
    pub(crate) fn first_start_settings(&self, identity: &NodeState) -> Option<FirstStartSettings> {
        let NodeState::New { .. } = identity else { return None };
        Some(FirstStartSettings {
            target: self.backup.clone()?,
            setting: self.if_backup_exists.clone(),
            restore_advice: RestoreAdvice::clone(&self.restore_advice),
        })
    }
}

impl FirstStartSettings {
    /// Starts the thread, which reports to `events`. It runs until the returned sender is dropped.
    pub(crate) fn spawn(
        mut self,
        events: UnboundedSender<ReactorEvent>,
    ) -> io::Result<mpsc::Sender<BackupJob>> {
        let retries = events.clone();
        self.target = self.target.on_retry(move |text| {
            report(&retries, BackupResult::Retrying(format!("not creating a cluster yet: {text}")));
        });
        let (jobs, queue) = mpsc::channel();
        notice::spawn("raft-bootstrap", move || self.run(&queue, &events))?;
        Ok(jobs)
    }

    fn run(&self, jobs: &mpsc::Receiver<BackupJob>, events: &UnboundedSender<ReactorEvent>) {
        for job in jobs {
            let result = Objects::use_blocking(&self.target, async |objects| {
                tokio::select! {
                    result = self.examine(objects, job) => result,
                    () = events.closed() => BackupResult::Wait("the server has stopped".into()),
                }
            });
            report(events, result.unwrap_or_else(|failure| BackupResult::Wait(failure.what)));
        }
    }

    async fn examine(&self, objects: &Objects, job: BackupJob) -> BackupResult {
        let how_to_restore = |id: &str| {
            let advice = (self.restore_advice)(id, job.restore_token);
            format!("make sure that no other cluster serves its data, {advice}")
        };
        let why = match list_all(objects).await {
            Ok(all) => match check_empty_start(&all, &self.setting, how_to_restore) {
                Ok(()) => return BackupResult::Empty,
                Err(found) => format!("{} has {found}", self.target),
            },
            Err(error) => {
                format!("its backup target cannot be read and may contain a backup: {error}")
            }
        };
        BackupResult::Wait(format!("not creating a cluster, because {why}"))
    }
}

fn report(events: &UnboundedSender<ReactorEvent>, result: BackupResult) {
    // The run of the server may have finished by now.
    let _sent = events.send(ReactorEvent::FirstStart(result));
}
