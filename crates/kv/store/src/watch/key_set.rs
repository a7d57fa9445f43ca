//! The union of the key ranges of many watchers.

use std::sync::Arc;

use bytes::Bytes;

use crate::command::txn::Keys;

/// The first key of a range, and the first key after it, if there is one.
type Bounds = (Bytes, Option<Bytes>);

/// A set of keys, stored as sorted ranges that do not touch. It is cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct KeySet(Arc<[Bounds]>);

impl KeySet {
    /// Returns the union of `ranges`.
    pub fn of<'a>(ranges: impl IntoIterator<Item = &'a Keys>) -> Self {
        let mut sorted: Vec<Bounds> = ranges.into_iter().map(Keys::bounds).collect();
        sorted.retain(|(first, end)| end.as_ref().is_none_or(|end| first < end));
        sorted.sort_unstable();
        let mut merged: Vec<Bounds> = Vec::new();
        for (first, end) in sorted {
            match merged.last_mut() {
                Some((_, None)) => break,
                Some((_, last_end)) if last_end.as_ref().is_some_and(|it| first <= *it) => {
                    *last_end = last_end.take().zip(end).map(|(one, other)| one.max(other));
                }
                _ => merged.push((first, end)),
            }
        }
        let is_disjoint =
            merged.is_sorted_by(|(_, end), (next, _)| end.as_ref().is_some_and(|end| end < next));
        assert!(is_disjoint, "merged ranges must not touch");
        Self(merged.into())
    }

    /// Returns the end of the range that contains `key`, or `None` if no range does.
    fn end_after(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        let (_, end) = self.0[..self.0.partition_point(|(first, _)| **first <= *key)].last()?;
        end.as_ref().is_none_or(|end| *key < **end).then_some(end.as_ref())
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.end_after(key).is_some()
    }

    /// Returns `true` if all of `keys` are in the set.
    #[must_use]
    pub fn covers(&self, keys: &Keys) -> bool {
        self.end_after(keys.first()).is_some_and(|end| end.is_none_or(|end| keys.is_before(end)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged() {
        let between =
            |first: &'static str, end: &'static str| Keys::Between(first.into(), end.into());
        let set = KeySet::of(&[
            between("c", "e"),
            between("b", "d"),
            between("c", "d"),
            between("e", "f"),
            between("k", "h"),
            Keys::One("m".into()),
            Keys::From("x".into()),
            between("w", "y"),
        ]);
        let contained: Vec<u8> = (b'a'..=b'z').filter(|key| set.contains(&[*key])).collect();
        assert_eq!(contained, b"bcdemwxyz");
        assert!(!set.contains(b"m\0"));
        assert!(set.covers(&between("b", "f")) && !set.covers(&between("b", "f\0")));
        assert!(set.covers(&Keys::One("m".into())) && !set.covers(&Keys::prefix("m")));
        assert!(set.covers(&Keys::From("w".into())) && !set.covers(&Keys::From("b".into())));
    }
}
