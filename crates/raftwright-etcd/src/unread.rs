//! Describes the records of a large response that have not been read from disk yet.
//!
//! The store's index provides the length of each value, which is enough to compute the length of
//! the response. The values themselves are read in batches while the client receives the response.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_store::{Range, ReadView, Record};

/// Where unread records can be read later: a key range in a point-in-time view of the store.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) view: Arc<ReadView>,
    pub(crate) range: Range,
}

/// A record that a range scan has found.
pub(crate) enum Listed<'a> {
    /// The record is in memory, including its value.
    Read(Record),
    /// Only the index entry has been read. Once a scan yields an unread record, all its later
    /// records are unread as well.
    Unread {
        /// The record's key and metadata. The value may be missing.
        head: Record,
        value_len: usize,
        source: &'a Source,
    },
}

/// Consecutive records of a view that still have to be read from disk.
#[derive(Clone, Debug)]
pub(crate) struct Unread {
    pub(crate) view: Arc<ReadView>,
    /// Starts at the first unread record. Its `limit` is the number of unread records.
    pub(crate) range: Range,
    /// The encoded length of the records, in bytes.
    pub(crate) len: usize,
}

impl Source {
    /// Returns an empty set of unread records that starts at `key`. The caller extends it one
    /// record at a time.
    pub(crate) fn starting_at(&self, key: &[u8]) -> Unread {
        let keys = self.range.keys.starting_at(Bytes::copy_from_slice(key));
        Unread {
            view: Arc::clone(&self.view),
            range: Range { keys, limit: 0, ..self.range },
            len: 0,
        }
    }
}

impl Unread {
    pub(crate) const fn count(&self) -> usize {
        self.range.limit as usize
    }
}
