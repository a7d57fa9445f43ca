//! A start on the data directory of etcd imports it, before the node starts.
//!
//! [`raftwright_migrate::import`] decides, and this module carries out its steps: `offer` reads etcd's files, `meeting`
//! asks the other members, and `files` makes each stage durable.

mod files;
mod meeting;
mod offer;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{process, thread};

use raftwright::frontend::FrontendBuilder;
use raftwright::{Address, Builder};
use raftwright_etcd::{Database, Imported};
use raftwright_log::{LockHolder, is_data_dir, layout, member_dir};
use raftwright_migrate::import::{Conflict, Listed, Offer, Plan, Stage, Status, Step, next_step};
use raftwright_store::Storage;

use super::config::ServerConfig;
use super::force_new_cluster;
use super::notices::Notices;
use super::storage_options;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::etcd_file::{CORRUPT_WARNING, import_problem, open_etcd_file};
use crate::offline::storage::scratch_files;
use crate::output::text::format_count;
use files::{Agreement, Files};
use meeting::{Answer, Meeting};
pub(crate) use offer::etcd_member_address;

/// Pause between two rounds of questions.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Time for which a member still answers after it has found a conflict, so that the others find it, too.
const FAREWELL: Duration = Duration::from_secs(3);

/// Time after which a long step reports its progress, and again.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

const WAYS_TO_MOVE: &str = "All members of etcd must move together: stop etcd on all of them, and start this program on \
                            each data directory. Or start etcd here again, and move while it serves: raft take-over";

/// Returns `true` if etcd has used this data directory.
pub(crate) fn has_etcd_data(dir: &Path) -> bool {
    open_etcd_file(&Files(dir).database()).is_some()
}

/// The import of a server that is about to start.
pub(super) struct Import<'a> {
    pub(super) config: &'a ServerConfig,
    pub(super) dir: &'a Path,
    pub(super) address: &'a Address,
    /// Returns the settings of the node, with this data directory.
    pub(super) builder_in: &'a dyn Fn(&Path) -> Builder,
    pub(super) quota: u64,
    pub(super) notices: &'a Notices,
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
    pub(super) fn run(&self) -> Result<(), Problem> {
        let holder = LockHolder { pid: process::id(), address: self.address.to_string() };
        layout::settle(self.dir, &holder).map_err(raftwright::Failure::from)?;
        loop {
            let importer = match self.files().moved().map_err(self.failed())? {
                Some(_) if self.files().kept_dir().exists() => return self.finish(),
                Some(agreement) => self.resume(agreement)?,
                None if has_etcd_data(self.dir) => self.begin()?,
                None => return Ok(()),
            };
            self.files().sync().map_err(self.failed())?;
            if self.config.force_new_cluster {
                self.import_alone(importer)?;
            } else {
                self.import_with_others(importer)?;
            }
        }
    }

    fn files(&self) -> Files<'_> {
        Files(self.dir)
    }

    fn begin(&self) -> Result<Importer, Problem> {
        self.check_settings()?;
        let database = offer::lock_database(&self.files().database())?;
        self.notices.note(format!("{} has data of etcd: importing it", self.dir.display()));
        let offer = self.read_offer(&database)?;
        let prepared = self.files().prepared().map_err(self.failed())?;
        let (stage, cluster) = match prepared.filter(|agreement| agreement.own == offer) {
            Some(agreement) => (Stage::Prepared(agreement.plan), Some(agreement.cluster)),
            None => (Stage::Offered, None),
        };
        Ok(Importer { status: Status { offer, stage }, cluster, database: Arc::new(database) })
    }

    fn resume(&self, Agreement { own, plan, cluster }: Agreement) -> Result<Importer, Problem> {
        let database = offer::lock_database(&self.files().moved_database())?;
        let status = Status { offer: own, stage: Stage::Moved(plan) };
        Ok(Importer { status, cluster: Some(cluster), database: Arc::new(database) })
    }

    /// Refuses an import that the operator cannot have meant.
    fn check_settings(&self) -> Result<(), Problem> {
        let dir = self.dir.display();
        if is_data_dir(self.dir) {
            let what = format!("{dir} has data of both this program and etcd; nothing was changed");
            let database = self.files().database();
            let of_etcd = if member_dir(self.dir) == self.dir {
                self.dir.join(layout::MEMBER_DIR)
            } else {
                database.clone()
            };
            return Err(Problem::new(Exit::Identity, what).hint(format!(
                "if etcd was started here by mistake, move {} away, and all earlier data is back. To go on with \
                 etcd's data instead, restore {} into another directory: raft snapshot restore",
                of_etcd.display(),
                database.display()
            )));
        }
        if self.config.join.is_some() || self.config.options.source.is_given() {
            let what = format!("{dir} is a data directory of etcd; nothing was changed");
            return Err(Problem::new(Exit::Identity, what)
                .hint("a standby, or a server that joins, needs another one: --data-dir DIR"));
        }
        Ok(())
    }

    /// Takes the steps of the agreement, until the import is finished or must begin again.
    fn import_with_others(&self, mut own: Importer) -> Result<(), Problem> {
        let mut meeting = self.meet(&own)?;
        let mut waiting = Waiting::default();
        loop {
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
                    waiting.report(self, &own.status, &missing, &answers);
                    thread::sleep(ROUND_PAUSE);
                }
                Ok(Step::Prepare(plan)) => self.prepare(&mut own, *plan, &meeting)?,
                Ok(Step::Move) => self.move_files(&mut own)?,
                Ok(Step::MoveBack) => {
                    self.notices
                        .note("warning: etcd has run on another member: putting etcd's files back");
                    return self.files().swap().map_err(self.failed());
                }
                Ok(Step::Serve) => return self.finish(),
                Err(conflict) => {
                    if !statuses.is_empty() {
                        thread::sleep(FAREWELL);
                    }
                    return Err(refusal(&conflict));
                }
            }
            meeting.tell(&own.status);
        }
    }

    /// Imports this member's database for a cluster of one, because the operator says that the others are lost.
    fn import_alone(&self, mut own: Importer) -> Result<(), Problem> {
        if !matches!(own.status.stage, Stage::Moved(_)) {
            let plan = Plan::alone(&own.status.offer).map_err(|conflict| refusal(&conflict))?;
            let meeting = self.meet(&own)?;
            refuse_live_cluster(&own.status.offer, &meeting.ask_all())?;
            self.prepare(&mut own, plan, &meeting)?;
            self.move_files(&mut own)?;
            // The flag has had its effect. After a move with the others, the recovery that follows makes the cluster of one.
            force_new_cluster::record(self.dir, true)?;
        }
        self.finish()
    }

    fn meet(&self, own: &Importer) -> Result<Meeting, Problem> {
        let open = || Meeting::open((self.builder_in)(self.dir), &own.status, &own.database);
        let mut is_logged = false;
        let mut meeting = loop {
            if let Some(meeting) = open()? {
                break meeting;
            }
            if !std::mem::replace(&mut is_logged, true) {
                self.notices.note(format!("warning: waiting for {} to resolve", self.address));
            }
            thread::sleep(ROUND_PAUSE);
        };
        let offer = &own.status.offer;
        meeting.invite_members_of(offer, offer);
        // The servers may have other addresses than etcd had.
        let named = self.config.cluster.iter().flatten().filter(|other| *other != self.address);
        meeting.invite(named.map(Address::to_string));
        if let Stage::Prepared(plan) | Stage::Moved(plan) = &own.status.stage {
            meeting.invite_members_of(&plan.winner, offer);
        }
        Ok(meeting)
    }

    /// Imports the winner's database beside etcd's files. If its download fails, the next round tries again.
    fn prepare(&self, own: &mut Importer, plan: Plan, meeting: &Meeting) -> Result<(), Problem> {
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
                    self.notices.note(format!("warning: the download has failed: {error}"));
                    thread::sleep(PROGRESS_INTERVAL);
                    return Ok(());
                }
            }
        };

        let addresses = plan.offers.iter().map(|offer| offer.address.parse());
        let addresses: Result<Vec<Address>, _> = addresses.collect();
        let addresses = addresses.map_err(|error| Problem::usage(format!("{error}")))?;
        let builder = (self.builder_in)(&scratch).cluster(addresses);
        let token = serde_json::to_string(&plan).expect("a plan has only numbers and texts");
        let restore = builder.keep_revisions(plan.keeps_revisions).import(&token, || {
            let Imported { store, users, has_corrupt_alarm, .. } = self.load(&database, &plan)?;
            if has_corrupt_alarm {
                self.notices.note(CORRUPT_WARNING);
            }
            Ok::<_, Problem>((store, users, plan.winner.content))
        })?;
        self.notices.note("writing the imported data");
        let cluster = restore.create()?.id;
        let agreement = Agreement { own: own.status.offer.clone(), plan, cluster };
        self.files().prepare(&agreement).map_err(self.failed())?;
        own.status.stage = Stage::Prepared(agreement.plan);
        own.cluster = Some(cluster);
        Ok(())
    }

    fn download(&self, winner: &Offer, meeting: &Meeting, path: &Path) -> io::Result<File> {
        let from = &winner.address;
        self.notices.note(format!("{from} has the newest database of etcd: downloading it"));
        let mut file = File::create_new(path)?;
        meeting.download(from, &mut file)?;
        let mut progress = self.progress("checking the download");
        if Database::open(&file, &mut progress)?.summarize()?.content != winner.content {
            return Err(io::Error::other(format!("the database at {from} has changed")));
        }
        Ok(file)
    }

    fn load(&self, file: &File, plan: &Plan) -> Result<Imported, Problem> {
        let mut progress = self.progress("reading etcd's database");
        let files = (scratch_files(self.dir)?, Storage::new(storage_options(&self.config.options)));
        let imported = Database::open(file, &mut progress).and_then(|mut database| {
            database.origin = plan.winner.content as u64;
            database.files = Some(files);
            database.import(plan.keeps_revisions, self.quota)
        });
        imported.map_err(|error| {
            let problem = import_problem(&self.files().database(), &error);
            match error.kind() {
                ErrorKind::QuotaExceeded => problem.hint(
                    "give a higher --quota-backend-bytes or --quota, if the disk has room; or start etcd, and compact",
                ),
                _ => problem,
            }
        })
    }

    fn move_files(&self, own: &mut Importer) -> Result<(), Problem> {
        let Stage::Prepared(plan) = own.status.stage.clone() else { return Ok(()) };
        self.files().swap().map_err(self.failed())?;
        let members = format_count(plan.offers.len(), "member");
        let revisions =
            if plan.keeps_revisions { "continue" } else { "jump, as after each restore" };
        self.notices.note(format!(
            "imported etcd's data up to its index {} for {members}; revisions {revisions}",
            plan.winner.consistent_index
        ));
        own.status.stage = Stage::Moved(plan);
        Ok(())
    }

    fn finish(&self) -> Result<(), Problem> {
        self.files().finish().map_err(self.failed())?;
        self.notices.note(format!(
            "the import is complete. etcd's files are in {}, and can be deleted; the way back is a new snapshot",
            self.files().kept_dir().display()
        ));
        Ok(())
    }

    /// Returns a function that logs the progress of long work.
    fn progress(&self, doing: &'static str) -> impl FnMut(u64, u64) {
        let mut last = Instant::now();
        move |done, total| {
            if last.elapsed() >= PROGRESS_INTERVAL {
                last = Instant::now();
                self.notices.note(format!("{doing}: {}%", done.saturating_mul(100) / total.max(1)));
            }
        }
    }

    fn failed(&self) -> impl Fn(io::Error) -> Problem {
        |error| {
            let what = format!("{}: cannot import etcd's data: {error}", self.dir.display());
            Problem::new(Exit::Io, what)
                .hint("nothing is lost; check the disk, its free space and the permissions, and start again")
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
        import: &Import<'_>,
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
            import.notices.note(format!("warning: the import waits for {text}. {advice}"));
        }
    }
}

/// Refuses to split off a member while a majority of etcd's voters answer.
fn refuse_live_cluster(own: &Offer, answers: &BTreeMap<String, Answer>) -> Result<(), Problem> {
    let runs = |address: &String| matches!(answers.get(address), Some(Answer::Other(_)));
    let voters = own.members.values().filter(|member| !member.is_learner);
    let running = voters.clone().filter(|member| member.addresses.iter().any(runs)).count();
    if 2 * running <= voters.count() {
        return Ok(());
    }
    let what = "a majority of etcd's members still run; nothing was changed";
    Err(Problem::new(Exit::Refused, what).hint("stop them, or start without --force-new-cluster"))
}

fn refusal(conflict: &Conflict) -> Problem {
    let hint = match conflict {
        Conflict::LaterChange(_) => {
            "start etcd on all members, stop the clients, stop etcd cleanly (SIGTERM), and start this program again. \
             With etcd 3.4, make one put before its stop"
        }
        Conflict::OtherHistory(_) => {
            "start etcd on the other members, remove that one, stop etcd cleanly, and start this program again"
        }
        Conflict::PartlyRestored { .. } | Conflict::DifferentSnapshots(..) => {
            "restore the same snapshot on all members, and start them again"
        }
        Conflict::Corrupt(_) => {
            "if this data is the one to keep, start etcd, run etcdctl alarm disarm, and stop etcd again; or restore a snapshot"
        }
        Conflict::Learner(_) => {
            "start etcd, promote or remove the learner, and stop etcd again. If etcd lists no learner, move with a \
             snapshot: etcdutl snapshot restore"
        }
        Conflict::Removed => {
            "let the other members move without it; then keep its member/ elsewhere, and add it again"
        }
    };
    let what = format!("cannot import etcd's data: {conflict}; etcd's files are unchanged");
    Problem::new(Exit::Refused, what).hint(hint)
}
