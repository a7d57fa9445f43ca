//! The checkpoint: what a [state machine on disk](crate::DiskStateMachine) stores with each commit.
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

/// Decoded checkpoint: the cluster id, the last entry in the database, and the replica's own state at that entry.
#[derive(Debug)]
pub struct Checkpoint {
    pub(crate) cluster: u128,
    /// Last entry in the database.
    pub at: LogId,
    /// Configuration, sessions and users, encoded as at the start of a snapshot.
    pub(crate) own: Bytes,
    /// A recovery wrote this checkpoint. The database then has entries that the old cluster may never commit.
    pub(crate) is_recovered: bool,
    /// Hash of the encoded checkpoint. The first snapshot of a recovered cluster refers to the checkpoint by it.
    pub(crate) hash: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct CheckpointBody {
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
    pub(crate) checkpoint_bytes: u64,
}

impl Checkpoint {
    /// Decodes the bytes that were passed to [`DiskStateMachine::commit`](crate::DiskStateMachine::commit).
    ///
    /// # Errors
    /// The bytes are not a valid checkpoint.
    pub fn decode(bytes: Bytes) -> io::Result<Self> {
        let unknown = || invalid_data("`committed` returns other bytes than `commit` was given");
        let hash = xxh3_64(&bytes);
        let CheckpointBody { cluster, index, term, own, is_recovered } =
            CheckpointBody::decode(bytes).map_err(|_| unknown())?;
        let cluster = u128::from_be_bytes(cluster.try_into().map_err(|_| unknown())?);
        Ok(Self { cluster, at: LogId::new(index, term), own, is_recovered, hash })
    }
}

impl Machine {
    /// Returns `true` if the state machine keeps its state in a database.
    #[must_use]
    pub fn is_on_disk(&self) -> bool {
        self.apply.is_on_disk()
    }

    /// Reads the checkpoint of the last commit.
    pub(crate) fn read_checkpoint(&self) -> io::Result<Option<Checkpoint>> {
        self.apply.committed()?.map(Checkpoint::decode).transpose()
    }

    fn encode_checkpoint(&self, cluster: u128, is: Snapshot, is_recovered: bool) -> Vec<u8> {
        let cluster = cluster.to_be_bytes().into();
        let index = is.at.index.0;
        let term = is.at.term.0;
        let own = self.freeze_with(is, Box::new(Bytes::new())).own().into();
        CheckpointBody { cluster, index, term, own, is_recovered }.encode_to_vec()
    }

    /// Commits the database, if there is one and it has changes. `is` names the last applied entry and the
    /// configuration at it.
    pub(crate) fn commit(&mut self, is: &Snapshot) -> io::Result<()> {
        let database = self.database.filter(|database| database.at != is.at);
        let Some(Database { cluster, .. }) = database else { return Ok(()) };
        // The next start would skip the entries between the applied index and the checkpoint.
        assert!(is.at.index <= self.applied(), "a checkpoint names an entry that is not applied");

        let checkpoint = self.encode_checkpoint(cluster, is.clone(), false);
        self.apply.commit(&checkpoint)?;
        let checkpoint_bytes = checkpoint.len() as u64;
        self.database = Some(Database { cluster, at: is.at, checkpoint_bytes });
        self.base = Some(is.clone());
        Ok(())
    }

    /// Commits the database for a recovery, after the whole log up to `at` was applied. The commit is needed because
    /// a snapshot is only certain to contain committed changes. The old data directory refuses the database from then
    /// on. Returns the hash of the checkpoint; `None` if there is no database.
    pub(crate) fn commit_as_recovered(&self, at: LogId) -> io::Result<Option<u64>> {
        let Some(Database { cluster, .. }) = self.database else { return Ok(None) };
        let (membership_index, membership) = self.final_membership();
        let is = Snapshot { at, membership_index, membership: membership.clone().into() };
        let checkpoint = self.encode_checkpoint(cluster, is, true);
        self.apply.commit(&checkpoint)?;
        Ok(Some(xxh3_64(&checkpoint)))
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
