//! `raft backup recover`: creates a new cluster from one surviving member after permanent quorum
//! loss.

use std::cell::RefCell;
use std::path::{Path, PathBuf};

use clap::Args;
use raftwright::backup::{Source, Survivor};
use raftwright::internal::Progress;
use raftwright::{Failure, FailureClass};
use raftwright_server::recovery::{check_former_peers, describe_recovery};
use serde_json::json;

use super::salvage::salvage_command_line;
use super::with_new_cluster;
use crate::client::EndpointArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::input::{can_confirm, confirm};
use crate::offline::open::with_data_dirs;
use crate::offline::revisions::RevisionArgs;
use crate::offline::storage::offline_store;
use crate::output::Printer;
use crate::output::progress_line::ProgressLine;

/// Returns the shell command that recovers the data directory `dir`, for use in hints.
pub(crate) fn recover_command_line(dir: &str) -> String {
    format!("raft backup recover '{}' --force-new-cluster", dir.replace('\'', r"'\''"))
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RecoverArgs {
    /// Data directory of the surviving member; its server must be stopped
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Confirm that this member becomes the only voter of a new cluster
    #[arg(long, required = true)]
    force_new_cluster: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    revisions: RevisionArgs,
}

impl RecoverArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let output = &context.output;
        let builder = raftwright::node(&self.dir).optional_bump(self.revisions.amount());

        let meter = RefCell::new(ProgressLine::new("reading"));
        let progress = |step| {
            if let Progress::Reading(bytes) = step {
                meter.borrow_mut().show(bytes);
            }
        };
        let read = builder.restore_with(Source::survivor().progress(&progress), offline_store);
        meter.borrow_mut().clear();
        let mut recovery = read.map_err(|failure| survivor_problem(failure, &self.dir))?;
        recovery.edit(|store| self.revisions.rewind(store, output)).transpose()?;

        let survivor = recovery.survivor.clone().expect("the source is a survivor");
        // A diverged log is recovered in order to read it, while its cluster goes on.
        if !survivor.has_diverged {
            let client = EndpointArgs { endpoints: None, timeout: None }.load(context)?;
            let checked = check_former_peers(&recovery, &survivor, [].iter(), &client.credentials);
            checked.map_err(|error| {
                Problem::new(Exit::Rejected, error.to_string()).hint(
                    "to rejoin that cluster, start this member as usual; to abandon it, first stop \
                     all its members",
                )
            })?;
        }
        output.write_notes(describe_recovery(&recovery, &survivor));
        super::note_upgrade(&recovery, output);
        let Survivor { old_id, other_voters: others, committed, has_diverged, .. } = survivor;
        confirm_recovery(&self, output)?;

        let old_id = format!("{old_id:032x}");
        // Copying the store's files verifies them, so corruption may show only now.
        let created = recovery.confirm(&old_id)?.create();
        let new = created.map_err(|failure| survivor_problem(failure, &self.dir))?;
        let kept = new.old_files.clone().expect("a survivor's files are kept");
        let object = json!({
            "kept": kept.display().to_string(),
            "old_cluster": old_id,
            "bump_revision": new.revision_bump,
            "to_revision": self.revisions.to_revision,
            "commit_hint": committed.0,
        });
        let text = format!("recovered {} in {}: {new}", new.at, new.dir.display());
        output.write_line(&text, with_new_cluster(&new, object))?;
        output.write_note(&format!("the old directory was moved to {}", kept.display()));

        let address = &new.address;
        let dir = new.dir.display();
        if has_diverged {
            // The old cluster may still be running, and nobody must mistake this copy for it.
            output.write_note(&format!(
                "next, start the server on a port that no client or member knows: raft server \
                 --listen '{address}' --bind ':PORT' --data-dir '{dir}'"
            ));
            return Ok(());
        }
        output.write_note(&format!("next: raft server --listen '{address}' --data-dir '{dir}'"));
        for other in others {
            output.write_note(&format!(
                "then start {other} with an empty directory, and run: raft member add '{other}' \
                 --endpoints '{address}'"
            ));
        }
        Ok(())
    }
}

/// Converts a failure to read the surviving member in `dir` into an error with a hint.
pub(crate) fn survivor_problem(failure: Failure, dir: &Path) -> Problem {
    let class = failure.class;
    let problem = Problem::from(failure);
    match class {
        FailureClass::Locked => problem.hint(
            "stop its server first, but only if a majority of the members is permanently lost",
        ),
        FailureClass::Identity => problem.hint("recover from another member"),
        FailureClass::Corrupt => problem.hint(format!(
            "recover from another member or restore a backup. If those may lack writes, save what \
             is readable: {}",
            salvage_command_line(dir)
        )),
        _ => with_data_dirs(problem, dir),
    }
}

/// Asks the user to confirm the recovery, unless `--yes` was given. Fails if there is no terminal
/// to ask on.
fn confirm_recovery(args: &RecoverArgs, output: &Printer) -> Result<(), Problem> {
    if args.yes {
        return Ok(());
    }
    if !can_confirm(output) {
        let revisions = match args.revisions.to_revision {
            Some(revision) => format!(" --to-revision {revision}"),
            None if args.revisions.keep_revisions => " --keep-revisions".into(),
            None => String::new(),
        };
        let bump = match args.revisions.bump.bump_revision {
            Some(amount) => format!(" --bump-revision {amount}"),
            None => String::new(),
        };
        let what = "cannot ask for confirmation in non-interactive mode; nothing was changed";
        let command = recover_command_line(&args.dir.display().to_string());
        return Err(Problem::usage(what)
            .hint(format!("to confirm on the command line: {command}{revisions}{bump} --yes")));
    }

    confirm("Start a new cluster from this member?")
}
