//! Sorted items of a tree node, and the search for a key among them.
//!
//! Reading an item's key usually misses the CPU cache. So the list itself stores what distinguishes the
//! keys: their common prefix, and the next seven bytes of each. Mostly that covers the whole key,
//! and the search reads no item.

use std::cmp::Ordering;

/// Maximum number of items in a list.
pub(super) const LIST_MAX: usize = 64;

/// Number of items by which a list grows. Doubling would leave up to half of its memory unused.
const GROWTH: usize = 4;

/// An item with a key.
pub(super) trait Keyed {
    /// Number of items at the beginning of a list whose keys are ignored: they precede all others.
    const SKIP: usize;

    fn key(&self) -> &[u8];
}

/// Sorted items of a tree node, with the bytes that distinguish their keys, for a fast search.
#[derive(Clone, Debug)]
pub(super) struct SortedList<T> {
    /// Head of each item's key, followed by [`u64::MAX`] in unused places.
    heads: [u64; LIST_MAX],
    /// Common prefix of all keys.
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

    /// Returns an item, for changes that leave its key as it is.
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
    pub(super) fn of(items: Vec<T>) -> Self {
        assert!(items.len() <= LIST_MAX, "a list has more items than heads");
        let mut list = Self { items, ..Self::default() };
        list.compute_heads();
        list
    }

    /// Computes the common prefix of all keys in the list, and the next bytes of each.
    fn compute_heads(&mut self) {
        // The items are sorted: the common prefix of the first and the last is that of all.
        let shared = match self.items.get(T::SKIP..) {
            Some([first, .., last]) => common_prefix(first.key(), last.key()),
            _ => &[],
        };
        self.shared = shared.into();
        self.heads.fill(u64::MAX);
        for (place, (to, item)) in self.heads.iter_mut().zip(&self.items).enumerate() {
            *to = if place < T::SKIP { 0 } else { key_head(item.key(), self.shared.len()) };
        }
    }

    /// Returns the position of a key or, as an error, the position at which to insert it.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        match key.get(..self.shared.len()).unwrap_or(key).cmp(&self.shared) {
            Ordering::Less => return Err(T::SKIP),
            Ordering::Greater => return Err(self.items.len()),
            Ordering::Equal => {}
        }

        let target_head = key_head(key, self.shared.len());
        // Compares all heads instead of a binary search, so that the cache misses overlap.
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

        // Only long keys with equal heads have to be read.
        let tied = self.items.get(from..from + tied).unwrap_or_default();
        let found = tied.binary_search_by(|item| item.key().cmp(key));
        found.map(|at| from + at).map_err(|at| from + at)
    }

    /// Inserts an item. If the list is full, it is split and the second part returned. When the new
    /// item belongs at the end, the list stays full and a new one begins, because keys often arrive
    /// in order.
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
        // A new allocation: the allocator would keep the whole old one, and this part may never grow.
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

    /// Returns the position nearest to the middle of a full list at which the head changes. Keys with equal heads,
    /// such as those of one directory, so get a list of their own, in which their heads differ.
    fn split_position(&self) -> usize {
        const MIDDLE: usize = LIST_MAX / 2;
        let changes = (T::SKIP + 1..LIST_MAX).filter(|at| self.heads[at - 1] != self.heads[*at]);
        changes.min_by_key(|at| at.abs_diff(MIDDLE)).unwrap_or(MIDDLE)
    }

    /// Inserts an item into a list that is not full.
    fn insert_without_split(&mut self, at: usize, item: T) {
        let key = item.key();
        let begins_alike = self.items.len() > T::SKIP + 1 && key.starts_with(&self.shared);
        if begins_alike {
            // The common prefix stays, and so do the other heads.
            let heads = &mut self.heads[at..=self.items.len()];
            heads.rotate_right(1);
            heads[0] = key_head(key, self.shared.len());
        }
        if self.items.len() == self.items.capacity() {
            self.items.reserve_exact(GROWTH.min(LIST_MAX - self.items.len()));
        }
        self.items.insert(at, item);
        if !begins_alike {
            self.compute_heads();
        }
    }

    /// Appends all items of another list, whose keys are higher.
    pub(super) fn append(&mut self, other: &mut Self) {
        let mut items = std::mem::take(&mut self.items);
        items.append(&mut other.items);
        *self = Self::of(items);
    }
}

/// Returns the bytes with which both keys begin.
fn common_prefix<'a>(left: &'a [u8], right: &[u8]) -> &'a [u8] {
    let length = left.iter().zip(right).take_while(|(left, right)| left == right).count();
    left.get(..length).unwrap_or_default()
}

/// Bytes of a key that its head contains.
const HEAD_BYTES: usize = 7;

/// Returns the bytes of a key after the first `skip` as a number that sorts like the key: seven
/// bytes, then the number of them that belong to the key, or eight if the key is longer.
fn key_head(key: &[u8], skip: usize) -> u64 {
    let rest = key.get(skip..).unwrap_or_default();
    let mut head = [0; HEAD_BYTES + 1];
    for (to, from) in head.iter_mut().zip(rest) {
        *to = *from;
    }
    head[HEAD_BYTES] = rest.len().min(HEAD_BYTES + 1) as u8;
    u64::from_be_bytes(head)
}

/// Returns `true` if the head contains all of the key after the common prefix.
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
