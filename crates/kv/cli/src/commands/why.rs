//! `raft why`: diagnoses a cluster. It explains why there is no leader, why a member lags, why a
//! membership change is stuck, or why requests are rejected. Exits with code 3 if anything is
//! wrong.
//!
//! The command shows the same findings as `raft status`, and adds to them:
//!
//! - `evidence` supports each finding with what the servers have observed.
//! - `load` adds notes from the load statistics that `raft top` shows.
//! - `split` compares the clusters of a split brain.
//! - `wording` describes the requests that servers have recently rejected.
//! - `view` formats the findings as text or JSON.

mod evidence;
mod load;
mod split;
mod view;
mod wording;

use raftwright_etcd_api::top::Report;
use raftwright_protocol::{NodeStatus, Sections};
use serde_json::json;

use super::status::report::StatusReport;
use super::status::survey::{ask_servers, survey_servers};
use super::top::{self, ClusterTop};

pub use super::status::survey::{NoAnswer, SurveyedServer};
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::output::{Format, json_line};
use crate::route::Route;

pub(crate) fn run(client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let config = client.load_for_diagnosis(context)?;
    let mut surveyed = survey_servers(&config, Sections::DIAGNOSIS)?;
    let report = StatusReport::of(&surveyed, &config.route);

    // The load statistics are a separate request, so that collecting them cannot delay the
    // diagnosis request. Wait for the prefix sizes only if the store is running out of space.
    // At a client URL, a member without a leader rejects the request until the timeout.
    let may_answer =
        |status: &NodeStatus| status.leader.is_some() || !config.route.uses_client_urls();
    let answering = surveyed.iter().filter(|seen| seen.status().is_some_and(may_answer));
    let answering: Vec<_> = answering.map(|seen| seen.address.clone()).collect();
    let ask = || ask_servers(&config, &answering, top::sections(top::SECONDS));
    let mut reports = surveyed.iter().filter_map(|seen| seen.answer.as_ref().ok());
    let top = if reports.any(load::is_full_of_keys) {
        // The sizes only add detail to a finding.
        ClusterTop::with_sizes(ask, None, &config.route).unwrap_or_default()
    } else {
        ClusterTop::of(&ask()?, None)
    };

    let rivals = split::survey_rivals(&config, &surveyed)?;
    // A server that does not answer has delayed all this.
    for seen in &mut surveyed {
        for incident in seen.answer.iter_mut().flat_map(|report| &mut report.past) {
            incident.ended_ms =
                incident.ended_ms.saturating_add(seen.answered.elapsed().as_millis() as u64);
        }
    }
    let text = render(&report, &surveyed, &rivals, &top.report, context.output.format);
    context.output.write_text(&text)?;
    if top.needs_secret {
        context.output.write_note(
            "only the status was checked; checking rejected requests and the load requires the \
             cluster secret",
        );
    }
    report.problem().map_or(Ok(()), Err)
}

/// Returns the output of `raft why` for the given responses, and the command's error if anything is
/// wrong. Load statistics, fences and alarms are not included.
pub fn explain(surveyed: &[SurveyedServer], format: Format) -> (String, Option<Problem>) {
    let report = StatusReport::of(surveyed, &Route::default());
    (render(&report, surveyed, &[], &Report::default(), format), report.problem())
}

fn render(
    report: &StatusReport,
    surveyed: &[SurveyedServer],
    rivals: &[SurveyedServer],
    top: &Report,
    format: Format,
) -> String {
    let mut statements = evidence::explain_findings(report, surveyed, top);
    statements.extend(split::compare_clusters(surveyed.iter().chain(rivals)));
    match format {
        Format::Table => view::format_findings(&statements),
        Format::Plain => view::format_findings_plain(&statements),
        Format::Json => view::findings_json_line(report, &statements, surveyed),
        Format::Jsonl => statements.iter().map(|it| json_line(json!(it))).collect(),
    }
}
