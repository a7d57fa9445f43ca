//! `raft standby reimport`, which replaces the copy of a standby.

use std::cell::Cell;
use std::time::{Duration, Instant};

use clap::Args;
use raftwright_etcd::date_ms;
use raftwright_migrate::etcd::StandbyCluster;
use raftwright_migrate::{self as migrate, Error};
use raftwright_protocol::Consistency;
use raftwright_store::standby::{Phase, Standby};
use serde_json::json;

use super::cutover::{TIMEOUT, problem};
use super::read_standby;
use crate::client::{ClientArgs, exit_on_interrupt};
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;

/// Interval of the notes about the progress.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ReimportArgs {
    /// Confirm that the keys, history, leases and users of the standby are replaced
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

impl ReimportArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let output = &context.output;
        let mut config = self.client.load(context)?;
        let before = read_standby(&config, output, Consistency::Linearizable)?;
        let before = before.ok_or_else(|| problem(Error::NoStandby))?;
        check_possible(&before)?;
        if !self.yes {
            let what = format!(
                "this would replace the standby's keys up to revision {}, with their history, leases and users, by \
                 whatever the source has now; nothing was changed",
                before.revision
            );
            let hint = "if the source was wiped or restored, this may be the only copy: save it first (raft backup snapshot, then \
                        raft backup save DIR FILE). To confirm: raft standby reimport --yes";
            return Err(Problem::usage(what).hint(hint));
        }
        config.timeout.get_or_insert(TIMEOUT);
        let cluster = StandbyCluster::Client(config.store_client(output)?);
        exit_on_interrupt("interrupted: the import may go on; raft status shows it", output)?;
        output.write_note("importing the source; the old copy stays until the new one is complete");
        let begun = Instant::now();
        let next_note = Cell::new(NOTE_INTERVAL);
        let report = || {
            if begun.elapsed() >= next_note.get() {
                next_note.set(begun.elapsed() + NOTE_INTERVAL);
                output
                    .write_note(&format!("importing, for {} s so far", begun.elapsed().as_secs()));
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Problem::of_thread(&error))?;
        let state =
            runtime.block_on(migrate::reimport(&cluster, &before, report)).map_err(failure)?;
        if let Some(why) = state.trouble() {
            output.write_note(&format!("warning: {why}"));
        }
        let text = format!(
            "imported the source at revision {}, in the place of revision {}",
            state.revision, before.revision
        );
        output.write_line(
            &text,
            json!({ "revision": state.revision, "old_revision": before.revision }),
        )
    }
}

fn check_possible(state: &Standby) -> Result<(), Problem> {
    let (what, hint) = match state.phase {
        Phase::Promoted => (
            "this cluster is promoted",
            "it never follows again; start a new standby in other directories",
        ),
        Phase::Importing => ("the standby has not finished its first import", "see raft status"),
        Phase::Fencing | Phase::Stopping => {
            ("a cutover is in progress", "to end it: raft standby cutover --abort")
        }
        Phase::Following if state.diagnose(date_ms()).is_none() => {
            ("the standby follows its source, and needs no import", "see raft status")
        }
        Phase::Following => return Ok(()),
    };
    Err(Problem::new(Exit::Refused, format!("{what}; nothing was changed")).hint(hint))
}

fn failure(error: Error) -> Problem {
    match error {
        Error::Cluster(why) => {
            Problem::new(Exit::Unknown, why).hint("the import may go on; raft status shows it")
        }
        Error::StaleStep => {
            Problem::new(Exit::Refused, "another command came first; nothing was changed")
                .hint("see raft status")
        }
        error => problem(error),
    }
}
