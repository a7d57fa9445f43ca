//! The work of a leader for its backup. Two tasks run side by side: `entries.rs` uploads the log, and `audit.rs` checks
//! that it can be restored, uploads a checkpoint (`checkpoint.rs`) and removes old objects (`retention.rs`).
//!
//! No decision relies on this member still being the leader. A deposed one uploads only what is committed, replaces no
//! object, and removes only what no later checkpoint can need.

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

/// The member for which the uploader works.
#[expect(async_fn_in_trait, reason = "the uploader runs on one thread")]
pub trait Leader {
    /// Returns the state of the member; `None` while it does not lead.
    fn view(&self) -> Option<BackupView>;

    /// Passes the needs of the uploader to the member.
    fn set_needs(&self, needs: BackupNeeds);

    /// Returns the member's log.
    fn log(&self) -> &LogReader;

    /// Returns the member's snapshots.
    fn snapshots(&self) -> &Snapshots;

    /// Returns `true` if the member has stopped, so that its view is final.
    fn has_stopped(&self) -> bool;

    /// Publishes the state of the backup; `None` if this member does not write it.
    fn report(&self, progress: Option<&Progress>);

    /// Returns the milliseconds of a monotonic clock.
    fn now_ms(&self) -> u64;

    /// Waits for this many milliseconds, or until the member stops. Other tasks run meanwhile, even for 0.
    async fn sleep(&self, ms: u64);

    /// Returns a random number.
    fn random(&self) -> u64;
}

/// Times and sizes of a backup. All times are in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Cluster time for which each state can be restored.
    pub retention_ms: u64,
    /// A text that differs between keys of the encryption; empty without one.
    pub key: String,
    /// Time between two uploads of entries.
    pub interval_ms: u64,
    /// Time between two checks of the objects in the target.
    pub audit_ms: u64,
    /// Cluster time after which changes get a new checkpoint. Old objects are removed at this interval, too.
    pub checkpoint_ms: u64,
    /// Bytes of entries after which they get one earlier, so that a restore applies few. It rises with the size of the state.
    pub checkpoint_bytes: u64,
    /// Maximum bytes of a chunk. An object with entries has about four times as many at most.
    pub chunk_bytes: u64,
}

/// The state of the backup that this member writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Id of the backup; empty until the cluster has one.
    pub id: String,
    /// A restore has all changes before this time of [`Leader::now_ms`], which may be before the start of that clock. Until
    /// the target has answered with a checkpoint, it is the beginning of this leadership.
    pub complete_at_ms: i128,
    /// Last entry that a restore has.
    pub index: Index,
    /// Date of the newest checkpoint.
    pub checkpoint_date_ms: u64,
    /// An audit has run since this leadership began, and since an upload last failed. A target that was down may come
    /// back without its objects.
    pub is_audited: bool,
    /// Reason why the newest entries cannot be restored before the next checkpoint is complete.
    pub awaits_checkpoint: Option<String>,
    /// Bytes of the checkpoint that is being uploaded: those that are done, and all.
    pub uploading: Option<(u64, u64)>,
    /// Error of the last attempt to upload entries.
    pub entries_error: Option<Error>,
    /// Error of the last attempt to check the backup, to upload a checkpoint, or to remove old objects.
    pub audit_error: Option<Error>,
    /// The last entries that left the log before they were uploaded: the first and the last.
    pub gap: Option<(Index, Index)>,
}

impl Progress {
    /// Returns `true` if a restore gets all entries that are uploaded.
    #[must_use]
    pub const fn is_restorable(&self) -> bool {
        self.is_audited && self.awaits_checkpoint.is_none()
    }
}

impl Settings {
    /// Returns the usual settings for a retention period.
    #[must_use]
    pub fn new(retention_ms: u64, key: String) -> Self {
        // Objects go a checkpoint at a time, so the backup spans up to twice this time more than it must.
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

    /// Returns the time between two looks at the member.
    const fn poll_ms(&self) -> u64 {
        self.interval_ms.div_ceil(4)
    }
}

/// Where a new leader continues the backup.
enum Resume {
    /// The entries up to this index need no upload.
    After(Index),
    /// The cluster has no backup yet, or the existing one has another history.
    NewBackup,
}

/// The upload of one leader into one backup.
struct Upload<'a, L, T> {
    leader: &'a L,
    folder: Folder<'a, T>,
    settings: &'a Settings,
    /// The last view of the member in this term and with this nonce.
    view: Cell<BackupView>,
    needs: Cell<BackupNeeds>,
    progress: RefCell<Progress>,
    /// The entries up to this one are in the target, or are lost.
    uploaded: Cell<Index>,
    /// The entries up to this one must be uploaded, even if they change nothing.
    must_reach: Cell<Index>,
    /// Bytes of the entries that were uploaded since the last checkpoint.
    log_bytes: Cell<u64>,
    /// A new checkpoint must have this entry, because the log up to it cannot be used. An audit would not see all causes.
    unusable_through: Cell<Index>,
    /// A checkpoint before this entry may be of another history than this cluster's.
    unproven_before: Cell<Index>,
}

/// Writes the backup whenever the member leads. Ends when that has stopped, after an attempt to upload its last entries.
pub async fn upload(leader: &impl Leader, target: &impl Target, settings: &Settings) {
    while !leader.has_stopped() {
        let Some(view) = leader.view() else {
            leader.sleep(settings.poll_ms()).await;
            continue;
        };
        let cluster = leader.snapshots().cluster();
        let id = view.nonce.map(|nonce| backup_id(cluster, nonce, &settings.key));
        let id = id.unwrap_or_default();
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

    /// Ends only if the member has stopped.
    async fn run(&self) {
        // It is not known yet where the backup ends.
        self.change_needs(|needs| needs.log_after = Some(Index(0)));
        self.report(|_| {});
        loop {
            let error = match self.resume_point().await {
                Ok(Resume::After(index)) => {
                    self.uploaded.set(index);
                    break;
                }
                Ok(Resume::NewBackup) => {
                    self.ask_for_new_backup();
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

    /// Finds the entry after which this leader continues the backup.
    async fn resume_point(&self) -> Result<Resume, Error> {
        if self.view().nonce.is_none() {
            return Ok(Resume::NewBackup);
        }
        let newest = self.folder.checkpoints().await?.pop();
        let manifest = match newest {
            Some(number) => or_unusable(self.folder.manifest(number).await)?.ok(),
            None => None,
        };
        let Some(manifest) = manifest else {
            // The audit uploads a checkpoint, and that needs no earlier entries.
            return Ok(Resume::After(self.view().applied));
        };
        let last = self.folder.log_after(manifest.last_index()).await?.pop();
        let end = last.map_or(manifest.last_index(), |range| range.last);
        // Earlier leaders have uploaded only entries that this one has applied. A deposed one can commit no nonce.
        if end > self.view().applied {
            return Ok(Resume::NewBackup);
        }
        match self.compare_end(manifest.at(), last).await? {
            History::Same => {}
            History::Other => return Ok(Resume::NewBackup),
            History::Unknown => self.unproven_before.set(self.view().applied),
        }
        Ok(Resume::After(end))
    }

    /// Returns `true` if a checkpoint at this entry may have another state than the cluster had. The next one must then
    /// not reuse its files, because equal spans would not mean equal contents.
    fn is_in_doubt(&self, checkpoint: Index) -> bool {
        checkpoint < self.unproven_before.get().max(self.view().outvoted_at)
    }

    /// Asks the cluster for a new nonce, which ends this upload.
    fn ask_for_new_backup(&self) {
        let nonce = self.leader.random() >> 1;
        self.change_needs(|needs| needs.nonce = needs.nonce.or(Some(nonce)));
    }

    /// Waits until the member no longer leads in this term, or the backup has another id.
    async fn await_end(&self) {
        let key = |view: BackupView| -> (Term, Option<u64>) { (view.term, view.nonce) };
        while self.leader.view().map(key) == Some(key(self.view.get())) {
            self.leader.sleep(self.settings.poll_ms()).await;
        }
    }

    /// Returns the newest view that belongs to this upload.
    fn view(&self) -> BackupView {
        let known = self.view.get();
        let is_own = |view: &BackupView| (view.term, view.nonce) == (known.term, known.nonce);
        self.view.set(self.leader.view().filter(is_own).unwrap_or(known));
        self.view.get()
    }

    /// Waits for a view in which `find` finds something. It is for work that the member is doing.
    async fn until<R>(&self, find: impl Fn(BackupView) -> Option<R>) -> R {
        let mut pause_ms = 1;
        loop {
            if let Some(found) = find(self.view()) {
                return found;
            }
            self.leader.sleep(pause_ms).await;
            pause_ms = self.settings.poll_ms().min(2 * pause_ms);
        }
    }

    /// Waits until the log on disk has the entries up to this one. Before, it may have others at their indexes.
    async fn await_durable(&self, index: Index) {
        self.until(|view| (view.durable >= index).then_some(())).await;
    }

    fn change_needs(&self, change: impl FnOnce(&mut BackupNeeds)) {
        let mut needs = self.needs.get();
        change(&mut needs);
        if self.needs.replace(needs) != needs {
            self.leader.set_needs(needs);
        }
    }

    fn report(&self, change: impl FnOnce(&mut Progress)) {
        let progress = &mut *self.progress.borrow_mut();
        change(progress);
        self.leader.report(Some(progress));
    }
}
