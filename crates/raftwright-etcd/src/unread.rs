//! Records of a long response that are still in the files. The index has told their length, and their values are read
//! batch by batch while the client reads.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_store::{Range, ReadView, Record};

/// A range of a view.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) view: Arc<ReadView>,
    pub(crate) range: Range,
}

/// A record that a list has found.
pub(crate) enum Listed<'a> {
    Read(Record),
    /// All later records of the list are unread, too.
    Unread {
        /// The record, perhaps without its value.
        head: Record,
        value_len: usize,
        source: &'a Source,
    },
}

/// Consecutive records of a view.
#[derive(Clone, Debug)]
pub(crate) struct Unread {
    pub(crate) view: Arc<ReadView>,
    /// Begins at the first of them. Its limit is their number.
    pub(crate) range: Range,
    /// Length of their encoding.
    pub(crate) len: usize,
}

impl Source {
    /// Returns no records yet, from this key on.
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
