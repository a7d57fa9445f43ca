//! Follows a running etcd, the source, as its standby, and takes over from it. Another cluster of this project can be
//! the source, too.
//!
//! [`follow`] runs at the leader, and [`cutover`] in an operator's command. Both may be killed, repeated, or run twice
//! at once: the store refuses each [`Step`] that does not fit its state. They reach the world only through [`Cluster`],
//! [`Source`] and [`Operator`], so the simulator runs them, too. The module `etcd` has the real input and output.
//!
//! [`import`] has the decisions of the other way to move: a start on the data directories of a stopped etcd.
//! `etcd::import` carries them out.
#![warn(clippy::disallowed_types, clippy::disallowed_methods)]
#![allow(async_fn_in_trait, reason = "each of these futures stays on one thread")]

mod backoff;
mod continuity;
mod cutover;
#[cfg(feature = "etcd")]
#[allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "it decides nothing")]
pub mod etcd;
mod follow;
pub mod import;
mod reimport;
mod upload;

use bytes::Bytes;
use raftwright_store::standby::{Phase, Reimport, Standby, Step};
use raftwright_store::{Answer, Command, Keys, Query, Record, Refusal};

pub use cutover::{
    MAX_PAUSE_MS, Operator, Plan, Probe, Progress, StopCommand, abort, check, check_lost, cutover,
    promote_without_source,
};
pub use follow::follow;
pub use reimport::reimport;

/// In a request, stands for the current revision of the store that answers.
const CURRENT_REVISION: u64 = 0;

/// Interval of the polls of the source from which the lag follows, and shortest pause after a failure.
const POLL_MS: u64 = 250;

/// The standby's cluster, and a clock.
pub trait Cluster {
    /// Bytes of records in one log entry.
    const PIECE_BYTES: usize = 2 << 20;

    /// Number of keys that the leader compares at once.
    const PAGE_KEYS: u64 = 5000;

    /// Shortest and longest pause between two comparisons of all keys, in milliseconds.
    const COMPARE_PAUSES_MS: [u64; 2] = [10_000, 3_600_000];

    /// Applies a command at most once, and returns the response.
    async fn write(&self, command: Bytes) -> Result<Bytes, Error>;

    /// Returns the answer to a linearizable query.
    async fn read(&self, query: Bytes) -> Result<Bytes, Error>;

    /// Waits for some milliseconds.
    async fn sleep(&self, ms: u64);

    /// Returns the milliseconds since 1970. No promise depends on them.
    fn date_ms(&self) -> u64;
}

/// A connection to one member of the source, which is never opened again. Each answer is at least as new as all before it.
pub trait Source {
    /// Returns the id of the source's cluster, and its newest revision. This read is linearizable.
    async fn revision(&self) -> Result<(u64, u64), Error>;

    /// Downloads a snapshot.
    async fn snapshot(&self) -> Result<impl Snapshot, Error>;

    /// Returns all changes after a revision; 0 stands for the newest. They end if the source has compacted some of them.
    async fn watch(&self, after: u64) -> Result<impl Records, Error>;

    /// Returns the first revision that can be read, if that is above this one.
    async fn compacted_above(&self, revision: u64) -> Result<Option<u64>, Error>;

    /// Returns the first records of some keys at a revision, or [`Error::Compacted`].
    async fn range(&self, keys: Keys, revision: u64, limit: u64) -> Result<Vec<Record>, Error>;

    /// Returns the ids of all leases.
    async fn leases(&self) -> Result<Vec<u64>, Error>;

    /// Returns the granted time of each lease in milliseconds; 0 if it does not exist.
    async fn ttls_ms(&self, ids: &[u64]) -> Result<Vec<u64>, Error>;

    /// Returns a number that rises with each change of the users and roles. etcd 3.4 has none.
    async fn users_version(&self) -> Result<Option<u64>, Error>;

    /// Returns the ids of all fences: the members of the alarm `CORRUPT`.
    async fn fences(&self) -> Result<Vec<u64>, Error>;

    /// Sets or lifts a fence. While there is one, no key changes, and no lease begins or ends.
    async fn set_fence(&self, id: u64, is_on: bool) -> Result<(), Error>;

    /// Returns the addresses of all members, for clients and for peers, as `HOST:PORT`.
    async fn addresses(&self) -> Result<Vec<String>, Error>;
}

/// Records from a source, in the order of their revisions.
pub trait Records {
    /// Waits for the next records. Those of a watch are whole revisions. `None` is the end.
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error>;
}

/// All records of a source, and its users.
pub trait Snapshot: Records {
    /// Returns the revision up to which changes may be missing.
    fn compacted(&self) -> u64;

    /// Gives the standby the users and roles, unless its own have changed since the download began.
    async fn copy_users(&self) -> Result<(), Error>;
}

/// Reason why following was interrupted, or why a cutover has not finished.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the texts say it")]
pub enum Error {
    #[error("cannot use the source: {0}")]
    Source(String),
    /// A step may have been applied.
    #[error("{0}")]
    Cluster(String),
    /// Another attempt is costly, and fails again unless somebody acts.
    #[error("cannot copy the source: {0}")]
    Unfit(String),
    #[error("this cluster is no standby")]
    NoStandby,
    #[error("this cluster is promoted")]
    Promoted,
    #[error(
        "the cutover was ended or overtaken: by another command, or because the source has changed its fence or users, or compacted too early"
    )]
    StaleStep,
    #[error("the source has the cluster id {found:x}, but this standby is a copy of {wanted:x}")]
    OtherSource { found: u64, wanted: u64 },
    #[error("the standby has stopped following: {0}")]
    Diverged(String),
    #[error("{}", continuity::gap_text(*.0))]
    Gap(u64),
    #[error("the source has compacted the revision at which the keys were being compared")]
    Compacted,
    #[error("the standby has kept its old copy: {0}")]
    NotImported(String),
    #[error("the standby does not catch up: {0}")]
    Stalled(String),
    #[error("the key '{key}' differs from the source's at revision {revision}")]
    Differs { key: String, revision: u64 },
    #[error("the source has an alarm CORRUPT for {0:x}, which this standby has not set")]
    ForeignFence(u64),
    #[error("the fence of the source was lifted, so it may have accepted writes")]
    FenceLifted,
    #[error("the users or roles of the source have changed during the cutover")]
    UsersChanged,
    #[error("the source's address {0} accepts no connections: {1}")]
    Unreachable(String, String),
    #[error("the command that stops the source has failed: {0}")]
    StopFailed(String),
    #[error("the source has not stopped: {0} {1}")]
    NotStopped(String, String),
    #[error("the source is not lost: {0}")]
    NotLost(String),
    #[error("clients would not find at the standby what they have at the source:\n- {}", .0.join("\n- "))]
    ServersDiffer(Vec<String>),
    #[error(
        "the source was not fenced: the standby stays {lag_ms} ms behind, and may be {allowed_ms} ms"
    )]
    Lagging { lag_ms: u64, allowed_ms: u64 },
    #[error("the standby did not have all of the source within the maximum pause of {0} ms")]
    PauseTooLong(u64),
}

fn decode(response: &Bytes) -> Result<Answer, Error> {
    match Answer::decode(response) {
        Ok(Answer::Refused(Refusal::StaleStep)) => Err(Error::StaleStep),
        Ok(Answer::Refused(Refusal::Compacted { .. })) => Err(Error::Compacted),
        Ok(Answer::Refused(refusal)) | Err(refusal) => Err(Error::Cluster(refusal.to_string())),
        Ok(answer) => Ok(answer),
    }
}

fn standby_in(response: &Bytes) -> Result<Standby, Error> {
    match decode(response)? {
        Answer::Standby(Some(standby)) => Ok(*standby),
        _ => Err(Error::NoStandby),
    }
}

/// Returns the present state of a standby, or of a cluster that was one.
///
/// # Errors
/// The cluster does not answer, or never was a standby.
pub async fn read_state(cluster: &impl Cluster) -> Result<Standby, Error> {
    standby_in(&cluster.read(Query::Standby.encode()).await?)
}

/// Returns the state of a standby that can still follow, or is to import again.
async fn read_following(cluster: &impl Cluster) -> Result<Standby, Error> {
    match read_state(cluster).await? {
        Standby { phase: Phase::Promoted, .. } => Err(Error::Promoted),
        Standby { has_diverged: true, reimport: Reimport::No, problem, .. } => {
            Err(Error::Diverged(problem))
        }
        state => Ok(state),
    }
}

/// Applies a step, and returns the state after it.
///
/// # Errors
/// The outcome is unknown, or the step does not fit the state.
pub async fn apply_step(cluster: &impl Cluster, step: Step) -> Result<Standby, Error> {
    standby_in(&cluster.write(Command::Standby(step).encode()).await?)
}
