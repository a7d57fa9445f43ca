//! Errors for command lines that do not parse, in the same form as all other errors: failure,
//! cause, next step.
//!
//! The parser reports the error. The hint is often the name of the same option in the program's
//! other syntax (with or without a verb), which the parser does not know.

mod suggestion;

use std::error::Error as _;
use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Error};
use strsim::levenshtein;

use crate::commands::etcd::table;
use crate::errors::Problem;
use suggestion::commands_with_option;

pub(crate) use suggestion::Position;

/// Flags that differ between the two syntaxes: the classic name, and the name with a subcommand.
const OTHER_SYNTAX: &[(&str, &str)] =
    &[("-S", "--endpoints"), ("-c", "--cluster"), ("-p", "--listen")];

/// Values of `-C`.
pub(crate) const CLASSIC_COMMANDS: [&str; 3] = ["clientcommand", "addserver", "removeserver"];

/// Other names for the values of `-C`.
const SYNONYMS: &[(&str, &str)] = &[
    ("add", "addserver"),
    ("addpeer", "addserver"),
    ("append", "clientcommand"),
    ("command", "clientcommand"),
    ("client", "clientcommand"),
    ("remove", "removeserver"),
    ("removepeer", "removeserver"),
];

/// Describes an error of the command line parser. `args` are the words after the program's name.
pub fn describe_parse_error(error: &Error, args: &[OsString], root: &Command) -> Problem {
    // Some parsers of values describe their errors completely.
    if let Some(problem) = error.source().and_then(|source| source.downcast_ref::<Problem>()) {
        return problem.clone();
    }
    let args: Vec<String> = args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let position = Position::of(root, &args);
    let (command, path) = (position.command, position.name());
    if let Some(what) = describe_invalid_variable(error, command) {
        return Problem::usage(what);
    }
    let hint = hint_quotes(error, &args)
        .or_else(|| hint_other_command(error, root, &position))
        .or_else(|| hint_other_syntax(error, &path, &args))
        .or_else(|| hint_two_dashes(error, command, &args))
        .or_else(|| hint_verb_of_option(error, root, &path))
        .or_else(|| hint_flag_of_etcd(error, &path))
        .or_else(|| hint_similar_name(error))
        .unwrap_or_else(|| format!("for the usage: {path} -h"));
    Problem::usage(parser_message(error)).hint(hint)
}

/// Names the variable that an invalid value is from. The parser would name a flag that nobody has typed.
fn describe_invalid_variable(error: &Error, command: &Command) -> Option<String> {
    let usage = error.get(ContextKind::InvalidArg)?.to_string();
    let flag = usage.trim_start_matches('-').split(' ').next();
    let name = command.get_arguments().find(|arg| arg.get_long() == flag)?.get_env()?.to_str()?;
    let value = error.get(ContextKind::InvalidValue)?.to_string();
    let why = match error.source() {
        Some(why) => why.to_string(),
        None => format!("expected one of {}", error.get(ContextKind::ValidValue)?),
    };
    (std::env::var(name).ok()? == value)
        .then(|| format!("{name}='{value}' in the environment: {why}"))
}

/// Returns the valid value of the classic flag `-C` that is closest to `text`.
pub fn closest_classic_command(text: &str) -> Option<&'static str> {
    let text = text.to_lowercase().replace(['-', '_', ' '], "");
    let near = CLASSIC_COMMANDS.iter().min_by_key(|name| levenshtein(name, &text));
    let near = near.filter(|name| levenshtein(name, &text) <= 2).copied();
    near.or_else(|| SYNONYMS.iter().find(|(name, _)| *name == text).map(|(_, ours)| *ours))
}

/// Returns the error text of the command line parser on one line.
fn parser_message(error: &Error) -> String {
    let text = error.to_string();
    let first = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
    match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::Strings(missing)) => {
            format!("{} {}", first.trim_end_matches(':'), missing.join(", "))
                .replace("the following required arguments were not provided", "missing:")
        }
        _ => first.into(),
    }
}

/// Returns the unknown verb or flag that a parser error is about.
fn invalid_argument(error: &Error) -> Option<String> {
    let kind = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return None,
    };
    error.get(kind).map(ToString::to_string)
}

/// Returns a hint for a likely mistake on the command line: spaces without quotes.
fn hint_quotes(error: &Error, args: &[String]) -> Option<String> {
    let stray = invalid_argument(error)?;
    let takes_text = args.iter().any(|arg| ["-m", "-c", "-S"].contains(&arg.as_str()))
        || args.windows(2).any(|words| words == ["log", "append"]);
    (takes_text && !stray.starts_with('-'))
        .then(|| "quote values that contain spaces: -m 'I like beer.', -c ':9990, :9991'".into())
}

/// Returns a hint for a word that is not a command at its position.
fn hint_other_command(error: &Error, root: &Command, position: &Position<'_>) -> Option<String> {
    let word = invalid_argument(error).filter(|word| !word.starts_with('-'))?;
    let is_in_place_of_command =
        position.command.has_subcommands() && position.rest.first() == Some(&word);
    is_in_place_of_command.then(|| position.hint_command(root))
}

/// Returns a hint for a flag that belongs to the other syntax: a classic flag after a verb, or the
/// reverse.
fn hint_other_syntax(error: &Error, path: &str, args: &[String]) -> Option<String> {
    let flag = invalid_argument(error)?;
    let has_verb = path != "raft";
    if has_verb && flag == "-m" {
        return Some("give the message without a flag: raft log append 'I like beer.'".into());
    }
    let is_classic =
        ["-C", "-c", "-p", "-S", "-m"].iter().any(|classic| args.iter().any(|arg| arg == classic));
    OTHER_SYNTAX.iter().find_map(|(classic, modern)| match has_verb {
        true if flag == *classic => Some(format!("with {path}, use {modern}")),
        false if flag == *modern && is_classic => Some(format!("the classic flag is {classic}")),
        _ => None,
    })
}

/// Returns a hint for a long option with one dash, such as `-endpoints`, which is parsed as
/// letters.
fn hint_two_dashes(error: &Error, command: &Command, args: &[String]) -> Option<String> {
    let letter = invalid_argument(error).filter(|flag| flag.len() == 2 && flag.starts_with('-'))?;
    let word = args.iter().find(|arg| arg.len() > 2 && arg.starts_with(&letter))?;
    let name = word.trim_start_matches('-').split('=').next().unwrap_or_default();
    let all = command.get_subcommands().chain([command]);
    let known = all.flat_map(Command::get_arguments).any(|arg| arg.get_long() == Some(name));
    known.then(|| format!("a long option has two dashes: --{name}"))
}

/// Returns a hint for a flag of etcd that was given to a server. A flag with a similar name would mean something
/// else.
fn hint_flag_of_etcd(error: &Error, path: &str) -> Option<String> {
    let flag = invalid_argument(error).filter(|_| ["raft", "raft server"].contains(&path))?;
    table::find(flag.strip_prefix("--")?)?;
    Some("this is a flag of etcd: to use those, run raft etcd".into())
}

/// Returns a hint with the name that the parser suggests for a misspelt one, and the possible
/// values.
fn hint_similar_name(error: &Error) -> Option<String> {
    let kinds =
        [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedValue];
    let found = kinds.iter().find_map(|kind| match error.get(*kind)? {
        ContextValue::String(name) => Some(name.clone()),
        ContextValue::Strings(names) => names.first().cloned(),
        _ => None,
    });
    // Long options of one letter, such as `--p`, exist for users of Go programs and are never
    // suggested.
    let found = found.filter(|name| !(name.starts_with("--") && name.len() == 3));
    let values = match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) if !values.is_empty() => {
            Some(format!("possible values: {}", values.join(", ")))
        }
        _ => None,
    };
    match (found, values) {
        (Some(found), Some(values)) => Some(format!("did you mean {found}? {values}")),
        (Some(found), None) => Some(format!("did you mean {found}?")),
        (None, values) => values,
    }
}

/// Returns a hint for a verb's option that was given without the verb.
fn hint_verb_of_option(error: &Error, root: &Command, path: &str) -> Option<String> {
    let flag = invalid_argument(error).filter(|_| path == "raft")?;
    let name = flag.strip_prefix("--")?;
    match commands_with_option(root, name).as_slice() {
        [] => None,
        [only] => Some(format!("this is an option of {}", only.name())),
        [first, second] => {
            Some(format!("this is an option of {} and {}", first.name(), second.name()))
        }
        [first, ..] => {
            Some(format!("this is an option of several commands, such as {}", first.name()))
        }
    }
}
