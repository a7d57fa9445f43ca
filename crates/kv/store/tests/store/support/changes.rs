//! Reads a store's history as a watcher does.

use raftwright_store::watcher::{ChangeLimits, ChangeReader, WatchFilter};
use raftwright_store::{KeyChange, Keys, ReadMode, Store, StoreRejection};

/// Returns the first batch of whole revisions that change `keys` after the revision `after`, and the
/// revision up to which it is complete.
pub fn changes_of(
    store: &Store,
    keys: &Keys,
    after: u64,
) -> Result<(Vec<KeyChange>, u64), StoreRejection> {
    let view = store.changes_view(after)?;
    let selection = WatchFilter { has_previous: true, ..WatchFilter::of(keys.clone()) };
    let mut reader = ChangeReader::new(&selection, after);
    let mut changes = Vec::new();
    loop {
        let batch = reader.read(&view, ChangeLimits::of_bytes(usize::MAX), ReadMode::Blocking)?;
        let is_whole = batch.is_whole();
        changes.extend(batch.changes);
        reader = batch.rest;
        if is_whole && (!changes.is_empty() || reader.after() >= view.revision()) {
            return Ok((changes, reader.after().max(after)));
        }
    }
}
