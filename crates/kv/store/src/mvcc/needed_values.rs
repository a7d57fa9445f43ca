//! Keeps a transaction out of the log if it needs a value that the leader cannot read.
//!
//! A committed command can be neither skipped nor answered with an error that depends on one
//! member's disk. If it needs a value of which no member has an intact copy, it blocks all later
//! commands forever. So a leader that knows of a corrupt file reads the values first.
//!
//! Commands that are not applied yet may change which branch runs and where a limit ends a range.
//! The check therefore covers both branches and whole ranges. It need not consider the values that
//! those commands write, because a new value is never in a file that is already corrupt.

use std::io;

use raftwright_replica::NotAdmitted;

use crate::command::compare::Test;
use crate::command::txn::{Keys, Only, Range, Txn, TxnOp};
use crate::lsm::{ReadMode, Revision};

use super::MvccMap;
use super::layers::{NEWEST, Version};

/// Maximum number of bytes that the check of one transaction reads. The leader does nothing else
/// meanwhile.
const CHECKED_BYTES_MAX: u64 = 32 << 20;

/// Minimum number of bytes that a visited key counts for, even if its value need not be read.
const KEY_BYTES_MIN: u64 = 256;

/// Maximum number of bytes of a key that an error shows.
const SHOWN_BYTES_MAX: usize = 256;

/// The records in files whose values a transaction may read.
#[derive(Default)]
struct NeededValues {
    /// The position, the checksum and the key of each record.
    records: Vec<(Revision, u32, Vec<u8>)>,
    bytes: u64,
}

impl MvccMap {
    /// Returns `true` if a file is known to be corrupt.
    pub(crate) fn has_corrupt_file(&self) -> bool {
        self.dir().is_some_and(|dir| dir.corruption().is_some())
    }

    /// Checks that every value that `txn` may need is readable. This blocks on the disk.
    pub(crate) fn check_values(&self, txn: &Txn) -> Result<(), NotAdmitted> {
        let files = &self.layers.files;
        let mut needed = NeededValues::default();
        self.add_values_of_txn(txn, &mut needed)?;
        needed.records.sort_unstable();
        needed.records.dedup();

        // This bypasses the cache of records, which may have dropped a record by the time that the
        // command is applied, and is empty when the command is replayed after a restart.
        let wanted = needed.records.iter().map(|(rev, checksum, _)| (*rev, *checksum)).collect();
        for ((_, _, key), record) in needed.records.iter().zip(files.records_at(wanted)) {
            if record.is_err() {
                return Err(unreadable("the value of the key", key));
            }
        }
        Ok(())
    }

    fn add_values_of_txn(&self, txn: &Txn, needed: &mut NeededValues) -> Result<(), NotAdmitted> {
        for compare in &txn.compares {
            let test = match &compare.test {
                Test::Range { test, .. } => &**test,
                test => test,
            };
            if test.needs_value() {
                self.add_values(&compare.keys(), NEWEST, needed)?;
            }
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                TxnOp::Get(Range { keys, revision, only: Only::All, .. }) => {
                    // A future revision may exist by the time that the command is applied. A read
                    // at a compacted revision is rejected before it reads anything.
                    if *revision == 0 || *revision > self.revision {
                        self.add_values(keys, NEWEST, needed)?;
                    } else if self.check_revision(*revision).is_ok() {
                        self.add_values(keys, *revision, needed)?;
                    }
                }
                TxnOp::Update { key, value: None, .. } => {
                    self.add_values(&Keys::One(key.clone()), NEWEST, needed)?;
                }
                TxnOp::Txn(nested) => self.add_values_of_txn(nested, needed)?,
                TxnOp::Get(_) | TxnOp::Update { .. } | TxnOp::Put(..) | TxnOp::Delete(_) => {}
            }
        }
        Ok(())
    }

    fn add_values(
        &self,
        keys: &Keys,
        revision: u64,
        needed: &mut NeededValues,
    ) -> Result<(), NotAdmitted> {
        // The error names a file, which clients should not see. The server reports it by itself.
        let no_index = |_: io::Error| unreadable("the index at the key", keys.first());
        let mut add = |found: io::Result<Option<Version<'_>>>| {
            let version = found.map_err(no_index)?.map(|version| self.layers.locate(version));
            needed.add(version.transpose().map_err(no_index)?)
        };
        if let Keys::One(key) = keys {
            return add(self.layers.get(key, revision, ReadMode::Streaming));
        }
        for step in self.layers.scan(keys, revision, ReadMode::Streaming).map_err(no_index)? {
            add(step)?;
        }
        Ok(())
    }
}

impl NeededValues {
    fn add(&mut self, version: Option<Version<'_>>) -> Result<(), NotAdmitted> {
        let mut bytes = KEY_BYTES_MIN;
        if let Some(Version::InFile(key, entry)) = version {
            bytes = bytes.max(entry.size.into());
            self.records.push((entry.rev, entry.checksum(&key), key.into_owned()));
        }
        self.bytes += bytes;
        if self.bytes > CHECKED_BYTES_MAX {
            return Err(NotAdmitted::Unreadable(format!(
                "a file of the leader is corrupt, and the request covers more than the {} MiB of \
                 values that can be checked in advance, so use smaller ranges",
                CHECKED_BYTES_MAX >> 20
            )));
        }
        Ok(())
    }
}

fn unreadable(what: &str, key: &[u8]) -> NotAdmitted {
    let key = key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii();
    NotAdmitted::Unreadable(format!(
        "the request needs {what} \"{key}\", which is in a corrupt part of a file; a plain put or \
         delete does not need the old value"
    ))
}
