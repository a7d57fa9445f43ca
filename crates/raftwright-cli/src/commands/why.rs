//! `raft why`: diagnoses a cluster. It explains why there is no leader, why a member lags, why a
//! membership change is stuck, or why requests are rejected. Exits with code 3 if anything is
//! wrong.
//!
//! The command queries all servers in parallel, as `raft status` does, and then analyzes the
//! responses:
//!
//! - `findings` derives the problems, each with its evidence.
//! - `load` adds findings from the load statistics that `raft top` shows.
//! - `wording` describes the requests that servers have recently rejected.
//! - `view` formats the findings as text or JSON.

mod findings;
mod load;
mod view;
mod wording;

use raftwright_etcd::top::Report;
use raftwright_protocol::Sections;
use serde_json::json;

use super::status::report::StatusReport;
use super::status::store::StoreState;
use super::status::survey::{ask_servers, survey_servers};
use super::top::{self, ClusterTop};

pub use super::status::survey::{NoAnswer, SurveyedServer};
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::output::{Format, json_line};
use crate::route::Route;

pub(crate) fn run(client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let config = client.load(context)?;
    let surveyed = survey_servers(&config, Sections::DIAGNOSIS)?;
    let store = StoreState::of(
        &StatusReport::of(surveyed.clone(), &config.route),
        &config,
        &context.output,
    );

    // The load statistics are a separate request, so that collecting them cannot delay the
    // diagnosis request. Wait for the prefix sizes only if the store is running out of space.
    let answering = surveyed.iter().filter(|seen| seen.answer.is_ok());
    let answering: Vec<_> = answering.map(|seen| seen.address.clone()).collect();
    let ask = || ask_servers(&config, &answering, top::sections(top::SECONDS));
    let mut reports = surveyed.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let top = if reports.any(load::is_full_of_keys) {
        // The sizes only add detail to a finding.
        ClusterTop::with_sizes(ask, None, &config.route).unwrap_or_default()
    } else {
        ClusterTop::of(&ask()?, None)
    };

    let (text, problem) =
        explain_with(&surveyed, &store, &top.report, &config.route, context.output.format);
    context.output.write_text(&text)?;
    if top.needs_secret() {
        context.output.write_note(
            "only the status was checked; checking rejected requests and the load requires the \
             cluster secret",
        );
    }
    problem.map_or(Ok(()), Err)
}

/// Returns the output of `raft why` for the given responses, and the command's error if anything is
/// wrong. Load statistics and standby state are not included.
pub fn explain(surveyed: &[SurveyedServer], format: Format) -> (String, Option<Problem>) {
    explain_with(surveyed, &StoreState::default(), &Report::default(), &Route::default(), format)
}

fn explain_with(
    surveyed: &[SurveyedServer],
    store: &StoreState,
    top: &Report,
    route: &Route,
    format: Format,
) -> (String, Option<Problem>) {
    let verdict = findings::find_problems(surveyed, store, top, route);
    let text = match format {
        Format::Table => view::format_findings(&verdict),
        Format::Plain => view::format_findings_plain(&verdict),
        Format::Json => view::findings_json_line(&verdict, surveyed),
        Format::Jsonl => verdict.findings.iter().map(|it| json_line(json!(it))).collect(),
    };
    (text, verdict.problem)
}
