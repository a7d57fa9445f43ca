//! Checks that every `raft` command mentioned in a document, a hint or a script exists.

use clap::{Command, CommandFactory};
use raftwright_cli::Cli;
use raftwright_lab::LabCommands;

use crate::tree::{Finding, Tree};

/// If `raft` follows one of these strings, it starts a command line. Elsewhere, it may be an
/// ordinary word in a sentence.
const BEFORE_COMMAND: &[&str] = &["`", "$ ", ": ", "| ", "&& ", " -- ", "run ", "see "];

/// Strings that look like commands, but are titles and hash domains of the data formats. The
/// reference pages quote them.
const NOT_COMMANDS: &[&str] = &[
    "raft client id",
    "raft cluster id",
    "raft data directory",
    "raft number of a user",
    "raft shared secret",
    "raft starts",
    "raft user with",
];

/// Checks that every command line that begins with `raft` uses an existing subcommand.
///
/// The changelog is exempt, because it describes earlier versions.
pub(crate) fn named_subcommands_exist(tree: &Tree) -> Vec<Finding> {
    let root = Cli::<LabCommands>::command();
    let mut findings = Vec::new();
    for (path, text) in tree.files_but_tidy().filter(|(path, _)| *path != "CHANGELOG.md") {
        for (at, _) in text.match_indices("raft") {
            let (before, line) = text.split_at(at);
            let is_inside_word = before.ends_with(|c: char| is_in_name(c) || c == '/');
            if is_inside_word || NOT_COMMANDS.iter().any(|title| line.starts_with(title)) {
                continue;
            }
            if let Some(name) = unknown_command(&root, before, &line["raft".len()..]) {
                findings.push(Finding {
                    path: path.to_owned(),
                    line: before.matches('\n').count() + 1,
                    what: format!("`{name}` is not a command"),
                    why: "readers copy the commands",
                    remedy: "run it to get a suggestion, or see `raft help`".to_owned(),
                });
            }
        }
    }
    findings
}

/// Looks up the words after `raft` in the tree of subcommands. If a word is wrong, returns the
/// command line up to and including that word.
fn unknown_command(root: &Command, before: &str, mut rest: &str) -> Option<String> {
    let is_quoted = before.ends_with('`');
    let is_command_line = BEFORE_COMMAND.iter().any(|text| before.ends_with(text));
    let mut command = root;
    let mut name = "raft".to_owned();
    while command.has_subcommands() {
        let word;
        (word, rest) = next_word(rest, is_quoted)?;
        let is_first = name == "raft";
        name = format!("{name} {word}");
        if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
            continue;
        }
        // An unknown word is not always a mistake. Ordinary prose may follow `raft` itself, or a
        // command such as `raft dev` that needs no subcommand.
        let must_be_command = if is_first { is_command_line } else { is_quoted };
        let is_wrong = must_be_command
            || command.is_subcommand_required_set()
            || is_first && has_command_anywhere(root, word);
        return (is_wrong && word != "help").then_some(name);
    }
    None
}

/// Returns the next word and the text after it, or `None` if the word does not start with a
/// lowercase letter as command names do.
///
/// The word may be on the next line if the line ends with a backslash, or if the command is in
/// backticks.
fn next_word(text: &str, is_quoted: bool) -> Option<(&str, &str)> {
    let line_break = if is_quoted { "\n" } else { " \\\n" };
    let text = match text.strip_prefix(line_break) {
        Some(next_line) => next_line.trim_start_matches([' ', '/', '!']),
        None => text.strip_prefix(' ')?,
    };
    let length = text.find(|c| !is_in_name(c)).unwrap_or(text.len());
    text.starts_with(|c: char| c.is_ascii_lowercase()).then(|| text.split_at(length))
}

fn is_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

fn has_command_anywhere(group: &Command, name: &str) -> bool {
    group.get_subcommands().any(|it| it.get_name() == name || has_command_anywhere(it, name))
}
