//! Validates one branch of a transaction: all keys must be valid, and no changes may conflict.
//!
//! Two changes of a key conflict only if both can run, and only one branch of a nested transaction
//! runs. Collecting the keys of each branch would sort the innermost keys once per level. Instead,
//! the changes are numbered in the order in which they appear, so that each branch is a range of
//! positions:
//!
//! ```text
//! operations   delete a   (if .. then put b else put b)   put a
//! positions    0                      1          2        3
//! ```
//!
//! One sweep over the sorted puts then finds the other changes of each key, and their positions say
//! whether they conflict. Here, 1 and 2 exclude each other, but 0 and 3 conflict.
//!
//! The result is part of the response to a committed command, so it must never change. That includes
//! which error wins: a conflict counts only if its branch ends before the first invalid key.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::command::rejection::StoreRejection;
use crate::command::txn::{Keys, TxnOp, check_key};

/// Says when one branch may both put and delete a key. It may never put a key twice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overlap {
    /// Only what the history can hold, whichever nested branches run: a put may follow the deletion
    /// of a range without an end, so that one transaction can replace all keys.
    Storable,
    /// What etcd's `checkIntervals` accepts. It ignores ranges without an end, and lets a nested
    /// transaction delete what an earlier nested transaction puts.
    AsInEtcd,
}

/// Validates a branch, including its nested transactions.
pub(crate) fn check_branch(ops: &[TxnOp], overlap: Overlap) -> Result<(), StoreRejection> {
    // The common cases cannot conflict, and need no memory.
    let changes = ops.iter().filter(|op| !matches!(op, TxnOp::Get(_))).count();
    if changes <= 1 && !ops.iter().any(|op| matches!(op, TxnOp::Txn(_))) {
        return ops.iter().try_for_each(check_own_keys);
    }
    let mut changes = Changes::default();
    let keys_checked = changes.add_branch(ops, None).map(drop);
    if changes.have_conflict(overlap) { Err(StoreRejection::DuplicateKey) } else { keys_checked }
}

/// Validates the keys of an operation. For a nested transaction, these are the compared keys.
fn check_own_keys(op: &TxnOp) -> Result<(), StoreRejection> {
    match op {
        TxnOp::Put(key, _) | TxnOp::Update { key, .. } => check_key(key),
        TxnOp::Delete(keys) => keys.check(),
        TxnOp::Get(range) => range.keys.check(),
        TxnOp::Txn(txn) => txn.compares.iter().try_for_each(|compare| check_key(&compare.key)),
    }
}

/// The changes of a branch and of all its nested branches.
#[derive(Default)]
struct Changes<'a> {
    puts: Vec<Put<'a>>,
    deletes: Vec<(&'a Keys, Place)>,
    branches: Vec<Branch>,
}

struct Put<'a> {
    key: &'a [u8],
    place: Place,
    /// Whether the key keeps its value or lease, and so must exist.
    needs_key: bool,
}

#[derive(Clone, Copy)]
struct Place {
    position: usize,
    /// The index of the innermost branch.
    branch: usize,
}

struct Branch {
    parent: Option<usize>,
    /// The positions of its changes, or `None` if the branch has an invalid key.
    positions: Option<Range<usize>>,
    /// The positions of the changes in both branches of its transaction.
    txn: Range<usize>,
}

/// A set of deletes in which a put looks for a conflict.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    WithEnd,
    WithoutEnd,
    /// The deletes with an end that belong to this branch itself, and not to a nested one.
    DirectlyIn(usize),
}

/// The groups and positions of the deletes that contain a key.
type Covering = BTreeSet<(Group, usize)>;

impl<'a> Changes<'a> {
    const fn next_position(&self) -> usize {
        self.puts.len() + self.deletes.len()
    }

    /// Adds the changes of a branch up to its first invalid key. Returns the index of the branch,
    /// unless it is empty.
    fn add_branch(
        &mut self,
        ops: &'a [TxnOp],
        parent: Option<usize>,
    ) -> Result<Option<usize>, StoreRejection> {
        if ops.is_empty() {
            return Ok(None);
        }
        let (branch, start) = (self.branches.len(), self.next_position());
        self.branches.push(Branch { parent, positions: None, txn: start..start });
        for op in ops {
            check_own_keys(op)?;
            let place = Place { position: self.next_position(), branch };
            match op {
                TxnOp::Put(key, _) | TxnOp::Update { key, value: Some(_), lease: Some(_) } => {
                    self.puts.push(Put { key, place, needs_key: false });
                }
                TxnOp::Update { key, .. } => self.puts.push(Put { key, place, needs_key: true }),
                TxnOp::Delete(keys) => self.deletes.push((keys, place)),
                TxnOp::Get(_) => {}
                TxnOp::Txn(txn) => {
                    let success = self.add_branch(&txn.success, Some(branch))?;
                    let failure = self.add_branch(&txn.failure, Some(branch))?;
                    for nested in success.into_iter().chain(failure) {
                        self.branches[nested].txn = place.position..self.next_position();
                    }
                }
            }
        }
        self.branches[branch].positions = Some(start..self.next_position());
        Ok(Some(branch))
    }

    fn have_conflict(mut self, overlap: Overlap) -> bool {
        self.puts.sort_unstable_by_key(|put| (put.key, put.place.position));

        // Each delete enters `covering` at the first put that it contains, and leaves after the last.
        let mut toggles = Vec::new();
        for (number, (keys, _)) in self.deletes.iter().enumerate() {
            let first = self.puts.partition_point(|put| put.key < keys.first());
            let end = self.puts.partition_point(|put| !keys.is_before(put.key));
            if first < end {
                toggles.extend([(first, number), (end, number)]);
            }
        }
        toggles.sort_unstable();

        let mut toggles = toggles.into_iter().peekable();
        let mut covering = Covering::new();
        for (rank, put) in self.puts.iter().enumerate() {
            while let Some((_, number)) = toggles.next_if(|(at, _)| *at == rank) {
                let (keys, place) = self.deletes[number];
                let groups: &[Group] = match (keys, overlap) {
                    (Keys::From(_), Overlap::Storable) => &[Group::WithoutEnd],
                    (Keys::From(_), Overlap::AsInEtcd) => &[],
                    (_, Overlap::Storable) => &[Group::WithEnd],
                    (_, Overlap::AsInEtcd) => &[Group::WithEnd, Group::DirectlyIn(place.branch)],
                };
                for group in groups {
                    if !covering.remove(&(*group, place.position)) {
                        covering.insert((*group, place.position));
                    }
                }
            }
            // If two puts of a key can both run, so can two of its puts that follow each other.
            let previous = self.puts[..rank].last().filter(|previous| previous.key == put.key);
            let previous = previous.map(|previous| previous.place.position);
            if (previous.is_some() || !covering.is_empty())
                && self.conflicts(put, previous, &covering, overlap)
            {
                return true;
            }
        }
        false
    }

    /// Checks a put against the changes that run before and after it, in each enclosing branch.
    /// `previous` is the position of the previous put of the same key.
    fn conflicts(
        &self,
        put: &Put<'_>,
        previous: Option<usize>,
        covering: &Covering,
        overlap: Overlap,
    ) -> bool {
        let deletes = |group, at: &Range<usize>| {
            covering.range((group, at.start)..(group, at.end)).next().is_some()
        };
        // The positions of the operation that contains the put, in the branch `next`.
        let mut own = put.place.position..put.place.position + 1;
        let mut next = Some(put.place.branch);
        while let Some(branch) = next
            && let Branch { parent, positions: Some(all), txn } = &self.branches[branch]
        {
            let (earlier, later) = (all.start..own.start, own.end..all.end);
            let is_lenient = overlap == Overlap::AsInEtcd && branch != put.place.branch;
            if previous.is_some_and(|position| earlier.contains(&position))
                || deletes(Group::WithEnd, &earlier)
                || put.needs_key && deletes(Group::WithoutEnd, &earlier)
                || deletes(
                    if is_lenient { Group::DirectlyIn(branch) } else { Group::WithEnd },
                    &later,
                )
                || deletes(Group::WithoutEnd, &later)
            {
                return true;
            }
            (own, next) = (txn.clone(), *parent);
        }
        false
    }
}
