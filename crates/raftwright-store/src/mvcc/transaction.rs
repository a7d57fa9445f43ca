//! Transactions on the map: conditions, checks, and operations.

use std::io;

use bytes::Bytes;

use crate::command::answer::{Answer, Done};
use crate::command::compare::{Compare, Test};
use crate::command::refusal::Refusal;
use crate::command::txn::{CHANGE_BYTES_MAX, Keys, Op, Txn};

use crate::lsm::ReadMode;

use super::layers::{NEWEST, Version};
use super::read::Budget;
use super::record::NO_LEASE;
use super::{MvccMap, RECORD_BYTES, Record, RecordMeta};

/// Number of keys that a deletion visits before the memtable may be flushed.
const DELETED_AT_ONCE: usize = 1024;

/// A refusal, within the error of a file that cannot be read.
type Checked<T> = io::Result<Result<T, Refusal>>;

/// A transaction whose conditions were evaluated.
struct TxnPlan<'a> {
    succeeded: bool,
    ops: &'a [Op],
    /// Plans of the transactions among the operations.
    inner: Vec<Self>,
}

impl MvccMap {
    /// Applies a transaction that was already checked. After an error of the files, a part of it may be applied.
    pub(crate) fn apply(&mut self, txn: &Txn) -> io::Result<Answer> {
        let plan = self.plan(txn)?;
        // Nothing undoes an operation, so all are checked before the first one runs.
        if let Err(refusal) = self.check_plan(&plan, &mut 0)? {
            return Ok(Answer::Refused(refusal));
        }
        let done = self.run(&plan, &mut Budget::of_txn(txn))?;
        self.commit_changes()?;
        Ok(Answer::Txn { revision: self.revision, succeeded: plan.succeeded, done })
    }

    /// Evaluates the conditions, also of inner transactions, before anything changes.
    fn plan<'a>(&self, txn: &'a Txn) -> io::Result<TxnPlan<'a>> {
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.condition_holds(compare)?;
        }
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let inner = |op: &'a Op| match op {
            Op::Txn(txn) => Some(self.plan(txn)),
            _ => None,
        };
        Ok(TxnPlan {
            succeeded,
            ops,
            inner: ops.iter().filter_map(inner).collect::<io::Result<_>>()?,
        })
    }

    /// Returns `true` if a transaction's condition holds in the current state.
    fn condition_holds(&self, compare: &Compare) -> io::Result<bool> {
        let Test::Range { test, .. } = &compare.test else {
            let version = self.layers.get(&compare.key, NEWEST, ReadMode::Blocking)?;
            return version
                .map_or(Ok(compare.test.holds(None)), |it| self.holds_for(&compare.test, &it));
        };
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

    fn holds_for(&self, test: &Test, version: &Version<'_>) -> io::Result<bool> {
        Ok(match version {
            Version::InMemory(record) => test.holds(Some(record)),
            _ if test.needs_value() => {
                test.holds(Some(&self.layers.record(version, ReadMode::Blocking)?))
            }
            _ => test.holds(Some(&version.without_value())),
        })
    }

    /// Checks that all operations are possible, and adds the bytes that they put, which are limited.
    fn check_plan(&self, plan: &TxnPlan<'_>, bytes: &mut usize) -> Checked<()> {
        for op in plan.ops {
            let added = match op {
                Op::Put(key, value) => Ok(RECORD_BYTES + key.len() + value.len()),
                Op::Get(range) => self.check_revision(range.revision).map(|()| 0),
                Op::Update { key, value, lease } => {
                    self.check_update(key, value.as_ref(), *lease)?
                }
                Op::Delete(_) | Op::Txn(_) => Ok(0),
            };
            match added {
                Ok(added) if *bytes + added <= CHANGE_BYTES_MAX => *bytes += added,
                refused => return Ok(refused.and(Err(Refusal::TooLarge))),
            }
        }
        for inner in &plan.inner {
            if let Err(refusal) = self.check_plan(inner, bytes)? {
                return Ok(Err(refusal));
            }
        }
        Ok(Ok(()))
    }

    /// Checks that an [`Op::Update`] is possible. Returns the size of its record.
    fn check_update(
        &self,
        key: &[u8],
        value: Option<&Bytes>,
        lease: Option<u64>,
    ) -> Checked<usize> {
        let mut old_size = 0;
        if value.is_none() || lease.is_none() {
            let Some(old) = self.layers.get(key, NEWEST, ReadMode::Blocking)? else {
                return Ok(Err(Refusal::KeyNotFound));
            };
            old_size = old.size() as usize;
        }
        if lease.is_some_and(|lease| lease != NO_LEASE && self.leases.get(lease).is_none()) {
            return Ok(Err(Refusal::LeaseNotFound));
        }
        Ok(Ok(value.map_or(old_size, |value| RECORD_BYTES + key.len() + value.len())))
    }

    fn run(&mut self, plan: &TxnPlan<'_>, budget: &mut Budget) -> io::Result<Vec<Done>> {
        let mut inner = plan.inner.iter();
        let mut done = Vec::with_capacity(plan.ops.len());
        for op in plan.ops {
            done.push(match op {
                Op::Put(key, value) => {
                    self.put(key, value, NO_LEASE)?;
                    Done::Put
                }
                Op::Update { key, value, lease } => {
                    self.update(key, value.as_deref(), *lease)?;
                    Done::Put
                }
                Op::Delete(keys) => Done::Deleted(self.delete(keys)?),
                Op::Get(range) => {
                    Done::Got(self.layers.read_range(range, budget, ReadMode::Blocking)?)
                }
                Op::Txn(_) => {
                    let plan = inner.next().expect("each inner transaction has a plan");
                    Done::Txn { succeeded: plan.succeeded, done: self.run(plan, budget)? }
                }
            });
        }
        Ok(done)
    }

    /// Applies a transaction that is a single put within the limits. Returns the new revision.
    pub(crate) fn apply_put(&mut self, key: &[u8], value: &[u8]) -> io::Result<u64> {
        self.put(key, value, NO_LEASE)?;
        self.commit_changes()?;
        Ok(self.revision)
    }

    /// Sets the value and the lease of a key. `None` keeps the present one.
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
            let (created, version) =
                old.map_or((revision, 1), |(created, version)| (created, version + 1));
            let meta =
                RecordMeta { create_revision: created, mod_revision: revision, version, lease };
            Record::new(&mut self.scratch, key, value, meta)
        });
        self.count_change(&record, replaced, true);
        Ok(())
    }

    /// Deletes keys. Returns their number. However many they are, they take bounded memory.
    pub(super) fn delete(&mut self, keys: &Keys) -> io::Result<u64> {
        let revision = self.revision + 1;
        let deletion = |version: Version<'_>| {
            (Record::deleted(version.key(), revision), version.as_replaced())
        };
        let mut count = 0;
        let mut rest = Some(keys.clone());
        while let Some(keys) = rest.take() {
            let mut deletions = Vec::new();
            if let Keys::One(key) = &keys {
                deletions.extend(self.layers.get(key, NEWEST, ReadMode::Blocking)?.map(deletion));
            } else if self.layers.count(&keys, NEWEST, ReadMode::Blocking)? > 0 {
                let mut scan = self.layers.scan(&keys, NEWEST, ReadMode::Blocking)?;
                for step in scan.by_ref().take(DELETED_AT_ONCE) {
                    deletions.extend(step?.map(deletion));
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
    /// Returns `true` if the test reads the value of a record.
    #[must_use]
    pub const fn needs_value(&self) -> bool {
        matches!(self, Self::Value(..))
    }

    /// Returns `true` if the test holds for a key with this record.
    #[must_use]
    pub fn holds(&self, record: Option<&Record>) -> bool {
        let number = |of: fn(&Record) -> u64| record.map_or(0, of);
        match self {
            Self::Exists(exists) => record.is_some() == *exists,
            Self::Value(is, value) => record.is_some_and(|record| is.holds(record.value(), value)),
            Self::Version(is, version) => is.holds(&number(Record::version), version),
            Self::Created(is, revision) => is.holds(&number(Record::create_revision), revision),
            Self::Modified(is, revision) => is.holds(&number(Record::mod_revision), revision),
            Self::Lease(is, lease) => is.holds(&number(Record::lease), lease),
            Self::Range { .. } => false,
        }
    }
}
