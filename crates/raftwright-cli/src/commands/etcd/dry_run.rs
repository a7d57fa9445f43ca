//! `etcd --dry-run`: reports what would keep the server from starting in place of etcd.

use raftwright_service::{Config, DryRun, dry_run};
use serde_json::json;

use crate::commands::server::errors::service_problem;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;
use crate::route::Route;

/// The lines of the report, and the problems among them.
struct Report<'a> {
    output: &'a Printer,
    problems: Vec<Problem>,
}

/// Prints the report. `notes` are the messages about the flags that the server would log.
pub(super) fn run(config: &Config, notes: &[String], output: &Printer) -> Result<(), Problem> {
    let mut report = Report { output, problems: Vec::new() };
    let problem = |error| service_problem(error, config, &Route::default());
    for note in notes {
        match note.strip_prefix("warning: ") {
            Some(warning) => report.line("warning", warning)?,
            None => report.line("note", note)?,
        }
    }

    let DryRun { configuration, data } = dry_run(config);
    match configuration {
        Ok(()) => report.line("ok", "the settings and the certificates are valid")?,
        Err(error) => report.fail(problem(error))?,
    }
    let dir = config.data_dir.display();
    match data {
        Some(Ok(preview)) => {
            for fact in preview.facts {
                report.line("ok", &format!("{dir}: {fact}"))?;
            }
            for warning in preview.warnings {
                report.line("warning", &warning)?;
            }
        }
        Some(Err(error)) => report.fail(problem(error))?,
        None => report.fail(
            Problem::new(Exit::NotFound, format!("{dir} has no data that this user can read"))
                .hint("use etcd's --data-dir, and run this as the user that runs etcd"),
        )?,
    }

    match report.problems.first() {
        Some(first) => {
            Err(Problem::failed_check(first.exit, "the server is not ready to replace etcd"))
        }
        None => report.line("ok", "the server can start here; nothing was changed"),
    }
}

impl Report<'_> {
    fn line(&self, result: &str, text: &str) -> Result<(), Problem> {
        self.output
            .write_line(&format!("{result:<8}{text}"), json!({ "result": result, "text": text }))
    }

    fn fail(&mut self, problem: Problem) -> Result<(), Problem> {
        self.line("FAILED", &problem.what)?;
        if let Some(hint) = &problem.hint {
            self.line("hint", hint)?;
        }
        self.problems.push(problem);
        Ok(())
    }
}
