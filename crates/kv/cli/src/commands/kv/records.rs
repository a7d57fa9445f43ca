//! Parses keys from the command line, and formats key-value records as table cells and as JSON.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use anstyle::{AnsiColor, Style};
use bytes::Bytes;
use raftwright_store::{Keys, Record};
use raftwright_values::{Line, Sign, difference};
use serde_json::{Value, json};

use crate::errors::Problem;
use crate::output;
use crate::output::text::escape_for_terminal;

pub(super) fn nonempty_key(key: OsString) -> Result<Bytes, Problem> {
    if key.is_empty() { Err(Problem::usage("KEY is empty")) } else { Ok(key.into_vec().into()) }
}

pub(super) fn key_or_prefix(key: OsString, prefix: bool) -> Result<Keys, Problem> {
    if prefix { Ok(Keys::prefix(key.into_vec())) } else { nonempty_key(key).map(Keys::One) }
}

/// Formats a key or value as a single unambiguous line, escaping special characters.
pub(super) fn format_bytes(bytes: &[u8]) -> String {
    escape_for_terminal(bytes, usize::MAX)
}

pub(super) const fn record_headings(keys_only: bool) -> &'static [&'static str] {
    if keys_only {
        &["key", "mod_revision", "version"]
    } else {
        &["key", "value", "mod_revision", "version"]
    }
}

/// Returns the table cells for a record. The value is truncated to `value_max` characters.
pub(super) fn record_cells(record: &Record, keys_only: bool, value_max: usize) -> Vec<String> {
    let mut cells = vec![format_bytes(record.key())];
    if !keys_only {
        cells.push(escape_for_terminal(record.value(), value_max));
    }
    cells.push(record.mod_revision().to_string());
    cells.push(record.version().to_string());
    cells
}

pub(super) fn record_object(record: &Record, keys_only: bool) -> Value {
    let mut object = json!({
        "create_revision": record.create_revision(),
        "mod_revision": record.mod_revision(),
        "version": record.version(),
    });
    output::insert_text_and_base64("key", record.key(), &mut object);
    if !keys_only {
        output::insert_text_and_base64("value", record.value(), &mut object);
    }
    object
}

/// Returns the color for `create`, `delete` or another kind of change.
pub(super) fn colour_of(verb: &str) -> Style {
    match verb {
        "create" => AnsiColor::Green.on_default(),
        "delete" => AnsiColor::Red.on_default(),
        _ => AnsiColor::Yellow.on_default(),
    }
}

/// Returns the changed lines of a value with their context, indented and safe to print.
pub(super) fn format_difference(old: &[u8], new: &[u8]) -> String {
    let format = |Line { sign, text }| {
        let (sign, style) = match sign {
            Sign::Removed => ('-', colour_of("delete")),
            Sign::Added => ('+', colour_of("create")),
            Sign::Same | Sign::Gap => (' ', Style::new()),
        };
        format!("  {style}{sign} {text}{style:#}\n")
    };
    difference(old, new).into_iter().map(format).collect()
}
