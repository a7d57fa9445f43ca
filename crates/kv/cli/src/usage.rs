//! Turns clap's parse errors into the same form as all other errors: a one-line message and a hint.
//!
//! The message comes from clap. The hint comes from this module, which recognizes mistakes that
//! clap cannot, such as using a classic flag after a subcommand:
//!
//! ```text
//! $ raft server -c :9990
//! error: unexpected argument '-c' found
//! hint: with raft server, use --cluster
//! ```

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

/// Flags that have different names in the two syntaxes, as (classic name, subcommand name).
const OTHER_SYNTAX: &[(&str, &str)] =
    &[("-S", "--endpoints"), ("-c", "--cluster"), ("-p", "--listen")];

/// The valid values of `-C`.
pub(crate) const CLASSIC_COMMANDS: [&str; 3] = ["clientcommand", "addserver", "removeserver"];

/// Words that users may type for `-C`, each with the value to suggest.
const SYNONYMS: &[(&str, &str)] = &[
    ("add", "addserver"),
    ("addpeer", "addserver"),
    ("append", "clientcommand"),
    ("command", "clientcommand"),
    ("client", "clientcommand"),
    ("remove", "removeserver"),
    ("removepeer", "removeserver"),
];

/// Converts a clap error into an error message with a hint. `args` are the arguments after the name
/// of the binary, and `root` is the definition of the command line.
pub fn describe_parse_error(error: &Error, args: &[OsString], root: &Command) -> Problem {
    // Some value parsers already return a complete `Problem`.
    if let Some(problem) = error.source().and_then(|source| source.downcast_ref::<Problem>()) {
        return problem.clone();
    }
    let args: Vec<String> = args.iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let position = Position::of(root, &args);
    let command = position.command;
    let path = position.name();
    if let Some(what) = describe_invalid_variable(error, command) {
        return Problem::usage(what);
    }
    let hint = hint_quotes(error, &args)
        .or_else(|| hint_other_command(error, root, &position))
        .or_else(|| hint_other_syntax(error, &path, &args))
        .or_else(|| hint_two_dashes(error, command, &args))
        .or_else(|| hint_missing_subcommand(error, root, &path))
        .or_else(|| hint_flag_of_etcd(error, &path))
        .or_else(|| hint_similar_name(error))
        .unwrap_or_else(|| format!("for usage, run: {path} -h"));
    Problem::usage(parser_message(error)).hint(hint)
}

/// If an invalid value came from an environment variable, returns a message that names the
/// variable. clap's own message would name a flag that the user never typed.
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

/// Returns the value of the classic flag `-C` that the user most likely meant by `text`, or `None`
/// if no value is similar.
pub fn closest_classic_command(text: &str) -> Option<&'static str> {
    let text = text.to_lowercase().replace(['-', '_', ' '], "");
    if let Some(nearest) = CLASSIC_COMMANDS.into_iter().min_by_key(|name| levenshtein(name, &text))
        && levenshtein(nearest, &text) <= 2
    {
        return Some(nearest);
    }
    SYNONYMS.iter().find(|(name, _)| *name == text).map(|(_, ours)| *ours)
}

/// Returns clap's error message as a single line.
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

/// Returns the unknown subcommand or flag that caused the error.
fn invalid_argument(error: &Error) -> Option<String> {
    let kind = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return None,
    };
    error.get(kind).map(ToString::to_string)
}

/// Returns a hint if the user probably forgot to quote a value that contains spaces.
fn hint_quotes(error: &Error, args: &[String]) -> Option<String> {
    let stray = invalid_argument(error)?;
    let takes_text = args.iter().any(|arg| ["-m", "-c", "-S"].contains(&arg.as_str()))
        || args.windows(2).any(|words| words == ["log", "append"]);
    (takes_text && !stray.starts_with('-'))
        .then(|| "quote values that contain spaces: -m 'I like beer.', -c ':9990, :9991'".into())
}

/// Returns a hint if the unknown word appears where a subcommand is expected.
fn hint_other_command(error: &Error, root: &Command, position: &Position<'_>) -> Option<String> {
    let word = invalid_argument(error).filter(|word| !word.starts_with('-'))?;
    let is_in_place_of_command =
        position.command.has_subcommands() && position.rest.first() == Some(&word);
    is_in_place_of_command.then(|| position.hint_command(root))
}

/// Returns a hint for a flag from the other syntax: a classic flag after a subcommand, or a
/// subcommand's flag among classic flags.
fn hint_other_syntax(error: &Error, path: &str, args: &[String]) -> Option<String> {
    let flag = invalid_argument(error)?;
    let has_subcommand = path != "raft";
    if has_subcommand && flag == "-m" {
        return Some("give the message without a flag: raft log append 'I like beer.'".into());
    }
    let is_classic =
        ["-C", "-c", "-p", "-S", "-m"].iter().any(|classic| args.iter().any(|arg| arg == classic));
    for (classic, modern) in OTHER_SYNTAX {
        if has_subcommand && flag == *classic {
            return Some(format!("with {path}, use {modern}"));
        }
        if !has_subcommand && is_classic && flag == *modern {
            return Some(format!("the classic flag is {classic}"));
        }
    }
    None
}

/// Returns a hint for a long option with a single dash, such as `-endpoints`, which clap parses as
/// a series of short options.
fn hint_two_dashes(error: &Error, command: &Command, args: &[String]) -> Option<String> {
    let letter = invalid_argument(error).filter(|flag| flag.len() == 2 && flag.starts_with('-'))?;
    let word = args.iter().find(|arg| arg.len() > 2 && arg.starts_with(&letter))?;
    let name = word.trim_start_matches('-').split('=').next().unwrap_or_default();
    let all = command.get_subcommands().chain([command]);
    let known = all.flat_map(Command::get_arguments).any(|arg| arg.get_long() == Some(name));
    known.then(|| format!("a long option has two dashes: --{name}"))
}

/// Returns a hint if an etcd flag was passed to `raft server` or to the classic syntax. This takes
/// precedence over clap's suggestion, because one of our flags with a similar name may mean
/// something else.
fn hint_flag_of_etcd(error: &Error, path: &str) -> Option<String> {
    let flag = invalid_argument(error).filter(|_| ["raft", "raft server"].contains(&path))?;
    table::find(flag.strip_prefix("--")?)?;
    Some("this is an etcd flag; to use etcd's flags, run raft etcd".into())
}

/// Returns a hint with clap's suggestion for a misspelled name, and the list of possible values.
fn hint_similar_name(error: &Error) -> Option<String> {
    let kinds =
        [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::SuggestedValue];
    let found = kinds.iter().find_map(|kind| match error.get(*kind)? {
        ContextValue::String(name) => Some(name.clone()),
        ContextValue::Strings(names) => names.first().cloned(),
        _ => None,
    });
    // Never suggest one-letter long options such as `--p`. They only exist for compatibility with
    // Go's flag syntax.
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

/// Returns a hint for an option that belongs to a subcommand but was given without one.
fn hint_missing_subcommand(error: &Error, root: &Command, path: &str) -> Option<String> {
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
