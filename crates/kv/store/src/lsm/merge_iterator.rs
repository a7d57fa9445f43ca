//! Iterates over several sorted runs as if they were one: in key order, and newest version first
//! within a key.
//!
//! Each version has a *weight*, which is the change in the number of keys: +1 if the version
//! creates its key, 0 if it updates the key, and -1 if it is a tombstone.
//!
//! # Example
//!
//! ```text
//! older run      newer run              merged
//! a 2.0  +1      a 4.0             0    a 4.0, a 2.0,
//! b 3.0  +1      b 5.0 tombstone  -1    b 5.0, b 3.0
//! ```
//!
//! - A range read at revision 3 calls [`MergeIterator::consume_key`] once per key, and gets `a 2.0`
//!   and `b 3.0`.
//! - LSM compaction with a GC watermark of 5 calls [`MergeIterator::next_live`]. It gets `a 4.0`
//!   with the summed weight +1, and nothing for `b`, which was both created and deleted within
//!   these runs.

use std::io;
use std::ops::Range;

use super::index_entry::{beyond, newest_at, revision_of};
use super::sorted_run::{RunCursor, SortedRun};
use super::sstable::{Entry, Summary};
use super::{FlushPoint, IndexEntry, ReadMode, Revision};
use crate::Keys;

/// A forward-only iterator over several sorted runs. It must not be used after an error.
#[derive(Debug)]
pub(crate) struct MergeIterator {
    /// One cursor per run, in descending order of their current entries, so the last cursor has the
    /// next version. Exhausted cursors are removed.
    cursors: Vec<RunCursor>,
    /// The key whose versions are being consumed.
    key: Vec<u8>,
}

impl MergeIterator {
    /// Creates an iterator that starts at the first version of `keys`. It may omit versions that
    /// are not `wanted`, and may run past the end of `keys`.
    pub(super) fn new<'a>(
        runs: impl IntoIterator<Item = &'a SortedRun>,
        keys: &Keys,
        wanted: Summary,
        mode: ReadMode,
    ) -> io::Result<Self> {
        let mut merged = Self { cursors: Vec::new(), key: Vec::new() };
        for run in runs {
            if let Some(cursor) = run.cursor(keys, wanted, mode)? {
                merged.cursors.push(cursor);
                merged.sort_last();
            }
        }
        Ok(merged)
    }

    /// Returns the key of the next version, or `None` if the iterator is exhausted.
    pub(crate) fn key(&self) -> Option<&[u8]> {
        Some(self.cursors.last()?.current.key()?.bytes)
    }

    /// Returns the key of the versions that were consumed last, for example by
    /// [`Self::consume_key`] or [`Self::next_live`].
    pub(crate) fn consumed_key(&self) -> &[u8] {
        &self.key
    }

    fn entry(&self) -> Option<Entry<'_>> {
        self.cursors.last()?.current.entry()
    }

    /// Returns the next version and its weight without consuming it, or `None` if it does not
    /// belong to `self.key`.
    fn version(&self) -> io::Result<Option<(IndexEntry, i64)>> {
        let Some(RunCursor { current: cursor, .. }) = self.cursors.last() else { return Ok(None) };
        let Some(entry) = cursor.entry().filter(|entry| entry.key.bytes == self.key) else {
            return Ok(None);
        };
        Ok(Some((cursor.table().decode_index_entry(entry)?, entry.weight)))
    }

    /// Sets `self.key` to the key of the next version, if there is one.
    fn begin_key(&mut self) {
        let Some(key) = self.cursors.last().and_then(|it| it.current.key()) else { return };
        self.key.clear();
        self.key.extend_from_slice(key.bytes);
    }

    /// Restores the order of `cursors` after the last cursor has moved. Removes that cursor if it
    /// is exhausted.
    fn sort_last(&mut self) {
        if self.cursors.pop_if(|cursor| cursor.current.key().is_none()).is_some() {
            return;
        }
        for at in (1..self.cursors.len()).rev() {
            let key = |at: usize| self.cursors[at].current.key();
            if key(at) <= key(at - 1) {
                break;
            }
            self.cursors.swap(at, at - 1);
        }
    }

    fn advance(&mut self) -> io::Result<()> {
        if let Some(cursor) = self.cursors.last_mut() {
            cursor.advance()?;
        }
        self.sort_last();
        Ok(())
    }

    /// Consumes all versions of the next key, and returns the newest version at or before
    /// `revision`. The result may be a tombstone.
    ///
    /// Unwanted versions are skipped by seeking, so a key with many versions costs only a search.
    pub(crate) fn consume_key(&mut self, revision: u64) -> io::Result<Option<IndexEntry>> {
        let mut found = None;
        self.begin_key();
        while self.key() == Some(&self.key) {
            // No seek gets past a version of revision 0. Decoding it reports the corruption.
            let is_wanted = |at: u64| at == 0 || found.is_none() && at <= revision;
            if self.entry().map(revision_of).is_some_and(is_wanted) {
                found = self.version()?.map(|(version, _)| version);
            }
            let next =
                if found.is_some() { beyond(&self.key) } else { newest_at(&self.key, revision) };
            if let Some(cursor) = self.cursors.last_mut() {
                cursor.seek(next)?;
            }
            self.sort_last();
        }
        Ok(found)
    }

    /// Consumes the next version and returns it.
    pub(crate) fn next_version(&mut self) -> io::Result<Option<IndexEntry>> {
        self.begin_key();
        let Some((version, _)) = self.version()? else { return Ok(None) };
        self.advance()?;
        Ok(Some(version))
    }

    /// Consumes the next version, and returns it if it is in `revs`. Otherwise, also skips the
    /// neighboring versions of its key that are outside of `revs`.
    pub(super) fn next_within(&mut self, revs: &Range<Revision>) -> io::Result<Option<IndexEntry>> {
        let Some(revision) = self.entry().map(revision_of) else { return Ok(None) };
        // A seek cannot pass an entry with revision 0, which is malformed and fails to decode.
        if (revs.start.main..=revs.end.main).contains(&revision) || revision == 0 {
            return Ok(self.next_version()?.filter(|version| revs.contains(&version.rev)));
        }
        self.begin_key();
        let next = if revision > revs.end.main {
            newest_at(&self.key, revs.end.main)
        } else {
            beyond(&self.key)
        };
        if let Some(cursor) = self.cursors.last_mut() {
            cursor.seek(next)?;
        }
        self.sort_last();
        Ok(None)
    }

    /// Consumes the next version. Returns it together with the size of the record that it replaced,
    /// or 0 if the key did not exist before.
    pub(crate) fn next_change(&mut self) -> io::Result<Option<(IndexEntry, u32)>> {
        let Some(change) = self.next_version()? else { return Ok(None) };
        let replaced = self.version()?.filter(|(before, _)| !before.is_tombstone());
        Ok(Some((change, replaced.map_or(0, |(before, _)| before.size))))
    }

    /// Consumes the next version, along with the older versions that no read or watcher
    /// can see at `point`. Returns that version with the summed weight of everything consumed.
    ///
    /// Returns `None` if the version is a tombstone that can be dropped too, or if the iterator is
    /// exhausted. Calls `dropped` for each version that is not returned, with the revision since
    /// which its record has been dead.
    pub(super) fn next_live(
        &mut self,
        point: FlushPoint,
        mut dropped: impl FnMut(&IndexEntry, u64),
    ) -> io::Result<Option<(IndexEntry, i64)>> {
        self.begin_key();
        let Some((newest, mut sum)) = self.version()? else { return Ok(None) };
        self.advance()?;
        // One revision may delete a key and then put it again, and watchers see both changes.
        let is_watched = |version: &IndexEntry| version.rev.main > point.changes_after;
        if newest.rev.main > point.gc_watermark
            || is_watched(&newest) && self.version()?.is_some_and(|(older, _)| is_watched(&older))
        {
            return Ok(Some((newest, sum)));
        }

        // This is the newest version at or before the watermark, so it hides all older versions.
        let mut replaced_at = newest.rev.main;
        while let Some((older, weight)) = self.version()? {
            dropped(&older, if older.is_tombstone() { older.rev.main } else { replaced_at });
            replaced_at = older.rev.main;
            sum = sum.wrapping_add(weight);
            self.advance()?;
        }
        // A sum of 0 means that the key did not exist before these runs either. Its tombstone then
        // hides nothing in older runs and can be dropped.
        if newest.is_tombstone() && sum == 0 && !is_watched(&newest) {
            dropped(&newest, newest.rev.main);
            return Ok(None);
        }
        Ok(Some((newest, sum)))
    }
}
