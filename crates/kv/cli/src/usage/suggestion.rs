//! Suggests the command that the user probably meant, searching the whole command tree.
//!
//! Suggestions are computed from the names and descriptions of the commands, so there is no list to
//! maintain:
//!
//! | typed | suggested | because |
//! |---|---|---|
//! | `restore` | `backup restore` | another group has a command with this name |
//! | `snapshot save` | `backup save` | `snapshot` is in the group `backup`, which also has `save` |
//! | `backup list` | `backup ls` | the description of `ls` begins with "List" |
//! | `member promote` | `member add` | the description of `add` continues with "or promote" |
//! | `statsu` | `status` | the spelling is similar |

use clap::Command;
use strsim::osa_distance;

/// The maximum number of commands to suggest. If more commands match, the hint points to the help
/// instead.
const SUGGESTIONS_MAX: usize = 4;

/// A command in the command tree, together with the command-line words that follow its name.
#[derive(Clone)]
pub(crate) struct Position<'a> {
    pub(crate) command: &'a Command,
    /// The command names from the top level down to this command. Empty for the root.
    path: Vec<&'a str>,
    pub(crate) rest: &'a [String],
}

/// How closely a word matches a command, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Likeness {
    SameName,
    /// The word is a prefix of one part of the name, or is a verb of the description.
    SameMeaning,
    /// The word is this edit distance away from the name.
    Typo(usize),
}

impl<'a> Position<'a> {
    /// Walks down the command tree for as long as the words name subcommands. Global options such
    /// as `-o json` are skipped.
    pub(crate) fn of(root: &'a Command, words: &'a [String]) -> Self {
        let mut position = Self { command: root, path: Vec::new(), rest: words };
        while let Some((word, rest)) = position.rest.split_first() {
            if let Some(command) = position.command.find_subcommand(word) {
                position.command = command;
                position.path.push(command.get_name());
                position.rest = rest;
            } else if let Some(values) = values_after_global_option(root, word) {
                position.rest = rest.get(values..).unwrap_or_default();
            } else {
                break;
            }
        }
        position
    }

    /// Returns the full name of the command, such as `raft backup restore`.
    pub(crate) fn name(&self) -> String {
        [&["raft"][..], &self.path].concat().join(" ")
    }

    /// Returns the hint for a command line whose next word is not a subcommand of this command.
    pub(crate) fn hint_command(&self, root: &'a Command) -> String {
        let mut names: Vec<String> = self.meant_commands(root).iter().map(Position::name).collect();
        if names.is_empty()
            && let Some(word) = self.rest.first()
        {
            let commands = commands_with_option(root, word);
            names = commands.iter().map(|it| format!("{} --{word}", it.name())).collect();
        }
        if names.is_empty() || names.len() > SUGGESTIONS_MAX {
            return format!("for usage, run: {} -h", self.name());
        }
        format!("did you mean {}?", names.join(" or "))
    }

    /// Returns the best matches for the remaining words. The first word is matched against all
    /// commands, and each later word narrows a single match down within its group.
    fn meant_commands(&self, root: &'a Command) -> Vec<Self> {
        let all = all_commands(root);
        let mut words = self.rest.iter().take_while(|word| !word.starts_with('-'));
        let Some(first) = words.next() else { return Vec::new() };
        let mut meant = best_matches(&all, first, &self.path);
        for word in words {
            let [only] = meant.as_slice() else { break };
            let group = if only.command.has_subcommands() {
                only.path.as_slice()
            } else if only.path.len() > 1 && only.command.get_positionals().next().is_none() {
                // This command takes no positional arguments, so the word may name a sibling.
                &only.path[..only.path.len() - 1]
            } else {
                break;
            };
            let mut members = all.clone();
            members.retain(|it| it.is_in(group));
            let better = best_matches(&members, word, group);
            if better.is_empty() {
                break;
            }
            meant = better;
        }
        meant
    }

    /// Returns `true` if the command is a direct subcommand of the group.
    fn is_in(&self, group: &[&str]) -> bool {
        self.path.split_last().is_some_and(|(_, parent)| parent == group)
    }
}

/// If `word` is a global option, returns how many of the following words (0 or 1) are its value.
fn values_after_global_option(root: &Command, word: &str) -> Option<usize> {
    for option in root.get_arguments().filter(|option| option.is_global_set()) {
        let long = option.get_long().map(|name| format!("--{name}"));
        let short = option.get_short().map(|letter| format!("-{letter}"));
        for flag in [long, short].into_iter().flatten() {
            if let Some(value) = word.strip_prefix(&flag) {
                return Some(usize::from(value.is_empty()));
            }
        }
    }
    None
}

/// Returns all commands below the root in breadth-first order.
fn all_commands(root: &Command) -> Vec<Position<'_>> {
    let mut all = vec![Position { command: root, path: Vec::new(), rest: &[] }];
    let mut next = 0;
    while let Some(parent) = all.get(next).cloned() {
        for command in parent.command.get_subcommands() {
            let path = [&parent.path[..], &[command.get_name()]].concat();
            all.push(Position { command, path, rest: &[] });
        }
        next += 1;
    }
    all.split_off(1)
}

/// Returns the commands that match `word` best. `group` is the path of the command after which the
/// user typed the word.
fn best_matches<'a>(commands: &[Position<'a>], word: &str, group: &[&str]) -> Vec<Position<'a>> {
    let word = word.to_lowercase();
    let rank = |candidate: &Position<'_>| {
        let likeness = likeness(candidate.command, &word)?;
        let is_typo = matches!(likeness, Likeness::Typo(_));
        // Prefer commands in the group that the user chose, unless they only match as a typo.
        let is_elsewhere = candidate.path == group || !candidate.path.starts_with(group);
        Some((is_typo, is_elsewhere, likeness))
    };
    let Some(best) = commands.iter().filter_map(rank).min() else { return Vec::new() };
    let mut matches = commands.to_vec();
    matches.retain(|candidate| rank(candidate) == Some(best));
    matches
}

fn likeness(command: &Command, word: &str) -> Option<Likeness> {
    let name = command.get_name();
    let about = command.get_about().map(ToString::to_string).unwrap_or_default().to_lowercase();
    let is_verb = has_verb(&about, word);
    // Treat an abbreviated name as an exact match, for example `del` for "delete".
    if name == word || is_verb && word.starts_with(name) {
        return Some(Likeness::SameName);
    }
    let is_part = word.len() > 2 && name.split('-').any(|part| part.starts_with(word));
    if is_verb || is_part {
        return Some(Likeness::SameMeaning);
    }
    // Allow only one edit for a short word, because two edits would match almost any short command.
    let edits_max = if word.len() > 4 { 2 } else { 1 };
    let edits = osa_distance(name, word);
    (edits <= edits_max).then_some(Likeness::Typo(edits))
}

/// Returns `true` if a clause of the lowercase description begins with `verb`. For example, "add a
/// server, or promote a learner" has the verbs "add" and "promote".
fn has_verb(about: &str, verb: &str) -> bool {
    let mut clauses = about.split(", or ").flat_map(|clause| clause.split(": "));
    clauses.any(|clause| clause.replace([' ', ','], "-").starts_with(&format!("{verb}-")))
}

/// Returns the commands that have a long option with this name.
pub(super) fn commands_with_option<'a>(root: &'a Command, word: &str) -> Vec<Position<'a>> {
    let mut commands = all_commands(root);
    commands.retain(|it| it.command.get_arguments().any(|arg| arg.get_long() == Some(word)));
    commands
}
