//! A table of sums per group that uses bounded memory, however many groups there are.
//!
//! Groups form a tree. For example, `/registry/pods/default/` is a child of `/registry/pods/`. When
//! the table is full, its smallest leaves are folded into their parents. The total is therefore
//! preserved, and the sum over a large group and its descendants stays exact, no matter how many
//! small groups there are. This technique is known as "hierarchical heavy hitters".
//!
//! For example, this is how a table with four rows would be reduced to three:
//!
//! ```text
//! before                 after
//! /pods/a/   900         /pods/a/   900
//! /pods/b/     2         /pods/       5
//! /pods/c/     3
//! /nodes/     50         /nodes/     50
//! ```
//!
//! Clients control the groups and could provoke hash collisions. A fast hash is still safe, because
//! a lookup compares at most 256 rows.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;

use foldhash::fast::RandomState;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The number of rows that a full table is reduced to. A table is full at twice this number.
const ROWS: usize = 128;

/// The key of a row. In the order defined by `Ord`, a group must come immediately before the groups
/// that it contains.
pub trait Group: Clone + Ord + Hash {
    /// Returns the parent group. The root is its own parent.
    #[must_use]
    fn parent(&self) -> Self;

    /// Returns `true` if `other` is this group or one of its descendants.
    fn contains(&self, other: &Self) -> bool;
}

/// The value of a row.
pub trait Amount: Default {
    /// Adds `other` to this value.
    fn add(&mut self, other: &Self);

    /// Returns the number by which rows are ranked.
    fn weight(&self) -> u64;
}

/// A table of sums per group, with at most 256 rows.
///
/// A row holds the amounts that belong to its group but to none of the more specific rows. In JSON,
/// the table is a list of objects that combine the fields of the group and the amount, sorted by
/// descending weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ranking<G: Group, A>(HashMap<G, A, RandomState>);

#[derive(Serialize, Deserialize)]
struct Row<G, A> {
    #[serde(flatten)]
    group: G,
    #[serde(flatten)]
    amount: A,
}

impl<G: Group, A: Amount> Ranking<G, A> {
    /// Adds an amount to a group.
    pub fn add(&mut self, group: &G, amount: &A) {
        if let Some(sum) = self.0.get_mut(group) {
            sum.add(amount);
            return;
        }
        if self.0.len() >= 2 * ROWS {
            self.fold_smallest();
        }
        self.0.entry(group.clone()).or_default().add(amount);
    }

    /// Returns the amount for `group`, if the group has a row.
    pub(super) fn get_mut<Q: Eq + Hash + ?Sized>(&mut self, group: &Q) -> Option<&mut A>
    where
        G: Borrow<Q>,
    {
        self.0.get_mut(group)
    }

    /// Adds all rows of `other` to this table.
    pub fn merge(&mut self, other: &Self) {
        for (group, amount) in other.by_group() {
            self.add(group, amount);
        }
    }

    /// Returns a new table in which each row has been added to the group that `wider` maps it to.
    #[must_use]
    pub fn regroup(&self, wider: impl Fn(&G) -> G) -> Self {
        let mut table = Self::default();
        for (group, amount) in self.by_group() {
            table.add(&wider(group), amount);
        }
        table
    }

    /// Returns the rows, sorted by descending weight.
    #[must_use]
    pub fn rows(&self) -> Vec<(&G, &A)> {
        let mut rows = self.by_group();
        rows.sort_by_key(|(_, amount)| Reverse(amount.weight()));
        rows
    }

    /// Returns the rows sorted by group, so that results never depend on the hash map's order.
    fn by_group(&self) -> Vec<(&G, &A)> {
        let mut rows: Vec<_> = self.0.iter().collect();
        rows.sort_unstable_by_key(|(group, _)| *group);
        rows
    }

    /// Returns the sum of all rows.
    #[must_use]
    pub fn total(&self) -> A {
        let mut total = A::default();
        for amount in self.0.values() {
            total.add(amount);
        }
        total
    }

    /// Reduces the table to at most 128 rows and releases the unused memory.
    pub(super) fn shrink(&mut self) {
        self.fold_smallest();
        self.0.shrink_to_fit();
    }

    /// Folds the lightest leaves into their parents until at most [`ROWS`] rows remain.
    fn fold_smallest(&mut self) {
        while self.0.len() > ROWS {
            // Descendants sort immediately after their ancestor, so a row is a leaf if it does not
            // contain the next row.
            let rows = self.by_group();
            let following = rows.iter().skip(1).map(|(group, _)| Some(*group)).chain([None]);
            let mut leaves: Vec<(u64, &G)> = (rows.iter().copied().zip(following))
                .filter(|((group, _), next)| !next.is_some_and(|next| group.contains(next)))
                .map(|((group, amount), _)| (amount.weight(), group))
                .collect();

            // Each pass folds only the lighter half of the leaves, so heavy ones keep their rows.
            leaves.sort_by_key(|(weight, _)| *weight);
            leaves.truncate(leaves.len().div_ceil(2).min(self.0.len() - ROWS));
            for leaf in leaves.into_iter().map(|(_, leaf)| leaf.clone()).collect::<Vec<_>>() {
                let amount = self.0.remove(&leaf).unwrap_or_default();
                self.0.entry(leaf.parent()).or_default().add(&amount);
            }
        }
    }
}

impl<G: Group, A> Default for Ranking<G, A> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<G: Group + Serialize, A: Amount + Serialize> Serialize for Ranking<G, A> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(self.rows().into_iter().map(|(group, amount)| Row { group, amount }))
    }
}

impl<'de, G: Group + Deserialize<'de>, A: Amount + Deserialize<'de>> Deserialize<'de>
    for Ranking<G, A>
{
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let rows = Vec::<Row<G, A>>::deserialize(from)?;
        Ok(Self(rows.into_iter().map(|row| (row.group, row.amount)).collect()))
    }
}
