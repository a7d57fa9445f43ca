//! Applies transactions to the key-value store.
//!
//! As in etcd, a transaction has a list of conditions and two branches of operations: one for
//! success and one for failure. It must be atomic, but there is no rollback, so it is applied in
//! three phases:
//!
//! 1. *Plan.* Evaluate all conditions, including those of nested transactions, and select the
//!    branches.
//! 2. *Check.* Verify that every selected operation can succeed. Otherwise, reject the transaction
//!    before anything has changed.
//! 3. *Run.* Execute the operations in order. All changes get the same new revision.
//!
//! For example, take "if `a` exists, then put `b`, and put `c` with lease 7". If `a` exists but
//! lease 7 does not, the check rejects the transaction, and `b` is not written either.

use std::io;

use bytes::Bytes;

use crate::command::answer::{Done, StoreAnswer};
use crate::command::compare::{Compare, CompareOp, Test};
use crate::command::conflicts::{Overlap, check_branch};
use crate::command::rejection::StoreRejection;
use crate::command::txn::{CHANGE_BYTES_MAX, Keys, Txn, TxnOp};

use crate::lsm::ReadMode;

use super::flusher::Flusher;
use super::layers::{NEWEST, Version};
use super::read::Budget;
use super::record::NO_LEASE;
use super::{MvccMap, RECORD_BYTES, Record, RecordMeta};

/// Number of keys that a range deletion visits before it checks whether the memtable must be
/// flushed. It checks earlier if the keys are so long that they fill a memtable.
const DELETED_AT_ONCE: usize = 1024;

/// The result of a check. The outer error is a failure to read a file, and the inner error rejects
/// the transaction.
type Checked<T> = io::Result<Result<T, StoreRejection>>;

/// A transaction whose conditions have been evaluated.
struct TxnPlan<'a> {
    succeeded: bool,
    /// The operations of the selected branch.
    ops: &'a [TxnOp],
    /// The plans of the nested transactions in `ops`, in order.
    inner: Vec<Self>,
}

impl TxnPlan<'_> {
    /// Returns the operations that will run, including those of nested transactions, in order.
    fn flatten(&self) -> Vec<TxnOp> {
        let mut inner = self.inner.iter();
        let expand = |op: &TxnOp| match op {
            TxnOp::Txn(_) => inner.next().expect("each nested transaction has a plan").flatten(),
            _ => vec![op.clone()],
        };
        self.ops.iter().flat_map(expand).collect()
    }
}

impl MvccMap {
    /// Returns `true` if the history could not hold the changes that `txn` would make now.
    pub(crate) fn has_conflict(&self, txn: &Txn) -> io::Result<bool> {
        Ok(check_branch(&self.plan(txn)?.flatten(), Overlap::Storable).is_err())
    }

    /// Applies a transaction that has already been validated against the command limits. If a file
    /// operation fails, the transaction may be partly applied.
    pub(crate) fn apply(&mut self, txn: &Txn) -> io::Result<StoreAnswer> {
        let plan = self.plan(txn)?;
        // Operations cannot be undone, so check all of them before running the first.
        if let Err(rejection) = self.check_plan(&plan, &mut 0)? {
            return Ok(StoreAnswer::Rejected(rejection));
        }
        let done = self.run(&plan, &mut Budget::of_txn(txn))?;
        self.commit_changes()?;
        self.activity.transactions += 1;
        Ok(StoreAnswer::Txn { revision: self.revision, succeeded: plan.succeeded, done })
    }

    /// Applies a [`Command::PutBack`](crate::Command::PutBack).
    pub(crate) fn put_back(&mut self, unchanged_since: u64, txn: Txn) -> io::Result<StoreAnswer> {
        // Members drop the older tombstones at different times.
        if unchanged_since < self.oldest {
            return Ok(StoreAnswer::Rejected(StoreRejection::Compacted { oldest: self.oldest }));
        }
        if unchanged_since > self.revision {
            return Ok(StoreAnswer::Rejected(StoreRejection::Future { revision: self.revision }));
        }
        let mut success = Vec::new();
        for op in txn.success {
            let key = op.changed_key().expect("the command has been validated").clone();
            let last = self.layers.last_change(&key)?;
            let mut compares = Vec::new();
            if last.is_some_and(|it| it.mod_revision > unchanged_since) {
                // No version is below 0.
                compares.push(Compare { key, test: Test::Version(CompareOp::Less, 0) });
            }
            let guarded = Txn { compares, success: vec![op], failure: Vec::new() };
            success.push(TxnOp::Txn(Box::new(guarded)));
        }
        self.apply(&Txn { success, ..Txn::default() })
    }

    /// Evaluates the conditions, including those of nested transactions, against the state before
    /// the transaction.
    fn plan<'a>(&self, txn: &'a Txn) -> io::Result<TxnPlan<'a>> {
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.condition_holds(compare)?;
        }
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let mut inner = Vec::new();
        for op in ops {
            if let TxnOp::Txn(nested) = op {
                inner.push(self.plan(nested)?);
            }
        }
        Ok(TxnPlan { succeeded, ops, inner })
    }

    /// Returns `true` if a transaction's condition holds in the current state.
    fn condition_holds(&self, compare: &Compare) -> io::Result<bool> {
        let Test::Range { test, .. } = &compare.test else {
            return match self.layers.get(&compare.key, NEWEST, ReadMode::Blocking)? {
                Some(version) => self.holds_for(&compare.test, &version),
                None => Ok(compare.test.holds(None)),
            };
        };

        // A range condition must hold for every key in the range. For an empty range, it is
        // evaluated as for a missing key.
        let keys = compare.keys();
        let mut holds = test.holds(None);
        let count = self.layers.count(&keys, NEWEST, ReadMode::Blocking)?;
        for version in self.layers.existing(&keys, NEWEST, count, ReadMode::Blocking)? {
            holds = self.holds_for(test, &version?)?;
            if !holds {
                break;
            }
        }
        Ok(holds)
    }

    /// Evaluates `test` for an existing key. The value is read from disk only if the test needs it.
    fn holds_for(&self, test: &Test, version: &Version<'_>) -> io::Result<bool> {
        Ok(match version {
            Version::InMemory(record) => test.holds(Some(record)),
            _ if test.needs_value() => {
                test.holds(Some(&self.layers.record(version, ReadMode::Blocking)?))
            }
            _ => test.holds(Some(&version.without_value())),
        })
    }

    /// Checks that every operation in `plan` can succeed. Adds the size of the records that they
    /// write to `bytes`, which must not exceed [`CHANGE_BYTES_MAX`].
    fn check_plan(&self, plan: &TxnPlan<'_>, bytes: &mut usize) -> Checked<()> {
        let mut inner = plan.inner.iter();
        for op in plan.ops {
            let added = match op {
                TxnOp::Put(key, value) => Ok(RECORD_BYTES + key.len() + value.len()),
                TxnOp::Get(range) => self.check_revision(range.revision).map(|()| 0),
                TxnOp::Update { key, value, lease } => {
                    self.check_update(key, value.as_ref(), *lease)?
                }
                TxnOp::Delete(_) => Ok(0),
                TxnOp::Txn(_) => {
                    let plan = inner.next().expect("each nested transaction has a plan");
                    self.check_plan(plan, bytes)?.map(|()| 0)
                }
            };
            match added {
                Ok(added) if *bytes + added <= CHANGE_BYTES_MAX => *bytes += added,
                Ok(_) => return Ok(Err(StoreRejection::TooLarge)),
                Err(rejection) => return Ok(Err(rejection)),
            }
        }
        Ok(Ok(()))
    }

    /// Checks that an [`TxnOp::Update`] can succeed. Returns the size of the record that it will
    /// write.
    fn check_update(
        &self,
        key: &[u8],
        value: Option<&Bytes>,
        lease: Option<u64>,
    ) -> Checked<usize> {
        // etcd reports a missing lease before a missing key.
        if lease.is_some_and(|lease| lease != NO_LEASE && self.leases.read().get(lease).is_none()) {
            return Ok(Err(StoreRejection::LeaseNotFound));
        }
        let mut old_size = 0;
        if value.is_none() || lease.is_none() {
            let Some(old) = self.layers.get(key, NEWEST, ReadMode::Blocking)? else {
                return Ok(Err(StoreRejection::KeyNotFound));
            };
            old_size = old.size() as usize;
        }
        Ok(Ok(value.map_or(old_size, |value| RECORD_BYTES + key.len() + value.len())))
    }

    /// Executes the operations of a checked plan and returns their results.
    fn run(&mut self, plan: &TxnPlan<'_>, budget: &mut Budget) -> io::Result<Vec<Done>> {
        let mut inner = plan.inner.iter();
        let mut done = Vec::with_capacity(plan.ops.len());
        for op in plan.ops {
            done.push(match op {
                TxnOp::Put(key, value) => {
                    self.put(key, value, NO_LEASE)?;
                    Done::Put
                }
                TxnOp::Update { key, value, lease } => {
                    self.update(key, value.as_deref(), *lease)?;
                    Done::Put
                }
                TxnOp::Delete(keys) => Done::Deleted(self.delete(keys)?),
                TxnOp::Get(range) => {
                    Done::Got(self.layers.read_range(range, budget, ReadMode::Blocking)?)
                }
                TxnOp::Txn(_) => {
                    let plan = inner.next().expect("each nested transaction has a plan");
                    Done::Txn { succeeded: plan.succeeded, done: self.run(plan, budget)? }
                }
            });
        }
        assert!(inner.next().is_none(), "a nested transaction has a plan, but has not run");
        Ok(done)
    }

    /// Applies a transaction that consists of a single put, which must be within the size limits.
    /// Returns the new revision.
    pub(crate) fn apply_put(&mut self, key: &[u8], value: &[u8]) -> io::Result<u64> {
        self.put(key, value, NO_LEASE)?;
        self.commit_changes()?;
        self.activity.transactions += 1;
        Ok(self.revision)
    }

    /// Sets the value and the lease of a key. Passing `None` for either keeps the current one.
    fn update(&mut self, key: &[u8], value: Option<&[u8]>, lease: Option<u64>) -> io::Result<()> {
        let old = match (value, lease) {
            (Some(_), Some(_)) => None,
            (Some(_), None) => {
                self.layers.get(key, NEWEST, ReadMode::Blocking)?.map(|old| old.without_value())
            }
            (None, _) => self.layers.get_record(key, NEWEST, ReadMode::Blocking)?,
        };
        let value = value.or(old.as_ref().map(Record::value)).unwrap_or_default();
        self.put(key, value, lease.or(old.as_ref().map(Record::lease)).unwrap_or(NO_LEASE))
    }

    fn put(&mut self, key: &[u8], value: &[u8], lease: u64) -> io::Result<()> {
        let revision = self.revision + 1;
        let below = self.layers.replaced_below_active(key)?;
        let (record, replaced) = self.layers.active.put(key, below, true, |old| {
            let (created, version) = match old {
                Some((created, version)) => (created, version + 1),
                None => (revision, 1),
            };
            let meta =
                RecordMeta { create_revision: created, mod_revision: revision, version, lease };
            Record::new(&mut self.scratch, key, value, meta)
        });
        self.count_change(&record, replaced, true);
        self.activity.puts += 1;
        self.activity.put_bytes += (key.len() + value.len()) as u64;
        Ok(())
    }

    /// Deletes `keys` and returns how many of them existed. A range is deleted in batches, so
    /// memory usage is bounded however large the range is.
    pub(super) fn delete(&mut self, keys: &Keys) -> io::Result<u64> {
        self.activity.deletes += 1;
        let revision = self.revision + 1;
        let deletion = |version: Version<'_>| {
            (Record::deleted(version.key(), revision), version.as_replaced())
        };
        let bytes_max = self.flusher.as_ref().map_or(u64::MAX, Flusher::memtable_bytes);
        let mut count = 0;
        let mut rest = Some(keys.clone());
        while let Some(keys) = rest.take() {
            // Collect a batch first, because the layers cannot be changed during a scan.
            let mut deletions = Vec::new();
            if let Keys::One(key) = &keys {
                deletions.extend(self.layers.get(key, NEWEST, ReadMode::Blocking)?.map(deletion));
            } else if self.layers.count(&keys, NEWEST, ReadMode::Blocking)? > 0 {
                let mut scan = self.layers.scan(&keys, NEWEST, ReadMode::Blocking)?;
                let mut bytes = 0;
                for step in scan.by_ref().take(DELETED_AT_ONCE) {
                    let Some(version) = step? else { continue };
                    bytes += version.key().len() as u64;
                    deletions.push(deletion(version));
                    if bytes >= bytes_max {
                        break;
                    }
                }
                rest = scan.next_key().map(|next| keys.starting_at(Bytes::copy_from_slice(next)));
            }

            count += deletions.len() as u64;
            for (record, old) in deletions {
                let replaced = self.layers.active.delete(record.clone(), Some(old), true);
                self.count_change(&record, replaced, true);
            }
            self.limit_memory()?;
        }
        Ok(count)
    }
}

impl Test {
    /// Returns `true` if evaluating the test requires the record's value.
    #[must_use]
    pub const fn needs_value(&self) -> bool {
        matches!(self, Self::Value(..))
    }

    /// Returns `true` if the test holds for a key with this record. `None` stands for a key that
    /// does not exist.
    #[must_use]
    pub fn holds(&self, record: Option<&Record>) -> bool {
        let number = |of: fn(&Record) -> u64| record.map_or(0, of);
        match self {
            Self::Exists(exists) => record.is_some() == *exists,
            Self::Value(is, value) => record.is_some_and(|record| is.holds(record.value(), value)),
            Self::Version(is, version) => is.holds(&number(Record::version), version),
            Self::Created(is, revision) => is.holds(&number(Record::create_revision), revision),
            Self::Modified(is, revision) => is.holds(&number(Record::mod_revision), revision),
            // etcd's lease IDs are signed, and clients may choose negative ones.
            Self::Lease(is, lease) => {
                is.holds(&number(Record::lease).cast_signed(), &lease.cast_signed())
            }
            Self::Range { .. } => false,
        }
    }
}
