//! The commit record: what a [state machine on disk](crate::DiskStateMachine) stores with each commit.
//!
//! **Invariant:** the state, the client sessions and the applied index are committed together.

use std::io;

use bytes::Bytes;
use prost::Message as _;
use raftwright_core::{LogId, Snapshot};
use raftwright_log::{SnapshotError, SnapshotReader};
use xxhash_rust::xxh3::xxh3_64;

use super::frozen_state::invalid_data;
use super::machine::Machine;

/// Decoded commit record: the cluster id, the last entry in the database, and the replica's own state at that entry.
#[derive(Debug)]
pub struct CommitRecord {
    pub(crate) cluster: u128,
    /// Last entry in the database.
    pub at: LogId,
    /// Configuration, sessions and users, encoded as at the start of a snapshot.
    pub(crate) own: Bytes,
    /// A recovery wrote this commit record. The database then has entries that the old cluster may never commit.
    pub(crate) is_recovered: bool,
    /// Hash of the encoded commit record. The first snapshot of a recovered cluster refers to the commit record by it.
    pub(crate) hash: u64,
}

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

/// What the replica knows about the database of its state machine, after the check that it matches the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Database {
    pub(crate) cluster: u128,
    /// Last entry of the last commit; `0@0` if there was none.
    pub(crate) at: LogId,
    pub(crate) record_bytes: u64,
}

impl CommitRecord {
    /// Decodes the bytes that were passed to [`DiskStateMachine::commit`](crate::DiskStateMachine::commit).
    ///
    /// # Errors
    /// The bytes are not a valid commit record.
    pub fn decode(bytes: Bytes) -> io::Result<Self> {
        let unknown = || invalid_data("`committed` returns other bytes than `commit` was given");
        let hash = xxh3_64(&bytes);
        let CommitRecordBody { cluster, index, term, own, is_recovered } =
            CommitRecordBody::decode(bytes).map_err(|_| unknown())?;
        let cluster = u128::from_be_bytes(cluster.try_into().map_err(|_| unknown())?);
        Ok(Self { cluster, at: LogId::new(index, term), own, is_recovered, hash })
    }
}

impl Machine {
    /// Reads the commit record of the last commit.
    pub(crate) fn read_commit_record(&self) -> io::Result<Option<CommitRecord>> {
        self.apply.committed()?.map(CommitRecord::decode).transpose()
    }

    fn encode_commit_record(&self, cluster: u128, is: Snapshot, is_recovered: bool) -> Vec<u8> {
        let cluster = cluster.to_be_bytes().into();
        let index = is.at.index.0;
        let term = is.at.term.0;
        let own = self.freeze_with(is, Box::new(Bytes::new())).own().into();
        CommitRecordBody { cluster, index, term, own, is_recovered }.encode_to_vec()
    }

    /// Commits the database, if there is one and it has changes. `is` names the last applied entry and the
    /// configuration at it.
    pub(crate) fn commit(&mut self, is: &Snapshot) -> io::Result<()> {
        let database = self.database.filter(|database| database.at != is.at);
        let Some(Database { cluster, .. }) = database else { return Ok(()) };
        // The next start would skip the entries between the applied index and the commit record.
        assert!(
            is.at.index <= self.applied(),
            "a commit record names an entry that is not applied"
        );

        let record = self.encode_commit_record(cluster, is.clone(), false);
        self.apply.commit(&record)?;
        let record_bytes = record.len() as u64;
        self.database = Some(Database { cluster, at: is.at, record_bytes });
        self.base = Some(is.clone());
        Ok(())
    }

    /// Commits the database for a recovery, after the whole log up to `at` was applied. The commit is needed because
    /// a snapshot is only certain to contain committed changes. The old data directory refuses the database from then
    /// on. Returns the hash of the commit record; `None` if there is no database.
    pub(crate) fn commit_as_recovered(&self, at: LogId) -> io::Result<Option<u64>> {
        let Some(Database { cluster, .. }) = self.database else { return Ok(None) };
        let (membership_index, membership) = self.final_membership();
        let is = Snapshot { at, membership_index, membership: membership.clone().into() };
        let record = self.encode_commit_record(cluster, is, true);
        self.apply.commit(&record)?;
        Ok(Some(xxh3_64(&record)))
    }

    /// Restores the database from a verified snapshot, and commits it. The sessions and the configuration must
    /// already be restored from that snapshot. The program cannot read the state meanwhile, nor after an error.
    pub(crate) fn fill_database(&mut self, file: &SnapshotReader) -> Result<(), FillError> {
        let Some(is) = self.base.clone() else { return Ok(()) };
        self.apply.make_current(&self.users, true);
        let restored = self.apply.restore(&mut file.contents()?, file.state_files()?);
        restored.map_err(|error| FillError::Restore(is.at, error))?;
        self.commit(&is).map_err(|error| FillError::Restore(is.at, error))?;
        self.make_current();
        Ok(())
    }
}

/// Reason why a database was not filled from a snapshot. The next start tries it again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FillError {
    #[error(transparent)]
    File(#[from] SnapshotError),
    #[error("restoring the snapshot of entry {0} into the database failed: {1}")]
    Restore(LogId, io::Error),
}
