//! `raft why`: explains why there is no leader, a member lags, a change waits or writes are
//! refused, or reports that nothing is wrong. The exit code is 3 if anything is wrong.
//!
//! All servers are asked at once, as by `raft status`. Their answers are judged without further
//! requests (`findings`), described (`wording`), and written for people or programs (`view`).

mod findings;
mod members;
#[cfg(test)]
mod tests;
mod view;
mod wording;

use raftwright_protocol::Sections;
use serde_json::json;

use super::status::survey;
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::output::Format;

pub(crate) fn run(client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let (config, output) = (&client.load(context)?, &context.output);
    let heard = survey::survey_servers(config, Sections::DIAGNOSIS)?;
    let verdict = findings::find_problems(&heard);
    match output.format {
        Format::Table => output.write_text(&view::format_findings(&verdict))?,
        Format::Plain => output.write_text(&view::format_findings_plain(&verdict))?,
        Format::Json => output.write_text(&view::findings_json_line(&verdict, &heard))?,
        Format::Jsonl => {
            let mut findings = verdict.findings.iter();
            findings.try_for_each(|finding| output.write_line("", json!(finding)))?;
        }
    }
    verdict.problem.map_or(Ok(()), Err)
}
