//! The feed, which reads each change from the store once and shares it among all watchers.
//!
//! Queuing events per watcher would let a slow client use unbounded memory. Instead, the feed keeps
//! a single buffer of recent changes, and only marks the watchers whose keys have changed. When a
//! client is ready for more events, its marked watchers read them from the buffer, or from the
//! store if they have fallen too far behind.
//!
//! For example, watcher 1 watches the key `a`, and watcher 2 watches the key `b`:
//!
//! ```text
//! event                     marks afterward
//! revision 8 puts a         watcher 1: unread changes after revision 7
//! revision 9 puts c         unchanged, because nobody watches c
//! revision 10 puts a        unchanged, because watcher 1 is already marked
//! watcher 1 reads 8, 10     none
//! ```
//!
//! Watcher 2 is never woken up.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright_store::watcher::{ChangeLimits, EventBatch, RecentChanges, WatchFilter};
use raftwright_store::{KeyChange, Keys};
use tokio::sync::Notify;

use crate::client_name::ClientName;
use crate::locked;

/// Target size of a batch of events in bytes, unless much memory is spare or a single revision is larger.
/// Tests use a small value so that they reach the limit.
pub(crate) const EVENT_BYTES: usize = if cfg!(test) { 1024 } else { 64 * 1024 };

/// Maximum size in bytes of the buffer of recent changes, and of the blocks of the shared pass.
const BUFFER_BYTES_MAX: usize = if cfg!(test) { 16 * 1024 } else { 16 * 1024 * 1024 };

/// Maximum size in bytes of the changes that are read from the store at once.
const PIECE_BYTES_MAX: usize = if cfg!(test) { 4 * 1024 } else { 1024 * 1024 };

/// For how many calls of [`Feed::release`] a large revision may delay the release of changes.
const RELEASES_DELAYED_MAX: usize = 30;

/// Checking this many watched ranges costs about as much as marking one watcher.
const RANGES_PER_WATCHER: usize = 100;

/// Identifies a watcher among all streams of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatcherId {
    pub(crate) stream: u64,
    pub(crate) watch_id: i64,
}

/// The watchers of one key or range, each with the [`Marks`] of its stream.
type Watchers = BTreeMap<WatcherId, Arc<Marks>>;

/// A buffer of recent changes, and an index of all watchers by the keys that they watch.
#[derive(Debug)]
pub(crate) struct Feed {
    recent: RecentChanges,
    /// The most recently allocated stream number.
    last_stream: u64,
    watchers: usize,
    /// Watchers of a single key, by key.
    single: HashMap<Bytes, Watchers>,
    /// Watchers of a range, by start key and end key. The end is `None` for an unbounded range.
    ranges: BTreeMap<(Bytes, Option<Bytes>), Watchers>,
    /// The watchers that want previous records.
    with_previous: BTreeSet<WatcherId>,
    /// The feed's revision at each of the last calls of [`Self::release`], oldest first.
    announced: VecDeque<u64>,
    /// The oldest large revision of which a watcher has read a piece since the last such call.
    streamed: Option<u64>,
    /// The oldest revision after which a watcher has asked for changes since the last such call.
    oldest_read: u64,
}

/// Records which watchers of one stream have unread changes.
#[derive(Debug)]
pub(crate) struct Marks {
    /// The client that opened the stream.
    pub(crate) client: Arc<ClientName>,
    unread: Mutex<Unread>,
    changes: Notify,
}

/// The watchers with unread changes, by watch ID. All unread changes of a watcher come after its
/// revision here.
#[derive(Debug, Default)]
struct Unread {
    marked: BTreeMap<i64, u64>,
    /// These watchers wait for the [shared pass](super::shared_pass), and are not marked meanwhile.
    parked: BTreeMap<i64, u64>,
}

/// Returns the size of each buffer of changes, for a client memory budget of `budget` bytes.
pub(super) fn buffer_bytes(budget: usize) -> usize {
    BUFFER_BYTES_MAX.min(budget / 16)
}

/// Returns how many bytes of changes are read at once. A larger revision is sent in pieces.
pub(super) fn piece_bytes(budget: usize) -> usize {
    PIECE_BYTES_MAX.min(budget / 64)
}

/// Returns the limits for reading changes into one of the buffers.
pub(crate) fn shared_limits(budget: usize) -> ChangeLimits {
    let bytes = piece_bytes(budget);
    ChangeLimits { first_bytes_max: 4 * bytes, ..ChangeLimits::of_bytes(bytes) }
}

/// Returns the estimated memory use of a watcher of `keys`, in bytes.
pub(crate) fn watcher_bytes(keys: &Keys) -> usize {
    1024 + match keys {
        Keys::One(key) | Keys::From(key) => key.len(),
        Keys::Between(from, end) => from.len() + end.len(),
    }
}

impl Marks {
    pub(crate) fn new(client: Arc<ClientName>) -> Self {
        Self { client, unread: Mutex::default(), changes: Notify::new() }
    }

    /// Notes that a watcher has unread changes after the revision `after`, and wakes its stream. If
    /// the watcher is already marked, the lower revision is kept, and the result is `false`.
    pub(crate) fn mark(&self, watch_id: i64, after: u64) -> bool {
        let mut unread = locked(&self.unread);
        if unread.parked.contains_key(&watch_id) {
            return false;
        }
        let is_new = !unread.marked.contains_key(&watch_id);
        unread.marked.entry(watch_id).and_modify(|mark| *mark = after.min(*mark)).or_insert(after);
        drop(unread);
        self.changes.notify_one();
        is_new
    }

    /// Notes that a watcher has unread changes after the revision `after`, but cannot read them
    /// until [`Self::unpark`] is called.
    pub(super) fn park(&self, watch_id: i64, after: u64) {
        let mut unread = locked(&self.unread);
        unread.marked.remove(&watch_id);
        unread.parked.insert(watch_id, after);
    }

    /// Marks a parked watcher, and wakes its stream.
    pub(super) fn unpark(&self, watch_id: i64) {
        let mut unread = locked(&self.unread);
        if let Some(after) = unread.parked.remove(&watch_id) {
            unread.marked.insert(watch_id, after);
            self.changes.notify_one();
        }
    }

    /// Forgets a watcher that has been removed.
    pub(super) fn clear(&self, watch_id: i64) {
        let mut unread = locked(&self.unread);
        unread.marked.remove(&watch_id);
        unread.parked.remove(&watch_id);
    }

    /// Waits until at least one watcher is marked.
    pub(crate) async fn wait(&self) {
        while locked(&self.unread).marked.is_empty() {
            self.changes.notified().await;
        }
    }

    /// Returns `true` if no watcher has unread changes.
    pub(crate) fn is_empty(&self) -> bool {
        let unread = locked(&self.unread);
        unread.marked.is_empty() && unread.parked.is_empty()
    }

    /// Returns the revision after which a watcher has unread changes, if it has any.
    pub(crate) fn get(&self, watch_id: i64) -> Option<u64> {
        let unread = locked(&self.unread);
        unread.marked.get(&watch_id).or_else(|| unread.parked.get(&watch_id)).copied()
    }

    /// Removes the next mark after the watch ID `last`, in round-robin order. Returns its watch ID
    /// and revision.
    pub(crate) fn take_next(&self, last: i64) -> Option<(i64, u64)> {
        let unread = &mut locked(&self.unread).marked;
        let next = unread.range((Excluded(last), Unbounded)).next();
        let id = next.or_else(|| unread.first_key_value()).map(|(id, _)| *id)?;
        unread.remove_entry(&id)
    }
}

impl Feed {
    /// Creates an empty feed. `budget` is the server's client memory budget in bytes, and the
    /// buffer uses at most 1/16 of it.
    pub(crate) fn new(budget: usize) -> Self {
        let recent = RecentChanges::new(buffer_bytes(budget));
        Self {
            recent,
            last_stream: 0,
            watchers: 0,
            single: HashMap::new(),
            ranges: BTreeMap::new(),
            with_previous: BTreeSet::new(),
            announced: VecDeque::from([0]),
            streamed: None,
            oldest_read: u64::MAX,
        }
    }

    /// Returns the revision up to which the feed has read all changes, or 0 before the first read.
    pub(crate) const fn through(&self) -> u64 {
        self.recent.through()
    }

    /// Notes that a watcher is reading a piece of the large `revision`.
    pub(super) fn note_piece(&mut self, revision: u64) {
        self.streamed = Some(self.streamed.map_or(revision, |oldest| oldest.min(revision)));
    }

    /// Returns the revision up to which the store may free compacted changes. Call it once per
    /// second.
    ///
    /// That is the feed's revision at the last call, so watchers have had time to read the changes.
    /// A large revision takes longer, and is kept for a limited time while watchers make progress.
    ///
    /// The buffer drops these changes too, unless a watcher lacks them. It could not read them from the
    /// store after a compaction.
    pub(crate) fn release(&mut self) -> u64 {
        let (overdue, last) = (self.announced[0], self.announced[self.announced.len() - 1]);
        // A watcher has no mark while it is being served.
        let unneeded = last.min(std::mem::replace(&mut self.oldest_read, u64::MAX));
        let watchers = self.single.values().chain(self.ranges.values()).flatten();
        let marks = watchers.filter_map(|(watcher, marks)| marks.get(watcher.watch_id));
        self.recent.remove_through(marks.fold(unneeded, u64::min));
        self.announced.push_back(self.through());
        if self.announced.len() > RELEASES_DELAYED_MAX {
            self.announced.pop_front();
        }
        self.streamed.take().map_or(last, |revision| last.min(revision - 1).max(overdue))
    }

    /// Returns the number of watchers.
    pub(crate) const fn watchers(&self) -> usize {
        self.watchers
    }

    /// Returns each watcher's client, start key and lag in revisions, for `raft top`.
    pub(crate) fn lags(&self) -> Vec<(Arc<ClientName>, Bytes, u64)> {
        let ranges = self.ranges.iter().map(|((from, _), watchers)| (from, watchers));
        let mut lags = Vec::with_capacity(self.watchers);
        for (key, watchers) in self.single.iter().chain(ranges) {
            for (watcher, marks) in watchers {
                let mark = marks.get(watcher.watch_id);
                let lag_revisions = mark.map_or(0, |mark| self.through().saturating_sub(mark));
                lags.push((Arc::clone(&marks.client), key.clone(), lag_revisions));
            }
        }
        lags
    }

    fn watchers_mut(&mut self, keys: &Keys) -> &mut Watchers {
        match keys {
            Keys::One(key) => self.single.entry(key.clone()).or_default(),
            Keys::From(_) | Keys::Between(..) => self.ranges.entry(keys.bounds()).or_default(),
        }
    }

    /// Allocates a unique number for a new stream.
    pub(crate) const fn allocate_stream_number(&mut self) -> u64 {
        self.last_stream += 1;
        self.last_stream
    }

    /// Registers a watcher, so that it is marked whenever its keys change.
    pub(crate) fn add(&mut self, selection: &WatchFilter, watcher: WatcherId, marks: &Arc<Marks>) {
        self.watchers += 1;
        let old = self.watchers_mut(&selection.keys).insert(watcher, Arc::clone(marks));
        assert!(old.is_none(), "{watcher:?} is registered twice");
        if selection.has_previous {
            self.with_previous.insert(watcher);
        }
    }

    /// Returns the keys of the watchers that want previous records for some of `changes`. The feed
    /// reads those records once for all watchers, and no others, because they may be on disk.
    pub(crate) fn previous_keys(&self, changes: &[KeyChange]) -> Vec<Keys> {
        let mut wanted = Vec::new();
        if !self.with_previous.is_empty() && changes.iter().any(KeyChange::lacks_before) {
            self.visit_affected(changes, |keys, watchers, _| {
                if watchers.keys().any(|id| self.with_previous.contains(id)) {
                    wanted.push(keys);
                }
            });
        }
        wanted
    }

    pub(crate) fn remove(&mut self, keys: &Keys, watcher: WatcherId) {
        self.watchers -= 1;
        self.with_previous.remove(&watcher);
        let watchers = self.watchers_mut(keys);
        assert!(watchers.remove(&watcher).is_some(), "{watcher:?} was not registered");
        if watchers.is_empty() {
            match keys {
                Keys::One(key) => self.single.remove(key),
                Keys::From(_) | Keys::Between(..) => self.ranges.remove(&keys.bounds()),
            };
        }
    }

    /// Appends `changes`, which are complete up to the revision `through`, and marks the affected
    /// watchers.
    ///
    /// Returns an estimate of the work, expressed as a number of watchers. The caller uses it to
    /// decide how long to pause.
    pub(crate) fn push(&mut self, changes: Vec<KeyChange>, through: u64) -> usize {
        let revisions = || changes.iter().map(|change| change.record.mod_revision());
        assert!(revisions().is_sorted(), "the feed needs changes in revision order");
        assert!(
            revisions().all(|revision| self.through() < revision && revision <= through),
            "the feed would repeat a change, or announce it too early"
        );
        let mut marked = self.ranges.len() / RANGES_PER_WATCHER;
        self.visit_affected(&changes, |_, watchers, after| {
            for (watcher, marks) in watchers {
                // A watcher whose client does not read stays marked, and causes no work.
                marked += usize::from(marks.mark(watcher.watch_id, after));
            }
        });
        self.recent.push(changes, through);
        marked
    }

    /// Calls `visit` with each watched key or range that the next `changes` affect, its watchers,
    /// and a revision before its first change.
    fn visit_affected(&self, changes: &[KeyChange], mut visit: impl FnMut(Keys, &Watchers, u64)) {
        // Visit the watchers of a key only once, for the key's first change.
        let mut seen = HashSet::new();
        for KeyChange { record, .. } in changes {
            if let Some((key, watchers)) = self.single.get_key_value(record.key())
                && seen.insert(record.key())
            {
                visit(Keys::One(key.clone()), watchers, record.mod_revision() - 1);
            }
        }

        // A range has changed if the smallest changed key at or after its start is before its end.
        let mut keys: Vec<&[u8]> = changes.iter().map(|change| change.record.key()).collect();
        keys.sort_unstable();
        for ((from, end), watchers) in &self.ranges {
            let Some(key) = keys.get(keys.partition_point(|key| **key < **from)) else { break };
            let range = match end {
                Some(end) if **end <= **key => continue,
                Some(end) => Keys::Between(from.clone(), end.clone()),
                None => Keys::From(from.clone()),
            };
            visit(range, watchers, self.through());
        }
    }

    /// Skips the next revision, which is too large to buffer. Marks the watchers of the keys from
    /// `first` to `last`, which are the bounds of its keys, so that they read it from the store.
    pub(crate) fn skip_revision(&mut self, first: &[u8], last: &[u8]) {
        assert!(first <= last, "the bounds of a revision are reversed");
        let single = self.single.iter().filter(|(key, _)| *first <= ***key && ***key <= *last);
        let ranges = self.ranges.iter().filter(|((from, end), _)| {
            **from <= *last && end.as_ref().is_none_or(|end| *first < **end)
        });
        let affected = single.map(|(_, it)| it).chain(ranges.map(|(_, it)| it));
        for (watcher, marks) in affected.flatten() {
            marks.mark(watcher.watch_id, self.through());
        }
        self.recent.restart(self.through() + 1);
    }

    /// Skips ahead to the revision `after` without buffering the changes in between. All watchers
    /// are marked, so that they read the skipped changes from the store.
    pub(crate) fn restart(&mut self, after: u64) {
        for (watcher, marks) in self.single.values().chain(self.ranges.values()).flatten() {
            marks.mark(watcher.watch_id, self.through());
        }
        self.recent.restart(after);
    }

    /// Returns the first batch of matching events after the revision `after`. Returns `None` if the
    /// buffer does not reach back that far.
    pub(crate) fn read(
        &mut self,
        selection: &WatchFilter,
        after: u64,
        bytes: usize,
    ) -> Option<EventBatch> {
        self.oldest_read = self.oldest_read.min(after);
        self.recent.read(selection, after, bytes)
    }
}
