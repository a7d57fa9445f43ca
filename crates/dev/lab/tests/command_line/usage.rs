//! Tests of the errors and hints for invalid command lines.

use clap::{Command, CommandFactory};
use raftwright_cli::closest_classic_command;
use raftwright_cli::exit::Exit;

use crate::{Cli, parse};

/// Arguments, and the resulting error and hint.
const MISTAKES: &[(&[&str], &str)] = &[
    (&["statsu"], "unrecognized subcommand 'statsu' -> did you mean raft status?"),
    (&["member", "ad", ":1"], "unrecognized subcommand 'ad' -> did you mean raft member add?"),
    (
        &["log", "append", "x", "--endponts", ":1"],
        "unexpected argument '--endponts' found -> did you mean --endpoints?",
    ),
    (&["--timeuot", "5s"], "unexpected argument '--timeuot' found -> did you mean --timeout?"),
    (
        &["log", "append", "x", "-S", ":1"],
        "unexpected argument '-S' found -> with raft log append, use --endpoints",
    ),
    (
        &["log", "append", "-m", "x"],
        "unexpected argument '-m' found -> give the message without a flag: raft log append \
             'I like beer.'",
    ),
    (&["server", "-c", ":1"], "unexpected argument '-c' found -> with raft server, use --cluster"),
    (
        &["-C", "clientcommand", "-m", "x", "--endpoints", ":1"],
        "unexpected argument '--endpoints' found -> the classic flag is -S",
    ),
    (
        &["log", "append", "x", "-endpoints", ":1"],
        "unexpected argument '-e' found -> a long option has two dashes: --endpoints",
    ),
    (
        &["server", "--initial-cluster", "a=http://a:2380"],
        "unexpected argument '--initial-cluster' found -> this is an etcd flag; to use etcd's flags, run raft etcd",
    ),
    (
        &["--listen-client-urls=http://a:2379"],
        "unexpected argument '--listen-client-urls' found -> this is an etcd flag; to use etcd's flags, run raft etcd",
    ),
    (
        &["--watch"],
        "unexpected argument '--watch' found -> this is an option of raft status and raft top",
    ),
    (
        &["log", "append", "two", "words"],
        "unexpected argument 'words' found -> quote values that contain spaces: -m 'I like \
             beer.', -c ':9990, :9991'",
    ),
    (&["log", "append"], "missing: <TEXT> -> for usage, run: raft log append -h"),
    (
        &["log", "append", "x", "--file", "y"],
        "the argument '[TEXT]' cannot be used with '--file <FILE>' -> for usage, run: \
             raft log append -h",
    ),
    (&["-x"], "unexpected argument '-x' found -> for usage, run: raft -h"),
    (
        &["-o", "jsn", "status"],
        "invalid value 'jsn' for '--output <FORMAT>' -> did you mean json? possible values: \
             table, json, jsonl, plain",
    ),
    (
        &["help", "--completions", "tcsh"],
        "invalid value 'tcsh' for '--completions <SHELL>' -> did you mean zsh? possible values: bash, zsh, \
             fish",
    ),
    (
        &["log", "append", "x", "--timeout", "5"],
        "invalid value '5' for '--timeout <TIME>': must be a duration above zero, such as 5s, \
             300ms or 1m30s -> for usage, run: raft log append -h",
    ),
    (
        &["sim", "--schedule", "randon"],
        "invalid value 'randon' for '--schedule <NAME>' -> did you mean random? possible \
             values: random, isolate-one, bridge, ring, flap, chase-the-leader, crash-all, \
             churn-while-transferring, pause-the-leader, slow-leader-disk, full-window, slow-not-down",
    ),
    (
        &["sim", "--seeds", "7"],
        "invalid value '7' for '--seeds <A..B>': must be a range such as 0..100, or 1000.. \
             with --minutes -> for usage, run: raft sim -h",
    ),
    (
        &["-c"],
        "a value is required for '-c <ADDRESSES>' but none was supplied -> for usage, run: \
             raft -h",
    ),
    (
        &["-C", "addsever", "-m", ":1", "-S", ":2"],
        "-C: unknown command 'addsever' -> did you mean addserver? -C takes clientcommand, \
             addserver or removeserver",
    ),
    (
        &["-C", "beer", "-m", ":1", "-S", ":2"],
        "-C: unknown command 'beer' -> -C takes clientcommand, addserver or removeserver",
    ),
];

fn hint_for_command_line(line: &[&str]) -> String {
    let problem = parse(line).expect_err("refused");
    assert_eq!(problem.exit, Exit::Usage, "{line:?}");
    assert!(!problem.what.contains('\n'), "{line:?}: {}", problem.what);
    format!("{} -> {}", problem.what, problem.hint.unwrap_or_default())
}

#[test]
fn common_mistakes_get_a_specific_hint() {
    for (line, expected) in MISTAKES {
        assert_eq!(hint_for_command_line(line), *expected, "{line:?}");
    }
}

#[test]
fn suggestions_search_all_subcommands() {
    let cases = [
        ("restore file --data-dir d", "raft backup restore"),
        ("restroe", "raft backup restore"),
        ("-o json restore", "raft backup restore"),
        ("snapshot save d file", "raft backup save"),
        ("snapshot restore file", "raft backup restore"),
        ("snapshot", "raft backup snapshot"),
        ("auth admin root", "raft auth set-admin"),
        ("append verify", "raft log append"),
        ("move-leader n2", "raft member move-leader"),
        ("transfer", "raft member move-leader"),
        ("upgrade finish", "raft member finish-rollout or raft member finish-upgrade"),
        ("backup list", "raft backup ls"),
        ("backup fence", "raft member fence"),
        ("bakup restore", "raft backup restore"),
        ("member promote n1", "raft member add"),
        ("member status", "raft status"),
        ("dev kil leader", "raft dev kill"),
        ("delete beer", "raft del"),
        ("add :9993", "raft dev add or raft member add"),
        ("completions bash", "raft help --completions"),
    ];
    for (line, meant) in cases {
        let hint = parse(&line.split(' ').collect::<Vec<_>>()).expect_err(line).hint;
        assert_eq!(hint, Some(format!("did you mean {meant}?")), "{line}");
    }
    assert!(hint_for_command_line(&["beer"]).ends_with("for usage, run: raft -h"));
    assert!(hint_for_command_line(&["backup", "beer"]).ends_with("for usage, run: raft backup -h"));
}

/// If a nested subcommand is typed without its parent commands, the hint must show its full name.
#[test]
fn every_grouped_command_is_suggested_for_its_own_name() {
    fn check(root: &Command, group: &Command, path: &str) {
        for command in group.get_subcommands() {
            let name = command.get_name();
            let path = format!("{path} {name}");
            if root.find_subcommand(name).is_none() {
                let hint = hint_for_command_line(&[name]);
                assert!(hint.contains(&path), "{path}: {hint}");
            }
            check(root, command, &path);
        }
    }
    let root = Cli::command();
    check(&root, &root, "raft");
}

#[test]
fn a_mistyped_classic_command_suggests_the_closest_one() {
    let near = [
        ("addsever", Some("addserver")),
        ("AddServer", Some("addserver")),
        ("add-server", Some("addserver")),
        ("remove", Some("removeserver")),
        ("removserver", Some("removeserver")),
        ("clientcomand", Some("clientcommand")),
        ("append", Some("clientcommand")),
        ("server", None),
        ("", None),
    ];
    for (text, name) in near {
        assert_eq!(closest_classic_command(text), name, "{text}");
    }
}
