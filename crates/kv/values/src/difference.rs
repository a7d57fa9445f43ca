//! Chooses how to compare two values.

use std::time::{Duration, Instant};

use similar::{Algorithm, DiffOp, capture_diff_slices_deadline};

use crate::escape::escape_bytes;
use crate::readable::{Format, as_text, readable, to_text};
use crate::{field_diff, kubernetes, line_diff};

/// After this long, the rest of a huge value is shown as replaced.
const TIME_MAX: Duration = Duration::from_secs(1);

/// The role of a line in a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
    /// An unchanged line, or a note in parentheses about a change that cannot be shown.
    Same,
    /// A line of the old value.
    Removed,
    /// A line of the new value.
    Added,
    /// Stands for omitted unchanged lines. Its text is `...`.
    Gap,
}

/// A line of a difference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The role of the line.
    pub sign: Sign,
    /// The text, which is safe to print and has no newline.
    pub text: String,
}

/// Compares two values. The result is empty if and only if they are equal.
///
/// An empty slice also stands for a missing key, so the other value is then shown in full.
pub fn difference(old: &[u8], new: &[u8]) -> Vec<Line> {
    if old == new {
        return Vec::new();
    }
    if old.is_empty() {
        return whole_value(Sign::Added, new);
    }
    if new.is_empty() {
        return whole_value(Sign::Removed, old);
    }
    let mut diff = Diff { lines: Vec::new(), deadline: Instant::now() + TIME_MAX };
    compare(&mut diff, old, new);
    diff.lines
}

/// A difference in progress.
pub(crate) struct Diff {
    pub(crate) lines: Vec<Line>,
    deadline: Instant,
}

impl Diff {
    /// Adds a line, which must already be escaped.
    pub(crate) fn push(&mut self, sign: Sign, text: impl Into<String>) {
        self.lines.push(Line { sign, text: text.into() });
    }

    pub(crate) fn push_gap(&mut self) {
        self.push(Sign::Gap, "...");
    }

    /// Returns the edits that turn one sequence into another.
    pub(crate) fn edits(&self, old: &[&[u8]], new: &[&[u8]]) -> Vec<DiffOp> {
        capture_diff_slices_deadline(Algorithm::Myers, old, new, Some(self.deadline))
    }
}

fn compare(diff: &mut Diff, old: &[u8], new: &[u8]) {
    if let Some(old) = kubernetes::decode(old)
        && let Some(new) = kubernetes::decode(new)
    {
        field_diff::compare(diff, &old, &new);
        if diff.lines.is_empty() {
            diff.push(Sign::Same, "(only metadata.managedFields or the encoding changed)");
        }
        return;
    }
    if let Some(provider) = kubernetes::encryption_provider(old)
        && kubernetes::encryption_provider(new).as_ref() == Some(&provider)
    {
        return diff.push(Sign::Same, format!("(changed, but encrypted at rest with {provider})"));
    }
    if let Some((_, old)) = to_text(old)
        && let Some((_, new)) = to_text(new)
        && old != new
    {
        return line_diff::compare_text(diff, &old, &new);
    }
    match (as_text(old), as_text(new)) {
        // JSON documents that differ only in whitespace are equal once they are indented.
        (Some(old), Some(new)) => line_diff::compare_text(diff, old, new),
        _ => line_diff::compare_binary(diff, old, new),
    }
}

fn whole_value(sign: Sign, value: &[u8]) -> Vec<Line> {
    let readable = readable(value);
    let is_blank = readable.format == Format::Text && value.iter().all(u8::is_ascii_whitespace);
    if is_blank {
        return vec![Line { sign, text: format!("\"{}\"", escape_bytes(value)) }];
    }
    readable.text.split_terminator('\n').map(|text| Line { sign, text: text.to_owned() }).collect()
}
