//! Reads of the whole map: for a snapshot, an export, a hash, or a count of the sizes. They take bounded memory.

use std::io::{self, Write};
use std::iter;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::txn::Keys;
use crate::lsm::{ReadMode, Revision};

use super::layers::{Layers, NEWEST, Version};
use super::{MvccMap, Record};

pub(super) static ALL: Keys = Keys::From(Bytes::new());

/// State of the map at one point of the log. It shares the records and the files with the map. Its reads may wait for the
/// disk, and fail if a file is damaged.
#[derive(Debug)]
pub struct MapView {
    pub(super) revision: u64,
    pub(super) oldest: u64,
    pub(crate) marked_compacted: u64,
    pub(super) bytes: u64,
    pub(super) history_bytes: u64,
    pub(super) layers: Layers,
    pub(super) leases: Vec<LeaseTimes>,
    /// Number of revisions that may be in memory at once.
    revs_max: usize,
}

/// A [`Lease`](super::Lease) without its keys, as a snapshot stores it.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseTimes {
    pub(super) id: u64,
    pub(super) ttl_ms: u64,
    pub(super) ends_at: u64,
}

/// What the bytes of a key count for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SizeOf {
    /// Its present record.
    Key,
    /// The records that one of its changes keeps in the history.
    History,
}

/// Revisions of records in the files, each with its checksum.
type Wanted = Vec<(Revision, u32)>;

impl MvccMap {
    pub(crate) fn view(&self) -> MapView {
        let leases = self.leases.iter().map(|(id, it)| LeaseTimes {
            id,
            ttl_ms: it.ttl_ms,
            ends_at: it.ends_at,
        });
        MapView {
            revision: self.revision,
            oldest: self.oldest,
            marked_compacted: self.marked_compacted,
            bytes: self.bytes,
            history_bytes: self.history_bytes,
            layers: self.layers.copy_after(self.oldest),
            leases: leases.collect(),
            revs_max: self.flusher.as_ref().map_or(1, |it| it.tree.storage.options.revs_max()),
        }
    }
}

impl MapView {
    /// Returns the newest revision.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the records of all keys, in order. Nothing may be read after an error.
    pub fn records(&self) -> impl Iterator<Item = io::Result<Record>> {
        let versions = flatten(
            self.layers.scan(&ALL, NEWEST, ReadMode::Streaming).map(|scan| scan.existing()),
        );
        versions.map(|version| self.layers.record(&version?, ReadMode::Streaming))
    }

    /// Returns the records of the oldest revision and of all later changes, in the order of their revisions. The files
    /// are read from beginning to end. Nothing may be read after an error.
    pub fn all_records(&self) -> impl Iterator<Item = io::Result<Record>> {
        self.layers.all_records(self.oldest, self.revision, self.revs_max)
    }

    /// Returns the id and the duration in milliseconds of each lease, in the order of the ids.
    pub fn leases(&self) -> impl Iterator<Item = (u64, u64)> {
        self.leases.iter().map(|lease| (lease.id, lease.ttl_ms))
    }

    /// Calls `visit` with each key and its bytes, and again for each of its changes that adds to the history. It reads no
    /// values.
    ///
    /// # Errors
    /// A file cannot be read, or `visit` has returned an error, which ends the scan.
    pub fn visit_sizes(
        &self,
        mut visit: impl FnMut(&[u8], SizeOf, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        for version in self.layers.scan(&ALL, NEWEST, ReadMode::Streaming)?.existing() {
            let version = version?;
            visit(version.key(), SizeOf::Key, version.size())?;
        }
        self.layers.visit_changes(self.oldest, |change, bytes| {
            if bytes > 0 {
                visit(change.key(), SizeOf::History, bytes)?;
            }
            Ok(())
        })
    }

    /// Writes bytes that are equal for equal maps, wherever their records are. Of the files it reads only the index, which
    /// has a checksum of each record.
    pub(crate) fn hash(&self, to: &mut dyn Write) -> io::Result<()> {
        // A sum does not depend on the order.
        let mut sum = 0_u64;
        let mut add = |version: Version<'_>| {
            let meta = version.meta();
            let numbers =
                [meta.create_revision, meta.mod_revision, meta.version, meta.lease, version.size()];
            let numbers = xxh3_64_with_seed(
                numbers.map(u64::to_le_bytes).as_flattened(),
                version.checksum().into(),
            );
            sum = sum.wrapping_add(xxh3_64_with_seed(version.key(), numbers));
        };
        for version in self.layers.scan(&ALL, self.oldest, ReadMode::Streaming)?.existing() {
            add(version?);
        }
        self.layers.visit_changes(self.oldest, |change, _| {
            add(change);
            Ok(())
        })?;

        let keys = self.layers.count(&ALL, NEWEST, ReadMode::Streaming)?;
        for number in [self.revision, self.oldest, self.bytes, self.history_bytes, keys, sum] {
            to.write_all(&number.to_le_bytes())?;
        }
        self.write_leases(to)
    }
}

impl Layers {
    /// See [`MapView::all_records`]. Each pass over the index finds the next `revs_max` records of the oldest revision.
    pub(super) fn all_records(
        &self,
        oldest: u64,
        newest: u64,
        revs_max: usize,
    ) -> impl Iterator<Item = io::Result<Record>> {
        let mut from = self.files.as_ref().map(|_| Revision::default());
        let passes = iter::from_fn(move || {
            let wanted = self.lowest_revs(oldest, from.take()?, revs_max);
            from = wanted
                .as_ref()
                .ok()
                .and_then(|wanted| wanted.get(revs_max - 1))
                .map(|last| last.0.next());
            Some(wanted.map(|wanted| self.file_set().records_at(wanted)))
        });
        let in_memory = iter::once_with(move || {
            self.records_in_memory(oldest).map(|all| all.into_iter().cloned().map(Ok))
        });
        let changes = self.changes(&ALL, oldest, newest, ReadMode::Streaming);
        passes
            .flat_map(flatten)
            .chain(in_memory.flat_map(flatten))
            .chain(changes.map(|change| Ok(change?.record)))
    }

    /// Finds the records in the files that were current at `revision`. Returns the lowest `count` of them from `from` on, in order.
    fn lowest_revs(&self, revision: u64, from: Revision, count: usize) -> io::Result<Wanted> {
        let mut wanted = Wanted::new();
        let mut end = None;
        for version in self.scan(&ALL, revision, ReadMode::Streaming)?.existing() {
            let Version::InFile(_, entry) = version? else { continue };
            if from <= entry.rev && end.is_none_or(|end| entry.rev < end) {
                wanted.push((entry.rev, entry.checksum));
            }
            if wanted.len() == 2 * count {
                end = Some(wanted.select_nth_unstable(count).1.0);
                wanted.truncate(count);
            }
        }
        wanted.sort_unstable();
        wanted.truncate(count);
        Ok(wanted)
    }

    /// Returns the records of a revision that are in the memtables, in the order of their revisions.
    fn records_in_memory(&self, revision: u64) -> io::Result<Vec<&Record>> {
        let mut records = Vec::new();
        for version in self.scan_memtables(&ALL, revision).existing() {
            if let Version::InMemory(record) = version? {
                records.push(record);
            }
        }
        records.sort_by_cached_key(|record| record.mod_revision());
        Ok(records)
    }
}

/// Returns the items of an iterator, or the error in its place.
fn flatten<T>(
    items: io::Result<impl Iterator<Item = io::Result<T>>>,
) -> impl Iterator<Item = io::Result<T>> {
    let (items, error) = match items {
        Ok(items) => (Some(items), None),
        Err(error) => (None, Some(Err(error))),
    };
    items.into_iter().flatten().chain(error)
}
