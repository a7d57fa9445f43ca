//! The *kept history*: compacted changes that one member keeps so that an administrator can undo them.
//!
//! History compaction makes records dead, and the value-log GC then replaces their files. Instead of being
//! deleted, such a file is kept for a while. This costs no write, and involves neither the index, nor the
//! quota, nor the replicated state. The authors that the replicated state drops are kept beside it.
//!
//! **Invariant:** the live and the kept files together contain the state as of the revision `reach`, and all
//! later changes. Whatever loses a file raises `reach` instead of failing.
//!
//! # Example
//!
//! A file's rank is the GC watermark at which it was replaced, so all of its dead records were replaced or
//! deleted up to that revision.
//!
//! ```text
//! file                      records              reach
//! kept, rank 5              2 a=1   3 b=1        1
//! kept, rank 8              3 b=1   4 a=2        5, once the first file is gone
//! live                      6 a=3   7 b=2        8, once both are gone
//! ```
//!
//! The period counts the time in which the server has run. Neither a wrong clock nor an outage erases
//! anything.

mod list;
mod view;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use raftwright_replica::{KeptId, StateFiles, Writing};

use super::sstable::{Entry, SsTable, SsTableWriter, TableKind, TableMetadata};
use super::tree::locked;
use super::value_log::key_of;
use super::{Revision, Storage};
use crate::Selection;
use crate::authors::ClosedBlock;
pub(crate) use list::fingerprint;
pub(crate) use view::KeptView;

/// Changes expire in this many steps per period.
const STEPS: u64 = 1440;

/// The time that has passed is saved at least this often, in milliseconds.
const SAVE_MS: u64 = 600_000;

/// Delay after a failure to remove files, in milliseconds.
const RETRY_MS: u64 = 10_000;

/// The authors wait for the next checkpoint, unless they have more blocks than this.
const WAITING_BLOCKS_MAX: usize = 512;

/// The list is valid for this many of the newest checkpoints, any of which may fail to be written.
const CHECKPOINTS_MAX: usize = 64;

/// Which compacted history a store keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undo {
    /// The changes of this many milliseconds, as far as there is room. 0 erases what was kept.
    Period(u64),
    /// All changes of these keys, until the process exits. This is for searching a backup.
    Search(Selection),
}

/// The compacted history that one store keeps.
#[derive(Debug)]
pub(crate) struct KeptHistory {
    storage: Arc<Storage>,
    /// Never locked during I/O.
    state: Mutex<State>,
    /// Locked while files are added, removed or listed.
    writing: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` if nothing is kept.
    reach: Option<u64>,
    /// Ordered by rank.
    files: Vec<KeptFile>,
    /// The authors that are in no file yet, oldest first.
    authors: Vec<ClosedBlock>,
    /// For how many milliseconds servers have run with this history.
    age_ms: u64,
    /// Some ages, each with the revision that the store had then. Oldest first.
    samples: VecDeque<(u64, u64)>,
    /// The [`fingerprint`] of each checkpoint that the files continue.
    checkpoints: VecDeque<u64>,
    /// The server's clock when `age_ms` was last advanced, or 0.
    ticked_at_ms: u64,
    /// Whether the directory may have files that are not in `files`.
    has_leftovers: bool,
    /// The ages before which nothing is done, and at which the list is saved.
    retry_at_ms: u64,
    save_at_ms: u64,
}

#[derive(Clone, Debug)]
struct KeptFile {
    id: KeptId,
    metadata: TableMetadata,
    /// The entries outside of this range are ignored.
    span: Range<Revision>,
    /// Whether each entry is a block of authors under its last revision, instead of a record.
    has_authors: bool,
    /// The file itself, if it is not in the directory.
    table: Option<Arc<SsTable>>,
}

impl State {
    /// Gives up the changes up to and including `revision`.
    fn forget_through(&mut self, revision: u64) {
        let Some(reach) = self.reach.as_mut().filter(|reach| **reach < revision) else { return };
        *reach = revision;
        let useless = self.files.partition_point(|file| file.id.rank <= revision);
        self.has_leftovers |= self.files.drain(..useless).len() > 0;
        self.authors.retain(|block| block.end > revision);
    }

    fn is_due(&self) -> bool {
        let has_work = self.has_leftovers
            || self.authors.len() > WAITING_BLOCKS_MAX
            || self.age_ms > self.save_at_ms && !self.checkpoints.is_empty();
        has_work && self.age_ms >= self.retry_at_ms
    }
}

impl KeptHistory {
    pub(super) fn new(storage: &Arc<Storage>) -> Self {
        Self { storage: Arc::clone(storage), state: Mutex::default(), writing: Mutex::default() }
    }

    fn period_ms(&self) -> Option<u64> {
        match self.storage.undo.get()? {
            Undo::Period(period_ms) => Some(*period_ms),
            Undo::Search(_) => None,
        }
    }

    /// Returns the keys whose dead records the GC must pass to [`Self::keep`] in a file of their own.
    pub(super) fn searched(&self) -> Option<&Selection> {
        match self.storage.undo.get()? {
            Undo::Period(_) => None,
            Undo::Search(selection) => Some(selection),
        }
    }

    /// Starts to keep the history of a store at `revision`, which can read the revisions from `base` on.
    /// If its `checkpoint` is one that this member has written, what was kept before is used too.
    ///
    /// This changes no file, because the server may not go on to use this store.
    pub(crate) fn begin(&self, dir: &StateFiles, checkpoint: u64, base: u64, revision: u64) {
        let mut state = State { reach: Some(base), ..State::default() };
        match (self.storage.undo.get(), dir.kept()) {
            (Some(Undo::Search(_)), _) => {}
            (Some(Undo::Period(period_ms)), Some(files)) => {
                // What cannot be read is not kept. That must not stop a member.
                let present = files.scan().unwrap_or_default();
                let list = files.read_list().unwrap_or_default();
                let saved = list.and_then(|list| State::decode(&list));
                if *period_ms == 0 {
                    state = State::default();
                } else if let Some(saved) = saved.filter(|it| it.checkpoints.contains(&checkpoint))
                {
                    state = saved.resume_at(checkpoint, revision, |id| present.contains_key(&id));
                }
                state.has_leftovers = present.len() > state.files.len();
            }
            _ => return,
        }
        state.save_at_ms = state.age_ms + SAVE_MS;
        *locked(&self.state) = state;
    }

    /// Continues in a directory that the running server has opened again, for example to rejoin its cluster.
    /// Its files could otherwise neither expire nor give way.
    pub(crate) fn reopen(&self, dir: &StateFiles) {
        let (Some(_), Some(files)) = (self.period_ms(), dir.kept()) else { return };
        // As in `begin`, what cannot be read is not kept.
        let present = files.scan().unwrap_or_default();
        let mut state = locked(&self.state);
        let missing = state.files.iter().map(|file| file.id).filter(|id| !present.contains_key(id));
        let rank = missing.max().map_or(0, |id| id.rank);
        state.forget_through(rank);
        state.has_leftovers |= present.len() > state.files.len();
    }

    /// Lets time pass for a store at `revision`, and forgets what has expired or was discarded.
    pub(crate) fn tick(&self, dir: &StateFiles, revision: u64) {
        let (Some(period_ms), Some(files)) = (self.period_ms(), dir.kept()) else { return };
        let (state, now) = (&mut *locked(&self.state), dir.running_ms());
        if state.ticked_at_ms > 0 {
            state.age_ms += now.saturating_sub(state.ticked_at_ms);
        }
        state.ticked_at_ms = now;

        let age = state.age_ms;
        let is_new = |&(at, known): &(u64, u64)| known < revision && at + period_ms / STEPS < age;
        if state.samples.back().is_none_or(is_new) {
            state.samples.push_back((age, revision));
        }
        let has_expired = |(at, _): &&(u64, u64)| age - at >= period_ms;
        while state.samples.get(1).filter(has_expired).is_some() {
            state.samples.pop_front();
        }
        let expired = state.samples.front().filter(has_expired).map_or(0, |(_, known)| *known);
        state.forget_through(expired.max(files.discarded_through()));
    }

    /// Gives up the changes up to and including `revision`.
    pub(crate) fn forget_through(&self, revision: u64) {
        locked(&self.state).forget_through(revision);
    }

    /// Gives up all files, and the changes up to and including `revision`.
    pub(crate) fn erase(&self, revision: u64) {
        let mut state = locked(&self.state);
        let records = state.files.iter().filter(|file| !file.has_authors);
        let highest = records.map(|file| file.id.rank).fold(revision, u64::max);
        state.forget_through(highest);
    }

    /// Returns `true` while files that were given up still exist.
    pub(crate) fn has_leftovers(&self) -> bool {
        locked(&self.state).has_leftovers
    }

    /// Returns the oldest revision whose state is known, given that the store itself can read those from
    /// `base` on. Also returns for how many milliseconds that reaches back at least.
    pub(crate) fn reach(&self, base: u64) -> (u64, u64) {
        let State { reach, samples, age_ms, .. } = &*locked(&self.state);
        let reach = reach.map_or(base, |reach| reach.min(base));
        let first = samples.get(samples.partition_point(|(_, known)| *known < reach));
        (reach, first.map_or(0, |(at, _)| age_ms - at))
    }

    /// Keeps a value-log file that is about to be replaced at the GC watermark `rank`.
    pub(super) fn keep(
        &self,
        dir: &StateFiles,
        table: &Arc<SsTable>,
        span: Range<Revision>,
        rank: u64,
    ) {
        let _guard = locked(&self.writing);
        self.add_file(dir, table, span, rank, false);
    }

    /// Keeps a block of authors that the replicated state has dropped.
    pub(crate) fn keep_authors(&self, block: ClosedBlock) {
        let mut state = locked(&self.state);
        if state.reach.is_some_and(|reach| reach < block.end) {
            state.authors.push(block);
        }
    }

    fn add_file(
        &self,
        dir: &StateFiles,
        table: &Arc<SsTable>,
        span: Range<Revision>,
        rank: u64,
        has_authors: bool,
    ) {
        let is_useful = |state: &State| state.reach.is_some_and(|reach| reach < rank);
        if !is_useful(&locked(&self.state)) {
            return;
        }
        let id = KeptId { rank, name: table.file.name() };
        // A restart can repeat a GC. If the file were replaced, a crash could leave the list without it.
        let is_new = locked(&self.state).files.iter().all(|file| file.id != id);
        let files = dir.kept().filter(|_| self.searched().is_none());
        if is_new && files.is_some_and(|files| files.keep(&table.file, rank).is_err()) {
            return self.forget_through(rank);
        }
        let metadata = table.metadata;
        let table = files.is_none().then(|| Arc::clone(table));

        let mut state = locked(&self.state);
        state.files.retain(|file| file.id != id);
        if is_useful(&state) {
            let at = state.files.partition_point(|file| file.id.rank <= rank);
            state.files.insert(at, KeptFile { id, metadata, span, has_authors, table });
        } else {
            state.has_leftovers = true;
        }
    }

    /// Returns `true` if [`Self::maintain`] has something to do.
    pub(crate) fn is_due(&self) -> bool {
        locked(&self.state).is_due()
    }

    /// Removes the files that were given up, and saves the rest. `checkpoint` is the [`fingerprint`] of a
    /// checkpoint that is about to be written, if any.
    pub(crate) fn maintain(&self, dir: &StateFiles, checkpoint: Option<u64>) {
        let _guard = locked(&self.writing);
        self.write_authors(dir);

        let mut state = locked(&self.state);
        if let Some(checkpoint) = checkpoint.filter(|it| !state.checkpoints.contains(it)) {
            if state.checkpoints.len() == CHECKPOINTS_MAX {
                state.checkpoints.pop_front();
            }
            state.checkpoints.push_back(checkpoint);
        }
        state.save_at_ms = state.age_ms + SAVE_MS;
        let Some(files) = dir.kept().filter(|_| self.period_ms().is_some()) else {
            state.has_leftovers = false;
            return;
        };
        let (list, reach) = (state.encode(), state.reach);
        let mut wanted = Vec::from_iter(state.files.iter().map(|file| file.id));
        drop(state);

        wanted.sort_unstable();
        let is_removed = files.retain(|id| wanted.binary_search(&id).is_ok()).is_ok();
        if let Some(list) = list {
            // Without the list, a restart from a newer checkpoint begins a new history.
            let _best_effort = files.write_list(&list);
        }
        let mut state = locked(&self.state);
        if !is_removed {
            state.retry_at_ms = state.age_ms + RETRY_MS;
        } else if state.reach == reach {
            state.has_leftovers = false;
        }
    }

    /// Moves the waiting authors to a file.
    fn write_authors(&self, dir: &StateFiles) {
        let blocks = locked(&self.state).authors.clone();
        let Some((first, last)) = blocks.first().zip(blocks.last()) else { return };
        let write = || -> io::Result<Option<Arc<SsTable>>> {
            let mut writer =
                SsTableWriter::new(TableKind::ValueLog, dir, Writing::Uncached, &self.storage);
            for ClosedBlock { end, encoded } in &blocks {
                let key = key_of(Revision { main: end - 1, sub: 0 });
                writer.push(Entry { key, weight: 0, value: encoded })?;
            }
            writer.finish()
        };
        let span = Revision { main: first.start(), sub: 0 }..Revision { main: last.end, sub: 0 };
        match write() {
            Ok(Some(table)) => self.add_file(dir, &table, span, last.end, true),
            // A gap in the dates would lead a search by time to the wrong revision.
            Ok(None) | Err(_) => self.forget_through(last.end),
        }
        locked(&self.state).authors.retain(|block| block.end > last.end);
    }
}
