//! Tests of the command line in both syntaxes, from the arguments to the command.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::CommandFactory;
use raftwright_protocol::Consistency::{Linearizable, Local};

use super::*;
use crate::commands::{
    Ask, DevJob, DevOptions, DevRemote, InputSource, LogJob, LogOptions, MapJob, MemberJob,
    ParsedCommand, ServerName, ServerOptions, StatusOptions, Target,
};
use crate::errors::Problem;
use crate::select::CLASSIC;
use crate::{classic, verbs};

fn parse_command_line(line: &[&str]) -> Cli {
    let words = std::iter::once("raft").chain(line.iter().copied());
    Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{line:?}: {error}"))
}

fn parse_classic_line(line: &[&str]) -> Result<ParsedCommand, Problem> {
    let cli = parse_command_line(line);
    assert_eq!(cli.verb, None, "{line:?}");
    classic::parse_classic_flags(cli.classic)
        .map(|command| command.expect("something is asked for"))
}

fn parse_verb_line(line: &[&str]) -> Result<ParsedCommand, Problem> {
    let cli = parse_command_line(line);
    assert_eq!(cli.classic, Classic::default(), "{line:?}");
    verbs::command_for_verb(cli.verb.expect("a verb"))
}

fn parse_address_list(text: &str) -> Vec<Address> {
    addresses(text).expect("addresses")
}

fn ask_endpoints(endpoints: &str) -> Ask {
    Ask { endpoints: parse_address_list(endpoints), timeout: None }
}

/// Returns an [`Ask`] without any servers.
const fn ask_any() -> Ask {
    Ask { endpoints: Vec::new(), timeout: None }
}

fn append_command(by: &'static str, text: &str, endpoints: &str) -> ParsedCommand {
    let message = InputSource::Given { by, bytes: text.into() };
    ParsedCommand::Append { ask: ask_endpoints(endpoints), message }
}

const fn change_command(ask: Ask, job: MemberJob) -> ParsedCommand {
    ParsedCommand::ChangeMembers { ask, job, dry_run: false }
}

fn server_command(listen: &str, cluster: Option<&str>) -> ParsedCommand {
    ParsedCommand::Server(Box::new(ServerOptions {
        flags: CLASSIC,
        listen: address(listen).expect("an address"),
        cluster: cluster.map(parse_address_list),
        tuning: Tuning::default(),
        join: None,
        secret_file: None,
        until_stdin_closes: false,
    }))
}

#[test]
fn clap_finds_no_fault() {
    Cli::command().debug_assert();
}

#[test]
fn no_verb_takes_a_classic_letter() {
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
    for line in lines {
        assert_eq!(parse_classic_line(line), Ok(server_command(":9990", Some(three))), "{line:?}");
    }
    assert_eq!(parse_classic_line(&["-p", "9990"]), Ok(server_command("9990", None)));
    assert_eq!(parse_classic_line(&["-p", "host:9990"]), Ok(server_command("host:9990", None)));
    assert_eq!(
        parse_classic_line(&["-c", "a:1,[::1]:2", "-p", "[::1]:2"]),
        Ok(server_command("[::1]:2", Some("a:1,[::1]:2")))
    );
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
        assert_eq!(
            parse_classic_line(line),
            Ok(append_command("-m", "I like beer.", ":9990")),
            "{line:?}"
        );
    }
    let several = parse_classic_line(&["-C", "clientcommand", "-m", "x", "-S", ":9990, :9991"]);
    assert_eq!(several, Ok(append_command("-m", "x", ":9990,:9991")));
    let add = change_command(
        ask_endpoints(":9990"),
        MemberJob::Add(parse_address_list(":9993").remove(0)),
    );
    assert_eq!(parse_classic_line(&["-C", "addserver", "-m", ":9993", "-S", ":9990"]), Ok(add));
    let member = Target::Address(parse_address_list(":9993").remove(0));
    let remove = change_command(ask_endpoints(":9990"), MemberJob::Remove(member));
    assert_eq!(parse_classic_line(&["-C", "removeserver", "-m", "9993", "-S", "9990"]), Ok(remove));
}

#[test]
fn a_message_is_whatever_the_shell_hands_over() {
    for text in ["-5", "--help", "-S", "a\nb", "it's \"quoted\"", "count", " ", "append"] {
        let line = ["-C", "clientcommand", "-m", text, "-S", ":9990"];
        assert_eq!(parse_classic_line(&line), Ok(append_command("-m", text, ":9990")), "{text:?}");
    }
    let raw = OsString::from_vec(b"\xff\xfe".to_vec());
    let words = ["raft", "-C", "clientcommand", "-S", ":9990", "-m"].map(OsString::from);
    let cli = Cli::try_parse_from(words.into_iter().chain([raw.clone()])).expect("parsed");
    assert_eq!(cli.classic.message, Some(raw.clone()));
    let cli = Cli::try_parse_from(["raft".into(), "append".into(), raw.clone()]).expect("parsed");
    let message = InputSource::Given { by: "TEXT", bytes: raw.into_vec() };
    let expected = ParsedCommand::Append { ask: ask_any(), message };
    assert_eq!(verbs::command_for_verb(cli.verb.expect("a verb")), Ok(expected));
}

#[test]
fn what_is_missing_or_wrong_is_named() {
    let cases: &[(&[&str], &str)] = &[
        (&["-C", "clientcommand", "-S", ":9990"], "-m is missing"),
        (&["-C", "addserver", "-S", ":9990"], "-m is missing"),
        (&["-C", "add", "-m", "x", "-S", ":9990"], "-C 'add' is not known"),
        (&["-C", "", "-m", "x", "-S", ":9990"], "-C '' is not known"),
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
        (&["-c", ":9990,:9990", "-p", "9990"], "-c: :9990 is listed twice"),
        (&["-c", ":9990,:0x", "-p", "9990"], "-c: "),
        (&["-c", ":9990", "-p", "nine"], "-p: "),
        (&["-p", "9990", "-m", "x"], "-m cannot be used with -p"),
        (&["-p", "9990", "-S", "x"], "-S cannot be used with -p"),
        (&["-m", "x", "-S", ":9990"], "neither -p (run a server) nor -C"),
    ];
    for (line, expected) in cases {
        let problem = parse_classic_line(line).expect_err("refused");
        assert_eq!(problem.exit.code(), 2, "{line:?}");
        assert!(problem.what.contains(expected), "{line:?}: {}", problem.what);
    }
}

#[test]
fn verbs_mean_the_same_commands() {
    let given = |by, text: &str| {
        let message = InputSource::Given { by, bytes: text.into() };
        Ok(ParsedCommand::Append { ask: ask_any(), message })
    };
    assert_eq!(parse_verb_line(&["append", "I like beer."]), given("TEXT", "I like beer."));
    assert_eq!(parse_verb_line(&["append", "--", "-5"]), given("TEXT", "-5"));
    assert_eq!(
        parse_verb_line(&["count", "--endpoints", "1, 2"]),
        Ok(append_command("", "count", ":1,:2"))
    );
    assert_eq!(parse_verb_line(&["print"]), given("", "print"));
    let file = ParsedCommand::Append { ask: ask_any(), message: InputSource::File("-".into()) };
    assert_eq!(parse_verb_line(&["append", "--file", "-"]).as_ref(), Ok(&file));
    assert_eq!(parse_verb_line(&["append", "-"]), Ok(file));
    assert_eq!(parse_verb_line(&["member", "list"]), Ok(ParsedCommand::Members { ask: ask_any() }));
    let (n12, there) = (Target::Id(12), parse_address_list(":9995").remove(0));
    let jobs: [(&[&str], MemberJob); 5] = [
        (&["add", "9995"], MemberJob::Add(there.clone())),
        (&["remove", "n12"], MemberJob::Remove(n12.clone())),
        (&["demote", "n12"], MemberJob::Demote(n12.clone())),
        (&["replace", "n12", ":9995"], MemberJob::Replace { old: n12.clone(), new: there.clone() }),
        (&["update", "n12", ":9995"], MemberJob::Update { member: n12, address: there }),
    ];
    for (line, job) in jobs {
        let line = [&["member"], line].concat();
        assert_eq!(parse_verb_line(&line), Ok(change_command(ask_any(), job.clone())), "{line:?}");
        // A new address changes no majority.
        if matches!(job, MemberJob::Update { .. }) {
            continue;
        }
        let dry = ParsedCommand::ChangeMembers { ask: ask_any(), job, dry_run: true };
        assert_eq!(parse_verb_line(&[&line[..], &["--dry-run"]].concat()), Ok(dry));
    }
    let to = Some(Target::Address(parse_address_list(":9991").remove(0)));
    assert_eq!(
        parse_verb_line(&["transfer", "9991"]),
        Ok(ParsedCommand::Transfer { ask: ask_any(), to })
    );
    assert_eq!(
        parse_verb_line(&["transfer"]),
        Ok(ParsedCommand::Transfer { ask: ask_any(), to: None })
    );
    let timeout = Some(Duration::from_millis(2500));
    let status = |timeout, watch| {
        let ask = Ask { timeout, ..ask_any() };
        Ok(ParsedCommand::Status(StatusOptions { ask, watch }))
    };
    assert_eq!(parse_verb_line(&["status", "--timeout", "2500ms"]), status(timeout, None));
    assert_eq!(parse_verb_line(&["status", "--watch"]), status(None, Some(Duration::from_secs(2))));
    assert_eq!(
        parse_verb_line(&["status", "--watch", "0.5"]),
        status(None, Some(Duration::from_millis(500)))
    );
    assert_eq!(
        parse_verb_line(&["status", "--watch=5s"]),
        status(None, Some(Duration::from_secs(5)))
    );
    assert_eq!(
        parse_verb_line(&["completions", "zsh"]),
        Ok(ParsedCommand::Completions(Shell::Zsh))
    );
    assert_eq!(parse_verb_line(&["man"]), Ok(ParsedCommand::Man { dir: None }));
    for line in [&["member", "remove", "x3"][..], &["transfer", ""], &["member", "add", "n3"]] {
        assert_eq!(parse_verb_line(line).expect_err("refused").exit.code(), 2, "{line:?}");
    }
}

#[test]
fn values_stand_on_the_command_line_or_elsewhere() {
    let put = |value| {
        let job = MapJob::Put { key: "k".into(), value };
        Ok(ParsedCommand::Map { ask: ask_any(), job })
    };
    let given = |text: &str| InputSource::Given { by: "VALUE", bytes: text.into() };
    assert_eq!(parse_verb_line(&["put", "k", "v"]), put(given("v")));
    assert_eq!(parse_verb_line(&["put", "k", "-1"]), put(given("-1")));
    assert_eq!(parse_verb_line(&["put", "k", ""]), put(given("")));
    for line in [&["put", "k", "-"][..], &["put", "k", "--file", "-"], &["put", "--file=-", "k"]] {
        assert_eq!(parse_verb_line(line), put(InputSource::File("-".into())), "{line:?}");
    }
    assert_eq!(parse_verb_line(&["put", "k", "--file", "f"]), put(InputSource::File("f".into())));
    let Ok(ParsedCommand::Map { job: MapJob::Get(get), .. }) =
        parse_verb_line(&["get", "k", "--file", "f"])
    else {
        panic!("a read");
    };
    assert_eq!(get.file, Some("f".into()));
}

#[test]
fn a_classic_client_needs_no_servers_either() {
    let line = ["-C", "clientcommand", "-m", "x"];
    let message = InputSource::Given { by: "-m", bytes: b"x".to_vec() };
    assert_eq!(parse_classic_line(&line), Ok(ParsedCommand::Append { ask: ask_any(), message }));
}

#[test]
fn looking_at_a_log() {
    let log = |job| Ok(ParsedCommand::Log(LogOptions { dir: "data".into(), job }));
    assert_eq!(parse_verb_line(&["log", "stat", "data"]), log(LogJob::Stat));
    assert_eq!(parse_verb_line(&["log", "verify", "data"]), log(LogJob::Verify));
    let all = LogJob::Dump { from: 1, to: u64::MAX, blocks: false };
    assert_eq!(parse_verb_line(&["log", "dump", "data"]), log(all));
    let some = LogJob::Dump { from: 3, to: 9, blocks: true };
    assert_eq!(
        parse_verb_line(&["log", "dump", "--from", "3", "--to", "9", "--blocks", "data"]),
        log(some)
    );
    let problem =
        parse_verb_line(&["log", "dump", "data", "--from", "9", "--to", "3"]).expect_err("refused");
    assert_eq!(problem.exit.code(), 2);
}

#[test]
fn a_local_cluster_and_what_another_terminal_asks_of_it() {
    let election_timeout = Duration::from_millis(500);
    let dev = DevOptions { nodes: 5, dir: Some("kept".into()), election_timeout };
    assert_eq!(parse_verb_line(&["dev", "-n", "5", "--dir", "kept"]), Ok(ParsedCommand::Dev(dev)));
    let remote = |dir: Option<&str>, job| {
        Ok(ParsedCommand::DevRemote(DevRemote { dir: dir.map(Into::into), job }))
    };
    assert_eq!(parse_verb_line(&["dev", "ls"]), remote(None, DevJob::Ls));
    assert_eq!(parse_verb_line(&["dev", "add", "--dir", "d"]), remote(Some("d"), DevJob::Add));
    assert_eq!(
        parse_verb_line(&["dev", "kill", "leader"]),
        remote(None, DevJob::Kill(ServerName::Leader))
    );
    assert_eq!(
        parse_verb_line(&["dev", "restart", "n2"]),
        remote(None, DevJob::Restart(ServerName::Id(2)))
    );
    let logs = DevJob::Logs(ServerName::Address(Address::local(9991)));
    assert_eq!(parse_verb_line(&["dev", "logs", "9991", "--dir", "d"]), remote(Some("d"), logs));
    assert_eq!(parse_verb_line(&["dev", "kill", "beer"]).expect_err("refused").exit.code(), 2);
}

#[test]
fn the_format_stands_before_or_behind() {
    for line in [
        &["-o", "json", "member", "list"][..],
        &["member", "list", "-o", "json"],
        &["member", "-o=json", "list"],
        &["-C", "clientcommand", "-m", "x", "-S", "1", "--output", "json"],
    ] {
        assert_eq!(parse_command_line(line).output, Some(Format::Json), "{line:?}");
    }
}

#[test]
fn the_parser_refuses() {
    for line in [
        &["append"][..],
        &["append", "x", "--file", "y"],
        &["put", "k"],
        &["put", "k", "v", "--file", "y"],
        &["get", "k", "--prefix", "--file", "y"],
        &["append", "two", "words"],
        &["append", "x", "--timeout", "5"],
        &["append", "x", "--timeout", "0s"],
        &["append", "x", "--timeout", "-5s"],
        &["server", "--election-timeout", "1ms"],
        &["server", "--election-timeout", "1h"],
        &["dev", "-n", "0"],
        &["status", "--watch", "0"],
        &["status", "--watch", "-1"],
        &["status", "--watch", "often"],
        &["completions", "tcsh"],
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
fn times() {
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

#[test]
fn a_measurement_says_what_it_puts_on_the_cluster() {
    let Ok(ParsedCommand::Bench(options)) =
        parse_verb_line(&["bench", "--clients", "256", "--rate", "5000"])
    else {
        panic!("a measurement");
    };
    assert_eq!((options.ask, options.local), (ask_any(), false));
    let load = options.load;
    assert_eq!((load.clients, load.connections, load.rate), (256, None, Some(5000)));
    assert_eq!((load.in_flight, load.value_size), (1, 256));
    assert_eq!(
        (load.work, load.keys, load.consistency),
        (BenchWorkload::Append, 10_000, Linearizable)
    );
    let Ok(ParsedCommand::Bench(options)) =
        parse_verb_line(&["bench", "get", "--consistency", "local"])
    else {
        panic!("a measurement");
    };
    assert_eq!((options.load.work, options.load.consistency), (BenchWorkload::Get, Local));
    let line = ["raft", "bench", "--dir", "x"];
    assert!(Cli::try_parse_from(line).is_err(), "--dir is for --local");
}
