//! A simple reference model of the key-value store. It keeps a list of all versions of each key.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_store::{
    Compare, CompareOp, Keys, Only, RECORD_BYTES, Range, StoreRejection, Test, Txn, TxnOp,
};

use super::Row;

/// The result of a transaction: the revision, whether all conditions held, and each operation's
/// count and rows.
pub type Outcome = (u64, bool, Vec<(u64, Vec<Row>)>);

pub struct ReferenceModel {
    /// The number of revisions to retain.
    kept: u64,
    pub revision: u64,
    pub oldest: u64,
    /// All versions of each key since its first put.
    keys: BTreeMap<Bytes, Vec<Row>>,
}

impl ReferenceModel {
    pub fn new(kept: u64) -> Self {
        Self { kept, revision: 1, oldest: 1, keys: BTreeMap::new() }
    }

    fn state(&self, key: &Bytes, revision: u64) -> Option<&Row> {
        let states = self.keys.get(key)?;
        states.iter().rev().find(|row| row.3 <= revision).filter(|row| row.4 > 0)
    }

    fn all(&self, keys: &Keys, revision: u64) -> Vec<Row> {
        let wanted = self.keys.keys().filter(|key| contains(keys, key));
        wanted.filter_map(|key| self.state(key, revision).cloned()).collect()
    }

    pub fn apply(&mut self, txn: &Txn) -> Outcome {
        let mut ops = Vec::new();
        let succeeded = self.choose(txn, &mut ops);
        let next = self.revision + 1;
        let (mut done, mut changed) = (Vec::new(), false);
        for op in ops {
            done.push(match op {
                TxnOp::Put(key, value) | TxnOp::Update { key, value: Some(value), .. } => {
                    let old = self.state(key, next).map(|old| (old.2, old.4));
                    let (created, version) = old.unwrap_or((next, 0));
                    let row = (key.clone(), value.clone(), created, next, version + 1);
                    self.keys.entry(key.clone()).or_default().push(row);
                    changed = true;
                    (0, Vec::new())
                }
                TxnOp::Delete(keys) => {
                    let gone = self.all(keys, next);
                    for (key, ..) in &gone {
                        let row = (key.clone(), Bytes::new(), 0, next, 0);
                        self.keys.entry(key.clone()).or_default().push(row);
                    }
                    changed |= !gone.is_empty();
                    (gone.len() as u64, Vec::new())
                }
                TxnOp::Get(range) => {
                    let revision = if range.revision == 0 { next } else { range.revision };
                    let (rows, count, _) = self.cut(range, self.all(&range.keys, revision));
                    (count, rows)
                }
                TxnOp::Update { .. } | TxnOp::Txn(_) => panic!("{op}"),
            });
        }
        if changed {
            self.revision = next;
            self.forget();
        }
        (self.revision, succeeded, done)
    }

    /// Collects the operations that the conditions select, including those of nested transactions.
    /// Returns `true` if all conditions of `txn` itself hold.
    fn choose<'a>(&self, txn: &'a Txn, ops: &mut Vec<&'a TxnOp>) -> bool {
        let succeeded = txn.compares.iter().all(|compare| self.holds(compare));
        for op in if succeeded { &txn.success } else { &txn.failure } {
            match op {
                TxnOp::Txn(txn) => drop(self.choose(txn, ops)),
                _ => ops.push(op),
            }
        }
        succeeded
    }

    /// Compacts the history in steps of a tenth of the retained revisions.
    fn forget(&mut self) {
        let step = (self.kept / 10).max(1);
        // A watch that starts at the first retained revision also needs the preceding revision.
        self.oldest = (self.revision.saturating_sub(self.kept) / step * step).max(2) - 1;
    }

    /// Returns the size in bytes of the old versions that the history must retain.
    pub fn kept_bytes(&self) -> u64 {
        // What the compacted revision has replaced or deleted no longer counts.
        let base = self.oldest_readable();
        let mut bytes = 0;
        for states in self.keys.values() {
            for (place, row) in states.iter().enumerate() {
                let replaced = states.get(place + 1).map(|next| next.3);
                let deleted = row.4 == 0;
                let kept = match replaced {
                    Some(revision) => revision > base && (!deleted || row.3 > base),
                    None => deleted && row.3 > base,
                };
                if kept {
                    bytes += (RECORD_BYTES + row.0.len() + row.1.len()) as u64;
                }
            }
        }
        bytes
    }

    fn holds(&self, Compare { key, test }: &Compare) -> bool {
        if let Test::Range { end, test } = test {
            let keys = match end {
                Some(end) => Keys::Between(key.clone(), end.clone()),
                None => Keys::From(key.clone()),
            };
            let mut found: Vec<Bytes> =
                self.all(&keys, u64::MAX).into_iter().map(|row| row.0).collect();
            if found.is_empty() {
                found.push(Bytes::from_static(b"missing"));
            }
            let each = |key: Bytes| self.holds(&Compare { key, test: (**test).clone() });
            return found.into_iter().all(each);
        }
        let row = self.state(key, u64::MAX);
        let (created, modified, version) = row.map_or((0, 0, 0), |row| (row.2, row.3, row.4));
        match test {
            Test::Exists(exists) => row.is_some() == *exists,
            Test::Value(is, value) => row.is_some_and(|row| holds(*is, &row.1, value)),
            Test::Version(is, number) => holds(*is, &version, number),
            Test::Created(is, number) => holds(*is, &created, number),
            Test::Modified(is, number) => holds(*is, &modified, number),
            Test::Lease(is, number) => holds(*is, &0, number),
            Test::Range { .. } => false,
        }
    }

    /// Returns the oldest revision that can be read. Revision 1 is the empty store, so a history
    /// that begins right after it has never been compacted.
    pub fn oldest_readable(&self) -> u64 {
        if self.oldest == 1 { 1 } else { self.revision.min(self.oldest + 1) }
    }

    pub fn range(&self, range: &Range) -> Result<(Vec<Row>, u64, bool), StoreRejection> {
        let revision = if range.revision == 0 { self.revision } else { range.revision };
        if revision > self.revision {
            return Err(StoreRejection::Future { revision: self.revision });
        }
        if revision < self.oldest_readable() {
            return Err(StoreRejection::Compacted { oldest: self.oldest });
        }
        Ok(self.cut(range, self.all(&range.keys, revision)))
    }

    fn cut(&self, range: &Range, mut rows: Vec<Row>) -> (Vec<Row>, u64, bool) {
        let count = rows.len() as u64;
        let limit = if range.limit == 0 { usize::MAX } else { range.limit as usize };
        rows.truncate(if range.only == Only::Count { 0 } else { limit });
        if range.only == Only::Keys {
            rows.iter_mut().for_each(|row| row.1 = Bytes::new());
        }
        let more = range.only != Only::Count && (rows.len() as u64) < count;
        (rows, count, more)
    }

    pub fn events(&self, keys: &Keys, after: u64) -> Result<Vec<Row>, StoreRejection> {
        if after < self.oldest {
            return Err(StoreRejection::Compacted { oldest: self.oldest });
        }
        let all = self.keys.values().flatten();
        let wanted = all.filter(|row| row.3 > after && contains(keys, &row.0));
        let mut events: Vec<Row> = wanted.cloned().collect();
        events.sort_by_key(|row| (row.3, row.0.clone()));
        Ok(events)
    }
}

fn holds<T: Ord>(is: CompareOp, left: &T, right: &T) -> bool {
    match is {
        CompareOp::Equal => left == right,
        CompareOp::NotEqual => left != right,
        CompareOp::Less => left < right,
        CompareOp::Greater => left > right,
    }
}

fn contains(keys: &Keys, key: &Bytes) -> bool {
    match keys {
        Keys::One(one) => key == one,
        Keys::Between(first, end) => first <= key && key < end,
        Keys::From(first) => first <= key,
    }
}
