//! `raft status`: shows the state of each member, and why there is no leader if there is none. The
//! exit code is 3 if anything is wrong.
//!
//! The named servers are asked at once, then the members that they report (`survey`). Their answers
//! are judged without further requests (`report`), and written for people or programs (`view`),
//! once or repeatedly (`watch`).

mod advice;
pub(super) mod missing_leader;
pub(super) mod report;
pub(super) mod survey;
#[cfg(test)]
mod tests;
pub(super) mod view;
mod watch;

use std::time::Duration;

use raftwright_protocol::{Address, NodeStatus, Sections, ServerReport};
use serde_json::Value;

use super::ask::Ask;
use crate::errors::Problem;
use crate::output::{Format, Printer};
use report::StatusReport;
use survey::SurveyedServer;

/// Options of `raft status`.
#[derive(Debug, PartialEq)]
pub(crate) struct StatusOptions {
    pub(crate) ask: Ask,
    /// Interval between repeated reports; `None` for a single one.
    pub(crate) watch: Option<Duration>,
}

pub(crate) fn run(options: &StatusOptions, output: &Printer) -> Result<(), Problem> {
    let report = match options.watch {
        None => show_status_once(&options.ask, output)?,
        Some(interval) => watch::run(&options.ask, interval, output)?,
    };
    report.problem().map_or(Ok(()), Err)
}

fn show_status_once(ask: &Ask, output: &Printer) -> Result<StatusReport, Problem> {
    let report = StatusReport::of(survey::survey_servers(ask, Sections::STATUS)?);
    show_status_report(&report, output)?;
    Ok(report)
}

/// Returns the status of one server that answered, as a JSON object.
pub(crate) fn member_object(address: &Address, status: NodeStatus) -> Value {
    let answer = Ok(ServerReport::of(status, Sections::STATUS));
    let report = StatusReport::of(vec![SurveyedServer { address: address.clone(), answer }]);
    // The other rows are members that were not asked.
    let own = report.rows.iter().find(|row| row.answer.is_ok());
    own.map(view::row_object).unwrap_or_default()
}

fn show_status_report(report: &StatusReport, output: &Printer) -> Result<(), Problem> {
    match output.format {
        Format::Table => output.write_text(&view::format_report(report)),
        Format::Plain => {
            output.write_text(&view::member_table(report).format_plain())?;
            view::problem_lines(report).iter().for_each(|line| output.write_note(line));
            Ok(())
        }
        Format::Json => output.write_text(&view::report_json_line(report)),
        Format::Jsonl => {
            let mut rows = report.rows.iter().map(view::row_object);
            rows.try_for_each(|row| output.write_line("", row))
        }
    }
}
