//! Imports an etcd data directory when the server is started on it. The import runs before the node
//! starts.
//!
//! All members must import the same database, so they run the two-phase commit in
//! [`crate::import`]. That module makes the decisions and has an example. This module does the I/O:
//! `offer.rs` reads etcd's files, `meeting.rs` polls the other members, and `files.rs` makes each
//! stage durable.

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
use meeting::{Answer, PeerDiscovery};
pub use offer::etcd_member_address;

/// How long to sleep between two rounds of polling the other members.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// How long a member keeps responding after it has found a conflict. This gives the other members
/// time to read its offer and find the same conflict.
const CONFLICT_LINGER: Duration = Duration::from_secs(3);

/// How often a long-running step logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Advice for an operator whose import is waiting for other members.
const MIGRATION_ADVICE: &str = "All etcd members must migrate together: stop etcd on every member \
    and start this server on each data directory. To migrate while etcd is serving instead, \
    restart etcd here, set up a standby, and run raft standby cutover";

/// The warning for importing a database in which etcd's `CORRUPT` alarm is active.
pub const CORRUPT_WARNING: &str = "etcd's CORRUPT alarm is active: its members have different \
    data, and this may be the wrong copy";

/// Returns `true` if the data directory contains an etcd database, or an unreadable file that may be
/// one. [`Import::run`] reports why such a file cannot be read.
#[must_use]
pub fn has_etcd_data(dir: &Path) -> bool {
    !matches!(open_database(dir), Ok(None))
}

/// Opens etcd's database in a data directory. Returns `None` if there is none.
fn open_database(dir: &Path) -> io::Result<Option<File>> {
    let path = Files(dir).database();
    if !files::is_present(&path)? {
        return Ok(None);
    }
    match File::open(path).and_then(|file| Ok(is_database(&file)?.then_some(file))) {
        // In a member's own directory, this is the guard file, which nobody needs to read.
        Err(_) if is_data_dir(dir) => Ok(None),
        opened => opened,
    }
}

/// The settings for importing etcd's data when a server starts. Progress is logged as `tracing`
/// events with the target `raft`.
pub struct Import<'a> {
    /// The data directory, which may or may not contain etcd data.
    pub dir: &'a Path,
    /// The directory of etcd's WAL, if it is outside the data directory.
    pub wal_dir: Option<&'a Path>,
    /// The address at which the other members reach this member.
    pub address: &'a Address,
    /// Addresses of members to poll, in addition to those listed in etcd's database.
    pub initial_members: &'a [Address],
    /// Whether to create a single-member cluster from this member's database, without waiting for
    /// the other members.
    pub force_new_cluster: bool,
    /// Whether to fail if the directory contains etcd data, because this server gets its state from
    /// elsewhere.
    pub needs_empty_dir: bool,
    /// Maximum size of the imported keys and values with their history, in bytes.
    pub quota: u64,
    /// Storage settings for the new store.
    pub storage: StorageOptions,
    /// Returns a builder for the node that uses the given data directory.
    pub builder_in: &'a dyn Fn(&Path) -> Builder,
    /// Returns `true` if the import should stop. It is called between steps and while waiting for
    /// other members.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

/// This member's state during an import.
struct Importer {
    status: Status,
    /// The ID of the new cluster, once this member has prepared.
    cluster: Option<u128>,
    /// etcd's database. Keeping it open holds the lock on it.
    database: Arc<File>,
}

impl Import<'_> {
    /// Imports etcd's data, and blocks until all members have imported theirs. Returns at once if
    /// the directory contains no etcd data.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn run(&self) -> Result<(), ImportError> {
        layout::settle(self.dir).map_err(Failure::from)?;
        // Each pass resumes from the stage found on disk. A pass ends when the import is complete,
        // or when etcd's files were moved back and the import must start over.
        loop {
            let importer = match self.files().moved().map_err(self.failed())? {
                Some(_) if self.files().kept_dir().try_exists().map_err(self.failed())? => {
                    return self.finish();
                }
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

    /// Locks and reads etcd's files, which have not been moved yet. Reuses the files prepared by an
    /// earlier run if this member's offer is unchanged.
    fn begin(&self) -> Result<Importer, ImportError> {
        self.check_settings()?;
        let database = offer::lock_database(&self.files().database())?;
        info!(target: "raft", "importing the etcd data in {}", self.dir.display());
        let offer = self.read_offer(&database)?;
        let prepared = self.files().prepared().map_err(self.failed())?;
        let (stage, cluster) = match prepared.filter(|agreement| agreement.own == offer) {
            Some(agreement) => (Stage::Prepared(agreement.plan), Some(agreement.cluster)),
            None => (Stage::Offered, None),
        };
        Ok(Importer { status: Status { offer, stage }, cluster, database: Arc::new(database) })
    }

    /// Resumes an import in which etcd's files have already been moved.
    fn resume(&self, Agreement { own, plan, cluster }: Agreement) -> Result<Importer, ImportError> {
        let database = offer::lock_database(&self.files().moved_database())?;
        let status = Status { offer: own, stage: Stage::Moved(plan) };
        Ok(Importer { status, cluster: Some(cluster), database: Arc::new(database) })
    }

    /// Rejects imports that the operator cannot have intended.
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

    /// Fails if the caller has canceled the import. Each stage is durable, so the import resumes at
    /// the next startup.
    fn check_cancelled(&self) -> Result<(), ImportError> {
        if (self.is_cancelled)() { Err(ImportError::Cancelled) } else { Ok(()) }
    }

    /// Runs the two-phase commit with the other members, until the import is finished or has to
    /// start over.
    fn import_with_others(&self, mut own: Importer) -> Result<(), ImportError> {
        let mut peers = self.start_discovery(&own)?;
        let mut wait_log = WaitLog::default();
        loop {
            self.check_cancelled()?;
            let answers = peers.ask_all();
            let mut statuses = Vec::new();
            let mut peer_is_serving = false;
            for (address, answer) in &answers {
                match answer {
                    Answer::Importing(other) if other.offer.cluster == own.status.offer.cluster => {
                        peers.add_members_of(&other.offer, &own.status.offer);
                        // The new cluster will connect to the address in the offer. Count the
                        // member only once it has responded at exactly that address.
                        peers.add_addresses([other.offer.address.clone()]);
                        if *address == other.offer.address {
                            statuses.push(Status::clone(other));
                        }
                    }
                    Answer::Node(cluster) => {
                        peer_is_serving |= cluster.is_some() && *cluster == own.cluster
                    }
                    _ => {}
                }
            }

            match next_step(&own.status, &statuses, peer_is_serving) {
                Ok(Step::Wait(missing)) => {
                    wait_log.report(&own.status, &missing, &answers);
                    thread::sleep(ROUND_PAUSE);
                }
                Ok(Step::Prepare(plan)) => self.prepare(&mut own, *plan, &peers)?,
                Ok(Step::Move) => self.move_files(&mut own)?,
                Ok(Step::MoveBack) => {
                    warn!(
                        target: "raft",
                        "etcd has run again on another member; moving etcd's files back and \
                         restarting the import"
                    );
                    return self.files().swap().map_err(self.failed());
                }
                Ok(Step::Serve) => {
                    assert!(
                        matches!(own.status.stage, Stage::Moved(_)),
                        "a member must move etcd's files before it serves"
                    );
                    return self.finish();
                }
                Err(conflict) => {
                    if !statuses.is_empty() {
                        thread::sleep(CONFLICT_LINGER);
                    }
                    return Err(conflict.into());
                }
            }
            peers.publish(&own.status);
        }
    }

    /// Creates a single-member cluster from this member's database (`--force-new-cluster`), because
    /// the operator has declared the other members lost.
    fn import_alone(&self, mut own: Importer) -> Result<(), ImportError> {
        if !matches!(own.status.stage, Stage::Moved(_)) {
            let plan = Plan::alone(&own.status.offer)?;
            let peers = self.start_discovery(&own)?;
            refuse_live_cluster(&own.status.offer, &peers.ask_all())?;
            self.prepare(&mut own, plan, &peers)?;
            self.move_files(&mut own)?;
            // Record that the flag has taken effect. This is skipped if the files had already been
            // moved together with the other members. In that case, the recovery later in the
            // startup creates the single-member cluster.
            self.files().record_forced().map_err(self.failed())?;
        }
        self.finish()
    }

    /// Starts serving this member's status, and collects the addresses at which to look for the
    /// other members.
    fn start_discovery(&self, own: &Importer) -> Result<PeerDiscovery, ImportError> {
        let open = || PeerDiscovery::open((self.builder_in)(self.dir), &own.status, &own.database);
        let mut is_logged = false;
        let mut peers = loop {
            self.check_cancelled()?;
            if let Some(peers) = open()? {
                break peers;
            }
            if !is_logged {
                is_logged = true;
                warn!(target: "raft", "waiting for {} to resolve", self.address);
            }
            thread::sleep(ROUND_PAUSE);
        };
        let offer = &own.status.offer;
        peers.add_members_of(offer, offer);
        // Also poll the configured addresses, which may differ from those that etcd used.
        let named = self.initial_members.iter().filter(|other| *other != self.address);
        peers.add_addresses(named.map(Address::to_string));
        if let Stage::Prepared(plan) | Stage::Moved(plan) = &own.status.stage {
            peers.add_members_of(&plan.winner, offer);
        }
        Ok(peers)
    }

    /// Imports the winner's database into a directory next to etcd's files, and enters
    /// [`Stage::Prepared`].
    ///
    /// If the download fails, returns `Ok` and remains in [`Stage::Offered`], so that the next
    /// round tries again.
    fn prepare(
        &self,
        own: &mut Importer,
        plan: Plan,
        peers: &PeerDiscovery,
    ) -> Result<(), ImportError> {
        assert!(
            !matches!(own.status.stage, Stage::Moved(_)),
            "a member must move etcd's files back before it prepares another plan"
        );

        // Withdraw any earlier agreement before deleting its files.
        own.status.stage = Stage::Offered;
        own.cluster = None;
        peers.publish(&own.status);
        let scratch = self.files().begin_again().map_err(self.failed())?;
        let database = if own.status.offer.content == plan.winner.content {
            Arc::clone(&own.database)
        } else {
            match self.download(&plan.winner, peers, &scratch.join("db")) {
                Ok(file) => Arc::new(file),
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    return Err(self.failed()(error));
                }
                Err(error) => {
                    warn!(target: "raft", "cannot download etcd's database, retrying: {error}");
                    thread::sleep(PROGRESS_INTERVAL);
                    return Ok(());
                }
            }
        };

        let addresses = plan.offers.iter().map(|offer| offer.address.parse());
        let addresses: Result<Vec<Address>, _> = addresses.collect();
        let builder = (self.builder_in)(&scratch).cluster(addresses?);
        let token = serde_json::to_string(&plan).expect("a plan can always be serialized as JSON");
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

    /// Downloads the winner's database to `path`, and checks that its content matches the winner's
    /// offer.
    fn download(&self, winner: &Offer, peers: &PeerDiscovery, path: &Path) -> io::Result<File> {
        let from = &winner.address;
        info!(target: "raft", "downloading the newest etcd database from {from}");
        let mut file = File::create_new(path)?;
        peers.download(from, &mut file)?;
        let mut progress = log_progress("checking the download");
        if Database::open(&file, &mut progress)?.summarize()?.content != winner.content {
            return Err(io::Error::other(format!(
                "the database from {from} does not match that member's offer"
            )));
        }
        Ok(file)
    }

    /// Reads an etcd database into a new store.
    fn load(&self, file: &File, plan: &Plan) -> Result<Imported, ImportError> {
        let mut progress = log_progress("reading etcd's database");
        let files = (scratch_files(self.dir).map_err(self.failed())?, Storage::new(self.storage));
        let imported = Database::open(file, &mut progress).and_then(|mut database| {
            // Derive user IDs from the content hash, which is the same on all members even if their
            // files are laid out differently.
            database.origin = plan.winner.content as u64;
            database.files = Some(files);
            database.import(plan.keeps_revisions, self.quota)
        });
        imported.map_err(|error| ImportError::of_file(&self.files().database(), error))
    }

    /// Swaps etcd's files for the prepared ones, and enters [`Stage::Moved`].
    fn move_files(&self, own: &mut Importer) -> Result<(), ImportError> {
        let Stage::Prepared(plan) = own.status.stage.clone() else {
            unreachable!("a member must prepare before it moves etcd's files");
        };
        self.files().swap().map_err(self.failed())?;
        let members = match plan.offers.len() {
            1 => "1 member".to_owned(),
            count => format!("{count} members"),
        };
        let revisions =
            if plan.keeps_revisions { "are preserved" } else { "jump ahead, as after a restore" };
        info!(
            target: "raft",
            "imported etcd's data up to log index {} for {members}; revisions {revisions}",
            plan.winner.consistent_index
        );
        own.status.stage = Stage::Moved(plan);
        Ok(())
    }

    fn finish(&self) -> Result<(), ImportError> {
        self.files().finish().map_err(self.failed())?;
        info!(
            target: "raft",
            "the import is complete; etcd's old files are in {} and can be deleted. To return to \
             etcd, take a new snapshot and restore it there",
            self.files().kept_dir().display()
        );
        Ok(())
    }

    /// Returns a function for `map_err` that wraps an I/O error in the data directory.
    fn failed(&self) -> impl Fn(io::Error) -> ImportError {
        |source| ImportError::Io { dir: self.dir.into(), source }
    }
}

/// Returns a progress callback that logs a percentage at most once per [`PROGRESS_INTERVAL`].
fn log_progress(doing: &'static str) -> impl FnMut(u64, u64) {
    let mut last = Instant::now();
    move |done, total| {
        if last.elapsed() >= PROGRESS_INTERVAL {
            last = Instant::now();
            info!(target: "raft", "{doing}: {}%", done.saturating_mul(100) / total.max(1));
        }
    }
}

/// Logs which members the import is waiting for, without repeating the message in every round.
#[derive(Default)]
struct WaitLog {
    /// The description of the missing members from the last round.
    text: String,
    /// When `text` last changed, or `None` if it has already been logged.
    since: Option<Instant>,
}

impl WaitLog {
    /// Logs why the import is waiting, once the reason has stayed the same for five poll intervals.
    fn report(
        &mut self,
        own: &Status,
        missing: &BTreeMap<u64, Listed>,
        answers: &BTreeMap<String, Answer>,
    ) {
        let describe = |address: &String| {
            let why = match answers.get(address) {
                Some(Answer::Importing(other)) if other.offer.cluster != own.offer.cluster => {
                    "its data belongs to a different etcd cluster"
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
                Some(Answer::Node(_)) => "it was started without etcd's data",
                Some(Answer::Other(why) | Answer::Silent(why)) => why,
                None => "it has not been contacted yet",
            };
            format!(" at {address}: {why}")
        };
        let members = missing.iter().map(|(id, member)| {
            let reasons: Vec<_> = member.addresses.iter().map(describe).collect();
            format!("etcd member {id:x}{}", reasons.join(","))
        });
        let text = members.collect::<Vec<_>>().join("; and for ");
        if text != self.text {
            *self = Self { text, since: Some(Instant::now()) };
        } else if self.since.take_if(|since| since.elapsed() >= ROUND_PAUSE * 5).is_some() {
            let advice = match own.stage {
                Stage::Moved(_) => "All members have agreed on the import, so restart the missing \
                                    server. If it is permanently lost, stop all other servers and \
                                    start one of them with --force-new-cluster"
                    .into(),
                _ if own.offer.is_restored => {
                    "Restore the same snapshot on all members, and start this server on each".into()
                }
                _ => {
                    format!(
                        "etcd's files are unchanged, and no clients are served. {MIGRATION_ADVICE}"
                    )
                }
            };
            warn!(target: "raft", "the import is waiting for {text}. {advice}");
        }
    }
}

/// Fails if a majority of etcd's voting members appear to be still running. Forcing a new cluster
/// would then cause split brain.
fn refuse_live_cluster(own: &Offer, answers: &BTreeMap<String, Answer>) -> Result<(), ImportError> {
    let runs = |address: &String| matches!(answers.get(address), Some(Answer::Other(_)));
    let voters = own.members.values().filter(|member| !member.is_learner);
    let running = voters.clone().filter(|member| member.addresses.iter().any(runs)).count();
    if 2 * running <= voters.count() {
        return Ok(());
    }
    Err(ImportError::EtcdRuns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_database_does_not_count_as_absent() {
        let temp = tempfile::tempdir().unwrap();
        assert!(!has_etcd_data(temp.path()));
        // Reading a directory fails, even for root.
        std::fs::create_dir_all(Files(temp.path()).database()).unwrap();
        assert!(has_etcd_data(temp.path()));
    }
}
