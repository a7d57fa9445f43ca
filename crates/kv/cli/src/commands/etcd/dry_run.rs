//! `etcd --dry-run`: reports what would keep the server from starting in place of etcd.

use raftwright_server::{Config, DryRun, dry_run};
use serde_json::json;

use crate::commands::server::errors::service_problem;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;
use crate::route::Route;

/// Prints the report. `notes` are the messages about the flags that the server would log.
pub(super) fn run(config: &Config, notes: &[String], output: &Printer) -> Result<(), Problem> {
    let line = |result: &str, text: &str| {
        output.write_line(&format!("{result:<8}{text}"), json!({ "result": result, "text": text }))
    };
    let mut first_exit: Option<Exit> = None;
    let mut fail = |problem: Problem| -> Result<(), Problem> {
        first_exit = first_exit.or(Some(problem.exit));
        line("FAILED", &problem.what)?;
        match &problem.hint {
            Some(hint) => line("hint", hint),
            None => Ok(()),
        }
    };
    let problem = |error| service_problem(error, config, &Route::default());
    for note in notes {
        match note.strip_prefix("warning: ") {
            Some(warning) => line("warning", warning)?,
            None => line("note", note)?,
        }
    }

    let DryRun { configuration, data } = dry_run(config);
    match configuration {
        Ok(()) => line("ok", "the settings and the certificates are valid")?,
        Err(error) => fail(problem(error))?,
    }
    let dir = config.data_dir.display();
    match data {
        Some(Ok(preview)) => {
            for fact in preview.facts {
                line("ok", &format!("{dir}: {fact}"))?;
            }
            for warning in preview.warnings {
                line("warning", &warning)?;
            }
        }
        Some(Err(error)) => fail(problem(error))?,
        None => fail(
            Problem::new(Exit::NotFound, format!("{dir} has no data that this user can read"))
                .hint("use etcd's --data-dir, and run this as the user that runs etcd"),
        )?,
    }

    match first_exit {
        Some(exit) => Err(Problem::failed_check(exit, "the server is not ready to replace etcd")),
        None => line("ok", "the server can start here; nothing was changed"),
    }
}
