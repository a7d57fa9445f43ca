//! Accounts for the memory of a watch stream, and sizes its batches to the memory that is left.

use raftwright::internal::budget::SMALL_CALL_BYTES;
use raftwright_store::{KeyChange, Keys};

use super::WatchStream;
use crate::backend::{Backend, Observation};
use crate::caller::SHARED_VALUE_BYTES;
use crate::read::lazy_message::records_of;
use crate::watch::feed::{EVENT_BYTES, piece_bytes, watcher_bytes};

/// A batch takes at most the spare memory divided by this number.
const SHARES_OF_SPARE: usize = 32;

impl<B: Backend> WatchStream<B> {
    /// Charges a new watcher of `keys` to the connection. Returns `false` if there is no room for it.
    pub(super) fn charge_watcher(&mut self, keys: &Keys) -> bool {
        if let Err(error) = self.etcd.caller().account.check_lasting_room(watcher_bytes(keys)) {
            let why =
                format!("{error}; raise --client-memory (RAFT_CLIENT_MEMORY), or watch fewer keys");
            self.etcd.record(Observation::WatchRefused(&why));
            return false;
        }
        self.charge.grow(watcher_bytes(keys));
        true
    }

    /// Releases the memory of a watcher that has been removed.
    pub(super) fn release_watcher(&mut self, keys: &Keys) {
        self.charge.set(self.charge.bytes() - watcher_bytes(keys));
        assert_eq!(self.charge.bytes() == 0, self.watchers.is_empty(), "only watchers are charged");
    }

    /// Returns the target size of a batch. Without spare memory, batches are so small that they never
    /// wait, and that a frozen client holds little.
    ///
    /// Otherwise, they are as large as one read of the store. A busy client handles a limited number
    /// of responses per second, whatever their size, so it would never catch up with small ones.
    pub(super) fn batch_bytes(&self) -> usize {
        let budget = self.etcd.caller().budget();
        let spare = budget.spare_bytes() / self.options.copies;
        if spare < EVENT_BYTES {
            return SMALL_CALL_BYTES / 2 / self.options.copies;
        }
        (spare / SHARES_OF_SPARE).min(piece_bytes(budget.bytes_max())).max(EVENT_BYTES)
    }

    /// Returns the memory that sending `events` takes, apart from values that watchers share.
    pub(super) fn own_bytes(&self, events: &[KeyChange]) -> usize {
        let mut bytes = 0;
        for record in records_of(events) {
            let is_shared = self.options.copies == 1 && record.value().len() >= SHARED_VALUE_BYTES;
            bytes += record.as_bytes().len() - if is_shared { record.value().len() } else { 0 };
        }
        self.options.copies * bytes
    }
}
