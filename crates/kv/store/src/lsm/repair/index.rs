//! Builds the index again from the value log, if one of its files is corrupt.
//!
//! The value log has every live record, but also dead ones. Value-log GC keeps a tombstone for as
//! long as the put that it hides, so the value log normally gives the right keys by itself. That may
//! not be so after a catch-up has combined the files of two members, or after another repair:
//!
//! ```text
//! file A, this member's own     5.0  put k
//! file B, from the leader       9.0  delete k      dropped, because the history is compacted to 20
//! ```
//!
//! Replaying this value log would bring `k` back. Three sources rule out such a key:
//!
//! 1. The old index, wherever it is still readable.
//! 2. The history. If it creates `k` again, `k` did not exist before.
//! 3. The peers. They are asked only if the new index does not match the checkpoint's totals.
//!
//! None of these can remove a key that exists, so the new index has all true keys and possibly
//! more. If it has the right number of keys, it is therefore exact.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use raftwright_replica::{FileWork, RepairPeers, StateFiles};

use super::value_log::ENTRIES_PER_STEP;
use super::{Batch, FetchKind, KEY_DELETED, KEY_LIVE, Totals, TreeCheckpoint, decode_batch};
use crate::Record;
use crate::lsm::sorted_run::SortedRunWriter;
use crate::lsm::value_log::ValueLogCursor;
use crate::lsm::{FileSet, IndexEntry, LsmTree, ReadMode, Revision, checksum_of};
use crate::repair::{conflict, has_room, no_copy};

/// Memory for one buffered version, apart from its key, in bytes.
const VERSION_BYTES: u64 = 256;

/// The keys that are known not to exist at the checkpoint's oldest revision.
type DeletedKeys = BTreeSet<Vec<u8>>;

/// Builds an index from changes that arrive in revision order.
struct IndexBuilder {
    /// The runs so far. The tree has no value log, and exists to merge the runs.
    tree: Arc<LsmTree>,
    /// The versions that are not in a run yet, oldest first, each with its weight.
    buffered: BTreeMap<Vec<u8>, Vec<(IndexEntry, i64)>>,
    buffered_bytes: u64,
    totals: Totals,
}

impl TreeCheckpoint {
    /// Replaces the whole index.
    pub(super) async fn rebuild_index(
        &mut self,
        dir: &StateFiles,
        peers: &RepairPeers,
    ) -> io::Result<()> {
        let mut deleted = DeletedKeys::new();
        loop {
            let known = deleted.len();
            let (new, totals) = self.build_index(&mut deleted, dir, peers).await?;
            if totals != self.totals {
                self.ask_for_deleted_keys(&new, &mut deleted, peers).await?;
            }
            if deleted.len() > known {
                continue;
            }
            if totals != self.totals {
                return Err(no_copy("the index, and the value log does not show all deletions"));
            }
            self.set.index = new.index.clone();
            return Ok(());
        }
    }

    /// Indexes the value log without the old versions of the `deleted` keys. Adds the keys to
    /// `deleted` that the history shows to have been deleted. The result is wrong in that case.
    async fn build_index(
        &self,
        deleted: &mut DeletedKeys,
        dir: &StateFiles,
        peers: &RepairPeers,
    ) -> io::Result<(Arc<FileSet>, Totals)> {
        let empty = FileSet { point: self.set.point, ..FileSet::default() };
        let tree = LsmTree::new(&self.storage, empty);
        tree.set_dir(dir.clone());
        let mut builder = IndexBuilder {
            tree,
            buffered: BTreeMap::new(),
            buffered_bytes: 0,
            totals: Totals::default(),
        };

        let (mut next, end) = (Revision::default(), self.set.point.end);
        while next < end {
            let records;
            (records, next) = self.scan_anywhere(next, peers).await?;
            for (rev, record) in records.iter().filter(|(rev, _)| *rev < end) {
                let is_history = rev.main > self.oldest;
                if !is_history && !self.may_be_live(*rev, record, deleted) {
                    continue;
                }
                let before = builder.push(*rev, record, rev.main > self.base)?;
                let is_recreated = is_history && record.version() == 1;
                if is_recreated && before.is_some_and(|before| before.rev.main <= self.oldest) {
                    deleted.insert(record.key().to_vec());
                }
            }
            if builder.buffered_bytes >= self.storage.options.memtable_bytes || next >= end {
                builder.write_run(dir)?;
            }
            peers.pause().await;
            // LSM compaction keeps the lookups of the replaced versions fast.
            while builder.tree.status().has_work {
                builder.tree.step()?;
                peers.pause().await;
            }
        }
        Ok((builder.tree.newest(), builder.totals))
    }

    /// Returns `false` if a record from before the history is known to be dead.
    fn may_be_live(&self, rev: Revision, record: &Record, deleted: &DeletedKeys) -> bool {
        match self.set.index.get(record.key(), self.base, ReadMode::Blocking) {
            Ok(found) => found.is_some_and(|entry| entry.rev == rev && !entry.is_tombstone()),
            // The old index is unreadable for this key. A later record replaces this one.
            Err(_) => !deleted.contains(record.key()),
        }
    }

    /// Reads the next batch of the value log, from a peer if this member's page is corrupt.
    async fn scan_anywhere(&self, start: Revision, peers: &RepairPeers) -> io::Result<Batch> {
        let error = match self.scan(start) {
            Ok(batch) => return Ok(batch),
            Err(error) => error,
        };
        // The new index takes its checksums from these records, so nothing checks them later.
        let (mut copies, mut batch_end) = (BTreeMap::new(), None::<Revision>);
        for peer in 0..peers.count() {
            let request = self.request(FetchKind::Scan, [(start, &[][..])]);
            let Some(response) = peers.ask(peer, request).await else { continue };
            let Some((mut records, mut end)) = decode_batch(response, start) else { continue };
            // Return to this member's own records as soon as possible.
            let is_own = |rev: Revision| rev > start && self.is_readable_at(rev);
            if let Some(at) = records.iter().position(|(rev, _)| is_own(*rev)) {
                end = records[at].0;
                records.truncate(at);
            }
            if records.iter().any(|(rev, record)| self.contradicts_index(*rev, record)) {
                continue;
            }
            for (rev, record) in records {
                if *copies.entry(rev).or_insert_with(|| record.clone()) != record {
                    return Err(conflict(&format!("a record of revision {}", rev.main)));
                }
            }
            batch_end = Some(batch_end.map_or(end, |other| other.min(end)));
        }
        let Some(end) = batch_end else {
            return Err(no_copy(&format!("the records from revision {} ({error})", start.main)));
        };
        Ok((copies.into_iter().filter(|(rev, _)| *rev < end).collect(), end))
    }

    /// Returns `true` if this member's value log has an intact page at `rev`.
    fn is_readable_at(&self, rev: Revision) -> bool {
        let log_files = &self.set.log_files[self.set.log_file_at(rev)..];
        ValueLogCursor::new(log_files, ReadMode::Streaming).seek(rev).is_ok()
    }

    /// Returns `true` if the old index is readable for this change, and has another checksum.
    fn contradicts_index(&self, rev: Revision, record: &Record) -> bool {
        let found = self.set.index.get(record.key(), rev.main, ReadMode::Blocking);
        matches!(found, Ok(Some(it)) if it.rev == rev && it.checksum(record.key()) != checksum_of(record))
    }

    /// Asks the peers about the keys in `new` that neither the old index nor the history confirms,
    /// and adds those that were deleted to `deleted`.
    async fn ask_for_deleted_keys(
        &self,
        new: &FileSet,
        deleted: &mut DeletedKeys,
        peers: &RepairPeers,
    ) -> io::Result<()> {
        let mut versions = new.index.all_versions()?;
        while versions.key().is_some() {
            let (mut doubtful, mut bytes) = (Vec::new(), 0);
            for _ in 0..ENTRIES_PER_STEP {
                if versions.key().is_none_or(|key| !has_room(bytes, key.len())) {
                    break;
                }
                let Some(entry) = versions.consume_key(u64::MAX)? else { continue };
                let key = versions.consumed_key();
                // An error only means that the old index cannot confirm the key.
                if entry.rev.main <= self.oldest
                    && !entry.is_tombstone()
                    && self.set.index.get(key, self.base, ReadMode::Blocking).is_err()
                {
                    bytes += key.len() + size_of::<u128>();
                    doubtful.push((entry.rev, key.to_vec()));
                }
            }
            peers.pause().await;
            if doubtful.is_empty() {
                continue;
            }

            let changes = Vec::from_iter(doubtful.iter().map(|(rev, key)| (*rev, &key[..])));
            let request = self.request(FetchKind::Deleted, changes);
            let mut responses = Vec::new();
            for peer in 0..peers.count() {
                responses.extend(peers.ask(peer, request.clone()).await);
            }
            for (at, (rev, key)) in doubtful.into_iter().enumerate() {
                let any_says = |what: u8| responses.iter().any(|it| it.get(at) == Some(&what));
                if any_says(KEY_DELETED) {
                    if any_says(KEY_LIVE) {
                        return Err(conflict(&format!("a key of revision {}", rev.main)));
                    }
                    deleted.insert(key);
                }
            }
        }
        Ok(())
    }
}

impl IndexBuilder {
    /// Adds a change. Returns the version that it replaces, if the key existed.
    fn push(
        &mut self,
        rev: Revision,
        record: &Record,
        counts_as_history: bool,
    ) -> io::Result<Option<IndexEntry>> {
        let (key, size) = (record.key(), record.size());
        let newest = match self.buffered.get(key).and_then(|versions| versions.last()) {
            Some((entry, _)) => Some(*entry),
            None => self.tree.newest().index.get(key, u64::MAX, ReadMode::Blocking)?,
        };
        let before = newest.filter(|entry| !entry.is_tombstone());

        let replaced_bytes = before.map_or(0, |before| u64::from(before.size));
        let (added_bytes, tombstone_bytes) =
            if record.is_deleted() { (0, size) } else { (size, 0) };
        let weight = i64::from(!record.is_deleted()) - i64::from(before.is_some());
        self.totals.keys += weight;
        self.totals.bytes = self.totals.bytes + added_bytes - replaced_bytes;
        if counts_as_history {
            self.totals.history_bytes += replaced_bytes + tombstone_bytes;
        }

        self.buffered.entry(key.to_vec()).or_default().push((IndexEntry::of(rev, record), weight));
        self.buffered_bytes += key.len() as u64 + VERSION_BYTES;
        Ok(before)
    }

    /// Moves the buffered versions to a new sorted run.
    fn write_run(&mut self, dir: &StateFiles) -> io::Result<()> {
        let storage = &self.tree.storage;
        let mut run =
            SortedRunWriter::new(dir, storage, self.tree.newest().file_sizes(storage).index);
        for (key, versions) in std::mem::take(&mut self.buffered) {
            for (entry, weight) in versions.into_iter().rev() {
                run.push(&key, &entry, weight)?;
            }
        }
        self.buffered_bytes = 0;
        let run = run.finish()?;
        self.tree.publish(0, |set| set.index.push_flushed(run));
        Ok(())
    }
}
