//! Progress notifications, which tell a client that it has received all changes up to a revision.

use std::mem;

use raftwright_store::watcher::allows_progress;

use super::{NO_WATCHER, WatchStream};
use crate::backend::Backend;
use crate::messages::WatchResponse;
use crate::status::Status;

impl<B: Backend> WatchStream<B> {
    /// Returns the highest revision that the client knows of. A progress notification must not
    /// report a lower revision.
    pub(super) fn newest_known(&self) -> u64 {
        self.watchers.values().map(|watcher| watcher.cursor.after()).fold(self.newest, u64::max)
    }

    /// Answers a progress request with the revision up to which every watcher of the stream has
    /// received all changes. Does nothing if such a response is not possible yet.
    pub(super) async fn send_progress(&mut self) -> Result<(), Status> {
        let known_revision = self.newest_known();
        let revision = {
            // The feed advances and marks watchers under this lock, so the revision and the marks
            // are consistent with each other.
            let feed = self.etcd.shared().feed();
            if !allows_progress(feed.through(), known_revision, !self.marks.is_empty()) {
                return Ok(());
            }
            feed.through()
        };
        assert!(revision >= known_revision, "a progress notification would go back in time");
        assert!(self.large.is_none(), "a progress notification would split a revision");
        self.wants_progress = false;
        let response = WatchResponse { watch_id: NO_WATCHER, ..Default::default() };
        self.queue_response(revision, response, Vec::new()).await
    }

    /// Sends a progress notification to each idle, up-to-date watcher that has requested
    /// notifications.
    pub(super) async fn notify_idle(&mut self) -> Result<(), Status> {
        let mut idle = Vec::new();
        let revision = {
            let feed = self.etcd.shared().feed();
            for (id, watcher) in &mut self.watchers {
                let is_idle = mem::replace(&mut watcher.is_idle, true);
                let has_all = allows_progress(
                    feed.through(),
                    watcher.cursor.after(),
                    self.marks.get(*id).is_some(),
                );
                if is_idle && watcher.wants_idle_progress && has_all {
                    idle.push(*id);
                }
            }
            feed.through()
        };

        for watch_id in idle {
            let response = WatchResponse { watch_id, ..Default::default() };
            self.queue_response(revision, response, Vec::new()).await?;
        }
        Ok(())
    }
}
