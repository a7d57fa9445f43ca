//! Migrates an etcd cluster to this server, either online or offline.
//!
//! # Online migration
//!
//! A new cluster starts as a *standby*: a read-only replica of a running etcd cluster, which is
//! called the *source*. The source can also be another Raftwright cluster. A *cutover* then
//! *fences* the source so that it rejects writes, waits until it is stopped, and promotes the
//! standby.
//!
//! [`follow`] runs on the standby's leader and replicates the source. [`cutover`] runs in the
//! operator's command. Either one can be killed, retried or run twice concurrently. That is safe
//! because they change the standby only by committing a [`Step`], and the store rejects any step
//! that is invalid in its current state.
//!
//! Both do all their I/O through the traits [`Cluster`], [`Source`] and [`Operator`], so the
//! simulator can run them. The `etcd` module provides the real I/O.
//!
//! # Offline migration
//!
//! The operator stops etcd and starts this server on etcd's data directories. The [`import`] module
//! contains the protocol by which the members agree on the data to import, and `etcd::import` does
//! the I/O for it.
#![warn(clippy::disallowed_types, clippy::disallowed_methods)]
#![allow(async_fn_in_trait, reason = "these futures never move between threads")]

mod backoff;
mod continuity;
mod cutover;
#[cfg(feature = "etcd")]
#[allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "this module does the I/O")]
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

/// The revision to pass in a request to mean "the store's current revision".
const CURRENT_REVISION: u64 = 0;

/// How often the source is polled to measure the replication lag. This is also the shortest backoff
/// after a failure.
const POLL_MS: u64 = 250;

/// Access to the standby cluster and to a clock.
pub trait Cluster {
    /// Maximum size of the records that are sent in one log entry, in bytes.
    const PIECE_BYTES: usize = 2 << 20;

    /// How many keys the leader compares with the source in one request.
    const PAGE_KEYS: u64 = 5000;

    /// Minimum and maximum interval between two comparisons of all keys, in milliseconds.
    const COMPARE_PAUSES_MS: [u64; 2] = [10_000, 3_600_000];

    /// Applies a command at most once and returns its response.
    async fn write(&self, command: Bytes) -> Result<Bytes, Error>;

    /// Runs a linearizable query and returns its response.
    async fn read(&self, query: Bytes) -> Result<Bytes, Error>;

    /// Sleeps for `ms` milliseconds.
    async fn sleep(&self, ms: u64);

    /// Returns the wall-clock time in milliseconds since the Unix epoch. No safety guarantee
    /// depends on this clock.
    fn date_ms(&self) -> u64;
}

/// A connection to one member of the source.
///
/// An implementation must not reconnect, and each response must be at least as recent as all
/// earlier responses on the connection.
pub trait Source {
    /// Returns the source's cluster ID and its current revision, using a linearizable read.
    async fn revision(&self) -> Result<(u64, u64), Error>;

    /// Downloads a snapshot.
    async fn snapshot(&self) -> Result<impl Snapshot, Error>;

    /// Watches all changes after the revision `after`, or after the current revision if `after`
    /// is 0. The stream ends if the source has compacted changes that were not delivered yet.
    async fn watch(&self, after: u64) -> Result<impl Records, Error>;

    /// Returns the oldest revision that can still be read, if history compaction has made
    /// `revision` unreadable. Returns `None` otherwise.
    async fn compacted_above(&self, revision: u64) -> Result<Option<u64>, Error>;

    /// Returns the first `limit` records in `keys` as of `revision`. Fails with
    /// [`Error::Compacted`] if that revision is compacted.
    async fn range(&self, keys: Keys, revision: u64, limit: u64) -> Result<Vec<Record>, Error>;

    /// Returns the IDs of all leases.
    async fn leases(&self) -> Result<Vec<u64>, Error>;

    /// Returns the granted TTL of each lease in milliseconds, or 0 for a lease that does not exist.
    async fn ttls_ms(&self, ids: &[u64]) -> Result<Vec<u64>, Error>;

    /// Returns a version number that increases with each change to the users and roles. Returns
    /// `None` for etcd 3.4, which does not report one.
    async fn users_version(&self) -> Result<Option<u64>, Error>;

    /// Returns the IDs of all fences. A fence is a `CORRUPT` alarm, and its ID is stored as the
    /// alarm's member ID.
    async fn fences(&self) -> Result<Vec<u64>, Error>;

    /// Sets or lifts a fence. While any fence is set, no key changes and no lease is granted,
    /// revoked or expired.
    async fn set_fence(&self, id: u64, is_on: bool) -> Result<(), Error>;

    /// Returns the client and peer addresses of all members, as `HOST:PORT`.
    async fn addresses(&self) -> Result<Vec<String>, Error>;

    /// Returns only the peer addresses of [`Self::addresses`]. They are the same for every caller.
    async fn peer_addresses(&self) -> Result<Vec<String>, Error>;
}

/// A stream of records from the source, in revision order.
pub trait Records {
    /// Waits for the next batch of records. Returns `None` at the end of the stream. A batch from a
    /// watch always consists of complete revisions.
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error>;
}

/// A snapshot of the source, which contains all its records, users and roles.
pub trait Snapshot: Records {
    /// Returns the compacted revision. The snapshot may lack changes up to this revision.
    fn compacted(&self) -> u64;

    /// Replaces the standby's users and roles with those in the snapshot. Fails if the standby's
    /// users or roles have changed since the download started.
    async fn copy_users(&self) -> Result<(), Error>;
}

/// The reason why replication was interrupted, or why a cutover or reimport did not finish.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages describe the variants")]
pub enum Error {
    #[error("cannot use the source: {0}")]
    Source(String),
    /// A request to the standby cluster failed. If the request was a [`Step`], it may or may not
    /// have been applied.
    #[error("{0}")]
    Cluster(String),
    /// The source's data cannot be copied. A retry is expensive, and will fail again unless an
    /// operator fixes the cause.
    #[error("cannot copy the source: {0}")]
    Unfit(String),
    #[error("this cluster is not a standby")]
    NoStandby,
    #[error("this cluster has already been promoted")]
    Promoted,
    /// The standby rejected a [`Step`] because its state had changed in the meantime.
    #[error(
        "the cutover was aborted or superseded: another command ran, the source's fence or users \
         changed, or the source compacted its history too early"
    )]
    StaleStep,
    #[error(
        "the source has cluster ID {found:x}, but this standby is a copy of cluster {wanted:x}"
    )]
    OtherSource { found: u64, wanted: u64 },
    #[error("the standby has stopped following: {0}")]
    Diverged(String),
    /// The source has compacted the standby's revision, so replication cannot resume from there.
    #[error("{}", continuity::gap_text(*.0))]
    Gap(u64),
    #[error("the source has compacted the revision at which the keys were being compared")]
    Compacted,
    #[error("the standby has kept its old copy: {0}")]
    NotImported(String),
    #[error("the standby is not catching up: {0}")]
    Stalled(String),
    #[error("the key '{key}' differs between the standby and the source at revision {revision}")]
    Differs { key: String, revision: u64 },
    #[error("the source has a CORRUPT alarm for member ID {0:x}, which this standby did not set")]
    ForeignFence(u64),
    #[error("the fence was lifted during the cutover, so the source may have accepted writes")]
    FenceLifted,
    #[error("the source's users or roles changed during the cutover")]
    UsersChanged,
    #[error("the source got a member at a new address during the cutover")]
    MembersChanged,
    #[error("cannot connect to the source's address {0}: {1}")]
    Unreachable(String, String),
    #[error("the command to stop the source failed: {0}")]
    StopFailed(String),
    #[error("the source has not stopped: {0} {1}")]
    NotStopped(String, String),
    #[error("the source is not lost: {0}")]
    NotLost(String),
    #[error(
        "the standby would treat clients differently than the source does:\n- {}",
        .0.join("\n- ")
    )]
    ServersDiffer(Vec<String>),
    #[error(
        "the source was not fenced: the replication lag is {lag_ms} ms, above the limit of \
         {allowed_ms} ms"
    )]
    Lagging { lag_ms: u64, allowed_ms: u64 },
    #[error("the standby did not catch up with the source within the maximum pause of {0} ms")]
    PauseTooLong(u64),
}

impl Error {
    /// Returns `true` if the source has changed in a way that makes the current cutover unsafe.
    const fn is_change_of_source(&self) -> bool {
        matches!(self, Self::FenceLifted | Self::UsersChanged | Self::MembersChanged)
    }
}

/// Decodes a response from the standby's store, and turns a rejection into an error.
fn decode(response: &Bytes) -> Result<Answer, Error> {
    match Answer::decode(response) {
        Ok(Answer::Refused(Refusal::StaleStep)) => Err(Error::StaleStep),
        Ok(Answer::Refused(Refusal::Compacted { .. })) => Err(Error::Compacted),
        Ok(Answer::Refused(refusal)) | Err(refusal) => Err(Error::Cluster(refusal.to_string())),
        Ok(answer) => Ok(answer),
    }
}

/// Extracts the standby's state from a response.
fn standby_in(response: &Bytes) -> Result<Standby, Error> {
    match decode(response)? {
        Answer::Standby(Some(standby)) => Ok(*standby),
        _ => Err(Error::NoStandby),
    }
}

/// Returns the current state of a standby, even if it has already been promoted.
///
/// # Errors
/// Fails if the cluster does not respond, or if it never was a standby.
pub async fn read_state(cluster: &impl Cluster) -> Result<Standby, Error> {
    standby_in(&cluster.read(Query::Standby.encode()).await?)
}

/// Like [`read_state`], but fails if the standby can no longer replicate: either it is promoted, or
/// it has diverged from the source and no reimport is pending.
async fn read_following(cluster: &impl Cluster) -> Result<Standby, Error> {
    match read_state(cluster).await? {
        Standby { phase: Phase::Promoted, .. } => Err(Error::Promoted),
        Standby { has_diverged: true, reimport: Reimport::No, problem, .. } => {
            Err(Error::Diverged(problem))
        }
        state => Ok(state),
    }
}

/// Commits a step on the standby and returns the resulting state.
///
/// # Errors
/// Returns [`Error::StaleStep`] if the step is invalid in the standby's current state. After
/// [`Error::Cluster`], the outcome is unknown.
pub async fn apply_step(cluster: &impl Cluster, step: Step) -> Result<Standby, Error> {
    standby_in(&cluster.write(Command::Standby(step).encode()).await?)
}
