//! `raft help`: prints the help for a command, and generates the manual pages and shell
//! completions.

mod manual;
mod overview;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Command};

use crate::context::Context;
use crate::errors::Problem;
use crate::usage::Position;

pub(crate) use overview::with_overview;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct HelpArgs {
    /// Command to describe, for example: backup restore [default: an overview of all commands]
    #[arg(value_name = "COMMAND", conflicts_with_all = ["man", "completions"])]
    words: Vec<String>,
    /// Write all manual pages to DIR, creating it if necessary. Without DIR, print the main page
    #[arg(long, value_name = "DIR", conflicts_with = "completions")]
    #[expect(clippy::option_option, reason = "this is how clap declares an optional value")]
    man: Option<Option<PathBuf>>,
    /// Generate the completion script for a shell
    #[arg(long, value_name = "SHELL")]
    completions: Option<manual::Shell>,
}

impl HelpArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let root = (context.definition)();
        let output = &context.output;
        if let Some(dir) = &self.man {
            return manual::write_man_pages(root, dir.as_deref(), output);
        }
        if let Some(shell) = self.completions {
            let script = manual::completion_script(shell, root);
            return output.write_text(&String::from_utf8_lossy(&script));
        }
        if self.words.is_empty() {
            return output.write_text(&with_overview(root).render_help().ansi().to_string());
        }
        let position = Position::of(&root, &self.words);
        if let Some(word) = position.rest.first() {
            let what = format!("{} has no command '{word}'", position.name());
            return Err(Problem::usage(what).hint(position.hint_command(&root)));
        }
        // `raft etcd` parses its flags without clap, so it has its own help text.
        if position.name() == "raft etcd" {
            return output.write_text(&super::etcd::help());
        }
        // Let clap parse `COMMAND --help`, so that both ways of asking print exactly the same text.
        // clap returns the help as an error.
        let line = format!("{} --help", position.name());
        let help = root
            .try_get_matches_from(line.split(' '))
            .expect_err("clap reports --help as an error");
        output.write_text(&help.render().ansi().to_string())
    }
}

/// Rewrites `raft backup help restore` to `raft help backup restore`. `args[0]` is the name of the
/// binary.
///
/// clap could add a `help` subcommand to each group, but then the manual pages and the completions
/// would repeat the whole command tree.
pub(crate) fn move_help_to_front(root: &Command, args: &mut Vec<OsString>) {
    let words: Vec<String> = args.iter().skip(1).map(|arg| arg.to_string_lossy().into()).collect();
    let position = Position::of(root, &words);
    // After a command that has no subcommands, `help` is an ordinary argument, as in
    // `raft get help`.
    if position.command.has_subcommands() && position.rest.first().is_some_and(|it| it == "help") {
        let help = args.remove(args.len() - position.rest.len());
        args.insert(1, help);
    }
}
