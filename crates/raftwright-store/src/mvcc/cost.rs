//! The keys that a transaction scans. Its time grows with them, not with its bytes, and all members spend that time.
//!
//! This runs before a command is appended, so it reads no disk, and estimates what is not in memory.
//!
//! Deletes do not count: each key is deleted only once, so their total work is bounded by that of the puts.

use std::ops::Add;

use bytes::Bytes;
use raftwright_server::NotAdmitted;
use raftwright_server::server::UNIT_BYTES;

use crate::command::compare::{Compare, Test};
use crate::command::txn::{Keys, Only, Op, Range, Txn};
use crate::command::{Command, TXN_FORMAT, parse_single_put};

use crate::lsm::ReadMode;

use super::MvccMap;
use super::layers::NEWEST;

/// Maximum number of keys that a transaction scans besides its largest range. They take about 20 ms.
const SCANNED_KEYS_MAX: u64 = 500_000;

/// The same if each command that is not applied yet puts as many keys as it can into each range.
const POSSIBLE_KEYS_MAX: u64 = 16 * SCANNED_KEYS_MAX;

/// Bytes that a command needs at least for each of many new keys.
const PUT_BYTES_MIN: u64 = 12;

/// Scanned keys that take as long as a small request.
const KEYS_PER_UNIT: u64 = 512;

/// Bytes of a compared value that take as long as a scanned key.
const VALUE_BYTES_PER_KEY: u64 = 256;

/// Bytes of an answer from which on its client can have no other command in progress.
const READ_BYTES_MAX: u64 = 4 << 20;

/// Bytes that a small record in an answer counts.
const RECORD_BYTES_MIN: u64 = 256;

/// The scans of a transaction: their number, the keys of all, and those of the largest.
#[derive(Clone, Copy, Default)]
struct Scans {
    count: u64,
    keys: u64,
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

/// Returns the transaction in a command, unless that is a single put.
pub(crate) fn txn_in(command: &Bytes) -> Option<Txn> {
    if command.first() != Some(&TXN_FORMAT) || parse_single_put(command).is_some() {
        return None;
    }
    let Ok(Command::Txn(txn)) = Command::decode(command) else { return None };
    Some(txn)
}

/// Returns the transaction in a command, if it compares or reads a range, or reads an older revision.
pub(crate) fn scanning_txn(command: &Bytes) -> Option<Txn> {
    txn_in(command).filter(has_scan)
}

fn has_scan(txn: &Txn) -> bool {
    let scans = |op: &Op| match op {
        Op::Get(range) => is_scan(range),
        Op::Txn(txn) => has_scan(txn),
        _ => false,
    };
    txn.compares.iter().any(|compare| matches!(compare.test, Test::Range { .. }))
        || txn.success.iter().chain(&txn.failure).any(scans)
}

const fn is_scan(range: &Range) -> bool {
    range.revision != 0 || !matches!(range.keys, Keys::One(_))
}

impl MvccMap {
    /// Returns the units of work for the scans of a transaction, and for the records in its answer.
    pub(crate) fn work_units(&self, txn: &Txn) -> u32 {
        let mut bytes = 0;
        self.add_read_bytes(txn, &mut bytes);
        u32::try_from(self.scans(txn).keys / KEYS_PER_UNIT + bytes / UNIT_BYTES as u64)
            .unwrap_or(u32::MAX)
    }

    /// Adds the bytes that the reads of both branches would find now, up to about [`READ_BYTES_MAX`].
    fn add_read_bytes(&self, txn: &Txn, bytes: &mut u64) {
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                Op::Get(Range { keys: Keys::One(key), .. }) => {
                    let version = self.layers.get(key, NEWEST, ReadMode::Fast);
                    *bytes += version.map_or(UNIT_BYTES as u64, |it| it.map_or(0, |it| it.size()));
                }
                Op::Get(Range { keys, limit, only: Only::All | Only::Keys, .. }) => {
                    let limit = if *limit == 0 { u64::MAX } else { *limit };
                    if self.add_range_bytes(keys, limit, bytes).is_err() {
                        let records = self.layers.estimate_count(keys).min(limit);
                        *bytes += records.saturating_mul(UNIT_BYTES as u64).min(READ_BYTES_MAX);
                    }
                }
                Op::Txn(txn) => self.add_read_bytes(txn, bytes),
                _ => {}
            }
        }
    }

    /// Adds the bytes of the first records of a range. Fails if their sizes are not in memory.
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

    /// Checks that a transaction scans few enough keys, also after `ahead` bytes of other commands.
    pub(crate) fn check_scans(&self, txn: &Txn, ahead: u64) -> Result<(), NotAdmitted> {
        let Scans { count, keys, largest } = self.scans(txn);
        let others = keys - largest;
        if others > SCANNED_KEYS_MAX {
            return Err(NotAdmitted::Invalid(format!(
                "the transaction is too large: its compares and reads scan {others} keys besides \
                 their largest range, and at most {SCANNED_KEYS_MAX} are allowed; use fewer or \
                 smaller ranges"
            )));
        }

        let possible_keys = count.saturating_sub(1).saturating_mul(ahead / PUT_BYTES_MIN);
        if possible_keys > POSSIBLE_KEYS_MAX {
            let what = "the transaction has many ranges, which the writes before it may fill";
            return Err(NotAdmitted::Undecided(what.into()));
        }
        Ok(())
    }

    /// Returns the scans of the conditions and of the more expensive branch.
    fn scans(&self, txn: &Txn) -> Scans {
        let success = self.branch_scans(&txn.success);
        let failure = self.branch_scans(&txn.failure);
        let branch = if success.keys < failure.keys { failure } else { success };
        let branch = Scans { count: success.count.max(failure.count), ..branch };
        let compares = txn.compares.iter().filter_map(|compare| self.compared_keys(compare));
        compares.map(Scans::one).fold(branch, Add::add)
    }

    fn branch_scans(&self, ops: &[Op]) -> Scans {
        let of_op = |op: &Op| match op {
            Op::Get(range) if is_scan(range) => Scans::one(self.read_keys(range)),
            Op::Txn(txn) => self.scans(txn),
            _ => Scans::default(),
        };
        ops.iter().map(of_op).fold(Scans::default(), Add::add)
    }

    /// Returns the keys that a condition scans, if it is one for a range.
    fn compared_keys(&self, compare: &Compare) -> Option<u64> {
        let Test::Range { test, .. } = &compare.test else { return None };
        let bytes = if let Test::Value(_, value) = &**test { value.len() as u64 } else { 0 };
        Some(self.layers.estimate_count(&compare.keys()) * (1 + bytes / VALUE_BYTES_PER_KEY))
    }

    /// Returns the keys that a read scans. At an older revision, each change since then counts as a key too.
    fn read_keys(&self, range: &Range) -> u64 {
        let present = self.layers.estimate_count(&range.keys);
        match range {
            Range { revision: 0, only: Only::Count, .. } => 0,
            Range { revision: 0, limit: 0, .. } => present,
            Range { revision: 0, limit, .. } => present.min(*limit),
            Range { revision, .. } => {
                let revision = (*revision).clamp(self.oldest, self.revision);
                let histories = || self.layers.memtables().map(|memtable| &memtable.history);
                let keys = present
                    + histories().map(|it| it.deleted.count(&range.keys) as u64).sum::<u64>();
                let changes = keys.saturating_mul(self.revision - revision);
                keys + changes.min(histories().map(|it| it.count_after(revision)).sum())
            }
        }
    }
}
