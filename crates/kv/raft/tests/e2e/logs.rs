//! Tests of a server's log on standard error.

use jiff::Timestamp;
use raftwright_testkit::e2e::{Cluster, raft, rejected, unstamped};
use serde_json::Value;

fn server_with(args: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.servers[0].add_arguments(args);
    cluster
}

fn parse(line: &str) -> Value {
    let line: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    line["ts"].as_str().expect("a time").parse::<Timestamp>().expect("RFC 3339");
    line
}

#[test]
fn a_text_line_has_the_classic_time_format_with_the_classic_flags() {
    let mut cluster = server_with(&[]);
    let server = &mut cluster.servers[0];
    let line = server.start(&cluster.test_dir).wait_err("this server is the leader");
    assert_eq!(unstamped(&line), Some("info: this server is the leader in term 1"));
    assert!(!server.terminate().err.iter().any(|line| line.contains(" debug: ")));
}

#[test]
fn a_text_line_has_an_rfc_3339_time_with_the_server_command() {
    let mut cluster = server_with(&[]);
    let server = &mut cluster.servers[0];
    let mut command = raft(["server", "--listen", &server.address(), "--data-dir"]);
    command.arg(server.dir());
    let line = server.start_as(command, &cluster.test_dir).wait_err("this server is the leader");
    let (time, rest) = line.split_once(' ').expect("a time");
    time.parse::<Timestamp>().expect("RFC 3339");
    assert_eq!(rest, "info: this server is the leader in term 1");
}

#[test]
fn all_lines_can_be_json() {
    let mut cluster = server_with(&["--log-format", "json", "--log-level", "debug"]);
    let server = &mut cluster.servers[0];
    let leads = parse(&server.start(&cluster.test_dir).wait_err("this server is the leader"));
    assert!(leads["level"] == "info" && leads["term"] == 1 && leads["leader"] == server.address());
    let lines: Vec<_> = server.terminate().err.iter().map(|line| parse(line)).collect();
    assert!(
        lines.iter().any(|line| line["level"] == "debug" && line["kind"] == "role"),
        "{lines:?}"
    );
}

#[test]
fn a_fatal_error_is_logged_in_the_configured_format_at_any_level() {
    let mut cluster = server_with(&["--log-format", "json", "--log-level", "error", "--cert", "a"]);
    let line = parse(&rejected(&cluster.test_dir, &mut cluster.servers[0]).exits(2).err);
    assert!(line["level"] == "error" && line["error"]["hint"].is_string(), "{line}");
    assert_eq!(line["msg"], "--cert and --key must be used together");
}
