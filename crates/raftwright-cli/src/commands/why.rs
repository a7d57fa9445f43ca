//! `raft why`: explains why there is no leader, a member lags, a change waits or writes are
//! refused, or reports that nothing is wrong. The exit code is 3 if anything is wrong.
//!
//! All servers are asked at once, as by `raft status`. Their answers are judged without further
//! requests (`findings`, and `load` for the data of `raft top`), described (`wording`), and written for people or programs (`view`).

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
    let heard = survey_servers(&config, Sections::DIAGNOSIS)?;
    let store =
        StoreState::of(&StatusReport::of(heard.clone(), &config.route), &config, &context.output);
    // A request of its own, so that the diagnosis never waits for it.
    let answering = heard.iter().filter(|seen| seen.answer.is_ok());
    let answering: Vec<_> = answering.map(|seen| seen.address.clone()).collect();
    let ask = || ask_servers(&config, &answering, top::sections(top::SECONDS));
    let mut reports = heard.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let top = match reports.any(load::is_full_of_keys) {
        true => ClusterTop::with_sizes(ask, None, &config.route).unwrap_or_default(),
        false => ClusterTop::of(&ask()?, None),
    };
    let (text, problem) =
        explain_with(&heard, &store, &top.report, &config.route, context.output.format);
    context.output.write_text(&text)?;
    if top.needs_secret() {
        context.output.write_note(
            "without the secret, only the status was checked, and neither refusals nor the load",
        );
    }
    problem.map_or(Ok(()), Err)
}

/// Returns the output of `raft why` for these answers, and its error if anything is wrong.
pub fn explain(heard: &[SurveyedServer], format: Format) -> (String, Option<Problem>) {
    explain_with(heard, &StoreState::default(), &Report::default(), &Route::default(), format)
}

fn explain_with(
    heard: &[SurveyedServer],
    store: &StoreState,
    top: &Report,
    route: &Route,
    format: Format,
) -> (String, Option<Problem>) {
    let verdict = findings::find_problems(heard, store, top, route);
    let text = match format {
        Format::Table => view::format_findings(&verdict),
        Format::Plain => view::format_findings_plain(&verdict),
        Format::Json => view::findings_json_line(&verdict, heard),
        Format::Jsonl => verdict.findings.iter().map(|it| json_line(json!(it))).collect(),
    };
    (text, verdict.problem)
}
