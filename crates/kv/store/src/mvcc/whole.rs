//! Reads of the entire key-value store, for snapshots, exports, the state hash and size reports.
//! They use a bounded amount of memory, however large the store is.

use std::io::{self, Write};
use std::iter;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::txn::ALL;
use crate::lsm::{ReadMode, Revision};

use super::layers::{Layers, NEWEST, Version};
use super::{MvccMap, Record};

/// The state of the key-value store at one point in the log, including its history and leases.
///
/// The view shares its records and files with the store. Its reads may block on the disk, and fail
/// if a file is corrupt.
#[derive(Debug)]
pub struct MapView {
    pub(super) revision: u64,
    pub(super) oldest: u64,
    /// See [`MvccMap::base`].
    pub(super) base: u64,
    pub(super) compacted_at: u64,
    pub(super) bytes: u64,
    pub(super) history_bytes: u64,
    pub(super) layers: Layers,
    pub(super) leases: Vec<LeaseTimes>,
    /// Maximum number of record positions that one pass of [`Self::all_records`] collects.
    revs_max: usize,
}

/// A [`Lease`](super::Lease) without its keys, as a snapshot stores it.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseTimes {
    pub(super) id: u64,
    pub(super) ttl_ms: u64,
    pub(super) ends_at: u64,
}

/// Which kind of size [`MapView::visit_sizes`] reports for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SizeOf {
    /// The size of the key's current record.
    Key,
    /// The number of bytes that one change of the key adds to the history.
    History,
}

/// Records to read from the value log, each given by its position and its expected checksum.
type Wanted = Vec<(Revision, u32)>;

impl MvccMap {
    pub(crate) fn view(&self) -> MapView {
        let leases = self.leases.read();
        let leases =
            leases.iter().map(|(id, it)| LeaseTimes { id, ttl_ms: it.ttl_ms, ends_at: it.ends_at });
        MapView {
            revision: self.revision,
            oldest: self.oldest,
            base: self.base(),
            compacted_at: self.compacted_at,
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

    /// Returns the current record of every key, in key order. The iterator must not be used after
    /// an error.
    pub fn records(&self) -> impl Iterator<Item = io::Result<Record>> {
        let versions = flatten(
            self.layers.scan(&ALL, NEWEST, ReadMode::Streaming).map(|scan| scan.existing()),
        );
        versions.map(|version| self.layers.record(&version?, ReadMode::Streaming))
    }

    /// Returns all live records in revision order: first the state at the start of the history,
    /// then every later change.
    ///
    /// The value log is read sequentially. The iterator must not be used after an error.
    pub fn all_records(&self) -> impl Iterator<Item = io::Result<Record>> {
        self.layers.all_records(self.oldest, self.base, self.revision, self.revs_max)
    }

    /// Returns the ID and the TTL in milliseconds of each lease, ordered by ID.
    pub fn leases(&self) -> impl Iterator<Item = (u64, u64)> {
        self.leases.iter().map(|lease| (lease.id, lease.ttl_ms))
    }

    /// Calls `visit` with each key and the size of its record in bytes, and then once for each
    /// change that adds to the history. No values are read.
    ///
    /// # Errors
    /// A file cannot be read, or `visit` returned an error. Either error stops the scan.
    pub fn visit_sizes(
        &self,
        mut visit: impl FnMut(&[u8], SizeOf, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        for version in self.layers.scan(&ALL, NEWEST, ReadMode::Streaming)?.existing() {
            let version = version?;
            visit(version.key(), SizeOf::Key, version.size())?;
        }
        self.layers.visit_changes(self.base, |change, bytes| {
            if bytes > 0 {
                visit(change.key(), SizeOf::History, bytes)?;
            }
            Ok(())
        })
    }

    /// Writes the store's input to the state hash. Equal stores write equal bytes, regardless of
    /// which records are in memory and which are in files.
    ///
    /// On disk, only the index is read, because it contains a checksum of each record.
    pub(crate) fn hash(&self, to: &mut dyn Write) -> io::Result<()> {
        // The hashes of the records are summed, so the order in which they are visited does not
        // matter.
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
        for version in self.layers.scan(&ALL, self.base, ReadMode::Streaming)?.existing() {
            let version = version?;
            if version.meta().mod_revision <= self.oldest {
                add(version);
            }
        }
        self.layers.visit_changes(self.oldest, |change, _| {
            add(change);
            Ok(())
        })?;

        let keys = self.layers.count(&ALL, NEWEST, ReadMode::Streaming)?;
        for number in [self.revision, self.oldest, self.bytes, self.history_bytes, keys, sum] {
            to.write_all(&number.to_le_bytes())?;
        }
        self.write_end(to)
    }
}

impl Layers {
    /// Implements [`MapView::all_records`].
    ///
    /// The index is sorted by key, but the records that are current at `base` must be returned in
    /// revision order. To bound memory, the index is scanned several times, and each pass finds the
    /// next `revs_max` of those records.
    pub(super) fn all_records(
        &self,
        oldest: u64,
        base: u64,
        newest: u64,
        revs_max: usize,
    ) -> impl Iterator<Item = io::Result<Record>> {
        let mut from = (!self.files.index.is_empty()).then(Revision::default);
        let passes = iter::from_fn(move || {
            let wanted = self.lowest_revs(base, from.take()?..Revision::after(oldest), revs_max);
            // Another pass is needed only if this one was full.
            if let Ok(found) = &wanted
                && let Some(&(last, _)) = found.get(revs_max - 1)
            {
                from = Some(last.next());
            }
            Some(wanted.map(|wanted| self.files.records_at(wanted)))
        });
        let in_memory = iter::once_with(move || {
            let is_older = move |record: &&Record| record.mod_revision() <= oldest;
            self.records_in_memory(base)
                .map(|all| all.into_iter().filter(is_older).cloned().map(Ok))
        });
        let changes = self.all_changes(oldest, newest);
        passes
            .flat_map(flatten)
            .chain(in_memory.flat_map(flatten))
            .chain(changes.map(|change| Ok(change?.record)))
    }

    /// Finds the records in the files that were current at `revision`. Returns the first `count` of
    /// them within `revs`, in revision order.
    fn lowest_revs(
        &self,
        revision: u64,
        mut revs: Range<Revision>,
        count: usize,
    ) -> io::Result<Wanted> {
        let mut wanted = Wanted::new();
        for version in self.scan(&ALL, revision, ReadMode::Streaming)?.existing() {
            let Version::InFile(key, entry) = self.locate(version?)? else { continue };
            if revs.contains(&entry.rev) {
                wanted.push((entry.rev, entry.checksum(&key)));
            }
            // Bound memory: keep only the lowest `count` positions, and ignore higher ones from now
            // on.
            if wanted.len() == 2 * count {
                revs.end = wanted.select_nth_unstable(count).1.0;
                wanted.truncate(count);
            }
        }
        wanted.sort_unstable();
        wanted.truncate(count);
        Ok(wanted)
    }

    /// Returns the records that are only in the memtables and were current at `revision`, in revision order.
    fn records_in_memory(&self, revision: u64) -> io::Result<Vec<&Record>> {
        let mut records = Vec::new();
        for version in self.scan_memtables(&ALL, revision).existing() {
            if let Version::InMemory(record) = self.locate(version?)? {
                records.push(record);
            }
        }
        records.sort_by_cached_key(|record| record.mod_revision());
        Ok(records)
    }
}

/// Turns a result that contains an iterator into an iterator that yields either its items or the
/// error.
fn flatten<T>(
    items: io::Result<impl Iterator<Item = io::Result<T>>>,
) -> impl Iterator<Item = io::Result<T>> {
    let (items, error) = match items {
        Ok(items) => (Some(items), None),
        Err(error) => (None, Some(Err(error))),
    };
    items.into_iter().flatten().chain(error)
}
