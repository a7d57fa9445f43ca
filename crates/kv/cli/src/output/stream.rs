//! Prints a result whose rows are too many to collect first.

use std::io::{self, Write};
use std::mem;

use serde_json::Value;

use super::{Format, Printer, Table, is_still_open, json_line};
use crate::errors::Problem;

/// The output is written once it has this many bytes, or a table this many rows.
const BYTES_MAX: usize = 64 * 1024;
const ROWS_MAX: usize = 1024;

/// A list that is printed while it grows. A table gets wider when later rows need that.
pub(crate) struct Stream {
    output: Printer,
    /// The list's name in a JSON document.
    name: &'static str,
    table: Table,
    widths: Vec<usize>,
    text: String,
    has_objects: bool,
    is_open: bool,
}

impl Stream {
    pub(crate) fn new(output: Printer, name: &'static str, table: Table) -> Self {
        let (widths, text) = (Vec::new(), String::new());
        Self { output, name, table, widths, text, has_objects: false, is_open: true }
    }

    /// Returns `false` once nobody reads the output anymore.
    pub(crate) const fn is_open(&self) -> bool {
        self.is_open
    }

    pub(crate) fn add_row(&mut self, cells: Vec<String>) -> Result<(), Problem> {
        self.table.add_row(cells);
        if self.table.rows.len() < ROWS_MAX { Ok(()) } else { self.flush() }
    }

    pub(crate) fn add_text(&mut self, text: &str) -> Result<(), Problem> {
        self.text += text;
        if self.text.len() < BYTES_MAX { Ok(()) } else { self.flush() }
    }

    /// Adds an item in one of the JSON formats.
    pub(crate) fn add_object(&mut self, object: Value) -> Result<(), Problem> {
        let text = match (self.output.format, mem::replace(&mut self.has_objects, true)) {
            (Format::Json, false) => format!("{{\"{}\":[{object}", self.name),
            (Format::Json, true) => format!(",{object}"),
            _ => json_line(object),
        };
        self.add_text(&text)
    }

    pub(crate) fn flush(&mut self) -> Result<(), Problem> {
        if !self.table.rows.is_empty() {
            self.text += &match self.output.format {
                Format::Plain => self.table.format_plain(),
                _ => self.table.format_next_rows(&mut self.widths),
            };
            self.table.rows.clear();
        }
        let mut stdout = self.output.with_colours(io::stdout());
        let written = stdout.write_all(mem::take(&mut self.text).as_bytes());
        self.is_open &= is_still_open(written.and_then(|()| stdout.flush()))?;
        Ok(())
    }

    /// Ends the list. A JSON document also gets the fields of `document`.
    pub(crate) fn finish(mut self, mut document: Value) -> Result<(), Problem> {
        if self.output.format == Format::Json && self.has_objects {
            self.text += &json_line(document).replacen('{', "],", 1);
        } else if self.output.format == Format::Json {
            document[self.name] = Value::Array(Vec::new());
            self.text += &json_line(document);
        }
        self.flush()
    }
}
