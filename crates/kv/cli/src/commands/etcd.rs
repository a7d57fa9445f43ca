//! `raft etcd`: runs a server that is configured with etcd's flags. The same code runs when the
//! binary is invoked under the name `etcd`.
//!
//! - `table` lists every etcd flag and says whether it is supported, ignored or refused.
//! - `settings` reads the flags from the command line, the environment or a YAML file. `yaml` and
//!   `go_syntax` parse files and values as etcd does.
//! - `translate` builds the server configuration from the flags. It uses `peers` for the cluster
//!   membership flags, and `api` for the flags that configure the client API.
//! - `own_flags` says what replaces each flag of `raft server`.
//! - `dry_run` reports whether the server would start with that configuration.

mod api;
mod dry_run;
mod go_syntax;
mod own_flags;
mod peers;
mod settings;
pub mod table;
mod translate;
mod urls;
mod yaml;

use std::env::{self, consts};

use clap::Args;
use raftwright_etcd_api::ETCD_VERSION;

use crate::context::Context;
use crate::errors::Problem;
use crate::values::parse_boolean_variable;
use settings::Settings;

#[derive(Debug, PartialEq, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct EtcdArgs {
    /// etcd's flags; use --help to list them
    #[arg(value_name = "FLAGS", trailing_var_arg = true, allow_hyphen_values = true)]
    flags: Vec<String>,
}

impl EtcdArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let mut settings = Settings::of_arguments(self.flags)?;
        if settings.is_on("help") || settings.is_on("h") {
            return context.output.write_text(&help());
        }
        if settings.is_on("version") {
            return context.output.write_text(&version());
        }
        let variables = env::vars_os().map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        });
        // A configuration file overrides all other settings, but must not override this one.
        let variables = variables.filter(|(name, _)| name != "ETCD_DRY_RUN");
        let is_dry_run = settings.take_dry_run() || is_dry_run_variable_set();
        settings.complete(variables)?;
        let (process, config) = translate::translate(&mut settings, context)?;
        if is_dry_run || settings.is_on("dry-run") {
            return dry_run::run(&config?, &settings.notes, &context.output);
        }
        process.run(config, &settings.notes)
    }
}

fn is_dry_run_variable_set() -> bool {
    // A misspelled value must not start an import.
    env::var("ETCD_DRY_RUN")
        .is_ok_and(|value| !value.is_empty() && parse_boolean_variable(&value) != Ok(false))
}

/// Returns the output of `etcd --help`. Each flag starts a new line, because tools search the help
/// for the flags that the binary supports.
pub(super) fn help() -> String {
    let mut text = String::from(
        "Usage: etcd [FLAGS]\n\n\
         Runs an etcd-compatible server that is configured with etcd's flags.\n\
         Each flag can also be set in the environment: --some-flag becomes ETCD_SOME_FLAG.\n",
    );
    for row in table::SECURITY.iter().chain(table::OTHERS) {
        text.extend(row.flags().map(|(name, values)| format!("\n  --{name} '{values}'")));
        text += &format!("\n    {:?}: {}.", row.treatment, row.text);
    }
    text + "\n"
}

/// Returns the output of `etcd --version`. It has the same four lines as etcd's, because tools
/// parse the first line, and some find the other lines by position.
fn version() -> String {
    let own = env!("CARGO_PKG_VERSION");
    let os = consts::OS;
    let arch = consts::ARCH.replace("x86_64", "amd64").replace("aarch64", "arm64");
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: raft-{own}\nGo Version: none\nGo OS/Arch: {os}/{arch}\n"
    )
}
