//! Salvage: builds an intact store from a checkpoint with corrupt files and the log after it, and
//! reports everything that may differ from the original store.
//!
//! The promise is that every key is either right or reported. The index and the value log each
//! describe most of what the other contains, so the result depends on which of them is corrupt:
//!
//! | index entry | record | result |
//! |---|---|---|
//! | readable | readable | The key is saved. |
//! | readable | corrupt | The key is [lost](Loss::Lost). An older value is never substituted. |
//! | corrupt | readable | The key's newest record is used. |
//! | corrupt | corrupt | The key [may be outdated](Loss::MayBeOutdated), or is [missing without a name](Loss::Unnamed). |
//!
//! The third row has a catch. Suppose that `a` is put at revision 2 and deleted at revision 9, and
//! that the history is then compacted. After a catch-up, the value log may have the put but not the
//! tombstone, and only the index then knows that `a` is deleted. The checkpoint stores the number of keys, so
//! the salvage can tell whether this has happened. If it has, the keys that could be affected are
//! [reported](Loss::MayBeDeleted).
//!
//! [`Salvage`] is a state machine, so the server's ordinary code passes it the checkpoint
//! (`rebuild.rs`) and the log entries (`replay.rs`). Its memory usage does not depend on the number
//! of keys.

mod rebuild;
mod replay;

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use raftwright_replica::{
    Entry, Extensions, FileNeeds, ListedFile, Permissions, Queries, Raw, Snapshot, StateFiles,
    StateMachine, StoreHooks,
};

use super::layers::{Layers, NEWEST, Version};
use super::{RECORD_BYTES, RecordMeta};
use crate::command::txn::ALL;
use crate::lsm::{ReadMode, Remains, Revision};
use crate::{Keys, Storage, StorageOptions, Store};

/// A store that accepts a checkpoint with corrupt files. Call [`Self::finish`] after the last log
/// entry, and before taking a checkpoint.
#[derive(derive_more::Debug)]
pub struct Salvage {
    store: Store,
    /// The directory for new files. The checkpoint's own files are only read.
    dir: Option<StateFiles>,
    #[debug(skip)]
    progress: SalvageProgress,
    remains: Remains,
    /// The revisions whose records may be missing from the value log, in order.
    log_gaps: Vec<Range<Revision>>,
    /// The value that a lost key has until the end, or `None` if no key is lost. The key keeps its
    /// place and its metadata, so that the log can be replayed exactly.
    placeholder: Option<Bytes>,
    /// The revision of the checkpoint.
    checkpoint_revision: u64,
    /// If deleted keys may have returned, the revision up to which tombstones may be missing.
    deletions_lost_through: Option<u64>,
    /// Ranges that together contain all keys whose state at the checkpoint is uncertain.
    uncertain_ranges: Vec<Keys>,
    /// The single keys and the ranges that skipped transactions may have changed.
    skipped_keys: BTreeSet<Bytes>,
    skipped_ranges: Vec<Keys>,
    /// Set by the permission check if its result for the next command is unknown.
    is_permission_unknown: AtomicBool,
    /// The losses that do not concern a single key.
    losses: Vec<Loss>,
    summary: SalvageSummary,
}

/// Receives a description of the current step of a [`Salvage`], the amount of work that is done,
/// and the step's total amount.
pub type SalvageProgress = Arc<dyn Fn(&'static str, u64, u64) + Send + Sync>;

/// A way in which a salvaged store may differ from the original.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The key's value is unreadable, so the key was left out.
    Lost(Bytes),
    /// The key was kept with its newest readable value, but may have been deleted since.
    MayBeDeleted(Bytes),
    /// The key was kept, but may lack a later change, which may be its deletion.
    MayBeOutdated(Bytes),
    /// The key does not exist, but a transaction that was skipped may have written it.
    MayBeMissing(Bytes),
    /// Keys in this range may be missing, and their names are unknown.
    Unnamed(Keys),
    /// Any key may be missing, outdated or deleted, for the given reason.
    AnyKey(String),
    /// Some of the messages at these positions, counted from 0, are corrupt, and it is unknown
    /// which. They were kept as they were found. Unreadable messages are empty.
    Messages(Range<u64>),
}

/// What a [`Salvage`] had to do besides leaving out data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SalvageSummary {
    /// Number of log entries that were skipped, because their effect depends on lost data.
    pub skipped_entries: u64,
    /// Changes after this revision may have other revision numbers than in the original store.
    pub renumbered_after: Option<u64>,
}

impl Salvage {
    /// Creates an empty store. It needs a [directory](StoreHooks::use_files) before it can read a
    /// checkpoint.
    #[must_use]
    pub fn new(options: StorageOptions, progress: SalvageProgress) -> Self {
        let storage = Storage::new(options);
        Self {
            store: Store::default().with_storage(&storage),
            dir: None,
            progress,
            remains: Remains::default(),
            log_gaps: Vec::new(),
            placeholder: None,
            checkpoint_revision: 0,
            deletions_lost_through: None,
            uncertain_ranges: Vec::new(),
            skipped_keys: BTreeSet::new(),
            skipped_ranges: Vec::new(),
            is_permission_unknown: AtomicBool::new(false),
            losses: Vec::new(),
            summary: SalvageSummary::default(),
        }
    }

    /// Removes the lost keys and the history, and passes every loss to `report`.
    ///
    /// # Errors
    /// Fails if `report` fails, or if the new files cannot be read or written.
    pub fn finish(
        &mut self,
        report: &mut dyn FnMut(Loss) -> io::Result<()>,
    ) -> io::Result<SalvageSummary> {
        let layers = self.store.map.layers.copy_after(self.store.revision());
        let total = self.store.key_count();
        for (done, version) in (0..).zip(layers.scan(&ALL, NEWEST, ReadMode::Streaming)?.existing())
        {
            (self.progress)("checking the keys", done, total);
            let version = version?;
            if self.is_placeholder(&layers, &version)? {
                let key = Bytes::copy_from_slice(version.key());
                self.store.map.delete(&Keys::One(key.clone()))?;
                report(Loss::Lost(key))?;
            } else if let Some(loss) = self.doubt_about(version.key(), Some(version.meta()))? {
                report(loss)?;
            }
        }
        for key in &self.skipped_keys {
            if layers.get(key, NEWEST, ReadMode::Blocking)?.is_none() {
                report(Loss::MayBeMissing(key.clone()))?;
            }
        }
        for loss in self.losses.drain(..) {
            report(loss)?;
        }

        // The rebuilt history has holes. If it is empty, the compaction is refused, which is fine.
        let map = &mut self.store.map;
        map.commit_changes()?;
        map.discard_history(map.revision)?;
        map.released_through = map.oldest;
        Ok(self.summary)
    }

    /// Returns `true` if `version`, which must come from `layers`, stands for a lost value.
    fn is_placeholder(&self, layers: &Layers, version: &Version<'_>) -> io::Result<bool> {
        let Some(placeholder) = &self.placeholder else { return Ok(false) };
        let size = RECORD_BYTES + version.key().len() + placeholder.len();
        Ok(version.size() == size as u64
            && layers.record(version, ReadMode::Blocking)?.value() == placeholder)
    }

    /// Returns how `key` may differ from the original store, or `None` if its existence and
    /// metadata are certain. `current` is its metadata if it exists.
    fn doubt_about(&self, key: &[u8], current: Option<RecordMeta>) -> io::Result<Option<Loss>> {
        // A write during the replay does not remove a doubt, because the key's version and creation
        // revision depend on its earlier state.
        let found = current.map(|it| it.mod_revision).filter(|it| *it <= self.checkpoint_revision);
        let mut may_lack_change = self.skipped_keys.contains(key)
            || self.skipped_ranges.iter().any(|keys| keys.contains(key));
        let mut may_lack_tombstone = false;
        for hidden in self.remains.hidden_versions(key)? {
            let start = hidden.start.max(Revision { main: found.unwrap_or(0), sub: 0 });
            if start < hidden.end {
                may_lack_change |= overlaps(&self.log_gaps, &(start..hidden.end));
                may_lack_tombstone |= self.deletions_lost_through >= Some(start.main);
            }
        }

        let key = || Bytes::copy_from_slice(key);
        Ok(if current.is_none() {
            may_lack_change.then(|| Loss::MayBeMissing(key()))
        } else if may_lack_change || may_lack_tombstone && found.is_none() {
            Some(Loss::MayBeOutdated(key()))
        } else {
            may_lack_tombstone.then(|| Loss::MayBeDeleted(key()))
        })
    }

    /// Records that no key can be trusted. Only the first reason is kept.
    fn doubt_all_keys(&mut self, why: &str) {
        if !self.losses.iter().any(|loss| matches!(loss, Loss::AnyKey(_))) {
            self.losses.push(Loss::AnyKey(why.into()));
        }
    }
}

/// Returns `true` if any of the sorted, disjoint `gaps` overlaps `revisions`.
fn overlaps(gaps: &[Range<Revision>], revisions: &Range<Revision>) -> bool {
    let first = gaps.partition_point(|gap| gap.end <= revisions.start);
    gaps.get(first).is_some_and(|gap| gap.start < revisions.end)
}

impl StateMachine for Salvage {
    const NAME: &str = Store::NAME;
    const VERSION: u32 = Store::VERSION;
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_queries().with_store_hooks();
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        let response = self.replay(entry)?;
        self.store.map.work_until_idle()?;
        Ok(response)
    }

    fn next_wake(&self) -> Option<u64> {
        self.store.next_wake()
    }

    fn wake(&mut self, entry: Entry<()>) -> io::Result<()> {
        self.check_expiries(entry.time_ms)?;
        self.store.wake(entry)
    }

    fn bump_counters(&mut self, amount: u64) {
        self.store.bump_counters(amount);
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        self.store.snapshot()
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.rebuild(from, Vec::new())
    }
}

impl StoreHooks for Salvage {
    const HAS_FILES: bool = true;

    fn use_files(&mut self, files: StateFiles) {
        self.dir = Some(files.clone());
        self.store.use_files(files);
    }

    fn checkpoint(&mut self) -> io::Result<Box<dyn Snapshot>> {
        self.store.checkpoint()
    }

    fn restore_checkpoint(
        &mut self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<()> {
        self.rebuild(from, files)
    }

    fn file_needs(&self) -> FileNeeds {
        self.store.file_needs()
    }

    fn permits(&self, permissions: &Permissions, command: &Bytes) -> bool {
        let permits_keys = crate::Command::decode(command)
            .is_ok_and(|it| crate::permissions::permits(permissions, &it));
        permits_keys && self.defers_permission(permissions, command)
            || self.store.permits(permissions, command)
    }

    fn permits_query(permissions: &Permissions, query: &[u8]) -> bool {
        Store::permits_query(permissions, query)
    }

    fn revision(&self) -> u64 {
        self.store.revision()
    }
}

impl Queries for Salvage {
    type Query = Bytes;
    type Answer = Bytes;

    fn query(&self, query: &Bytes) -> Bytes {
        self.store.query(query)
    }
}
