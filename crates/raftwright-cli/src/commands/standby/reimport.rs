//! `raft standby reimport`: replaces the data of a standby that has stopped following with a fresh
//! copy of its source.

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

/// How often a progress note is printed.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ReimportArgs {
    /// Confirm that the standby's keys, history, leases and users will be replaced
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
                "this would replace the standby's keys up to revision {}, as well as its history, \
                 leases and users, with the source's current data; nothing was changed",
                before.revision
            );
            let hint = "if the source was wiped or restored, this may be the only copy of the \
                        data, so save it first (raft backup snapshot, then raft backup save DIR \
                        FILE). To confirm: raft standby reimport --yes";
            return Err(Problem::usage(what).hint(hint));
        }

        config.timeout.get_or_insert(TIMEOUT);
        let cluster = StandbyCluster::Client(config.store_client(output)?);
        exit_on_interrupt(
            "interrupted: the import may still be running; check raft status",
            output,
        )?;
        output.write_note("importing the source; the old data is kept until the import completes");

        let begun = Instant::now();
        let next_note = Cell::new(NOTE_INTERVAL);
        let report = || {
            if begun.elapsed() >= next_note.get() {
                next_note.set(begun.elapsed() + NOTE_INTERVAL);
                output
                    .write_note(&format!("still importing after {} s", begun.elapsed().as_secs()));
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
            "imported the source at revision {}, replacing revision {}",
            state.revision, before.revision
        );
        output.write_line(
            &text,
            json!({ "revision": state.revision, "old_revision": before.revision }),
        )
    }
}

/// Fails unless the standby needs a reimport, and is in a phase that allows it.
fn check_possible(state: &Standby) -> Result<(), Problem> {
    let (what, hint) = match state.phase {
        Phase::Promoted => (
            "this cluster has already been promoted",
            "a promoted cluster cannot follow again; start a new standby with new data directories",
        ),
        Phase::Importing => ("the standby has not finished its first import", "see raft status"),
        Phase::Fencing | Phase::Stopping => {
            ("a cutover is in progress", "to abort it: raft standby cutover --abort")
        }
        Phase::Following if state.diagnose(date_ms()).is_none() => {
            ("the standby is following its source and needs no import", "see raft status")
        }
        Phase::Following => return Ok(()),
    };
    Err(Problem::new(Exit::Refused, format!("{what}; nothing was changed")).hint(hint))
}

fn failure(error: Error) -> Problem {
    match error {
        Error::Cluster(why) => Problem::new(Exit::Unknown, why)
            .hint("the import may still be running; check raft status"),
        Error::StaleStep => Problem::new(
            Exit::Refused,
            "another command changed the standby first; nothing was changed",
        )
        .hint("see raft status"),
        error => problem(error),
    }
}
