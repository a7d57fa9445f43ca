//! Reads across the layers of the key-value store: the active memtable, the sealed memtables, and
//! the files.
//!
//! Each layer holds the changes of one range of revisions. A lookup goes through the layers from
//! newest to oldest, and stops at the first layer that has a record or a tombstone for the key.
//!
//! # Example
//!
//! ```text
//! layer             revisions   a          b            c
//! active memtable   8 and up    a=green
//! sealed memtable   5 to 7                 tombstone
//! files             up to 4     a=red      b=blue       c=pink
//! ```
//!
//! A scan at the newest revision returns `a=green` and `c=pink`. It skips `b`, because the
//! tombstone hides the record in the files. A scan at revision 4 finds no change that old in either
//! memtable, and returns all three records from the files.

use std::borrow::Cow;
use std::io;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use crate::command::txn::Keys;
use crate::lsm::{FileSet, IndexEntry, MergeIterator, ReadMode, Revision, Summary, checksum_of};

use super::history::{KeyChange, Lookup, Replaced};
use super::memtable::{Memtable, MemtableScan};
use super::record::{Record, RecordMeta};
use crate::command::txn::ALL;

/// A revision that selects the newest state, including the changes of a command that is still being
/// applied.
pub(super) const NEWEST: u64 = u64::MAX;

/// Number of consecutive deleted keys after which a scan searches for the next existing key. The
/// search costs about as much as visiting this many keys.
const DELETED_BEFORE_SEARCH: usize = 128;

/// All records of the store, in memory and on disk.
#[derive(Debug, Default)]
pub(super) struct Layers {
    /// The memtable that receives new changes.
    pub(super) active: Memtable,
    /// Read-only memtables that are waiting to be flushed, oldest first.
    pub(super) sealed: Vec<Arc<Memtable>>,
    /// The files with all changes that are older than the memtables.
    pub(super) files: Arc<FileSet>,
}

/// A version of a key that a read has found.
#[derive(Clone, Debug)]
pub(super) enum Version<'a> {
    /// The whole record is in a memtable.
    InMemory(&'a Record),
    /// The key and its index entry. The value has not been read from the value log yet.
    InFile(Cow<'a, [u8]>, IndexEntry),
}

/// An iterator over the keys in a range at one revision, in key order. It must not be used after an
/// error.
///
/// A key that did not exist at that revision is yielded as `Ok(None)` rather than skipped. This
/// bounds the work of each step, so the caller can pause even in a long stretch of deleted keys. At
/// the newest revision, most of such a stretch is skipped at once.
#[derive(Debug)]
pub(super) struct Scan<'a> {
    keys: &'a Keys,
    revision: u64,
    active: MemtableScan<'a>,
    /// Scans of the sealed memtables, newest first.
    sealed: Vec<MemtableScan<'a>>,
    /// `None` if the files have no part in the scan.
    runs: Option<MergeIterator>,
    /// If the scan may skip deleted keys: the layers to search, and how to read them.
    skips: Option<(&'a Layers, ReadMode)>,
    /// Number of deleted keys since the last existing key or the last search.
    deleted_in_a_row: usize,
    /// See [`FileSet::wasted_visits`].
    wasted_visits: &'a AtomicU64,
}

impl Version<'_> {
    pub(super) fn key(&self) -> &[u8] {
        match self {
            Self::InMemory(record) => record.key(),
            Self::InFile(key, _) => key,
        }
    }

    pub(super) fn meta(&self) -> RecordMeta {
        match self {
            Self::InMemory(record) => record.meta(),
            Self::InFile(_, entry) => entry.meta,
        }
    }

    /// Returns the size of the record in bytes.
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::InMemory(record) => record.size(),
            Self::InFile(_, entry) => entry.size.into(),
        }
    }

    pub(super) fn checksum(&self) -> u32 {
        match self {
            Self::InMemory(record) => checksum_of(record),
            Self::InFile(key, entry) => entry.checksum(key),
        }
    }

    /// Returns the record without its value.
    pub(super) fn without_value(&self) -> Record {
        Record::without_value(self.key(), self.meta())
    }

    pub(super) fn as_replaced(&self) -> Replaced {
        let RecordMeta { create_revision: created, version, lease, .. } = self.meta();
        Replaced { created, version, lease, size: self.size() }
    }
}

impl Layers {
    /// Returns `true` if a sealed memtable or a file may contain a key.
    fn has_lower_layers(&self) -> bool {
        !self.sealed.is_empty() || !self.files.index.is_empty()
    }

    /// Returns a copy that can be read at `revision` or later, and is not affected by further
    /// writes.
    pub(super) fn copy_after(&self, revision: u64) -> Self {
        Self {
            active: self.active.copy_after(revision),
            sealed: self.sealed.clone(),
            files: Arc::clone(&self.files),
        }
    }

    /// Returns the memtables, oldest first.
    pub(super) fn memtables(&self) -> impl DoubleEndedIterator<Item = &Memtable> {
        self.sealed.iter().map(Arc::as_ref).chain(iter::once(&self.active))
    }

    /// Returns the version of `key` at `revision`, or `None` if the key did not exist then.
    pub(super) fn get<'a>(
        &'a self,
        key: &'a [u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<Version<'a>>> {
        match self.active.get(key, revision) {
            Lookup::Found(record) => Ok(Some(Version::InMemory(record))),
            Lookup::Deleted => Ok(None),
            Lookup::Below => self.get_below_active(key, revision, mode),
        }
    }

    fn get_below_active<'a>(
        &'a self,
        key: &'a [u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<Version<'a>>> {
        for memtable in self.sealed.iter().rev() {
            match memtable.get(key, revision) {
                Lookup::Found(record) => return Ok(Some(Version::InMemory(record))),
                Lookup::Deleted => return Ok(None),
                Lookup::Below => {}
            }
        }
        let entry =
            self.files.index.get(key, revision, mode)?.filter(|entry| !entry.is_tombstone());
        Ok(entry.map(|entry| Version::InFile(key.into(), entry)))
    }

    /// Looks up the record that a change of `key` would replace in the layers below the active
    /// memtable. Returns `None` if the key does not exist there, or if the active memtable has a
    /// newer record or tombstone for it.
    pub(super) fn replaced_below_active(&self, key: &[u8]) -> io::Result<Option<Replaced>> {
        if !self.has_lower_layers() || self.active.newest(key).is_some() {
            return Ok(None);
        }
        let version = self.get_below_active(key, NEWEST, ReadMode::Blocking)?;
        Ok(version.as_ref().map(Version::as_replaced))
    }

    /// Returns where a version is stored. A record that a memtable has only
    /// [inherited](super::memtable) is also in a file, which is its only copy after a restart.
    pub(super) fn locate<'a>(&self, version: Version<'a>) -> io::Result<Version<'a>> {
        let Version::InMemory(record) = version else { return Ok(version) };
        let (key, revision) = (record.key(), record.mod_revision());
        if revision > self.files.point.end.main {
            return Ok(version);
        }
        // The files may end within this revision, so look for the very same change.
        Ok(match self.files.index.get(key, revision, ReadMode::Streaming)? {
            Some(entry) if entry.meta == record.meta() => Version::InFile(key.into(), entry),
            _ => version,
        })
    }

    /// Returns the metadata of the last change of `key`, even if that change is a deletion.
    pub(super) fn last_change(&self, key: &[u8]) -> io::Result<Option<RecordMeta>> {
        if let Some(newest) = self.memtables().rev().find_map(|memtable| memtable.newest(key)) {
            return Ok(Some(newest.record.meta()));
        }
        Ok(self.files.index.get(key, NEWEST, ReadMode::Blocking)?.map(|entry| entry.meta))
    }

    /// Returns the whole record of `version`, reading it from the value log if necessary. `version`
    /// must come from these layers.
    pub(super) fn record(&self, version: &Version<'_>, mode: ReadMode) -> io::Result<Record> {
        match version {
            Version::InMemory(record) => Ok(Record::clone(record)),
            Version::InFile(key, entry) => self.files.record(key, entry, mode),
        }
    }

    /// Returns the record of `key` at `revision`, or `None` if the key did not exist then.
    pub(super) fn get_record(
        &self,
        key: &[u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<Record>> {
        let Some(version) = self.get(key, revision, mode)? else { return Ok(None) };
        self.record(&version, mode).map(Some)
    }

    /// Counts the keys in `keys` that exist at `revision`. At the newest revision, this uses
    /// precomputed sums and does not visit the keys.
    pub(super) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> io::Result<u64> {
        if let Keys::One(key) = keys {
            return Ok(self.get(key, revision, mode)?.is_some().into());
        }

        // Each layer reports the net number of keys that its changes have added.
        let mut count = self.files.index.count(keys, revision, mode)?;
        for memtable in self.memtables() {
            count = count.wrapping_add(memtable.count(keys, revision, mode)?);
        }
        Ok(count.max(0).cast_unsigned())
    }

    /// Estimates how many of the keys in `keys` exist at the newest revision, without reading the
    /// disk.
    pub(super) fn estimate_count(&self, keys: &Keys) -> u64 {
        let in_files = self.files.index.estimate_count(keys);
        let count =
            self.memtables().map(|it| it.count_newest(keys)).fold(in_files, i64::wrapping_add);
        count.max(0).cast_unsigned()
    }

    /// Returns the keys in a range that exist at `revision`. `count` is their number, from
    /// [`Self::count`].
    ///
    /// Knowing the count lets the scan stop at the last existing key, instead of going through any
    /// number of tombstones that may follow.
    pub(super) fn existing<'a>(
        &'a self,
        keys: &'a Keys,
        revision: u64,
        count: u64,
        mode: ReadMode,
    ) -> io::Result<impl Iterator<Item = io::Result<Version<'a>>>> {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        Ok(self.scan(keys, revision, mode)?.existing().take(count))
    }

    /// Starts a scan of `keys` at `revision` across all layers.
    pub(super) fn scan<'a>(
        &'a self,
        keys: &'a Keys,
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Scan<'a>> {
        // Skipping relies on counts, which are cheap only at the newest revision.
        let is_newest = Revision::after(revision) >= self.active.start
            && revision >= self.active.history.newest_revision();
        Ok(Scan {
            runs: self.scan_files(keys, revision, mode)?,
            skips: is_newest.then_some((self, mode)),
            ..self.scan_memtables(keys, revision)
        })
    }

    fn scan_files(
        &self,
        keys: &Keys,
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<MergeIterator>> {
        let versions = self.files.index.versions(keys, Summary::of_revisions(0, revision), mode)?;
        Ok(versions.key().is_some().then_some(versions))
    }

    /// Returns a key from `keys.first()` on, before which none of `keys` exists at the newest
    /// revision. Returns `None` if none of them exists at all.
    ///
    /// Two binary searches find the byte in which the first existing key differs from
    /// `keys.first()`, and then the value of that byte. For example, from `job0512` with the first
    /// existing key `job5990`, the result is `job5`.
    fn end_of_deleted(&self, keys: &Keys, mode: ReadMode) -> io::Result<Option<Bytes>> {
        if self.count(keys, NEWEST, mode)? == 0 {
            return Ok(None);
        }
        let first = Bytes::copy_from_slice(keys.first());
        let exists_before = |end: Bytes| -> io::Result<bool> {
            Ok(keys.is_before(&end)
                || self.count(&Keys::Between(first.clone(), end), NEWEST, mode)? > 0)
        };
        let shared = last_true(first.len(), |length| match Keys::prefix(first.slice(..length)) {
            Keys::Between(_, end) => exists_before(end),
            _ => Ok(true),
        })?;
        let with_byte = |byte: usize| Bytes::from([&first[..shared], &[byte as u8]].concat());
        let is_gap = |byte: usize| Ok(!exists_before(with_byte(byte))?);
        let byte = last_true(u8::MAX.into(), is_gap)?;
        Ok(Some(if is_gap(byte)? { with_byte(byte).max(first.clone()) } else { first.clone() }))
    }

    /// Starts a scan like [`Self::scan`], but ignores the files.
    pub(super) fn scan_memtables<'a>(&'a self, keys: &'a Keys, revision: u64) -> Scan<'a> {
        Scan {
            keys,
            revision,
            active: self.active.scan(keys, revision, self.has_lower_layers()),
            sealed: self.sealed.iter().rev().map(|it| it.scan(keys, revision, true)).collect(),
            runs: None,
            skips: None,
            deleted_in_a_row: 0,
            wasted_visits: &self.files.wasted_visits,
        }
    }

    /// Returns all changes in the revisions `after + 1..=until` in revision order, without filling
    /// the cache.
    ///
    /// A change [lacks the replaced record](KeyChange::lacks_before) unless both are in the same
    /// memtable.
    pub(super) fn all_changes(
        &self,
        after: u64,
        until: u64,
    ) -> impl Iterator<Item = io::Result<KeyChange>> {
        let revs = Revision::after(after)..Revision::after(until);
        let scan = self.files.scan_changes(revs, ReadMode::Streaming, |_, _| true);
        let records = scan.filter_map(|scanned| scanned.map(|it| it.record).transpose());
        let in_files = records.map(|record| Ok(KeyChange { record: record?, before: None }));
        let in_memory =
            self.memtables().flat_map(move |it| it.history.changes_between(&ALL, after, until));
        in_files.chain(in_memory.cloned().map(Ok))
    }

    /// Loads the replaced record of a change, if the change lacks it.
    pub(super) fn complete(&self, change: KeyChange, mode: ReadMode) -> io::Result<KeyChange> {
        if !change.lacks_before() {
            return Ok(change);
        }
        let before =
            self.get_record(change.record.key(), change.record.mod_revision() - 1, mode)?;
        Ok(KeyChange { before, ..change })
    }

    /// Calls `visit` for each change after the revision `after`, in no particular order. The second
    /// argument is the number of bytes that the change adds to the history.
    ///
    /// On disk, only the index is read, and not the value log.
    pub(super) fn visit_changes(
        &self,
        after: u64,
        mut visit: impl FnMut(Version<'_>, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        if Revision::after(after) < self.files.point.end {
            let mut versions = self.files.index.all_versions()?;
            while let Some((entry, replaced_bytes)) = versions.next_change()? {
                if entry.rev.main > after {
                    let own_bytes = if entry.is_tombstone() { entry.size } else { 0 };
                    let version = Version::InFile(versions.consumed_key().into(), entry);
                    visit(version, u64::from(own_bytes) + u64::from(replaced_bytes))?;
                }
            }
        }
        for memtable in self.memtables() {
            for change in memtable.history.flushed_changes(memtable.start, Revision::after(after)) {
                visit(Version::InMemory(change.record), change.history_bytes.into())?;
            }
        }
        Ok(())
    }

    /// Returns the number of bytes that the changes after `revision` add to the history.
    pub(super) fn history_bytes_after(&self, revision: u64) -> io::Result<u64> {
        let in_files = self.files.history_bytes_after(revision)?;
        Ok(in_files + self.memtables().map(|it| it.history.bytes_after(revision)).sum::<u64>())
    }

    /// Returns a revision such that compacting up to it leaves at most `bytes_max` bytes of
    /// history. The history must currently be larger than `bytes_max`. Does not read the disk.
    pub(super) fn compaction_to_fit(&self, mut bytes_max: u64) -> Option<u64> {
        for memtable in self.memtables().rev() {
            match bytes_max.checked_sub(memtable.history.bytes_after(0)) {
                Some(left) => bytes_max = left,
                None => return memtable.history.compaction_to_fit(bytes_max),
            }
        }
        self.files.compaction_to_fit(bytes_max)
    }
}

/// Returns the highest number up to `max` for which `holds` is true, or 0 if there is none. It must
/// be true for all lower numbers too.
fn last_true(max: usize, holds: impl Fn(usize) -> io::Result<bool>) -> io::Result<usize> {
    let (mut low, mut high) = (0, max);
    while low < high {
        let middle = (low + high).div_ceil(2);
        if holds(middle)? {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    Ok(low)
}

impl<'a> Scan<'a> {
    /// Moves the scan forward to a key that is closer to the next existing one.
    #[cold]
    fn skip_deleted(&mut self) -> io::Result<()> {
        self.deleted_in_a_row = 0;
        let Some((layers, mode)) = self.skips else { return Ok(()) };
        let Some(next) = self.next_key().map(Bytes::copy_from_slice) else { return Ok(()) };
        let rest = match layers.end_of_deleted(&self.keys.starting_at(next.clone()), mode)? {
            Some(first) => self.keys.starting_at(first),
            None => {
                self.runs = None;
                self.sealed.clear();
                self.active = layers.active.scan(&Keys::Between(next.clone(), next), NEWEST, true);
                return Ok(());
            }
        };
        self.runs = layers.scan_files(&rest, self.revision, mode)?;
        self.active = layers.active.scan(&rest, self.revision, true);
        self.sealed =
            layers.sealed.iter().rev().map(|it| it.scan(&rest, self.revision, true)).collect();
        Ok(())
    }

    /// Like [`Iterator::next`], but the version borrows its key from the scan, which saves an
    /// allocation.
    #[inline]
    pub(super) fn next_borrowed(&mut self) -> Option<io::Result<Option<Version<'_>>>> {
        let step = self.step_and_skip()?;
        Some(match step {
            Ok(Some(Version::InFile(_, entry))) => {
                Ok(Some(Version::InFile(self.consumed_key().into(), entry)))
            }
            step => step,
        })
    }

    fn consumed_key(&self) -> &[u8] {
        self.runs.as_ref().map_or(&[], MergeIterator::consumed_key)
    }

    /// Calls [`Self::step`], and skips ahead after many deleted keys.
    #[inline]
    fn step_and_skip(&mut self) -> Option<io::Result<Option<Version<'a>>>> {
        let step = self.step()?;
        if !matches!(step, Ok(None)) {
            self.deleted_in_a_row = 0;
            return Some(step);
        }
        self.wasted_visits.fetch_add(1, Ordering::Relaxed);
        self.deleted_in_a_row += 1;
        if self.deleted_in_a_row == DELETED_BEFORE_SEARCH {
            return Some(self.skip_deleted().map(|()| None));
        }
        Some(step)
    }

    /// Consumes the next key, and returns its version if the key existed at the revision. A version
    /// from the files has an empty key, which the caller replaces with [`Self::consumed_key`].
    #[inline]
    fn step(&mut self) -> Option<io::Result<Option<Version<'a>>>> {
        if self.sealed.is_empty() && self.runs.is_none() {
            // With a single layer, skip the key comparisons, which would miss the CPU cache.
            return self.active.next().map(|lookup| Ok(lookup.record().map(Version::InMemory)));
        }
        match self.front() {
            (_, true) => Some(self.consume_in_files()),
            (in_memory, false) => Some(self.consume_in_all_layers(in_memory?)),
        }
    }

    /// Returns the lowest remaining key in the memtables, and whether the next key in the files
    /// comes before it.
    fn front(&mut self) -> (Option<&'a [u8]>, bool) {
        let memtables = iter::once(&mut self.active).chain(&mut self.sealed);
        let in_memory = memtables.filter_map(MemtableScan::key).min();
        let in_files =
            self.runs.as_ref().and_then(MergeIterator::key).filter(|key| !self.keys.is_before(key));
        let files_come_first = match (in_files, in_memory) {
            (Some(file_key), Some(memory_key)) => file_key < memory_key,
            (Some(_), None) => true,
            (None, _) => false,
        };
        (in_memory, files_come_first)
    }

    /// Returns the key that the next step will visit, or `None` at the end of the range.
    pub(super) fn next_key(&mut self) -> Option<&[u8]> {
        match self.front() {
            (_, true) => self.runs.as_ref()?.key(),
            (in_memory, false) => in_memory,
        }
    }

    /// Consumes the next key in the files, and returns its version if the key existed at the
    /// revision.
    fn consume_in_files(&mut self) -> io::Result<Option<Version<'a>>> {
        let Some(runs) = &mut self.runs else { return Ok(None) };
        let entry = runs.consume_key(self.revision)?.filter(|entry| !entry.is_tombstone());
        Ok(entry.map(|entry| Version::InFile(Cow::Borrowed(&[]), entry)))
    }

    /// Consumes `key` in every layer that has it, and returns its version if the key existed at the
    /// revision. The newest layer with a result wins.
    fn consume_in_all_layers(&mut self, key: &[u8]) -> io::Result<Option<Version<'a>>> {
        let mut decided = Lookup::Below;
        for memtable in iter::once(&mut self.active).chain(&mut self.sealed) {
            if memtable.key() == Some(key)
                && let Some(lookup) = memtable.next()
                && matches!(decided, Lookup::Below)
            {
                decided = lookup;
            }
        }
        let is_in_files = self.runs.as_ref().and_then(MergeIterator::key) == Some(key);
        let in_files = if is_in_files { self.consume_in_files()? } else { None };
        Ok(match decided {
            Lookup::Found(record) => Some(Version::InMemory(record)),
            Lookup::Deleted => None,
            Lookup::Below => in_files,
        })
    }

    /// Returns only the keys that existed at the revision.
    pub(super) fn existing(self) -> impl Iterator<Item = io::Result<Version<'a>>> {
        self.filter_map(Result::transpose)
    }
}

impl<'a> Iterator for Scan<'a> {
    type Item = io::Result<Option<Version<'a>>>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let mut step = self.step_and_skip()?;
        if let Ok(Some(Version::InFile(key, _))) = &mut step {
            *key = self.consumed_key().to_vec().into();
        }
        Some(step)
    }
}
