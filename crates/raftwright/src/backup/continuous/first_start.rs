//! Executes the [`BackupJob`]s of a new node on a thread of their own: examines the backup target,
//! downloads a backup, and writes the restored member's files. The node keeps responding meanwhile.
//!
//! `raftwright_server::server` decides when the jobs run, and makes the members agree.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{fs, io, process};

use raftwright_backup::{
    BackupSummary, FirstStart, IfBackupExists, RestoreReport, RestoreRequest, RestoreStep,
    Restored, Until, list_all, plan_first_start,
};
use raftwright_core::{LogId, Membership};
use raftwright_log::layout::MEMBER_DIR;
use raftwright_log::{
    DataDir, Disk, LockHolder, MemberIdentity, NodeState, RealDisk, is_forced, set_forced,
};
use raftwright_protocol::Address;
use raftwright_protocol::bootstrap::RestorePoint;
use raftwright_server::notice::Notice;
use raftwright_server::replica::{Machine, Revisions};
use raftwright_server::server::{BackupJob, BackupResult, Downloaded};
use raftwright_server::storage::recovery::{FirstState, InitialMembers};
use raftwright_server::{DynStateMachine, Persistence};
use tokio::sync::mpsc::UnboundedSender;

use super::BackupTarget;
use super::downloads::Downloads;
use super::objects::Objects;
use crate::backup::NewCluster;
use crate::backup::new_dir::NewDataDir;
use crate::event::ReactorEvent;
use crate::frontend::CheckRestored;
use crate::threads::lock;
use crate::{Builder, Failure, notice};

/// Each restore point that a new node proposes is recorded as an empty file, whose name consists of
/// this prefix and the three numbers of the point.
const PROPOSED_PREFIX: &str = "PROPOSED-";

/// How long to wait before a failed download is repeated, because each attempt can be expensive.
const DOWNLOAD_RETRY: Duration = Duration::from_secs(30);

/// What a new node needs in order to examine its backup target, and to restore from it.
#[derive(Debug)]
pub(crate) struct FirstStartSettings {
    target: BackupTarget,
    setting: IfBackupExists,
    check: CheckRestored,
    initial_members: Vec<Address>,
    dir: PathBuf,
    /// The template for restored states. `None` if the state machine has a database.
    empty: Option<Machine>,
}

/// A handle to the thread that runs the jobs. The thread ends with the current run of the server.
#[derive(Debug)]
pub(crate) struct FirstStartThread {
    jobs: mpsc::Sender<BackupJob>,
    prepared: Arc<Mutex<Option<Prepared>>>,
}

/// The complete files of the restored member, which are not in place yet.
#[derive(Debug)]
struct Prepared {
    files: NewDataDir,
    new: NewCluster,
    message: String,
}

/// The state of the thread.
struct Examiner {
    settings: FirstStartSettings,
    /// The files of the node while it is new.
    disk: Arc<dyn Disk>,
    events: UnboundedSender<ReactorEvent>,
    prepared: Arc<Mutex<Option<Prepared>>>,
    /// The ID and the last entry of the backup that the previous examination has chosen.
    last_seen: Option<(String, LogId)>,
    download: Option<(RestorePoint, Restored)>,
    failed_download: Option<(Instant, String)>,
}

impl Builder {
    /// Sets what a new cluster does if its [backup target](Self::backup) already contains a backup.
    ///
    /// By default, the node waits and logs the choices, so that a cluster that has lost all its data
    /// directories does not start empty. It also waits while the target cannot be read. Neither
    /// applies to a node that has data, or that joins an existing cluster.
    ///
    /// With [`IfBackupExists::Restore`] on all initial members, they restore the same state and
    /// start as a new cluster, once all members of the old cluster have responded without data. This
    /// is not available with [`Self::start_on_disk`], because a restore into a database cannot be
    /// undone if the members disagree.
    #[must_use]
    pub fn if_backup_exists(mut self, setting: IfBackupExists) -> Self {
        self.if_backup_exists = setting;
        self
    }

    /// Returns `None` unless the node is new and has a backup target.
    pub(crate) fn first_start_settings(
        &self,
        identity: &NodeState,
        state: &dyn DynStateMachine,
    ) -> Result<Option<FirstStartSettings>, Failure> {
        let Some(target) = self.backup.clone() else { return Ok(None) };
        let setting = self.if_backup_exists.clone();
        let has_database = state.persistence() == Persistence::Database;
        if has_database && matches!(setting, IfBackupExists::Restore(_)) {
            return Err(Failure::usage(
                "a state machine with its own database cannot be restored automatically; use \
                 Builder::restore_on_disk",
            ));
        }
        if !matches!(identity, NodeState::New { .. }) {
            return Ok(None);
        }
        let empty =
            (!has_database).then(|| self.offline_machine_of(state.fresh(), Membership::default()));
        let (initial_members, dir) = (self.cluster.clone(), self.canonical_dir());
        let check = self.check_restored;
        Ok(Some(FirstStartSettings { target, setting, check, initial_members, dir, empty }))
    }
}

impl FirstStartThread {
    /// Starts the thread, and returns the restore points that this data directory has proposed
    /// before. The thread reports to `events`.
    pub(crate) fn start(
        mut settings: FirstStartSettings,
        dir: &DataDir,
        events: UnboundedSender<ReactorEvent>,
    ) -> io::Result<(Self, BTreeSet<RestorePoint>)> {
        let disk = Arc::clone(dir.disk());
        let proposed = disk.list(".")?.iter().filter_map(|name| parse_point(name)).collect();
        let progress = events.clone();
        settings.target = settings.target.on_retry(move |text| {
            report_progress(&progress, &format!("not creating a cluster yet: {text}"));
        });

        let (jobs, queue) = mpsc::channel();
        let prepared = Arc::default();
        let examiner = Examiner {
            settings,
            disk,
            events,
            prepared: Arc::clone(&prepared),
            last_seen: None,
            download: None,
            failed_download: None,
        };
        notice::spawn("raft-restore", move || examiner.run(&queue))?;
        Ok((Self { jobs, prepared }, proposed))
    }

    pub(crate) fn submit(&self, job: BackupJob) {
        self.jobs.send(job).expect("the thread runs until its handle is dropped");
    }

    /// Replaces the files of the new node with those of the restored member, and opens them.
    pub(crate) fn finish_restore(self, old: &DataDir) -> Result<DataDir, Failure> {
        let prepared = lock(&self.prepared).take();
        let Prepared { files, new, message } = prepared.expect("the server has restored a backup");
        let NewCluster { dir, address, .. } = new;
        let failed = |error| Failure::of_directory("use", &dir, error);
        // Without this marker, a `--force-new-cluster` that was left in place would act again.
        let is_forced = is_forced(&**old.disk()).map_err(failed)?;
        RealDisk::open(files.path()).and_then(|new| set_forced(&new, is_forced)).map_err(failed)?;
        let old_files = files.replace_old()?;
        fs::remove_dir_all(old_files).map_err(failed)?;
        notice::emit(&Notice::Warning(message));

        let disk = RealDisk::open(dir.join(MEMBER_DIR)).and_then(RealDisk::keeping_owner);
        let disk = Arc::new(disk.map_err(failed)?);
        let holder = LockHolder { pid: process::id(), address };
        let opened = DataDir::open(disk.clone(), holder)?;
        disk.expect_present_files().map_err(failed)?;
        Ok(opened)
    }
}

impl Examiner {
    fn run(mut self, jobs: &mpsc::Receiver<BackupJob>) {
        let (target, events) = (self.settings.target.clone(), self.events.clone());
        for job in jobs {
            let result = Objects::use_blocking(&target, async |objects| {
                tokio::select! {
                    result = self.execute(objects, job) => result,
                    () = events.closed() => Err("the server has stopped".into()),
                }
            });
            let result = result.unwrap_or_else(|failure| Err(failure.what));
            report(&events, result.unwrap_or_else(BackupResult::Wait));
        }
    }

    /// Runs a job. An error is the reason why the node has to wait.
    async fn execute(&mut self, objects: &Objects, job: BackupJob) -> Result<BackupResult, String> {
        match job {
            BackupJob::Examine => self.examine(objects).await,
            BackupJob::Prepare(me, point) => {
                let id = format!("{:016x}", point.backup);
                if self.download.as_ref().is_none_or(|(known, _)| *known != point)
                    && self.download(objects, &id, Until::Index(point.index)).await? != point
                {
                    return Err(format!(
                        "backup {id} has changed since the other members restored it; replace \
                         this member"
                    ));
                }
                self.prepare(me).map_err(|why| format!("cannot restore backup {id}: {why}"))?;
                Ok(BackupResult::Prepared)
            }
        }
    }

    async fn examine(&mut self, objects: &Objects) -> Result<BackupResult, String> {
        let FirstStartSettings { target, setting, initial_members, .. } = &self.settings;
        let all = list_all(objects).await.map_err(|error| {
            format!(
                "not creating a cluster, because its backup target cannot be read and may contain \
                 a backup: {error}"
            )
        })?;
        let is_initial_member = |address: &str| {
            let is_listed =
                |it: Address| initial_members.iter().any(|own| own.is_same_address(&it));
            address.parse().is_ok_and(is_listed)
        };
        let BackupSummary { id, ranges, possible_successor, .. } =
            match plan_first_start(&all, setting, is_initial_member) {
                FirstStart::Empty => return Ok(BackupResult::Empty),
                FirstStart::Restore(backup) => backup,
                FirstStart::Wait(found) => {
                    return Err(format!("not creating a cluster, because {target} has {found}"));
                }
            };

        let end = ranges.last().map(|range| range.end().at).unwrap_or_default();
        let seen = Some((id.clone(), end));
        if self.last_seen != seen {
            self.last_seen = seen;
            self.download.take_if(|(point, _)| {
                format!("{:016x}", point.backup) != *id || point.index != end.index.0
            });
            return Err(format!("restoring backup {id} as soon as no cluster is writing to it"));
        }
        if self.download.is_none() {
            self.download(objects, id, Until::Newest).await?;
            if let Some(newer) = possible_successor {
                notice::emit(&Notice::Warning(format!(
                    "backup {newer} has later changes than backup {id}, but cannot be restored, \
                     because its first checkpoint is incomplete"
                )));
            }
        }

        let (point, restored) = self.download.as_ref().expect("the backup was downloaded");
        (self.settings.check)(&|query| restored.machine.query(query)).map_err(|why| {
            format!(
                "not restoring backup {id}, because {why}; to start without data, set \
                 --if-backup-exists (RAFT_IF_BACKUP_EXISTS) on all members to start-empty:{id}"
            )
        })?;
        let recorded = record_point(&*self.disk, *point);
        recorded.map_err(|error| format!("cannot write to the data directory: {error}"))?;
        let (_, Membership { members, voters, .. }) = restored.machine.final_membership();
        let voters = members.iter().filter(|(id, _)| voters.contains(id));
        Ok(BackupResult::Downloaded(Downloaded {
            point: *point,
            members: members.values().map(|member| member.address.clone()).collect(),
            voters: voters.map(|(_, member)| member.address.clone()).collect(),
        }))
    }

    /// Restores a backup into temporary files, and keeps the result in `self.download`.
    async fn download(
        &mut self,
        objects: &Objects,
        id: &str,
        until: Until,
    ) -> Result<RestorePoint, String> {
        if let Some((at, why)) = &self.failed_download
            && at.elapsed() < DOWNLOAD_RETRY
        {
            return Err(why.clone());
        }
        // Free the disk space of the previous download first.
        self.download = None;
        let restored = self.restore(objects, id, until).await.map_err(|why| {
            let why = format!(
                "cannot restore backup {id}: {why}; the server keeps trying. To restore another \
                 point instead, stop it, empty its data directory, and use raft backup restore"
            );
            self.failed_download.insert((Instant::now(), why)).1.clone()
        })?;
        let RestoreReport { faults, warnings, hash, .. } = &restored.report;
        let mismatch = hash.filter(|hash| hash.recorded != hash.restored).map(|hash| {
            format!("the state hash at entry {} differs from the leader's", hash.index)
        });
        for warning in faults.iter().chain(warnings).chain(&mismatch) {
            notice::emit(&Notice::Warning(format!("restoring backup {id}: {warning}")));
        }
        let point = RestorePoint {
            backup: u64::from_str_radix(id, 16).expect("a backup ID is hexadecimal"),
            index: restored.report.point.at.index.0,
            digest: restored.machine.digest().value,
        };
        self.download = Some((point, restored));
        Ok(point)
    }

    async fn restore(&self, objects: &Objects, id: &str, until: Until) -> Result<Restored, String> {
        let empty = self.settings.empty.as_ref().ok_or("the state machine has a database")?;
        let place = &crate::frontend::scratch_files(&self.settings.dir)
            .map_err(|error| format!("{}: {error}", self.settings.dir.display()))?;
        let shown = Cell::new(None);
        let progress = &|step| {
            let (doing, read) = match step {
                RestoreStep::Checkpoint(read) => ("downloading its checkpoint", read),
                RestoreStep::Entries(read) => ("replaying its log", read),
            };
            let tenths = read.done.saturating_mul(10) / read.total.max(1);
            if shown.replace(Some((doing, tenths))) != Some((doing, tenths)) {
                let text = format!("restoring backup {id}: {doing}, {}%", tenths * 10);
                report_progress(&self.events, &text);
            }
        };
        let new_machine = &|| empty.fresh();
        let request = RestoreRequest { id, until, new_machine, place, progress };
        let downloads = Downloads::of(&self.settings.target, id, &self.settings.dir);
        let objects = objects.with_downloads(downloads.clone());
        let restored = raftwright_backup::restore(&objects, &request).await;
        let restored = restored.map_err(|error| error.to_string())?;
        if let Some(downloads) = downloads {
            downloads.note_success();
        }
        Ok(restored)
    }

    /// Writes the files of the member `me`, with the downloaded state.
    fn prepare(&mut self, me: MemberIdentity) -> Result<(), Failure> {
        let (point, Restored { machine, report, .. }) =
            self.download.as_ref().expect("the backup was downloaded");
        let dir = self.settings.dir.clone();
        NewDataDir::remove_unfinished(&dir)
            .map_err(|error| Failure::of_directory("use", &dir, error))?;
        let members = InitialMembers::agreed(me, machine.revisions_of_new_cluster(Revisions::Bump));
        let at = report.point.at;
        let new = NewCluster::from_members(&members, at, dir);
        let files = NewDataDir::create(&new, &members, machine, at.term, FirstState::Snapshot)?;
        let message = format!(
            "restored backup {:016x} up to entry {} and revision {}, as {new}; later writes are lost",
            point.backup, at.index, report.point.revision
        );
        self.download = None;
        *lock(&self.prepared) = Some(Prepared { files, new, message });
        Ok(())
    }
}

fn report(events: &UnboundedSender<ReactorEvent>, result: BackupResult) {
    // The run of the server may have finished by now.
    let _sent = events.send(ReactorEvent::FirstStart(result));
}

fn report_progress(events: &UnboundedSender<ReactorEvent>, text: &str) {
    report(events, BackupResult::Progress(text.into()));
}

/// Durably records that this node proposes `point`.
fn record_point(disk: &dyn Disk, point: RestorePoint) -> io::Result<()> {
    let RestorePoint { backup, index, digest } = point;
    let name = format!("{PROPOSED_PREFIX}{backup:016x}-{index:x}-{digest:016x}");
    if !disk.list(".")?.contains(&name) {
        disk.create(&name)?;
    }
    disk.sync_dir(".")
}

/// Returns the point that a file name records, if the name is that of such a record.
fn parse_point(name: &str) -> Option<RestorePoint> {
    let numbers = name.strip_prefix(PROPOSED_PREFIX)?.split('-');
    match Vec::from_iter(numbers.map(|number| u64::from_str_radix(number, 16)))[..] {
        [Ok(backup), Ok(index), Ok(digest)] => Some(RestorePoint { backup, index, digest }),
        _ => None,
    }
}
