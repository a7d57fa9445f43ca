//! A part of a trace as a sequence diagram, in plain text or for Mermaid. Servers and clients are
//! columns, and events are rows. An arrow shows when a message arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use raftwright_core::NodeId;

use crate::network::Participant;
use crate::trace::{TraceEvent, TraceLine};

/// Maximum number of rows, unless the period has a start time. The last ones are kept.
const ROWS_MAX: usize = 60;
/// Distance between the lines of two columns, in characters.
const COLUMN: usize = 27;
/// Width of the time column, in characters.
const MARGIN: usize = 12;
/// Maximum length of the text of an event, in characters.
const WORDS_MAX: usize = 40;

/// Part of a run, in virtual milliseconds. The default is the whole run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Period {
    /// First millisecond.
    pub from: Option<u64>,
    /// Last millisecond.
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
    left_out: usize,
}

/// Draws a period of a trace as a sequence diagram in plain text.
#[must_use]
pub fn draw_text(trace: &[TraceLine], period: Period) -> String {
    let diagram = Diagram::new(trace, period);
    let mut out = match diagram.left_out {
        0 => String::new(),
        count => format!("({count} rows before these are left out)\n"),
    };
    out.push_str(&diagram.title_row());
    for line in &diagram.rows {
        let _ = writeln!(out, "{}", diagram.event_row(line).trim_end());
    }
    out
}

/// Draws a period of a trace as a sequence diagram for Mermaid.
#[must_use]
pub fn draw_mermaid(trace: &[TraceLine], period: Period) -> String {
    let diagram = Diagram::new(trace, period);
    let mut out = "sequenceDiagram\n".to_owned();
    for (place, title) in &diagram.columns {
        let _ = writeln!(out, "    participant {} as {title}", mermaid_name(*place));
    }
    for line in &diagram.rows {
        let _ = writeln!(out, "    {}", diagram.mermaid_statement(line));
    }
    out
}

impl<'a> Diagram<'a> {
    fn new(trace: &'a [TraceLine], period: Period) -> Self {
        let mut rows: Vec<&TraceLine> = trace
            .iter()
            .filter(|line| is_in_diagram(&line.what) && period.contains(line.at.0))
            .collect();
        let mut said: BTreeMap<(Participant, Participant), &str> = BTreeMap::new();
        rows.retain(|line| match &line.what {
            // Repeated frames are left out, such as equal answers to heartbeats.
            TraceEvent::Frame { from, to, brief, .. } => {
                said.insert((*from, *to), brief) != Some(brief)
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
        let mut places: BTreeSet<Participant> = BTreeSet::new();
        for line in &rows {
            match &line.what {
                TraceEvent::Frame { from, to, .. } => places.extend([from, to]),
                what => places.extend(what.participant()),
            }
        }
        let title = |place: Participant| match place {
            Participant::Host(host) if ids.contains_key(&host) => {
                format!("{} ({place})", ids[&host])
            }
            Participant::Client(client) => format!("client {client}"),
            _ => place.to_string(),
        };
        let columns = places.into_iter().map(|place| (place, title(place))).collect();
        Self { rows, columns, left_out }
    }

    /// Returns the position of a column's line, in characters.
    fn position(&self, place: Participant) -> usize {
        let column = self.columns.iter().position(|(known, _)| *known == place);
        MARGIN + column.unwrap_or_default() * COLUMN
    }

    /// Returns the row with the names of all servers and clients.
    fn title_row(&self) -> String {
        let mut canvas = TextRow::new("ms");
        for (place, title) in &self.columns {
            canvas.write_at(self.position(*place), title);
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
        for (place, _) in &self.columns {
            canvas.write_at(self.position(*place), "│");
        }
        if let TraceEvent::Frame { from, to, brief, .. } = &line.what {
            canvas.draw_arrow(self.position(*from), self.position(*to), brief);
        } else if let Some(place) = line.what.participant() {
            canvas.write_at(self.position(place), &format!("● {}", short_text(&line.what)));
        }
        canvas.into_text()
    }

    /// Returns the Mermaid statement that shows an event.
    fn mermaid_statement(&self, line: &TraceLine) -> String {
        let at = line.at.0;
        let first = self.columns.first().map_or("all".into(), |(place, _)| mermaid_name(*place));
        let last = self.columns.last().map_or("all".into(), |(place, _)| mermaid_name(*place));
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
        TraceEvent::Told(_) | TraceEvent::Story(_) => false,
        TraceEvent::Frame { idle, .. } => !*idle,
        _ => true,
    }
}

/// Describes an event, and cuts off what is too long for the diagram.
fn short_text(what: &TraceEvent) -> String {
    let text = what.describe();
    if text.chars().count() <= WORDS_MAX {
        return text;
    }
    text.chars().take(WORDS_MAX - 1).chain(['…']).collect()
}

/// Returns the name of a server or client in a Mermaid diagram.
fn mermaid_name(place: Participant) -> String {
    match place {
        Participant::Host(host) => format!("server{host}"),
        Participant::Client(client) => format!("client{client}"),
        Participant::UnknownPeer(number) => format!("unknown{number}"),
    }
}

/// Replaces characters that would end a statement in Mermaid.
fn escape_for_mermaid(text: &str) -> String {
    text.replace([';', '\n'], ",").replace('#', "no. ")
}

/// One row of characters in a plain-text diagram.
struct TextRow(Vec<char>);

impl TextRow {
    fn new(time: &str) -> Self {
        Self(format!("{time:>8}").chars().collect())
    }

    /// Writes a text into the row, from this column on.
    fn write_at(&mut self, at: usize, text: &str) {
        for (place, character) in (at..).zip(text.chars()) {
            if place >= self.0.len() {
                self.0.resize(place + 1, ' ');
            }
            self.0[place] = character;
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
