//! Draws part of a simulation trace as a sequence diagram, in plain text or in Mermaid syntax.
//!
//! Each server and client is a column, and each event is a row. A message is drawn at the time of
//! its arrival:
//!
//! ```text
//!       ms    n1 (:7001)                 n2 (:7002)
//!      812    │───RequestVote t3 7@2────▶│
//!      815    │◀────vote granted, t3─────│
//!      815    ● leader, term 3           │
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use raftwright_core::NodeId;

use crate::network::Participant;
use crate::trace::{TraceEvent, TraceLine};

/// Maximum number of rows. Only the last rows are drawn, unless the period has a start time, in
/// which case there is no limit.
const ROWS_MAX: usize = 60;
/// Distance between the lines of two columns, in characters.
const COLUMN: usize = 27;
/// Width of the time column, in characters.
const MARGIN: usize = 12;
/// Maximum length of the text of an event, in characters.
const WORDS_MAX: usize = 40;

/// A time range of a run, in virtual milliseconds. The default covers the whole run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Period {
    /// Start of the range, inclusive. `None` means the start of the run.
    pub from: Option<u64>,
    /// End of the range, inclusive. `None` means the end of the run.
    pub to: Option<u64>,
}

impl Period {
    /// Returns `true` if a time is in the period.
    #[must_use]
    pub fn contains(self, time: u64) -> bool {
        self.from.is_none_or(|from| from <= time) && self.to.is_none_or(|to| time <= to)
    }
}

/// Rows and columns of a diagram.
struct Diagram<'a> {
    rows: Vec<&'a TraceLine>,
    columns: Vec<(Participant, String)>,
    /// Number of earlier rows that were omitted because of [`ROWS_MAX`].
    left_out: usize,
}

/// Draws the events of `trace` within `period` as a plain-text sequence diagram. If the period has
/// no start time, only the last 60 rows are drawn.
#[must_use]
pub fn draw_text(trace: &[TraceLine], period: Period) -> String {
    let diagram = Diagram::new(trace, period);
    let mut out = match diagram.left_out {
        0 => String::new(),
        count => format!("({count} earlier rows omitted)\n"),
    };
    out.push_str(&diagram.title_row());
    for line in &diagram.rows {
        let _written = writeln!(out, "{}", diagram.event_row(line).trim_end());
    }
    out
}

/// Draws the same diagram as [`draw_text`], in Mermaid syntax.
#[must_use]
pub fn draw_mermaid(trace: &[TraceLine], period: Period) -> String {
    let diagram = Diagram::new(trace, period);
    let mut out = "sequenceDiagram\n".to_owned();
    for (participant, title) in &diagram.columns {
        let _written = writeln!(out, "    participant {} as {title}", mermaid_name(*participant));
    }
    for line in &diagram.rows {
        let _written = writeln!(out, "    {}", diagram.mermaid_statement(line));
    }
    out
}

impl<'a> Diagram<'a> {
    fn new(trace: &'a [TraceLine], period: Period) -> Self {
        let mut rows: Vec<&TraceLine> = trace
            .iter()
            .filter(|line| is_in_diagram(&line.what) && period.contains(line.at.0))
            .collect();
        let mut last_frames: BTreeMap<(Participant, Participant), &str> = BTreeMap::new();
        rows.retain(|line| match &line.what {
            // Omit a frame that repeats the previous frame on the same link, such as identical
            // heartbeat responses.
            TraceEvent::Frame { from, to, brief, .. } => {
                last_frames.insert((*from, *to), brief) != Some(brief)
            }
            _ => true,
        });
        let left_out = if period.from.is_some() { 0 } else { rows.len().saturating_sub(ROWS_MAX) };
        rows.drain(..left_out);

        let mut ids: BTreeMap<usize, NodeId> = BTreeMap::new();
        for line in trace {
            if let TraceEvent::Started { host, id } = &line.what {
                ids.insert(*host, *id);
            }
        }
        let mut participants: BTreeSet<Participant> = BTreeSet::new();
        for line in &rows {
            match &line.what {
                TraceEvent::Frame { from, to, .. } => participants.extend([from, to]),
                what => participants.extend(what.participant()),
            }
        }
        let title = |participant: Participant| match participant {
            Participant::Host(host) if ids.contains_key(&host) => {
                format!("{} ({participant})", ids[&host])
            }
            Participant::Client(client) => format!("client {client}"),
            _ => participant.to_string(),
        };
        let columns =
            participants.into_iter().map(|participant| (participant, title(participant))).collect();
        Self { rows, columns, left_out }
    }

    /// Returns the position of a column's line, in characters.
    fn position(&self, participant: Participant) -> usize {
        let column = self.columns.iter().position(|(known, _)| *known == participant);
        MARGIN + column.unwrap_or_default() * COLUMN
    }

    /// Returns the row with the names of all servers and clients.
    fn title_row(&self) -> String {
        let mut canvas = TextRow::new("ms");
        for (participant, title) in &self.columns {
            canvas.write_at(self.position(*participant), title);
        }
        canvas.into_text() + "\n"
    }

    /// Returns the row of the plain-text diagram that shows an event.
    fn event_row(&self, line: &TraceLine) -> String {
        let mut canvas = TextRow::new(&line.at.0.to_string());
        let whole = match &line.what {
            TraceEvent::Fault { number, text } => Some(format!("═══ fault {number}: {text}")),
            TraceEvent::FaultsEnded => Some("═══ all faults end".into()),
            TraceEvent::Violation(text) => Some(format!("✗✗✗ {text}")),
            _ => None,
        };
        if let Some(whole) = whole {
            canvas.write_at(MARGIN, &whole);
            return canvas.into_text();
        }
        for (participant, _) in &self.columns {
            canvas.write_at(self.position(*participant), "│");
        }
        if let TraceEvent::Frame { from, to, brief, .. } = &line.what {
            canvas.draw_arrow(self.position(*from), self.position(*to), brief);
        } else if let Some(participant) = line.what.participant() {
            canvas.write_at(self.position(participant), &format!("● {}", short_text(&line.what)));
        }
        canvas.into_text()
    }

    /// Returns the Mermaid statement that shows an event.
    fn mermaid_statement(&self, line: &TraceLine) -> String {
        let at = line.at.0;
        let first = self
            .columns
            .first()
            .map_or("all".into(), |(participant, _)| mermaid_name(*participant));
        let last =
            self.columns.last().map_or("all".into(), |(participant, _)| mermaid_name(*participant));
        if let TraceEvent::Frame { from, to, brief, .. } = &line.what {
            let (from, to) = (mermaid_name(*from), mermaid_name(*to));
            return format!("{from}->>{to}: {at} {}", escape_for_mermaid(brief));
        }
        let over = line.what.participant().map_or(format!("{first},{last}"), mermaid_name);
        format!("Note over {over}: {at} {}", escape_for_mermaid(&short_text(&line.what)))
    }
}

/// Returns `true` if the diagram shows this trace event.
const fn is_in_diagram(what: &TraceEvent) -> bool {
    match what {
        TraceEvent::Note(_) | TraceEvent::Story(_) => false,
        TraceEvent::Frame { idle, .. } => !*idle,
        _ => true,
    }
}

/// Describes an event, truncated to [`WORDS_MAX`] characters.
fn short_text(what: &TraceEvent) -> String {
    let text = what.describe();
    if text.chars().count() <= WORDS_MAX {
        return text;
    }
    text.chars().take(WORDS_MAX - 1).chain(['…']).collect()
}

/// Returns the name of a server or client in a Mermaid diagram.
fn mermaid_name(participant: Participant) -> String {
    match participant {
        Participant::Host(host) => format!("server{host}"),
        Participant::Client(client) => format!("client{client}"),
        Participant::UnknownPeer(number) => format!("unknown{number}"),
    }
}

/// Replaces the characters that would end a Mermaid statement.
fn escape_for_mermaid(text: &str) -> String {
    text.replace([';', '\n'], ",").replace('#', "no. ")
}

/// One row of characters in a plain-text diagram.
struct TextRow(Vec<char>);

impl TextRow {
    fn new(time: &str) -> Self {
        Self(format!("{time:>8}").chars().collect())
    }

    /// Writes `text` into the row, starting at the character position `at`.
    fn write_at(&mut self, at: usize, text: &str) {
        for (index, character) in (at..).zip(text.chars()) {
            if index >= self.0.len() {
                self.0.resize(index + 1, ' ');
            }
            self.0[index] = character;
        }
    }

    /// Draws an arrow from one column's line to another, with a label in its middle.
    fn draw_arrow(&mut self, from: usize, to: usize, label: &str) {
        let (left, right) = (from.min(to), from.max(to));
        let room = (right - left).saturating_sub(1);
        self.write_at(left + 1, &"─".repeat(room));
        let (head, at) = if to > from { ("▶", right - 1) } else { ("◀", left + 1) };
        let label: String = label.chars().take(room.saturating_sub(4)).collect();
        let middle = left + 1 + (room - label.chars().count()) / 2;
        self.write_at(middle, &label);
        self.write_at(at, head);
    }

    /// Returns the row as text.
    fn into_text(self) -> String {
        self.0.into_iter().collect()
    }
}
