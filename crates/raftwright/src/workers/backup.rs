//! The thread that uploads the continuous backup.
//!
//! The upload logic is in `raftwright_backup`. This module gives it access to the member, and turns
//! its progress into status reports and log messages. The reactor (the node's event loop) never
//! waits for this thread, except briefly when the member stops.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftwright_backup::{Error, Leader, Progress, Settings, upload};
use raftwright_log::{LogReader, Snapshots};
use raftwright_protocol::fill;
use raftwright_protocol::report::backup::BackupStatus;
use raftwright_server::notice::Notice;
use raftwright_server::replica::{BackupNeeds, BackupView};
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::sleep;

use crate::backup::continuous::objects::{Counts, Objects};
use crate::backup::{BackupKey, BackupTarget};
use crate::event::ReactorEvent;
use crate::notice;
use crate::observe::{Observed, count};
use crate::threads::{DetachedRuntime, JoinOnDrop, lock};

/// How long a stopping member waits for its last entries to be uploaded.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(2);

/// Error messages in the backup status are truncated to this many bytes, because the whole status
/// must fit into one report.
const ERROR_BYTES_MAX: usize = 1024;

/// The state of a node's continuous backup. It persists when the node restarts its server.
#[derive(Debug)]
pub(crate) struct BackupState {
    target: BackupTarget,
    observed: Arc<Observed>,
    counts: Arc<Counts>,
    /// Number of times that entries were compacted away before they had been uploaded.
    gaps: AtomicU64,
    /// The uploader's progress, or `None` if this node is not the one that writes the backup.
    progress: Mutex<Option<Progress>>,
}

/// Handle to the backup thread for one run of the server. Dropping it waits for the final upload,
/// for at most [`LAST_UPLOAD_TIMEOUT`].
#[derive(Debug)]
pub(crate) struct BackupThread {
    member: Arc<Member>,
    _thread: JoinOnDrop,
}

/// The uploader's interface to the member.
#[derive(Debug)]
struct Member {
    state: Arc<BackupState>,
    view: Mutex<Option<BackupView>>,
    log: LogReader,
    snapshots: Snapshots,
    reactor: UnboundedSender<ReactorEvent>,
    has_stopped: AtomicBool,
    stop: Notify,
}

impl BackupState {
    pub(crate) fn new(target: BackupTarget, observed: Arc<Observed>) -> Arc<Self> {
        let (counts, gaps, progress) = Default::default();
        Arc::new(Self { target, observed, counts, gaps, progress })
    }

    /// Starts the backup thread. Called each time the server starts as a member.
    pub(crate) fn start(
        self: &Arc<Self>,
        log: &LogReader,
        snapshots: &Snapshots,
        reactor: &UnboundedSender<ReactorEvent>,
    ) -> io::Result<BackupThread> {
        let runtime = DetachedRuntime::new()?;
        let mut objects = Objects::open(&self.target, runtime.get().handle())?;
        objects.counts = Arc::clone(&self.counts);
        objects.writer = Some(Arc::clone(&self.observed));
        let key = self.target.key.as_ref().map(BackupKey::fingerprint).unwrap_or_default();
        let retention_ms = self.target.retention.as_millis().try_into().unwrap_or(u64::MAX);
        let settings = Settings::new(retention_ms, key);

        let member = Arc::new(Member {
            state: Arc::clone(self),
            view: Mutex::default(),
            log: log.clone(),
            snapshots: snapshots.clone(),
            reactor: reactor.clone(),
            has_stopped: AtomicBool::new(false),
            stop: Notify::new(),
        });
        let own = Arc::clone(&member);
        let run = move || runtime.get().block_on(own.upload_until_stop(&objects, &settings));
        let thread = notice::spawn("raft-backup", run)?;
        Ok(BackupThread { member, _thread: JoinOnDrop(Some(thread)) })
    }

    pub(crate) fn status(&self) -> BackupStatus {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let of_node = fill!(BackupStatus {
            target: self.target.to_string(),
            is_encrypted: self.target.key.is_some(),
            gaps: read(&self.gaps),
            uploaded_bytes: read(&self.counts.uploaded_bytes),
            calls: read(&self.counts.calls),
        });
        let Some(progress) = lock(&self.progress).clone() else { return of_node };
        let lag_ms = i128::from(self.observed.now_us() / 1000) - progress.complete_at_ms;
        let mut error = error_of(&progress).map(Error::to_string).unwrap_or_default();
        error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
        fill!(BackupStatus {
            lag_ms: Some(lag_ms.try_into().unwrap_or(0)),
            id: progress.id,
            index: progress.index.0,
            checkpoint_date_ms: progress.checkpoint_date_ms,
            awaits_checkpoint: progress.awaits_checkpoint.unwrap_or_default(),
            uploading: progress.uploading,
            error,
            ..of_node
        })
    }

    /// Logs the changes between two progress reports that matter to an operator.
    fn log_change(&self, before: &Progress, now: &Progress) {
        let backup = format!("the backup {} in {}", now.id, self.target);
        let tell = |notice: Notice| {
            self.observed.record_event("notice", notice.to_string(), None);
            notice::emit(&notice);
        };

        if let Some((first, last)) = now.gap
            && now.gap != before.gap
        {
            count(&self.gaps);
            tell(Notice::Warning(format!(
                "{backup} has a gap: entries {first} to {last} were compacted from the log before \
                 they were uploaded; a new checkpoint will close the gap"
            )));
        }
        if let (None, Some(error)) = (error_of(before), error_of(now)) {
            tell(Notice::Warning(format!("the backup failed and will be retried: {error}")));
        }
        // The warning about a new gap already mentions the checkpoint.
        if let Some(why) = &now.awaits_checkpoint
            && before.is_restorable()
            && now.gap == before.gap
        {
            tell(Notice::Warning(format!("{backup} needs a new checkpoint: {why}")));
        }

        let is_healthy =
            |progress: &Progress| progress.is_restorable() && error_of(progress).is_none();
        if is_healthy(now) && !is_healthy(before) {
            tell(Notice::Fact(format!(
                "{backup} can be restored up to entry {}; uploads continue",
                now.index
            )));
        }
    }
}

fn error_of(progress: &Progress) -> Option<&Error> {
    progress.entries_error.as_ref().or(progress.audit_error.as_ref())
}

impl BackupThread {
    /// Publishes the member's current state to the uploader.
    pub(crate) fn show(&self, view: Option<BackupView>) {
        *lock(&self.member.view) = view;
    }
}

impl Drop for BackupThread {
    fn drop(&mut self) {
        self.member.has_stopped.store(true, Ordering::Release);
        self.member.stop.notify_waiters();
    }
}

impl Member {
    async fn upload_until_stop(&self, objects: &Objects, settings: &Settings) {
        let stop_timeout = async {
            let stop = self.stop.notified();
            if !self.has_stopped() {
                stop.await;
            }
            sleep(LAST_UPLOAD_TIMEOUT).await;
        };
        tokio::select! {
            () = upload(self, objects, settings) => {}
            () = stop_timeout => self.report(None),
        }
    }
}

impl Leader for Member {
    fn view(&self) -> Option<BackupView> {
        *lock(&self.view)
    }

    fn set_needs(&self, needs: BackupNeeds) {
        // The run of the server may have finished by now.
        let _sent = self.reactor.send(ReactorEvent::BackupNeeds(needs));
    }

    fn log(&self) -> &LogReader {
        &self.log
    }

    fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    fn has_stopped(&self) -> bool {
        self.has_stopped.load(Ordering::Acquire)
    }

    fn report(&self, progress: Option<&Progress>) {
        let before = std::mem::replace(&mut *lock(&self.state.progress), progress.cloned());
        if let Some(now) = progress {
            self.state.log_change(&before.unwrap_or_default(), now);
        }
    }

    fn now_ms(&self) -> u64 {
        self.state.observed.now_us() / 1000
    }

    async fn sleep(&self, ms: u64) {
        tokio::select! {
            () = sleep(Duration::from_millis(ms)) => {}
            () = self.stop.notified() => {}
        }
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}
