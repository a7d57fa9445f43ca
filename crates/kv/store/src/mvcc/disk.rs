//! Keeps the key-value store within its disk: the reserve of free space, and the checkpoints and
//! background work that free space.
//!
//! As a volume fills up, four things happen in this order:
//!
//! 1. The [kept history](crate::lsm::Undo) gives way.
//! 2. The free space approaches the reserve, so the LSM tree tolerates less and less garbage.
//! 3. A write is about to lack space, so the leader compacts the older half of the history.
//! 4. Only the reserve is left. Commands that add data wait while space is being reclaimed, and are
//!    rejected otherwise. The reserve is enough to delete keys and to reclaim their space, after
//!    which writes resume.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftwright_replica::{FileNeeds, FileStats, FileWork, KeptFiles, NotAdmitted, StateFiles};

use super::MvccMap;
use super::cost::txn_in;
use super::flusher::Flusher;
use super::layers::NEWEST;
use crate::authors::ClosedBlock;
use crate::command::parse_single_put;
use crate::lsm::{FileStatus, ReadMode};
use crate::{CHANGE_BYTES_MAX, Keys, Txn, TxnOp};

/// A tombstone stores its key in the value log and in the index, whose inner pages repeat a very
/// long key twice more.
const KEY_COPIES_MAX: u64 = 4;

/// A store whose index is not cached wants a checkpoint once this many of its keys have been replaced.
/// A restart replays the changes since the checkpoint, and reads an index page for each of those keys.
const REPLACED_KEYS_MAX: usize = 25_000;

/// A scan's visit to a deleted key costs about as much as rewriting this many bytes of the index.
const BYTES_PER_VISIT: u64 = 4;

/// Calls `visit` for each operation of both branches, including those of nested transactions.
fn visit_ops(txn: &Txn, visit: &mut impl FnMut(&TxnOp)) {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            TxnOp::Txn(nested) => visit_ops(nested, visit),
            op => visit(op),
        }
    }
}

impl MvccMap {
    /// Returns the disk space that commands which add data must leave free. It covers the next
    /// flush, the background work, and the tombstones for deleting all keys.
    pub(super) fn reserved_bytes(&self) -> u64 {
        let Some(flusher) = &self.flusher else { return 0 };
        let FileStatus { deletion_bytes, work_bytes, .. } = flusher.tree.status();
        // `check_deletions` cannot reject the expiry of a lease, so its keys always count in full.
        let limit = flusher.tree.storage.disk_budget(0).deletion_reserve;
        let limit = limit.max(KEY_COPIES_MAX * self.leases.read().key_bytes());
        // The margin is for the last admitted writes, which use up space and add keys.
        let for_deletion = limit.min(deletion_bytes + deletion_bytes / 16);
        flusher.waiting_bytes() + work_bytes + for_deletion
    }

    /// Returns the size of the values that a transaction keeps while it changes their keys' leases.
    /// Each of them is written again as a part of the new record.
    pub(crate) fn copied_bytes(&self, txn: &Txn) -> u64 {
        let bytes_max = self.bytes.min(CHANGE_BYTES_MAX as u64);
        let mut bytes = 0;
        visit_ops(txn, &mut |op| {
            if let TxnOp::Update { key, value: None, .. } = op {
                bytes += match self.layers.get(key, NEWEST, ReadMode::Fast) {
                    Ok(version) => version.map_or(0, |version| version.size()),
                    // The size is not in memory, so assume the worst.
                    Err(_) => bytes_max,
                };
            }
        });
        bytes.min(bytes_max)
    }

    /// Keeps tombstones out of the space that is needed to reclaim space. If they could not be
    /// flushed, nothing would ever be freed again.
    ///
    /// A deletion waits while earlier ones are being reclaimed, and is rejected if it is too large
    /// even then.
    pub(crate) fn check_deletions(&self, txn: &Txn) -> Result<(), NotAdmitted> {
        let Some(flusher) = &self.flusher else { return Ok(()) };
        let FileStatus { deletion_bytes: all_bytes, work_bytes, .. } = flusher.tree.status();
        let room = flusher.tree.storage.disk_usage().free.as_limit().saturating_sub(work_bytes);
        // Estimates count whole files, so they cannot tell apart deletions below this size.
        let small_bytes = 4 * flusher.memtable_bytes();
        // Usually all keys could be deleted.
        if all_bytes <= room.max(small_bytes) {
            return Ok(());
        }

        let mut needed = 0;
        visit_ops(txn, &mut |op| match op {
            TxnOp::Delete(Keys::One(key)) => needed += KEY_COPIES_MAX * key.len() as u64,
            TxnOp::Delete(keys) => needed += self.layers.files.index.deletion_bytes(keys),
            _ => {}
        });
        let needed = needed.min(all_bytes);
        // The history includes the tombstones of earlier deletions, which stay until it is compacted.
        let unsettled = KEY_COPIES_MAX * flusher.waiting_bytes() + self.history_bytes;
        if needed == 0 || needed + unsettled <= room {
            return Ok(());
        }

        let needs = self.file_needs();
        let is_checkpointing = needs.wants_checkpoint || flusher.has_unfinished_checkpoint();
        let is_reclaiming = is_checkpointing || needs.work.is_some();
        if let Some(dir) = self.dir().filter(|_| self.history_bytes > 0 && !is_reclaiming) {
            dir.set_space_wanted(true);
        }
        if self.history_bytes > 0 || is_reclaiming {
            let why = "the disk is nearly full, and space is being reclaimed";
            return Err(NotAdmitted::Undecided(why.into()));
        }
        // The rejection is final, so it must not rest on an estimate.
        let measured = |dir: StateFiles| dir.measure_free_space().as_limit();
        let room = flusher.tree.dir().map_or(room, |dir| measured(dir).saturating_sub(work_bytes));
        // A small deletion is always admitted, because nothing else may be able to free space.
        let room = room.max(small_bytes);
        if needed <= room {
            return Ok(());
        }
        Err(NotAdmitted::Invalid(format!(
            "the disk is too full to delete these keys at once: their tombstones need about \
             {needed} bytes, and there is room for {room}; delete the range in {} or more parts, \
             each of which frees space for the next",
            needed / room + 1
        )))
    }

    /// Returns `true` if a write lacks the disk space that the history takes.
    pub(crate) fn is_space_wanted(&self) -> bool {
        self.history_bytes > 0 && self.dir().is_some_and(|dir| dir.is_space_wanted())
    }

    /// Lets the kept history expire, and tells it how large it may be with this quota.
    pub(crate) fn limit_kept_history(&self, quota: u64) {
        let Some((flusher, dir)) = self.flusher.as_ref().zip(self.dir()) else { return };
        if let Some(files) = dir.kept() {
            // A kept file also has records that are still live, and is as large as a memtable.
            let bytes_max =
                quota.max(flusher.tree.storage.options.memtable_bytes).saturating_mul(2);
            files.set_limits(bytes_max, self.reserved_bytes());
        }
        flusher.tree.kept.tick(&dir, self.revision);
    }

    /// Passes a block of authors that the replicated state has dropped to the kept history.
    pub(crate) fn keep_authors(&self, block: ClosedBlock) {
        if let Some(flusher) = &self.flusher {
            flusher.tree.kept.keep_authors(block);
        }
    }

    /// Tells the server whether the store wants a checkpoint, how much disk space must stay free,
    /// and whether background work is due.
    pub(crate) fn file_needs(&self) -> FileNeeds {
        let Some(flusher) = &self.flusher else { return FileNeeds::default() };
        let status = flusher.tree.status();
        // Background work only learns of a history compaction through a flush. Ask for a checkpoint
        // if a defragmentation or a purge waits for that flush, or if it would make a GC due.
        let known = flusher.checkpoint_gc_watermark;
        let is_awaited = |through| known < through && through <= self.released_through;
        let has_garbage = known < self.released_through
            && self.released_through >= self.base()
            && status.would_need_gc(self.bytes + self.history_bytes);
        let wants_checkpoint = self.is_memtable_full(flusher)
            || self.layers.active.shadowed_count() >= REPLACED_KEYS_MAX && self.is_index_cold()
            || status.has_space_to_free
            || status.has_defragmented
            || status.defragments_through.is_some_and(is_awaited)
            || is_awaited(status.purges_through)
            || has_garbage;
        // Commands wait for this space, so report it only while something is being done about it.
        let is_reclaiming = wants_checkpoint
            || status.has_work
            || flusher.is_flushing()
            || self.released_through < self.base();
        let reclaimable_bytes = status.reclaimable_bytes(self.bytes + self.history_bytes);
        let has_work = status.has_work || flusher.tree.kept.is_due();
        FileNeeds {
            wants_checkpoint,
            reserved_bytes: self.reserved_bytes(),
            reclaimable_bytes: if is_reclaiming { reclaimable_bytes } else { 0 },
            // The index can double the size of small records.
            expendable_bytes: self.history_bytes.saturating_mul(2),
            work: has_work.then(|| Arc::clone(&flusher.tree) as Arc<dyn FileWork>),
        }
    }

    /// Starts to purge the compacted tombstones from the index, once scans have spent as much time
    /// on deleted keys as that can take.
    ///
    /// The usual goal is a share of the whole index, which may all be in one short range that
    /// clients list often. As with LevelDB's seek compaction, only the reads can tell.
    pub(super) fn purge_if_scans_are_slow(&self) {
        let Some(flusher) = &self.flusher else { return };
        let status = flusher.tree.status();
        // Even a tiny index needs a checkpoint, which should stay rare.
        let cost = (status.index_bytes + flusher.memtable_bytes() / 128) / BYTES_PER_VISIT;
        let wasted = &self.layers.files.wasted_visits;
        if wasted.load(Ordering::Relaxed) > cost && status.purges_through < self.released_through {
            wasted.store(0, Ordering::Relaxed);
            flusher.tree.purge(self.released_through);
        }
    }

    pub(crate) fn defragment(&self, is_thorough: bool) {
        if let Some(flusher) = &self.flusher {
            flusher.tree.defragment(self.base(), is_thorough);
            if is_thorough {
                flusher.tree.kept.erase(self.base());
            }
        }
    }

    pub(crate) fn is_defragmenting(&self) -> bool {
        let Some(flusher) = &self.flusher else { return false };
        let status = flusher.tree.status();
        status.defragments_through.is_some()
            || status.has_defragmented
            || flusher.tree.kept.has_leftovers()
    }

    /// Returns `true` if applying commands is likely to wait for index pages.
    pub(crate) fn is_index_cold(&self) -> bool {
        let Some(Flusher { tree, .. }) = &self.flusher else { return false };
        !tree.storage.caches_index(tree.status().index_entries)
    }

    /// Starts reading the index pages of the single keys that a command compares or changes.
    pub(crate) fn prefetch(&self, command: &Bytes) {
        let prefetch = |key: &[u8]| {
            if self.layers.memtables().all(|memtable| memtable.newest(key).is_none()) {
                self.layers.files.index.prefetch(key);
            }
        };
        if let Some((key, _)) = parse_single_put(command) {
            prefetch(key);
        } else if let Some(txn) = txn_in(command) {
            for compare in &txn.compares {
                prefetch(&compare.key);
            }
            visit_ops(&txn, &mut |op| match op {
                TxnOp::Put(key, _) | TxnOp::Update { key, .. } | TxnOp::Delete(Keys::One(key)) => {
                    prefetch(key)
                }
                _ => {}
            });
        }
    }

    pub(crate) fn file_stats(&self) -> FileStats {
        let Some(Flusher { tree, .. }) = &self.flusher else { return FileStats::default() };
        let (status, counters) = (tree.status(), &tree.storage.counters);
        let (undo_revision, undo_ms) = tree.kept.reach(self.base());
        FileStats {
            undo_revision,
            undo_ms,
            undo_bytes: tree.dir().map_or(0, |dir| dir.kept().map_or(0, KeptFiles::bytes)),
            value_log_files: status.value_log_files,
            index_files: status.index_files,
            value_log_bytes: status.value_log_bytes,
            index_bytes: status.index_bytes,
            dead_bytes: status.dead_bytes,
            debt_bytes: status.debt_bytes,
            backpressure_percent: 100 * status.backpressure,
            backpressure_steps: counters.helped_steps.load(Ordering::Relaxed),
            rewritten_bytes: counters.rewritten_bytes.load(Ordering::Relaxed),
            cache_bytes: tree.storage.cached_bytes(),
            cache_hits: counters.cache_hits.load(Ordering::Relaxed),
            cache_misses: counters.cache_misses.load(Ordering::Relaxed),
        }
    }
}
