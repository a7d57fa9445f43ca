//! Draws the operations of a history as bars on a time axis, to display a counterexample.
//!
//! ```text
//!     ms 0      10        121       1401
//!      1 [-w(1)-]
//!      2          [-------w(2)------- …
//!      3          [-r = 2-] [-r = 1-]
//!                           ^^^^^^^^^ nothing explains this answer
//! ```
//!
//! Each row belongs to one client. A bar extends from an operation's invocation to its response,
//! and an open-ended bar has an unknown outcome. Time runs from left to right, but is not to scale.
//! Invocations with no response between them start in the same column, because their order does not
//! matter.

use std::collections::BTreeMap;
use std::fmt;

use super::history::{Moment, Operation};
use super::models::{HistoryOf, Model};

/// Maximum number of operations in a drawing. For a longer history, only the last operations are
/// drawn.
const BARS_MAX: usize = 60;

/// A drawing of a history. Print it with `Display`, or use the bars to render another format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// The operations in the order of their invocations.
    pub bars: Vec<Bar>,
}

/// One operation in a drawing, shown as a bar from its invocation to its completion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bar {
    /// The client that invoked the operation.
    pub client: u64,
    /// A label that describes the input and the response.
    pub text: String,
    /// When the operation was invoked.
    pub called: Moment,
    /// When the operation completed, or `None` if its outcome is unknown.
    pub ended: Option<Moment>,
    /// `true` if the operation certainly had no effect.
    pub failed: bool,
    /// `true` if no order of the operations explains this response.
    pub unexplained: bool,
}

impl Timeline {
    /// Creates the drawing of a history. `unexplained` is the number of the operation to mark as
    /// having an impossible response.
    #[must_use]
    pub fn of<M: Model>(model: &M, history: &HistoryOf<M>, unexplained: Option<usize>) -> Self {
        let bar = |(number, one): (usize, &Operation<M::Input, M::Output>)| Bar {
            client: one.client,
            text: model.describe(&one.input, one.answer().map(|(_, output)| output)),
            called: one.called,
            ended: one.ended(),
            failed: one.has_failed(),
            unexplained: unexplained == Some(number),
        };
        Self { bars: history.operations().iter().enumerate().map(bar).collect() }
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let left_out = self.bars.len().saturating_sub(BARS_MAX);
        let bars = &self.bars[left_out..];
        if left_out > 0 {
            writeln!(f, "({left_out} earlier operations are not drawn)")?;
        }
        let columns = Columns::of(bars);
        writeln!(f, "{}", row_with_name("ms", &columns.time_row()))?;
        for (client, rows) in rows_by_client(bars) {
            for (number, row) in rows.iter().enumerate() {
                let name = if number == 0 { client.to_string() } else { String::new() };
                writeln!(f, "{}", row_with_name(&name, &columns.draw_row(row)))?;
                for bar in row.iter().filter(|bar| bar.unexplained) {
                    let (from, to) = columns.columns_of(bar);
                    let marks = "^".repeat(to - from + 1);
                    let text = format!("{:from$}{marks} nothing explains this answer", "");
                    writeln!(f, "{}", row_with_name("", &text))?;
                }
            }
        }
        Ok(())
    }
}

/// Formats a row of the drawing with `name` in the left margin.
fn row_with_name(name: &str, text: &str) -> String {
    format!("{name:>6} {text}").trim_end().to_owned()
}

/// Returns the text inside the bar of an operation.
fn bar_label(bar: &Bar) -> String {
    let plain = |c: char| if c == ' ' || c.is_ascii_graphic() { c } else { '?' };
    let text: String = bar.text.chars().map(plain).collect();
    if bar.failed { text + " failed" } else { text }
}

/// Returns the rows of the drawing for each client. Bars that overlap are in different rows.
fn rows_by_client(bars: &[Bar]) -> BTreeMap<u64, Vec<Vec<&Bar>>> {
    let mut clients: BTreeMap<u64, Vec<Vec<&Bar>>> = BTreeMap::new();
    for bar in bars {
        let rows = clients.entry(bar.client).or_default();
        let is_free = |row: &&mut Vec<&Bar>| {
            let last = row.last().map(|last| last.ended);
            last.is_none_or(|ended| ended.is_some_and(|ended| ended < bar.called))
        };
        match rows.iter_mut().find(is_free) {
            Some(row) => row.push(bar),
            None => rows.push(vec![bar]),
        }
    }
    clients
}

/// The text column at which each moment is drawn.
struct Columns {
    of: BTreeMap<Moment, usize>,
    end: usize,
}

impl Columns {
    fn of(bars: &[Bar]) -> Self {
        let mut events: Vec<(Moment, Option<&Bar>)> = Vec::new();
        for bar in bars {
            events.push((bar.called, None));
            events.extend(bar.ended.map(|ended| (ended, Some(bar))));
        }
        events.sort_unstable_by_key(|(at, _)| *at);
        let mut columns = Self { of: BTreeMap::new(), end: 0 };
        for group in events.chunk_by(|a, b| a.1.is_some() == b.1.is_some()) {
            // The column must leave room for the label of every bar that ends here.
            let needs = group.iter().filter_map(|(_, bar)| {
                let bar = (*bar)?;
                Some(columns.of.get(&bar.called)? + bar_label(bar).len() + 3)
            });
            let column = needs.max().unwrap_or_default().max(columns.end);
            columns.of.extend(group.iter().map(|(at, _)| (*at, column)));
            columns.end = column + 2;
        }
        let open = bars.iter().filter(|bar| bar.ended.is_none());
        let needs = open.map(|bar| columns.at(bar.called) + bar_label(bar).len() + 5).max();
        columns.end = columns.end.max(needs.unwrap_or_default());
        columns
    }

    fn at(&self, moment: Moment) -> usize {
        self.of.get(&moment).copied().unwrap_or(self.end)
    }

    /// Returns the columns at which a bar begins and ends.
    fn columns_of(&self, bar: &Bar) -> (usize, usize) {
        (self.at(bar.called), bar.ended.map_or(self.end, |ended| self.at(ended)))
    }

    /// Returns the row of timestamps above the bars. Timestamps that do not fit are omitted.
    fn time_row(&self) -> String {
        let (mut text, mut last) = (String::new(), None);
        for (moment, column) in &self.of {
            let has_room = text.is_empty() || text.len() < *column;
            if has_room && last != Some(moment.time) {
                text = format!("{text:column$}{}", moment.time);
                last = Some(moment.time);
            }
        }
        text
    }

    /// Draws the bars of one row.
    fn draw_row(&self, row: &[&Bar]) -> String {
        let mut text = String::new();
        for bar in row {
            let (from, to) = self.columns_of(bar);
            let label = bar_label(bar);
            let room = to - from - 1;
            let inside = match bar.ended {
                Some(_) => format!("{label:-^room$}]"),
                None => format!("{label:-^0$} \u{2026}", room - 1),
            };
            text = format!("{text:from$}[{inside}");
        }
        text
    }
}
