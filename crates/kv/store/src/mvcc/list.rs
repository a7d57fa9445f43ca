//! The sorted items of one B-tree node, with a cache-friendly search by key.
//!
//! Each item's key is in a separate allocation, so reading it usually misses the CPU cache. The
//! list therefore keeps its own copy of the bytes that distinguish the keys: their common prefix,
//! and a *head* for each key. A head is a `u64` that holds the seven bytes after the prefix and a
//! length. Most searches only compare heads and never read an item.
//!
//! # Example
//!
//! These keys have the common prefix `/pods/`. Dots are zero bytes, and a length of 8 means "more
//! than seven bytes".
//!
//! ```text
//! key                    head: bytes   length
//! /pods/api              api....       3
//! /pods/web-backend-1    web-bac       8
//! /pods/web-backend-2    web-bac       8
//! ```
//!
//! A search for `/pods/api` matches a head that contains the whole rest of the key, so it reads no
//! item. A search for `/pods/web-backend-2` matches two truncated heads, and compares the full keys
//! of only those two items.

use std::cmp::Ordering;

/// Maximum number of items in a list.
pub(super) const LIST_MAX: usize = 64;

/// Number of items by which a list's capacity grows. Doubling would leave up to half of the memory
/// unused.
const GROWTH: usize = 4;

/// An item with a key.
pub(super) trait Keyed {
    /// Number of items at the start of a list whose keys are ignored. These items are treated as
    /// sorting before every key.
    const SKIP: usize;

    fn key(&self) -> &[u8];
}

/// The sorted items of a B-tree node, with their common prefix and heads for fast searching.
#[derive(Clone, Debug)]
pub(super) struct SortedList<T> {
    /// The head of each item's key. Unused slots hold [`u64::MAX`].
    heads: [u64; LIST_MAX],
    /// The prefix that all keys have in common.
    shared: Box<[u8]>,
    items: Vec<T>,
}

impl<T> Default for SortedList<T> {
    fn default() -> Self {
        Self { heads: [u64::MAX; LIST_MAX], shared: Box::default(), items: Vec::new() }
    }
}

impl<T> SortedList<T> {
    pub(super) fn items(&self) -> &[T] {
        &self.items
    }

    pub(super) const fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns an item for modification. The caller must not change its key.
    pub(super) fn get_mut(&mut self, at: usize) -> Option<&mut T> {
        self.items.get_mut(at)
    }

    /// Returns the items at `left` and `left + 1`.
    pub(super) fn pair_mut(&mut self, left: usize) -> Option<[&mut T; 2]> {
        self.items.get_disjoint_mut([left, left + 1]).ok()
    }

    pub(super) fn remove(&mut self, at: usize) -> Option<T> {
        let heads = self.heads.get_mut(at..self.items.len())?;
        heads.rotate_left(1);
        *heads.last_mut()? = u64::MAX;
        Some(self.items.remove(at))
    }
}

impl<T: Keyed> SortedList<T> {
    /// Creates a list from items that are already sorted.
    pub(super) fn of(items: Vec<T>) -> Self {
        assert!(items.len() <= LIST_MAX, "a list has more than {LIST_MAX} items");
        let mut list = Self { items, ..Self::default() };
        list.compute_heads();
        list
    }

    /// Recomputes the common prefix and the head of every key.
    fn compute_heads(&mut self) {
        // The items are sorted, so a prefix shared by the first and the last key is shared by all
        // keys.
        let shared = match self.items.get(T::SKIP..) {
            Some([first, .., last]) => common_prefix(first.key(), last.key()),
            _ => &[],
        };
        self.shared = shared.into();
        self.heads.fill(u64::MAX);
        for (at, (head, item)) in self.heads.iter_mut().zip(&self.items).enumerate() {
            *head = if at < T::SKIP { 0 } else { key_head(item.key(), self.shared.len()) };
        }
    }

    /// Returns `Ok` with the position of `key`, or `Err` with the position at which to insert it.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        // With AVX-512, `memcmp` is very slow for an empty slice, whose address is not mapped.
        if !self.shared.is_empty() {
            match key.get(..self.shared.len()).unwrap_or(key).cmp(&self.shared) {
                Ordering::Less => return Err(T::SKIP),
                Ordering::Greater => return Err(self.items.len()),
                Ordering::Equal => {}
            }
        }

        let target_head = key_head(key, self.shared.len());
        // Compare all heads instead of doing a binary search, so that the cache misses overlap.
        let less = self.heads.iter().filter(|head| **head < target_head).count();
        let from = less.max(T::SKIP);
        let heads = self.heads.get(from..).unwrap_or_default();
        let tied = heads.iter().take_while(|head| **head == target_head).count();
        if tied == 0 {
            return Err(from);
        }
        if contains_rest(target_head) {
            return Ok(from);
        }

        // The matching heads are truncated, so compare the full keys of those items.
        let tied = self.items.get(from..from + tied).unwrap_or_default();
        let found = tied.binary_search_by(|item| item.key().cmp(key));
        found.map(|at| from + at).map_err(|at| from + at)
    }

    /// Inserts an item at position `at`. If the list is full, splits it and returns the right part.
    ///
    /// If the item belongs at the end of a full list, the right part contains only the new item.
    /// Keys often arrive in ascending order, and this keeps their lists full.
    pub(super) fn insert(&mut self, at: usize, item: T) -> Option<Self> {
        if self.items.len() < LIST_MAX {
            self.insert_without_split(at, item);
            return None;
        }
        if at == self.items.len() {
            return Some(Self::of(vec![item]));
        }

        let split = self.split_position();
        let mut right = Self::of(self.items.split_off(split));
        // Move the left part to a smaller allocation. It may never grow again, and the allocator
        // would otherwise keep all of the old allocation.
        let mut left = Vec::with_capacity(split);
        left.append(&mut self.items);
        *self = Self::of(left);
        if at <= split {
            self.insert_without_split(at, item);
        } else {
            right.insert_without_split(at - split, item);
        }
        Some(right)
    }

    /// Returns the position at which to split a full list: the boundary between two different heads
    /// that is nearest to the middle.
    ///
    /// Keys with equal heads, such as the keys of one directory, then tend to end up in their own
    /// list. That list has a longer common prefix, so their heads differ again.
    fn split_position(&self) -> usize {
        const MIDDLE: usize = LIST_MAX / 2;
        let changes = (T::SKIP + 1..LIST_MAX).filter(|at| self.heads[at - 1] != self.heads[*at]);
        changes.min_by_key(|at| at.abs_diff(MIDDLE)).unwrap_or(MIDDLE)
    }

    /// Inserts an item into a list that is not full.
    fn insert_without_split(&mut self, at: usize, item: T) {
        assert!(self.items.len() < LIST_MAX, "a full list must be split first");
        let key = item.key();
        let keeps_prefix = self.items.len() > T::SKIP + 1 && key.starts_with(&self.shared);
        if keeps_prefix {
            // The common prefix does not change, so the other heads stay valid.
            let heads = &mut self.heads[at..=self.items.len()];
            heads.rotate_right(1);
            heads[0] = key_head(key, self.shared.len());
        }
        if self.items.len() == self.items.capacity() {
            self.items.reserve_exact(GROWTH.min(LIST_MAX - self.items.len()));
        }
        self.items.insert(at, item);
        if !keeps_prefix {
            self.compute_heads();
        }
    }

    /// Moves all items of `other` to the end of this list. The keys in `other` must be greater than
    /// the keys in this list.
    pub(super) fn append(&mut self, other: &mut Self) {
        let mut items = std::mem::take(&mut self.items);
        items.append(&mut other.items);
        *self = Self::of(items);
    }
}

/// Returns the longest common prefix of two keys.
fn common_prefix<'a>(left: &'a [u8], right: &[u8]) -> &'a [u8] {
    let length = left.iter().zip(right).take_while(|(left, right)| left == right).count();
    left.get(..length).unwrap_or_default()
}

/// Number of key bytes in a head.
const HEAD_BYTES: usize = 7;

/// Returns the head of `key`, ignoring its first `skip` bytes. Heads sort in the same order as
/// their keys.
///
/// The head consists of the next seven bytes, padded with zeros, and a length byte. The length is
/// the number of remaining key bytes, or 8 if more than seven remain.
fn key_head(key: &[u8], skip: usize) -> u64 {
    let rest = key.get(skip..).unwrap_or_default();
    let mut head = [0; HEAD_BYTES + 1];
    for (to, from) in head.iter_mut().zip(rest) {
        *to = *from;
    }
    head[HEAD_BYTES] = rest.len().min(HEAD_BYTES + 1) as u8;
    u64::from_be_bytes(head)
}

/// Returns `true` if the head contains the whole rest of the key after the common prefix.
const fn contains_rest(head: u64) -> bool {
    head as u8 as usize <= HEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Keyed for String {
        const SKIP: usize = 0;

        fn key(&self) -> &[u8] {
            self.as_bytes()
        }
    }

    #[test]
    fn a_full_list_is_split_between_directories() {
        let key = |at: usize| format!("/pods/{}/web-7c5ddbdf54-{at:03}", at / 120);
        let mut list = SortedList::of((0..LIST_MAX).map(|at| key(2 * at)).collect());
        let right = list.insert(1, key(1)).expect("a split");
        assert_eq!((list.len(), right.len()), (61, 4));
        assert!(list.heads[..61].iter().all(|head| contains_rest(*head)));
    }
}
