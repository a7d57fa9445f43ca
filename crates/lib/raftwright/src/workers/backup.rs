//! The thread that uploads the continuous backup.
//!
//! The upload logic is in `raftwright_backup`. This module gives it access to the member, and turns
//! its progress into status reports and log messages. The reactor (the node's event loop) never
//! waits for this thread, except briefly when the member stops.
//!
//! The thread also runs on followers, where it checks that the member could take over the upload.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftwright_backup::{Error, Member, Progress, Settings, upload};
use raftwright_log::{LogReader, Snapshots};
use raftwright_protocol::backup::{BackupConfig, BackupState};
use raftwright_protocol::fill;
use raftwright_protocol::report::backup::BackupStatus;
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::{BackupNeeds, BackupView, Replica};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::sleep;

use crate::backup::continuous::objects::{Counts, Objects};
use crate::backup::{BackupKey, BackupTarget};
use crate::budget::available_memory;
use crate::event::ReactorEvent;
use crate::notice;
use crate::observe::{Observed, count};
use crate::threads::{DetachedRuntime, JoinOnDrop, lock};

/// How long a stopping member waits for its last entries to be uploaded.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(2);

/// A chunk is at most this fraction of the available memory. Several chunks are in flight, each is
/// copied to be compressed and encrypted, and the allocator keeps the freed buffers.
const MEMORY_PER_CHUNK: u64 = 256;
/// Smaller chunks were measured to save no more memory.
const CHUNK_BYTES_MIN: u64 = 1 << 20;

/// Messages in the backup status are truncated to this many bytes, because the whole status
/// must fit into one report.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The state of a node's continuous backup. It persists when the node restarts its server.
#[derive(Debug)]
pub(crate) struct NodeBackup {
    /// The target that this node was started with. The cluster's target may differ.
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
    member: Arc<LocalMember>,
    _thread: JoinOnDrop,
}

/// The uploader's interface to the member.
#[derive(derive_more::Debug)]
struct LocalMember {
    state: Arc<NodeBackup>,
    shown: Mutex<Shown>,
    /// The target that was opened last, and its configuration. Reusing it keeps its connections.
    #[debug(skip)]
    opened: Mutex<Option<(BackupConfig, Objects)>>,
    /// Whether the last takeover check has failed.
    is_check_failing: AtomicBool,
    /// The index up to which this member has seen the log in the backup.
    uploaded: AtomicU64,
    /// The largest chunk that suits this member's memory, in bytes.
    chunk_bytes_max: u64,
    log: LogReader,
    snapshots: Snapshots,
    reactor: UnboundedSender<ReactorEvent>,
    has_stopped: AtomicBool,
    stop: Notify,
}

/// What the reactor has published about the member.
#[derive(Debug, Default)]
struct Shown {
    state: Option<Arc<BackupState>>,
    /// The newest view that the member has had as the leader.
    last_view: Option<BackupView>,
    /// Whether `last_view` is current.
    is_leader: bool,
}

impl NodeBackup {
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
        let runtime = DetachedRuntime::with_log_context()?;
        let member = Arc::new(LocalMember {
            state: Arc::clone(self),
            shown: Mutex::default(),
            opened: Mutex::default(),
            is_check_failing: AtomicBool::new(false),
            uploaded: AtomicU64::new(0),
            chunk_bytes_max: (available_memory() / MEMORY_PER_CHUNK).max(CHUNK_BYTES_MIN),
            log: log.clone(),
            snapshots: snapshots.clone(),
            reactor: reactor.clone(),
            has_stopped: AtomicBool::new(false),
            stop: Notify::new(),
        });
        let own = Arc::clone(&member);
        let run = move || {
            let upload = || runtime.get().block_on(own.upload_until_stop());
            // A panic does not stop the server, because clients do not depend on the backup.
            if catch_unwind(AssertUnwindSafe(upload)).is_err() {
                runtime.get().block_on(own.report_panic_until_stop());
            }
        };
        let thread = notice::spawn("raft-backup", run)?;
        Ok(BackupThread { member, _thread: JoinOnDrop(Some(thread)) })
    }

    /// Returns the part of the status that comes from the uploader.
    pub(crate) fn status(&self) -> BackupStatus {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let of_node = fill!(BackupStatus {
            gaps: read(&self.gaps),
            uploaded_bytes: read(&self.counts.uploaded_bytes),
            calls: read(&self.counts.calls),
        });
        let Some(progress) = lock(&self.progress).clone() else { return of_node };
        let lag_ms = i128::from(self.observed.now_us() / 1000) - progress.complete_at_ms;
        let error = progress.error().map(Error::to_string);
        fill!(BackupStatus {
            lag_ms: Some(lag_ms.try_into().unwrap_or(0)),
            index: progress.index.0,
            checkpoint_date_ms: progress.checkpoint_date_ms,
            awaits_checkpoint: shortened(progress.awaits_checkpoint),
            uploading: progress.uploading,
            error: shortened(error),
            repairing: shortened(progress.repairing),
            bad_objects: progress.bad_objects,
            warning: shortened(progress.warning),
            is_append_only: progress.is_append_only,
            ..of_node
        })
    }

    fn tell(&self, notice: &Notice) {
        self.observed.record_event("notice", notice.to_string(), None);
        notice::emit(notice);
    }

    /// Logs the changes between two progress reports that matter to an operator. `target` is the
    /// cluster's target.
    fn log_change(&self, before: &Progress, now: &Progress, target: &str) {
        let backup = format!("the backup {} in {target}", now.id);
        let warn = |text| self.tell(&Notice::Warning(text));

        if let Some((first, last)) = now.gap
            && now.gap != before.gap
        {
            count(&self.gaps);
            warn(format!(
                "{backup} has a gap: entries {first} to {last} could not be uploaded in time; \
                 a new checkpoint will close the gap"
            ));
        }
        if let (None, Some(error)) = (before.error(), now.error()) {
            warn(format!("the backup failed and will be retried: {error}"));
        }
        // The warning about a new gap already mentions the checkpoint.
        if let Some(why) = &now.awaits_checkpoint
            && before.is_restorable()
            && now.gap == before.gap
        {
            warn(format!("{backup} needs a new checkpoint: {why}"));
        }
        if let (None, Some(why)) = (&before.repairing, &now.repairing) {
            warn(format!("{backup} is being repaired, and can still be restored: {why}"));
        }
        if let Some(warning) = now.warning.as_ref().filter(|_| now.warning != before.warning) {
            warn(format!("{backup} needs attention: {warning}"));
        }
        if now.is_append_only && !before.is_append_only {
            self.tell(&Notice::Fact(format!(
                "{target} does not permit deletions, so expired objects remain; to limit its size, \
                 add a lifecycle rule that deletes objects after three retention periods"
            )));
        }

        let is_healthy = |progress: &Progress| {
            progress.is_restorable() && progress.error().is_none() && progress.repairing.is_none()
        };
        if is_healthy(now) && !is_healthy(before) {
            self.tell(&Notice::Fact(format!(
                "{backup} can be restored up to entry {}; uploads continue",
                now.index
            )));
        }
    }
}

/// Truncates a message to [`MESSAGE_BYTES_MAX`].
fn shortened(message: Option<String>) -> String {
    let mut message = message.unwrap_or_default();
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
    message
}

impl BackupThread {
    /// Publishes the member's current state to the uploader.
    pub(crate) fn show(&self, replica: Option<&Replica>) {
        let view = replica.and_then(Replica::backup_view);
        let shown = &mut *lock(&self.member.shown);
        shown.state = replica.map(Replica::backup_state);
        shown.is_leader = view.is_some();
        if view.is_some() {
            shown.last_view = view;
        }
    }
}

impl Drop for BackupThread {
    fn drop(&mut self) {
        self.member.has_stopped.store(true, Ordering::Release);
        self.member.stop.notify_waiters();
    }
}

impl LocalMember {
    async fn upload_until_stop(&self) {
        let stop_timeout = async {
            let stop = self.stop.notified();
            if !self.has_stopped() {
                stop.await;
            }
            sleep(LAST_UPLOAD_TIMEOUT).await;
        };
        tokio::select! {
            () = upload(self) => {}
            () = stop_timeout => self.report(None),
        }
        let verified = self.state().and_then(|state| state.verified).map_or(0, |it| it.index);
        let uploaded = self.uploaded.load(Ordering::Relaxed).max(verified);
        if let Some(view) = self.last_view().filter(|view| uploaded < view.last_change.0) {
            self.state.tell(&Notice::Warning(format!(
                "this member stops before the backup has the changes up to entry {}; the next \
                 leader uploads them",
                view.last_change
            )));
        }
    }

    /// Reports a failed takeover check, so that another voter takes over the upload. The report is
    /// repeated, because the server forgets it when the cluster's target or key changes.
    async fn report_panic_until_stop(&self) {
        self.report(None);
        while !self.has_stopped() {
            self.report_check(Err("its backup thread panicked; restart the member".into()));
            self.sleep(1000).await;
        }
    }
}

impl Member for LocalMember {
    type Target = Objects;

    fn open(&self, config: &BackupConfig) -> Result<Objects, Error> {
        if let Some((_, objects)) = lock(&self.opened).as_ref().filter(|(it, _)| it == config) {
            return Ok(objects.clone());
        }
        let target = self.state.target.of_cluster(config)?;
        let mut objects = Objects::open(&target, &Handle::current())
            .map_err(|error| Error::Local(format!("cannot open {target}: {error}")))?;
        objects.counts = Arc::clone(&self.state.counts);
        objects.writer = Some(Arc::clone(&self.state.observed));
        *lock(&self.opened) = Some((config.clone(), objects.clone()));
        Ok(objects)
    }

    fn key(&self) -> String {
        self.state.target.key.as_ref().map(BackupKey::fingerprint).unwrap_or_default()
    }

    fn settings(&self, config: &BackupConfig) -> Settings {
        let usual = Settings::new(config);
        Settings { chunk_bytes: usual.chunk_bytes.min(self.chunk_bytes_max), ..usual }
    }

    fn state(&self) -> Option<Arc<BackupState>> {
        lock(&self.shown).state.clone()
    }

    fn view(&self) -> Option<BackupView> {
        let shown = lock(&self.shown);
        shown.last_view.clone().filter(|_| shown.is_leader)
    }

    fn last_view(&self) -> Option<BackupView> {
        lock(&self.shown).last_view.clone()
    }

    fn set_needs(&self, needs: BackupNeeds) {
        self.uploaded.fetch_max(needs.log_after.map_or(0, |it| it.0), Ordering::Relaxed);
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
            let config = self.last_view().and_then(|view| view.state.config.clone());
            let target = config.map(|config| config.target).unwrap_or_default();
            self.state.log_change(&before.unwrap_or_default(), now, &target);
        }
    }

    fn report_check(&self, result: Result<(), String>) {
        let result = result.map_err(|why| shortened(Some(why)));
        let was_failing = self.is_check_failing.swap(result.is_err(), Ordering::Relaxed);
        match (&result, was_failing) {
            (Err(why), false) => self
                .state
                .tell(&Notice::Warning(format!("this member cannot write the backup: {why}"))),
            (Ok(()), true) => {
                self.state.tell(&Notice::Fact("this member can write the backup again".into()));
            }
            _ => {}
        }
        // The run of the server may have finished by now.
        let _sent = self.reactor.send(ReactorEvent::BackupCheck(result));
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
