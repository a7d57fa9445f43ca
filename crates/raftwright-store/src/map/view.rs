//! Reads that do not hold up the store.

use crate::command::refusal::Refusal;
use crate::command::txn::Keys;

use super::history::ChangeHistory;
use super::read::scan_older;
use super::tree::Tree;
use super::{Record, VersionedMap};

/// The keys and values at one revision, which another thread can read while the store goes on. A view copies
/// nothing: the store copies the nodes of its tree that it changes while a view exists.
#[derive(Debug)]
pub struct ReadView {
    revision: u64,
    /// Oldest revision that can be read.
    oldest: u64,
    compacted: u64,
    current: Tree,
    /// Only a view for older revisions has the history, which costs a pointer for each chunk since then.
    history: Option<ChangeHistory>,
}

impl VersionedMap {
    pub(crate) fn read_view(&self, oldest_wanted: u64) -> ReadView {
        let oldest = oldest_wanted.clamp(self.oldest_readable(), self.revision);
        let history = (oldest < self.revision).then(|| self.history.copy_after(oldest));
        ReadView {
            revision: self.revision,
            oldest,
            compacted: self.compacted(),
            current: self.current.clone(),
            history,
        }
    }
}

impl ReadView {
    /// Returns the newest revision.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the [compacted revision](crate::watcher::compacted_revision).
    #[must_use]
    pub const fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Returns the record of a key at the newest revision.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Record> {
        self.current.get(key)
    }

    /// Returns the number of some keys at the newest revision, without visiting them.
    #[must_use]
    pub fn count(&self, keys: &Keys) -> usize {
        self.current.count(keys)
    }

    /// Returns the records of some keys at a revision, in order; 0 stands for the newest. A key that did not exist
    /// then gives `None`, so that the caller can pause after any number of steps.
    ///
    /// # Errors
    /// The revision is compacted, or in the future.
    pub fn scan<'a>(
        &'a self,
        keys: &Keys,
        revision: u64,
    ) -> Result<Box<dyn Iterator<Item = Option<&'a Record>> + Send + 'a>, Refusal> {
        match &self.history {
            _ if revision == 0 || revision == self.revision => {
                Ok(Box::new(self.current.select(keys).map(|entry| Some(&entry.record))))
            }
            _ if revision > self.revision => Err(Refusal::Future { revision: self.revision }),
            Some(history) if revision >= self.oldest => {
                Ok(Box::new(scan_older(&self.current, history, keys, revision)))
            }
            _ => Err(Refusal::Compacted { oldest: self.oldest }),
        }
    }
}
