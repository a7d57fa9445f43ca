//! Reads the past backward, beyond the last compaction: who has changed which keys, and what they were before.
//!
//! A list of changes passes through four regions, each of which is read differently:
//!
//! ```text
//! region                   where                       how
//! newest                   memtables                   scan
//! up to the last flush     live files                  search of the index, or a scan if that is cheaper
//! up to the compaction     live and kept files         scan
//! up to `listed_after`     live files                  like the second, but only what was current at the compaction
//! ```
//!
//! Each page does a bounded amount of work, and the next one continues at a position. Listing a history thus
//! takes linear time, and holds nothing on the server.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::authors::{Attribution, Authors, Block, ClosedBlock};
use crate::command::past::{Bounds, ChangesQuery, PastAnswer, PastQuery, Position, Wanted};
use crate::dates::{DateSearch, Moment};
use crate::lsm::{KeptView, LsmTree, ReadMode, Revision};
use crate::reverts::Reverts;
use crate::{Keys, Query, Store, StoreAnswer, StoreRejection};

use super::history::ChangeId;
use super::layers::Layers;
use super::leases::SharedLeases;
use super::{BATCH_BYTES, RECORD_BYTES, Record};

/// A page ends after work that is equivalent to scanning this many bytes.
const WORK_MAX: usize = 32 << 20;

/// The work for visiting a record in addition to its bytes, and for looking up a key in the index.
const RECORD_WORK: usize = 128;
const LOOKUP_WORK: usize = 2048;

/// A search of the index gives way to a scan after this many entries.
const SEARCHED_MAX: usize = 32_768;

/// A memtable can only be read forward, so it is read backward in windows of this many changes.
const WINDOW: u64 = 1024;

/// The past of a store as of one revision. Another thread can read it while the store continues.
#[derive(Debug)]
pub struct PastView {
    layers: Layers,
    tree: Option<Arc<LsmTree>>,
    /// The bounds for a user who may not read the kept history.
    bounds: Bounds,
    authors: Authors,
    reverts: Reverts,
    leases: Arc<SharedLeases>,
}

/// One query that is being answered.
struct Reading<'a> {
    view: &'a PastView,
    kept: KeptView,
    bounds: Bounds,
    with_compacted: bool,
}

/// A page of changes that is being filled.
struct Page<'a> {
    view: &'a PastView,
    query: &'a ChangesQuery,
    /// Up to this revision, a change is listed only if it was current at the compaction.
    listed_after: u64,
    changes: Vec<(Position, Record)>,
    bytes: u64,
    work: usize,
    scans: bool,
}

impl Store {
    /// Returns a view that answers [`Query::Past`] and [`Query::Attributions`].
    #[must_use]
    pub fn past_view(&self) -> PastView {
        let map = &self.map;
        let (base, newest) = (map.base(), map.revision);
        PastView {
            layers: map.layers.copy_after(0),
            tree: map.flusher.as_ref().map(|flusher| Arc::clone(&flusher.tree)),
            bounds: Bounds { reach: base, listed_after: map.oldest, compacted: base, newest },
            authors: self.authors.clone(),
            reverts: self.reverts.clone(),
            leases: Arc::clone(&map.leases),
        }
    }
}

impl PastView {
    /// Runs a query. This may block on disk I/O.
    #[must_use]
    pub fn ask(&self, query: &Query) -> StoreAnswer {
        let with_compacted = !matches!(query, Query::Past { with_compacted: false, .. });
        loop {
            let tree = self.tree.as_ref().filter(|_| with_compacted);
            let kept = KeptView::of(tree, self.bounds.compacted);
            let listed_after = kept.reach.min(self.bounds.listed_after);
            let bounds = Bounds { reach: kept.reach, listed_after, ..self.bounds };
            let mut reading = Reading { view: self, kept, bounds, with_compacted };
            match reading.answer(query) {
                Ok(answer) => return answer,
                // The next attempt reaches less far, and does not need the file that is gone.
                Err(_) if reading.kept.is_outdated() => {}
                Err(_) => return StoreAnswer::Rejected(StoreRejection::Unreadable),
            }
        }
    }

    /// Returns `true` if `record` was the version of its key when the history was compacted.
    fn has_survived(&self, record: &Record) -> io::Result<bool> {
        let version = self.layers.get(record.key(), self.bounds.compacted, ReadMode::Streaming)?;
        Ok(version.is_some_and(|it| it.meta() == record.meta()))
    }
}

impl Reading<'_> {
    fn answer(&mut self, query: &Query) -> io::Result<StoreAnswer> {
        let query = match query {
            Query::Past { query, .. } => query,
            Query::Attributions { revisions, with_authors } => {
                return self.attributions(revisions, *with_authors).map(StoreAnswer::Attributions);
            }
            _ => return Ok(StoreAnswer::Rejected(StoreRejection::Malformed)),
        };
        let answer = match query {
            PastQuery::Changes(query) => self.changes(query)?,
            PastQuery::Records(keys, wanted) => PastAnswer::Records(self.records(keys, wanted)?),
            PastQuery::Moment { date_ms, now_ms } => {
                PastAnswer::Moment(self.moment(DateSearch::new(*date_ms, *now_ms))?)
            }
            PastQuery::Lease(id) => PastAnswer::Lease(self.view.leases.read().get(*id).is_some()),
            PastQuery::Reverts => PastAnswer::Reverts(self.view.reverts.0.to_vec()),
            PastQuery::Bounds => PastAnswer::Bounds,
        };
        Ok(StoreAnswer::Past(self.bounds, answer))
    }

    fn changes(&mut self, query: &ChangesQuery) -> io::Result<PastAnswer> {
        let view = self.view;
        let lists_all = query.finds_replaced && self.with_compacted;
        let listed_after = if lists_all { 0 } else { self.bounds.listed_after };
        let (changes, scans) = (Vec::new(), query.scans);
        let mut page = Page { view, query, listed_after, changes, bytes: 0, work: 0, scans };

        let start = Revision::after(query.after);
        let mut end = query.before.0.min(Revision::after(self.bounds.newest));
        let mut region_from = |from: Revision| {
            let region = from.max(start)..end;
            end = end.min(region.start);
            Some(region).filter(|region| !region.is_empty())
        };
        let mut stop = None;
        if let Some(revs) = region_from(view.layers.files.point.end) {
            stop = page.scan_memtables(&revs)?;
        }
        let regions = [(view.bounds.listed_after, true), (listed_after, false), (0, true)];
        for (after, is_indexed) in regions {
            if let Some(revs) = region_from(Revision::after(after)).filter(|_| stop.is_none()) {
                stop = if is_indexed {
                    page.search(&revs)?
                } else {
                    page.scan(&mut self.kept, &revs)?
                };
            }
        }
        let next = stop.map(|rev| (Position(rev), page.scans));
        Ok(PastAnswer::Changes { changes: page.changes, next })
    }

    fn records(&mut self, keys: &Keys, wanted: &[Wanted]) -> io::Result<Vec<Option<Record>>> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for wanted in wanted {
            let record = self.record(*wanted)?.filter(|record| keys.contains(record.key()));
            bytes += record.as_ref().map_or(0, Record::size);
            if bytes > BATCH_BYTES && !found.is_empty() {
                break;
            }
            found.push(record);
        }
        Ok(found)
    }

    fn record(&mut self, wanted: Wanted) -> io::Result<Option<Record>> {
        let (Wanted::Own(Position(rev)) | Wanted::Replaced(Position(rev))) = wanted;
        let PastView { layers, bounds, .. } = self.view;
        let own = if !(1..=bounds.newest).contains(&rev.main) {
            None
        } else if rev < layers.files.point.end {
            self.kept.record_at(&layers.files, rev)?
        } else {
            let memtable = layers.memtables().rev().find(|memtable| memtable.start <= rev);
            let first = memtable.and_then(|memtable| memtable.changes_from(rev).next());
            first.filter(|(at, _)| *at == rev).map(|(_, change)| change.record.clone())
        };
        let Some(own) = own else { return Ok(None) };
        match wanted {
            Wanted::Own(_) if self.with_compacted || rev.main > bounds.listed_after => {
                Ok(Some(own))
            }
            Wanted::Own(_) => Ok(self.view.has_survived(&own)?.then_some(own)),
            Wanted::Replaced(_) if rev.main <= bounds.compacted => Ok(None),
            Wanted::Replaced(_) => layers.get_record(own.key(), rev.main - 1, ReadMode::Streaming),
        }
    }

    fn attributions(
        &mut self,
        revisions: &[u64],
        with_authors: bool,
    ) -> io::Result<Vec<Option<Attribution>>> {
        let mut block = Block::default();
        let mut found = Vec::new();
        for &revision in revisions {
            let find = |block: &Block| block.find(revision, with_authors);
            // Neighbors are usually in the same block, which is then decoded only once.
            let mut attribution = find(&block);
            if attribution.is_none() {
                block = self.view.authors.blocks_from(revision).next().unwrap_or_default();
                attribution = find(&block);
            }
            if attribution.is_none() {
                self.kept.visit_authors(revision, |first| {
                    block = first.decode().unwrap_or_default();
                    false
                })?;
                attribution = find(&block);
            }
            found.push(attribution);
        }
        Ok(found)
    }

    fn moment(&mut self, mut search: DateSearch) -> io::Result<Moment> {
        let (mut next, mut undated) = (0, self.bounds.newest);
        let mut add = |block: Block| {
            if block.dates().next().is_some() {
                undated = undated.min(block.start().saturating_sub(1));
            }
            block.dates().for_each(|(revision, date_ms)| search.add(revision, date_ms));
        };
        self.kept.visit_authors(0, |block: &ClosedBlock| {
            next = block.end;
            block.decode().map(&mut add);
            true
        })?;
        self.view.authors.blocks_from(next).for_each(add);
        Ok(search.finish(undated))
    }
}

impl Page<'_> {
    /// Adds a change of a selected key, if it is to be listed. Returns `false` once the page is complete.
    fn add(&mut self, rev: Revision, record: Record) -> io::Result<bool> {
        let mut is_listed = rev.main > self.listed_after;
        if !is_listed && !record.is_deleted() {
            self.work += LOOKUP_WORK;
            is_listed = self.view.has_survived(&record)?;
        }
        if is_listed {
            self.bytes += record.size();
            self.changes.push((Position(rev), record));
        }
        Ok(self.has_room())
    }

    const fn has_room(&self) -> bool {
        self.bytes < BATCH_BYTES && self.work < WORK_MAX
    }

    /// Visits an encoded record. Returns `false` once the page is complete.
    fn visit(&mut self, rev: Revision, bytes: &[u8]) -> io::Result<bool> {
        let malformed = || io::Error::from(io::ErrorKind::InvalidData);
        self.work += RECORD_WORK + bytes.len();
        let key = Record::encoded_key(bytes).ok_or_else(malformed)?;
        if !self.query.selection.matches(key) {
            return Ok(self.has_room());
        }
        let without_value = Record::from_bytes(&bytes[..RECORD_BYTES + key.len()]);
        self.add(rev, without_value.ok_or_else(malformed)?)
    }

    // Each of the following reads one region, and returns the position at which the page is complete.

    fn scan_memtables(&mut self, revs: &Range<Revision>) -> io::Result<Option<Revision>> {
        for memtable in self.view.layers.memtables().rev().filter(|it| it.start < revs.end) {
            let [ChangeId(first), ChangeId(mut end)] =
                [revs.start, revs.end].map(|rev| memtable.change_at(rev));
            while first < end {
                let start = end.saturating_sub(WINDOW).max(first);
                let window = (start..end).zip(memtable.history.changes_from(ChangeId(start)));
                for (id, (revision, change)) in Vec::from_iter(window).into_iter().rev() {
                    let rev = memtable.position_of(ChangeId(id), revision);
                    if !self.visit(rev, change.record.as_bytes())? {
                        return Ok(Some(rev));
                    }
                }
                end = start;
            }
        }
        Ok(None)
    }

    fn scan(
        &mut self,
        kept: &mut KeptView,
        revs: &Range<Revision>,
    ) -> io::Result<Option<Revision>> {
        kept.scan_backward(&self.view.layers.files, revs, |rev, bytes| self.visit(rev, bytes))
    }

    fn search(&mut self, revs: &Range<Revision>) -> io::Result<Option<Revision>> {
        let (files, selection) = (&self.view.layers.files, &self.query.selection);
        let mut found = None;
        if !self.scans {
            let wants = |key: &[u8]| selection.matches(key);
            found = files.search_versions(&selection.keys, revs, SEARCHED_MAX, wants)?;
        }
        let Some(mut found) = found else {
            self.scans = true;
            return self.scan(&mut KeptView::default(), revs);
        };
        found.sort_unstable_by_key(|(rev, _)| *rev);
        while let Some((rev, record)) = found.pop() {
            if !self.add(rev, record)? {
                return Ok(Some(rev));
            }
        }
        Ok(None)
    }
}
