//! Writes records from the source (the cluster being migrated) into the standby's Raft log.
//!
//! A snapshot, or even a single revision, can be larger than a log entry. The records are therefore
//! split into pieces. Each piece but the last is *staged*: it is stored, but invisible to readers.
//! The step with the last piece makes them all visible at once.
//!
//! Each connection to the source starts its own upload. Every step carries the number of the
//! previous step in `after`, and the store rejects it if another upload has started since. This
//! prevents a delayed step from an old connection from changing the data while a new connection is
//! comparing that data with the source:
//!
//! ```text
//! connection   step                 result
//! old          Stage   after = 0    starts an upload, gets number 7
//! old          Publish after = 7    delayed in the network
//! new          Stage   after = 0    starts an upload, gets number 8
//! old          Publish after = 7    arrives and is rejected, because the last number is 8
//! ```

use std::mem;

use bytes::Bytes;
use raftwright_store::Record;
use raftwright_store::standby::{Standby, Step, stage_record};

use crate::{Cluster, Error, apply_step};

/// The upload of one connection to the source.
pub(crate) struct Upload<'a, C> {
    cluster: &'a C,
    /// The number that the store assigned to the previous step of this upload.
    after: u64,
    /// Encoded records that have not been sent yet.
    unstaged: Vec<u8>,
}

impl<'a, C: Cluster> Upload<'a, C> {
    /// Starts an upload, which invalidates all earlier uploads. Also returns the standby's state at
    /// that point.
    pub(crate) async fn begin(cluster: &'a C) -> Result<(Self, Standby), Error> {
        let state = apply_step(cluster, Step::Stage { after: 0, bytes: Bytes::new() }).await?;
        Ok((Self { cluster, after: state.piece, unstaged: Vec::new() }, state))
    }

    /// Buffers records, and stages a piece whenever the buffer exceeds [`Cluster::PIECE_BYTES`].
    /// The last piece remains in the buffer for [`Self::send`].
    pub(crate) async fn add(&mut self, records: Vec<Record>) -> Result<(), Error> {
        for record in records {
            stage_record(&mut self.unstaged, &record);
            while self.unstaged.len() > C::PIECE_BYTES {
                let unstaged = self.unstaged.split_off(C::PIECE_BYTES);
                self.send(|after, bytes| Step::Stage { after, bytes }).await?;
                self.unstaged = unstaged;
            }
        }
        Ok(())
    }

    /// Commits the buffered bytes. `step` builds the step to commit from the previous step's number
    /// and those bytes.
    pub(crate) async fn send(
        &mut self,
        step: impl FnOnce(u64, Bytes) -> Step,
    ) -> Result<Standby, Error> {
        assert!(self.unstaged.len() <= C::PIECE_BYTES, "a piece must fit into one log entry");
        let bytes = mem::take(&mut self.unstaged).into();
        let state = apply_step(self.cluster, step(self.after, bytes)).await?;
        self.after = state.piece;
        Ok(state)
    }
}
