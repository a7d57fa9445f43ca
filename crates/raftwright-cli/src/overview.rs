//! The help of `raft -h`, which fits a screen of 24 lines and 80 columns. `raft --help` has the details.

use clap::Command;

const GROUPS: &[(&str, &[&str])] = &[
    ("Try it", &["dev", "learn", "bench", "sim"]),
    ("Keys", &["put", "get", "del", "cas", "txn", "watch"]),
    ("Messages", &["append", "count", "print"]),
    ("Cluster", &["server", "init", "member", "transfer", "upgrade"]),
    ("From etcd", &["etcd", "take-over", "reimport", "fence"]),
    ("Diagnosis", &["status", "why", "top", "verify", "result", "log"]),
    ("Backups", &["backup", "snapshot", "recover"]),
    ("Access", &["user", "role", "audit", "secret", "join-token", "login"]),
    ("Shell", &["completions", "man"]),
];

const EXAMPLES: &str = "
  raft dev                                          run a local test cluster
  raft put beer cold && raft get beer               write and read a key
  raft -c ':9990,:9991,:9992' -p 9990               classic: run a server
  raft -C clientcommand -m 'I like beer.' -S :9990  classic: append a message
  raft -C addserver -m :9993 -S :9990               classic: add a server
  raft -C removeserver -m :9993 -S :9990            classic: remove it

More: raft COMMAND -h, and raft --help for the classic flags and the exit codes";

/// Replaces the help of the program, but not that of its commands.
pub(crate) fn with_overview(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let name = program.get_styles().get_literal();
    let about = program.get_about().cloned().unwrap_or_default();
    let mut text = format!("{about}\n\n{header}Usage:{header:#} raft <COMMAND> [OPTIONS]\n\n");
    for (title, names) in GROUPS {
        // A program may be built without some commands.
        let mut names = names.to_vec();
        names.retain(|name| program.find_subcommand(name).is_some());
        if !names.is_empty() {
            text += &format!("  {title:<11}{name}{}{name:#}\n", names.join("  "));
        }
    }
    text += &format!("\n{header}Examples:{header:#}{EXAMPLES}");
    program.override_help(text)
}
