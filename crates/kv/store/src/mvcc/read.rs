//! Range reads at the newest or an older revision, and queries for the changes since a revision.

use std::io;

use raftwright_replica::Answering;

use crate::command::answer::{ANSWER_BYTES_MAX, Found, StoreAnswer};
use crate::command::rejection::StoreRejection;
use crate::command::txn::{
    CHANGE_BYTES_MAX, Keys, LARGE_OPS_MAX, NESTED_OPS_MAX, Only, Range, SMALL_READS_BYTES_MAX, Txn,
};

use crate::lsm::{ReadMode, Revision};
use crate::watch::watcher::WatchFilter;

use super::history::ChangeHistory;
use super::layers::{Layers, NEWEST, Version};
use super::{BATCH_BYTES, ChangeLimits, ChangeReader, MvccMap, RECORD_BYTES, ReadError, ReadView};
use crate::command::txn::ALL;

/// Maximum size in bytes of the events in one response, including their length prefixes. The puts
/// of one transaction always fit, unless it is a [large](Txn::is_large) transaction.
const EVENT_BYTES_MAX: u64 = (CHANGE_BYTES_MAX + 4 * NESTED_OPS_MAX) as u64;

/// Maximum size in bytes of the records in the response to a [large](Txn::is_large) transaction. It
/// leaves room for the result of each operation, which takes up to 14 more bytes.
const LARGE_ANSWER_BYTES_MAX: u64 = ANSWER_BYTES_MAX - 16 * LARGE_OPS_MAX as u64;

/// Maximum number of changes that [`MvccMap::has_events`] visits.
const SEARCHED_MAX: u64 = 4096;

/// The number of bytes that may still be added to a response.
pub(crate) struct Budget {
    bytes: u64,
    /// While this is `true`, the next record is accepted even if it exceeds `bytes`.
    is_unused: bool,
    /// The part of `bytes` that is left for reads with [`Range::omits_large`].
    small_bytes: u64,
}

impl Budget {
    pub(crate) const fn new(bytes: u64) -> Self {
        Self { bytes, is_unused: true, small_bytes: SMALL_READS_BYTES_MAX }
    }

    /// Returns the budget that all reads in a transaction share.
    pub(crate) fn of_txn(txn: &Txn) -> Self {
        // A large transaction needs the rest of the response frame for its operation results, so
        // even its first record must not exceed the budget.
        let large = Self { is_unused: false, ..Self::new(LARGE_ANSWER_BYTES_MAX) };
        if txn.is_large() { large } else { Self::new(ANSWER_BYTES_MAX) }
    }

    /// Deducts a record and its length prefix from the budget. Returns `false` if they do not fit.
    ///
    /// The first record is normally accepted whatever its size, so that every query makes progress.
    fn try_spend(&mut self, record_bytes: u64) -> bool {
        let bytes = record_bytes + 4;
        let fits = bytes <= self.bytes || self.is_unused;
        if fits {
            self.is_unused = false;
            self.bytes = self.bytes.saturating_sub(bytes);
        }
        fits
    }

    /// Like [`Self::try_spend`], but for a record of `range`, which may have a lower limit.
    fn try_spend_for(&mut self, range: &Range, record_bytes: u64) -> bool {
        if range.omits_large {
            let Some(left) = self.small_bytes.checked_sub(record_bytes) else { return false };
            self.small_bytes = left;
        }
        self.try_spend(record_bytes)
    }
}

impl MvccMap {
    /// Reads a range at the revision that `range` specifies, up to about [`BATCH_BYTES`]. The client
    /// requests the next page itself, so a crowd of clients with long lists needs little memory.
    pub(crate) fn range(&self, range: Range) -> Answering<StoreAnswer> {
        if let Err(rejection) = self.check_revision(range.revision) {
            return Answering::Done(StoreAnswer::Rejected(rejection));
        }
        let view = self.read_view(if range.revision == 0 { self.revision } else { range.revision });
        let answer = |view: &ReadView, range: &Range, mode| {
            let found = view.read_page(range, mode)?;
            Ok(StoreAnswer::Range { revision: view.revision(), found })
        };
        let rejected = |error: ReadError| StoreAnswer::Rejected(error.into());
        match answer(&view, &range, ReadMode::Fast) {
            Err(ReadError::WouldBlock) => Answering::Slow(Box::new(move || {
                answer(&view, &range, ReadMode::Blocking).unwrap_or_else(rejected)
            })),
            result => Answering::Done(result.unwrap_or_else(rejected)),
        }
    }

    /// Runs `read` immediately if it needs only memory.
    ///
    /// Otherwise, returns a job that repeats the read on a thread that may block. The job reads a
    /// copy of the layers that covers the revisions from `oldest` on.
    fn answer(
        &self,
        oldest: u64,
        read: impl Fn(&Layers, ReadMode) -> Result<StoreAnswer, ReadError> + Send + 'static,
    ) -> Answering<StoreAnswer> {
        let rejected = |error: ReadError| StoreAnswer::Rejected(error.into());
        match read(&self.layers, ReadMode::Fast) {
            Err(ReadError::WouldBlock) => {
                let view = self.layers.copy_after(oldest);
                Answering::Slow(Box::new(move || {
                    read(&view, ReadMode::Blocking).unwrap_or_else(rejected)
                }))
            }
            result => Answering::Done(result.unwrap_or_else(rejected)),
        }
    }

    /// Checks that `revision` is neither compacted nor in the future. 0 means the newest revision.
    pub(super) fn check_revision(&self, revision: u64) -> Result<(), StoreRejection> {
        match revision {
            0 => Ok(()),
            _ if revision > self.revision => {
                Err(StoreRejection::Future { revision: self.revision })
            }
            _ if revision < self.oldest_readable() => {
                Err(StoreRejection::Compacted { oldest: self.oldest })
            }
            _ => Ok(()),
        }
    }

    /// Returns `true` if any of `keys` may have changed after both `after` and `oldest`.
    ///
    /// The result is also `true` if the changes after `after` have been compacted, or if the search
    /// would be expensive because it covers too many changes or needs the files.
    pub(crate) fn has_events(&self, keys: &Keys, after: u64, oldest: u64) -> bool {
        let since = after.max(oldest);
        let is_in_files = Revision::after(since) < self.layers.files.point.end;
        let may_have = |history: &ChangeHistory| {
            history.count_after(since) > SEARCHED_MAX
                || history.changes_between(keys, since, NEWEST).next().is_some()
        };
        after < self.oldest
            || is_in_files
            || self.layers.memtables().any(|memtable| may_have(&memtable.history))
    }

    /// Answers a query for the changes to `keys` after the revision `after`, omitting the first
    /// `skip` changes.
    pub(crate) fn events(&self, keys: Keys, after: u64, skip: u64) -> Answering<StoreAnswer> {
        if after < self.oldest {
            return Answering::Done(StoreAnswer::Rejected(StoreRejection::Compacted {
                oldest: self.oldest,
            }));
        }
        let (revision, instance) = (self.revision, self.instance);
        let reader = ChangeReader::new(&WatchFilter::of(keys), after);
        let limits = ChangeLimits {
            last_revision: revision,
            ..ChangeLimits::of_bytes(BATCH_BYTES as usize)
        };
        self.answer(after.min(revision), move |layers, mode| {
            let mut budget = Budget::new(EVENT_BYTES_MAX);
            let mut events = Vec::new();
            let mut seen = 0;
            let mut batch = reader.read_layers(layers, instance, after, limits, mode)?;
            loop {
                let is_whole = batch.is_whole();
                for change in batch.changes {
                    seen += 1;
                    if seen <= skip {
                        continue;
                    }
                    // Several revisions come only in a batch that fits, so this splits the first.
                    if !budget.try_spend(change.record.size()) {
                        return Ok(StoreAnswer::SomeEvents(events));
                    }
                    events.push(change.record);
                }
                let through = batch.rest.after().max(after);
                if is_whole && (!events.is_empty() || through >= revision) {
                    return Ok(StoreAnswer::Events { revision, through, events });
                }
                mode.allow_waiting()?;
                batch = batch.rest.read_layers(layers, instance, after, limits, mode)?;
            }
        })
    }
}

impl ReadView {
    /// Reads the first records of `range`, up to about [`BATCH_BYTES`], and counts the whole range.
    fn read_page(&self, range: &Range, mode: ReadMode) -> Result<Found, ReadError> {
        let mut found = Found::default();
        let (mut rest, mut bytes) = (range.clone(), 0);
        let mut has_rest = range.only != Only::Count;
        while has_rest {
            let mut batch = if found.records.is_empty() {
                self.read(&rest, mode)?
            } else {
                self.read_within(&rest, BATCH_BYTES.saturating_sub(bytes), mode)?
            };
            bytes += batch.bytes;
            let is_at_limit = rest.limit > 0 && batch.records.len() as u64 == rest.limit;
            rest.limit = rest.limit.saturating_sub(batch.records.len() as u64);
            found.records.append(&mut batch.records);
            let Some(next) = batch.next else {
                found.count = found.records.len() as u64;
                return Ok(found);
            };
            rest.keys = rest.keys.starting_at(next);
            has_rest = !is_at_limit && !batch.is_full;
        }
        found.count = self.count(&range.keys, range.revision, mode)?;
        found.more = range.only != Only::Count && found.count > found.records.len() as u64;
        Ok(found)
    }
}

impl Layers {
    /// Reads a range within a transaction, whose earlier changes no view has. The caller must have
    /// checked that its revision is readable.
    ///
    /// At an older revision, the cost grows with the number of keys in the range and with their
    /// changes since that revision.
    pub(super) fn read_range(
        &self,
        range: &Range,
        budget: &mut Budget,
        mode: ReadMode,
    ) -> io::Result<Found> {
        let revision = if range.revision == 0 { NEWEST } else { range.revision };
        let mut found = Found::default();
        if let Keys::One(key) = &range.keys {
            if let Some(version) = self.get(key, revision, mode)? {
                found.count = 1;
                self.try_push(&mut found, &version, range, budget, mode)?;
            }
            return Ok(found);
        }

        found.count = if revision == NEWEST && range.keys == ALL {
            // The estimate is exact for all keys. It reads no file, so it works even if a file is
            // corrupt.
            self.estimate_count(&ALL)
        } else {
            self.count(&range.keys, revision, mode)?
        };
        if range.only == Only::Count {
            return Ok(found);
        }
        for version in self.existing(&range.keys, revision, found.count, mode)? {
            if !self.try_push(&mut found, &version?, range, budget, mode)? {
                break;
            }
        }
        Ok(found)
    }

    /// Adds a record to `found`, unless that would exceed the range's limit or the budget. Returns
    /// `false` if the read should stop.
    fn try_push(
        &self,
        found: &mut Found,
        version: &Version<'_>,
        range: &Range,
        budget: &mut Budget,
        mode: ReadMode,
    ) -> io::Result<bool> {
        let bytes = match range.only {
            Only::Count => return Ok(false),
            Only::Keys => (RECORD_BYTES + version.key().len()) as u64,
            Only::All => version.size(),
        };
        let is_full = range.limit != 0 && found.records.len() as u64 >= range.limit;
        found.more = is_full || !budget.try_spend_for(range, bytes);
        if !found.more {
            let record = if range.only == Only::All {
                self.record(version, mode)?
            } else {
                version.without_value()
            };
            found.records.push(record);
        }
        Ok(!found.more)
    }
}
