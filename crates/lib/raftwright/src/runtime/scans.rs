//! Delays scans of an on-disk state machine until its database has caught up.
//!
//! A scan reads what the database has committed, which can lag behind the applied entries. To be
//! linearizable, the scan first waits until the database contains all writes that were acknowledged
//! before it was requested.

use raftwright_core::{Index, Time};
use tokio::sync::oneshot;

#[derive(Debug, Default)]
pub(crate) struct WaitingScans(Vec<WaitingScan>);

#[derive(Debug)]
pub(crate) struct WaitingScan {
    /// The log index that the database must have committed.
    pub(crate) index: Index,
    pub(crate) deadline: Time,
    /// Signaled when the database reaches `index`. If the deadline passes first, it is dropped
    /// instead.
    pub(crate) committed: oneshot::Sender<()>,
}

impl WaitingScans {
    pub(crate) fn add(&mut self, scan: WaitingScan) {
        self.0.push(scan);
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.0.iter().map(|scan| scan.deadline).min()
    }

    /// Wakes the scans whose index has been committed, and drops those that have timed out.
    /// `database` is the index of the last entry that the database has committed.
    pub(crate) fn advance(&mut self, now: Time, database: Option<Index>) {
        for scan in self.0.extract_if(.., |scan| Some(scan.index) <= database) {
            // The caller may have stopped waiting.
            let _sent = scan.committed.send(());
        }
        self.0.retain(|scan| scan.deadline > now);
    }
}
