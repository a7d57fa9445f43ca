//! Finds the keys that the revocation of a lease has deleted.
//!
//! The store's answer has only the revision, because sessions keep their answers, and a lease can have any
//! number of keys. They are read from the history instead, on the audit log's thread.

use std::time::Duration;

use raftwright::{Consistency, Node, block_on};
use raftwright_store::watcher::{ChangeLimits, ChangeReader, WatchFilter};
use raftwright_store::{Cause, Keys, Query, ReadMode, Store, StoreAnswer};

use super::effects::Effects;

/// A line lists this many bytes of a lease's keys, and counts the others.
const KEYS_BYTES_MAX: usize = 4 << 20;

/// How long to wait for this member to apply the revocation.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Adds the keys of `lease`, if the `revision` that followed its revocation has deleted them. Returns
/// `None` if that cannot be found out.
pub(super) fn add_keys(
    node: &Node<Store>,
    lease: u64,
    revision: u64,
    to: &mut Effects,
) -> Option<()> {
    let node = node.with_timeout(TIMEOUT);
    let read = |consistency| {
        let views = |it: &Store| {
            (it.revision() >= revision).then(|| (it.past_view(), it.changes_view(revision - 1)))
        };
        block_on(node.read_inline_for_any_user(consistency, views)).ok()?
    };
    let (past, changes) = read(Consistency::Local).or_else(|| read(Consistency::Linearizable))?;

    // A lease without keys creates no revision, so this one may belong to an earlier write.
    let query = Query::Attributions { revisions: vec![revision], with_authors: true };
    let StoreAnswer::Attributions(found) = past.ask(&query) else { return None };
    let author = found.into_iter().flatten().find_map(|it| it.author);
    if author.is_none_or(|author| author.cause != Cause::LeaseRevoked) {
        return Some(());
    }

    let changes = changes.ok()?;
    let filter = WatchFilter {
        keys: Keys::ALL,
        has_puts: false,
        has_deletions: true,
        has_previous: true,
        compacted: 0,
    };
    let limits = ChangeLimits {
        last_revision: revision,
        omits_previous_values: true,
        ..ChangeLimits::of_bytes(1 << 20)
    };
    let (mut reader, mut bytes) = (ChangeReader::new(&filter, revision - 1), 0);
    while reader.after() < revision {
        let batch = reader.read(&changes, limits, ReadMode::Streaming).ok()?;
        for change in batch.changes {
            if change.before?.lease() != lease {
                return Some(());
            }
            bytes += change.record.key().len() + 64;
            if bytes <= KEYS_BYTES_MAX {
                to.add_revoked(change.record.key());
            } else {
                *to.more_keys.get_or_insert(0) += 1;
            }
        }
        reader = batch.rest;
    }
    Some(())
}
