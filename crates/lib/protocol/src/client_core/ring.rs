//! A map for things that are mostly added in the order of their keys, and removed in the same order.

use std::collections::VecDeque;

/// A sorted map in a ring buffer. Its two ends take constant time, and other keys a binary search.
///
/// A value that is removed from the middle leaves a hole, so that the others need not move. There are no
/// holes at the ends, and never more holes than values.
#[derive(Debug)]
pub struct Ring<K, V> {
    slots: VecDeque<(K, Option<V>)>,
    len: usize,
}

impl<K, V> Default for Ring<K, V> {
    fn default() -> Self {
        Self { slots: VecDeque::new(), len: 0 }
    }
}

impl<K: Copy + Ord, V> Ring<K, V> {
    /// Returns the position of `key`, or else the position at which it belongs.
    fn find(&self, key: &K) -> Result<usize, usize> {
        match (self.slots.front(), self.slots.back()) {
            (Some((first, _)), _) if first == key => Ok(0),
            (_, Some((last, _))) if last == key => Ok(self.slots.len() - 1),
            (_, Some((last, _))) if last < key => Err(self.slots.len()),
            (Some((first, _)), _) if first > key => Err(0),
            _ => self.slots.binary_search_by_key(key, |(key, _)| *key),
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.slots[self.find(key).ok()?].1.as_ref()
    }

    /// Returns the value of `key` for changing it.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let at = self.find(key).ok()?;
        self.slots[at].1.as_mut()
    }

    /// Sets the value of `key`.
    pub fn insert(&mut self, key: K, value: V) {
        match self.find(&key) {
            Ok(at) => self.len -= usize::from(self.slots[at].1.replace(value).is_some()),
            Err(at) if at == self.slots.len() => self.slots.push_back((key, Some(value))),
            Err(at) => self.slots.insert(at, (key, Some(value))),
        }
        self.len += 1;
    }

    /// Removes `key`, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let at = self.find(key).ok()?;
        let value = self.slots[at].1.take()?;
        self.len -= 1;
        while self.slots.pop_front_if(|(_, value)| value.is_none()).is_some() {}
        while self.slots.pop_back_if(|(_, value)| value.is_none()).is_some() {}
        if self.slots.len() > 2 * self.len {
            self.slots.retain(|(_, value)| value.is_some());
        }
        // Give back the memory of a burst.
        if self.slots.capacity() > 1024.max(8 * self.len) {
            self.slots.shrink_to(2 * self.len);
        }
        Some(value)
    }

    /// Returns the lowest key.
    pub(super) fn first(&self) -> Option<K> {
        self.slots.front().map(|(key, _)| *key)
    }

    /// Returns the lowest key that is not below `from`.
    pub(super) fn first_from(&self, from: &K) -> Option<K> {
        let (Ok(at) | Err(at)) = self.find(from);
        self.slots.range(at..).find(|(_, value)| value.is_some()).map(|(key, _)| *key)
    }

    /// Returns the keys and their values, in the order of the keys.
    pub(super) fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.slots.iter().filter_map(|(key, value)| Some((*key, value.as_ref()?)))
    }

    /// Returns the values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.slots.iter_mut().filter_map(|(_, value)| value.as_mut())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftwright_core::Random;

    use super::*;

    #[test]
    fn a_ring_behaves_like_a_sorted_map() {
        let (mut ring, mut map, mut random) = (Ring::default(), BTreeMap::new(), Random::new(1));
        for step in 0..20_000 {
            let key = step / 100 + random.below(30);
            if random.below(100) < step % 100 {
                ring.insert(key, step);
                map.insert(key, step);
            } else {
                assert_eq!(ring.remove(&key), map.remove(&key));
            }
            assert!(ring.iter().eq(map.iter().map(|(key, value)| (*key, value))));
            assert_eq!((ring.len(), ring.first()), (map.len(), map.keys().next().copied()));
            assert_eq!(ring.get(&key), map.get(&key));
            assert_eq!(ring.first_from(&key), map.range(key..).next().map(|(key, _)| *key));
            assert!(ring.slots.len() <= 2 * ring.len());
        }
    }
}
