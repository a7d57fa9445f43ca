//! The feed: all changes of the store, read once for all watchers.
//!
//! The feed keeps the recent changes, and marks the watchers whose keys have changed. A marked watcher reads the
//! changes after its own revision: from the feed, or from the store if it is further behind. So nothing is
//! queued for a watcher, however slow its client is.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use raftwright_store::watcher::{EventBatch, RecentChanges, Selection};
use raftwright_store::{KeyChange, Keys};
use tokio::sync::Notify;

use crate::locked;
use crate::top::{ClientName, Lag};

/// Bytes of events that are sent at once, if no single revision has more. Tests reach the small limit.
pub(crate) const EVENT_BYTES: usize = if cfg!(test) { 1024 } else { 64 * 1024 };

/// Maximum bytes of the recent changes. The store's history nearly always has their records, too.
const RECENT_BYTES_MAX: usize = if cfg!(test) { 16 * 1024 } else { 16 * 1024 * 1024 };

/// Number of ranges whose check takes as long as a marked watcher.
const RANGES_PER_WATCHER: usize = 100;

/// Identifies a watcher among all streams of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WatcherId {
    pub(crate) stream: u64,
    pub(crate) watch_id: i64,
}

/// Watchers of the same keys, each with the marks of its stream.
type Watchers = BTreeMap<WatcherId, Arc<Marks>>;

/// The recent changes, and the keys of all watchers.
#[derive(Debug)]
pub(crate) struct Feed {
    recent: RecentChanges,
    generation: u64,
    /// Number of the last stream.
    last_stream: u64,
    watchers: usize,
    /// Watchers of single keys.
    single: HashMap<Bytes, Watchers>,
    /// Watchers of ranges, by the first key and the end, if there is one.
    ranges: BTreeMap<(Bytes, Option<Bytes>), Watchers>,
}

/// The watchers of one stream that have unread changes.
#[derive(Debug)]
pub(crate) struct Marks {
    /// The client of the stream.
    pub(crate) client: Arc<ClientName>,
    /// For each watch id, a revision that precedes all its unread changes.
    unread: Mutex<BTreeMap<i64, u64>>,
    changes: Notify,
}

/// Returns the memory that a watcher of these keys takes.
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

    pub(crate) fn mark(&self, watch_id: i64, after: u64) {
        let mut unread = locked(&self.unread);
        unread.entry(watch_id).and_modify(|mark| *mark = after.min(*mark)).or_insert(after);
        drop(unread);
        self.changes.notify_one();
    }

    /// Waits until a watcher is marked.
    pub(crate) async fn wait(&self) {
        while self.is_empty() {
            self.changes.notified().await;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        locked(&self.unread).is_empty()
    }

    pub(crate) fn contains(&self, watch_id: i64) -> bool {
        locked(&self.unread).contains_key(&watch_id)
    }

    /// Removes the mark of the next watcher after the last one, in round-robin order.
    pub(crate) fn take_next(&self, last: i64) -> Option<(i64, u64)> {
        let mut unread = locked(&self.unread);
        let next = unread.range((Excluded(last), Unbounded)).next();
        let id = next.or_else(|| unread.first_key_value()).map(|(id, _)| *id)?;
        unread.remove_entry(&id)
    }
}

impl Feed {
    /// Creates the feed of a server with this budget for its clients, in bytes.
    pub(crate) fn new(budget: usize) -> Self {
        let recent = RecentChanges::new(RECENT_BYTES_MAX.min(budget / 16));
        Self {
            recent,
            generation: 0,
            last_stream: 0,
            watchers: 0,
            single: HashMap::new(),
            ranges: BTreeMap::new(),
        }
    }

    /// Returns the revision up to which all changes were read; 0 before the first read.
    pub(crate) const fn through(&self) -> u64 {
        self.recent.through()
    }

    /// Returns a number that changes when a standby replaces its copy, and with it the meaning of all revisions.
    pub(crate) const fn generation(&self) -> u64 {
        self.generation
    }

    /// Continues with another copy, after one of its revisions. All watchers are marked, so that they end.
    pub(crate) fn begin_generation(&mut self, generation: u64, after: u64) {
        self.generation = generation;
        self.restart(after);
    }

    /// Returns the number of watchers.
    pub(crate) const fn watchers(&self) -> usize {
        self.watchers
    }

    /// Returns the stream, the first key and the lag of each watcher.
    pub(crate) fn lags(&self) -> Vec<(Arc<Marks>, Bytes, Lag)> {
        let ranges = self.ranges.iter().map(|((from, _), watchers)| (from, watchers));
        let mut lags = Vec::with_capacity(self.watchers);
        for (key, watchers) in self.single.iter().chain(ranges) {
            for (watcher, marks) in watchers {
                let mark = locked(&marks.unread).get(&watcher.watch_id).copied();
                let lag_revisions = mark.map_or(0, |mark| self.through().saturating_sub(mark));
                lags.push((Arc::clone(marks), key.clone(), Lag { watchers: 1, lag_revisions }));
            }
        }
        lags
    }

    fn watchers_mut(&mut self, keys: &Keys) -> &mut Watchers {
        match keys {
            Keys::One(key) => self.single.entry(key.clone()).or_default(),
            Keys::From(from) => self.ranges.entry((from.clone(), None)).or_default(),
            Keys::Between(from, end) => {
                self.ranges.entry((from.clone(), Some(end.clone()))).or_default()
            }
        }
    }

    /// Returns a number for a new stream.
    pub(crate) const fn allocate_stream_number(&mut self) -> u64 {
        self.last_stream += 1;
        self.last_stream
    }

    /// Adds a watcher. From now on it is marked when its keys change.
    pub(crate) fn add(&mut self, keys: &Keys, watcher: WatcherId, marks: &Arc<Marks>) {
        self.watchers += 1;
        self.watchers_mut(keys).insert(watcher, Arc::clone(marks));
    }

    pub(crate) fn remove(&mut self, keys: &Keys, watcher: WatcherId) {
        self.watchers -= 1;
        let watchers = self.watchers_mut(keys);
        watchers.remove(&watcher);
        if watchers.is_empty() {
            match keys {
                Keys::One(key) => _ = self.single.remove(key),
                Keys::From(from) => _ = self.ranges.remove(&(from.clone(), None)),
                Keys::Between(from, end) => {
                    self.ranges.remove(&(from.clone(), Some(end.clone())));
                }
            }
        }
    }

    /// Adds the next changes, which are complete up to a revision, and marks their watchers. Returns the
    /// work for that, as a number of watchers.
    pub(crate) fn push(&mut self, changes: Vec<KeyChange>, through: u64) -> usize {
        let mut marked = self.ranges.len() / RANGES_PER_WATCHER;
        let mut mark = |watchers: &Watchers, after| {
            for (watcher, marks) in watchers {
                marks.mark(watcher.watch_id, after);
            }
            marked += watchers.len();
        };

        // Watchers of the same key are marked once, for its first change.
        let mut seen = HashSet::new();
        for KeyChange { record, .. } in &changes {
            if let Some(watchers) = self.single.get(record.key())
                && seen.insert(record.key())
            {
                mark(watchers, record.mod_revision() - 1);
            }
        }

        // A range has changed if the first changed key from its start on is before its end.
        let mut keys: Vec<&[u8]> = changes.iter().map(|change| change.record.key()).collect();
        keys.sort_unstable();
        for ((from, end), watchers) in &self.ranges {
            let Some(key) = keys.get(keys.partition_point(|key| **key < **from)) else { break };
            if end.as_ref().is_none_or(|end| **key < **end) {
                mark(watchers, self.recent.through());
            }
        }

        self.recent.push(changes, through);
        marked
    }

    /// Continues after a revision without the changes before it. All watchers are marked, and read from the store
    /// what they have missed.
    pub(crate) fn restart(&mut self, after: u64) {
        for (watcher, marks) in self.single.values().chain(self.ranges.values()).flatten() {
            marks.mark(watcher.watch_id, self.through());
        }
        self.recent.restart(after);
    }

    /// Returns the first batch of events after a revision, or `None` if the recent changes begin later.
    pub(crate) fn read(&self, selection: &Selection, after: u64) -> Option<EventBatch> {
        self.recent.read(selection, after, EVENT_BYTES)
    }
}
