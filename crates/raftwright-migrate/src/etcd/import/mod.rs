//! A start on the data directory of etcd imports it, before the node starts.
//!
//! [`crate::import`] decides, and this module carries out its steps: `offer` reads etcd's files, `meeting`
//! asks the other members, and `files` makes each stage durable.

mod error;
mod files;
mod meeting;
mod offer;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use raftwright::frontend::{FrontendBuilder, scratch_files};
use raftwright::{Address, Builder, Failure};
use raftwright_etcd::{Database, Imported, is_database};
use raftwright_log::{is_data_dir, layout, member_dir};
use raftwright_store::{Storage, StorageOptions};
use tracing::{info, warn};

use crate::import::{Listed, Offer, Plan, Stage, Status, Step, next_step};
pub use error::ImportError;
use files::{Agreement, Files};
use meeting::{Answer, Meeting};
pub use offer::etcd_member_address;

/// Pause between two rounds of questions.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Time for which a member still answers after it has found a conflict, so that the others find it, too.
const FAREWELL: Duration = Duration::from_secs(3);

/// Time after which a long step reports its progress, and again.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const WAYS_TO_MOVE: &str = "All members of etcd must move together: stop etcd on all of them, and start this program on \
                            each data directory. Or start etcd here again, and move while it serves: raft standby cutover";

/// Warning about a database in which etcd has raised the alarm `CORRUPT`.
pub const CORRUPT_WARNING: &str =
    "etcd has the alarm CORRUPT: the data of its members differ, and this may be the wrong copy";

/// Returns `true` if etcd has used this data directory.
#[must_use]
pub fn has_etcd_data(dir: &Path) -> bool {
    open_database(dir).is_some()
}

/// Opens etcd's database in a data directory; `None` if there is none.
fn open_database(dir: &Path) -> Option<File> {
    File::open(Files(dir).database()).ok().filter(|file| is_database(file))
}

/// The import of a server that is about to start. Its progress is logged as `tracing` events with the target `raft`.
pub struct Import<'a> {
    /// The data directory, which may be etcd's.
    pub dir: &'a Path,
    /// Place of etcd's WAL, if that is not in the data directory.
    pub wal_dir: Option<&'a Path>,
    /// Address at which the other members reach this one.
    pub address: &'a Address,
    /// Addresses of members to ask, besides those in etcd's database.
    pub initial_members: &'a [Address],
    /// Imports this member's database for a cluster of one, without the other members.
    pub force_new_cluster: bool,
    /// Refuses etcd's data, because this server gets its state from elsewhere.
    pub needs_empty_dir: bool,
    /// Maximum size of the imported keys and values with their history, in bytes.
    pub quota: u64,
    /// Sizes of the store that is built.
    pub storage: StorageOptions,
    /// Returns the settings of the node, with this data directory.
    pub builder_in: &'a dyn Fn(&Path) -> Builder,
    /// Returns `true` if the import should give up. It is called between the steps, and while other members are missing.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

/// A member during its import.
struct Importer {
    status: Status,
    /// Id of the cluster that it has prepared.
    cluster: Option<u128>,
    /// etcd's database, with its lock.
    database: Arc<File>,
}

impl Import<'_> {
    /// Returns when the directory has no data of etcd to import: at once, or after all members have imported theirs.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn run(&self) -> Result<(), ImportError> {
        layout::settle(self.dir).map_err(Failure::from)?;
        loop {
            let importer = match self.files().moved().map_err(self.failed())? {
                Some(_) if self.files().kept_dir().exists() => return self.finish(),
                Some(agreement) => self.resume(agreement)?,
                None if has_etcd_data(self.dir) => self.begin()?,
                None => return Ok(()),
            };
            self.files().sync().map_err(self.failed())?;
            if self.force_new_cluster {
                self.import_alone(importer)?;
            } else {
                self.import_with_others(importer)?;
            }
        }
    }

    fn files(&self) -> Files<'_> {
        Files(self.dir)
    }

    fn begin(&self) -> Result<Importer, ImportError> {
        self.check_settings()?;
        let database = offer::lock_database(&self.files().database())?;
        info!(target: "raft", "{} has data of etcd: importing it", self.dir.display());
        let offer = self.read_offer(&database)?;
        let prepared = self.files().prepared().map_err(self.failed())?;
        let (stage, cluster) = match prepared.filter(|agreement| agreement.own == offer) {
            Some(agreement) => (Stage::Prepared(agreement.plan), Some(agreement.cluster)),
            None => (Stage::Offered, None),
        };
        Ok(Importer { status: Status { offer, stage }, cluster, database: Arc::new(database) })
    }

    fn resume(&self, Agreement { own, plan, cluster }: Agreement) -> Result<Importer, ImportError> {
        let database = offer::lock_database(&self.files().moved_database())?;
        let status = Status { offer: own, stage: Stage::Moved(plan) };
        Ok(Importer { status, cluster: Some(cluster), database: Arc::new(database) })
    }

    /// Refuses an import that the operator cannot have meant.
    fn check_settings(&self) -> Result<(), ImportError> {
        let dir = self.dir.to_owned();
        if is_data_dir(self.dir) {
            let database = self.files().database();
            let of_etcd = if member_dir(self.dir) == self.dir {
                self.dir.join(layout::MEMBER_DIR)
            } else {
                database.clone()
            };
            return Err(ImportError::MixedData { dir, database, of_etcd });
        }
        if self.needs_empty_dir {
            return Err(ImportError::NotEmpty { dir });
        }
        Ok(())
    }

    /// Gives up if the caller wants that. Each stage is on disk, so the next start continues here.
    fn check_cancelled(&self) -> Result<(), ImportError> {
        if (self.is_cancelled)() { Err(ImportError::Cancelled) } else { Ok(()) }
    }

    /// Takes the steps of the agreement, until the import is finished or must begin again.
    fn import_with_others(&self, mut own: Importer) -> Result<(), ImportError> {
        let mut meeting = self.meet(&own)?;
        let mut waiting = Waiting::default();
        loop {
            self.check_cancelled()?;
            let answers = meeting.ask_all();
            let mut statuses = Vec::new();
            let mut is_served = false;
            for (address, answer) in &answers {
                match answer {
                    Answer::Importing(other) if other.offer.cluster == own.status.offer.cluster => {
                        meeting.invite_members_of(&other.offer, &own.status.offer);
                        // The new cluster will dial that address, so an answer from elsewhere is not enough.
                        meeting.invite([other.offer.address.clone()]);
                        if *address == other.offer.address {
                            statuses.push(Status::clone(other));
                        }
                    }
                    Answer::Node(cluster) => {
                        is_served |= cluster.is_some() && *cluster == own.cluster
                    }
                    _ => {}
                }
            }
            match next_step(&own.status, &statuses, is_served) {
                Ok(Step::Wait(missing)) => {
                    waiting.report(&own.status, &missing, &answers);
                    thread::sleep(ROUND_PAUSE);
                }
                Ok(Step::Prepare(plan)) => self.prepare(&mut own, *plan, &meeting)?,
                Ok(Step::Move) => self.move_files(&mut own)?,
                Ok(Step::MoveBack) => {
                    warn!(target: "raft", "etcd has run on another member: putting etcd's files back");
                    return self.files().swap().map_err(self.failed());
                }
                Ok(Step::Serve) => return self.finish(),
                Err(conflict) => {
                    if !statuses.is_empty() {
                        thread::sleep(FAREWELL);
                    }
                    return Err(conflict.into());
                }
            }
            meeting.tell(&own.status);
        }
    }

    /// Imports this member's database for a cluster of one, because the operator says that the others are lost.
    fn import_alone(&self, mut own: Importer) -> Result<(), ImportError> {
        if !matches!(own.status.stage, Stage::Moved(_)) {
            let plan = Plan::alone(&own.status.offer)?;
            let meeting = self.meet(&own)?;
            refuse_live_cluster(&own.status.offer, &meeting.ask_all())?;
            self.prepare(&mut own, plan, &meeting)?;
            self.move_files(&mut own)?;
            // The flag has had its effect. After a move with the others, the recovery that follows makes the cluster of one.
            self.files().record_forced().map_err(self.failed())?;
        }
        self.finish()
    }

    fn meet(&self, own: &Importer) -> Result<Meeting, ImportError> {
        let open = || Meeting::open((self.builder_in)(self.dir), &own.status, &own.database);
        let mut is_logged = false;
        let mut meeting = loop {
            self.check_cancelled()?;
            if let Some(meeting) = open()? {
                break meeting;
            }
            if !std::mem::replace(&mut is_logged, true) {
                warn!(target: "raft", "waiting for {} to resolve", self.address);
            }
            thread::sleep(ROUND_PAUSE);
        };
        let offer = &own.status.offer;
        meeting.invite_members_of(offer, offer);
        // The servers may have other addresses than etcd had.
        let named = self.initial_members.iter().filter(|other| *other != self.address);
        meeting.invite(named.map(Address::to_string));
        if let Stage::Prepared(plan) | Stage::Moved(plan) = &own.status.stage {
            meeting.invite_members_of(&plan.winner, offer);
        }
        Ok(meeting)
    }

    /// Imports the winner's database beside etcd's files. If its download fails, the next round tries again.
    fn prepare(
        &self,
        own: &mut Importer,
        plan: Plan,
        meeting: &Meeting,
    ) -> Result<(), ImportError> {
        own.status.stage = Stage::Offered;
        own.cluster = None;
        meeting.tell(&own.status);
        let scratch = self.files().begin_again().map_err(self.failed())?;
        let database = if own.status.offer.content == plan.winner.content {
            Arc::clone(&own.database)
        } else {
            match self.download(&plan.winner, meeting, &scratch.join("db")) {
                Ok(file) => Arc::new(file),
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    return Err(self.failed()(error));
                }
                Err(error) => {
                    warn!(target: "raft", "the download has failed: {error}");
                    thread::sleep(PROGRESS_INTERVAL);
                    return Ok(());
                }
            }
        };

        let addresses = plan.offers.iter().map(|offer| offer.address.parse());
        let addresses: Result<Vec<Address>, _> = addresses.collect();
        let builder = (self.builder_in)(&scratch).cluster(addresses?);
        let token = serde_json::to_string(&plan).expect("a plan has only numbers and texts");
        let restore = builder.keep_revisions(plan.keeps_revisions).import(&token, || {
            let Imported { store, users, has_corrupt_alarm, .. } = self.load(&database, &plan)?;
            if has_corrupt_alarm {
                warn!(target: "raft", "{CORRUPT_WARNING}");
            }
            Ok::<_, ImportError>((store, users, plan.winner.content))
        })?;
        info!(target: "raft", "writing the imported data");
        let cluster = restore.create()?.id;
        let agreement = Agreement { own: own.status.offer.clone(), plan, cluster };
        self.files().prepare(&agreement).map_err(self.failed())?;
        own.status.stage = Stage::Prepared(agreement.plan);
        own.cluster = Some(cluster);
        Ok(())
    }

    fn download(&self, winner: &Offer, meeting: &Meeting, path: &Path) -> io::Result<File> {
        let from = &winner.address;
        info!(target: "raft", "{from} has the newest database of etcd: downloading it");
        let mut file = File::create_new(path)?;
        meeting.download(from, &mut file)?;
        let mut progress = log_progress("checking the download");
        if Database::open(&file, &mut progress)?.summarize()?.content != winner.content {
            return Err(io::Error::other(format!("the database at {from} has changed")));
        }
        Ok(file)
    }

    fn load(&self, file: &File, plan: &Plan) -> Result<Imported, ImportError> {
        let mut progress = log_progress("reading etcd's database");
        let files = (scratch_files(self.dir).map_err(self.failed())?, Storage::new(self.storage));
        let imported = Database::open(file, &mut progress).and_then(|mut database| {
            database.origin = plan.winner.content as u64;
            database.files = Some(files);
            database.import(plan.keeps_revisions, self.quota)
        });
        imported.map_err(|error| ImportError::of_file(&self.files().database(), error))
    }

    fn move_files(&self, own: &mut Importer) -> Result<(), ImportError> {
        let Stage::Prepared(plan) = own.status.stage.clone() else { return Ok(()) };
        self.files().swap().map_err(self.failed())?;
        let members = match plan.offers.len() {
            1 => "1 member".to_owned(),
            count => format!("{count} members"),
        };
        let revisions =
            if plan.keeps_revisions { "continue" } else { "jump, as after each restore" };
        info!(target: "raft", "imported etcd's data up to its index {} for {members}; revisions {revisions}",
            plan.winner.consistent_index);
        own.status.stage = Stage::Moved(plan);
        Ok(())
    }

    fn finish(&self) -> Result<(), ImportError> {
        self.files().finish().map_err(self.failed())?;
        info!(target: "raft", "the import is complete. etcd's files are in {}, and can be deleted; the way back is a new snapshot",
            self.files().kept_dir().display());
        Ok(())
    }

    fn failed(&self) -> impl Fn(io::Error) -> ImportError {
        |source| ImportError::Io { dir: self.dir.into(), source }
    }
}

/// Returns a function that logs the progress of long work.
fn log_progress(doing: &'static str) -> impl FnMut(u64, u64) {
    let mut last = Instant::now();
    move |done, total| {
        if last.elapsed() >= PROGRESS_INTERVAL {
            last = Instant::now();
            info!(target: "raft", "{doing}: {}%", done.saturating_mul(100) / total.max(1));
        }
    }
}

/// What the log has said about the members that are missing.
#[derive(Default)]
struct Waiting {
    /// The missing members and the reasons, as of the last round.
    text: String,
    /// Time at which `text` last changed; `None` once it is logged.
    since: Option<Instant>,
}

impl Waiting {
    /// Logs why the import waits, once the reason has lasted for a while.
    fn report(
        &mut self,
        own: &Status,
        missing: &BTreeMap<u64, Listed>,
        answers: &BTreeMap<String, Answer>,
    ) {
        let describe = |address: &String| {
            let why = match answers.get(address) {
                Some(Answer::Importing(other)) if other.offer.cluster != own.offer.cluster => {
                    "it has the data of another cluster of etcd"
                }
                Some(Answer::Importing(other))
                    if !matches!(answers.get(&other.offer.address), Some(Answer::Importing(_))) =>
                {
                    &format!(
                        "it cannot be reached at {}; correct its --initial-advertise-peer-urls",
                        other.offer.address
                    )
                }
                Some(Answer::Importing(_)) => "it is not ready yet",
                Some(Answer::Node(_)) => "it runs this program without etcd's data",
                Some(Answer::Other(why) | Answer::Silent(why)) => why,
                None => "it was not asked yet",
            };
            format!(" at {address}: {why}")
        };
        let members = missing.iter().map(|(id, member)| {
            let reasons: Vec<_> = member.addresses.iter().map(describe).collect();
            format!("etcd's member {id:x}{}", reasons.join(","))
        });
        let text = members.collect::<Vec<_>>().join("; for ");
        if text != self.text {
            *self = Self { text, since: Some(Instant::now()) };
        } else if self.since.take_if(|since| since.elapsed() >= ROUND_PAUSE * 5).is_some() {
            let advice = match own.stage {
                Stage::Moved(_) => "All have agreed on the import, so start this program there again. If that \
                                    member is lost for good, stop all others, and start one with --force-new-cluster"
                    .into(),
                _ if own.offer.is_restored => {
                    "Restore the same snapshot on all members, and start this program on each".into()
                }
                _ => format!("etcd's files are unchanged, and nothing is served. {WAYS_TO_MOVE}"),
            };
            warn!(target: "raft", "the import waits for {text}. {advice}");
        }
    }
}

/// Refuses to split off a member while a majority of etcd's voters answer.
fn refuse_live_cluster(own: &Offer, answers: &BTreeMap<String, Answer>) -> Result<(), ImportError> {
    let runs = |address: &String| matches!(answers.get(address), Some(Answer::Other(_)));
    let voters = own.members.values().filter(|member| !member.is_learner);
    let running = voters.clone().filter(|member| member.addresses.iter().any(runs)).count();
    if 2 * running <= voters.count() {
        return Ok(());
    }
    Err(ImportError::EtcdRuns)
}
