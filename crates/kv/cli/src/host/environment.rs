//! Helpers for environment variables.
//!
//! clap reads most variables itself. Variables that only apply in some situations, such as
//! `ETCDCTL_*`, are read with the functions here by the code that knows whether they apply.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, Command};
use strsim::levenshtein;

use crate::errors::Problem;
use crate::values::parse_boolean_variable;

/// Variables that have no corresponding flag.
const WITHOUT_OPTION: [&str; 2] = ["RAFT_SECRET", "RAFT_SERVER_USERS"];

/// Returns a warning for each `RAFT_*` or `ETCD_*` variable in the environment that no command
/// reads, which is usually a mistake. `root` is the clap definition of the command line.
pub(crate) fn ignored_variables(root: &Command) -> Vec<String> {
    let mut known = variables_of(root);
    known.extend(WITHOUT_OPTION.map(String::from));
    let names: BTreeSet<String> =
        env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
    let warning = |name: &String| {
        let hint = match known.iter().min_by_key(|known| levenshtein(known, name)) {
            _ if name.starts_with("ETCD_") => {
                "to use etcd's variables and flags, run raft etcd".into()
            }
            Some(near) if levenshtein(near, name) <= 2 => format!("did you mean {near}?"),
            _ => "raft server --help lists the variables".into(),
        };
        format!("warning: {name} is ignored: {hint}")
    };
    let is_setting = |name: &&String| name.starts_with("RAFT_") || name.starts_with("ETCD_");
    names.difference(&known).filter(is_setting).map(warning).collect()
}

/// Returns the variables of a command and its subcommands. Variables that clap does not read itself
/// are found by the `[env: NAME=]` marker in the help text.
fn variables_of(command: &Command) -> BTreeSet<String> {
    let own = command.get_arguments().filter_map(|argument| match argument.get_env() {
        Some(name) => Some(name.to_str()?.to_owned()),
        None => {
            let help = argument.get_help()?.to_string();
            Some(help.split_once("[env: ")?.1.split_once('=')?.0.to_owned())
        }
    });
    own.chain(command.get_subcommands().flat_map(variables_of)).collect()
}

/// Makes clap treat empty variables as unset, because environment files often contain lines such as
/// `RAFT_JOIN=`.
pub(crate) fn without_empty_variables(command: Command) -> Command {
    let is_empty = |arg: &Arg| arg.get_env().and_then(env::var_os).is_some_and(|it| it.is_empty());
    command
        .mut_args(|arg| if is_empty(&arg) { arg.env(None) } else { arg })
        .mut_subcommands(without_empty_variables)
}

/// Returns the value of the variable `name`. An empty variable counts as unset.
pub(crate) fn non_empty_variable(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns `true` if the boolean variable `name` is set to true.
pub(crate) fn is_on(name: &str) -> Result<bool, Problem> {
    Ok(or_variable(None, name, parse_boolean_variable)?.unwrap_or(false))
}

/// Returns `given` if it is `Some`. Otherwise parses the variable `name`, and returns `None` if the
/// variable is unset or empty.
pub(crate) fn or_variable<T>(
    given: Option<T>,
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, Problem> {
    if given.is_some() {
        return Ok(given);
    }
    let Some(value) = non_empty_variable(name) else { return Ok(None) };
    let text = value.to_string_lossy();
    let problem = |why| Problem::usage(format!("{name}='{text}' in the environment: {why}"));
    parse(&text).map(Some).map_err(problem)
}

/// Returns `given` if it is `Some`, and otherwise the path in the variable `name`. An empty
/// variable counts as unset.
pub(crate) fn or_path_variable(given: Option<PathBuf>, name: &str) -> Option<PathBuf> {
    given.or_else(|| non_empty_variable(name).map(PathBuf::from))
}
