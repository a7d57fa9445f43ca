//! The memtables and the files of the map, read as one. The newest layer that knows a key decides.

use std::borrow::Cow;
use std::io;
use std::iter;
use std::sync::Arc;

use crate::command::txn::Keys;
use crate::lsm::{FileSet, IndexEntry, IndexKind, MergeIterator, ReadMode, Revision, checksum_of};

use super::history::{KeyChange, Lookup, Replaced};
use super::memtable::{Memtable, MemtableScan};
use super::record::{Record, RecordMeta};

/// Revision for a read of all changes, also those of a command that is being applied.
pub(super) const NEWEST: u64 = u64::MAX;

/// All records of a map.
#[derive(Debug, Default)]
pub(super) struct Layers {
    /// The memtable that takes new changes.
    pub(super) active: Memtable,
    /// Memtables that wait for their flush, the oldest first.
    pub(super) sealed: Vec<Arc<Memtable>>,
    /// All changes before those of the memtables. `None` if the oldest memtable has all keys.
    pub(super) files: Option<Arc<FileSet>>,
}

/// A version of a key that a read has found. Its value may still have to be read.
#[derive(Clone, Debug)]
pub(super) enum Version<'a> {
    InMemory(&'a Record),
    InFile(Cow<'a, [u8]>, IndexEntry),
}

/// The keys in a range at a revision, in order. `None` stands for a key that did not exist then, so that the caller can
/// pause after any number of steps. After an error, it must not be used.
#[derive(Debug)]
pub(super) struct Scan<'a> {
    keys: &'a Keys,
    revision: u64,
    active: MemtableScan<'a>,
    /// The newest first.
    sealed: Vec<MemtableScan<'a>>,
    runs: Option<MergeIterator>,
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

    /// Returns the bytes of the record.
    pub(super) fn size(&self) -> u64 {
        match self {
            Self::InMemory(record) => record.size(),
            Self::InFile(_, entry) => entry.size.into(),
        }
    }

    pub(super) fn checksum(&self) -> u32 {
        match self {
            Self::InMemory(record) => checksum_of(record),
            Self::InFile(_, entry) => entry.checksum,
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
    /// Returns `true` if one memtable has all keys.
    pub(super) const fn is_in_memory(&self) -> bool {
        self.sealed.is_empty() && self.files.is_none()
    }

    /// Returns a copy that can be read from a revision on, while the map goes on.
    pub(super) fn copy_after(&self, revision: u64) -> Self {
        Self {
            active: self.active.copy_after(revision),
            sealed: self.sealed.clone(),
            files: self.files.clone(),
        }
    }

    /// Returns the memtables, the oldest first.
    pub(super) fn memtables(&self) -> impl DoubleEndedIterator<Item = &Memtable> {
        self.sealed.iter().map(Arc::as_ref).chain(iter::once(&self.active))
    }

    /// Returns the version that a key had at a revision, if it existed.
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
        let Some(files) = &self.files else { return Ok(None) };
        let entry = files.get(key, revision, mode)?.filter(|entry| !entry.is_tombstone());
        Ok(entry.map(|entry| Version::InFile(key.into(), entry)))
    }

    /// Returns what a change of a key replaces, unless the active memtable knows that itself.
    pub(super) fn replaced_below_active(&self, key: &[u8]) -> io::Result<Option<Replaced>> {
        if self.is_in_memory() || self.active.newest(key).is_some() {
            return Ok(None);
        }
        Ok(self
            .get_below_active(key, NEWEST, ReadMode::Blocking)?
            .as_ref()
            .map(Version::as_replaced))
    }

    /// Returns the numbers of the last change of a key, even if that is a deletion.
    pub(super) fn last_change(&self, key: &[u8]) -> io::Result<Option<RecordMeta>> {
        let in_memory = self.memtables().rev().find_map(|memtable| memtable.newest(key));
        match (in_memory, &self.files) {
            (None, Some(files)) => {
                Ok(files.get(key, NEWEST, ReadMode::Blocking)?.map(|entry| entry.meta))
            }
            _ => Ok(in_memory.map(|newest| newest.record.meta())),
        }
    }

    /// Returns the whole record of a version that these layers have returned.
    pub(super) fn record(&self, version: &Version<'_>, mode: ReadMode) -> io::Result<Record> {
        match version {
            Version::InMemory(record) => Ok(Record::clone(record)),
            Version::InFile(_, entry) => self.file_set().record(entry, mode),
        }
    }

    pub(super) fn file_set(&self) -> &FileSet {
        self.files.as_ref().expect("a version in a file comes from the files")
    }

    /// Returns the record that a key had at a revision, if it existed.
    pub(super) fn get_record(
        &self,
        key: &[u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<Record>> {
        self.get(key, revision, mode)?.map(|version| self.record(&version, mode)).transpose()
    }

    /// Returns the number of some keys at a revision. At the newest one, it visits none of them.
    pub(super) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> io::Result<u64> {
        if let Keys::One(key) = keys {
            return Ok(self.get(key, revision, mode)?.is_some().into());
        }
        let mut count =
            self.files.as_ref().map_or(Ok(0), |files| files.count(keys, revision, mode))?;
        for memtable in self.memtables() {
            count = count.wrapping_add(memtable.count(keys, revision, mode)?);
        }
        Ok(count.max(0).cast_unsigned())
    }

    /// Returns about the number of some keys at the newest revision, without reading the disk.
    pub(super) fn estimate_count(&self, keys: &Keys) -> u64 {
        let in_files = self.files.as_ref().map_or(0, |files| files.estimate_count(keys));
        let count =
            self.memtables().map(|it| it.count_newest(keys)).fold(in_files, i64::wrapping_add);
        count.max(0).cast_unsigned()
    }

    /// Returns the `count` keys of a range that exist at a revision. It ends at the last of them, because any number of deleted
    /// keys may follow.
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

    pub(super) fn scan<'a>(
        &'a self,
        keys: &'a Keys,
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Scan<'a>> {
        let runs = self
            .files
            .as_ref()
            .map(|files| files.versions(IndexKind::Keys, keys.first(), revision, mode));
        Ok(Scan { runs: runs.transpose()?, ..self.scan_memtables(keys, revision) })
    }

    /// Like [`Self::scan`], as if the files were empty.
    pub(super) fn scan_memtables<'a>(&'a self, keys: &'a Keys, revision: u64) -> Scan<'a> {
        Scan {
            keys,
            revision,
            active: self.active.scan(keys, revision, !self.is_in_memory()),
            sealed: self.sealed.iter().rev().map(|it| it.scan(keys, revision, true)).collect(),
            runs: None,
        }
    }

    /// Returns the changes of some keys after a revision, up to another one. One that replaces a record of a lower layer
    /// [lacks](KeyChange::lacks_before) it.
    pub(super) fn changes<'a>(
        &'a self,
        keys: &'a Keys,
        after: u64,
        until: u64,
        mode: ReadMode,
    ) -> impl Iterator<Item = io::Result<KeyChange>> + 'a {
        let files = self.files.iter().filter(move |files| Revision::after(after) < files.point.end);
        let in_files = files.flat_map(move |files| files.changes(keys, after, until, mode));
        let in_memory =
            self.memtables().flat_map(move |it| it.history.changes_between(keys, after, until));
        let in_files = in_files.map(|record| Ok(KeyChange { record: record?, before: None }));
        in_files.chain(in_memory.cloned().map(Ok))
    }

    /// Adds the replaced record to a change that lacks it.
    pub(super) fn complete(&self, change: KeyChange, mode: ReadMode) -> io::Result<KeyChange> {
        if !change.lacks_before() {
            return Ok(change);
        }
        let before =
            self.get_record(change.record.key(), change.record.mod_revision() - 1, mode)?;
        Ok(KeyChange { before, ..change })
    }

    /// Calls `visit` for each change after a revision, in no particular order, with the bytes that it adds to the history.
    /// It reads no value-log file.
    pub(super) fn visit_changes(
        &self,
        after: u64,
        mut visit: impl FnMut(Version<'_>, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Some(files) =
            self.files.as_ref().filter(|files| Revision::after(after) < files.point.end)
        {
            let mut versions = files.versions(IndexKind::Keys, b"", NEWEST, ReadMode::Streaming)?;
            while let Some((entry, replaced_bytes)) = versions.next_change()? {
                if entry.rev.main > after {
                    let own_bytes = if entry.is_tombstone() { entry.size } else { 0 };
                    let version = Version::InFile(versions.passed_key().into(), entry);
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

    /// Returns the bytes that the changes after a revision add to the history.
    pub(super) fn history_bytes_after(&self, revision: u64) -> io::Result<u64> {
        let in_files =
            self.files.as_ref().map_or(Ok(0), |files| files.history_bytes_after(revision))?;
        Ok(in_files + self.memtables().map(|it| it.history.bytes_after(revision)).sum::<u64>())
    }

    /// Returns a revision up to which a compaction leaves at most `bytes_max` bytes of history, without reading the disk.
    /// The history must currently be larger than that.
    pub(super) fn compaction_to_fit(&self, mut bytes_max: u64) -> Option<u64> {
        for memtable in self.memtables().rev() {
            match bytes_max.checked_sub(memtable.history.bytes_after(0)) {
                Some(left) => bytes_max = left,
                None => return memtable.history.compaction_to_fit(bytes_max),
            }
        }
        self.files.as_ref()?.compaction_to_fit(bytes_max)
    }
}

impl<'a> Scan<'a> {
    /// Returns the lowest key of the memtables, and `true` if the files have a lower one.
    fn front(&mut self) -> (Option<&'a [u8]>, bool) {
        let memtables = iter::once(&mut self.active).chain(&mut self.sealed);
        let in_memory = memtables.filter_map(MemtableScan::key).min();
        let in_files =
            self.runs.as_ref().and_then(MergeIterator::key).filter(|key| !self.keys.is_before(key));
        (in_memory, in_files.is_some_and(|key| in_memory.is_none_or(|other| key < other)))
    }

    /// Returns the key of the next step; `None` at the end.
    pub(super) fn next_key(&mut self) -> Option<&[u8]> {
        match self.front() {
            (_, true) => self.runs.as_ref()?.key(),
            (in_memory, false) => in_memory,
        }
    }

    /// Passes the next key of the files.
    fn pass_in_files(&mut self) -> io::Result<Option<Version<'a>>> {
        let Some(runs) = &mut self.runs else { return Ok(None) };
        let entry = runs.pass_key(self.revision)?.filter(|entry| !entry.is_tombstone());
        Ok(entry.map(|entry| Version::InFile(runs.passed_key().to_vec().into(), entry)))
    }

    /// Passes a key of the memtables in all layers.
    fn pass_everywhere(&mut self, key: &[u8]) -> io::Result<Option<Version<'a>>> {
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
        let in_files = if is_in_files { self.pass_in_files()? } else { None };
        Ok(match decided {
            Lookup::Found(record) => Some(Version::InMemory(record)),
            Lookup::Deleted => None,
            Lookup::Below => in_files,
        })
    }

    /// Leaves out the keys that did not exist.
    pub(super) fn existing(self) -> impl Iterator<Item = io::Result<Version<'a>>> {
        self.filter_map(Result::transpose)
    }
}

impl<'a> Iterator for Scan<'a> {
    type Item = io::Result<Option<Version<'a>>>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.sealed.is_empty() && self.runs.is_none() {
            // One layer needs no comparison of keys, which would miss the processor's cache.
            return self.active.next().map(|lookup| Ok(lookup.record().map(Version::InMemory)));
        }
        match self.front() {
            (_, true) => Some(self.pass_in_files()),
            (in_memory, false) => Some(self.pass_everywhere(in_memory?)),
        }
    }
}
