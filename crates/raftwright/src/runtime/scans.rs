//! The scans that wait until the database has committed the writes that they must see.

use raftwright_core::{Index, Time};
use tokio::sync::oneshot;

#[derive(Debug, Default)]
pub(crate) struct WaitingScans(Vec<WaitingScan>);

#[derive(Debug)]
pub(crate) struct WaitingScan {
    pub(crate) index: Index,
    pub(crate) deadline: Time,
    /// Dropped at the deadline.
    pub(crate) committed: oneshot::Sender<()>,
}

impl WaitingScans {
    pub(crate) fn add(&mut self, scan: WaitingScan) {
        self.0.push(scan);
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.0.iter().map(|scan| scan.deadline).min()
    }

    /// Ends the scans' waits, given the last entry in the database.
    pub(crate) fn advance(&mut self, now: Time, database: Option<Index>) {
        for scan in self.0.extract_if(.., |scan| Some(scan.index) <= database) {
            // The caller may have stopped waiting.
            let _sent = scan.committed.send(());
        }
        self.0.retain(|scan| scan.deadline > now);
    }
}
