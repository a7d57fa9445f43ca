//! The files of the map at one moment, and the reads that span them.

use std::io;
use std::iter;
use std::sync::Arc;

use raftwright_server::{ListedFile, Span};

use super::run::{IndexEntry, Run};
use super::segment::{Segment, SegmentCursor, key_of};
use super::table::{KeyHash, Kind, Label, Table};
use super::{Address, FlushPoint, MergedRuns, ReadMode, Storage};
use crate::snapshot_codec::damage_error;
use crate::{Keys, Record};

/// One of the two lists of runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Index {
    /// All keys.
    Keys,
    /// The keys while they have a lease. Here a key is created when it gets one, and deleted when it has none any more.
    Leased,
}

/// Files with all changes up to a point.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileSet {
    /// In the order of their addresses.
    pub(super) segments: Vec<Segment>,
    /// The runs of each [`Index`], the oldest first.
    runs: [Vec<Run>; 2],
    pub(crate) point: FlushPoint,
}

impl Index {
    pub(super) const ALL: [Self; 2] = [Self::Keys, Self::Leased];

    pub(super) const fn kind(self) -> Kind {
        match self {
            Self::Keys => Kind::Keys,
            Self::Leased => Kind::Leased,
        }
    }
}

impl FileSet {
    /// Opens the files that a checkpoint lists.
    pub(crate) fn open(
        files: Vec<ListedFile>,
        point: FlushPoint,
        storage: &Arc<Storage>,
    ) -> io::Result<Self> {
        let mut set = Self { point, ..Self::default() };
        for ListedFile { file, span, label } in files {
            let label = Label::decode(&label)
                .ok_or_else(|| damage_error("the label of a file is malformed"))?;
            let table = Table::open(file, label, storage)?;
            match (label.kind, span.map(|span| Address::from_number(span.end))) {
                (Kind::Segment, Some(end))
                    if set.segments.last().map_or(Address::default(), |last| last.end) < end =>
                {
                    set.segments.push(Segment { table, end });
                }
                (Kind::Segment, _) => return Err(damage_error("the segments are not in order")),
                (Kind::Keys, _) => set.runs_mut(Index::Keys).push(Run(table)),
                (Kind::Leased, _) => set.runs_mut(Index::Leased).push(Run(table)),
                (Kind::Spool, _) => return Err(damage_error("a spool is no file of the map")),
            }
        }
        if set.segments.last().is_some_and(|last| last.end > point.end) {
            return Err(damage_error("a segment is newer than the map"));
        }
        Ok(set)
    }

    /// Returns the list for a checkpoint. `sequence` tells these addresses from those of another map.
    pub(crate) fn list(&self, sequence: u64) -> Vec<ListedFile> {
        let segments = self.spans().map(|(start, segment)| {
            let span = Span { sequence, start: start.to_number(), end: segment.end.to_number() };
            segment.table.listed(Some(span))
        });
        segments.chain(self.runs.iter().flatten().map(|run| run.0.listed(None))).collect()
    }

    /// Returns each segment with the start of its span.
    fn spans(&self) -> impl Iterator<Item = (Address, &Segment)> {
        let ends = self.segments.iter().map(|segment| segment.end);
        iter::once(Address::default()).chain(ends).zip(&self.segments)
    }

    pub(super) fn runs(&self, index: Index) -> &[Run] {
        &self.runs[index as usize]
    }

    pub(super) const fn runs_mut(&mut self, index: Index) -> &mut Vec<Run> {
        &mut self.runs[index as usize]
    }

    /// Returns the number of versions in the index, needed or not.
    pub(crate) fn entries(&self) -> u64 {
        self.runs(Index::Keys).iter().map(Run::entries).sum()
    }

    /// Returns the newest version of a key up to a revision, which may be its deletion.
    pub(crate) fn get(
        &self,
        key: &[u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<Option<IndexEntry>> {
        let hash = KeyHash::of(key);
        let mut newest_first = self.runs(Index::Keys).iter().rev();
        newest_first.find_map(|run| run.get(key, hash, revision, mode).transpose()).transpose()
    }

    /// Returns the number of some keys at a revision.
    pub(crate) fn count(&self, keys: &Keys, revision: u64, mode: ReadMode) -> io::Result<i64> {
        let mut runs = self.runs(Index::Keys).iter();
        runs.try_fold(0_i64, |sum, run| Ok(sum.wrapping_add(run.count(keys, revision, mode)?)))
    }

    /// Returns about the number of some keys, without reading the disk.
    pub(crate) fn estimate_count(&self, keys: &Keys) -> i64 {
        self.runs(Index::Keys).iter().map(|run| run.estimate_count(keys)).fold(0, i64::wrapping_add)
    }

    /// Returns the versions in an index from a key on. Those after the revision may be left out.
    pub(crate) fn versions(
        &self,
        index: Index,
        first: &[u8],
        revision: u64,
        mode: ReadMode,
    ) -> io::Result<MergedRuns> {
        let runs = self.runs(index).iter().filter(|run| run.first_revision() <= revision);
        MergedRuns::new(runs, first, mode)
    }

    /// Returns the position of the segment whose span has an address; the number of segments if there is none.
    pub(super) fn segment_at(&self, address: Address) -> usize {
        self.segments.partition_point(|segment| segment.end <= address)
    }

    fn segment_of(&self, address: Address) -> io::Result<&Segment> {
        let segment = self.segments.get(self.segment_at(address));
        segment.ok_or_else(|| self.damage("the index names a record that no segment has"))
    }

    /// Reports damage that cannot be traced to one file. The runs are blamed, because a catch-up replaces all of them.
    fn damage(&self, what: &str) -> io::Error {
        self.runs(Index::Keys).last().map_or_else(|| damage_error(what), |run| run.0.damage(what))
    }

    /// Returns the record that an entry of the index names.
    pub(crate) fn record(&self, entry: &IndexEntry, mode: ReadMode) -> io::Result<Record> {
        self.segment_of(entry.address)?.record(entry, mode)
    }

    /// Lets the disk begin to read a record, unless it is cached. Many such reads overlap.
    pub(crate) fn prefetch(&self, entry: &IndexEntry, mode: ReadMode) -> io::Result<()> {
        let segment = self.segment_of(entry.address)?;
        if segment.cached(entry.address).is_some() {
            return Ok(());
        }
        segment.table.prefetch(key_of(entry.address), mode)
    }

    /// Returns the records at these addresses, which must be in order. Each must have the checksum beside it.
    pub(crate) fn records_at(
        &self,
        wanted: Vec<(Address, u32)>,
    ) -> impl Iterator<Item = io::Result<Record>> {
        let mut cursor = SegmentCursor::new(&self.segments, ReadMode::Streaming);
        wanted.into_iter().map(move |(address, checksum)| {
            let found =
                cursor.seek(address)?.and_then(|(_, entry)| Record::from_bytes(entry.value));
            self.segment_of(address)?.verified(found, address, Some(checksum))
        })
    }

    /// Returns the records of the changes of some keys after a revision, up to another one. The first revision must not
    /// be below the horizon.
    pub(crate) fn changes<'a>(
        &'a self,
        keys: &'a Keys,
        after: u64,
        until: u64,
        mode: ReadMode,
    ) -> impl Iterator<Item = io::Result<Record>> + 'a {
        let mut next = Address::after(after);
        let first = self.segment_at(next);
        let last = self
            .segment_at(Address::after(until))
            .saturating_add(1)
            .clamp(first, self.segments.len());
        let mut cursor = SegmentCursor::new(&self.segments[first..last], mode);
        let mut read = move || loop {
            let found = cursor.seek(next)?;
            let Some((segment, entry)) =
                found.filter(|(_, entry)| entry.key.address.revision <= until)
            else {
                return Ok(None);
            };
            let address = entry.key.address;
            next = address.next();
            let record = segment.verified(Record::from_bytes(entry.value), address, None)?;
            if next == address {
                return Err(segment.missing(address));
            }
            if keys.contains(record.key()) {
                return Ok(Some(record));
            }
        };
        iter::from_fn(move || read().transpose())
    }

    /// Returns the bytes that the changes after a revision add to the history.
    pub(crate) fn history_bytes_after(&self, revision: u64) -> io::Result<u64> {
        let first = Address::after(revision);
        let later = self.spans().skip(self.segment_at(first));
        later.map(|(start, segment)| segment.history_bytes_from(start.max(first))).sum()
    }

    /// Returns a revision up to which a compaction leaves at most this many bytes of history in the files. It reads no
    /// file, so it is the end of a segment.
    pub(crate) fn compaction_to_fit(&self, bytes_max: u64) -> Option<u64> {
        let mut bytes = 0;
        let too_much = self.segments.iter().rfind(|segment| {
            bytes += segment.table.label.weight.unsigned_abs();
            bytes > bytes_max
        });
        too_much.map(|segment| segment.end.revision - u64::from(segment.end.place == 0))
    }
}
