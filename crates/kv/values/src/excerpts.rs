//! Finds the changed parts of long lines, so that a small change is not lost in 64 KiB of text.

use std::ops::Range;

use similar::DiffTag;

use crate::difference::Diff;

/// A line of at most this many bytes is shown in full.
pub(crate) const LINE_MAX: usize = 200;

/// Number of unchanged bytes around each change in a longer line.
const CONTEXT_BYTES: usize = 40;

/// Maximum length of a word, so that text without separators can be compared in parts too.
const WORD_MAX: usize = 32;

/// Returns the ranges of the old and the new value that contain all changes, with their context.
pub(crate) fn excerpts(diff: &Diff, old: &[u8], new: &[u8]) -> Vec<(Range<usize>, Range<usize>)> {
    if old.len().max(new.len()) <= LINE_MAX {
        return vec![(0..old.len(), 0..new.len())];
    }
    let mut excerpts: Vec<(Range<usize>, Range<usize>)> = Vec::new();
    for (in_old, in_new) in changes(diff, old, new) {
        let (in_old, in_new) = (add_context(in_old, old), add_context(in_new, new));
        match excerpts.last_mut() {
            Some(last) if in_old.start <= last.0.end => {
                (last.0.end, last.1.end) = (in_old.end, in_new.end);
            }
            _ => excerpts.push((in_old, in_new)),
        }
    }
    excerpts
}

/// Compares by words, which is much faster than by bytes, and then trims each change.
fn changes(diff: &Diff, old: &[u8], new: &[u8]) -> Vec<(Range<usize>, Range<usize>)> {
    let (middle_of_old, middle_of_new) = trim(old, 0..old.len(), new, 0..new.len());
    let (mut old_at, mut new_at) = (middle_of_old.start, middle_of_new.start);
    let (old_words, new_words) = (words(&old[middle_of_old]), words(&new[middle_of_new]));
    let size = |words: &[&[u8]]| words.iter().map(|word| word.len()).sum::<usize>();
    let mut changes = Vec::new();
    for edit in diff.edits(&old_words, &new_words) {
        let in_old = old_at..old_at + size(&old_words[edit.old_range()]);
        let in_new = new_at..new_at + size(&new_words[edit.new_range()]);
        (old_at, new_at) = (in_old.end, in_new.end);
        if edit.tag() != DiffTag::Equal {
            changes.push(trim(old, in_old, new, in_new));
        }
    }
    changes
}

fn words(bytes: &[u8]) -> Vec<&[u8]> {
    let is_separator = |byte: &u8| byte.is_ascii() && !byte.is_ascii_alphanumeric();
    bytes.split_inclusive(is_separator).flat_map(|word| word.chunks(WORD_MAX)).collect()
}

/// Removes the bytes that both ranges start or end with.
fn trim(
    old: &[u8],
    mut in_old: Range<usize>,
    new: &[u8],
    mut in_new: Range<usize>,
) -> (Range<usize>, Range<usize>) {
    while !in_old.is_empty() && !in_new.is_empty() && old[in_old.start] == new[in_new.start] {
        in_old.start += 1;
        in_new.start += 1;
    }
    while !in_old.is_empty() && !in_new.is_empty() && old[in_old.end - 1] == new[in_new.end - 1] {
        in_old.end -= 1;
        in_new.end -= 1;
    }
    (in_old, in_new)
}

fn add_context(range: Range<usize>, value: &[u8]) -> Range<usize> {
    range.start.saturating_sub(CONTEXT_BYTES)..value.len().min(range.end + CONTEXT_BYTES)
}
