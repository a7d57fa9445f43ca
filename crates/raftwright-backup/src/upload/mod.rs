//! The uploader, which runs on the leader and keeps the backup up to date.
//!
//! Two tasks run concurrently:
//!
//! - `entries.rs` uploads new log entries.
//! - `audit.rs` periodically verifies that the backup can be restored. When needed, it also uploads
//!   a checkpoint (`checkpoint.rs`) and deletes expired objects (`retention.rs`).
//!
//! A deposed leader may keep uploading for any length of time, so no decision relies on this member
//! still being the leader. Every action is safe regardless: the uploader uploads only committed
//! entries, never overwrites an object, and deletes only objects that no later checkpoint can need.
//!
//! # Example: a new leader continues the backup
//!
//! The backup contains a checkpoint at index 100 and log entries up to index 180. The new leader
//! has applied index 200.
//!
//! 1. The uploader compares an entry from the last log object with the same index in its own log.
//! 2. If the entries match, it continues the backup by uploading entries 181 to 200.
//! 3. If they differ, the cluster's log has diverged from the backup, for example because all
//!    machines were reset to an earlier state. The cluster then commits a new random *nonce*. The
//!    nonce is part of the backup's ID, so this starts a new backup and leaves the old one intact.
//! 4. If the leader's log no longer contains that index, the uploader continues the backup, but
//!    adds a checkpoint that does not reuse the backup's state files.

mod audit;
mod checkpoint;
mod entries;
mod retention;
mod reuse;

use std::cell::{Cell, RefCell};
use std::pin::pin;

use futures_util::future::select;
use raftwright_core::{Index, Term};
use raftwright_log::{LogReader, Snapshots};
use raftwright_server::replica::{BackupNeeds, BackupView};

use self::entries::History;
use crate::folder::Folder;
use crate::names::backup_id;
use crate::{Error, Target, or_unusable};

/// The uploader's interface to the member on which it runs.
#[expect(async_fn_in_trait, reason = "the uploader runs on one thread")]
pub trait Leader {
    /// Returns the member's current state, or `None` if the member is not the leader.
    fn view(&self) -> Option<BackupView>;

    /// Tells the member what the uploader needs, such as log entries to retain or a new snapshot.
    fn set_needs(&self, needs: BackupNeeds);

    /// Returns the member's log.
    fn log(&self) -> &LogReader;

    /// Returns the member's snapshots.
    fn snapshots(&self) -> &Snapshots;

    /// Returns `true` if the member has stopped, in which case its view no longer changes.
    fn has_stopped(&self) -> bool;

    /// Publishes the status of the backup. `None` means that this member is not writing the backup.
    fn report(&self, progress: Option<&Progress>);

    /// Returns the time of a monotonic clock in milliseconds.
    fn now_ms(&self) -> u64;

    /// Sleeps for `ms` milliseconds, or until the member stops. Always yields to other tasks, even
    /// if `ms` is 0.
    async fn sleep(&self, ms: u64);

    /// Returns a random number.
    fn random(&self) -> u64;
}

/// The intervals and sizes that control a backup.
///
/// All durations are in milliseconds. Some are measured in cluster time, which is the clock that
/// leaders record in log entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The retention period in cluster time. Every state within this period can be restored.
    pub retention_ms: u64,
    /// A string that identifies the encryption key, or an empty string if encryption is disabled.
    pub key: String,
    /// Interval between uploads of log entries.
    pub interval_ms: u64,
    /// Interval between audits, which check that the backup target contains all required objects.
    pub audit_ms: u64,
    /// Interval in cluster time between checkpoints, provided that the state has changed. Expired
    /// objects are deleted at the same interval.
    pub checkpoint_ms: u64,
    /// Number of uploaded log bytes that triggers an early checkpoint, which limits how much a
    /// restore must replay. The threshold is raised to a quarter of the last checkpoint's size if
    /// that is larger.
    pub checkpoint_bytes: u64,
    /// Maximum size of a chunk in bytes. A log object is limited to about four times this size.
    pub chunk_bytes: u64,
}

/// The status of the backup that this member is writing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// ID of the backup, or an empty string until the cluster has committed the nonce from which
    /// the ID is derived.
    pub id: String,
    /// The recovery point: a restore includes every change made before this time.
    ///
    /// The time is on the clock of [`Leader::now_ms`], and is negative if it precedes the start of
    /// that clock. Until a checkpoint has been found in the backup target, it is the time at which
    /// this member became the leader.
    pub complete_at_ms: i128,
    /// Index of the last log entry that a restore would include.
    pub index: Index,
    /// Date of the newest checkpoint, in milliseconds since 1970.
    pub checkpoint_date_ms: u64,
    /// Whether an audit (a check that the backup target has all required objects) has run since
    /// this member became the leader. A failed upload resets this flag, because a backup target may
    /// come back from an outage without its objects.
    pub is_audited: bool,
    /// If the newest entries cannot be restored until the next checkpoint is complete, the reason
    /// why.
    pub awaits_checkpoint: Option<String>,
    /// Progress of the checkpoint upload that is running, if any: the completed bytes and the total
    /// bytes.
    pub uploading: Option<(u64, u64)>,
    /// The error from the last attempt to upload log entries, if that attempt failed.
    pub entries_error: Option<Error>,
    /// The error from the last attempt to audit the backup, upload a checkpoint or delete expired
    /// objects, if that attempt failed.
    pub audit_error: Option<Error>,
    /// The first and last index of the most recent range of entries that were skipped, because the
    /// member's log no longer had them when they were to be uploaded.
    pub gap: Option<(Index, Index)>,
}

impl Progress {
    /// Returns `true` if a restore would include all entries that have been uploaded.
    #[must_use]
    pub const fn is_restorable(&self) -> bool {
        self.is_audited && self.awaits_checkpoint.is_none()
    }
}

impl Settings {
    /// Returns the default settings for a retention period.
    #[must_use]
    pub fn new(retention_ms: u64, key: String) -> Self {
        // Objects are deleted one checkpoint at a time, so the backup can exceed the retention
        // period by up to two checkpoint intervals.
        let checkpoint_ms = (retention_ms / 4).clamp(1000, 3_600_000);
        Self {
            retention_ms,
            key,
            interval_ms: 1000,
            audit_ms: checkpoint_ms.min(300_000),
            checkpoint_ms,
            checkpoint_bytes: 256 << 20,
            chunk_bytes: 4 << 20,
        }
    }

    /// Returns the interval at which the uploader polls the member's state.
    const fn poll_ms(&self) -> u64 {
        self.interval_ms.div_ceil(4)
    }
}

/// Where a new leader continues the backup.
enum Resume {
    /// The entries up to this index need no upload.
    After(Index),
    /// The cluster has no backup ID yet, or its log has diverged from the existing backup.
    NewBackup,
}

/// The state of the uploader for one leader term and one backup ID.
struct Upload<'a, L, T> {
    leader: &'a L,
    folder: Folder<'a, T>,
    settings: &'a Settings,
    /// The most recent view of the member that has this upload's term and nonce.
    view: Cell<BackupView>,
    needs: Cell<BackupNeeds>,
    progress: RefCell<Progress>,
    /// All entries up to this index have either been uploaded or been skipped.
    uploaded: Cell<Index>,
    /// All entries up to this index must be uploaded, even if they do not change the state.
    must_reach: Cell<Index>,
    /// Total size in bytes of the entries uploaded since the last checkpoint.
    log_bytes: Cell<u64>,
    /// The backup's log is unusable up to this index, so a new checkpoint must include this index.
    /// This is tracked here because an audit cannot detect every cause from a listing.
    unusable_through: Cell<Index>,
    /// A checkpoint before this index may belong to a log that has diverged from this cluster's
    /// log.
    unproven_before: Cell<Index>,
}

/// Writes the backup whenever the member is the leader.
///
/// Returns once the member has stopped, after a final attempt to upload its last entries.
pub async fn upload(leader: &impl Leader, target: &impl Target, settings: &Settings) {
    while !leader.has_stopped() {
        let Some(view) = leader.view() else {
            leader.sleep(settings.poll_ms()).await;
            continue;
        };
        let cluster = leader.snapshots().cluster();
        let id = match view.nonce {
            Some(nonce) => backup_id(cluster, nonce, &settings.key),
            None => String::new(),
        };
        let upload = Upload::new(leader, Folder { target, id: &id }, settings, view);
        select(pin!(upload.run()), pin!(upload.await_end())).await;
        leader.set_needs(BackupNeeds::default());
        leader.report(None);
    }
}

impl<'a, L: Leader, T: Target> Upload<'a, L, T> {
    fn new(leader: &'a L, folder: Folder<'a, T>, settings: &'a Settings, view: BackupView) -> Self {
        let id = folder.id.into();
        let progress =
            Progress { id, complete_at_ms: leader.now_ms().into(), ..Progress::default() };
        Self {
            leader,
            folder,
            settings,
            view: Cell::new(view),
            needs: Cell::new(BackupNeeds { term: view.term, ..BackupNeeds::default() }),
            progress: RefCell::new(progress),
            uploaded: Cell::default(),
            must_reach: Cell::default(),
            log_bytes: Cell::default(),
            unusable_through: Cell::default(),
            unproven_before: Cell::default(),
        }
    }

    /// Finds the point at which to resume, and then runs both tasks. Returns only if the member has
    /// stopped.
    async fn run(&self) {
        // Ask the member to retain its whole log until it is known where the backup ends.
        self.change_needs(|needs| needs.log_after = Some(Index(0)));
        self.report(|_| {});
        loop {
            let error = match self.resume_point().await {
                Ok(Resume::After(index)) => {
                    self.uploaded.set(index);
                    break;
                }
                Ok(Resume::NewBackup) => {
                    self.request_new_backup();
                    None
                }
                Err(error) => Some(error),
            };
            self.report(|progress| progress.entries_error = error);
            if self.leader.has_stopped() {
                return;
            }
            self.leader.sleep(self.settings.interval_ms).await;
        }
        select(pin!(self.upload_entries()), pin!(self.audit_regularly())).await;
    }

    /// Determines the log index after which this leader continues the backup.
    async fn resume_point(&self) -> Result<Resume, Error> {
        if self.view().nonce.is_none() {
            return Ok(Resume::NewBackup);
        }
        let newest = self.folder.checkpoints().await?.pop();
        let manifest = match newest {
            // An unusable manifest is treated like a missing one. Other errors are returned.
            Some(number) => or_unusable(self.folder.manifest(number).await)?.ok(),
            None => None,
        };
        let Some(manifest) = manifest else {
            // The audit will upload a checkpoint, which makes earlier entries unnecessary.
            return Ok(Resume::After(self.view().applied));
        };
        let last = self.folder.log_after(manifest.last_index()).await?.pop();
        let end = last.map_or(manifest.last_index(), |range| range.last);
        // This leader has applied everything that earlier leaders uploaded, so a backup that
        // extends further belongs to a diverged log. The other explanation is that this member has
        // been deposed. In that case the request for a new backup is harmless, because the member
        // cannot commit the nonce.
        if end > self.view().applied {
            return Ok(Resume::NewBackup);
        }
        match self.compare_end(manifest.at(), last).await? {
            History::Same => {}
            History::Diverged => return Ok(Resume::NewBackup),
            History::Unknown => self.unproven_before.set(self.view().applied),
        }
        Ok(Resume::After(end))
    }

    /// Returns `true` if the checkpoint at this index may differ from the state that the cluster
    /// really had, because of a diverged log or a state hash mismatch.
    ///
    /// The next checkpoint must not reuse that checkpoint's files, because they might differ from
    /// the leader's files for the same range of records.
    fn is_in_doubt(&self, checkpoint: Index) -> bool {
        checkpoint < self.unproven_before.get().max(self.view().outvoted_at)
    }

    /// Asks the cluster to commit a new nonce. That changes the backup's ID, which stops this
    /// upload and starts another.
    fn request_new_backup(&self) {
        // The highest bit of a nonce must be clear.
        let nonce = self.leader.random() >> 1;
        self.change_needs(|needs| needs.nonce = needs.nonce.or(Some(nonce)));
    }

    /// Waits until the member is no longer the leader in this term, or until the backup's ID
    /// changes.
    async fn await_end(&self) {
        let key = |view: BackupView| -> (Term, Option<u64>) { (view.term, view.nonce) };
        while self.leader.view().map(key) == Some(key(self.view.get())) {
            self.leader.sleep(self.settings.poll_ms()).await;
        }
    }

    /// Returns the most recent view of the member that has this upload's term and nonce.
    fn view(&self) -> BackupView {
        let known = self.view.get();
        if let Some(view) = self.leader.view()
            && (view.term, view.nonce) == (known.term, known.nonce)
        {
            self.view.set(view);
        }
        self.view.get()
    }

    /// Polls the member with exponential backoff until `find` returns a value. Used to wait for
    /// work that the member is doing, such as taking a snapshot.
    async fn wait_for<R>(&self, find: impl Fn(BackupView) -> Option<R>) -> R {
        let mut pause_ms = 1;
        loop {
            if let Some(found) = find(self.view()) {
                return found;
            }
            self.leader.sleep(pause_ms).await;
            pause_ms = self.settings.poll_ms().min(2 * pause_ms);
        }
    }

    /// Waits until the entries up to `index` are durable. Until then, the log on disk may contain
    /// different entries at those indexes.
    async fn await_durable(&self, index: Index) {
        self.wait_for(|view| (view.durable >= index).then_some(())).await;
    }

    /// Updates the uploader's needs, and passes them to the member if they have changed.
    fn change_needs(&self, change: impl FnOnce(&mut BackupNeeds)) {
        let mut needs = self.needs.get();
        change(&mut needs);
        if self.needs.replace(needs) != needs {
            self.leader.set_needs(needs);
        }
    }

    /// Updates the status of the backup and publishes it.
    fn report(&self, change: impl FnOnce(&mut Progress)) {
        let progress = &mut *self.progress.borrow_mut();
        change(progress);
        self.leader.report(Some(progress));
    }
}
