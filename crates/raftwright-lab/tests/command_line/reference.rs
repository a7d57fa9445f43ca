//! Generator of `docs/cli.md`, which lists all subcommands, flags, defaults and exit codes. It uses
//! the definition that parses them.

use std::collections::BTreeSet;
use std::path::Path;
use std::{env, fs};

use clap::{Arg, ArgAction, Command, CommandFactory};
use raftwright_cli::exit::Exit;

use crate::Cli;

/// Exit codes, the side that returns them, and their meaning: the table of `docs/cli.md`.
const EXIT_CODES: &[(u8, &str, &str)] = &[
    (0, "both", "done"),
    (1, "client", "refused, certainly not applied; `raft sim`: a run failed"),
    (2, "both", "the command line is wrong; nothing was tried"),
    (3, "client", "not found, or unhealthy"),
    (4, "client", "no leader was reached in time; nothing was sent"),
    (5, "client", "the outcome is unknown: it may have been applied, or still be"),
    (6, "client", "access denied: another user or machine, or another secret"),
    (7, "both", "damaged data, or a failed state machine: do not restart, look first"),
    (8, "both", "a write or a sync failed, or the server cannot listen: restart once"),
    (9, "server", "the data directory is held by another process"),
    (10, "server", "the data directory belongs to another cluster, identity or program"),
    (11, "server", "the data has a format that this version does not know"),
    (130, "both", "interrupted"),
];

const INTRODUCTION: &str = "\
<!-- Generated from the code: UPDATE_GOLDENFILES=1 cargo test -p raftwright-lab reference -->

# The command line

`raft` takes either the classic flags or a subcommand. The [tutorial](tutorial.md) shows how to use
them, and [operations](operations.md) how to solve problems. Results go to standard output,
everything else goes to standard error. An address is `9990`, `:9990`, `host:9990` or `[::1]:9990`;
an address without a host is local to this machine. An address may be written as a URL, such as `http://host:9990`;
`http` and `https` mean the same there, because the options of a server decide about encryption. A time is `5s`, `300ms` or `1m30s`. An option
overrides its environment variable, which overrides the default.
";

/// All environment variables: those that the parser reads, and those that `environment` reads.
const VARIABLES: &str = "\
| variable | sets |
|---|---|
| `RAFT_CLUSTER`, `RAFT_LISTEN`, `RAFT_JOIN` | `--cluster`, `--listen`, `--join` of `raft server` |
| `RAFT_DATA_DIR`, `RAFT_BIND` | `--data-dir`, `--bind` |
| `RAFT_HTTP`, `RAFT_HEALTH` | `--http`, `--health` |
| `RAFT_LOG_LEVEL`, `RAFT_LOG_FORMAT` | `--log-level`, `--log-format` of a server |
| `RAFT_HTTP_ALLOW_PLAINTEXT` | `--http-allow-plaintext` of a server: `true` or `false` |
| `RAFT_HTTP_THREADS`, `RAFT_CLIENT_MEMORY` | `--http-threads` and `--client-memory` of a server |
| `RAFT_NAME`, `RAFT_CLIENT_URL` | `--name`, `--client-url` of a server |
| `RAFT_CERT`, `RAFT_KEY`, `RAFT_CLIENT_CA` | `--cert`, `--key`, `--client-ca` of a server |
| `RAFT_CLIENT_CRL` | `--client-crl` of a server |
| `RAFT_COMMON_NAME_USERS` | `--common-name-users` of a server: `true` or `false` |
| `RAFT_BACKUP_DIR` | `--backup-dir` of a server |
| `RAFT_ELECTION_TIMEOUT` | `--election-timeout` of a server |
| `RAFT_SNAPSHOT_BYTES` | `--snapshot-bytes` of a server |
| `RAFT_VERIFY_INTERVAL` | `--verify-interval` of a server |
| `RAFT_HISTORY`, `RAFT_WATCH_PROGRESS_INTERVAL` | `--history`, `--watch-progress-interval` of a server |
| `RAFT_QUOTA`, `RAFT_TEXT_LOG_MAX` | `--quota`, `--text-log-max` of a server; `--quota` of `raft snapshot restore` |
| `RAFT_SECRET_FILE`, `RAFT_SECRET` | `--secret-file`, or the secret itself |
| `RAFT_LOCAL_USERS` | `--local-users` of a server |
| `RAFT_INSECURE` | `--insecure` of a server; for a client, that the servers have it: `true` or `false` |
| `RAFT_PEER_CERT`, `RAFT_PEER_KEY`, `RAFT_PEER_CA`, `RAFT_PEER_PLAINTEXT` | `--peer-cert`, `--peer-key`, `--peer-ca`, `--peer-plaintext` of a server |
| `RAFT_SOURCE`, `RAFT_SOURCE_CA`, `RAFT_SOURCE_CERT`, `RAFT_SOURCE_KEY`, `RAFT_SOURCE_USER`, `RAFT_SOURCE_PASSWORD_FILE` | `--source` and its options, of a server and of `raft take-over` |
| `RAFT_ENDPOINTS`, `RAFT_TIMEOUT` | `--endpoints`, `--timeout` of a client |
| `RAFT_OUTPUT` | `--output` |
";

/// Returns the text of `docs/cli.md`, the reference of all commands and options.
fn render_cli_reference() -> String {
    let mut root = Cli::command();
    root.build();
    let mut out = INTRODUCTION.to_owned();
    out += "\n## Classic flags, and options of all subcommands\n\n";
    out += "```text\nraft <COMMAND> [OPTIONS]\nraft -c ADDRESSES -p ADDRESS\n\
            raft -C COMMAND -m TEXT -S ADDRESSES\n```\n";
    out += &argument_table(&root, false);
    for verb in visible_subcommands(&root) {
        describe_command(verb, 2, &mut out);
    }
    out += "\n## Environment variables\n\n";
    out += VARIABLES;
    out += "\n## Exit codes\n\n";
    out += &exit_code_table();
    out
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|verb| !verb.is_hide_set())
}

fn describe_command(verb: &Command, depth: usize, out: &mut String) {
    let name = verb.get_bin_name().unwrap_or(verb.get_name());
    *out += &format!("\n{} `{name}`\n\n", "#".repeat(depth));
    let about = verb.get_about().map(ToString::to_string).unwrap_or_default();
    *out += &format!("{}.\n", escape_table_cell(&about));
    let mut usage = verb.clone();
    let usage = usage.render_usage().to_string();
    let lines = usage.trim_start_matches("Usage:").lines().map(str::trim);
    let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
    *out += &format!("\n```text\n{}\n```\n", lines.join("\n"));
    *out += &argument_table(verb, true);
    if let Some(more) = verb.get_after_help() {
        *out += &format!("\n```text\n{more}\n```\n");
    }
    for inner in visible_subcommands(verb) {
        describe_command(inner, depth + 1, out);
    }
}

/// Returns a table of a command's arguments in Markdown, with a row for each. Global arguments are
/// listed only once in the document.
fn argument_table(command: &Command, globals_are_told: bool) -> String {
    let is_shown = |argument: &&Arg| {
        let common = matches!(argument.get_id().as_str(), "help" | "version");
        let told = globals_are_told && (argument.is_global_set() || common);
        !argument.is_hide_set() && !told
    };
    let rows: Vec<String> = command.get_arguments().filter(is_shown).map(argument_row).collect();
    if rows.is_empty() {
        return String::new();
    }
    format!(
        "\n| argument | description | default | variable |\n|---|---|---|---|\n{}",
        rows.concat()
    )
}

fn argument_row(argument: &Arg) -> String {
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    // Options of both syntaxes name their default and variable in brackets in their help text.
    let (help, noted_default) = split_off_note(&help, "default");
    let (help, _) = split_off_note(&help, "env");
    let defaults = argument.get_default_values().iter().map(|value| value.to_string_lossy());
    let known = (!argument.is_hide_default_value_set() && takes_value(argument))
        .then(|| defaults.collect::<Vec<_>>().join(","))
        .filter(|text| !text.is_empty());
    let default = match (known, noted_default) {
        (Some(known), _) => format!("`{known}`"),
        (None, Some(noted)) if !noted.contains(' ') => format!("`{noted}`"),
        (None, noted) => noted.unwrap_or_default(),
    };
    let variable =
        environment_variable(argument).map(|name| format!("`{name}`")).unwrap_or_default();
    let help = escape_table_cell(&help) + &possible_values(argument);
    format!(
        "| `{}` | {help} | {} | {variable} |\n",
        argument_syntax(argument),
        escape_table_cell(&default)
    )
}

/// Returns the environment variable of a command line argument, from its definition or its help
/// text.
fn environment_variable(argument: &Arg) -> Option<String> {
    let known = argument.get_env().map(|name| name.to_string_lossy().into_owned());
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    known.or_else(|| Some(split_off_note(&help, "env").1?.trim_end_matches('=').to_owned()))
}

/// Splits ` [key: value]` off a help text. Returns the rest and the value.
fn split_off_note(text: &str, key: &str) -> (String, Option<String>) {
    let found = text.split_once(&format!(" [{key}: ")).and_then(|(before, rest)| {
        let (value, after) = rest.split_once(']')?;
        Some((format!("{before}{after}"), Some(value.to_owned())))
    });
    found.unwrap_or_else(|| (text.to_owned(), None))
}

fn argument_syntax(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}"));
    let long = argument.get_long().map(|long| format!("--{long}"));
    let flags: Vec<String> = short.into_iter().chain(long).collect();
    let names = argument.get_value_names().unwrap_or_default();
    let value = names.first().map(ToString::to_string).filter(|_| takes_value(argument));
    match (flags.is_empty(), value) {
        (true, value) => value.unwrap_or_else(|| argument.get_id().to_string().to_uppercase()),
        (false, Some(value)) => format!("{} {value}", flags.join(", ")),
        (false, None) => flags.join(", "),
    }
}

fn takes_value(argument: &Arg) -> bool {
    matches!(argument.get_action(), ArgAction::Set | ArgAction::Append)
}

/// Returns the possible values of a command line argument, if they are a list of words.
fn possible_values(argument: &Arg) -> String {
    let values = argument.get_possible_values();
    let told = argument.is_hide_possible_values_set() || !takes_value(argument);
    if values.is_empty() || told {
        return String::new();
    }
    let names: Vec<String> = values.iter().map(|value| format!("`{}`", value.get_name())).collect();
    format!(": {}", names.join(", "))
}

/// Escapes a text in Markdown, so that it neither ends a table cell nor contains HTML tags.
fn escape_table_cell(text: &str) -> String {
    text.replace('|', "\\|").replace('<', "&lt;").replace('\n', " ")
}

fn exit_code_table() -> String {
    let mut out = "| code | returned by | meaning |\n|---|---|---|\n".to_owned();
    for (code, who, meaning) in EXIT_CODES {
        out += &format!("| {code} | {who} | {meaning} |\n");
    }
    out
}

#[test]
fn the_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/cli.md");
    let made = render_cli_reference();
    if env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, &made).expect("written");
    }
    let kept = fs::read_to_string(&path).unwrap_or_default();
    let differs = made.lines().zip(kept.lines()).find(|(made, kept)| made != kept);
    assert!(
        made == kept,
        "docs/cli.md is not what the code says, first at {differs:?}: \
         UPDATE_GOLDENFILES=1 cargo test -p raftwright-lab reference"
    );
}

#[test]
fn every_exit_code_has_a_row() {
    for (code, _, meaning) in EXIT_CODES {
        // Code 0 is no failure.
        let known = Exit::of_code(u64::from(*code)).is_some();
        assert!(known || *code == 0, "{code}: {meaning}");
    }
    let told = |code: u64| EXIT_CODES.iter().any(|(told, ..)| u64::from(*told) == code);
    let lost: Vec<u64> =
        (0..=255).filter(|code| Exit::of_code(*code).is_some() && !told(*code)).collect();
    assert_eq!(lost, [0; 0], "codes without a row");
}

fn documented_variables(command: &Command) -> BTreeSet<String> {
    let inner = command.get_subcommands().flat_map(documented_variables);
    command.get_arguments().filter_map(environment_variable).chain(inner).collect()
}

#[test]
fn help_shows_every_variable() {
    // The secret itself is no option: other users can see the arguments of a process.
    let told = VARIABLES.split('`').filter(|word| word.starts_with("RAFT_"));
    let told = told.filter(|word| *word != "RAFT_SECRET");
    assert_eq!(documented_variables(&Cli::command()), told.map(str::to_owned).collect());
    let read = include_str!("../../../raftwright-cli/src/commands/server/args.rs").split('"');
    for name in read.filter(|word| word.starts_with("RAFT_")) {
        assert!(VARIABLES.contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
fn notes_in_brackets_become_cells() {
    let (text, default) = split_off_note("Timeout [default: 5s] [env: X=]", "default");
    assert_eq!((&*text, default.as_deref()), ("Timeout [env: X=]", Some("5s")));
    assert_eq!(split_off_note("plain", "env"), ("plain".to_owned(), None));
    assert_eq!(escape_table_cell("a|b <c>"), "a\\|b &lt;c>");
}

#[test]
fn the_manual_has_a_page_for_every_subcommand_and_the_examples_line_for_line() {
    let dir = tempfile::tempdir().expect("a directory");
    let cli = crate::parse(&[Path::new("man"), dir.path()]).expect("parsed");
    cli.run(Default::default()).expect("written");
    let page = |name: &str| fs::read_to_string(dir.path().join(format!("{name}.1"))).expect(name);
    for name in Cli::command().get_subcommands().map(Command::get_name).chain(["member-add"]) {
        assert!(page(&format!("raft-{name}")).contains(".SH SYNOPSIS"), "{name}");
    }
    let page = page("raft");
    assert!(page.contains(".SH EXAMPLES\n.nf\nraft dev "), "{page}");
    assert!(page.contains("\nraft append \\(aqI like beer.\\(aq  "), "{page}");
    assert!(page.contains(".SH EXIT CODES\n.nf\n0 done"), "{page}");
    assert!(page.contains("CLASSIC FLAGS"), "{page}");
}
