//! Keeps a new cluster from starting empty beside its own backup, and restores that backup if the
//! operator has asked for it.
//!
//! A server with a new data directory cannot tell its first startup from the loss of all volumes,
//! but its backup target can. So before it takes part in creating a cluster, it has the runtime
//! examine the target, and repeats that until the cluster exists. The latest result is the server's
//! proposal in the [bootstrap](super::bootstrap).
//!
//! # Example
//!
//! A and B have lost their volumes, and the last upload of their former leader is still under way.
//!
//! ```text
//! A starts            B is absent and may have data, so A does not access the target
//! B starts            both report that they have no data
//! A: Examine          Downloaded(entry 90)    A proposes entry 90
//! the upload arrives
//! B: Examine          Downloaded(entry 95)    the proposals differ, so both wait
//! A: Examine          Downloaded(entry 95)    both form the cluster
//! A and B: Prepare    Prepared                both restart as members
//! ```
//!
//! # Former members
//!
//! The old cluster may have had more members than the list of initial members. They must all respond
//! without data too, which `Joining` checks. The initial members must also be a majority of the old
//! voters. Otherwise, two groups of servers with different lists could each restore the backup.

use raftwright_core::Time;
use raftwright_log::MemberIdentity;
use raftwright_protocol::Address;
use raftwright_protocol::bootstrap::{InitialState, RestorePoint};

/// Pause between two jobs, in milliseconds. It is longer than the default interval between uploads,
/// so two consecutive jobs notice a backup that is still being written.
const PAUSE: u64 = 2000;

/// Work on the backup target that a new server requests from its runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupJob {
    /// List the backup target, and download a backup if it is to be restored.
    Examine,
    /// Write the files of this member with the state at this point, next to the current files.
    Prepare(MemberIdentity, RestorePoint),
}

/// The progress or the result of a [`BackupJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupResult {
    /// The job is still running. The string describes what it is doing.
    Progress(String),
    /// No cluster may be created yet, or the job has failed. The string explains why.
    Wait(String),
    /// The cluster may start empty.
    Empty,
    /// The cluster may start from a backup.
    Downloaded(Downloaded),
    /// The member's files are complete.
    Prepared,
}

/// A state that was downloaded from a backup. Its point is durably recorded in the data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Downloaded {
    /// The point that was restored.
    pub point: RestorePoint,
    /// Addresses of the old cluster's members at that point, including the learners.
    pub members: Vec<String>,
    /// Addresses of the voters among them.
    pub voters: Vec<String>,
}

/// Schedules the [`BackupJob`]s of a new server, and turns their results into its proposal.
#[derive(Debug)]
pub(super) struct BackupGate {
    initial_members: Vec<Address>,
    stage: Stage,
    /// The time at which the next job may start. `None` while a job is running.
    next_job: Option<Time>,
    /// What the running job is doing, or why the last job has made the server wait.
    wait: Option<String>,
}

#[derive(Debug)]
enum Stage {
    Undecided,
    Empty,
    Downloaded(Downloaded),
    /// The cluster has been formed from a backup. This stage is final.
    Restoring(MemberIdentity, RestorePoint),
}

impl BackupGate {
    pub(super) const fn new(initial_members: Vec<Address>) -> Self {
        Self { initial_members, stage: Stage::Undecided, next_job: Some(Time(0)), wait: None }
    }

    /// Returns the job that is due. `could_create` is `true` if nothing but the backup target keeps
    /// the server from creating a cluster.
    pub(super) fn take_job(&mut self, now: Time, could_create: bool) -> Option<BackupJob> {
        let job = match &self.stage {
            Stage::Restoring(me, point) => BackupJob::Prepare(me.clone(), *point),
            _ if could_create => BackupJob::Examine,
            _ => return None,
        };
        self.next_job.take_if(|due| *due <= now).map(|_| job)
    }

    pub(super) fn handle_result(&mut self, now: Time, result: BackupResult) {
        let (stage, wait) = match result {
            BackupResult::Progress(doing) => {
                // The target is failing or has changed, so the last result is outdated.
                self.forget_result();
                self.wait = Some(doing);
                return;
            }
            BackupResult::Wait(why) => (Stage::Undecided, Some(why)),
            BackupResult::Empty => (Stage::Empty, None),
            BackupResult::Downloaded(downloaded) => match self.check_majority(&downloaded) {
                Ok(()) => (Stage::Downloaded(downloaded), None),
                Err(why) => (Stage::Undecided, Some(why)),
            },
            BackupResult::Prepared => return,
        };
        let is_restoring = matches!(self.stage, Stage::Restoring(..));
        // Nothing is repeated if an examination ends after the cluster was formed.
        self.next_job = Some(if is_restoring && wait.is_none() { now } else { now + PAUSE });
        self.wait = wait;
        if !is_restoring {
            self.stage = stage;
        }
    }

    fn check_majority(&self, Downloaded { point, voters, .. }: &Downloaded) -> Result<(), String> {
        if 2 * voters.iter().filter(|voter| self.is_initial_member(voter)).count() > voters.len() {
            return Ok(());
        }
        Err(format!(
            "backup {:016x} is not restored automatically, because the initial members are not a \
             majority of its voters {}; list those servers as the initial members, or use raft \
             backup restore",
            point.backup,
            voters.join(",")
        ))
    }

    fn is_initial_member(&self, address: &str) -> bool {
        let is_listed =
            |it: Address| self.initial_members.iter().any(|own| own.is_same_address(&it));
        address.parse().is_ok_and(is_listed)
    }

    /// Discards the last result, because the server may now wait for a long time, during which the
    /// target can change.
    pub(super) fn forget_result(&mut self) {
        if !matches!(self.stage, Stage::Restoring(..)) {
            (self.stage, self.wait) = (Stage::Undecided, None);
        }
    }

    /// Records that the cluster has been formed from a backup, with this server as the member `me`.
    pub(super) fn begin_restore(&mut self, me: MemberIdentity, point: RestorePoint) {
        (self.stage, self.wait) = (Stage::Restoring(me, point), None);
        self.next_job = self.next_job.map(|_| Time(0));
    }

    /// Returns the initial state that the backup target allows.
    pub(super) const fn proposal(&self) -> InitialState {
        match &self.stage {
            Stage::Undecided | Stage::Restoring(..) => InitialState::Undecided,
            Stage::Empty => InitialState::Empty,
            Stage::Downloaded(downloaded) => InitialState::Restored(downloaded.point),
        }
    }

    /// Returns the members of the downloaded backup's cluster that are not initial members.
    pub(super) fn former_members(&self) -> impl Iterator<Item = &String> {
        let members = match &self.stage {
            Stage::Downloaded(downloaded) => &downloaded.members[..],
            _ => &[],
        };
        members.iter().filter(|member| !self.is_initial_member(member))
    }

    /// Describes what the server is doing with the backup target, or why it waits.
    pub(super) fn describe_wait(&self) -> Option<String> {
        match (&self.wait, &self.stage) {
            (None, Stage::Restoring(_, RestorePoint { backup, index, .. })) => {
                Some(format!("restoring backup {backup:016x} up to entry {index}"))
            }
            (wait, _) => wait.clone(),
        }
    }
}
