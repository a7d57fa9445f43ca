//! Reads what remains of a checkpoint's corrupt files, and describes what is unreadable.
//!
//! A gap in the value log is a range of revisions. A gap in an index file is a range of keys,
//! within the revisions that the file covers. `mvcc/salvage/` draws the conclusions from them.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use raftwright_replica::{ListedFile, StateFiles};

use super::index::Index;
use super::index_file::{IndexFile, bound_of};
use super::sorted_run::SortedRunWriter;
use super::sstable::{Found, Gap, SsTable, TableKind, TableMetadata};
use super::{IndexEntry, MergeIterator, ReadMode, Revision, Storage, checksum_of};
use crate::snapshot_codec::corruption_error;
use crate::{Keys, RECORD_BYTES, Record};

/// Receives the number of bytes read so far, and the total.
type Progress<'a> = &'a dyn Fn(u64, u64);

/// The readable parts of a checkpoint's index and value log.
#[derive(Debug, Default)]
pub(crate) struct Remains {
    /// A copy of the index, with only its readable entries.
    index: Index,
    index_gaps: Vec<IndexGaps>,
    /// The value-log files, each with the revisions for which it can have records.
    log_files: Vec<(Range<Revision>, Arc<SsTable>)>,
    /// The number of keys at the checkpoint. It comes from the checkpoint itself, so it is exact.
    pub(crate) key_count: i64,
}

/// The gaps of one index file.
#[derive(Debug)]
struct IndexGaps {
    file: Arc<IndexFile>,
    /// The revisions of the file's entries.
    revisions: Range<Revision>,
    /// The gaps in key order.
    gaps: Vec<Gap>,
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
        let mut old = Index::default();
        for ListedFile { file, span, label } in files {
            let malformed = || corruption_error("the metadata of an SSTable is malformed");
            let (metadata, label) = TableMetadata::decode(&label).ok_or_else(malformed)?;
            let table = SsTable::open(file, metadata, storage);
            match metadata.kind {
                TableKind::ValueLog => {
                    let span = span.ok_or_else(malformed)?;
                    let start = Revision::from_number(span.start).max(metadata.lowest);
                    let end = Revision::from_number(span.end).min(metadata.highest.next());
                    remains.log_files.push((start..end, table));
                }
                TableKind::Index => old.push_listed(table, label).ok_or_else(malformed)?,
            }
        }

        let total = old.bytes();
        let mut done = 0;
        for run in old.runs() {
            let mut copy = SortedRunWriter::new(dir, storage, u64::MAX);
            for file in &run.files {
                remains.copy_index_file(file, &mut copy, &|read| progress(done + read, total))?;
                done += file.bytes();
            }
            remains.index.push_flushed(copy.finish()?);
        }
        Ok(remains)
    }

    /// Adds the readable entries of `file` to `copy`, and notes its gaps.
    fn copy_index_file(
        &mut self,
        file: &Arc<IndexFile>,
        copy: &mut SortedRunWriter,
        progress: &dyn Fn(u64),
    ) -> io::Result<()> {
        let metadata = &file.table.metadata;
        let mut gaps = Vec::new();
        file.table.walk(progress, &mut |found| match found {
            Found::Entry(entry) => {
                copy.push(entry.key.bytes, &file.table.decode_index_entry(entry)?, entry.weight)
            }
            Found::Gap(gap) => {
                gaps.push(gap);
                Ok(())
            }
        })?;
        self.key_count += metadata.weight;
        if !gaps.is_empty() {
            let revisions = metadata.highest.inverted()..metadata.lowest.inverted().next();
            self.index_gaps.push(IndexGaps { file: Arc::clone(file), revisions, gaps });
        }
        Ok(())
    }

    /// Returns an iterator over the readable index entries.
    pub(crate) fn versions(&self) -> io::Result<MergeIterator> {
        self.index.all_versions()
    }

    /// Returns the newest readable index entry of `key`.
    fn newest(&self, key: &[u8]) -> io::Result<Option<IndexEntry>> {
        self.index.get(key, u64::MAX, ReadMode::Blocking)
    }

    /// Returns the ranges of revisions in which the index may have lost a version of `key` that is
    /// newer than its readable versions. If there are none, the index is right about the key.
    pub(crate) fn hidden_versions(&self, key: &[u8]) -> io::Result<Vec<Range<Revision>>> {
        let mut hidden = Vec::new();
        for IndexGaps { file, revisions, gaps } in &self.index_gaps {
            if !(&*file.first..=&*file.last).contains(&bound_of(key)) {
                continue;
            }
            let ends_before = |gap: &Gap| gap.before.as_ref().is_some_and(|(end, _)| **end < *key);
            // A file has the newest version of a key first. A gap that follows a readable version of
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
        let keys = |file: &IndexFile, gap: &Gap| {
            let first = gap.after.as_ref().map_or(&file.first[..], |(key, _)| key);
            let first = Bytes::copy_from_slice(first);
            match &gap.before {
                Some((last, _)) => Keys::Between(first, [&last[..], b"\0"].concat().into()),
                None => file.keys_from(first),
            }
        };
        self.index_gaps.iter().flat_map(move |IndexGaps { file, revisions, gaps }| {
            gaps.iter().map(move |gap| (keys(file, gap), revisions))
        })
    }

    /// Passes the intact records and the gaps of the value log to `visit`, in revision order.
    pub(crate) fn read_value_log(
        &self,
        progress: Progress<'_>,
        visit: &mut dyn FnMut(Logged) -> io::Result<()>,
    ) -> io::Result<()> {
        let total = self.log_files.iter().map(|(_, table)| table.file.bytes()).sum();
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
            done += table.file.bytes();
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
                && checksum_of(&record) == entry.checksum(key)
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
