//! Shows the difference between two values, as `diff -u` does.

use std::time::{Duration, Instant};

use anstyle::{AnsiColor, Style};
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline, group_diff_ops};

use super::records::format_bytes;

/// Number of unchanged lines around each change.
const CONTEXT_LINES: usize = 3;

/// After this long, the rest of a huge value is shown as replaced.
const TIME_MAX: Duration = Duration::from_secs(1);

/// Splits a value into lines. A binary value, such as a Kubernetes object, is split at all control
/// characters, which puts most of its fields on separate lines. No byte is dropped.
fn lines_of(value: &[u8], is_text: bool) -> Vec<&[u8]> {
    value
        .split_inclusive(|byte| if is_text { *byte == b'\n' } else { byte.is_ascii_control() })
        .collect()
}

fn is_text(value: &[u8]) -> bool {
    let is_binary = |it: char| it.is_control() && !it.is_ascii_whitespace();
    str::from_utf8(value).is_ok_and(|text| !text.contains(is_binary))
}

/// Returns the changed lines with their context, indented and safe to print.
pub(super) fn format_difference(old: &[u8], new: &[u8]) -> String {
    let is_text = is_text(old) && is_text(new);
    let (old, new) = (lines_of(old, is_text), lines_of(new, is_text));
    let deadline = Some(Instant::now() + TIME_MAX);
    let operations = capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline);

    let mut text = String::new();
    for (number, group) in group_diff_ops(operations, CONTEXT_LINES).iter().enumerate() {
        if number > 0 {
            text += "    ...\n";
        }
        for change in group.iter().flat_map(|operation| operation.iter_changes(&old, &new)) {
            let (sign, style) = match change.tag() {
                ChangeTag::Delete => ('-', AnsiColor::Red.on_default()),
                ChangeTag::Insert => ('+', AnsiColor::Green.on_default()),
                ChangeTag::Equal => (' ', Style::new()),
            };
            let line: &[u8] = change.value();
            let line = if is_text { line.strip_suffix(b"\n").unwrap_or(line) } else { line };
            text += &format!("  {style}{sign} {}{style:#}\n", format_bytes(line));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use anstream::adapter::strip_str;

    use super::*;

    #[test]
    fn text_is_compared_by_lines_and_binary_values_by_fields() {
        let plain = |old: &[u8], new: &[u8]| strip_str(&format_difference(old, new)).to_string();
        assert_eq!(plain(b"a\nb\n", b"a\nc\n"), "    a\n  - b\n  + c\n");
        assert_eq!(
            plain(b"k8s\0old\x1b", b"k8s\0new\x1b"),
            "    k8s\\0\n  - old\\u{1b}\n  + new\\u{1b}\n"
        );
        assert_eq!(plain(b"same", b"same"), "");
    }
}
