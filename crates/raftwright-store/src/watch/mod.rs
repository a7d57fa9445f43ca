//! A client's watch of keys. Each query may go to another server: no change is reported twice, and
//! none is left out.

pub mod watcher;

use bytes::Bytes;

use crate::command::answer::{Answer, Query};
use crate::command::txn::Keys;
use crate::mvcc::Record;

/// A watch: it creates the next query for the changes of some keys.
#[derive(Clone, Debug)]
pub struct Watch {
    keys: Keys,
    after: u64,
    version: u64,
    /// First changes of a revision that takes several answers.
    incomplete: Vec<Record>,
}

impl Watch {
    /// Watches the changes after revision `after`. A server holds the query until its store has a
    /// version above `version`; 0 requests an answer at once.
    #[must_use]
    pub const fn new(keys: Keys, after: u64, version: u64) -> Self {
        Self { keys, after, version, incomplete: Vec::new() }
    }

    /// Returns the query for the changes after those already reported.
    #[must_use]
    pub fn query(&self) -> Bytes {
        let skip = self.incomplete.len() as u64;
        Query::Events { keys: self.keys.clone(), after: self.after, skip }.encode()
    }

    /// Returns the revision up to which all changes were reported.
    #[must_use]
    pub const fn after(&self) -> u64 {
        self.after
    }

    /// Returns the version of the store above which there may be more changes.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// Processes the answer to the last query, from a store of this version. Returns the changes, only
    /// those of whole revisions.
    ///
    /// # Errors
    /// Returns the answer if it is not about changes. The watch is then unchanged.
    pub fn handle_answer(&mut self, answer: Answer, version: u64) -> Result<Vec<Record>, Answer> {
        let (revision, through, events) = match answer {
            Answer::Events { revision, through, events } => (revision, through, events),
            Answer::SomeEvents(events) => {
                self.incomplete.extend(events);
                self.version = 0;
                return Ok(Vec::new());
            }
            answer => return Err(answer),
        };
        // A server that is behind may return a lower revision than was already reported.
        self.after = self.after.max(through);
        // If the server has further revisions, the next query must not wait for a change.
        self.version = if through < revision { 0 } else { version };
        // Without events, the server does not have the incomplete revision yet. It is read anew.
        let incomplete = std::mem::take(&mut self.incomplete);
        Ok(if events.is_empty() { events } else { [incomplete, events].concat() })
    }
}
