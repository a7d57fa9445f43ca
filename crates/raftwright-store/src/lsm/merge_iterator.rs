//! Reads several sorted runs as one: by key, and the versions of a key from the newest.

use std::io;

use super::ReadMode;
use super::sorted_run::{IndexEntry, SortedRun, beyond, newest_at, revision_of};
use super::sstable::{Cursor, Entry};

/// A position in several sorted runs, which only moves forward. After an error, it must not be used.
#[derive(Debug)]
pub(crate) struct MergeIterator {
    /// Sorted by their entries, the lowest last. None is at its end.
    cursors: Vec<Cursor>,
    /// The key whose versions are being passed.
    key: Vec<u8>,
}

impl MergeIterator {
    /// Returns the position of the first version from a key on.
    pub(super) fn new<'a>(
        runs: impl IntoIterator<Item = &'a SortedRun>,
        first: &[u8],
        mode: ReadMode,
    ) -> io::Result<Self> {
        let mut merged = Self { cursors: Vec::new(), key: Vec::new() };
        for run in runs {
            merged.cursors.push(Cursor::new(&run.0, newest_at(first, u64::MAX), mode)?);
            merged.sort_last();
        }
        Ok(merged)
    }

    /// Returns the key of the next version; `None` after the last one.
    pub(crate) fn key(&self) -> Option<&[u8]> {
        self.entry().map(|entry| entry.key.bytes)
    }

    /// Returns the key that was passed last by [`Self::pass_key`] or [`Self::next_live`].
    pub(crate) fn passed_key(&self) -> &[u8] {
        &self.key
    }

    fn entry(&self) -> Option<Entry<'_>> {
        self.cursors.last()?.entry()
    }

    /// Returns the next version with its weight, if it is one of the key that is being passed.
    fn version(&self) -> io::Result<Option<(IndexEntry, i64)>> {
        let Some(cursor) = self.cursors.last() else { return Ok(None) };
        let Some(entry) = cursor.entry().filter(|entry| entry.key.bytes == self.key) else {
            return Ok(None);
        };
        Ok(Some((cursor.table().decode_index_entry(entry)?, entry.weight)))
    }

    /// Makes the next key the one that is being passed. Returns `false` after the last one.
    fn begin_key(&mut self) -> bool {
        let Some(entry) = self.cursors.last().and_then(Cursor::entry) else { return false };
        self.key.clear();
        self.key.extend_from_slice(entry.key.bytes);
        true
    }

    /// Moves the last cursor to its place among the others, or drops it at its end.
    fn sort_last(&mut self) {
        if self.cursors.pop_if(|cursor| cursor.entry().is_none()).is_some() {
            return;
        }
        for at in (1..self.cursors.len()).rev() {
            let key = |at: usize| self.cursors[at].entry().map(|entry| entry.key);
            if key(at) <= key(at - 1) {
                break;
            }
            self.cursors.swap(at, at - 1);
        }
    }

    fn advance(&mut self) -> io::Result<()> {
        self.cursors.last_mut().map_or(Ok(()), Cursor::advance)?;
        self.sort_last();
        Ok(())
    }

    /// Passes all versions of the next key, and returns its newest one up to a revision. That may be a tombstone. A key
    /// with many versions costs only a search.
    pub(crate) fn pass_key(&mut self, revision: u64) -> io::Result<Option<IndexEntry>> {
        let mut found = None;
        self.begin_key();
        while let Some((version, _)) = self.version()? {
            if version.rev.main <= revision {
                found.get_or_insert(version);
            }
            let next =
                if found.is_some() { beyond(&self.key) } else { newest_at(&self.key, revision) };
            self.cursors.last_mut().map_or(Ok(()), |cursor| cursor.seek(next))?;
            self.sort_last();
        }
        Ok(found)
    }

    /// Passes the next version. Returns it with the size of the record that it has replaced, or 0.
    pub(crate) fn next_change(&mut self) -> io::Result<Option<(IndexEntry, u32)>> {
        self.begin_key();
        let Some((change, _)) = self.version()? else { return Ok(None) };
        self.advance()?;
        let replaced = self.version()?.filter(|(before, _)| !before.is_tombstone());
        Ok(Some((change, replaced.map_or(0, |(before, _)| before.size))))
    }

    /// Passes the next version, and with it the older ones that no read from `gc_watermark` on can see. Returns
    /// it with the sum of their weights. Returns `None` if even that version is not needed, or after the last one.
    pub(super) fn next_live(&mut self, gc_watermark: u64) -> io::Result<Option<(IndexEntry, i64)>> {
        let is_history = self.entry().is_some_and(|entry| revision_of(entry) > gc_watermark);
        self.begin_key();
        let Some((newest, mut sum)) = self.version()? else { return Ok(None) };
        self.advance()?;
        if is_history {
            return Ok(Some((newest, sum)));
        }
        while let Some((_, weight)) = self.version()? {
            sum = sum.wrapping_add(weight);
            self.advance()?;
        }
        // If the key did not exist before these runs either, its tombstone hides nothing in older ones.
        let is_needed = !newest.is_tombstone() || sum != 0;
        Ok(is_needed.then_some((newest, sum)))
    }
}
