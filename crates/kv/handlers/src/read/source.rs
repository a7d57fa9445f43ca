//! Keeps long reads from pinning old memtables and files.
//!
//! A view of the store keeps alive the memtables and files that existed when it was created. If a
//! slow client could hold its view for hours, a few such clients would fill the memory and the
//! disk. But a read needs only its revisions, which a newer view has too. So once per second, each
//! long read gets a new view:
//!
//! 1. A client starts to list 1 GiB at revision 50.
//! 2. The store moves on to revision 90, and flushes and compacts its files. The response continues
//!    to read at revision 50, but from the new files, so the old files can be deleted.
//! 3. The history is compacted beyond revision 50. Only the response's last view still has that
//!    revision. The view is now *outdated*, and the response has [`OUTDATED_MAX`] to finish.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use raftwright_store::{ReadView, Store};
use tokio::time::Instant;

use crate::locked;
use crate::status::Status;

/// How long a read may continue after its revision was compacted.
const OUTDATED_MAX: Duration = Duration::from_secs(5 * 60);

/// Access to a fixed range of the store's revisions.
#[derive(Debug)]
pub(crate) struct ViewSource {
    pub(crate) oldest: u64,
    /// Reads must name their revision, because the view may be newer than this.
    pub(crate) newest: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// `None` once the view has expired.
    view: Option<Arc<ReadView>>,
    outdated_since: Option<Instant>,
}

/// The sources of all long reads, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ViewSources(Mutex<Vec<Weak<ViewSource>>>);

impl ViewSource {
    pub(crate) fn new(view: ReadView) -> Arc<Self> {
        Arc::new(Self {
            oldest: view.oldest(),
            newest: view.revision(),
            state: Mutex::new(State { view: Some(Arc::new(view)), outdated_since: None }),
        })
    }

    /// Returns a view for one step of a read. Do not keep it while waiting for the client.
    pub(crate) fn view(&self) -> Result<Arc<ReadView>, Status> {
        locked(&self.state).view.clone().ok_or_else(|| {
            Status::too_many_requests("the read's revision was compacted before the read finished")
        })
    }

    fn newer_view(&self, store: &Store) -> Option<ReadView> {
        if store.revision() < self.newest {
            return None;
        }
        // The only error is that the revision is compacted.
        store.changes_view(self.oldest).ok().filter(|view| view.oldest() <= self.oldest)
    }
}

impl ViewSources {
    pub(crate) fn add(&self, source: &Arc<ViewSource>) {
        locked(&self.0).push(Arc::downgrade(source));
    }

    /// Returns the sources that are still in use.
    fn all(&self) -> Vec<Arc<ViewSource>> {
        let mut all = locked(&self.0);
        all.retain(|source| source.strong_count() > 0);
        all.iter().filter_map(Weak::upgrade).collect()
    }

    /// Moves each source to a view of `store`, if that still has its revisions. Returns the
    /// replaced views, because freeing them takes too long to do while the store is locked.
    pub(crate) fn renew(&self, store: &Store) -> Vec<Arc<ReadView>> {
        let mut replaced = Vec::new();
        for source in self.all() {
            let mut state = locked(&source.state);
            match source.newer_view(store) {
                Some(view) => {
                    replaced.extend(state.view.replace(Arc::new(view)));
                    state.outdated_since = None;
                }
                None => state.outdated_since = state.outdated_since.or(Some(Instant::now())),
            }
        }
        replaced
    }

    /// Drops the views that have been outdated for too long. Also drops the oldest outdated views
    /// until the rest have at most `bytes_max` of memtables, or only one is left.
    pub(crate) fn expire(&self, now: Instant, bytes_max: u64) {
        let mut kept_bytes = 0;
        for source in self.all().iter().rev() {
            let mut state = locked(&source.state);
            let (Some(view), Some(since)) = (&state.view, state.outdated_since) else { continue };
            let bytes = kept_bytes + view.memtable_bytes();
            if now - since > OUTDATED_MAX || kept_bytes > 0 && bytes > bytes_max {
                state.view = None;
            } else {
                kept_bytes = bytes;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raftwright::internal::scratch_files;
    use raftwright_store::{MapImport, RecordMeta, Storage, StorageOptions};

    use super::*;

    /// Returns a store that has put one key in each revision up to `newest`.
    fn store(newest: u64, keeps_history: bool) -> Store {
        let files = scratch_files(&std::env::temp_dir().join("not/there")).expect("a directory");
        let storage = Storage::new(StorageOptions::default());
        let import = MapImport::new(1, keeps_history, u64::MAX).expect("a valid revision");
        let mut import = import.with_files(files, &storage);
        for revision in 2..=newest {
            let meta = RecordMeta::created_at(revision);
            import.add_change(&revision.to_be_bytes(), b"", meta).expect("a valid change");
        }
        import.finish().expect("a valid store")
    }

    #[test]
    fn a_long_read_releases_its_view_unless_its_revision_is_compacted() {
        let (old, sources) = (store(5, true), ViewSources::default());
        let reads = [(); 2].map(|()| ViewSource::new(old.newest_view()));
        reads.iter().for_each(|source| sources.add(source));
        let revisions = || reads.each_ref().map(|it| it.view().ok().map(|view| view.revision()));

        sources.renew(&store(7, true));
        sources.expire(Instant::now() + 2 * OUTDATED_MAX, 0);
        assert_eq!(revisions(), [Some(7), Some(7)]);

        sources.renew(&store(9, false));
        sources.expire(Instant::now(), u64::MAX);
        assert_eq!(revisions(), [Some(7), Some(7)]);
        sources.expire(Instant::now(), 0);
        assert_eq!(revisions(), [None, Some(7)]);
        sources.expire(Instant::now() + 2 * OUTDATED_MAX, u64::MAX);
        assert_eq!(revisions(), [None, None]);
    }
}
