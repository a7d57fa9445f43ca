//! Imports an etcd data directory when the server is started on it. The import runs before the node
//! starts.
//!
//! All members must import the same data, so they run the two-phase commit in
//! [`crate::import`]. That module makes the decisions and has an example. This module does the I/O:
//! `offer.rs` reads etcd's files, `meeting.rs` polls the other members, and `files.rs` makes each
//! stage durable.

mod activity;
mod dry_run;
mod error;
mod files;
mod meeting;
mod offer;
mod wait_log;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use raftwright::backup::DEFAULT_REVISION_BUMP;
use raftwright::internal::{ImportedState, scratch_files};
use raftwright::{Address, Builder, Failure, StateMachine};
use raftwright_etcd_api::{Database, Imported, LogTail, is_database};
use raftwright_log::layout::Staging;
use raftwright_log::{is_data_dir, layout, member_dir};
use raftwright_store::{Storage, StorageOptions};
use tracing::{info, warn};

use crate::import::{Offer, Plan, Round, Stage, Status, Step, next_step};
pub use activity::Activity;
pub use dry_run::ImportPreview;
pub use error::ImportError;
use files::{Agreement, Files};
use meeting::{Answer, PeerDiscovery};
pub use offer::etcd_member_address;
use wait_log::WaitLog;

/// How long to sleep between two rounds of polling the other members.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// How long a member keeps responding after it has found a conflict. This gives the other members
/// time to read its offer and find the same conflict.
const CONFLICT_LINGER: Duration = Duration::from_secs(3);

/// How often a long-running step logs its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The warning for importing a database in which etcd's `CORRUPT` alarm is active.
pub const CORRUPT_WARNING: &str = "etcd's CORRUPT alarm is active: its members have different \
    data, and this may be the wrong copy";

/// Returns `true` if the data directory contains an etcd database, or an unreadable file that may be
/// one. [`Import::run`] reports why such a file cannot be read.
#[must_use]
pub fn has_etcd_data(dir: &Path) -> bool {
    let path = Files(dir).database();
    let Ok(is_present) = files::is_present(&path) else { return true };
    let read = || is_database(File::open(&path)?);
    // In a member's own directory, an unreadable file is the guard, which nobody needs to read.
    is_present && read().unwrap_or_else(|_| !is_data_dir(dir))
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
    /// The amount to add to the revision if writes may be missing, unless etcdutl has added one.
    /// `None` selects [`DEFAULT_REVISION_BUMP`].
    pub bump_revision: Option<u64>,
    /// Whether to fail if the directory contains etcd data, because this server gets its state from
    /// elsewhere.
    pub needs_empty_dir: bool,
    /// Whether etcd had its v2 API enabled. If so, v2 keys are an error instead of a warning.
    pub etcd_serves_v2: bool,
    /// Storage settings for the new store.
    pub storage: StorageOptions,
    /// Returns a builder for the node that uses the given data directory.
    pub builder_in: &'a dyn Fn(&Path) -> Builder,
    /// Returns `true` if the import should stop. It is called between steps and while waiting for
    /// other members.
    pub is_cancelled: &'a dyn Fn() -> bool,
    /// Receives what the import is doing or waiting for.
    pub activity: Activity,
}

/// This member's state during an import.
struct Importer {
    status: Status,
    /// The ID of the new cluster, once this member has prepared.
    cluster: Option<u128>,
    /// etcd's database, and the log entries that it lacks.
    database: Arc<File>,
    tail: LogTail,
    /// Keeps etcd and other imports from starting in the directory.
    _lock: File,
}

impl Import<'_> {
    /// Imports etcd's data, and blocks until the other members have imported theirs. Returns at once
    /// if the directory contains no etcd data.
    ///
    /// # Errors
    /// See [`ImportError`].
    pub fn run(&self) -> Result<(), ImportError> {
        self.check_layout()?;
        layout::settle(self.dir).map_err(Failure::from)?;
        // Each pass resumes from the stage found on disk. A pass ends when the import is complete,
        // or when etcd's files were moved back and the import must start over.
        loop {
            let importer = match self.files().moved().map_err(self.failed())? {
                Some(_) if self.files().kept_dir().try_exists().map_err(self.failed())? => {
                    self.finish()?;
                    continue;
                }
                Some(agreement) => self.resume(agreement)?,
                None if has_etcd_data(self.dir) => self.begin()?,
                None => return Ok(()),
            };
            // The previous process may have been killed between a rename and its fsync.
            layout::sync(self.dir).map_err(self.failed())?;
            if self.force_new_cluster {
                self.import_alone(importer)?;
            } else if importer.status.offer.is_restored {
                self.import_restored(importer)?;
            } else {
                self.import_with_others(importer)?;
            }
        }
    }

    /// Returns `true` if [`Self::run`] may take long, because it has to read etcd's files or to wait
    /// for other members.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        // `run` reports an agreement that cannot be read.
        has_etcd_data(self.dir) || self.files().moved().is_ok_and(|moved| moved.is_some())
    }

    /// Checks that no etcd is running on the directory.
    ///
    /// # Errors
    /// Returns [`ImportError::Locked`] if etcd or another import is using the directory.
    pub fn reject_running_etcd(&self) -> Result<(), ImportError> {
        if has_etcd_data(self.dir) {
            offer::lock_database(&self.files().database())?;
        }
        Ok(())
    }

    fn files(&self) -> Files<'_> {
        Files(self.dir)
    }

    /// Locks and reads etcd's files, which have not been moved yet. Reuses the files prepared by an
    /// earlier run if etcd's files are unchanged.
    fn begin(&self) -> Result<Importer, ImportError> {
        self.check_settings()?;
        let lock = offer::lock_database(&self.files().database())?;
        info!(target: "raft", "importing the etcd data in {}", self.dir.display());
        self.activity.set("the import is reading etcd's files");
        // Reading may take minutes, and the peer port should say so.
        let not_yet = |_: &str| Err(io::Error::other("it is still reading etcd's files"));
        let _port = (self.builder_in)(self.dir).rendezvous(not_yet, self.activity.reader())?;
        let directory = offer::read_directory(self.dir, self.wal_dir)?;
        for warning in self.check_directory(&directory)? {
            warn!(target: "raft", "{warning}");
        }
        let path = &directory.database;
        let database = File::open(path).map_err(|error| ImportError::of_file(path, error))?;
        let offer = self.offer_of(&directory, offer::hash_database(&database, path)?);

        let is_reusable = |it: &Agreement| {
            it.plan.has_every_voter()
                && it.own == Offer { attempt: it.own.attempt, ..offer.clone() }
        };
        let (status, cluster) =
            match self.files().prepared().map_err(self.failed())?.filter(is_reusable) {
                Some(Agreement { own, plan, cluster }) => {
                    (Status { offer: own, stage: Stage::Prepared(plan) }, Some(cluster))
                }
                None => (Status { offer, stage: Stage::Offered }, None),
            };
        let (database, tail) = (Arc::new(database), directory.tail);
        Ok(Importer { status, cluster, database, tail, _lock: lock })
    }

    /// Resumes an import in which etcd's files have already been moved. All members of the plan have
    /// prepared by then, so none of them needs this member's data.
    fn resume(&self, Agreement { own, plan, cluster }: Agreement) -> Result<Importer, ImportError> {
        let lock = offer::lock_database(&self.files().moved_database())?;
        Ok(Importer {
            status: Status { offer: own, stage: Stage::Moved(plan) },
            cluster: Some(cluster),
            database: Arc::new(lock.try_clone().map_err(self.failed())?),
            tail: LogTail::default(),
            _lock: lock,
        })
    }

    /// Rejects directories that may look empty, but in which the server must not create a cluster.
    fn check_layout(&self) -> Result<(), ImportError> {
        Ok(layout::reject_unknown_format(self.dir).map_err(Failure::from)?)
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
        self.files().check_no_leftovers().map_err(self.failed())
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
            let round = own.read_answers(&answers, &mut peers);
            match next_step(&own.status, &round) {
                Ok(Step::Wait(missing)) => {
                    wait_log.report(&own.status, &missing, &answers);
                    self.activity.set(wait_log.text());
                    thread::sleep(ROUND_PAUSE);
                }
                Ok(Step::Prepare(plan)) => self.prepare(&mut own, *plan, &peers)?,
                Ok(Step::Withdraw) => {
                    self.withdraw(&mut own)?;
                    own.status.offer.attempt = rand::random();
                }
                Ok(Step::Move) => self.move_files(&mut own)?,
                Ok(Step::MoveBack) => {
                    warn!(
                        target: "raft",
                        "another member has left the agreed import, for example to run etcd again; \
                         moving etcd's files back and restarting the import"
                    );
                    return layout::swap_member_dir(self.dir).map_err(self.failed());
                }
                Ok(Step::Serve) => {
                    assert!(
                        matches!(own.status.stage, Stage::Moved(_)),
                        "a member must move etcd's files before it serves"
                    );
                    return self.finish();
                }
                Err(conflict) => {
                    if !round.statuses.is_empty() {
                        thread::sleep(CONFLICT_LINGER);
                    }
                    return Err(conflict.into());
                }
            }
            peers.publish(&own.status);
        }
    }

    /// Returns to [`Stage::Offered`], and deletes the prepared files.
    fn withdraw(&self, own: &mut Importer) -> Result<(), ImportError> {
        assert!(
            !matches!(own.status.stage, Stage::Moved(_)),
            "a member must move etcd's files back before it leaves a plan"
        );
        own.status.stage = Stage::Offered;
        own.cluster = None;
        self.files().withdraw().map_err(self.failed())
    }

    /// Creates a single-member cluster from this member's database (`--force-new-cluster`), because
    /// the operator has declared the other members lost.
    fn import_alone(&self, mut own: Importer) -> Result<(), ImportError> {
        let peers = self.start_discovery(&own)?;
        reject_live_cluster(&own.status.offer, &peers.ask_all())?;
        // If the files have already been moved together with the other members, the recovery later
        // in the startup creates the single-member cluster.
        if !matches!(own.status.stage, Stage::Moved(_)) {
            let plan = Plan::alone(&own.status.offer)?;
            self.prepare(&mut own, plan, &peers)?;
            self.move_files(&mut own)?;
        }
        self.finish()
    }

    /// Imports a directory that `etcdutl` has restored, without waiting for the other members.
    fn import_restored(&self, mut own: Importer) -> Result<(), ImportError> {
        if !matches!(own.status.stage, Stage::Moved(_)) {
            self.withdraw(&mut own)?;
            let staging = self.files().create_staging().map_err(self.failed())?;
            let (plan, data) = (Plan::restored(&own.status.offer), own.data());
            self.write_prepared(&mut own, plan, &staging, data)?;
            self.move_files(&mut own)?;
        }
        self.finish()
    }

    /// Starts serving this member's status, and collects the addresses at which to look for the
    /// other members.
    fn start_discovery(&self, own: &Importer) -> Result<PeerDiscovery, ImportError> {
        let mut is_logged = false;
        let mut peers = loop {
            self.check_cancelled()?;
            let builder = (self.builder_in)(self.dir);
            let opened = PeerDiscovery::open(
                builder,
                &own.status,
                &own.database,
                &own.tail,
                &self.activity,
            )?;
            if let Some(peers) = opened {
                break peers;
            }
            if !is_logged {
                is_logged = true;
                warn!(target: "raft", "waiting for {} to resolve", self.address);
                self.activity.set(format!("the import is waiting for {} to resolve", self.address));
            }
            thread::sleep(ROUND_PAUSE);
        };
        self.activity.set("the import is contacting the other members");
        let offer = &own.status.offer;
        peers.add_members_of(offer, offer);
        // Also poll the configured addresses, which may differ from those that etcd used.
        let named = self.initial_members.iter().filter(|other| *other != self.address);
        peers.add_addresses(named.map(Address::to_string));
        if let Some(plan) = own.status.stage.plan() {
            peers.add_members_of(&plan.winner, offer);
        }
        Ok(peers)
    }

    /// Imports the winner's data into a directory next to etcd's files, and enters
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
        self.withdraw(own)?;
        peers.publish(&own.status);
        let staging = self.files().create_staging().map_err(self.failed())?;
        let scratch = staging.path();
        let data = match self.fetch(own, &plan.winner, peers, &scratch.join("db")) {
            Ok(fetched) => fetched,
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                return Err(self.failed()(error));
            }
            Err(error) => {
                warn!(target: "raft", "cannot download etcd's data, retrying: {error}");
                self.activity.set(format!("the import cannot download etcd's data: {error}"));
                thread::sleep(PROGRESS_INTERVAL);
                return Ok(());
            }
        };
        self.write_prepared(own, plan, &staging, data)
    }

    /// Imports a database and its log entries into `staging`, and enters [`Stage::Prepared`].
    fn write_prepared(
        &self,
        own: &mut Importer,
        plan: Plan,
        staging: &Staging,
        (database, tail): (Arc<File>, LogTail),
    ) -> Result<(), ImportError> {
        self.activity.set("the import is converting etcd's database");
        let member = own.status.offer.member;
        let cluster = self.create_member(staging.path(), &plan, member, &database, tail)?;
        let agreement = Agreement { own: own.status.offer.clone(), plan, cluster };
        self.files().prepare(staging, &agreement).map_err(self.failed())?;
        own.status.stage = Stage::Prepared(agreement.plan);
        own.cluster = Some(cluster);
        Ok(())
    }

    /// Returns the winner's database and log entries. Downloads those that differ from this member's,
    /// the database to `path`, and checks that they match the winner's offer.
    fn fetch(
        &self,
        own: &Importer,
        winner: &Offer,
        peers: &PeerDiscovery,
        path: &Path,
    ) -> io::Result<(Arc<File>, LogTail)> {
        let from = &winner.address;
        let mismatch =
            || io::Error::other(format!("the data from {from} does not match its offer"));
        let has_tail = own.status.offer.tail == winner.tail;
        let tail = if has_tail { own.tail.clone() } else { peers.download_tail(from)? };
        if tail.hash() != winner.tail {
            return Err(mismatch());
        }
        if own.status.offer.content == winner.content {
            return Ok((Arc::clone(&own.database), tail));
        }

        info!(target: "raft", "downloading the newest etcd database from {from}");
        self.activity.set(format!("the import is downloading etcd's database from {from}"));
        let mut file = File::create_new(path)?;
        peers.download(from, &mut file)?;
        let mut progress = log_progress("checking the download");
        if Database::open_with_wal(&file, &mut progress)?.content_hash()? != winner.content {
            return Err(mismatch());
        }
        Ok((Arc::new(file), tail))
    }

    /// Writes the files of etcd's `member` in the new cluster to `dir`. Returns the cluster's ID.
    fn create_member(
        &self,
        dir: &Path,
        plan: &Plan,
        member: u64,
        database: &File,
        tail: LogTail,
    ) -> Result<u128, ImportError> {
        let addresses = plan.offers.iter().map(|offer| offer.address.parse());
        let addresses: Vec<Address> = addresses.collect::<Result<_, _>>()?;
        let mut builder = (self.builder_in)(dir).cluster(addresses);
        // The settings may have another name for the address in the plan.
        if let Some(own) = plan.offers.iter().find(|offer| offer.member == member) {
            builder = builder.listen(own.address.parse::<Address>()?);
        }
        let token = serde_json::to_string(&plan).expect("a plan can always be serialized as JSON");
        let mut bump = self.bump_for(plan);
        let Imported { mut store, users, has_corrupt_alarm, cluster, is_bumped, .. } =
            self.load(database, tail, plan)?;
        if has_corrupt_alarm {
            warn!(target: "raft", "{CORRUPT_WARNING}");
        }
        if is_bumped && plan.winner.is_restored {
            // Add nothing to the operator's amount, but let watches start at the bumped revision.
            bump = 0;
            store.bump_counters(0);
        }
        if store.is_newest_revision_compacted() {
            bump = bump.max(1);
        }
        let revision = store.revision().saturating_add(bump);
        info!(target: "raft", "the cluster will continue at revision {revision}");
        // Once etcd has served the data, this is a migration of that cluster, not a restore.
        let mut cluster = if plan.winner.is_restored { cluster } else { 0 };
        if !plan.winner.is_restored && !plan.keeps_revisions {
            // The import was forced, so other members may return with etcd.
            // A restored directory replaces nothing even if it is forced, as in etcd.
            cluster = u128::from(plan.winner.cluster) << 64;
            builder = builder.replace_old_cluster([]);
        }
        let state = ImportedState {
            state: store,
            users,
            hash: plan.winner.content,
            cluster,
            saved_at: None,
        };
        let mut restore = builder.bump_revision(bump).import(&token, || Ok::<_, Failure>(state))?;
        info!(target: "raft", "writing the imported data");
        restore.uses_up_force_flag = self.force_new_cluster;
        Ok(restore.create()?.id)
    }

    /// Returns the amount to add to the revision, unless etcdutl has added one.
    fn bump_for(&self, plan: &Plan) -> u64 {
        if plan.keeps_revisions { 0 } else { self.bump_revision.unwrap_or(DEFAULT_REVISION_BUMP) }
    }

    /// Reads an etcd database into a new store, and applies the log entries that it lacks.
    fn load(&self, file: &File, tail: LogTail, plan: &Plan) -> Result<Imported, ImportError> {
        let mut progress = log_progress("reading etcd's database");
        let files = (scratch_files(self.dir).map_err(self.failed())?, Storage::new(self.storage));
        let imported = Database::open_with_wal(file, &mut progress).and_then(|mut database| {
            // Derive user IDs from the content hash, which is the same on all members even if their
            // files are laid out differently.
            database.origin = plan.winner.content as u64;
            database.files = Some(files);
            database.tail = tail;
            // Like etcd, start even above the quota, so that clients can delete keys.
            database.import(self.bump_for(plan) == 0, u64::MAX)
        });
        imported.map_err(|error| ImportError::of_file(&self.files().database(), error))
    }

    /// Swaps etcd's files for the prepared ones, and enters [`Stage::Moved`].
    fn move_files(&self, own: &mut Importer) -> Result<(), ImportError> {
        let Stage::Prepared(plan) = own.status.stage.clone() else {
            unreachable!("a member must prepare before it moves etcd's files");
        };
        layout::swap_member_dir(self.dir).map_err(self.failed())?;
        let members = match plan.offers.len() {
            1 => "1 member".to_owned(),
            count => format!("{count} members"),
        };
        let revisions =
            if plan.keeps_revisions { "are preserved" } else { "continue as after a restore" };
        let data = match plan.winner.is_restored {
            true => "the restored snapshot".to_owned(),
            false => format!("etcd's data up to log index {}", plan.winner.last_index),
        };
        info!(target: "raft", "imported {data} for {members}; revisions {revisions}");
        for warning in learner_warnings(&plan.winner) {
            warn!(target: "raft", "{warning}");
        }
        own.status.stage = Stage::Moved(plan);
        Ok(())
    }

    fn finish(&self) -> Result<(), ImportError> {
        self.files().finish().map_err(self.failed())?;
        info!(
            target: "raft",
            "the import is complete; etcd's old files are in {} and are no longer used. To return to \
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

impl Importer {
    /// Returns this member's own database, and the log entries that it lacks.
    fn data(&self) -> (Arc<File>, LogTail) {
        (Arc::clone(&self.database), self.tail.clone())
    }

    /// Extracts what the protocol needs from one round of answers, and extends the list of addresses
    /// to poll with those that they reveal.
    fn read_answers(&self, answers: &BTreeMap<String, Answer>, peers: &mut PeerDiscovery) -> Round {
        let mut round = Round::default();
        for (address, answer) in answers {
            match answer {
                Answer::Importing(other) if other.offer.cluster == self.status.offer.cluster => {
                    peers.add_members_of(&other.offer, &self.status.offer);
                    // The new cluster will connect to the address in the offer. Count the member
                    // only once it has responded at exactly that address.
                    peers.add_addresses([other.offer.address.clone()]);
                    if *address == other.offer.address {
                        round.statuses.push(Status::clone(other));
                    }
                }
                Answer::Node(node) => {
                    round.peer_is_serving |= node.cluster.is_some() && node.cluster == self.cluster;
                }
                _ => {}
            }
        }
        round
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

/// Returns a warning for each learner that `offer` lists.
fn learner_warnings(offer: &Offer) -> impl Iterator<Item = String> {
    offer.members.values().filter(|member| member.is_learner).map(|learner| {
        format!(
            "the import leaves out etcd's learner at {}; afterward, add it again with etcdctl member \
             add --learner, and start this server there with an empty data directory",
            learner.addresses.join(",")
        )
    })
}

/// Fails if a forced cluster could cause split brain or lose writes without need. That is the case if
/// a majority of etcd's voters appear to be running, or still have their files and could run etcd again.
fn reject_live_cluster(own: &Offer, answers: &BTreeMap<String, Answer>) -> Result<(), ImportError> {
    let (mut voters, mut running, mut importing) = (0, 0, 0);
    for (_, voter) in own.voters() {
        let found = || voter.addresses.iter().filter_map(|address| answers.get(address));
        let imports = found().any(|answer| {
            matches!(answer, Answer::Importing(other)
                if other.offer.cluster == own.cluster && other.offer.member != own.member)
        });
        let serves =
            found().any(|answer| matches!(answer, Answer::Other(_)) || answer.has_cluster());
        voters += 1;
        running += usize::from(imports || serves);
        importing += usize::from(imports);
    }
    // The cluster may have fewer voters by now than this member's files list.
    let has_leader = |answer: &Answer| matches!(answer, Answer::Node(it) if it.leader.is_some());
    if answers.values().any(has_leader)
        || 2 * running > voters
        || (importing > 0 && 2 * (importing + 1) > voters)
    {
        return Err(ImportError::EtcdRuns);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::{NodeStatus, fill};

    use super::*;

    #[test]
    fn force_new_cluster_fails_while_the_old_cluster_has_a_leader() {
        let members = (0..5).map(|id| (id, crate::import::Listed::default())).collect();
        let own = Offer { members, ..Offer::default() };
        let leader = Some((raftwright::NodeId(1), "a:1".into()));
        let status = fill!(NodeStatus { leader });
        let answers = [("a:1".to_owned(), Answer::Node(Box::new(status)))].into();
        assert!(reject_live_cluster(&own, &answers).is_err());
        assert!(reject_live_cluster(&own, &BTreeMap::new()).is_ok());
    }

    #[test]
    fn an_unreadable_database_does_not_count_as_absent() {
        let temp = tempfile::tempdir().unwrap();
        assert!(!has_etcd_data(temp.path()));
        // Reading a directory fails, even for root.
        std::fs::create_dir_all(Files(temp.path()).database()).unwrap();
        assert!(has_etcd_data(temp.path()));
    }
}
