//! Tests of command-line parsing, in both the classic and the modern syntax.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use clap::{CommandFactory, Parser};
use raftwright_cli::exit::Exit;
use raftwright_cli::output::{Format, Printer};
use raftwright_cli::values::{duration, parse_byte_size};

use crate::{Cli, parse};

/// Parses a command line whose words are separated by spaces.
fn words(line: &str) -> Cli {
    parse(&line.split(' ').collect::<Vec<_>>()).expect(line)
}

/// Checks that the parsed arguments contain these fields. It uses the debug output, because the
/// argument types are private.
fn assert_has(cli: &Cli, fields: &[&str]) {
    let text = format!("{cli:?}");
    fields.iter().for_each(|field| assert!(text.contains(field), "{field}: {text}"));
}

#[test]
fn the_clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn no_subcommand_uses_the_letter_of_a_classic_flag() {
    fn walk(command: &clap::Command) {
        for verb in command.get_subcommands() {
            for arg in verb.get_arguments().filter(|arg| !arg.is_global_set()) {
                let letter = arg.get_short().unwrap_or('-');
                assert!(!"cpCmS".contains(letter), "{} -{letter}", verb.get_name());
            }
            walk(verb);
        }
    }
    walk(&Cli::command());
}

#[test]
fn every_classic_spelling_of_a_server() {
    let three = ":9990,:9991,:9992";
    let lines: &[&[&str]] = &[
        &["-c", three, "-p", "9990"],
        &["-c", three, "-p", ":9990"],
        &["-p", "9990", "-c", three],
        &["-c=:9990,:9991,:9992", "-p=9990"],
        &["--c", three, "--p", "9990"],
        &["--c=:9990,:9991,:9992", "--p=:9990"],
        &["-c", ":9990, :9991 ,  :9992", "-p", " 9990 "],
        &["-c", "9990,9991,9992", "-p", "9990"],
        &["-c", ":1", "-p", "1", "-c", three, "-p", "9990"],
    ];
    let first = parse(lines[0]).expect("parsed");
    for line in lines {
        assert_eq!(parse(line).as_ref(), Ok(&first), "{line:?}");
    }
    let pairs = [
        ("-c :9990,:9991,:9992 -p 9990", "server --cluster :9990,:9991,:9992 --listen :9990"),
        ("-p 9990", "server"),
        ("-p host:9990", "server --listen host:9990"),
        ("-c a:1,[::1]:2 -p [::1]:2", "server --cluster a:1,[::1]:2 --listen [::1]:2"),
    ];
    for (classic, modern) in pairs {
        // The two differ only in the flag names used in messages, and in the format of printed
        // lines.
        let text = format!("{:?}", words(classic)).replace("\"-c\"", "\"--cluster\"");
        let text = text.replace("is_classic: true", "is_classic: false");
        assert_eq!(text.replace("\"-p\"", "\"--listen\""), format!("{:?}", words(modern)));
    }
}

/// Checks that `-C clientcommand` is parsed like `raft log append`, except that its message is
/// taken literally.
fn assert_appends(classic: &[&str], modern: &[&str]) {
    let text = format!("{:?}", parse(classic).expect("parsed"));
    let expected = format!("{:?}", parse(modern).expect("parsed"));
    assert_eq!(text, expected.replace("is_literal: false", "is_literal: true"));
}

#[test]
fn every_classic_spelling_of_a_client() {
    let lines: &[&[&str]] = &[
        &["-C", "clientcommand", "-m", "I like beer.", "-S", ":9990"],
        &["-S", "9990", "-m", "I like beer.", "-C", "clientcommand"],
        &["-C=clientcommand", "-m=I like beer.", "-S=:9990"],
        &["--C", "clientcommand", "--m", "I like beer.", "--S", "9990"],
        &["--C=clientcommand", "--m=I like beer.", "--S=:9990"],
    ];
    for line in lines {
        assert_appends(line, &["log", "append", "I like beer.", "--endpoints", ":9990"]);
    }
    let several = ["-C", "clientcommand", "-m", "x", "-S", ":9990, :9991"];
    assert_appends(&several, &["log", "append", "x", "--endpoints", ":9990,:9991"]);
    assert_appends(&["-C", "clientcommand", "-m", "x"], &["log", "append", "x"]);
    assert_eq!(words("-C addserver -m :9993 -S :9990"), words("member add 9993 --endpoints 9990"));
    assert_eq!(
        words("-C removeserver -m 9993 -S 9990"),
        words("member remove :9993 --endpoints :9990")
    );
}

#[test]
fn a_message_may_be_any_argument_including_flags_and_invalid_utf8() {
    for text in ["-5", "--help", "-S", "-", "a\nb", "it's \"quoted\"", "count", " ", "append"] {
        assert_appends(&["-C", "clientcommand", "-m", text], &["log", "append", "--", text]);
    }
    let raw = OsString::from_vec(b"\xff\xfe".to_vec());
    for line in [&["-C", "clientcommand", "-m"][..], &["log", "append"]] {
        let line: Vec<OsString> = line.iter().map(OsString::from).chain([raw.clone()]).collect();
        assert_has(&parse(&line).expect("parsed"), &[&format!("text: Some({raw:?})")]);
    }
}

#[test]
fn usage_errors_name_the_missing_or_invalid_flag() {
    let cases: &[(&[&str], &str)] = &[
        (&["-C", "clientcommand", "-S", ":9990"], "-m is missing"),
        (&["-C", "addserver", "-S", ":9990"], "-m is missing"),
        (&["-C", "add", "-m", "x", "-S", ":9990"], "-C: unknown command 'add'"),
        (&["-C", "", "-m", "x", "-S", ":9990"], "-C: unknown command ''"),
        (&["-C", "addserver", "-m", "beer", "-S", ":9990"], "-m: "),
        (&["-C", "removeserver", "-m", ":99999", "-S", ":9990"], "-m: "),
        (&["-C", "clientcommand", "-m", "x", "-S", ":x"], "-S: "),
        (&["-C", "clientcommand", "-m", "x", "-S", ":9990,"], "-S: "),
        (&["-C", "clientcommand", "-m", "x", "-S", ""], "-S: "),
        (
            &["-C", "clientcommand", "-m", "x", "-S", ":1", "-p", "9990"],
            "-C cannot be used with -c or -p",
        ),
        (&["-C", "clientcommand", "-m", "x", "-S", ":1", "--insecure"], "--insecure"),
        (&["-c", ":9990"], "-p is missing"),
        (&["-c", "clientcommand", "-m", "x"], "-c takes the addresses of the members"),
        (&["-c", ":9990,:9990", "-p", "9990"], "-c: :9990 is listed twice"),
        (&["-c", ":9990,:0x", "-p", "9990"], "-c: "),
        (&["-c", ":9990", "-p", "nine"], "-p: "),
        (&["-p", "9990", "-m", "x"], "-m cannot be used with -p"),
        (&["-p", "9990", "-S", "x"], "-S cannot be used with -p"),
        (&["-m", "x", "-S", ":9990"], "neither -p (run a server) nor -C"),
    ];
    for (line, expected) in cases {
        let problem = parse(line).expect_err("refused");
        assert_eq!(problem.exit.code(), 2, "{line:?}");
        assert!(problem.what.contains(expected), "{line:?}: {}", problem.what);
    }
}

#[test]
fn values_and_defaults_are_parsed() {
    let cases: &[(&str, &[&str])] = &[
        ("status --timeout 2500ms", &["watch: None", "timeout: Some(2.5s)"]),
        ("status --watch", &["watch: Some(2s)"]),
        ("status --watch 0.5", &["watch: Some(500ms)"]),
        ("status --watch=5s", &["watch: Some(5s)"]),
        ("put k -1", &["value: Some(\"-1\")"]),
        ("put k ", &["value: Some(\"\")"]),
        ("put --file=- k", &["value: None", "file: Some(\"-\")"]),
        ("member demote n12 --dry-run", &["member: Id(", "12", "dry_run: true"]),
        ("member move-leader 9991", &["to: Some(Address(\":9991\"))"]),
        ("log dump data", &["from: 1, to: 18446744073709551615, blocks: false"]),
        ("dev -n 5", &["nodes: 5", "election_timeout: 500ms"]),
        ("dev kill leader", &["server: Leader"]),
    ];
    for (line, fields) in cases {
        assert_has(&words(line), fields);
    }
}

#[test]
fn wrong_values_are_named() {
    let cases = [
        ("member remove x3", "a member ID looks like n3"),
        ("member move-leader ", "a member ID looks like n3"),
        ("member add n3", "ADDRESS: "),
        ("log print --endpoints x", "--endpoints: "),
        ("dev kill beer", "ID 'beer': "),
        ("log dump data --from 9 --to 3", "--from 9 is greater than --to 3"),
        ("get ", "KEY is empty"),
    ];
    for (line, expected) in cases {
        let cli = parse(&line.split(' ').collect::<Vec<_>>());
        let problem = cli.and_then(|cli| cli.run(Printer::default())).expect_err(line);
        assert_eq!(problem.exit, Exit::Usage, "{line}");
        assert!(problem.what.contains(expected), "{line}: {}", problem.what);
    }
}

#[test]
fn the_output_flag_may_precede_or_follow_the_subcommand() {
    for line in [
        &["-o", "json", "member", "list"][..],
        &["member", "list", "-o", "json"],
        &["member", "-o=json", "list"],
        &["-C", "clientcommand", "-m", "x", "-S", "1", "--output", "json"],
    ] {
        assert_eq!(parse(line).expect("parsed").output, Some(Format::Json), "{line:?}");
    }
}

#[test]
fn invalid_command_lines_are_usage_errors() {
    for line in [
        &["log", "append"][..],
        &["log", "append", "x", "--file", "y"],
        &["put", "k"],
        &["put", "k", "v", "--file", "y"],
        &["get", "k", "--prefix", "--file", "y"],
        &["log", "append", "two", "words"],
        &["log", "append", "x", "--timeout", "5"],
        &["log", "append", "x", "--timeout", "0s"],
        &["log", "append", "x", "--timeout", "-5s"],
        &["server", "--election-timeout", "1ms"],
        &["server", "--election-timeout", "1h"],
        &["dev", "-n", "0"],
        &["status", "--watch", "0"],
        &["status", "--watch", "-1"],
        &["status", "--watch", "often"],
        &["help", "--completions", "tcsh"],
        &["dev", "-n", "8"],
        &["dev", "-n", "3", "ls"],
        &["dev", "kill"],
        &["log"],
        &["log", "dump"],
        &["log", "dump", "d", "--from", "x"],
        &["member"],
        &["member", "add"],
        &["-c"],
        &["-x"],
        &["beer"],
    ] {
        let words = std::iter::once("raft").chain(line.iter().copied());
        let error = Cli::try_parse_from(words).expect_err("refused");
        assert_eq!(error.exit_code(), 2, "{line:?}");
    }
}

#[test]
fn durations_need_a_unit_and_a_positive_value() {
    let times = [("5s", 5000), ("300ms", 300), ("1m30s", 90_000), ("1.5s", 1500), ("2 s", 2000)];
    for (text, millis) in times {
        assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
    }
    for text in ["", "5", "s", "-1s", "0ms", "5 beers"] {
        assert!(duration(text).is_err(), "{text}");
    }
}

#[test]
fn sizes_have_units() {
    for (text, size) in [("1", 1), ("64KiB", 1 << 16), ("1GiB", 1 << 30), ("1TiB", 1 << 40)] {
        assert_eq!(parse_byte_size(text), Ok(size));
    }
    for text in ["", "0", "-1", "1TB", "16777216TiB"] {
        assert!(parse_byte_size(text).is_err(), "{text}");
    }
}
