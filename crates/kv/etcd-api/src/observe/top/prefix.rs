//! Groups keys by prefix for `raft top`.
//!
//! The store has a flat key space without directories, so the prefix is derived from the key
//! itself. A key is split into levels at `/` and `:`. If it has no levels, its first word is used:
//!
//! ```text
//! /registry/pods/default/web-1   ->  /registry/pods/default/
//! session:42                     ->  session:
//! order-17                       ->  order-
//! user17                         ->  user
//! ```

use std::borrow::Borrow;
use std::hash::{Hash, Hasher};

use raftwright_handlers::client_name::printable;
use serde::{Deserialize, Serialize};

use super::ranking::{Amount, Group, Ranking};
use crate::observe::record::KEY_BYTES;

/// Maximum number of levels in a prefix. For example, `/registry/pods/` has two levels.
pub const DEPTH_MAX: usize = 4;

/// The bytes that terminate a level.
const SEPARATORS: [u8; 2] = *b"/:";

/// A group of keys that share a prefix. The empty prefix contains all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Prefix {
    /// The prefix as text. Bytes that are not printable are escaped, for example as `\xff`.
    pub prefix: String,
}

/// Returns the offset just past each separator that terminates a level of `key`.
fn level_ends(key: &[u8]) -> impl Iterator<Item = usize> {
    // Skip the first byte, because a leading separator does not terminate a level. Adding 2
    // accounts for the skipped byte and for the separator itself.
    let rest = key.get(1..).unwrap_or_default();
    memchr::memchr2_iter(SEPARATORS[0], SEPARATORS[1], rest).map(|at| at + 2)
}

/// Returns the first [`DEPTH_MAX`] levels of `key`, or its first word if it has no levels. For
/// example, the first word of `order-17` is `order-`, and that of `user17` is `user`.
fn prefix_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(KEY_BYTES)];
    let word_end = || {
        key.iter().enumerate().find_map(|(at, byte)| match byte {
            b'-' | b'_' | b'.' => Some(at + 1),
            // A range over all keys starts at a zero byte, which gives it the empty prefix.
            b'0'..=b'9' | 0 => Some(at),
            _ => None,
        })
    };
    &key[..level_ends(key).take(DEPTH_MAX).last().or_else(word_end).unwrap_or(key.len())]
}

impl Prefix {
    /// Returns the prefix under which `key` is reported.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        Self { prefix: printable(prefix_of(key)).into() }
    }

    /// Returns this prefix truncated to at most `depth` levels.
    #[must_use]
    pub fn cut(&self, depth: usize) -> Self {
        let end = level_ends(self.prefix.as_bytes()).take(depth).last();
        Self { prefix: self.prefix[..end.unwrap_or(self.prefix.len())].into() }
    }
}

impl Group for Prefix {
    fn parent(&self) -> Self {
        let ends = level_ends(self.prefix.as_bytes()).filter(|end| *end < self.prefix.len());
        Self { prefix: self.prefix[..ends.last().unwrap_or(0)].into() }
    }

    fn contains(&self, other: &Self) -> bool {
        other.prefix.starts_with(&self.prefix)
            && self.prefix.bytes().last().is_none_or(|last| SEPARATORS.contains(&last))
            || self == other
    }
}

impl Borrow<[u8]> for Prefix {
    fn borrow(&self) -> &[u8] {
        self.prefix.as_bytes()
    }
}

/// Hashes the bytes rather than the string, because the two hashes differ and `Borrow<[u8]>`
/// requires the hash of the bytes.
impl Hash for Prefix {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.prefix.as_bytes().hash(state);
    }
}

impl<A: Amount> Ranking<Prefix, A> {
    /// Adds `amount` to the row for the prefix of `key`.
    pub fn add_key(&mut self, key: &[u8], amount: &A) {
        // Try the raw bytes first. If they match an existing row, they are already printable and
        // escaping can be skipped.
        let prefix = prefix_of(key);
        match self.get_mut(prefix) {
            Some(sum) => sum.add(amount),
            None => self.add(&Prefix { prefix: printable(prefix).into() }, amount),
        }
    }

    /// Returns a copy of the table with all prefixes truncated to `depth` levels.
    ///
    /// If `depth` is `None`, the default is two levels. There is one exception, for the case that
    /// all keys share their first two levels. This method then finds the first depth at which the
    /// keys differ, and uses that depth if its largest row has more than two thirds of the total
    /// weight.
    #[must_use]
    pub fn at_depth(&self, depth: Option<usize>) -> Self {
        let at = |depth| self.regroup(|prefix| prefix.cut(depth));
        if let Some(depth) = depth {
            return at(depth);
        }
        let split = (2..=DEPTH_MAX).map(at).find(|table| table.rows().len() > 1);
        let stands_out = |amount: &A| amount.weight() > self.total().weight() / 3 * 2;
        split.filter(|table| stands_out(table.rows()[0].1)).unwrap_or_else(|| at(2))
    }
}
