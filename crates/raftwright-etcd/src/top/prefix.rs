//! The prefix of a key. The store knows no directories, so it is found from the key itself.

use std::borrow::{Borrow, Cow};
use std::fmt::Write;
use std::hash::{Hash, Hasher};

use raftwright::monitor::KEY_BYTES;
use serde::{Deserialize, Serialize};

use super::ranking::{Amount, Group, Ranking};

/// Maximum number of levels of a prefix. `/registry/pods/` has two.
pub const DEPTH_MAX: usize = 4;

/// The bytes that end a level.
const SEPARATORS: [u8; 2] = *b"/:";

/// A group of keys with a common beginning. The empty one has all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Prefix {
    /// The beginning. Bytes that are not printable text are written as `\xff`.
    pub prefix: String,
}

/// Returns the length of a key up to the end of each level.
fn level_ends(key: &[u8]) -> impl Iterator<Item = usize> {
    // A separator at the very beginning ends no level. The length includes that first byte, and the separator.
    let rest = key.get(1..).unwrap_or_default();
    memchr::memchr2_iter(SEPARATORS[0], SEPARATORS[1], rest).map(|at| at + 2)
}

/// Returns the prefix of a key: its levels, or else its first word, as `order-` of `order-17` or `user` of `user17`.
fn prefix_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(KEY_BYTES)];
    let word_end = || {
        key.iter().enumerate().find_map(|(at, byte)| match byte {
            b'-' | b'_' | b'.' => Some(at + 1),
            // A range of all keys begins with a zero.
            b'0'..=b'9' | 0 => Some(at),
            _ => None,
        })
    };
    &key[..level_ends(key).take(DEPTH_MAX).last().or_else(word_end).unwrap_or(key.len())]
}

/// Returns text that has no effect on a terminal. A second call changes nothing.
pub(super) fn printable(bytes: &[u8]) -> Cow<'_, str> {
    // Without an early exit, the compiler checks many bytes at once.
    let is_plain = bytes.iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    if is_plain && let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::new();
    let escape = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            _ = write!(text, "\\x{byte:02x}");
        }
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match matches!(character, ' '..='~') || character.escape_debug().len() == 1 {
                true => text.push(character),
                false => escape(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text.into()
}

impl Prefix {
    /// Returns the prefix of a key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        Self { prefix: printable(prefix_of(key)).into() }
    }

    /// Returns the first levels of this prefix.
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

/// `Borrow` requires the hash of the bytes, which differs from that of the string.
impl Hash for Prefix {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.prefix.as_bytes().hash(state);
    }
}

impl<A: Amount> Ranking<Prefix, A> {
    /// Adds an amount to the prefix of a key.
    pub fn add_key(&mut self, key: &[u8], amount: &A) {
        // Bytes that equal the text of a row are printable, so they need no escaping.
        let prefix = prefix_of(key);
        match self.get_mut(prefix) {
            Some(sum) => sum.add(amount),
            None => self.add(&Prefix { prefix: printable(prefix).into() }, amount),
        }
    }

    /// Returns the table with prefixes of this many levels. The default is two. If all keys share these, it is the
    /// first level at which they differ, provided that one row there has more than two thirds of the total.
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
