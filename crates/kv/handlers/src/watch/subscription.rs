//! Lets a handler wait for changes to some keys, without being woken by changes to other keys.

use std::sync::Arc;

use raftwright_store::watcher::WatchFilter;
use raftwright_store::{KeyChange, Keys};

use crate::backend::Shared;
use crate::client_name::ClientName;
use crate::watch::feed::{EVENT_BYTES, Marks, WatcherId};

/// Watchers in the feed that belong to a handler instead of a watch stream. They are
/// removed when this value is dropped.
pub struct Subscription<'a> {
    shared: &'a Shared,
    stream: u64,
    /// The position of a selection is its watch ID.
    selections: Vec<WatchFilter>,
    marks: Arc<Marks>,
}

impl<'a> Subscription<'a> {
    /// Subscribes to `keys`. Do this before reading them, so that no change is missed in between.
    pub fn new(
        shared: &'a Shared,
        client: Arc<ClientName>,
        keys: impl IntoIterator<Item = Keys>,
    ) -> Self {
        let select = |keys| WatchFilter {
            keys,
            has_puts: true,
            has_deletions: true,
            has_previous: false,
            compacted: 0,
        };
        let selections: Vec<_> = keys.into_iter().map(select).collect();
        let marks = Arc::new(Marks::new(client));
        let mut feed = shared.feed();
        let stream = feed.allocate_stream_number();
        for (watch_id, selection) in (0..).zip(&selections) {
            feed.add(selection, WatcherId { stream, watch_id }, &marks);
        }
        shared.has_new_watcher.notify_one();
        Self { shared, stream, selections, marks }
    }

    /// Waits until some of the keys may have changed since the last call.
    pub async fn changed(&self) {
        self.marks.wait().await;
        while self.marks.take_next(-1).is_some() {}
    }

    /// Waits for changes to the first of the subscribed ranges, and returns some of those after the
    /// revision `after`, which it advances. Returns `None` if the feed no longer has them.
    pub async fn next_changes(&self, after: &mut u64) -> Option<Vec<KeyChange>> {
        self.changed().await;
        let mut feed = self.shared.feed();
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
        let mut feed = self.shared.feed();
        for (watch_id, selection) in (0..).zip(&self.selections) {
            feed.remove(&selection.keys, WatcherId { stream: self.stream, watch_id });
        }
    }
}
