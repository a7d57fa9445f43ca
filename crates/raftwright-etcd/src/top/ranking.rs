//! Sums by group, in bounded memory.
//!
//! Groups form a tree: `/registry/pods/default/` is within `/registry/pods/`. When a table is full, its smallest
//! leaves are added to their parents. So nothing is lost from the total, and the sum over a large group with all that
//! it contains stays exact however many small groups there are. The literature calls this "hierarchical heavy hitters".
//!
//! Clients choose the groups, but a fast hash is enough: at worst, a lookup compares 256 rows.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;

use foldhash::fast::RandomState;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Number of rows that a full table is reduced to. It may have twice as many.
const ROWS: usize = 128;

/// The key of a row. A group sorts directly before the groups that it contains.
pub trait Group: Clone + Ord + Hash {
    /// Returns the parent; the root is its own.
    #[must_use]
    fn parent(&self) -> Self;

    /// Returns `true` if the other group is this one, or within it.
    fn contains(&self, other: &Self) -> bool;
}

/// The value of a row.
pub trait Amount: Default {
    /// Adds another value.
    fn add(&mut self, other: &Self);

    /// Returns the number by which rows are ranked.
    fn weight(&self) -> u64;
}

/// A table with at most 256 rows. A row has what belongs to its group, and to no narrower row. In JSON it is a list of
/// objects with the fields of group and amount, the heaviest first.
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
            return sum.add(amount);
        }
        if self.0.len() >= 2 * ROWS {
            self.fold_smallest();
        }
        self.0.entry(group.clone()).or_default().add(amount);
    }

    /// Returns the amount of a group, if it has a row.
    pub(super) fn get_mut<Q: Eq + Hash + ?Sized>(&mut self, group: &Q) -> Option<&mut A>
    where
        G: Borrow<Q>,
    {
        self.0.get_mut(group)
    }

    /// Adds all rows of another table.
    pub fn merge(&mut self, other: &Self) {
        for (group, amount) in other.by_group() {
            self.add(group, amount);
        }
    }

    /// Returns the table in which each row has gone to the group that `wider` returns.
    #[must_use]
    pub fn regroup(&self, wider: impl Fn(&G) -> G) -> Self {
        let mut table = Self::default();
        for (group, amount) in self.by_group() {
            table.add(&wider(group), amount);
        }
        table
    }

    /// Returns the rows, the heaviest first.
    #[must_use]
    pub fn rows(&self) -> Vec<(&G, &A)> {
        let mut rows = self.by_group();
        rows.sort_by_key(|(_, amount)| Reverse(amount.weight()));
        rows
    }

    /// Returns the rows in the order of their groups, so that no result depends on the hashes.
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

    /// Reduces the table to 128 rows, and frees the memory of the others.
    pub(super) fn shrink(&mut self) {
        self.fold_smallest();
        self.0.shrink_to_fit();
    }

    fn fold_smallest(&mut self) {
        while self.0.len() > ROWS {
            let rows = self.by_group();
            let following = rows.iter().skip(1).map(|(group, _)| Some(*group)).chain([None]);
            let mut leaves: Vec<(u64, &G)> = (rows.iter().copied().zip(following))
                .filter(|((group, _), next)| !next.is_some_and(|next| group.contains(next)))
                .map(|((group, amount), _)| (amount.weight(), group))
                .collect();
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
