//! The commit record, which a [state machine on disk](crate::DiskStateMachine) stores with each
//! commit of its database.
//!
//! After a restart, the replica must know which log entries the database already contains, and
//! needs the client sessions as they were at that point. The commit record holds both, and the
//! state machine stores it in the same transaction as its data.
//!
//! **Invariant:** the state, the client sessions and the applied index are committed atomically.

use std::io;

use bytes::Bytes;
use prost::Message as _;
use raftwright_core::{LogId, Snapshot};
use raftwright_log::{SnapshotError, SnapshotReader};
use xxhash_rust::xxh3::xxh3_64;

use crate::replica::apply::machine::Machine;
use crate::replica::snapshot::frozen_state::invalid_data;

/// A decoded commit record: the cluster ID, the last entry that the database contains, and the
/// replica's own state at that entry.
#[derive(Debug)]
pub struct CommitRecord {
    pub(crate) cluster: u128,
    /// Last log entry that the database contains.
    pub at: LogId,
    /// Configuration, sessions and users, in the same encoding as the first part of a snapshot.
    pub(crate) own: Bytes,
    /// Whether a disaster recovery wrote this record. If so, the database contains entries that the
    /// old cluster may never commit.
    pub(crate) is_recovered: bool,
    /// Hash of the encoded record. The first snapshot of a recovered cluster uses it to identify
    /// the record that it supersedes.
    pub(crate) hash: u64,
}

/// Protobuf encoding of a [`CommitRecord`].
#[derive(Clone, PartialEq, prost::Message)]
struct CommitRecordBody {
    #[prost(bytes = "vec", tag = "1")]
    cluster: Vec<u8>,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
    #[prost(bytes = "bytes", tag = "4")]
    own: Bytes,
    #[prost(bool, tag = "5")]
    is_recovered: bool,
}

/// Metadata of the state machine's database, available once startup has verified that the database
/// matches the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Database {
    pub(crate) cluster: u128,
    /// Last log entry that the last database commit contains, or `0@0` if there was no commit.
    pub(crate) at: LogId,
    /// Size of the last commit record in bytes.
    pub(crate) record_bytes: u64,
}

impl CommitRecord {
    /// Decodes the bytes that were passed to
    /// [`DiskStateMachine::commit`](crate::DiskStateMachine::commit).
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid commit record.
    pub fn decode(bytes: Bytes) -> io::Result<Self> {
        let unknown = || {
            invalid_data(
                "invalid commit record: `committed` must return the bytes passed to `commit`",
            )
        };
        let hash = xxh3_64(&bytes);
        let CommitRecordBody { cluster, index, term, own, is_recovered } =
            CommitRecordBody::decode(bytes).map_err(|_| unknown())?;
        let cluster = u128::from_be_bytes(cluster.try_into().map_err(|_| unknown())?);
        Ok(Self { cluster, at: LogId::new(index, term), own, is_recovered, hash })
    }
}

impl Machine {
    /// Reads the record of the last database commit. Returns `None` if there was no commit.
    pub(crate) fn read_commit_record(&self) -> io::Result<Option<CommitRecord>> {
        let Some(bytes) = self.apply.committed()? else { return Ok(None) };
        CommitRecord::decode(bytes).map(Some)
    }

    fn encode_commit_record(
        &self,
        cluster: u128,
        position: Snapshot,
        is_recovered: bool,
    ) -> Vec<u8> {
        let cluster = cluster.to_be_bytes().into();
        let index = position.at.index.0;
        let term = position.at.term.0;
        let own = self.freeze_with(position, Box::new(Bytes::new())).own().into();
        CommitRecordBody { cluster, index, term, own, is_recovered }.encode_to_vec()
    }

    /// Commits the database, if the state machine has one and entries were applied since its last
    /// commit. `position` is the last applied entry with the configuration at that entry.
    pub(crate) fn commit(&mut self, position: &Snapshot) -> io::Result<()> {
        let Some(Database { cluster, at: committed, .. }) = self.database else { return Ok(()) };
        if committed == position.at {
            return Ok(());
        }
        // Otherwise the next startup would skip the entries between the applied index and the
        // record's index.
        assert!(
            position.at.index <= self.applied(),
            "a commit record must not be ahead of the applied index"
        );

        let record = self.encode_commit_record(cluster, position.clone(), false);
        self.apply.commit(&record)?;
        let record_bytes = record.len() as u64;
        self.summary.database = Some(Database { cluster, at: position.at, record_bytes });
        self.summary.base = Some(position.clone());
        Ok(())
    }

    /// Commits the database during a disaster recovery, after the whole log up to `at` was applied.
    /// Returns the hash of the commit record, or `None` if there is no database.
    ///
    /// The commit is needed because a snapshot of a database is only guaranteed to contain
    /// committed changes. Afterwards, a server that starts on the old data directory rejects the
    /// database.
    pub(crate) fn commit_as_recovered(&self, at: LogId) -> io::Result<Option<u64>> {
        let Some(Database { cluster, .. }) = self.database else { return Ok(None) };
        let (membership_index, membership) = self.final_membership();
        let position = Snapshot { at, membership_index, membership: membership.clone().into() };
        let record = self.encode_commit_record(cluster, position, true);
        self.apply.commit(&record)?;
        Ok(Some(xxh3_64(&record)))
    }

    /// Restores the database from a verified snapshot and commits it.
    ///
    /// The sessions and the configuration must already have been restored from the same snapshot.
    /// The state is hidden from the application during the restore, and stays hidden if the restore
    /// fails.
    pub(crate) fn fill_database(&mut self, file: &SnapshotReader) -> Result<(), FillError> {
        let Some(position) = self.base.clone() else { return Ok(()) };
        self.machine_type.hide();
        let restored = self.apply.restore(&mut file.contents()?, file.state_files()?);
        restored.map_err(|error| FillError::Restore(position.at, error))?;
        self.commit(&position).map_err(|error| FillError::Restore(position.at, error))?;
        self.make_current();
        Ok(())
    }
}

/// Error from restoring a database from a snapshot. The restore is retried at the next startup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FillError {
    #[error(transparent)]
    File(#[from] SnapshotError),
    #[error("restoring the snapshot of entry {0} into the database failed: {1}")]
    Restore(LogId, io::Error),
}
