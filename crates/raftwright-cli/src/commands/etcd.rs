//! `raft etcd`, and the program called as `etcd`: a server with etcd's command line.
//!
//! `table` says what happens to each flag, `settings` reads the flags, and `translate` builds the
//! configuration of the server from them, with `api` for the settings of etcd's API.

mod api;
mod peers;
mod settings;
pub mod table;
mod translate;

use std::env::{self, consts};

use clap::Args;
use raftwright_etcd::ETCD_VERSION;

use crate::context::Context;
use crate::errors::Problem;
use settings::Settings;

#[derive(Debug, PartialEq, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct EtcdArgs {
    /// Flags of etcd; --help lists them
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
        settings.complete(variables)?;
        let (process, config) = translate::translate(&mut settings, context)?;
        process.run(config, &settings.notes)
    }
}

/// Tools look for a flag at the beginning of a line.
pub(super) fn help() -> String {
    let mut text = "Usage: etcd [FLAGS]\n\nRuns a server of raft. --some-flag is also the variable ETCD_SOME_FLAG.\n".to_owned();
    for row in table::SECURITY.iter().chain(table::OTHERS) {
        text.extend(row.flags().map(|(name, values)| format!("\n  --{name} '{values}'")));
        text += &format!("\n    {:?}: {}.", row.treatment, row.text);
    }
    text + "\n"
}

/// Tools read the first line, and some the others by their position.
fn version() -> String {
    let own = env!("CARGO_PKG_VERSION");
    let os = consts::OS;
    let arch = consts::ARCH;
    let arch = arch.replace("x86_64", "amd64").replace("aarch64", "arm64");
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: raft-{own}\nGo Version: none\nGo OS/Arch: {os}/{arch}\n"
    )
}
