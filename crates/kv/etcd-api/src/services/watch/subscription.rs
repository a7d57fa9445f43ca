//! Lets a handler wait for changes to some keys, without being woken by changes to other keys.

use std::sync::Arc;

use raftwright_store::watcher::WatchFilter;
use raftwright_store::{KeyChange, Keys};

use crate::services::Etcd;
use crate::services::watch::feed::{EVENT_BYTES, Marks, WatcherId};

/// Watchers in the [feed](super::feed) that belong to a handler instead of a watch stream. They are
/// removed when this value is dropped.
pub(crate) struct Subscription<'a> {
    etcd: &'a Etcd,
    stream: u64,
    /// The position of a selection is its watch ID.
    selections: Vec<WatchFilter>,
    marks: Arc<Marks>,
}

impl<'a> Subscription<'a> {
    /// Subscribes to `keys`. Do this before reading them, so that no change is missed in between.
    pub(crate) fn new(etcd: &'a Etcd, keys: impl IntoIterator<Item = Keys>) -> Self {
        let select = |keys| WatchFilter {
            keys,
            has_puts: true,
            has_deletions: true,
            has_previous: false,
            compacted: 0,
        };
        let selections: Vec<_> = keys.into_iter().map(select).collect();
        let marks = Arc::new(Marks::new(Arc::clone(&etcd.client)));
        let mut feed = etcd.feed();
        let stream = feed.allocate_stream_number();
        for (watch_id, selection) in (0..).zip(&selections) {
            feed.add(selection, WatcherId { stream, watch_id }, &marks);
        }
        Self { etcd, stream, selections, marks }
    }

    /// Waits until some of the keys may have changed since the last call.
    pub(crate) async fn changed(&self) {
        self.marks.wait().await;
        while self.marks.take_next(-1).is_some() {}
    }

    /// Waits for changes to the first of the subscribed ranges, and returns some of those after the
    /// revision `after`, which it advances. Returns `None` if the feed no longer has them.
    pub(crate) async fn next_changes(&self, after: &mut u64) -> Option<Vec<KeyChange>> {
        self.changed().await;
        let feed = self.etcd.feed();
        let (changes, through) = feed.read(self.selections.first()?, *after, EVENT_BYTES)?;
        *after = through.max(*after);
        if through < feed.through() {
            self.marks.mark(0, through);
        }
        Some(changes)
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut feed = self.etcd.feed();
        for (watch_id, selection) in (0..).zip(&self.selections) {
            feed.remove(&selection.keys, WatcherId { stream: self.stream, watch_id });
        }
    }
}
