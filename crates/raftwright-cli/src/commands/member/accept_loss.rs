//! `raft member accept-loss`: elects a leader without entries that a damaged disk has lost.

use raftwright_protocol::{Sections, join_words};
use serde_json::json;

use crate::client::ClientArgs;
use crate::commands::status::report::{StatusReport, blocking_losses, silent_voters};
use crate::commands::status::survey::survey_servers;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::values::address;

pub(super) fn run(dry_run: bool, client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let mut config = client.load(context)?;
    let output = &context.output;
    let report = StatusReport::of(survey_servers(&config, Sections::STATUS)?, &config.route);
    if let Some(problem) = report.overriding_problem() {
        return Err(problem);
    }
    let losses = blocking_losses(&report.rows, report.cluster);
    if report.leader.is_some() || losses.is_empty() {
        let what = "not applied: the cluster does not wait for lost entries alone";
        return Err(
            Problem::new(Exit::Refused, what).hint("raft why says if it waits for anything")
        );
    }
    for (row, _) in losses.iter().filter(|_| !dry_run) {
        config.endpoints =
            vec![address(&row.address).map_err(|why| Problem::usage(why.to_string()))?];
        let client = config.client(output)?;
        config.wait(client.accept_loss(), "accepted")?;
    }

    let mut text = String::from(match dry_run {
        true => {
            "Nothing was changed. These would be given up, with any acknowledged write in them:"
        }
        false => {
            "The cluster can elect a leader again. These may be lost, with any acknowledged write in them:"
        }
    });
    let mut objects = Vec::new();
    for (row, lost) in &losses {
        text += &format!("\n- {lost}, from the last write of {}", row.address);
        objects.push(json!({ "address": row.address, "lost_entries": lost }));
    }
    text += "\nLater writes get their revisions again, so restart the clients that watch or cache keys.";
    let absent = silent_voters(&report.rows);
    if !absent.is_empty() {
        text += &format!(
            "\nReplace {}, and do not start the old data again: it may have the only copy.",
            join_words(&absent)
        );
    }
    output.write_line(&text, json!({ "accepted": !dry_run, "members": objects, "absent": absent }))
}
