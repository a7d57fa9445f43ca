//! Finds the records of a large response without holding them in memory.
//!
//! gRPC needs the length of a response before its first byte. A `ScanCursor` therefore goes through
//! the records twice. The first time, it reads only the index, which has the length of each value.
//! The second time, it reads the records in batches, while the client receives the response.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright::internal::budget::Charge;
use raftwright_store::{
    BATCH_KEYS, Batch, Only, RECORD_BYTES, Range, ReadError, ReadMode, ReadView, Record,
};

use crate::messages::range_request::SortTarget;
use crate::read::sort::{Head, Order, Sort};
use crate::read::source::ViewSource;

/// Maximum size in bytes of the records that one step of a scan finds.
const STEP_BYTES: usize = 128 * 1024;

/// Describes the records that a range request selects.
#[derive(Debug)]
pub(crate) struct RangeSelection {
    /// The ranges to read, in key order. There are several only if parts of the keys are read at
    /// different revisions. Their limits are 0.
    pub(crate) parts: VecDeque<Range>,
    pub(crate) filter: Filter,
    /// `None` for ascending key order.
    pub(crate) order: Option<Order>,
    /// Maximum number of records, or `usize::MAX` if there is no limit.
    pub(crate) limit: usize,
}

/// Lower and upper bounds for the revisions of a record. A bound of 0 means no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) modified: (i64, i64),
    pub(crate) created: (i64, i64),
}

/// A position in a [`RangeSelection`]. Each method that reads does a bounded amount of work, and changes
/// nothing if it fails, so it can be repeated in another [`ReadMode`].
#[derive(Clone, Debug)]
pub(crate) struct ScanCursor {
    /// All parts, for the next pass of a sort.
    parts: VecDeque<Range>,
    /// The parts that the current scan has not read yet.
    rest: VecDeque<Range>,
    has_values: bool,
    filter: Filter,
    /// `None` for key order, and after the last pass.
    sort: Option<Sort>,
    /// The next records, which have been found but not consumed yet.
    pub(crate) found: VecDeque<Head>,
}

/// The records of a response that are read only when they are sent.
#[derive(Debug)]
pub(crate) struct UnreadScan {
    pub(crate) source: Arc<ViewSource>,
    pub(crate) cursor: Mutex<ScanCursor>,
    /// Pays for the memory that the cursor has when it is created.
    pub charge: Mutex<Charge>,
}

/// Records that a range scan has found.
pub(crate) enum Listed<'a> {
    /// These records are in memory.
    Read(Vec<Record>),
    /// Only the record's length is known. All later records of the scan are unread as well.
    Unread { head: &'a Head, pending: &'a Arc<UnreadScan> },
}

/// The next records of a [`UnreadScan`]. The messages of a `RangeStream` take theirs in turn.
#[derive(Clone, Debug)]
pub(crate) struct Unread {
    pub(crate) pending: Arc<UnreadScan>,
    pub(crate) count: usize,
    /// The encoded length of the records, in bytes.
    pub len: usize,
}

/// Moves the start of `parts` to `next`, which is the [`Batch::next`] of the first part.
pub(crate) fn continue_at(parts: &mut VecDeque<Range>, next: Option<Bytes>) {
    match (parts.front_mut(), next) {
        (Some(part), Some(next)) => part.keys = part.keys.starting_at(next),
        _ => {
            parts.pop_front();
        }
    }
}

impl Filter {
    pub(crate) fn passes(self, record: &Record) -> bool {
        let is_between = |revision: u64, (min, max): (i64, i64)| {
            let revision = revision.cast_signed();
            (min == 0 || revision >= min) && (max == 0 || revision <= max)
        };
        is_between(record.mod_revision(), self.modified)
            && is_between(record.create_revision(), self.created)
    }

    pub(crate) fn passes_all(self) -> bool {
        self == Self::default()
    }
}

impl ScanCursor {
    pub(crate) fn new(parts: VecDeque<Range>, filter: Filter, sort: Option<Sort>) -> Self {
        let has_values = parts.iter().any(|part| part.only == Only::All);
        Self { rest: parts.clone(), parts, has_values, filter, sort, found: VecDeque::new() }
    }

    /// Returns `true` if no records are left apart from [`Self::found`].
    pub(crate) fn has_found_all(&self) -> bool {
        self.rest.is_empty() && self.sort.is_none()
    }

    pub(crate) const fn is_sorted(&self) -> bool {
        self.sort.is_some()
    }

    /// Returns the memory of the ranges, in bytes.
    pub(crate) fn part_bytes(&self) -> usize {
        (self.parts.len() + self.rest.len()) * size_of::<Range>()
    }

    /// Returns the memory in bytes that [`Self::find`] may allocate.
    pub(crate) fn working_bytes(&self) -> usize {
        match &self.sort {
            Some(sort) => sort.bytes_max,
            None if self.filter.passes_all() || self.rest.is_empty() => 0,
            None => STEP_BYTES,
        }
    }

    /// Does one step of the search for the next records, of which at most `wanted` are needed. Call
    /// this only if [`Self::found`] is empty, which it may still be afterward. Returns a batch
    /// without records that describes the work.
    pub(crate) fn find(
        &mut self,
        wanted: usize,
        view: &ReadView,
        mode: ReadMode,
    ) -> Result<Batch, ReadError> {
        let Some(part) = self.rest.front() else {
            let Some(sort) = &mut self.sort else { return Ok(Batch::default()) };
            let (heads, continues) = sort.finish_pass(view, mode)?;
            if continues {
                self.rest = self.parts.clone();
            } else {
                self.sort = None;
            }
            self.found = heads.into();
            return Ok(Batch { visited: self.found.len(), ..Batch::default() });
        };
        if let Some(sort) = self.sort.as_mut().filter(|sort| sort.is_full()) {
            sort.trim(view, mode)?;
            return Ok(Batch { visited: BATCH_KEYS, ..Batch::default() });
        }

        let sort = self.sort.as_ref();
        let by_value = sort.is_some_and(|sort| sort.order.target == SortTarget::Value);
        let only = if by_value { Only::All } else { Only::Keys };
        let takes_all = sort.is_none() && self.filter.passes_all();
        let limit = if takes_all { wanted as u64 } else { 0 };
        let range = Range { only, limit, ..part.clone() };
        let bytes_max = sort.map_or(STEP_BYTES, |sort| STEP_BYTES.min(sort.bytes_max / 8));
        let mut batch = view.read_within(&range, bytes_max as u64, mode)?;
        if batch.is_full && batch.records.is_empty() {
            batch = view.read(&Range { limit: 1, ..range }, mode)?;
        }

        let revision = part.revision;
        let head = |(at, record): (usize, Record)| match batch.value_lengths.get(at) {
            Some(&value_len) => Head { record, value_len, revision },
            None => Head::with_value_prefix(record, revision),
        };
        let filter = self.filter;
        let records = std::mem::take(&mut batch.records).into_iter().enumerate();
        let heads = records.filter(|(_, record)| filter.passes(record)).map(head);
        match &mut self.sort {
            Some(sort) => sort.add(heads, view, mode)?,
            None => self.found.extend(heads),
        }
        continue_at(&mut self.rest, batch.next.take());
        Ok(batch)
    }

    /// Consumes and returns up to `count` records with at most `bytes_max` in total, which must be
    /// enough for any one of them. The batch may be empty even if records are left.
    pub(crate) fn read(
        &mut self,
        count: usize,
        bytes_max: usize,
        view: &ReadView,
        mode: ReadMode,
    ) -> Result<Batch, ReadError> {
        let mismatch = || ReadError::Failed("the records do not match their first scan".into());
        if self.found.is_empty() {
            if self.has_found_all() {
                return Err(mismatch());
            }
            let takes_all = self.sort.is_none() && self.filter.passes_all();
            let Some(part) = self.rest.front().filter(|_| takes_all) else {
                return self.find(count, view, mode);
            };
            let range = Range { limit: count as u64, ..part.clone() };
            let mut batch = view.read_within(&range, bytes_max as u64, mode)?;
            if batch.is_full && batch.records.is_empty() {
                return Err(mismatch());
            }
            continue_at(&mut self.rest, batch.next.take());
            return Ok(batch);
        }

        let mut batch = Batch::default();
        for head in self.found.iter().take(count.min(BATCH_KEYS)) {
            let value_len = if self.has_values { head.value_len } else { 0 };
            let bytes = (RECORD_BYTES + head.record.key().len() + value_len) as u64;
            if batch.bytes + bytes > bytes_max as u64 && !batch.records.is_empty() {
                break;
            }
            batch.bytes += bytes;
            let record = if self.has_values { head.read(view, mode)? } else { head.record.clone() };
            batch.records.push(record);
        }
        batch.visited = batch.records.len();
        self.found.drain(..batch.visited);
        if self.found.is_empty() {
            // The next pass of a sort needs this memory.
            self.found.shrink_to_fit();
        }
        Ok(batch)
    }
}
