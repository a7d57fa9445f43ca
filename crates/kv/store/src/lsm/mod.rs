//! The on-disk half of the key-value store: a log-structured merge tree (LSM tree) that stores
//! values separately from keys.
//!
//! The store must hold far more data than fits in memory, read any revision that is not compacted,
//! and take a snapshot without copying its data. Changes are therefore written to immutable files,
//! and a snapshot (called a *checkpoint*) only lists those files. This module knows nothing about
//! transactions, memtables or Raft: it receives changes in order and serves reads.
//! `docs/internals/storage.md` explains the design.
//!
//! Every file is an SSTable (`sstable/`): sorted entries in checksummed pages. There are two main
//! kinds:
//!
//! - A *value-log file* (`value_log.rs`) contains whole records, sorted by [`Revision`].
//! - An *index file* (`index_file.rs`) maps each version of some keys to the revision of its
//!   record. Index files whose keys do not overlap form a *sorted run*, and the sorted runs form
//!   the levels of the index (`index.rs`).
//!
//! # Example
//!
//! A first flush writes `put a=1` and `put b=2`. A second flush writes `put a=3` and `delete b`.
//! Revisions are shown as `main.sub`, and the last column is the change in the number of keys.
//!
//! ```text
//!            value log             sorted runs
//! flush 1    2.0  a=1              a  2.0             +1
//!            3.0  b=2              b  3.0             +1
//!
//! flush 2    4.0  a=3              a  4.0              0
//!            5.0  b deleted        b  5.0 tombstone   -1
//! ```
//!
//! 1. A read of `a` searches the sorted runs from newest to oldest, finds revision 4.0, and reads
//!    that record from the value log. A read of `a` at revision 3 skips the second run and finds
//!    2.0.
//! 2. A count of all keys adds up the last column, which gives 1. Inner pages store these sums, so
//!    no key is visited.
//! 3. A client compacts the history up to revision 5. The next flush raises the *GC watermark* to
//!    5, which guarantees that no read will ask for an older revision.
//! 4. *LSM compaction* (`compaction.rs`) merges the sorted runs into one run, which contains only
//!    `a 4.0 +1`. It copies no values.
//! 5. *Value-log GC* (`value_log_gc.rs`) rewrites the value log without the dead records, keeping
//!    only `4.0 a=3`. The index does not change, because it refers to records by revision rather
//!    than by file offset.
//!
//! # Types
//!
//! - [`FileSet`] is an immutable list of files, and implements the reads that span them.
//! - [`LsmTree`] owns the newest set. A flush (`flush.rs`) adds files to it, and background work
//!   (`planner.rs`) replaces files.
//! - `kept/` has the value-log files that the GC has replaced, from which changes can be undone.
//! - [`Storage`] holds the settings and the cache.

mod changes;
mod compaction;
mod file_set;
mod flush;
mod index;
mod index_entry;
mod index_file;
mod kept;
mod merge_iterator;
mod planner;
mod repair;
mod salvage;
mod sorted_run;
mod sstable;
mod storage;
mod tree;
mod value_log;
mod value_log_gc;
pub(crate) mod varint;

pub(crate) use changes::{Location, Plan, Search, Steps};
pub(crate) use file_set::FileSet;
pub(crate) use flush::{Change, FlushPoint};
pub(crate) use index_entry::{IndexEntry, checksum_of};
pub use kept::Undo;
pub(crate) use kept::{KeptView, fingerprint};
pub(crate) use merge_iterator::MergeIterator;
pub(crate) use repair::{Fetch, Totals, TreeCheckpoint};
pub(crate) use salvage::{Logged, Remains};
pub(crate) use sstable::{Summary, read_unverified};
pub(crate) use storage::{HOT_BYTES, SLOW_MEMTABLE_BYTES};
pub use storage::{ReadMode, Storage, StorageOptions};
pub(crate) use tree::{FileStatus, LsmTree};

/// The position of a change in the history, as in etcd. It is the same on all members, regardless
/// of how their files are laid out.
///
/// By convention, a variable of this type is called `rev`, and a variable called `revision` is a
/// plain `main` revision, as clients see it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Revision {
    /// Revision of the transaction that made the change.
    pub(crate) main: u64,
    /// Position of the change within that transaction, starting at 0.
    pub(crate) sub: u32,
}

impl Revision {
    /// Returns the first position after all changes of the revision `main`.
    pub(crate) const fn after(main: u64) -> Self {
        Self { main: main.saturating_add(1), sub: 0 }
    }

    /// Returns the position for the next change of the revision `main`, given that `self` is the
    /// first unused position.
    ///
    /// For example, if `self` is 4.2, another change of revision 4 gets 4.2, and the first change
    /// of revision 5 gets 5.0.
    pub(crate) fn claim(self, main: u64) -> Self {
        self.max(Self { main, sub: 0 })
    }

    /// Returns the next position within the same transaction.
    pub(crate) const fn next(self) -> Self {
        Self { sub: self.sub.saturating_add(1), ..self }
    }

    /// Flips all bits, which reverses the sort order. The index uses this to store the newest
    /// version first.
    const fn inverted(self) -> Self {
        Self { main: !self.main, sub: !self.sub }
    }

    /// Packs the position into a single number with the same sort order.
    pub(crate) const fn to_number(self) -> u128 {
        (self.main as u128) << 32 | self.sub as u128
    }

    pub(crate) const fn from_number(number: u128) -> Self {
        Self { main: (number >> 32) as u64, sub: number as u32 }
    }
}
