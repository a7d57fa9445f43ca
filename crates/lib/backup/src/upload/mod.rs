//! The uploader, which runs on the leader and keeps the backup up to date.
//!
//! Three tasks run concurrently:
//!
//! - `entries.rs` uploads new log entries.
//! - `verify.rs` reads them back, and commits the newest point that is known to be restorable.
//! - `audit.rs` periodically lists the backup (`inventory.rs`) and reads chunks back. When needed,
//!   it uploads a checkpoint (`checkpoint.rs`) and deletes expired objects (`retention.rs`).
//!
//! In addition, every member checks that it could take over the upload (`takeover.rs`).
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
//! 1. The leader commits a new [`Writer`], which all of its objects will name.
//! 2. It lists the backup. If the cluster has committed the writer of every object, it continues by
//!    uploading the entries from 181 on.
//! 3. Otherwise, someone else has written to the folder: a copy of this cluster, or this cluster
//!    before all machines were reset to an earlier state. The leader then starts a new backup, and
//!    leaves the old folder untouched.

mod audit;
mod checkpoint;
mod entries;
mod inventory;
mod retention;
mod reuse;
mod takeover;
mod verify;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, select};
use raftwright_core::Index;
use raftwright_log::{LogReader, Snapshots};
use raftwright_protocol::backup::{
    Abandoned, BackupChange, BackupConfig, BackupStart, BackupState, Predecessor, Writer,
};
use raftwright_replica::replica::{BackupNeeds, BackupView};

use self::inventory::{Catalog, Foreign};
use crate::folder::Folder;
use crate::names::{EntryRange, folder_name};
use crate::{Error, Target, backup_ids, list};

/// The longest interval at which the uploader polls the member's state, in milliseconds.
const POLL_MS_MAX: u64 = 250;

/// The pause between two backups that are abandoned in a row doubles at most this often.
const ABANDON_DOUBLINGS_MAX: u32 = 8;

/// The uploader's interface to the member on which it runs.
#[expect(async_fn_in_trait, reason = "the uploader runs on one thread")]
pub trait Member {
    /// A backup target that this member has opened.
    type Target: Target;

    /// Opens the cluster's backup target with this member's credentials. Objects must be encrypted
    /// with this member's key if, and only if, `config` names a key. In that case, the caller has
    /// checked that it is this member's [key](Self::key).
    ///
    /// # Errors
    /// Fails if this member cannot use such a target.
    fn open(&self, config: &BackupConfig) -> Result<Self::Target, Error>;

    /// Returns the fingerprint of this member's encryption key, or an empty string if it has none.
    fn key(&self) -> String;

    /// Returns the intervals and sizes to use for `config`, which are normally [`Settings::new`].
    fn settings(&self, config: &BackupConfig) -> Settings;

    /// Returns the replicated state of the backup, or `None` if the member has no state yet.
    fn state(&self) -> Option<Arc<BackupState>>;

    /// Returns the member's current view, or `None` if the member is not the leader.
    fn view(&self) -> Option<BackupView>;

    /// Returns the newest view that the member has had, even if it is no longer the leader.
    fn last_view(&self) -> Option<BackupView>;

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

    /// Publishes whether this member could write the cluster's backup, and otherwise why not.
    fn report_check(&self, result: Result<(), String>);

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
    /// Interval between uploads of log entries.
    pub interval_ms: u64,
    /// Interval between audits, which check that the backup target contains all required objects,
    /// and read some of them again. Members repeat their takeover check at the same interval.
    pub audit_ms: u64,
    /// Interval in cluster time between checkpoints, provided that the state has changed. Expired
    /// objects are deleted at the same interval.
    pub checkpoint_ms: u64,
    /// Number of uploaded log bytes that triggers an early checkpoint, which limits how much a
    /// restore must replay. The threshold is raised to half of the last checkpoint's size if that
    /// is larger.
    pub checkpoint_bytes: u64,
    /// Maximum size of a chunk in bytes. A log object is limited to about four times this size.
    pub chunk_bytes: u64,
}

/// The status of the backup that this member is writing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// ID of the backup, or an empty string until the cluster has committed one.
    pub id: String,
    /// The recovery point: a restore includes every change made before this time.
    ///
    /// The time is on the clock of [`Member::now_ms`], and is negative if it precedes the start of
    /// that clock. Until a checkpoint has been found in the backup target, it is the time of the
    /// oldest change that the cluster has not verified.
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
    /// If the newest entries can be restored from only one of the two newest checkpoints, what is
    /// wrong with the other. The uploader is replacing it.
    pub repairing: Option<String>,
    /// Number of missing or corrupt objects that this leader has found.
    pub bad_objects: u64,
    /// Describes an object in the backup target that this cluster did not write, and what the
    /// operator should do.
    pub warning: Option<String>,
    /// Whether the backup target has refused a deletion, so that expired objects remain.
    pub is_append_only: bool,
    /// Progress of the checkpoint upload that is running, if any: the completed bytes and the total
    /// bytes.
    pub uploading: Option<(u64, u64)>,
    /// The error from the last attempt to upload log entries, if that attempt failed.
    pub entries_error: Option<Error>,
    /// The error from the last attempt to audit the backup, upload a checkpoint or delete expired
    /// objects, if that attempt failed.
    pub audit_error: Option<Error>,
    /// The error from the last attempt to read log entries back, if that attempt failed.
    pub read_error: Option<Error>,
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

    /// Returns the most important of the current errors, if there is any.
    #[must_use]
    pub fn error(&self) -> Option<&Error> {
        self.entries_error.as_ref().or(self.audit_error.as_ref()).or(self.read_error.as_ref())
    }
}

impl Settings {
    /// Returns the default settings for a configuration.
    #[must_use]
    pub fn new(config: &BackupConfig) -> Self {
        // Objects are deleted one checkpoint at a time, so the backup can exceed the retention
        // period by up to three checkpoint intervals.
        let checkpoint_ms = (config.retention_ms / 4).clamp(1000, 3_600_000);
        Self {
            retention_ms: config.retention_ms,
            interval_ms: config.interval_ms,
            audit_ms: checkpoint_ms.min(60_000),
            checkpoint_ms,
            checkpoint_bytes: 512 << 20,
            chunk_bytes: 4 << 20,
        }
    }

    /// Returns the interval at which the uploader polls the member's state.
    fn poll_ms(&self) -> u64 {
        self.interval_ms.div_ceil(4).clamp(1, POLL_MS_MAX)
    }

    /// Returns the pause before the first retry of something that has failed.
    fn retry_ms(&self) -> u64 {
        4 * self.poll_ms()
    }
}

/// The state of the uploader for one leader term, one configuration and one backup ID.
struct Upload<'a, M: Member> {
    member: &'a M,
    /// ID of the backup, or `None` if the cluster has yet to start one.
    id: Option<u64>,
    folder: Folder<'a, M::Target>,
    settings: Settings,
    /// The writer that this upload has committed. Nothing is uploaded before that.
    writer: Cell<Writer>,
    /// The most recent view of the member that [belongs to this upload](is_same_upload).
    view: RefCell<BackupView>,
    needs: RefCell<BackupNeeds>,
    progress: RefCell<Progress>,
    catalog: RefCell<Catalog>,
    /// All entries up to this index have either been uploaded or been skipped.
    uploaded: Cell<Index>,
    /// All entries up to this index must be uploaded, even if they do not change the state.
    must_reach: Cell<Index>,
    /// Total size in bytes of the entries uploaded since the last checkpoint.
    log_bytes: Cell<u64>,
    /// Whether entries were skipped or found unreadable since the last audit began.
    needs_audit: Cell<bool>,
}

/// Writes the cluster's backup whenever the member is the leader, and keeps checking that the
/// member would be able to.
///
/// Returns once the member has stopped, after a final attempt to upload its last entries.
pub async fn upload(member: &impl Member) {
    select(pin!(upload_when_leading(member)), pin!(takeover::check_regularly(member))).await;
}

async fn upload_when_leading(member: &impl Member) {
    while !member.has_stopped() {
        let view = member.view();
        let config = view.as_ref().and_then(|view| view.state.config.clone());
        let (Some(view), Some(config)) = (view, config) else {
            member.report(None);
            member.sleep(poll_ms(member)).await;
            continue;
        };
        let settings = member.settings(&config);
        let name = view.state.id().map(folder_name).unwrap_or_default();
        let target = match open(member, &config) {
            Ok(target) => target,
            Err(error) => {
                let progress = first_progress(member, &view, name);
                member.report(Some(&Progress { entries_error: Some(error), ..progress }));
                member.sleep(settings.poll_ms()).await;
                continue;
            }
        };

        let upload = Upload::new(member, Folder { target: &target, id: &name }, settings, view);
        let has_ended =
            matches!(select(pin!(upload.run()), pin!(upload.await_end())).await, Either::Right(_));
        member.set_needs(BackupNeeds::default());
        member.report(None);
        if has_ended {
            upload.upload_rest_of_term().await;
        }
    }
}

/// Opens the cluster's backup target, unless this member lacks its encryption key.
fn open<M: Member>(member: &M, config: &BackupConfig) -> Result<M::Target, Error> {
    let own = member.key();
    if config.key.is_empty() || config.key == own {
        return member.open(config);
    }
    let has = if own.is_empty() { "no key".into() } else { format!("the key {own}") };
    Err(Error::Local(format!(
        "the backup is encrypted with the key {}, but this member has {has}",
        config.key
    )))
}

/// Returns how often to look at a member that is not uploading.
fn poll_ms(member: &impl Member) -> u64 {
    let settings = member.state().and_then(|state| Some(member.settings(state.config.as_ref()?)));
    settings.map_or(POLL_MS_MAX, |settings| settings.poll_ms())
}

/// Returns the status of a leader that has not seen the backup target yet.
fn first_progress(member: &impl Member, view: &BackupView, id: String) -> Progress {
    let age_ms = view.state.unverified_since_ms.map_or(0, |it| view.time_ms.saturating_sub(it));
    let complete_at_ms = i128::from(member.now_ms()) - i128::from(age_ms);
    Progress { id, complete_at_ms, ..Progress::default() }
}

/// Returns `true` if two views have the same term, configuration and backup ID.
fn is_same_upload(one: &BackupView, other: &BackupView) -> bool {
    one.term == other.term
        && one.state.id() == other.state.id()
        && one.state.config == other.state.config
}

impl<'a, M: Member> Upload<'a, M> {
    fn new(
        member: &'a M,
        folder: Folder<'a, M::Target>,
        settings: Settings,
        view: BackupView,
    ) -> Self {
        Self {
            member,
            id: view.state.id(),
            settings,
            writer: Cell::default(),
            needs: RefCell::new(BackupNeeds { term: view.term, ..BackupNeeds::default() }),
            progress: RefCell::new(first_progress(member, &view, folder.id.into())),
            catalog: RefCell::new(Catalog::new(view.state.verified)),
            folder,
            view: RefCell::new(view),
            uploaded: Cell::default(),
            must_reach: Cell::default(),
            log_bytes: Cell::default(),
            needs_audit: Cell::default(),
        }
    }

    /// Writes the backup, or starts a new one. Returns only if the member has stopped.
    async fn run(&self) -> Option<()> {
        // Ask the member to retain its whole log until it is known where the backup ends.
        self.change_needs(|needs| needs.log_after = Some(Index(0)));
        self.report(|_| {});
        let Some(id) = self.id else {
            self.retry(async || self.check_plain_text().await).await?;
            let (replaces, abandoned) = self.retry(async || self.find_predecessor().await).await?;
            return self.start_backup(replaces, abandoned).await;
        };

        self.commit(BackupChange::AddWriter { id, tag: self.member.random() as u32 }).await?;
        self.writer.set(self.view().state.active_writer()?);
        let foreign = match self.retry(async || self.take_inventory().await).await? {
            Ok(inventory) => {
                self.resume(&inventory);
                let (entries, audit) = (pin!(self.upload_entries()), pin!(self.audit_regularly()));
                let verify = pin!(self.verify_regularly(id));
                match select(select(entries, audit), verify).await {
                    Either::Left((Either::Left(((), _)), _)) => return None,
                    Either::Left((Either::Right((foreign, _)), _)) => foreign,
                    Either::Right((never, _)) => match never {},
                }
            }
            Err(foreign) => foreign,
        };
        self.abandon(id, foreign).await
    }

    /// Repeats `attempt` until it succeeds. Returns `None` if the member stops first.
    async fn retry<R>(&self, attempt: impl AsyncFn() -> Result<R, Error>) -> Option<R> {
        loop {
            let result = attempt().await;
            self.report(|progress| progress.entries_error = result.as_ref().err().cloned());
            match result {
                Ok(value) => return Some(value),
                // The error was reported above.
                Err(_) if self.member.has_stopped() => return None,
                Err(_) => self.member.sleep(self.settings.retry_ms()).await,
            }
        }
    }

    /// Fails if the new backup would be unencrypted beside an encrypted one, unless that is wanted.
    /// A cluster that was restored from an etcd snapshot, or started empty, cannot remember that its
    /// predecessor had a key.
    async fn check_plain_text(&self) -> Result<(), Error> {
        let BackupView { state, is_plain_text_wanted, .. } = self.view();
        if is_plain_text_wanted || state.config.as_ref().is_some_and(|it| !it.key.is_empty()) {
            return Ok(());
        }
        for id in &backup_ids(self.folder.target).await? {
            let why = match (Folder { target: self.folder.target, id }).is_unencrypted().await {
                Ok(true) => continue,
                Ok(false) => "is encrypted or unreadable".into(),
                Err(error) => format!("may be encrypted, and cannot be read ({error})"),
            };
            return Err(Error::Local(format!(
                "backup {id} in the same target {why}, so nothing is uploaded unencrypted; start \
                 all voters with --backup-key (RAFT_BACKUP_KEY) set to a file, or to none"
            )));
        }
        Ok(())
    }

    /// Examines the backup that this cluster wrote before its configuration changed, or that it was
    /// restored from. The new backup replaces it, unless it has entries that a recovery has lost.
    async fn find_predecessor(&self) -> Result<(Option<Predecessor>, Option<Abandoned>), Error> {
        let BackupView { state, time_ms, .. } = self.view();
        let Some(id) = state.previous else { return Ok((None, None)) };
        let folder = Folder { target: self.folder.target, id: &folder_name(id) };
        let last = folder.list::<EntryRange>("").await?.names.pop();
        let end = last.map_or(0, |range| range.last.0);
        let mut has_more = false;
        if let Some(recovered_at) = state.recovered_at {
            // Only a readable object shows its term. Assume the worst if there is none.
            let readable = list(folder.target, folder.id).await?.ranges.pop();
            has_more = recovered_at.index < end
                || readable.map_or(end > 0, |range| recovered_at.lacks(range.end().at));
        }
        if has_more {
            let object = last.map_or(folder.id.into(), |last| folder.name_of(&last));
            return Ok((
                None,
                Some(Abandoned { id, object, has_other_changes: true, time_ms, repeats: 0 }),
            ));
        }
        Ok((Some(Predecessor { id, end }), None))
    }

    /// Leaves a backup that contains a foreign object, and starts a new one.
    async fn abandon(&self, id: u64, foreign: Foreign) -> Option<()> {
        let Foreign { object, has_other_changes } = foreign;
        self.catalog.borrow_mut().is_resumed = false;
        self.change_needs(|needs| {
            (needs.log_after, needs.snapshot_from, needs.hash_from) = (None, None, None);
        });
        self.commit(BackupChange::Verify { id, point: None }).await?;

        // A new backup uploads the whole state, so slow down if foreign objects keep appearing.
        let view = self.view();
        let longest_ms = self.settings.audit_ms << ABANDON_DOUBLINGS_MAX;
        let last = view.state.current.as_ref().and_then(|current| current.abandoned.as_ref());
        let mut repeats = 0;
        if let Some(last) = last.filter(|last| view.time_ms < last.time_ms + longest_ms) {
            repeats = ABANDON_DOUBLINGS_MAX.min(last.repeats + 1);
            let due_ms = last.time_ms + (self.settings.audit_ms << repeats) / 8;
            let why = format!(
                "this cluster did not write the object {object}, and has recently left another \
                 folder for the same reason; uploads pause before they continue in a new folder; \
                 find out who else writes to the backup target"
            );
            if view.time_ms < due_ms {
                self.report(|progress| progress.entries_error = Some(Error::Local(why)));
            }
            self.wait_for(|view| (view.time_ms >= due_ms).then_some(())).await;
        }

        // If a copy of the cluster exists, nobody here can tell which of the two is the original.
        // A restore must then be told which backup to use.
        let mut replaces = None;
        if !has_other_changes {
            let end = self.retry(async || self.folder.end().await).await?;
            // An upload of this leader may still be on its way.
            replaces = Some(Predecessor { id, end: end.max(view.applied).0 });
        }
        let time_ms = self.view().time_ms;
        self.start_backup(
            replaces,
            Some(Abandoned { id, object, has_other_changes, time_ms, repeats }),
        )
        .await
    }

    /// Asks the cluster to commit a new backup ID. That ends this upload and starts another.
    async fn start_backup(
        &self,
        replaces: Option<Predecessor>,
        abandoned: Option<Abandoned>,
    ) -> Option<()> {
        let id = self.member.random();
        self.commit(BackupChange::Start(BackupStart { id, replaces, abandoned })).await
    }

    /// Waits until the cluster has applied `change`. Returns `None` if the member stops first.
    async fn commit(&self, change: BackupChange) -> Option<()> {
        self.change_needs(|needs| needs.change = Some(change.clone()));
        let is_applied = self
            .wait_for(|view| {
                let is_applied = view.state.reflects(&change);
                (is_applied || self.member.has_stopped()).then_some(is_applied)
            })
            .await;
        self.change_needs(|needs| needs.change = None);
        is_applied.then_some(())
    }

    /// Waits until the member is no longer the leader in this term, or until the configuration or
    /// the backup's ID changes.
    async fn await_end(&self) {
        while self.member.view().is_some_and(|view| is_same_upload(&view, &self.view.borrow())) {
            self.member.sleep(self.settings.poll_ms()).await;
        }
    }

    /// Returns the most recent view of the member that belongs to this upload.
    fn view(&self) -> BackupView {
        let known = &mut *self.view.borrow_mut();
        if let Some(view) = self.member.last_view().filter(|view| is_same_upload(view, known)) {
            *known = view;
        }
        known.clone()
    }

    /// Polls the member with exponential backoff until `find` returns a value. Used to wait for
    /// work that the member is doing, such as taking a snapshot.
    async fn wait_for<R>(&self, find: impl Fn(&BackupView) -> Option<R>) -> R {
        let mut pause_ms = 1;
        loop {
            if let Some(found) = find(&self.view()) {
                return found;
            }
            self.member.sleep(pause_ms).await;
            pause_ms = self.settings.poll_ms().min(2 * pause_ms);
        }
    }

    /// Updates the uploader's needs, and passes them to the member if they have changed.
    fn change_needs(&self, change: impl FnOnce(&mut BackupNeeds)) {
        let needs = &mut *self.needs.borrow_mut();
        let before = needs.clone();
        change(needs);
        if *needs != before {
            self.member.set_needs(needs.clone());
        }
    }

    /// Updates the status of the backup and publishes it.
    fn report(&self, change: impl FnOnce(&mut Progress)) {
        let progress = &mut *self.progress.borrow_mut();
        change(progress);
        self.member.report(Some(progress));
    }
}
