//! Sorts a range of any size in a fixed amount of memory.
//!
//! The sort works on *heads*, which are records without their values and come from the index. If
//! the heads do not fit into its memory, it scans the range several times. Each pass collects the
//! lowest heads after the last one of the previous pass. For example, with room for three heads:
//!
//! ```text
//! range in key order   7 2 9 4 1 8 3
//! pass 1               1 2 3
//! pass 2, after 3      4 7 8
//! pass 3, after 8      9
//! ```
//!
//! For a sort by value, a head includes the start of the value. The whole values are read only to
//! compare two heads whose starts are equal.

use std::cmp::Ordering;

use bytes::Bytes;
use raftwright_store::{Keys, Range, ReadError, ReadMode, ReadView, Record};

use crate::messages::range_request::SortTarget;

/// Number of bytes of a value that its head includes in a sort by value.
const VALUE_PREFIX_BYTES: usize = 128;

/// Memory of a head apart from its record: its place in a growing `Vec`, the references that
/// sorting needs, and the overhead of its allocation.
const HEAD_BYTES: usize = 96;

/// Maximum number of heads that are sorted on the serving thread.
const INLINE_SORT_MAX: usize = 512;

/// A sort order. Records that are equal in the target are in ascending key order, in both
/// directions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    pub(crate) target: SortTarget,
    pub(crate) descends: bool,
}

/// A record whose value has not been kept.
#[derive(Clone, Debug)]
pub(crate) struct Head {
    pub(crate) record: Record,
    pub(crate) value_len: usize,
    /// The revision at which the record was found.
    pub revision: u64,
}

/// The state of a sort.
#[derive(Clone, Debug)]
pub(crate) struct Sort {
    pub(crate) order: Order,
    /// Memory that the sort may use, in bytes.
    pub(crate) bytes_max: usize,
    /// Number of heads that are still wanted.
    wanted: usize,
    /// The last head of the previous pass.
    after: Option<Head>,
    /// The lowest head for which this pass has had no room.
    before: Option<Head>,
    candidates: Vec<Head>,
    candidate_bytes: usize,
}

impl Order {
    pub(crate) fn compare(self, left: &Record, right: &Record) -> Ordering {
        let by = |of: fn(&Record) -> u64| of(left).cmp(&of(right));
        let ascending = match self.target {
            SortTarget::Key => left.key().cmp(right.key()),
            SortTarget::Version => by(Record::version),
            SortTarget::Create => by(Record::create_revision),
            SortTarget::Mod => by(Record::mod_revision),
            SortTarget::Value => left.value().cmp(right.value()),
        };
        let ordering = if self.descends { ascending.reverse() } else { ascending };
        ordering.then_with(|| left.key().cmp(right.key()))
    }
}

impl Head {
    /// Returns the head of a whole record for a sort by value.
    pub(crate) fn with_value_prefix(whole: Record, revision: u64) -> Self {
        let prefix = whole.value().get(..VALUE_PREFIX_BYTES);
        let short = prefix.and_then(|prefix| Record::checked(whole.key(), prefix, whole.meta()));
        Self { value_len: whole.value().len(), record: short.unwrap_or(whole), revision }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        HEAD_BYTES + self.record.as_bytes().len()
    }

    /// Returns the whole record.
    pub(crate) fn read(&self, view: &ReadView, mode: ReadMode) -> Result<Record, ReadError> {
        if self.record.value().len() == self.value_len {
            return Ok(self.record.clone());
        }
        let key = Keys::One(Bytes::copy_from_slice(self.record.key()));
        let mut batch = view.read(&Range { revision: self.revision, ..Range::of(key) }, mode)?;
        let missing = || ReadError::Failed("a scanned key is missing from the index".into());
        batch.records.pop().ok_or_else(missing)
    }
}

impl Sort {
    /// Starts a sort that finds the first `wanted` heads.
    pub(crate) const fn new(order: Order, wanted: usize, bytes_max: usize) -> Self {
        let candidates = Vec::new();
        Self { order, bytes_max, wanted, after: None, before: None, candidates, candidate_bytes: 0 }
    }

    /// Returns `true` if [`Self::trim`] must be called before more heads are added.
    pub(crate) const fn is_full(&self) -> bool {
        self.candidates.len() > 1 && self.candidate_bytes > self.bytes_max / 4 * 3
    }

    /// Adds the heads that may belong to this pass. Like all methods, it changes nothing if it
    /// fails.
    pub(crate) fn add(
        &mut self,
        heads: impl Iterator<Item = Head>,
        view: &ReadView,
        mode: ReadMode,
    ) -> Result<(), ReadError> {
        let mut added = Vec::new();
        for head in heads {
            if let Some(after) = &self.after
                && !self.is_less(after, &head, view, mode)?
            {
                continue;
            }
            if let Some(before) = &self.before
                && !self.is_less(&head, before, view, mode)?
            {
                continue;
            }
            added.push(head);
        }
        self.candidate_bytes += added.iter().map(Head::memory_bytes).sum::<usize>();
        self.candidates.append(&mut added);
        Ok(())
    }

    /// Frees half of the memory by leaving the highest candidates to a later pass.
    pub(crate) fn trim(&mut self, view: &ReadView, mode: ReadMode) -> Result<(), ReadError> {
        self.keep_lowest(self.bytes_max / 2, view, mode)
    }

    /// Finishes a pass. Returns its heads in order, and whether another pass is needed.
    pub(crate) fn finish_pass(
        &mut self,
        view: &ReadView,
        mode: ReadMode,
    ) -> Result<(Vec<Head>, bool), ReadError> {
        self.keep_lowest(usize::MAX, view, mode)?;
        let heads = std::mem::take(&mut self.candidates);
        self.candidate_bytes = 0;
        self.wanted -= heads.len();
        self.after = heads.last().cloned();
        Ok((heads, self.before.take().is_some() && self.wanted > 0))
    }

    /// Sorts the candidates, and keeps those that are wanted and fit into `bytes_max`, but at least
    /// one.
    fn keep_lowest(
        &mut self,
        bytes_max: usize,
        view: &ReadView,
        mode: ReadMode,
    ) -> Result<(), ReadError> {
        if self.candidates.len() > INLINE_SORT_MAX && mode == ReadMode::Fast {
            return Err(ReadError::WouldBlock);
        }
        let (mut kept, mut bytes, mut before) = (Vec::new(), 0, None);
        for head in self.sorted(&self.candidates, view, mode)? {
            let fits = kept.is_empty() || bytes + head.memory_bytes() <= bytes_max;
            if !fits || kept.len() == self.wanted {
                before = Some(head.clone());
                break;
            }
            bytes += head.memory_bytes();
            kept.push(head.clone());
        }
        self.before = before.or(self.before.take());
        (self.candidates, self.candidate_bytes) = (kept, bytes);
        Ok(())
    }

    /// Returns the heads in order. Comparing values can fail, which the standard library's sorts do
    /// not allow, so values get a merge sort.
    fn sorted<'a>(
        &self,
        heads: &'a [Head],
        view: &ReadView,
        mode: ReadMode,
    ) -> Result<Vec<&'a Head>, ReadError> {
        if heads.len() < 2 || self.order.target != SortTarget::Value {
            let mut sorted = Vec::from_iter(heads);
            sorted.sort_by(|left, right| self.order.compare(&left.record, &right.record));
            return Ok(sorted);
        }
        let (left, right) = heads.split_at(heads.len() / 2);
        let mut right = self.sorted(right, view, mode)?.into_iter().peekable();
        let mut merged = Vec::with_capacity(heads.len());
        for head in self.sorted(left, view, mode)? {
            while let Some(other) = right.peek()
                && self.is_less(other, head, view, mode)?
            {
                merged.extend(right.next());
            }
            merged.push(head);
        }
        merged.extend(right);
        Ok(merged)
    }

    fn is_less(
        &self,
        left: &Head,
        right: &Head,
        view: &ReadView,
        mode: ReadMode,
    ) -> Result<bool, ReadError> {
        let needs_values = self.order.target == SortTarget::Value
            && left.value_len.max(right.value_len) > VALUE_PREFIX_BYTES
            && left.record.value() == right.record.value();
        if !needs_values {
            return Ok(self.order.compare(&left.record, &right.record).is_lt());
        }
        // Even cached values may take too long to compare on the serving thread.
        if mode == ReadMode::Fast {
            return Err(ReadError::WouldBlock);
        }
        Ok(self.order.compare(&left.read(view, mode)?, &right.read(view, mode)?).is_lt())
    }
}
