//! Prints results and errors. Only results go to standard output. Notes and errors go to standard
//! error, one per line.
//!
//! Every result has two forms: a line or an aligned table for people, and a JSON object for
//! scripts. JSON objects have snake_case keys and a format version (`"v": 1`). When a JSON format
//! is selected, standard error is JSON as well.

pub(crate) mod escaping;
pub(crate) mod progress_line;
pub(crate) mod stream;
pub mod terminal;
pub(crate) mod text;

use std::ffi::OsString;
use std::io::{self, ErrorKind, Write};

use anstream::stream::RawStream;
use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::ValueEnum;
use raftwright_replica::notice::escaped;
use serde_json::{Value, json};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::escaping::EscapingWriter;

/// The output format for results, which `--output` selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned columns
    #[default]
    Table,
    /// One JSON document
    Json,
    /// One JSON object per line
    Jsonl,
    /// Tab-separated columns without a header
    Plain,
}

impl Format {
    /// Returns `true` for the JSON formats.
    pub const fn is_json(self) -> bool {
        matches!(self, Self::Json | Self::Jsonl)
    }

    /// Returns one line for each name and value. In a table, the values start after `width` columns.
    pub fn facts(self, facts: &[(&str, String)], width: usize) -> String {
        let line = |(name, value): &(&str, String)| match self {
            Self::Plain => format!("{name}\t{value}\n"),
            _ => format!("{name:width$}{value}\n"),
        };
        facts.iter().map(line).collect()
    }

    /// Finds the output format in a command line that clap has rejected, so that the usage error
    /// can be printed in that format.
    pub fn of_unparsed(args: impl Iterator<Item = OsString>) -> Option<Self> {
        let mut previous = String::new();
        let mut found = None;
        for arg in args {
            let arg = arg.to_string_lossy().into_owned();
            let value = match arg.strip_prefix("--output=").or_else(|| arg.strip_prefix("-o=")) {
                Some(value) => value,
                None if previous == "-o" || previous == "--output" => &arg,
                None => arg.strip_prefix("-o").unwrap_or_default(),
            };
            found = Self::from_str(value, false).ok().or(found);
            previous = arg;
        }
        found
    }
}

/// Writes a command's results to standard output, and its notes and errors to standard error.
#[derive(Clone, Copy, Debug, Default)]
pub struct Printer {
    /// The format of the results.
    pub format: Format,
}

/// A table of text cells that a command prints as its result.
#[derive(Clone, Debug)]
pub struct Table {
    headings: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    /// The functions that color a column's cells on a terminal, keyed by column heading.
    painters: Vec<(&'static str, Painter)>,
}

type Painter = fn(&str) -> Style;

const HEADING: Style = Style::new().bold();
const ERROR: Style = AnsiColor::Red.on_default().bold();
const HINT: Style = AnsiColor::Cyan.on_default().bold();

impl Printer {
    /// Prints a single result: `object` in the JSON formats, and `text` otherwise.
    pub fn write_line(&self, text: &str, object: Value) -> Result<(), Problem> {
        let text = if self.format.is_json() {
            with_format_version(object).to_string()
        } else {
            text.into()
        };
        ignore_closed_pipe(writeln!(self.with_colours(io::stdout()), "{text}"))
    }

    /// Prints a list of results.
    ///
    /// The text formats print `table`. With `jsonl`, each of `objects` is printed on its own line.
    /// With `json`, `document` is printed, with `objects` added to it as the field `name`.
    pub fn write_table(
        &self,
        table: &Table,
        name: &str,
        objects: Vec<Value>,
        mut document: Value,
    ) -> Result<(), Problem> {
        self.write_text(&match self.format {
            Format::Table => table.format_aligned(),
            Format::Plain => table.format_plain(),
            Format::Jsonl => objects.into_iter().map(json_line).collect(),
            Format::Json => {
                document[name] = objects.into();
                json_line(document)
            }
        })
    }

    /// Prints text that is already formatted, including its newlines.
    pub fn write_text(&self, text: &str) -> Result<(), Problem> {
        let mut stdout = self.with_colours(io::stdout());
        ignore_closed_pipe(stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()))
    }

    /// Prints a long result through a buffered writer, without building it in memory first.
    pub fn write_stream(
        &self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Problem> {
        let mut to =
            io::BufWriter::with_capacity(64 * 1024, self.with_colours(io::stdout().lock()));
        ignore_closed_pipe(write(&mut to).and_then(|()| to.flush()))
    }

    /// Prints raw bytes. If standard output is a terminal, control characters are escaped.
    #[expect(clippy::unused_self, reason = "all results must be written through a Printer")]
    pub(crate) fn write_raw(
        &self,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Problem> {
        let mut to = io::stdout().lock();
        let mut visible = EscapingWriter::stdout(&mut to);
        ignore_closed_pipe(
            write(&mut visible).and_then(|()| visible.end()).and_then(|()| to.flush()),
        )
    }

    /// Prints a note to standard error. Write errors are ignored.
    pub fn write_note(&self, note: &str) {
        self.write_styled_note(&[(Style::new(), note)]);
    }

    /// Prints each of `notes` as [`Self::write_note`] does.
    pub(crate) fn write_notes(&self, notes: impl IntoIterator<Item: AsRef<str>>) {
        for note in notes {
            self.write_note(note.as_ref());
        }
    }

    /// Prints a note to standard error. On a terminal, each part is shown in its style.
    pub fn write_styled_note(&self, parts: &[(Style, &str)]) {
        // The note may contain names from clients or peers, which can include control characters.
        let parts = parts.iter().map(|(style, text)| (style, escaped(text)));
        let line: String = if self.format.is_json() {
            let note: String = parts.map(|(_, text)| text).collect();
            with_format_version(json!({ "notice": note })).to_string()
        } else {
            parts.map(|(style, text)| format!("{style}{text}{style:#}")).collect()
        };
        let _written = writeln!(self.with_colours(io::stderr()), "{line}");
    }

    /// Writes an error message with its hint to standard error, as text or JSON.
    pub fn write_problem(&self, problem: &Problem) {
        let mut stderr = self.with_colours(io::stderr());
        if self.format.is_json() {
            let _written = writeln!(stderr, "{}", with_format_version(problem.object()));
            return;
        }
        let _written = writeln!(stderr, "{ERROR}error:{ERROR:#} {}", problem.what);
        if let Some(hint) = &problem.hint {
            let _written = writeln!(stderr, "{HINT}hint:{HINT:#} {hint}");
        }
    }

    /// Wraps a stream so that color escape sequences are stripped unless it is a terminal. JSON
    /// output contains no colors, and is passed through unchanged.
    fn with_colours<S: RawStream>(&self, to: S) -> AutoStream<S> {
        let plain = self.format.is_json();
        let choice = if plain { ColorChoice::AlwaysAnsi } else { AutoStream::choice(&to) };
        AutoStream::new(to, choice)
    }
}

impl Table {
    /// Creates a table without rows.
    pub fn new(headings: &[&'static str]) -> Self {
        Self { headings: headings.to_vec(), rows: Vec::new(), painters: Vec::new() }
    }

    /// Adds a row at the end.
    pub fn add_row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Sets the function that colors the cells of a column on a terminal.
    pub(crate) fn set_column_colour(&mut self, heading: &'static str, painter: Painter) {
        self.painters.push((heading, painter));
    }

    /// Returns the table's rows with cells separated by tabs, without a heading.
    pub fn format_plain(&self) -> String {
        self.rows.iter().map(|row| row.join("\t") + "\n").collect()
    }

    /// Returns the table as aligned text, with two spaces between columns and no trailing spaces.
    /// Numeric columns are right-aligned.
    pub fn format_aligned(&self) -> String {
        self.format_next_rows(&mut Vec::new())
    }

    /// Formats the rows after earlier ones, whose columns have these `widths`. Only the first rows get the
    /// headings.
    fn format_next_rows(&self, widths: &mut Vec<usize>) -> String {
        let is_first = widths.is_empty();
        widths.resize(self.headings.len(), 0);
        let mut head = String::new();
        let mut lines = vec![String::new(); self.rows.len()];
        for (column, heading) in self.headings.iter().enumerate() {
            let cells = || self.rows.iter().filter_map(|row| row.get(column));
            let width = cells().map(|cell| cell.chars().count()).fold(heading.len(), usize::max);
            widths[column] = widths[column].max(width);
            let width = widths[column];
            let right = cells().all(|cell| cell == "-" || is_quantity(cell))
                && cells().any(|cell| is_quantity(cell));
            let align = |text: &str, style: Style| {
                let padding = " ".repeat(width - text.chars().count());
                let (before, after) = if right { (&*padding, "") } else { ("", &*padding) };
                format!("{before}{style}{text}{style:#}{after}  ")
            };
            head += &align(heading, Style::new());
            let painter = self.painters.iter().find(|(name, _)| name == heading);
            for (line, row) in lines.iter_mut().zip(&self.rows) {
                let Some(cell) = row.get(column) else { continue };
                *line += &align(cell, painter.map_or(Style::new(), |(_, paint)| paint(cell)));
            }
        }
        let head = format!("{HEADING}{}{HEADING:#}\n", head.trim_end());
        let mut text = if is_first { head } else { String::new() };
        text.extend(lines.iter().flat_map(|line| [line.trim_end(), "\n"]));
        text
    }
}

/// Returns `true` if a cell is a number, with or without a unit.
fn is_quantity(cell: &str) -> bool {
    cell.trim_end_matches(char::is_alphabetic).trim_end().parse::<f64>().is_ok()
}

/// Adds `bytes` to a JSON object as two fields: `NAME` holds them as text with invalid UTF-8
/// replaced, and `NAME_base64` holds the exact bytes.
pub fn insert_text_and_base64(name: &str, bytes: &[u8], object: &mut Value) {
    object[name] = String::from_utf8_lossy(bytes).into();
    insert_base64(name, bytes, object);
}

/// Adds `bytes` to a JSON object as the field `NAME_base64`.
pub(crate) fn insert_base64(name: &str, bytes: &[u8], object: &mut Value) {
    object[format!("{name}_base64")] = BASE64_STANDARD.encode(bytes).into();
}

/// Serializes a JSON object as one line, after adding the format version.
pub(crate) fn json_line(object: Value) -> String {
    with_format_version(object).to_string() + "\n"
}

/// Adds the version of the output format (`"v": 1`) to a JSON object.
pub fn with_format_version(mut object: Value) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.insert("v".into(), 1.into());
    }
    object
}

/// Checks the result of a write to standard output. Returns `false` if the reader has closed the
/// pipe, and an error for any other failure.
pub(crate) fn is_still_open(written: io::Result<()>) -> Result<bool, Problem> {
    match written {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Problem::new(Exit::Io, format!("cannot write to standard output: {error}")))
        }
        _ => Ok(written.is_ok()),
    }
}

/// Converts a write error into a [`Problem`]. A closed pipe is not an error, because it only means
/// that the reader, such as `head`, has read enough.
fn ignore_closed_pipe(result: io::Result<()>) -> Result<(), Problem> {
    match result {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(Problem::new(
            Exit::Io,
            format!("the command succeeded, but its output cannot be written: {error}"),
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_right_aligned_and_colors_do_not_affect_width() {
        let mut table = Table::new(&["who", "size", "what"]);
        table.set_column_colour("who", |_| AnsiColor::Red.on_default());
        table.add_row(vec!["a".into(), "12 MiB".into(), "-".into()]);
        table.add_row(vec!["bcd".into(), "-".into(), "0.1.0".into()]);
        table.add_row(vec!["e".into(), "85 µs".into(), "-".into()]);
        let red = |text: &str| format!("\u{1b}[31m{text}\u{1b}[0m");
        let lines = [
            format!("{HEADING}who    size  what{HEADING:#}"),
            format!("{}    12 MiB  -", red("a")),
            format!("{}       -  0.1.0", red("bcd")),
            format!("{}     85 µs  -", red("e")),
        ];
        assert_eq!(table.format_aligned(), lines.join("\n") + "\n");
        assert_eq!(table.format_plain(), "a\t12 MiB\t-\nbcd\t-\t0.1.0\ne\t85 µs\t-\n");
    }
}
