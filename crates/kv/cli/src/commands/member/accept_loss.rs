//! `raft member accept-loss`: lets the cluster elect a leader that lacks log entries which were
//! lost to disk corruption.
//!
//! A member whose last write is corrupt may have acknowledged the entries in that write, so it
//! votes only for candidates that have them. If the only intact copy is on a member that never
//! comes back, no leader can be elected. This command tells the affected members to give up the
//! entries.

use raftwright_protocol::format::has_format_5;
use raftwright_protocol::{Sections, join_words};
use serde_json::json;

use crate::client::ClientArgs;
use crate::commands::status::report::StatusReport;
use crate::commands::status::survey::survey_servers;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::values::address;

pub(super) fn run(dry_run: bool, client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let mut config = client.load_for_diagnosis(context)?;
    let output = &context.output;
    let report = StatusReport::of(&survey_servers(&config, Sections::STATUS)?, &config.route);
    if let Some(problem) = report.overriding_problem() {
        return Err(problem);
    }
    let losses = report.diagnosis.blocking_losses();
    if report.diagnosis.leader.is_some() || losses.is_empty() {
        let what = "not applied: the cluster has a leader, or is blocked by something other than \
                    lost entries, as far as the members that respond can tell";
        let hint = "include every running member in --endpoints; for a diagnosis, run raft why";
        return Err(Problem::new(Exit::Rejected, what).hint(hint));
    }

    if !dry_run {
        for (row, _) in &losses {
            config.endpoints = vec![address(&row.address).map_err(Problem::usage)?];
            let client = config.client(output)?;
            config.wait(client.accept_loss(), "accepted")?;
        }
    }

    let mut text = String::from(if dry_run {
        "Nothing was changed. These entries would be given up, including any acknowledged writes:"
    } else {
        "The cluster can elect a leader again. These entries may be lost, including any \
         acknowledged writes:"
    });
    let mut objects = Vec::new();
    for (row, lost) in &losses {
        text += &format!("\n- {lost}, from the last write of {}", row.address);
        objects.push(json!({ "address": row.address, "lost_entries": lost }));
    }
    let mut statuses = report.diagnosis.servers.iter().filter_map(|server| server.status());
    text += if statuses.any(|status| has_format_5(status.format)) {
        "\nThe next leader skips the lost revisions and compacts the history, so clients that watch \
         keys get an error and reload them."
    } else {
        "\nThe cluster's upgrade is not finished, so new writes may reuse the lost revisions. Restart \
         clients that watch or cache keys."
    };
    let absent = report.diagnosis.silent_voters();
    if !absent.is_empty() {
        text += &format!(
            "\nReplace {}. Do not restart a server with the old data, which may contain the only \
             copy of these entries.",
            join_words(&absent.iter().map(String::as_str).collect::<Vec<_>>())
        );
    }
    output.write_line(&text, json!({ "accepted": !dry_run, "members": objects, "absent": absent }))
}
