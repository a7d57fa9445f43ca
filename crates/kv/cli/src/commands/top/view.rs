//! Formats the tables of `raft top`. All tables use the same column widths, so that they line up on
//! the screen.

use std::cmp::Reverse;
use std::io;

use anstyle::{AnsiColor, Style};
use raftwright_etcd_api::date_ms;
use raftwright_etcd_api::top::{Amount, ClientName, Group, Load, Prefix, Ranking, Report};
use raftwright_replica::notice::escaped;
use rustix::termios::tcgetwinsize;

use super::{ClusterTop, Order};
use crate::output::text::{format_count, format_duration, format_size_or_dash};

const HEADING: Style = Style::new().bold();
const BAR: Style = AnsiColor::Cyan.on_default();

/// Default number of rows per table.
const ROWS: usize = 10;

/// Widths of the five columns after the name, in characters.
const WIDTHS: [usize; 5] = [8, 9, 9, 9, 6];
/// Width of the bar that shows a share of 100 %, in characters.
const BAR_WIDTH: usize = 10;

/// Minimum terminal width, in columns, at which bars are drawn.
const WIDE: usize = 100;
/// Minimum terminal height, in lines, at which tables are separated by blank lines.
const TALL: usize = 36;

/// Lines to reserve below the tables in full-screen mode, including the cursor's line.
const FOOTER_LINES: usize = 3;

/// Display options for the tables.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) order: Order,
    /// Maximum number of rows per table, or `None` for [`ROWS`].
    pub(super) rows: Option<usize>,
    /// Whether to drop rows so that the output fits the terminal's height.
    pub(super) fits_height: bool,
}

/// One table. Leading columns with an empty heading are unused, and their space goes to the names.
struct Section {
    title: String,
    headings: [&'static str; 5],
    rows: Vec<Row>,
}

struct Row {
    name: String,
    cells: [String; 4],
    /// The row's value and the table's total, from which the `share` column is computed.
    share: Option<(u64, u64)>,
}

/// Describes a client, as in `alice 10.0.0.5 grpc-go/1.72`.
pub(in crate::commands) fn describe_client(client: &ClientName) -> String {
    match [&*client.user, &client.address, &client.agent] {
        ["", ..] => "(other clients)".into(),
        [user, "", _] => format!("{user} (other addresses)"),
        all => escaped(all.join(" ").trim_end()).into(),
    }
}

pub(in crate::commands) fn describe_prefix(prefix: &Prefix) -> String {
    if prefix.prefix.is_empty() { "(no prefix)".into() } else { escaped(&prefix.prefix).into() }
}

/// Formats `part` as a percentage of `whole`, as in `42 %`.
pub(in crate::commands) fn format_share(part: u64, whole: u64) -> String {
    format!("{:.0} %", 100.0 * part as f64 / whole.max(1) as f64)
}

fn per_second(count: u64, report: &Report) -> f64 {
    count as f64 * 1000.0 / report.period_ms.max(1) as f64
}

/// Formats the requests/s, bytes/s received, bytes/s sent, and mean duration.
fn load_cells(load: &Load, report: &Report) -> [String; 4] {
    let calls = per_second(load.calls, report);
    let bytes = |bytes| format_size_or_dash(per_second(bytes, report).ceil() as u64);
    [
        if calls < 10.0 { format!("{calls:.1}") } else { format!("{calls:.0}") },
        bytes(load.received_bytes),
        bytes(load.sent_bytes),
        format_duration(load.time_us / load.calls.max(1)),
    ]
}

fn format_age(date: u64) -> String {
    format!("{} s", date_ms().saturating_sub(date) / 1000)
}

impl Layout {
    /// Returns the summary and the tables, truncated to the size of the terminal.
    pub(super) fn format(self, top: &ClusterTop) -> String {
        // This fails if the output is not a terminal, which has no size then.
        let size = tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_col > 0);
        let (width, height) = match size {
            Some(size) => (usize::from(size.ws_col), usize::from(size.ws_row)),
            None => (usize::MAX, usize::MAX),
        };
        let height = if self.fits_height { height } else { usize::MAX };
        let mut lines = summary(top);
        let mut sections = self.sections(&top.report);
        for line in &mut lines {
            *line = truncate(line, width);
        }

        // Drop rows from the longest table until everything fits.
        let gap = usize::from(height >= TALL);
        let room = height.saturating_sub(lines.len() + FOOTER_LINES + (1 + gap) * sections.len());
        while sections.iter().map(|section| section.rows.len()).sum::<usize>() > room {
            if let Some(longest) = sections.iter_mut().max_by_key(|section| section.rows.len()) {
                longest.rows.pop();
            }
        }

        let bar_width = if width >= WIDE { 1 + BAR_WIDTH } else { 0 };
        let line_width = sections.iter().map(Section::width).max().unwrap_or(0);
        let line_width = line_width.min(width.saturating_sub(bar_width + 1));
        for Section { title, headings, rows } in &sections {
            let name_width = line_width.saturating_sub(cells_width(*headings));
            let line = |name: &str, cells: [&str; 5]| {
                let columns = cells.iter().zip(WIDTHS).skip(unused_columns(*headings));
                let cells = columns.map(|(cell, width)| format!(" {cell:>0$}", width - 1));
                format!("{:name_width$}{}", truncate(name, name_width), cells.collect::<String>())
            };
            lines.extend(std::iter::repeat_n(String::new(), gap));
            lines.push(format!("{HEADING}{}{HEADING:#}", line(title, *headings).trim_end()));
            for row in rows {
                let cells = row.all_cells();
                let text = line(&row.name, cells.each_ref().map(String::as_str));
                let bar = row.share.filter(|_| bar_width > 0).map(draw_bar);
                lines.push(text.trim_end().to_owned() + &bar.unwrap_or_default());
            }
        }
        lines.join("\n") + "\n"
    }

    /// Returns one tab-separated line per row: the first word of the table's title, the row's name,
    /// and its cells.
    pub(super) fn format_plain(self, top: &ClusterTop) -> String {
        let mut text = String::new();
        for Section { title, rows, .. } in self.sections(&top.report) {
            let table = title.split(' ').next().unwrap_or_default();
            let line =
                |row: &Row| format!("{table}\t{}\t{}\n", row.name, row.all_cells().join("\t"));
            text.extend(rows.iter().map(line));
        }
        text
    }

    /// Returns all non-empty tables.
    fn sections(self, report: &Report) -> Vec<Section> {
        let calls = &report.calls;
        let mut sections = vec![
            self.load_section("client", &calls.clients, report, describe_client),
            self.load_section("call", &calls.calls, report, |it| escaped(&it.call).into()),
            self.load_section("prefix", &calls.prefixes, report, describe_prefix),
        ];
        sections.extend(size_section(report));
        sections.extend([watcher_section(report), slow_section(report)]);
        sections.retain(|section| !section.rows.is_empty());
        for section in &mut sections {
            section.rows.truncate(self.rows.unwrap_or(ROWS));
        }
        sections
    }

    fn load_section<G: Group>(
        self,
        title: &str,
        table: &Ranking<G, Load>,
        report: &Report,
        describe: impl Fn(&G) -> String,
    ) -> Section {
        let weight = |load: &Load| match self.order {
            Order::Load => load.weight(),
            Order::Calls => load.calls,
            Order::Bytes => load.bytes(),
            Order::Time => load.time_us,
        };
        let mut rows = table.rows();
        let whole = weight(&table.total());
        rows.sort_by_key(|(_, load)| Reverse(weight(load)));
        let row = |(group, load): (&G, &Load)| Row {
            name: match load.failed {
                0 => describe(group),
                failed => format!("{} ({failed} failed)", describe(group)),
            },
            cells: load_cells(load, report),
            share: Some((weight(load), whole)),
        };
        let headings = ["calls/s", "in/s", "out/s", "mean", "share"];
        Section { title: title.into(), headings, rows: rows.into_iter().map(row).collect() }
    }
}

impl Section {
    fn width(&self) -> usize {
        let names = self.rows.iter().map(|row| &row.name).chain([&self.title]);
        names.map(|name| name.chars().count()).max().unwrap_or(0) + cells_width(self.headings)
    }
}

impl Row {
    fn all_cells(&self) -> [String; 5] {
        let [first, second, third, fourth] = self.cells.clone();
        let share = self.share.map(|(part, whole)| format_share(part, whole));
        [first, second, third, fourth, share.unwrap_or_default()]
    }
}

/// Returns the number of leading columns that a table does not use.
fn unused_columns(headings: [&str; 5]) -> usize {
    headings.iter().take_while(|heading| heading.is_empty()).count()
}

fn cells_width(headings: [&str; 5]) -> usize {
    WIDTHS.iter().skip(unused_columns(headings)).sum()
}

fn summary(top: &ClusterTop) -> Vec<String> {
    let report = &top.report;
    let total = report.calls.calls.total();
    let seconds = report.period_ms.max(1000) / 1000;
    let [calls, received, sent, _] = load_cells(&total, report);
    let mut first = format!("{}, last {seconds} s: ", format_count(top.members.len(), "member"));
    first += &match total.weight() {
        0 => "no calls".into(),
        _ => format!("{calls} calls/s, {received}/s in, {sent}/s out").replace("-/s", "nothing"),
    };
    let names = Vec::from_iter(top.members.iter().map(|address| top.name_of(address)));
    let mut lines = vec![format!("{first} ({})", escaped(&names.join(", ")))];
    if report.calls.delayed > 0 {
        lines.push(format!("busy clients were throttled {} times", report.calls.delayed));
    }
    if report.sizes.is_none() && !top.members.is_empty() {
        lines.push("the prefix sizes have not been counted yet".into());
    }
    lines.into_iter().chain(top.missing_lines()).collect()
}

fn size_section(report: &Report) -> Option<Section> {
    let sizes = report.sizes.as_ref()?;
    let table = &sizes.prefixes;
    let whole = sizes.prefixes.total().weight();
    let rows = table.rows().into_iter().map(|(prefix, size)| {
        let [values, history, total] =
            [size.bytes, size.history_bytes, size.weight()].map(format_size_or_dash);
        Row {
            name: describe_prefix(prefix),
            cells: [size.keys.to_string(), values, history, total],
            share: Some((size.weight(), whole)),
        }
    });
    let title = match date_ms().saturating_sub(sizes.counted_ms) {
        ..5000 => "stored".into(),
        _ => format!("stored ({} ago)", format_age(sizes.counted_ms)),
    };
    Some(Section {
        title,
        headings: ["keys", "present", "history", "total", "share"],
        rows: rows.collect(),
    })
}

fn watcher_section(report: &Report) -> Section {
    let rows = report.watchers.rows().into_iter().map(|(watched, lag)| Row {
        name: match &*watched.prefix.prefix {
            "" => describe_client(&watched.client),
            prefix => format!("{}  {}", escaped(prefix), describe_client(&watched.client)),
        },
        cells: [
            String::new(),
            String::new(),
            lag.watchers.to_string(),
            lag.lag_revisions.to_string(),
        ],
        share: None,
    });
    Section {
        title: "watched".into(),
        headings: ["", "", "watchers", "lag", ""],
        rows: rows.collect(),
    }
}

fn slow_section(report: &Report) -> Section {
    let rows = report.calls.slowest.iter().map(|slow| {
        let call = format!("{} {}", slow.call, truncate(&slow.key, 40));
        Row {
            name: format!("{}  {}", escaped(call.trim_end()), describe_client(&slow.client)),
            cells: [
                String::new(),
                String::new(),
                format_duration(slow.time_us),
                format_age(slow.ended_ms),
            ],
            share: None,
        }
    });
    Section { title: "slowest".into(), headings: ["", "", "time", "ago", ""], rows: rows.collect() }
}

fn draw_bar((part, whole): (u64, u64)) -> String {
    match (BAR_WIDTH as f64 * part as f64 / whole.max(1) as f64).round() as usize {
        0 => String::new(),
        length => format!(" {BAR}{}{BAR:#}", "■".repeat(length)),
    }
}

/// Truncates `text` to `width` characters, with an ellipsis if anything was removed.
fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.into();
    }
    text.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}
