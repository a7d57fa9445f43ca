//! The client side of a watch in the native protocol, implemented by long polling.
//!
//! The client keeps its own position in the history, so each query may be sent to a different
//! server. Every change is reported exactly once.
//!
//! In this module, the *version* of a store is a counter that increases with each new revision or
//! message. It is unrelated to the version of a key.

mod key_set;
pub mod watcher;

use bytes::Bytes;

use crate::command::answer::{Query, StoreAnswer};
use crate::command::txn::Keys;
use crate::mvcc::Record;

/// The state of a watch. It builds each query for the changes to some keys, and processes the
/// responses.
#[derive(Clone, Debug)]
pub struct Watch {
    keys: Keys,
    /// Revision up to which all changes have been reported.
    after: u64,
    /// The server delays its response until the version of its store exceeds this value.
    version: u64,
    /// The changes received so far of a revision that is split across several responses.
    incomplete: Vec<Record>,
}

impl Watch {
    /// Creates a watch for the changes after the revision `after`.
    ///
    /// The server delays its response to the first query until the version of its store exceeds
    /// `version`. Pass 0 for an immediate response.
    #[must_use]
    pub const fn new(keys: Keys, after: u64, version: u64) -> Self {
        Self { keys, after, version, incomplete: Vec::new() }
    }

    /// Returns the encoded query for the changes that have not been reported yet.
    #[must_use]
    pub fn query(&self) -> Bytes {
        let skip = self.incomplete.len() as u64;
        Query::Events { keys: self.keys.clone(), after: self.after, skip }.encode()
    }

    /// Returns the revision up to which all changes have been reported.
    #[must_use]
    pub const fn after(&self) -> u64 {
        self.after
    }

    /// Returns the store version to wait for: there can be further changes only once the version
    /// exceeds this value.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Processes the response to the last query, and returns the changes of all revisions that are
    /// now complete. `version` is the version of the store that responded.
    ///
    /// # Errors
    /// Returns `answer` itself if it is not a list of changes. The watch is then unchanged.
    pub fn handle_answer(
        &mut self,
        answer: StoreAnswer,
        version: u64,
    ) -> Result<Vec<Record>, StoreAnswer> {
        let (revision, through, events) = match answer {
            StoreAnswer::Events { revision, through, events } => (revision, through, events),
            StoreAnswer::SomeEvents(events) => {
                self.incomplete.extend(events);
                self.version = 0;
                return Ok(Vec::new());
            }
            answer => return Err(answer),
        };
        // A lagging server may return a revision below the one that was already reported.
        self.after = self.after.max(through);
        // If the server has more revisions to send, the next query must not wait for a change.
        self.version = if through < revision { 0 } else { version };
        // If there are no events, this server does not have the partly received revision yet.
        // Discard the partial changes, so that the next query reads that revision from its start.
        let incomplete = std::mem::take(&mut self.incomplete);
        if events.is_empty() {
            return Ok(Vec::new());
        }
        Ok([incomplete, events].concat())
    }
}
