//! Reads of the map: at the present revision, at an older one, and the changes since a revision.

use std::io;
use std::ops::RangeInclusive;

use raftwright_server::Answering;

use crate::command::answer::{ANSWER_BYTES_MAX, Answer, Found};
use crate::command::refusal::Refusal;
use crate::command::txn::{
    CHANGE_BYTES_MAX, Keys, LARGE_OPS_MAX, NESTED_OPS_MAX, Only, Range, Txn,
};

use crate::lsm::{ReadMode, Revision};

use super::layers::{Layers, NEWEST, Version};
use super::whole::ALL;
use super::{KeyChange, MvccMap, RECORD_BYTES, ReadError, Record};

/// Maximum bytes of events in an answer, with the length of each. Only the puts of a large transaction may not fit.
const EVENT_BYTES_MAX: u64 = (CHANGE_BYTES_MAX + 4 * NESTED_OPS_MAX) as u64;

/// Maximum bytes of records in the answer to a large transaction. The result of an operation takes up to 14 besides.
const LARGE_ANSWER_BYTES_MAX: u64 = ANSWER_BYTES_MAX - 16 * LARGE_OPS_MAX as u64;

/// Maximum number of revisions that one search for changes visits.
const SEARCHED_MAX: u64 = 4096;

/// Maximum bytes of the changes of one revision that are read from files, with the records that they replace. Only the
/// deletion of a large range has more. Its watchers must list the keys again, as after a compaction.
const REVISION_BYTES_MAX: usize = 256 << 20;

/// Number of bytes that may still be added to an answer.
pub(crate) struct Budget {
    bytes: u64,
    is_unused: bool,
}

impl Budget {
    pub(crate) const fn new(bytes: u64) -> Self {
        Self { bytes, is_unused: true }
    }

    /// Returns the budget for the reads of a transaction.
    pub(crate) fn of_txn(txn: &Txn) -> Self {
        // The results of so many operations need a part of the frame, and no first record may take that.
        let large = Self { bytes: LARGE_ANSWER_BYTES_MAX, is_unused: false };
        if txn.is_large() { large } else { Self::new(ANSWER_BYTES_MAX) }
    }

    /// Takes the bytes of a record and of its length from the budget if they fit. The first record always fits, so
    /// that every query makes progress.
    fn try_spend(&mut self, record_bytes: u64) -> bool {
        let bytes = record_bytes + 4;
        let fits = bytes <= self.bytes || self.is_unused;
        if fits {
            self.is_unused = false;
            self.bytes = self.bytes.saturating_sub(bytes);
        }
        fits
    }
}

impl MvccMap {
    /// Reads a range at the revision that it names.
    pub(crate) fn range(&self, range: Range) -> Answering<Answer> {
        if let Err(refusal) = self.check_revision(range.revision) {
            return Answering::Done(Answer::Refused(refusal));
        }
        let revision = self.revision;
        let oldest = if range.revision == 0 { revision } else { range.revision };
        self.answer(oldest, move |layers, mode| {
            let found = layers.read_range(&range, &mut Budget::new(ANSWER_BYTES_MAX), mode)?;
            Ok(Answer::Range { revision, found })
        })
    }

    /// Answers from memory, or else returns the work that reads a view for the revisions from `oldest` on.
    fn answer(
        &self,
        oldest: u64,
        read: impl Fn(&Layers, ReadMode) -> Result<Answer, ReadError> + Send + 'static,
    ) -> Answering<Answer> {
        let refused = |error: ReadError| Answer::Refused(error.into());
        match read(&self.layers, ReadMode::Fast) {
            Err(ReadError::WouldBlock) => {
                let view = self.layers.copy_after(oldest);
                Answering::Slow(Box::new(move || {
                    read(&view, ReadMode::Blocking).unwrap_or_else(refused)
                }))
            }
            result => Answering::Done(result.unwrap_or_else(refused)),
        }
    }

    /// Checks that a revision can be read; 0 stands for the newest.
    pub(super) fn check_revision(&self, revision: u64) -> Result<(), Refusal> {
        match revision {
            0 => Ok(()),
            _ if revision > self.revision => Err(Refusal::Future { revision: self.revision }),
            _ if revision < self.oldest_readable() => {
                Err(Refusal::Compacted { oldest: self.oldest })
            }
            _ => Ok(()),
        }
    }

    /// Returns `true` if some of the keys changed after both revisions, if the history no longer
    /// covers the changes after the first one, or if there are too many to search.
    pub(crate) fn has_events(&self, keys: &Keys, after: u64, oldest: u64) -> bool {
        let since = after.max(oldest);
        let is_in_files =
            self.layers.files.as_ref().is_some_and(|it| Revision::after(since) < it.point.end);
        after < self.oldest
            || self.revision.saturating_sub(since) > SEARCHED_MAX
            || is_in_files
            || self.layers.changes(keys, since, NEWEST, ReadMode::Fast).next().is_some()
    }

    /// Answers a query for the changes of some keys after a revision, without the first `skip` of them.
    pub(crate) fn events(&self, keys: Keys, after: u64, skip: u64) -> Answering<Answer> {
        if after < self.oldest {
            return Answering::Done(Answer::Refused(Refusal::Compacted { oldest: self.oldest }));
        }
        let revision = self.revision;
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        self.answer(after.min(revision), move |layers, mode| {
            let (changes, through) =
                layers.first_changes(&keys, after..=revision, ANSWER_BYTES_MAX, false, mode)?;
            let mut events: Vec<Record> =
                changes.into_iter().skip(skip).map(|change| change.record).collect();
            let mut budget = Budget::new(EVENT_BYTES_MAX);
            Ok(match events.iter().position(|event| !budget.try_spend(event.size())) {
                None => Answer::Events { revision, through, events },
                Some(fitting) => {
                    events.truncate(fitting);
                    Answer::SomeEvents(events)
                }
            })
        })
    }
}

impl Layers {
    /// Reads a range at a revision that was checked. At an older one, this takes time for the keys in the range,
    /// and for their changes since then.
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
        found.count = match revision == NEWEST && range.keys == ALL {
            // This estimate is exact, so the keys of a damaged store can still be counted.
            true => self.estimate_count(&ALL),
            false => self.count(&range.keys, revision, mode)?,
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

    /// Adds a record within the limits of a query. Returns `false` if no more records are wanted or fit.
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
        found.more = is_full || !budget.try_spend(bytes);
        if !found.more {
            let whole = range.only == Only::All;
            found.records.push(if whole {
                self.record(version, mode)?
            } else {
                version.without_value()
            });
        }
        Ok(!found.more)
    }

    /// Returns the changes of some keys after the first of these revisions: only whole revisions, as many as fit into
    /// `bytes_max` and one search. Returns the revision up to which they are complete, too.
    pub(super) fn first_changes(
        &self,
        keys: &Keys,
        revisions: RangeInclusive<u64>,
        bytes_max: u64,
        wants_before: bool,
        mode: ReadMode,
    ) -> Result<(Vec<KeyChange>, u64), ReadError> {
        let (after, newest) = revisions.into_inner();
        let mut budget = Budget::new(bytes_max);
        let until = newest.min(after.saturating_add(SEARCHED_MAX));
        let mut changes: Vec<KeyChange> = Vec::new();
        // Number of changes that belong to complete revisions, and the memory of all.
        let mut whole = 0;
        let mut memory = 0;
        let revision_of = |change: &KeyChange| change.record.mod_revision();
        for change in self.changes(keys, after, until, mode) {
            let mut change = change?;
            let read_bytes = match wants_before && change.lacks_before() {
                true => {
                    change = self.complete(change, mode)?;
                    change.before.as_ref().map_or(0, Record::size)
                }
                false => 0,
            };
            if changes.last().is_some_and(|last| revision_of(last) < revision_of(&change)) {
                whole = changes.len();
            }
            memory += change.bytes();
            let is_too_large = self.files.is_some() && memory > REVISION_BYTES_MAX;
            if !budget.try_spend(change.record.size() + read_bytes) || is_too_large {
                if whole > 0 {
                    changes.truncate(whole);
                    let through = changes.last().map_or(after, revision_of);
                    return Ok((changes, through));
                }
                if is_too_large {
                    return Err(Refusal::Compacted { oldest: revision_of(&change) }.into());
                }
                // The first revision is returned whole, although it does not fit.
                budget = Budget { bytes: 0, is_unused: false };
            }
            changes.push(change);
        }
        Ok((changes, until.max(after)))
    }
}
