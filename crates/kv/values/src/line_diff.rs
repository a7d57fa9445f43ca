//! Compares text by lines, as `diff -u` does, and binary values by their changed parts.

use std::ops::Range;

use similar::{DiffTag, group_diff_ops};

use crate::difference::{Diff, Sign};
use crate::escape::{escape_bytes, escape_text};
use crate::excerpts::{LINE_MAX, excerpts};

/// Number of unchanged lines around each change.
const CONTEXT_LINES: usize = 3;

/// Adds the changed lines with their context.
pub(crate) fn compare_text(diff: &mut Diff, old: &str, new: &str) {
    // The last newline is usually not worth showing. It is if only one side has it.
    let shows_end = old.ends_with('\n') != new.ends_with('\n');
    let (old, new) = (Lines::new(old), Lines::new(new));
    let groups = group_diff_ops(diff.edits(&old.lines, &new.lines), CONTEXT_LINES);
    for (number, group) in groups.iter().enumerate() {
        if number > 0 {
            diff.push_gap();
        }
        for edit in group {
            let (removed, added) = (old.join(edit.old_range()), new.join(edit.new_range()));
            if edit.tag() == DiffTag::Equal {
                for line in removed.split_terminator('\n') {
                    diff.push(Sign::Same, escape_text(&shorten(line)));
                }
            } else {
                replace(diff, removed, added, shows_end);
            }
        }
    }
}

/// Adds the changed parts of two binary values.
pub(crate) fn compare_binary(diff: &mut Diff, old: &[u8], new: &[u8]) {
    for (number, (in_old, in_new)) in excerpts(diff, old, new).into_iter().enumerate() {
        if number > 0 {
            diff.push_gap();
        }
        for (sign, value, range) in [(Sign::Removed, old, in_old), (Sign::Added, new, in_new)] {
            let (before, after) = (ellipsis(range.start > 0), ellipsis(range.end < value.len()));
            let text = format!("{before}{}{after}", escape_bytes(&value[range]));
            diff.push(sign, show_final_space(text));
        }
    }
}

/// Returns a part of a text, with an ellipsis where a line is cut. The range grows to include whole
/// characters.
pub(crate) fn cut(text: &str, range: Range<usize>) -> String {
    let (start, end) = (text.floor_char_boundary(range.start), text.ceil_char_boundary(range.end));
    let is_inside_line =
        |at: usize| at > 0 && at < text.len() && !text.as_bytes()[at - 1..=at].contains(&b'\n');
    let (before, after) = (ellipsis(is_inside_line(start)), ellipsis(is_inside_line(end)));
    format!("{before}{}{after}", &text[start..end])
}

/// A text and its lines, each with its newline.
struct Lines<'a> {
    text: &'a str,
    lines: Vec<&'a [u8]>,
}

impl<'a> Lines<'a> {
    fn new(text: &'a str) -> Self {
        Self { text, lines: text.split_inclusive('\n').map(str::as_bytes).collect() }
    }

    fn join(&self, range: Range<usize>) -> &'a str {
        let offset = |index: usize| match self.lines.get(index) {
            Some(line) => line.as_ptr().addr() - self.text.as_ptr().addr(),
            None => self.text.len(),
        };
        &self.text[offset(range.start)..offset(range.end)]
    }
}

/// Adds a block of removed lines and the block that replaces it. Either may be empty.
fn replace(diff: &mut Diff, old: &str, new: &str, shows_end: bool) {
    let has_long_line = |text: &str| text.split('\n').any(|line| line.len() > LINE_MAX);
    if !has_long_line(old) || !has_long_line(new) {
        return push_blocks(diff, old, new, shows_end);
    }
    let parts = excerpts(diff, old.as_bytes(), new.as_bytes());
    for (number, (in_old, in_new)) in parts.into_iter().enumerate() {
        if number > 0 {
            diff.push_gap();
        }
        let shows_end = shows_end && in_old.end == old.len();
        push_blocks(diff, &cut(old, in_old), &cut(new, in_new), shows_end);
    }
}

fn push_blocks(diff: &mut Diff, old: &str, new: &str, shows_end: bool) {
    // A tab looks like a backslash followed by `t`, unless backslashes are doubled.
    let looks_equal = escape_text(old) == escape_text(new);
    for (sign, block) in [(Sign::Removed, old), (Sign::Added, new)] {
        for line in block.split_terminator('\n') {
            let text = if looks_equal { escape_bytes(line.as_bytes()) } else { escape_text(line) };
            diff.push(sign, show_final_space(text));
        }
        if shows_end && !block.is_empty() && !block.ends_with('\n') {
            diff.push(sign, "(no newline at the end)");
        }
    }
}

fn shorten(line: &str) -> String {
    cut(line, 0..line.len().min(LINE_MAX))
}

fn show_final_space(mut line: String) -> String {
    if line.ends_with(' ') {
        line.pop();
        line += "\\u{20}";
    }
    line
}

fn ellipsis(is_cut: bool) -> &'static str {
    if is_cut { "…" } else { "" }
}
