//! The feed: all changes of the store, read once for all watchers.
//!
//! The feed keeps the recent changes, and marks the watchers whose keys have changed. A marked watcher reads the
//! changes after its own revision: from the feed, or from the store if it is further behind. So nothing is
//! queued for a watcher, however slow its client is.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::ptr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use prost::Message;
use raftwright_store::watcher::{EventBatch, EventFormat, RecentChanges, Selection};
use raftwright_store::{KeyChange, Keys, Record};
use tokio::sync::Notify;

use crate::messages::event::EventType;
use crate::messages::{Event, KeyValue, WatchResponse};
use crate::services::kv::key_value;

/// Bytes of events that are sent at once, if no single revision has more. Tests reach the small limit.
pub(crate) const EVENT_BYTES: usize = if cfg!(test) { 1024 } else { 64 * 1024 };

/// Maximum memory for the recent changes in bytes.
const RECENT_BYTES_MAX: usize = if cfg!(test) { 16 * 1024 } else { 32 * 1024 * 1024 };

/// Format of the events in responses.
pub(crate) const EVENTS: EventFormat =
    EventFormat { encode: encode_event, batch_bytes: EVENT_BYTES };

/// Maximum memory for all watchers in bytes.
const WATCHER_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Maximum number of streams with watchers. A client that reads slowly may leave [`EVENT_BYTES`] in each.
const STREAMS_MAX: usize = 20_000;

/// Watchers of the same keys, by the number of their stream and their id.
type Watchers = BTreeMap<(u64, i64), Arc<Marks>>;

/// The recent changes, and the keys of all watchers.
#[derive(Debug)]
pub(crate) struct Feed {
    recent: RecentChanges,
    streams: usize,
    /// Number of the last stream.
    last_stream: u64,
    watcher_bytes: usize,
    /// Watchers of single keys.
    single: HashMap<Bytes, Watchers>,
    /// Watchers of ranges, by the first key and the end, if there is one.
    ranges: BTreeMap<(Bytes, Option<Bytes>), Watchers>,
}

/// Watchers of one stream with unread changes. The number is a revision; all unread changes are after it.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    unread: Mutex<BTreeMap<i64, u64>>,
    changes: Notify,
}

/// Returns the memory that a watcher of these keys takes.
pub(crate) fn watcher_bytes(keys: &Keys) -> usize {
    512 + match keys {
        Keys::One(key) | Keys::From(key) => key.len(),
        Keys::Between(from, end) => from.len() + end.len(),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Marks {
    pub(crate) fn mark(&self, watch_id: i64, after: u64) {
        let mut unread = lock(&self.unread);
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
        lock(&self.unread).is_empty()
    }

    pub(crate) fn contains(&self, watch_id: i64) -> bool {
        lock(&self.unread).contains_key(&watch_id)
    }

    /// Removes the mark of the next watcher after the last one, by turns.
    pub(crate) fn take_next(&self, last: i64) -> Option<(i64, u64)> {
        let mut unread = lock(&self.unread);
        let next = unread.range((Excluded(last), Unbounded)).next();
        let id = next.or_else(|| unread.first_key_value()).map(|(id, _)| *id)?;
        unread.remove_entry(&id)
    }
}

impl Default for Feed {
    fn default() -> Self {
        Self {
            recent: RecentChanges::new(EVENTS, RECENT_BYTES_MAX),
            streams: 0,
            last_stream: 0,
            watcher_bytes: 0,
            single: HashMap::new(),
            ranges: BTreeMap::new(),
        }
    }
}

impl Feed {
    /// Returns the revision up to which all changes were read; 0 before the first read.
    pub(crate) const fn through(&self) -> u64 {
        self.recent.through()
    }

    pub(crate) fn has_watchers(&self) -> bool {
        !self.single.is_empty() || !self.ranges.is_empty()
    }

    /// Returns the number of watchers.
    pub(crate) fn watchers(&self) -> usize {
        self.single.values().chain(self.ranges.values()).map(BTreeMap::len).sum()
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

    /// Returns a number for a new stream, unless there are too many.
    pub(crate) fn add_stream(&mut self) -> Option<u64> {
        if self.streams == STREAMS_MAX {
            return None;
        }
        self.streams += 1;
        self.last_stream += 1;
        Some(self.last_stream)
    }

    pub(crate) const fn remove_stream(&mut self) {
        self.streams -= 1;
    }

    /// Adds a watcher. From now on it is marked when its keys change. Returns `false` if there are too many.
    pub(crate) fn add(&mut self, keys: &Keys, watcher: (u64, i64), marks: &Arc<Marks>) -> bool {
        let bytes = self.watcher_bytes + watcher_bytes(keys);
        if bytes > WATCHER_BYTES_MAX {
            return false;
        }
        self.watcher_bytes = bytes;
        self.watchers_mut(keys).insert(watcher, Arc::clone(marks));
        true
    }

    pub(crate) fn remove(&mut self, keys: &Keys, watcher: (u64, i64)) {
        self.watcher_bytes -= watcher_bytes(keys);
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
    /// number of marked watchers.
    pub(crate) fn push(&mut self, changes: Vec<KeyChange>, through: u64) -> usize {
        // Watchers of the same keys are marked once, for their first change.
        let (mut marked_groups, mut marked) = (HashSet::new(), 0);
        for change in &changes {
            let (key, after) = (change.record.key(), change.record.mod_revision() - 1);
            let ranges = self.ranges.iter().take_while(|((from, _), _)| **from <= *key);
            let ranges = ranges.filter(|((_, end), _)| end.as_ref().is_none_or(|end| *key < **end));
            for watchers in self.single.get(key).into_iter().chain(ranges.map(|(_, all)| all)) {
                if marked_groups.insert(ptr::from_ref(watchers)) {
                    watchers.iter().for_each(|((_, id), marks)| marks.mark(*id, after));
                    marked += watchers.len();
                }
            }
        }
        self.recent.push(changes, through);
        marked
    }

    /// Continues after a revision without the changes before it. All watchers are marked, and read from the store
    /// what they have missed.
    pub(crate) fn restart(&mut self, after: u64) {
        for ((_, id), marks) in self.single.values().chain(self.ranges.values()).flatten() {
            marks.mark(*id, self.through());
        }
        self.recent.restart(after);
    }

    /// Returns the first batch of events after a revision, or `None` if the recent changes begin later.
    pub(crate) fn read(&self, selection: &Selection, after: u64) -> Option<EventBatch> {
        self.recent.read(selection, after)
    }
}

/// Encodes an event as a response without any other field. Encoded messages can be joined: the result has the
/// events of all of them.
fn encode_event(record: &Record, previous: Option<&Record>) -> Bytes {
    let (kind, kv) = if record.is_deleted() {
        let key = Bytes::copy_from_slice(record.key());
        let mod_revision = record.mod_revision().cast_signed();
        (EventType::Delete, KeyValue { key, mod_revision, ..Default::default() })
    } else {
        (EventType::Put, key_value(record))
    };
    let prev_kv = previous.map(key_value);
    let events = vec![Event { r#type: kind.into(), kv: Some(kv), prev_kv }];
    WatchResponse { events, ..Default::default() }.encode_to_vec().into()
}
