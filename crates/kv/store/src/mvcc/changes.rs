//! Reads the changes of some keys in revision order, in batches of a bounded size.
//!
//! A [`ChangeReader`] is a position in the history. It holds no view, so it keeps neither files nor
//! memtables alive, and each batch may be read from a newer view.
//!
//! The index and the memtables' trees are sorted by key, so one search of them finds the changes
//! for many batches. The reader remembers their positions as its *plan*. For example, a reader of
//! the prefix `/config/` starts after revision 10:
//!
//! ```text
//! layer             revisions    plan
//! files             11 to 900    read 57.0, 57.1 and 730.0
//! sealed memtable   901 to 950   nothing
//! active memtable   951 to 960   scan, because most changes are wanted
//! ```
//!
//! A batch consists of whole revisions. If the first revision does not fit, the batch ends inside
//! it, and the following batches return the rest of that revision.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::command::rejection::StoreRejection;
use crate::command::txn::Keys;
use crate::lsm::{Location, Plan, ReadMode, Revision, Search, Steps};
use crate::watch::watcher::{CHANGE_BYTES, KeySet, WatchFilter};

use super::layers::{Layers, Version};
use super::memtable::Memtable;
use super::{KeyChange, RECORD_BYTES, ReadError, ReadView, Record};

/// A batch ends once it has skipped this many times its size in unwanted changes.
const SKIPPED_PER_BYTE: usize = 4;

/// Number of records whose disk reads are started together.
const PREFETCHED: usize = 64;

/// Finding a change through its key takes about as long as scanning this many changes in a
/// memtable.
const LOOKUP_STEPS: usize = 4;

/// A position in the history, and the changes that are wanted from there on. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct ChangeReader {
    pub(crate) filter: Arc<Filter>,
    next: Revision,
    /// The current plan, and the [instance](super::MvccMap::instance) that it is valid for.
    plan: Option<(Arc<Plan>, u64)>,
}

#[derive(Debug)]
pub(crate) struct Filter {
    pub(crate) keys: KeySet,
    /// The keys whose changes include the replaced record.
    pub(crate) previous: KeySet,
    /// See [`WatchFilter::compacted`].
    compacted: u64,
    has_puts: bool,
    has_deletions: bool,
    /// The range to search for, or `None` to always scan.
    searched: Option<Keys>,
}

/// The limits of one [`ChangeReader::read`].
#[derive(Clone, Copy, Debug)]
pub struct ChangeLimits {
    /// Maximum [size](KeyChange::bytes) of the batch in bytes.
    pub bytes_max: usize,
    /// The first change may exceed `bytes_max` if it is at most this large.
    pub first_bytes_max: usize,
    /// The last revision to read.
    pub last_revision: u64,
    /// Maximum memory for a new plan, in bytes.
    pub plan_bytes_max: usize,
    /// Number of readers that would share a scan. The more there are, the sooner a scan is
    /// preferred to a search.
    pub sharers: usize,
    /// Whether to leave out the values of replaced records that are in files.
    pub omits_previous_values: bool,
}

/// The result of [`ChangeReader::read`].
#[derive(Debug)]
pub struct ChangeBatch {
    /// The changes in revision order.
    pub changes: Vec<KeyChange>,
    /// If values were to be omitted: for each change, the length of the omitted value in bytes.
    pub omitted_lengths: Vec<usize>,
    /// If the batch is empty because the next change is too large: its size in bytes. Otherwise 0.
    pub needed_bytes: usize,
    /// Number of changes and index entries that were visited.
    pub visited: usize,
    /// The reader for the next batch.
    pub rest: ChangeReader,
}

/// One layer, and the end of the revisions that it holds.
struct Layer<'a> {
    /// `None` for the files.
    memtable: Option<&'a Memtable>,
    /// The memtables below this layer, oldest first.
    below: &'a [Arc<Memtable>],
    end: Revision,
}

/// A batch that is being read.
struct Collector<'a> {
    layers: &'a Layers,
    filter: &'a Filter,
    /// The changes up to this revision do not include the replaced record.
    base: u64,
    limits: ChangeLimits,
    steps: Steps,
    changes: Vec<KeyChange>,
    omitted_lengths: Vec<usize>,
    /// The replaced records that are still on disk, each with the position of its change in
    /// `changes`.
    unread: Vec<(Location, usize)>,
    bytes: usize,
    skipped_bytes: usize,
    /// Size of the change that did not fit.
    rejected_bytes: usize,
}

impl ChangeLimits {
    /// Returns the limits for a batch of `bytes_max` bytes, or of one change of any size.
    #[must_use]
    pub const fn of_bytes(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            first_bytes_max: usize::MAX,
            last_revision: u64::MAX,
            plan_bytes_max: 1 << 20,
            sharers: 1,
            omits_previous_values: false,
        }
    }
}

impl ChangeBatch {
    /// Returns `true` if the batch has ended between two revisions, and not for lack of room for
    /// its first change.
    #[must_use]
    pub const fn is_whole(&self) -> bool {
        self.rest.next.sub == 0 && self.needed_bytes == 0
    }
}

impl Filter {
    fn wants(&self, key: &[u8], is_deletion: bool) -> bool {
        let is_wanted = if is_deletion { self.has_deletions } else { self.has_puts };
        is_wanted && self.keys.contains(key)
    }

    fn wants_previous(&self, record: &Record) -> bool {
        record.version() != 1
            && record.mod_revision() > self.compacted
            && self.previous.contains(record.key())
    }
}

impl ChangeReader {
    /// Creates a reader of one watcher's events after the revision `after`.
    #[must_use]
    pub fn new(selection: &WatchFilter, after: u64) -> Self {
        let WatchFilter { has_puts, has_deletions, has_previous, compacted, .. } = *selection;
        let keys = KeySet::of([&selection.keys]);
        let previous = if has_previous { keys.clone() } else { KeySet::default() };
        // No key is lower than a zero byte, because keys are never empty.
        let wants_all = has_puts && keys.covers(&Keys::From(b"\0"[..].into()));
        let searched = (!wants_all).then(|| selection.keys.clone());
        let filter = Filter { keys, previous, compacted, has_puts, has_deletions, searched };
        Self { filter: Arc::new(filter), next: Revision::after(after), plan: None }
    }

    /// Creates a reader that scans for the changes of `keys` after the revision `after`, on behalf
    /// of many watchers. The changes of the keys in `previous` include the replaced record.
    #[must_use]
    pub fn scanning(keys: KeySet, previous: KeySet, after: u64) -> Self {
        let (has_puts, has_deletions) = (true, true);
        let filter =
            Filter { keys, previous, compacted: 0, has_puts, has_deletions, searched: None };
        Self { filter: Arc::new(filter), next: Revision::after(after), plan: None }
    }

    /// Returns the last revision that has been read completely.
    #[must_use]
    pub const fn after(&self) -> u64 {
        self.next.main - 1
    }

    /// Moves the reader to the changes after the revision `after`, forward or backward.
    pub const fn seek(&mut self, after: u64) {
        self.next = Revision::after(after);
    }

    /// Returns `true` if the next batch would come from a scan, which other readers could share.
    #[must_use]
    pub fn is_scanning(&self) -> bool {
        self.filter.searched.is_none()
            || self
                .plan
                .as_ref()
                .is_some_and(|(it, _)| it.found.is_none() && it.revs.contains(&self.next))
    }

    /// Returns the memory that the plan uses, in bytes.
    #[must_use]
    pub fn plan_bytes(&self) -> usize {
        self.plan.as_ref().and_then(|(plan, _)| plan.found.as_deref()).map_or(0, size_of_val)
    }

    /// Reads the next batch from a [view](crate::Store::changes_view) of the changes after
    /// [`Self::after`]. The batch may be empty although the view has more changes.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(
        &self,
        view: &ReadView,
        limits: ChangeLimits,
        mode: ReadMode,
    ) -> Result<ChangeBatch, ReadError> {
        if self.after() < view.changes_after {
            return Err(StoreRejection::Compacted { oldest: view.changes_after }.into());
        }
        let last_revision = limits.last_revision.min(view.revision());
        let limits = ChangeLimits { last_revision, ..limits };
        Ok(self.read_layers(&view.layers, view.instance, view.oldest(), limits, mode)?)
    }

    /// Implements [`Self::read`]. `layers` must contain all of `limits.last_revision`. They
    /// may lack the records that the revision `base` has replaced.
    pub(super) fn read_layers(
        &self,
        layers: &Layers,
        instance: u64,
        base: u64,
        limits: ChangeLimits,
        mode: ReadMode,
    ) -> io::Result<ChangeBatch> {
        let mut end = Revision::after(limits.last_revision);
        if self.next.sub > 0 {
            end = end.min(Revision::after(self.next.main));
        }
        let mut rest = self.clone();
        rest.plan.take_if(|(_, planned_in)| *planned_in != instance);
        let mut batch = Collector::new(layers, &self.filter, base, limits, mode);
        while rest.next < end {
            let layer = layers.layer_at(rest.next, end);
            let plan = rest.plan_in(&layer, &mut batch)?;
            let revs = rest.next..layer.end.min(plan.revs.end);
            let stop = match &plan.found {
                Some(found) => batch.read_found(&layer, found, &revs)?,
                None => batch.scan(&layer, &revs)?,
            };
            rest.next = stop.unwrap_or(revs.end);
            rest.plan = Some((plan, instance));
            if stop.is_some() {
                break;
            }
        }

        // Leave an incomplete revision to the next batch, unless it is the first.
        let is_in_first = rest.next.main == self.next.main;
        if !is_in_first {
            rest.next.sub = 0;
            batch.truncate_at(rest.next.main);
        }
        batch.read_previous()?;
        let Collector { changes, omitted_lengths, rejected_bytes, steps, .. } = batch;
        let needed_bytes = if is_in_first && changes.is_empty() { rejected_bytes } else { 0 };
        Ok(ChangeBatch { changes, omitted_lengths, needed_bytes, visited: steps.count, rest })
    }

    /// Returns a plan that includes the reader's position, which is in `layer`.
    fn plan_in(&self, layer: &Layer<'_>, batch: &mut Collector<'_>) -> io::Result<Arc<Plan>> {
        let last = self.plan.as_ref().map(|(plan, _)| plan);
        if let Some(plan) = last.filter(|plan| plan.revs.contains(&self.next)) {
            return Ok(Arc::clone(plan));
        }
        let revs = self.next..layer.end;
        let Some(keys) = &self.filter.searched else {
            return Ok(Arc::new(Plan { revs, found: None }));
        };
        let mut search = Search {
            keys,
            has_puts: self.filter.has_puts,
            has_deletions: self.filter.has_deletions,
            revs,
            found_max: (batch.limits.plan_bytes_max / size_of::<[Location; 2]>()).max(1),
            sharers: batch.limits.sharers as u64,
        };
        if let Some(memtable) = layer.memtable {
            let found = search_memtable(memtable, &search, &mut batch.steps)?;
            return Ok(Arc::new(Plan { revs: search.revs, found }));
        }

        // Search twice as far as the last plan reached. Searching to the end each time would visit
        // the later versions of a busy key again and again.
        if let Some(Plan { revs, .. }) = last.map(Arc::as_ref) {
            let reach = (revs.end.main - revs.start.main).saturating_mul(2);
            let end = Revision::after(self.next.main.saturating_add(reach));
            search.revs.end = search.revs.end.min(end);
        }
        batch.layers.files.plan(&search, &mut batch.steps).map(Arc::new)
    }
}

/// Finds changes in a memtable by following the links between the changes of each key. Returns
/// `None` if a scan is cheaper, or if there are too many changes.
fn search_memtable(
    memtable: &Memtable,
    search: &Search<'_>,
    steps: &mut Steps,
) -> io::Result<Option<Vec<Location>>> {
    let Memtable { current, history, .. } = memtable;
    let since = memtable.change_at(search.revs.start);
    let scan_steps = memtable.change_at(search.revs.end).0 - since.0;
    let is_too_costly = |lookups: usize| {
        ((lookups * LOOKUP_STEPS) as u64).saturating_mul(search.sharers) >= scan_steps
    };
    let mut lookups = current.count(search.keys) + history.deleted.count(search.keys);
    if is_too_costly(lookups) {
        return Ok(None);
    }
    steps.add(lookups)?;

    let mut found = Vec::new();
    for newest in current.select(search.keys).chain(history.deleted.select(search.keys)) {
        for (id, KeyChange { record, .. }) in history.changes_of_key(newest, since) {
            steps.add(LOOKUP_STEPS)?;
            lookups += 1;
            if is_too_costly(lookups) || found.len() == 2 * search.found_max {
                return Ok(None);
            }
            let rev = memtable.position_of(id, record.mod_revision());
            if rev < search.revs.end && search.wants(record.is_deleted()) {
                found.push(Location { rev, size: record.size() as u32, checksum: None });
            }
        }
    }
    found.sort_unstable_by_key(|it| it.rev);
    found.shrink_to_fit();
    Ok(Some(found))
}

impl Layers {
    /// Returns the layer that holds the position `rev`, cut off at `end`.
    fn layer_at(&self, rev: Revision, end: Revision) -> Layer<'_> {
        if rev < self.files.point.end {
            return Layer { memtable: None, below: &[], end: end.min(self.files.point.end) };
        }
        let at = self.memtables().skip(1).take_while(|next| next.start <= rev).count();
        Layer {
            memtable: self.memtables().nth(at),
            below: &self.sealed[..at],
            end: self.memtables().nth(at + 1).map_or(end, |next| end.min(next.start)),
        }
    }
}

impl<'a> Collector<'a> {
    const fn new(
        layers: &'a Layers,
        filter: &'a Filter,
        base: u64,
        limits: ChangeLimits,
        mode: ReadMode,
    ) -> Self {
        Self {
            layers,
            filter,
            base,
            limits,
            steps: Steps { count: 0, mode },
            changes: Vec::new(),
            omitted_lengths: Vec::new(),
            unread: Vec::new(),
            bytes: 0,
            skipped_bytes: 0,
            rejected_bytes: 0,
        }
    }

    /// Adds the changes of `found` that are in `revs`. Returns the position of the first one that
    /// does not fit.
    fn read_found(
        &mut self,
        layer: &Layer<'_>,
        found: &[Location],
        revs: &Range<Revision>,
    ) -> io::Result<Option<Revision>> {
        let count_before = |rev: Revision| found.partition_point(|it| it.rev < rev);
        let mut records = self.layers.files.record_reader(self.steps.mode);
        for group in found[count_before(revs.start)..count_before(revs.end)].chunks(PREFETCHED) {
            if layer.memtable.is_none() {
                records.prefetch(group.iter().map(|it| it.rev))?;
            }
            for location in group {
                if !self.has_room(CHANGE_BYTES + location.size as usize) {
                    return Ok(Some(location.rev));
                }
                let change = match layer.memtable {
                    None => KeyChange { record: records.read(location)?, before: None },
                    Some(memtable) => {
                        let first = memtable.changes_from(location.rev).next();
                        first.expect("a memtable has all changes of its revisions").1.clone()
                    }
                };
                if !self.add(layer, change)? {
                    return Ok(Some(location.rev));
                }
            }
        }
        Ok(None)
    }

    /// Visits all changes in `revs`, and adds the wanted ones. Returns the position at which the
    /// batch is full.
    fn scan(&mut self, layer: &Layer<'_>, revs: &Range<Revision>) -> io::Result<Option<Revision>> {
        let (layers, filter) = (self.layers, self.filter);
        let Some(memtable) = layer.memtable else {
            let wants = |key: &[u8], is_deletion| filter.wants(key, is_deletion);
            for scanned in layers.files.scan_changes(revs.clone(), self.steps.mode, wants) {
                let scanned = scanned?;
                let has_room = match scanned.record {
                    Some(record) => self.add(layer, KeyChange { record, before: None })?,
                    None => self.skip(scanned.size)?,
                };
                if !has_room {
                    return Ok(Some(scanned.rev));
                }
            }
            return Ok(None);
        };
        for (rev, change) in memtable.changes_from(revs.start) {
            if rev >= revs.end {
                break;
            }
            let is_wanted = filter.wants(change.record.key(), change.record.is_deleted());
            let has_room = if is_wanted { self.add(layer, change.clone())? } else { self.skip(0)? };
            if !has_room {
                return Ok(Some(rev));
            }
        }
        Ok(None)
    }

    /// Accounts for an unwanted change, for which `read_bytes` were read from disk. Returns `false`
    /// if the batch has done enough work already.
    fn skip(&mut self, read_bytes: usize) -> io::Result<bool> {
        self.steps.add(1)?;
        let has_room = self.skipped_bytes <= self.limits.bytes_max.saturating_mul(SKIPPED_PER_BYTE);
        self.skipped_bytes += CHANGE_BYTES + read_bytes;
        Ok(has_room)
    }

    fn has_room(&mut self, bytes: usize) -> bool {
        let fits = self.bytes + bytes <= self.limits.bytes_max
            || self.changes.is_empty() && bytes <= self.limits.first_bytes_max;
        if !fits {
            self.rejected_bytes = bytes;
        }
        fits
    }

    /// Adds a change of `layer`, unless it does not fit together with the record that it replaced.
    /// If that record is on disk, only its size is looked up.
    fn add(&mut self, layer: &Layer<'_>, mut change: KeyChange) -> io::Result<bool> {
        self.steps.add(1)?;
        let mut unread = None;
        let mut omitted_length = 0;
        if !self.filter.wants_previous(&change.record) || change.record.mod_revision() <= self.base
        {
            change.before = None;
        } else if change.before.is_none() {
            self.steps.add(LOOKUP_STEPS)?;
            change.before = match self.replaced_by(layer, &change.record)? {
                None => None,
                Some(Version::InMemory(record)) => Some(record.clone()),
                Some(Version::InFile(key, entry)) if self.limits.omits_previous_values => {
                    omitted_length = (entry.size as usize).saturating_sub(RECORD_BYTES + key.len());
                    Some(Record::without_value(&key, entry.meta))
                }
                Some(Version::InFile(key, entry)) => {
                    unread = Some(Location::of(&key, &entry));
                    None
                }
            };
        }

        let bytes = change.bytes() + unread.map_or(0, |location| location.size as usize);
        if !self.has_room(bytes) {
            return Ok(false);
        }
        self.bytes += bytes;
        self.unread.extend(unread.map(|location| (location, self.changes.len())));
        if self.limits.omits_previous_values {
            self.omitted_lengths.push(omitted_length);
        }
        self.changes.push(change);
        Ok(true)
    }

    /// Looks up the version that `record` replaced, for a change of `layer` that lacks it.
    ///
    /// The layers above are ignored, because a memtable would have to undo all its changes of the
    /// key to find that it has no such version.
    fn replaced_by<'b>(
        &self,
        layer: &Layer<'b>,
        record: &'b Record,
    ) -> io::Result<Option<Version<'b>>> {
        let key = record.key();
        if let Some(newest) = layer.below.iter().rev().find_map(|memtable| memtable.newest(key)) {
            return Ok((!newest.record.is_deleted()).then_some(Version::InMemory(&newest.record)));
        }
        let entry = self.layers.files.index.get(key, record.mod_revision() - 1, self.steps.mode)?;
        Ok(entry.filter(|it| !it.is_tombstone()).map(|entry| Version::InFile(key.into(), entry)))
    }

    /// Removes the changes of `revision` and of all later revisions.
    fn truncate_at(&mut self, revision: u64) {
        let kept = self.changes.partition_point(|change| change.record.mod_revision() < revision);
        self.changes.truncate(kept);
        self.omitted_lengths.truncate(kept);
        self.unread.retain(|(_, at)| *at < kept);
    }

    /// Reads the replaced records that are on disk, in the order of the value log.
    fn read_previous(&mut self) -> io::Result<()> {
        self.unread.sort_unstable_by_key(|(location, _)| location.rev);
        let mut records = self.layers.files.record_reader(self.steps.mode);
        records.prefetch(self.unread.iter().map(|(location, _)| location.rev))?;
        for (location, at) in &self.unread {
            self.changes[*at].before = Some(records.read(location)?);
        }
        Ok(())
    }
}
