//! A copy-on-write B-tree that holds one record per key, in key order.
//!
//! Reads and snapshots need a stable view of the keys while writes continue, so cloning the tree
//! must be cheap. A clone copies only the pointer to the root. A later write copies the shared
//! nodes on the path from the root to its leaf, and all other nodes stay shared.
//!
//! Only leaves hold records. Inner nodes store the lowest key and the number of records of each
//! branch, so a range can be counted without visiting its records.
//!
//! # Example
//!
//! ```text
//! root          [ 3 records | from d: 2 records ]
//!                  /                \
//! leaves     [ a  b  c ]          [ d  e ]
//! ```
//!
//! The number of keys before `e` is 3 for the whole first branch, plus 1 for `d`. After a clone,
//! `put e` copies the root and the second leaf, and both trees still share the first leaf.

use std::sync::Arc;

use crate::command::txn::Keys;

use super::history::ChangeId;
use super::list::{Keyed, LIST_MAX, SortedList};
use super::record::Record;

/// A B-tree with one record per key. Clones share their nodes.
#[derive(Clone, Debug)]
pub(crate) struct Tree {
    root: Arc<TreeNode>,
    len: usize,
}

#[derive(Clone, Debug)]
enum TreeNode {
    Leaf(SortedList<LeafRecord>),
    Inner(SortedList<Branch>),
}

/// A child of an inner node, with its lowest key and the number of records below it.
#[derive(Clone, Debug)]
struct Branch {
    /// Lower bound of the keys in this branch. It is ignored for the first branch of a node.
    least: Arc<[u8]>,
    len: usize,
    node: Arc<TreeNode>,
}

/// A record in a leaf. The metadata that the next put of the key needs is duplicated here, because
/// the record itself is rarely in the CPU cache.
#[derive(Clone, Debug)]
pub(crate) struct LeafRecord {
    pub(crate) record: Record,
    /// `create_revision` of the record.
    pub(crate) created: u64,
    /// Version of the record, or 0 for a tombstone.
    pub(crate) version: u64,
    /// The latest change of the key in the history.
    pub(crate) change: ChangeId,
}

impl LeafRecord {
    pub(crate) fn new(record: Record, change: ChangeId) -> Self {
        Self { created: record.create_revision(), version: record.version(), record, change }
    }
}

impl Keyed for LeafRecord {
    const SKIP: usize = 0;

    fn key(&self) -> &[u8] {
        self.record.key()
    }
}

impl Keyed for Branch {
    const SKIP: usize = 1;

    fn key(&self) -> &[u8] {
        &self.least
    }
}

impl Default for Tree {
    fn default() -> Self {
        Self { root: Arc::new(TreeNode::Leaf(SortedList::default())), len: 0 }
    }
}

impl Tree {
    /// Returns the number of records.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the record of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Record> {
        self.get_leaf_record(key).map(|entry| &entry.record)
    }

    /// Returns the leaf entry of a key.
    pub(crate) fn get_leaf_record(&self, key: &[u8]) -> Option<&LeafRecord> {
        let mut node = &*self.root;
        loop {
            match node {
                TreeNode::Leaf(records) => return records.items().get(records.find(key).ok()?),
                TreeNode::Inner(branches) => {
                    node = &branches.items().get(branch_for_key(branches, key))?.node
                }
            }
        }
    }

    /// Returns the leaf entry of a key for modification. The caller must not change the key.
    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut LeafRecord> {
        let mut node = &mut self.root;
        loop {
            match Arc::make_mut(node) {
                TreeNode::Leaf(records) => return records.get_mut(records.find(key).ok()?),
                TreeNode::Inner(branches) => {
                    node = &mut branches.get_mut(branch_for_key(branches, key))?.node
                }
            }
        }
    }

    /// Returns all records at or after `key`, in order.
    pub(crate) fn from(&self, key: &[u8]) -> Iter<'_> {
        let mut iter = Iter { above: Vec::new(), leaf: [].iter() };
        iter.descend(&self.root, Some(key));
        iter
    }

    /// Counts the records in `keys`.
    pub(crate) fn count(&self, keys: &Keys) -> usize {
        match keys {
            _ if self.len == 0 => 0,
            Keys::One(key) => usize::from(self.get_leaf_record(key).is_some()),
            Keys::From(from) => self.len - self.rank(from),
            Keys::Between(from, end) => self.rank(end).saturating_sub(self.rank(from)),
        }
    }

    /// Returns the records in `keys`, in order. The end of the range is found by counting, so the
    /// iteration compares no keys.
    pub(crate) fn select(&self, keys: &Keys) -> std::iter::Take<Iter<'_>> {
        self.from(keys.first()).take(self.count(keys))
    }

    /// Returns the number of records before `key`.
    fn rank(&self, key: &[u8]) -> usize {
        let mut rank = 0;
        let mut node = &*self.root;
        loop {
            match node {
                TreeNode::Leaf(records) => return rank + position_in_leaf(records, key),
                TreeNode::Inner(branches) => {
                    let (before, rest) = branches.items().split_at(branch_for_key(branches, key));
                    rank += before.iter().map(|branch| branch.len).sum::<usize>();
                    let Some(next) = rest.first() else { return rank };
                    node = &next.node;
                }
            }
        }
    }

    /// Inserts or replaces the entry for `key`, and returns the old entry. `make` receives the old
    /// entry, if any, and builds the new one.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&LeafRecord>) -> LeafRecord,
    ) -> Option<LeafRecord> {
        let (old, right) = Arc::make_mut(&mut self.root).put(key, make);
        self.len += usize::from(old.is_none());
        if let Some(right) = right {
            // The tree grows only at its root, so all leaves have the same depth.
            let node = Arc::clone(&self.root);
            let left = Branch { least: Arc::from([]), len: node.len(), node };
            assert_eq!(left.len + right.len, self.len, "a split changed the number of records");
            self.root = Arc::new(TreeNode::Inner(SortedList::of(vec![left, right])));
        }
        old
    }

    /// Removes the entry for `key` and returns it, if there was one.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<LeafRecord> {
        // Without this check, removing a missing key would needlessly copy shared nodes.
        self.get_leaf_record(key)?;
        let removed = Arc::make_mut(&mut self.root).remove(key)?;
        self.len -= 1;
        while let TreeNode::Inner(branches) = &*self.root
            && let [only] = branches.items()
        {
            assert_eq!(only.len, self.len, "the only branch must count all records");
            self.root = Arc::clone(&only.node);
        }
        Some(removed)
    }
}

/// Returns the position of the branch that covers a key.
fn branch_for_key(branches: &SortedList<Branch>, key: &[u8]) -> usize {
    branches.find(key).unwrap_or_else(|next| next.saturating_sub(1))
}

/// Returns the number of records before a key in a leaf.
fn position_in_leaf(records: &SortedList<LeafRecord>, key: &[u8]) -> usize {
    records.find(key).unwrap_or_else(|at| at)
}

impl TreeNode {
    /// Returns the number of records below this node.
    fn len(&self) -> usize {
        match self {
            Self::Leaf(records) => records.len(),
            Self::Inner(branches) => branches.items().iter().map(|branch| branch.len).sum(),
        }
    }

    /// Inserts or replaces an entry below this node. Returns the old entry and, if this node was
    /// split, the branch for its right part.
    fn put(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&LeafRecord>) -> LeafRecord,
    ) -> (Option<LeafRecord>, Option<Branch>) {
        match self {
            Self::Leaf(records) => {
                let found = records.find(key);
                if let Some(old) = found.ok().and_then(|at| records.get_mut(at)) {
                    let new = make(Some(old));
                    return (Some(std::mem::replace(old, new)), None);
                }
                let (Ok(at) | Err(at)) = found;
                (None, records.insert(at, make(None)).map(Self::of_records))
            }
            Self::Inner(branches) => {
                let index = branch_for_key(branches, key);
                let below = branches.get_mut(index).expect("some branch covers each key");
                let (old, right) = Arc::make_mut(&mut below.node).put(key, make);
                below.len += usize::from(old.is_none());
                let Some(right) = right else { return (old, None) };
                below.len -= right.len;
                let right = branches.insert(index + 1, right);
                (old, right.map(Self::of_branches))
            }
        }
    }

    fn of_records(records: SortedList<LeafRecord>) -> Branch {
        let least = records.items().first().map(LeafRecord::key).unwrap_or_default();
        Branch { least: least.into(), len: records.len(), node: Arc::new(Self::Leaf(records)) }
    }

    fn of_branches(branches: SortedList<Branch>) -> Branch {
        let first = branches.items().first();
        let least = first.map_or_else(|| Arc::from([]), |first| Arc::clone(&first.least));
        let len = branches.items().iter().map(|branch| branch.len).sum();
        Branch { least, len, node: Arc::new(Self::Inner(branches)) }
    }

    /// Removes the entry for `key` below this node, and merges a child that has become small.
    fn remove(&mut self, key: &[u8]) -> Option<LeafRecord> {
        match self {
            Self::Leaf(records) => records.remove(records.find(key).ok()?),
            Self::Inner(branches) => {
                let at_branch = branch_for_key(branches, key);
                let below = branches.get_mut(at_branch)?;
                let removed = Arc::make_mut(&mut below.node).remove(key)?;
                below.len -= 1;
                if below.node.items() < LIST_MAX / 4 {
                    merge_with_neighbour(branches, at_branch);
                }
                Some(removed)
            }
        }
    }

    /// Returns the number of direct items: records in a leaf, or branches in an inner node.
    fn items(&self) -> usize {
        match self {
            Self::Leaf(records) => records.len(),
            Self::Inner(branches) => branches.len(),
        }
    }
}

/// Merges the child at position `small` with a neighbor, if their items fit into one node.
fn merge_with_neighbour(branches: &mut SortedList<Branch>, small: usize) {
    let left = small.min(branches.len().saturating_sub(2));
    let Some([one, other]) = branches.pair_mut(left) else { return };
    if one.node.items() + other.node.items() > LIST_MAX {
        return;
    }
    match (Arc::make_mut(&mut one.node), Arc::make_mut(&mut other.node)) {
        (TreeNode::Leaf(one), TreeNode::Leaf(other)) => one.append(other),
        (TreeNode::Inner(one), TreeNode::Inner(other)) => one.append(other),
        _ => unreachable!("all leaves have the same depth"),
    }
    one.len += other.len;
    assert_eq!(one.len, one.node.len(), "a merge changed the number of records");
    branches.remove(left + 1);
}

/// An iterator over records in key order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Iter<'a> {
    /// The remaining branches of each inner node on the path to the current leaf.
    above: Vec<std::slice::Iter<'a, Branch>>,
    leaf: std::slice::Iter<'a, LeafRecord>,
}

impl<'a> Iter<'a> {
    /// Descends from `node` to the first record at or after `key`, or to the very first record if
    /// `key` is `None`.
    fn descend(&mut self, mut node: &'a TreeNode, key: Option<&[u8]>) {
        loop {
            match node {
                TreeNode::Leaf(records) => {
                    let skip = key.map_or(0, |key| position_in_leaf(records, key));
                    self.leaf = records.items().get(skip..).unwrap_or_default().iter();
                    return;
                }
                TreeNode::Inner(branches) => {
                    let skip = key.map_or(0, |key| branch_for_key(branches, key));
                    let mut rest = branches.items().get(skip..).unwrap_or_default().iter();
                    let Some(next) = rest.next() else { return };
                    self.above.push(rest);
                    node = &next.node;
                }
            }
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = &'a LeafRecord;

    fn next(&mut self) -> Option<&'a LeafRecord> {
        loop {
            if let Some(entry) = self.leaf.next() {
                return Some(entry);
            }
            let branches = self.above.last_mut()?;
            match branches.next() {
                Some(branch) => self.descend(&branch.node, None),
                None => {
                    self.above.pop();
                }
            }
        }
    }
}
