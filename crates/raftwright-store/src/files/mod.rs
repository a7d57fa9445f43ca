//! The map on disk: records in segments, and their index in sorted runs. `docs/internals/storage.md` has the design.
//!
//! This folder knows nothing of transactions, memtables or Raft. It gets sorted changes, and answers reads.
//!
//! - `table/` is the format of all files. `run.rs` and `segment.rs` say what their entries mean.
//! - [`FileSet`] is a list of files that never changes, with the reads that span them.
//! - [`Files`] has the newest set. A flush (`flush.rs`) adds files to it; `merge.rs` and `clean.rs` replace some.
//! - A [`Spool`] keeps what a standby has received and not yet added to the map.
//! - [`Storage`] has the settings and the cache.

mod background;
mod clean;
mod file_set;
mod flush;
mod merge;
mod merged_runs;
mod run;
mod segment;
mod spool;
mod storage;
mod table;

pub(crate) use background::Files;
pub(crate) use file_set::{FileSet, Index};
pub(crate) use flush::{Change, FlushPoint};
pub(crate) use merged_runs::MergedRuns;
pub(crate) use run::{IndexEntry, checksum_of};
pub(crate) use spool::Spool;
pub use storage::{ReadMode, Storage, StorageOptions};

/// The position of a change: its revision, and its place among the changes of that revision. It is the same on all
/// members, and says nothing about files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    pub(crate) revision: u64,
    pub(crate) place: u32,
}

impl Address {
    /// Returns the lowest address after all changes of a revision.
    pub(crate) const fn after(revision: u64) -> Self {
        Self { revision: revision.saturating_add(1), place: 0 }
    }

    /// Returns the address of a change of this revision, if `self` is the lowest one that is free.
    pub(crate) fn claim(self, revision: u64) -> Self {
        self.max(Self { revision, place: 0 })
    }

    pub(crate) const fn next(self) -> Self {
        Self { place: self.place.saturating_add(1), ..self }
    }

    /// Returns an address that sorts in the opposite order.
    const fn inverted(self) -> Self {
        Self { revision: !self.revision, place: !self.place }
    }

    const fn to_number(self) -> u128 {
        (self.revision as u128) << 32 | self.place as u128
    }

    const fn from_number(number: u128) -> Self {
        Self { revision: (number >> 32) as u64, place: number as u32 }
    }
}
