//! `raft status`: shows the state of each member and, if there is no leader, the reason. Exits with
//! code 3 if anything is wrong.
//!
//! The command works in three stages:
//!
//! 1. `survey` queries the endpoints in parallel, and then the other members that they report.
//! 2. `report` has the responses diagnosed, and words the remedies as commands.
//! 3. `view` formats the report as a table or as JSON.
//!
//! With `--watch`, the `watch` module repeats these stages.

pub(super) mod report;
pub(super) mod survey;
#[cfg(test)]
mod tests;
pub(super) mod view;
pub(super) mod watch;

use std::time::Duration;

use clap::Args;
use raftwright_protocol::{Address, NodeStatus, Sections, ServerReport};
use serde_json::Value;

use crate::client::{ClientArgs, ClientConfig};
use crate::context::Context;
use crate::errors::Problem;
use crate::output::{Format, Printer};
use crate::route::Route;
use crate::values::parse_interval;
use report::StatusReport;
use survey::SurveyedServer;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct StatusArgs {
    /// Refresh at this interval until q or Ctrl-C is pressed [default: 2]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
          value_parser = parse_interval)]
    watch: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

impl StatusArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load_for_diagnosis(context)?;
        let output = &context.output;
        let Some(interval) = self.watch else {
            let report = read_report(config)?;
            show_status_report(&report, output)?;
            return report.problem().map_or(Ok(()), Err);
        };

        let document = |report: &StatusReport| match output.format {
            Format::Plain => view::member_table(report).format_plain(),
            _ => view::report_json_line(report),
        };
        let poll = || read_report(config);
        let report = watch::run(poll, view::format_report, document, interval, output)?;
        report.problem().map_or(Ok(()), Err)
    }
}

fn read_report(config: &ClientConfig) -> Result<StatusReport, Problem> {
    let surveyed = survey::survey_servers(config, Sections::STATUS)?;
    Ok(StatusReport::of(&surveyed, &config.route))
}

/// Formats the status of a single server as the JSON object that `raft status` would print for it.
pub(crate) fn member_object(address: &Address, status: NodeStatus, route: &Route) -> Value {
    let answer = Ok(ServerReport::of(status, Sections::STATUS));
    let report = StatusReport::of(&[SurveyedServer::new(address.clone(), answer)], route);
    // The report also has rows for the server's peers, which were not queried.
    let own = report.diagnosis.servers.iter().find(|row| row.answer.is_ok());
    own.map(|row| view::row_object(&report, row)).unwrap_or_default()
}

fn show_status_report(report: &StatusReport, output: &Printer) -> Result<(), Problem> {
    match output.format {
        Format::Table => output.write_text(&view::format_report(report)),
        Format::Plain => {
            output.write_text(&view::member_table(report).format_plain())?;
            output.write_notes(view::problem_lines(report));
            Ok(())
        }
        Format::Json => output.write_text(&view::report_json_line(report)),
        Format::Jsonl => {
            let mut rows = report.diagnosis.servers.iter().map(|row| view::row_object(report, row));
            rows.try_for_each(|row| output.write_line("", row))
        }
    }
}
