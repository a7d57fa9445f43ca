//! Environment variables. The parser reads most of them. Those that count only in some cases, such as `ETCDCTL_*`, are
//! read where that is known.

use std::collections::BTreeSet;
use std::env;
use std::path::PathBuf;

use clap::{Arg, Command};
use strsim::levenshtein;

use crate::errors::Problem;
use crate::values::parse_boolean_variable;

/// Variables that belong to no option: the secret.
const WITHOUT_OPTION: [&str; 1] = ["RAFT_SECRET"];

/// Returns a warning for each variable that looks like a setting, but that `raft server` does not read. `root` is
/// the definition of the command line.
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
            _ if ["RAFT_BACKUP_DIR", "RAFT_BACKUPS_KEPT"].contains(&name.as_str()) => {
                "the hourly backup is gone; set RAFT_BACKUP and RAFT_BACKUP_RETENTION".into()
            }
            Some(near) if levenshtein(near, name) <= 2 => format!("did you mean {near}?"),
            _ => "raft server -h lists the variables".into(),
        };
        format!("warning: {name} is ignored: {hint}")
    };
    let is_setting = |name: &&String| name.starts_with("RAFT_") || name.starts_with("ETCD_");
    names.difference(&known).filter(is_setting).map(warning).collect()
}

/// Returns the variables of a command and its subcommands. Those that the parser does not read are in the help.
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

/// Makes the parser take empty variables for unset ones, as files of settings often have them.
pub(crate) fn without_empty_variables(command: Command) -> Command {
    let is_empty = |arg: &Arg| arg.get_env().and_then(env::var_os).is_some_and(|it| it.is_empty());
    command
        .mut_args(|arg| if is_empty(&arg) { arg.env(None) } else { arg })
        .mut_subcommands(without_empty_variables)
}

/// Returns `true` if a variable that replaces a flag without a value is set to true.
pub(crate) fn is_on(name: &str) -> Result<bool, Problem> {
    Ok(or_variable(None, name, parse_boolean_variable)?.unwrap_or(false))
}

/// Returns `given`, or else the value of an environment variable, unless that is unset or empty.
pub(crate) fn or_variable<T>(
    given: Option<T>,
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, Problem> {
    let text = env::var_os(name).filter(|text| given.is_none() && !text.is_empty());
    let Some(text) = text else { return Ok(given) };
    let text = text.to_string_lossy();
    let problem = |why| Problem::usage(format!("{name}='{text}' in the environment: {why}"));
    parse(&text).map(Some).map_err(problem)
}

/// Returns `given`, or else the path in an environment variable, unless that is unset or empty.
pub(crate) fn or_path_variable(given: Option<PathBuf>, name: &str) -> Option<PathBuf> {
    given.or_else(|| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from))
}
