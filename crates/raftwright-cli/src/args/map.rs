//! The command line of `raft put`, `get`, `del`, `cas`, `txn` and `watch`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, value_parser};
use raftwright_protocol::Consistency;

use super::ClientArgs;

/// Help text on the syntax of transactions.
pub(crate) const SCRIPT_HELP: &str = "\
A transaction has one condition or operation per line; # begins a comment. If all conditions are
true, the `then` operations run, otherwise the `else` operations. All changes get one revision:

  if beer = cold                compares the value, byte by byte (=, !=, <, >)
  if wine absent                or exists
  if version beer > 2           or create_revision, mod_revision
  then put beer 'not so cold'
  then del wine/ --prefix
  then get beer
  else get beer

Spaces separate words. Text in '...' is literal. Text in \"...\" can have the escapes \\n, \\r,
\\t, \\\\, \\\" and \\xNN.";

#[derive(Debug, PartialEq, Args)]
pub(crate) struct PutArgs {
    /// Key to set
    pub(crate) key: OsString,
    /// New value (- reads standard input)
    #[arg(allow_hyphen_values = true, required_unless_present = "file", conflicts_with = "file")]
    pub(crate) value: Option<OsString>,
    /// Read the value from a file, unchanged (- is standard input)
    #[arg(long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct GetArgs {
    /// Key to read
    pub(crate) key: OsString,
    /// Read all keys that begin with KEY; an empty KEY selects all keys
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Read at this revision instead of the newest one
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    pub(crate) rev: Option<u64>,
    /// Maximum number of keys
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    /// linearizable: the result includes all completed writes. local: the state of the contacted
    /// server, which may be older; needs no leader
    #[arg(long, value_name = "WHICH", default_value = "linearizable",
          hide_possible_values = true,
          value_parser = consistency_parser())]
    pub(crate) consistency: Consistency,
    /// Return only the keys, not the values
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Write the value to a file, unchanged and without a line feed at the end (- is standard
    /// output)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["prefix", "keys_only", "limit"])]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct DelArgs {
    /// Key to delete
    pub(crate) key: OsString,
    /// Delete all keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct CasArgs {
    /// Key to change
    pub(crate) key: OsString,
    /// Expected current value
    #[arg(allow_hyphen_values = true)]
    pub(crate) old: OsString,
    /// New value (- reads standard input)
    #[arg(allow_hyphen_values = true)]
    pub(crate) new: OsString,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
#[command(after_help = SCRIPT_HELP)]
pub(crate) struct TxnArgs {
    /// File with the transaction (- is standard input)
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct WatchArgs {
    /// Key to watch
    pub(crate) key: OsString,
    /// Watch all keys that begin with KEY; an empty KEY selects all keys
    #[arg(long)]
    pub(crate) prefix: bool,
    /// First revision to show, for past changes [default: only new changes]
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    pub(crate) from: Option<u64>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(super) fn consistency_parser() -> impl TypedValueParser<Value = Consistency> {
    PossibleValuesParser::new(["linearizable", "local"]).map(|name| match name.as_str() {
        "local" => Consistency::Local,
        _ => Consistency::Linearizable,
    })
}
