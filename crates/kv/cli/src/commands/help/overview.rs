//! The short help that `raft -h` prints. It must fit on a screen of 24 lines and 80 columns.
//! `raft --help` prints the details.

use clap::Command;

/// A short summary of each top-level command. The first half of the list forms the left column, and
/// the second half forms the right column.
const SUMMARIES: &[(&str, &str)] = &[
    ("server", "run a server"),
    ("etcd", "run with etcd's flags"),
    ("put", "write a key"),
    ("get", "read keys"),
    ("del", "delete keys"),
    ("watch", "watch keys for changes"),
    ("history", "show who changed a key"),
    ("revert", "undo changes to keys"),
    ("dev", "run a local test cluster"),
    ("learn", "learn Raft in a browser"),
    ("sim", "simulate random faults"),
    ("status", "show the health of each member"),
    ("why", "diagnose cluster problems"),
    ("top", "show load by client and key"),
    ("verify", "compare the data of all members"),
    ("member", "add, remove and upgrade members"),
    ("backup", "save, restore and recover data"),
    ("auth", "manage admins and the secret"),
    ("log", "append messages, inspect the log"),
    ("version", "print the version"),
    ("help", "show help for a command"),
];

const CLASSIC: &str = "
  raft -c ':9990,:9991,:9992' -p 9990               run one of three servers
  raft -C clientcommand -m 'I like beer.' -S :9990  append a message
  raft -C addserver -m :9993 -S :9990               add a server
  raft -C removeserver -m :9993 -S :9990            remove a server

See raft help COMMAND for details, raft --help for classic flags and exit codes.";

const SERVER: &str = "\
Run a server

Usage: raft server [OPTIONS]

Common options:
  --listen <ADDRESS>      Address of this server [default: :9990]
  --cluster <ADDRESSES>   Addresses of all initial members, including this one
  --join <TOKEN>          Join the cluster that issued this join token
  --data-dir <DIR>        Data directory [default: ~/.goraft/HOSTNAME_PORT]
  --http <ADDRESSES>      Serve etcd's API and the web console here
  --health <ADDRESS>      Serve only health checks and metrics here
  --backup <TARGET>       Back up to a directory or to s3://BUCKET/PREFIX
  --secret-file <FILE>    The cluster secret, which all machines share

Examples:
  raft server --http :2379
  raft server --listen a:9990 --cluster a:9990,b:9990,c:9990

See raft server --help for all options and their environment variables.
To use etcd's flags instead, run raft etcd.";

/// Replaces the top-level help and that of `raft server` with their overviews.
pub(crate) fn with_overview(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let about = program.get_about().cloned().unwrap_or_default();
    let mut text = format!("{about}\n\n{header}Usage:{header:#} raft <COMMAND> [OPTIONS]\n\n");

    // Leave out the commands that are not compiled into this binary.
    let mut summaries = SUMMARIES.to_vec();
    summaries.retain(|(name, _)| program.find_subcommand(name).is_some());
    let (left, right) = summaries.split_at(summaries.len().div_ceil(2));
    for (row, (name, summary)) in left.iter().enumerate() {
        text += &format!("  {literal}{name:<9}{literal:#}{summary:<27}");
        if let Some((name, summary)) = right.get(row) {
            text += &format!("{literal}{name:<9}{literal:#}{summary}");
        }
        text += "\n";
    }
    text += &format!("\n{header}Classic syntax:{header:#}{CLASSIC}");
    program.override_help(text).mut_subcommand("server", |server| server.override_help(SERVER))
}
