//! Records on their way into the standby's log.
//!
//! All steps of one connection form a chain: each names the one before it. So once the next connection has begun its
//! own, no late records can change the copy that it compares with the source.

use std::mem;

use bytes::Bytes;
use raftwright_store::Record;
use raftwright_store::standby::{Standby, Step, stage_record};

use crate::{Cluster, Error, apply_step};

pub(crate) struct Upload<'a, C> {
    cluster: &'a C,
    /// Number of the last step of the chain.
    after: u64,
    /// Bytes that are not staged yet.
    unstaged: Vec<u8>,
}

impl<'a, C: Cluster> Upload<'a, C> {
    /// Ends all other uploads. Returns the state at that moment.
    pub(crate) async fn begin(cluster: &'a C) -> Result<(Self, Standby), Error> {
        let state = apply_step(cluster, Step::Stage { after: 0, bytes: Bytes::new() }).await?;
        Ok((Self { cluster, after: state.piece, unstaged: Vec::new() }, state))
    }

    /// Adds records, and stages all but the last piece.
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

    /// Applies a step with the bytes that are not staged yet.
    pub(crate) async fn send(
        &mut self,
        step: impl FnOnce(u64, Bytes) -> Step,
    ) -> Result<Standby, Error> {
        let bytes = mem::take(&mut self.unstaged).into();
        let state = apply_step(self.cluster, step(self.after, bytes)).await?;
        self.after = state.piece;
        Ok(state)
    }
}
