//! Estimates how much work a transaction causes, so that the leader can throttle or reject it.
//!
//! A small transaction can be slow to apply, because its cost depends on the number of keys that it
//! scans rather than on its size. Every member pays that cost. For example, 128 comparisons over a
//! range of 100,000 keys take only a few kilobytes, but scan 12.8 million keys.
//!
//! The estimate is made before the command is appended to the log. It never reads the disk, and
//! approximates whatever is not in memory.
//!
//! Deletions are not counted. A key can be deleted only once after each put, so the total work of
//! deletions is bounded by the work of puts.

use std::ops::Add;

use bytes::Bytes;
use raftwright_replica::NotAdmitted;
use raftwright_replica::server::UNIT_BYTES;

use crate::command::compare::{Compare, Test};
use crate::command::txn::{Keys, Only, Range, SMALL_READS_BYTES_MAX, Txn, TxnOp};
use crate::command::{parse_single_put, unchecked_txn};

use crate::lsm::ReadMode;

use super::MvccMap;
use super::layers::NEWEST;

/// Maximum number of keys that a transaction may scan, not counting its largest range. Scanning
/// this many keys takes about 20 ms.
const SCANNED_KEYS_MAX: u64 = 500_000;

/// Maximum size of the keys and values that a transaction's range conditions may load, not counting the
/// range with the most keys. Few keys can be that large, so [`SCANNED_KEYS_MAX`] does not cover them.
const COMPARED_BYTES_MAX: u64 = 256 << 20;

/// Limit on the number of additional keys that a transaction could scan in the worst case.
///
/// Earlier commands may still be waiting to be applied. In the worst case, they put as many keys as
/// they can into each range that the transaction scans.
const POSSIBLE_KEYS_MAX: u64 = 16 * SCANNED_KEYS_MAX;

/// Minimum number of command bytes per key, for a command that puts many new keys.
const PUT_BYTES_MIN: u64 = 12;

/// Number of scanned keys that count as one unit of work, which is the cost of a small request.
const KEYS_PER_UNIT: u64 = 512;

/// Comparing this many bytes of a value takes about as long as scanning one key.
const VALUE_BYTES_PER_KEY: u64 = 256;

/// Response size in bytes at which the estimate stops counting. A command this expensive already
/// prevents its client from having any other command in progress.
const READ_BYTES_MAX: u64 = 4 << 20;

/// Minimum number of bytes that each record of a range counts for, however small the record is.
const RECORD_BYTES_MIN: u64 = 256;

/// Summary of the range scans in a transaction.
#[derive(Clone, Copy, Default)]
struct Scans {
    /// Number of scans.
    count: u64,
    /// Number of keys in all scans together.
    keys: u64,
    /// Number of keys in the largest scan.
    largest: u64,
}

impl Scans {
    const fn one(keys: u64) -> Self {
        Self { count: 1, keys, largest: keys }
    }
}

impl Add for Scans {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        let count = self.count + other.count;
        let keys = self.keys.saturating_add(other.keys);
        Self { count, keys, largest: self.largest.max(other.largest) }
    }
}

/// Like [`unchecked_txn`], but also returns `None` for a single put.
pub(crate) fn txn_in(command: &Bytes) -> Option<Txn> {
    if parse_single_put(command).is_some() { None } else { unchecked_txn(command) }
}

/// Returns `true` if a transaction compares a range, reads a range, or reads at a specific revision.
pub(crate) fn has_scan(txn: &Txn) -> bool {
    let scans = |op: &TxnOp| match op {
        TxnOp::Get(range) => is_scan(range),
        TxnOp::Txn(txn) => has_scan(txn),
        _ => false,
    };
    txn.compares.iter().any(|compare| matches!(compare.test, Test::Range { .. }))
        || txn.success.iter().chain(&txn.failure).any(scans)
}

const fn is_scan(range: &Range) -> bool {
    range.revision != 0 || !matches!(range.keys, Keys::One(_))
}

/// Appends the range conditions of `txn` and of all its nested transactions, with their inner tests.
fn collect_range_compares<'a>(txn: &'a Txn, found: &mut Vec<(Keys, &'a Test)>) {
    for compare in &txn.compares {
        if let Test::Range { test, .. } = &compare.test {
            found.push((compare.keys(), test));
        }
    }
    for op in txn.success.iter().chain(&txn.failure) {
        if let TxnOp::Txn(nested) = op {
            collect_range_compares(nested, found);
        }
    }
}

impl MvccMap {
    /// Returns the cost of a transaction in units of work, based on the keys that it scans and the
    /// size of its response.
    pub(crate) fn work_units(&self, txn: &Txn) -> u32 {
        let mut bytes = 0;
        self.add_read_bytes(txn, &mut bytes);
        u32::try_from(self.scans(txn).keys / KEYS_PER_UNIT + bytes / UNIT_BYTES as u64)
            .unwrap_or(u32::MAX)
    }

    /// Adds to `bytes` the size of the records that the operations in both branches would return or
    /// write again right now. Range reads stop counting at about [`READ_BYTES_MAX`].
    fn add_read_bytes(&self, txn: &Txn, bytes: &mut u64) {
        for op in txn.success.iter().chain(&txn.failure) {
            let before = *bytes;
            match op {
                TxnOp::Get(Range { keys: Keys::One(key), .. })
                | TxnOp::Update { key, value: None, .. } => {
                    *bytes += match self.layers.get(key, NEWEST, ReadMode::Fast) {
                        Ok(Some(version)) => version.size(),
                        Ok(None) => 0,
                        // The size is not in memory, so assume one unit.
                        Err(_) => UNIT_BYTES as u64,
                    };
                }
                TxnOp::Get(Range { keys, limit, only: Only::All | Only::Keys, .. }) => {
                    let limit = if *limit == 0 { u64::MAX } else { *limit };
                    if self.add_range_bytes(keys, limit, bytes).is_err() {
                        let records = self.layers.estimate_count(keys).min(limit);
                        *bytes += self.assumed_bytes(records).min(READ_BYTES_MAX);
                    }
                }
                TxnOp::Txn(txn) => self.add_read_bytes(txn, bytes),
                _ => {}
            }
            if let TxnOp::Get(Range { omits_large: true, .. }) = op {
                *bytes = SMALL_READS_BYTES_MAX.clamp(before, *bytes);
            }
        }
    }

    /// Returns the size to assume for records whose sizes are not in memory, from the store's average.
    fn assumed_bytes(&self, records: u64) -> u64 {
        records.saturating_mul((self.bytes / self.key_count().max(1)).max(RECORD_BYTES_MIN))
    }

    /// Adds to `bytes` the size of the first `limit` records in a range. Fails if that would
    /// require reading the disk.
    fn add_range_bytes(&self, keys: &Keys, limit: u64, bytes: &mut u64) -> std::io::Result<()> {
        let mut records = 0;
        let mut scan = self.layers.scan(keys, NEWEST, ReadMode::Fast)?;
        while *bytes < READ_BYTES_MAX
            && records < limit
            && let Some(step) = scan.next()
        {
            let size = step?.map(|version| version.size());
            records += u64::from(size.is_some());
            *bytes += size.unwrap_or(0).max(RECORD_BYTES_MIN);
        }
        Ok(())
    }

    /// Checks that a transaction does not scan too many keys.
    ///
    /// `ahead` is the size in bytes of the commands that will be applied before this transaction,
    /// and that could add keys to its ranges.
    pub(crate) fn check_scans(&self, txn: &Txn, ahead: u64) -> Result<(), NotAdmitted> {
        let Scans { count, keys, largest } = self.scans(txn);
        let others = keys - largest;
        if others > SCANNED_KEYS_MAX {
            return Err(NotAdmitted::Invalid(format!(
                "the transaction is too large: its compares and reads scan {others} keys in \
                 addition to their largest range, and at most {SCANNED_KEYS_MAX} are allowed; use \
                 fewer or smaller ranges"
            )));
        }

        let possible_keys = count.saturating_sub(1).saturating_mul(ahead / PUT_BYTES_MIN);
        if possible_keys > POSSIBLE_KEYS_MAX {
            return Err(NotAdmitted::Undecided(format!(
                "the transaction scans {count} ranges, and pending writes could make them too large"
            )));
        }
        self.check_compared_bytes(txn)
    }

    /// Checks that a transaction's range conditions stay within [`COMPARED_BYTES_MAX`].
    fn check_compared_bytes(&self, txn: &Txn) -> Result<(), NotAdmitted> {
        let mut compares = Vec::new();
        collect_range_compares(txn, &mut compares);
        compares.sort_by_cached_key(|(keys, _)| self.layers.estimate_count(keys));
        compares.pop();

        let mut left = COMPARED_BYTES_MAX;
        for (keys, test) in compares {
            let bytes = self
                .compared_bytes(&keys, test, left)
                .unwrap_or_else(|_| self.assumed_bytes(self.layers.estimate_count(&keys)));
            let Some(rest) = left.checked_sub(bytes) else {
                return Err(NotAdmitted::Invalid(format!(
                    "the transaction is too large: its compares load over {} MiB in addition to their \
                     largest range; use fewer or smaller ranges",
                    COMPARED_BYTES_MAX >> 20
                )));
            };
            left = rest;
        }
        Ok(())
    }

    /// Returns the bytes that `test` loads from a range, but stops counting above `bytes_max`. Fails if
    /// that would require reading the disk.
    fn compared_bytes(&self, keys: &Keys, test: &Test, bytes_max: u64) -> std::io::Result<u64> {
        let mut bytes = 0;
        let mut scan = self.layers.scan(keys, NEWEST, ReadMode::Fast)?;
        while bytes <= bytes_max
            && let Some(step) = scan.next()
        {
            let size = match step? {
                Some(version) if test.needs_value() => version.size(),
                Some(version) => version.key().len() as u64,
                None => 0,
            };
            bytes += size.max(RECORD_BYTES_MIN);
        }
        Ok(bytes)
    }

    /// Returns the scans of a transaction's conditions plus those of its more expensive branch.
    fn scans(&self, txn: &Txn) -> Scans {
        let success = self.branch_scans(&txn.success);
        let failure = self.branch_scans(&txn.failure);
        let branch = if success.keys < failure.keys { failure } else { success };
        let branch = Scans { count: success.count.max(failure.count), ..branch };
        let compares = txn.compares.iter().filter_map(|compare| self.compared_keys(compare));
        compares.map(Scans::one).fold(branch, Add::add)
    }

    fn branch_scans(&self, ops: &[TxnOp]) -> Scans {
        let of_op = |op: &TxnOp| match op {
            TxnOp::Get(range) if is_scan(range) => Scans::one(self.read_keys(range)),
            TxnOp::Txn(txn) => self.scans(txn),
            _ => Scans::default(),
        };
        ops.iter().map(of_op).fold(Scans::default(), Add::add)
    }

    /// Returns the cost of a condition in scanned keys, or `None` if it tests only a single key.
    fn compared_keys(&self, compare: &Compare) -> Option<u64> {
        let Test::Range { test, .. } = &compare.test else { return None };
        let bytes = if let Test::Value(_, value) = &**test { value.len() as u64 } else { 0 };
        Some(self.layers.estimate_count(&compare.keys()) * (1 + bytes / VALUE_BYTES_PER_KEY))
    }

    /// Returns the cost of a read in scanned keys. For a read at an older revision, each change
    /// that may have to be undone also counts as a key.
    fn read_keys(&self, range: &Range) -> u64 {
        let present = self.layers.estimate_count(&range.keys);
        match range {
            Range { revision: 0, only: Only::Count, .. } => 0,
            // All of these reads together stop after few keys.
            Range { revision: 0, omits_large: true, .. } => 0,
            Range { revision: 0, limit: 0, .. } => present,
            Range { revision: 0, limit, .. } => present.min(*limit),
            Range { revision, .. } => {
                let revision = (*revision).clamp(self.oldest, self.revision);
                let histories = || self.layers.memtables().map(|memtable| &memtable.history);
                let keys = present
                    + histories().map(|it| it.deleted.count(&range.keys) as u64).sum::<u64>();
                // A key rarely changes twice in a revision, which bounds the changes to undo.
                let changes = keys.saturating_mul(self.revision - revision);
                keys + changes.min(histories().map(|it| it.count_after(revision)).sum())
            }
        }
    }
}
