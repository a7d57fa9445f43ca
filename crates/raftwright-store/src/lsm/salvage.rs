//! Reads what remains of a checkpoint's corrupt files, and describes what is unreadable.
//!
//! A gap in the value log is a range of revisions. A gap in a sorted run is a range of keys, within
//! the revisions that the run covers. `mvcc/salvage/` draws the conclusions from them.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use raftwright_server::{ListedFile, StateFiles, Writing};

use super::sorted_run::SortedRun;
use super::sstable::{CorruptTable, Found, Gap, SsTableWriter, TableKind, TableMetadata};
use super::{
    FileSet, IndexEntry, IndexKind, MergeIterator, ReadMode, Revision, Storage, checksum_of,
};
use crate::snapshot_codec::damage_error;
use crate::{Keys, RECORD_BYTES, Record};

/// Receives the number of bytes read so far, and the total.
type Progress<'a> = &'a dyn Fn(u64, u64);

/// The readable parts of a checkpoint's index and value log.
#[derive(Debug, Default)]
pub(crate) struct Remains {
    /// Copies of the sorted runs, with only their readable entries.
    index: FileSet,
    /// The gaps of each sorted run that has any, in key order, with the revisions of that run.
    index_gaps: Vec<(Range<Revision>, Vec<Gap>)>,
    /// The value-log files, each with the revisions for which it can have records.
    log_files: Vec<(Range<Revision>, CorruptTable)>,
    /// The number of keys at the checkpoint. It comes from the checkpoint itself, so it is exact.
    pub(crate) key_count: i64,
}

/// What [`Remains::read_value_log`] finds.
pub(crate) enum Logged {
    Record(Revision, Record),
    /// Any record of these revisions may be missing. Those that could be verified follow.
    Gap(Range<Revision>),
}

impl Remains {
    /// Copies the readable entries of the index to new files in `dir`.
    pub(crate) fn open(
        files: Vec<ListedFile>,
        dir: &StateFiles,
        storage: &Arc<Storage>,
        progress: Progress<'_>,
    ) -> io::Result<Self> {
        let mut remains = Self::default();
        let mut runs = Vec::new();
        for ListedFile { file, span, label } in files {
            let malformed = || damage_error("the metadata of an SSTable is malformed");
            let metadata = TableMetadata::decode(&label).ok_or_else(malformed)?;
            let table = CorruptTable::new(file, metadata, storage);
            match metadata.kind {
                TableKind::ValueLog => {
                    let span = span.ok_or_else(malformed)?;
                    let start = Revision::from_number(span.start).max(metadata.lowest);
                    let end = Revision::from_number(span.end).min(metadata.highest.next());
                    remains.log_files.push((start..end, table));
                }
                TableKind::Keys => runs.push((metadata, table)),
                // The index of leased keys repeats a part of the main index.
                TableKind::Leased | TableKind::Spool => {}
            }
        }

        let total = runs.iter().map(|(_, table)| table.bytes()).sum();
        let mut done = 0;
        for (metadata, table) in runs {
            let mut copy = SsTableWriter::new(TableKind::Keys, dir, Writing::Cached, storage);
            let mut gaps = Vec::new();
            table.walk(&|read| progress(done + read, total), &mut |found| {
                match found {
                    Found::Entry(entry) => copy.push(entry)?,
                    Found::Gap(gap) => gaps.push(gap),
                }
                Ok(())
            })?;
            done += table.bytes();
            remains.index.runs_mut(IndexKind::Keys).extend(copy.finish()?.map(SortedRun));
            remains.key_count += metadata.weight;
            if !gaps.is_empty() {
                let revisions = metadata.highest.inverted()..metadata.lowest.inverted().next();
                remains.index_gaps.push((revisions, gaps));
            }
        }
        Ok(remains)
    }

    /// Returns an iterator over the readable index entries.
    pub(crate) fn versions(&self) -> io::Result<MergeIterator> {
        self.index.versions(IndexKind::Keys, b"", u64::MAX, ReadMode::Streaming)
    }

    /// Returns the newest readable index entry of `key`.
    fn newest(&self, key: &[u8]) -> io::Result<Option<IndexEntry>> {
        self.index.get(key, u64::MAX, ReadMode::Blocking)
    }

    /// Returns the ranges of revisions in which the index may have lost a version of `key` that is
    /// newer than its readable versions. If there are none, the index is right about the key.
    pub(crate) fn hidden_versions(&self, key: &[u8]) -> io::Result<Vec<Range<Revision>>> {
        let mut hidden = Vec::new();
        for (revisions, gaps) in &self.index_gaps {
            let ends_before = |gap: &Gap| gap.before.as_ref().is_some_and(|(end, _)| **end < *key);
            // A run has the newest version of a key first. A gap that follows a readable version of
            // the key can therefore only hide older versions.
            if let Some(gap) = gaps.get(gaps.partition_point(ends_before))
                && gap.after.as_ref().is_none_or(|(start, _)| **start < *key)
                && gap.may_contain(key)
            {
                hidden.push(revisions.clone());
            }
        }
        if !hidden.is_empty()
            && let Some(newest) = self.newest(key)?
        {
            for revisions in &mut hidden {
                revisions.start = revisions.start.max(newest.rev.next());
            }
            hidden.retain(|revisions| !revisions.is_empty());
        }
        Ok(hidden)
    }

    /// Returns the keys and the revisions that each gap of the index may have covered.
    pub(crate) fn index_gaps(&self) -> impl Iterator<Item = (Keys, &Range<Revision>)> {
        let keys = |gap: &Gap| {
            let first = gap.after.as_ref().map_or_else(Bytes::new, |(key, _)| key.clone().into());
            match &gap.before {
                Some((last, _)) => Keys::Between(first, [&last[..], b"\0"].concat().into()),
                None => Keys::From(first),
            }
        };
        self.index_gaps
            .iter()
            .flat_map(move |(revisions, gaps)| gaps.iter().map(move |gap| (keys(gap), revisions)))
    }

    /// Passes the intact records and the gaps of the value log to `visit`, in revision order.
    pub(crate) fn read_value_log(
        &self,
        progress: Progress<'_>,
        visit: &mut dyn FnMut(Logged) -> io::Result<()>,
    ) -> io::Result<()> {
        let total = self.log_files.iter().map(|(_, table)| table.bytes()).sum();
        let mut done = 0;
        for (span, table) in &self.log_files {
            table.walk(&|read| progress(done + read, total), &mut |found| match found {
                Found::Entry(entry) if !span.contains(&entry.key.rev) => Ok(()),
                Found::Entry(entry) => {
                    let rev = entry.key.rev;
                    visit(match Record::from_bytes(entry.value) {
                        Some(record) => Logged::Record(rev, record),
                        None => Logged::Gap(rev..rev.next()),
                    })
                }
                Found::Gap(gap) => {
                    let start = gap.after.as_ref().map_or(span.start, |(_, rev)| rev.next());
                    let end = gap.before.as_ref().map_or(span.end, |(_, rev)| *rev);
                    let revisions = start.max(span.start)..end.min(span.end);
                    if revisions.is_empty() {
                        return Ok(());
                    }
                    visit(Logged::Gap(revisions.clone()))?;
                    self.find_records(&table.contents(&gap), revisions, visit)
                }
            })?;
            done += table.bytes();
        }
        Ok(())
    }

    /// Searches the bytes of corrupt pages for records that match their checksum in the index. One
    /// flipped bit then costs one record, and not all records in its page.
    fn find_records(
        &self,
        mut bytes: &[u8],
        mut revisions: Range<Revision>,
        visit: &mut dyn FnMut(Logged) -> io::Result<()>,
    ) -> io::Result<()> {
        while !bytes.is_empty() {
            if let Some(key) = key_of_put(bytes, &revisions)
                && let Some(entry) = self.newest(key)?
                && revisions.contains(&entry.rev)
                && let Some((record, rest)) = bytes.split_at_checked(entry.size as usize)
                && let Some(record) = Record::from_bytes(record)
                && checksum_of(&record) == entry.checksum
                && record.meta() == entry.meta
            {
                visit(Logged::Record(entry.rev, record))?;
                revisions.start = entry.rev.next();
                bytes = rest;
            } else {
                bytes = &bytes[1..];
            }
        }
        Ok(())
    }
}

/// Returns the key if `bytes` could start with the record of a put at one of the `revisions`.
fn key_of_put<'a>(bytes: &'a [u8], revisions: &Range<Revision>) -> Option<&'a [u8]> {
    let (mut header, rest) = bytes.split_at_checked(RECORD_BYTES)?;
    let (created, modified) = (header.get_u64_le(), header.get_u64_le());
    if !(revisions.start.main..=revisions.end.main).contains(&modified)
        || !(1..=modified).contains(&created)
    {
        return None;
    }
    let (_version, _lease) = (header.get_u64_le(), header.get_u64_le());
    rest.get(..header.get_u32_le() as usize)
}
