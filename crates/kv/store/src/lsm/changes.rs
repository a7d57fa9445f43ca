//! Finds and reads the changes of a range of revisions in the files.
//!
//! There are two ways to find the changes of some keys. A *scan* reads the value log, and costs as
//! much as all changes of those revisions, whatever their keys. A *search* reads the index, and
//! costs as much as the keys in the range, apart from the pages that have no version from those
//! revisions. Neither cost is known in advance, so [`FileSet::plan`] starts a search, and abandons
//! it once it has cost as much as the scan.

use std::io;
use std::iter;
use std::ops::Range;

use super::sstable::{Cursor, Summary};
use super::value_log::{ValueLogCursor, ValueLogFile, key_of};
use super::{FileSet, IndexEntry, ReadMode, Revision};
use crate::{Keys, Record};

/// Visiting an index entry takes about as long as scanning this many bytes of the value log.
const INDEX_ENTRY_COST: u64 = 128;

/// The same for a record in the value log, in addition to its own bytes.
const RECORD_COST: u64 = 64;

/// Maximum number of entries and changes that a read may visit in [`ReadMode::Fast`].
const FAST_STEPS_MAX: usize = 8192;

/// Where the record of a change is. This does not depend on the files, so it stays valid after a
/// flush or a value-log GC, and keeps no file alive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Location {
    pub(crate) rev: Revision,
    /// Size of the record in bytes.
    pub(crate) size: u32,
    /// `None` if the change was found in a memtable.
    pub(crate) checksum: Option<u32>,
}

/// Describes the changes to look for.
#[derive(Debug)]
pub(crate) struct Search<'a> {
    pub(crate) keys: &'a Keys,
    pub(crate) has_puts: bool,
    pub(crate) has_deletions: bool,
    pub(crate) revs: Range<Revision>,
    /// The search holds at most twice this many locations. Must be at least 1.
    pub(crate) found_max: usize,
    /// Number of readers that would share the cost of a scan.
    pub(crate) sharers: u64,
}

/// How to read the wanted changes of a range of revisions.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) revs: Range<Revision>,
    /// All wanted changes in revision order, or `None` if a scan is cheaper.
    pub(crate) found: Option<Vec<Location>>,
}

/// Counts the entries and changes that a read visits, and stops a fast read that takes too long.
#[derive(Debug)]
pub(crate) struct Steps {
    pub(crate) count: usize,
    pub(crate) mode: ReadMode,
}

/// A change that a scan has visited.
#[derive(Debug)]
pub(crate) struct Scanned {
    pub(crate) rev: Revision,
    /// Size of the record in bytes.
    pub(crate) size: usize,
    /// `None` if the change is not wanted.
    pub(crate) record: Option<Record>,
}

/// Reads records in ascending order of their revisions. Neighboring records share one read of their
/// page.
#[derive(Debug)]
pub(crate) struct RecordReader<'a> {
    files: &'a FileSet,
    /// The end of the span of the file that was read last, and the position in that file.
    cursor: Option<(Revision, Cursor)>,
    mode: ReadMode,
}

impl Location {
    pub(crate) fn of(key: &[u8], entry: &IndexEntry) -> Self {
        Self { rev: entry.rev, size: entry.size, checksum: Some(entry.checksum(key)) }
    }
}

impl Search<'_> {
    pub(crate) const fn wants(&self, is_deletion: bool) -> bool {
        if is_deletion { self.has_deletions } else { self.has_puts }
    }
}

impl Steps {
    pub(crate) fn add(&mut self, steps: usize) -> io::Result<()> {
        self.count += steps;
        if self.count > FAST_STEPS_MAX { self.mode.allow_waiting() } else { Ok(()) }
    }
}

fn cost_of_scan(log_files: &[ValueLogFile]) -> u64 {
    let cost = |it: &ValueLogFile| it.record_bytes() + it.table.metadata.entries * RECORD_COST;
    log_files.iter().map(cost).sum()
}

/// Estimates the cost of reading only the records at `found`, which must be in revision order. Each
/// takes a page, but no file is read more than once.
fn cost_of_reads(log_files: &[ValueLogFile], mut found: &[Location]) -> u64 {
    let mut cost = 0;
    for log_file in log_files {
        let in_file;
        (in_file, found) = found.split_at(found.partition_point(|it| it.rev < log_file.end));
        let page_bytes = log_file.table.storage.options.page_bytes as u64;
        let bytes: u64 = in_file.iter().map(|it| page_bytes.max(it.size.into())).sum();
        cost += bytes.min(cost_of_scan(std::slice::from_ref(log_file)));
    }
    cost
}

impl FileSet {
    /// Returns the value-log files whose spans overlap `revs`.
    fn log_files_of(&self, revs: &Range<Revision>) -> &[ValueLogFile] {
        let later = &self.log_files[self.log_file_at(revs.start)..];
        let before_last = later.partition_point(|log_file| log_file.end < revs.end);
        &later[..later.len().min(before_last + 1)]
    }

    /// Returns a plan that starts at `search.revs.start`. It ends early if there are too many
    /// changes to remember. A plan to scan extends to the end of its last file.
    pub(crate) fn plan(&self, search: &Search<'_>, steps: &mut Steps) -> io::Result<Plan> {
        let mut revs = search.revs.clone();
        let scan = |revs: Range<Revision>| {
            let end = self.log_files_of(&revs).last().map_or(revs.end, |last| last.end);
            Plan { revs: revs.start..end.max(revs.end), found: None }
        };
        let is_too_costly = |cost: u64, scan_cost| cost.saturating_mul(search.sharers) >= scan_cost;

        let wanted = Summary::of_revisions(revs.start.main, revs.end.main);
        let mut versions = self.index.versions(search.keys, wanted, steps.mode)?;
        let mut scan_cost = cost_of_scan(self.log_files_of(&revs));
        let mut cost = 0;
        let mut found: Vec<Location> = Vec::new();
        while versions.key().is_some_and(|key| !search.keys.is_before(key)) {
            steps.add(1)?;
            cost += INDEX_ENTRY_COST;
            if is_too_costly(cost, scan_cost) {
                return Ok(scan(revs));
            }
            if let Some(entry) = versions.next_within(&revs)?
                && search.wants(entry.is_tombstone())
            {
                found.push(Location::of(versions.consumed_key(), &entry));
            }
            // Keep the earlier half, and leave the later revisions to the next plan.
            if found.len() == 2 * search.found_max {
                let (_, first_dropped, _) =
                    found.select_nth_unstable_by_key(search.found_max, |it| it.rev);
                revs.end = first_dropped.rev;
                found.truncate(search.found_max);
                scan_cost = cost_of_scan(self.log_files_of(&revs));
            }
        }
        // Two changes with the same position would keep the reader from advancing.
        if revs.is_empty() {
            return Err(self.corruption_error("two index entries have the same revision"));
        }

        found.sort_unstable_by_key(|it| it.rev);
        if is_too_costly(cost_of_reads(self.log_files_of(&revs), &found), scan_cost) {
            return Ok(scan(revs));
        }
        found.shrink_to_fit();
        Ok(Plan { revs, found: Some(found) })
    }

    /// Returns the versions of `keys` in `revs` that `wants` accepts, in no particular order and without their
    /// values. Returns `None` if more than `visited_max` index entries would have to be visited.
    pub(crate) fn search_versions(
        &self,
        keys: &Keys,
        revs: &Range<Revision>,
        visited_max: usize,
        wants: impl Fn(&[u8]) -> bool,
    ) -> io::Result<Option<Vec<(Revision, Record)>>> {
        let wanted = Summary::of_revisions(revs.start.main, revs.end.main);
        let mut versions = self.index.versions(keys, wanted, ReadMode::Streaming)?;
        let mut found = Vec::new();
        let mut bytes = 0;
        while versions.key().is_some_and(|key| !keys.is_before(key)) {
            let entry = versions.next_within(revs)?;
            let key = versions.consumed_key();
            bytes += key.len().max(INDEX_ENTRY_COST as usize);
            if bytes > visited_max * INDEX_ENTRY_COST as usize {
                return Ok(None);
            }
            if let Some(entry) = entry.filter(|_| wants(key)) {
                found.push((entry.rev, Record::without_value(key, entry.meta)));
            }
        }
        Ok(Some(found))
    }

    /// Visits the changes of `revs` in order. A record is copied only if `wants` accepts its key
    /// and whether it is a tombstone.
    ///
    /// `revs` must start above the GC watermark, because value-log GC may have dropped older
    /// records.
    pub(crate) fn scan_changes<'a>(
        &'a self,
        revs: Range<Revision>,
        mode: ReadMode,
        wants: impl Fn(&[u8], bool) -> bool + 'a,
    ) -> impl Iterator<Item = io::Result<Scanned>> + 'a {
        let mut cursor = ValueLogCursor::new(self.log_files_of(&revs), mode);
        let mut next = revs.start;
        let mut read = move || {
            let found = cursor.seek(next)?;
            let Some((log_file, entry)) = found.filter(|(_, entry)| entry.key.rev < revs.end)
            else {
                return Ok(None);
            };
            let (rev, bytes) = (entry.key.rev, entry.value);
            next = rev.next();
            // The sub revision has saturated, which only happens in a corrupt file. Continuing
            // would read the same entry forever.
            let Some(key) = Record::encoded_key(bytes).filter(|_| next != rev) else {
                return Err(log_file.missing(rev));
            };
            let mut record = None;
            if wants(key, Record::is_encoded_tombstone(bytes)) {
                record = Some(log_file.verified(Record::from_bytes(bytes), rev, None)?);
            }
            Ok(Some(Scanned { rev, size: bytes.len(), record }))
        };
        iter::from_fn(move || read().transpose())
    }

    pub(crate) const fn record_reader(&self, mode: ReadMode) -> RecordReader<'_> {
        RecordReader { files: self, cursor: None, mode }
    }
}

impl RecordReader<'_> {
    /// Starts the disk reads for these records, so that they overlap.
    pub(crate) fn prefetch(&self, revs: impl ExactSizeIterator<Item = Revision>) -> io::Result<()> {
        if revs.len() < 2 || self.mode == ReadMode::Fast {
            return Ok(());
        }
        for rev in revs {
            let log_file = self.files.log_file_of(rev)?;
            if log_file.cached(rev).is_none() {
                log_file.table.prefetch(key_of(rev), None, self.mode)?;
            }
        }
        Ok(())
    }

    pub(crate) fn read(&mut self, location: &Location) -> io::Result<Record> {
        let Location { rev, checksum, .. } = *location;
        let log_file = self.files.log_file_of(rev)?;
        if let Some(record) = log_file.cached(rev) {
            return Ok(record);
        }
        let record = match self.seek(log_file, rev) {
            Ok(found) => log_file.verified(found, rev, checksum)?,
            Err(error) if self.mode == ReadMode::Fast => return Err(error),
            Err(error) => {
                checksum.and_then(|it| log_file.record_in_corrupt_page(rev, it)).ok_or(error)?
            }
        };
        if self.mode == ReadMode::Blocking {
            log_file.add_to_cache(rev, &record);
        }
        Ok(record)
    }

    fn seek(&mut self, log_file: &ValueLogFile, rev: Revision) -> io::Result<Option<Record>> {
        let mut cursor = match self.cursor.take() {
            Some((end, cursor)) if end == log_file.end => cursor,
            _ => Cursor::new(&log_file.table, key_of(rev), self.mode)?,
        };
        cursor.seek(key_of(rev))?;
        let entry = cursor.entry().filter(|entry| entry.key.rev == rev);
        let found = entry.and_then(|entry| Record::from_bytes(entry.value));
        self.cursor = Some((log_file.end, cursor));
        Ok(found)
    }
}
