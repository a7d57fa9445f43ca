//! Tests of a server's log on standard error.

use jiff::Timestamp;
use raftwright_testkit::e2e::{Cluster, refused};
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
fn a_line_of_text_has_time_level_and_fields() {
    let mut cluster = server_with(&[]);
    let server = &mut cluster.servers[0];
    let line = server.start(&cluster.test_dir).wait_err("this server leads");
    let (time, rest) = line.split_once(' ').expect("a time");
    time.parse::<Timestamp>().expect("RFC 3339");
    assert_eq!(
        rest,
        format!("info: this server leads in term 1 leader=\"{}\" term=1", server.address())
    );
    assert!(!server.terminate().err.iter().any(|line| line.contains(" debug: ")));
}

#[test]
fn all_lines_can_be_json() {
    let mut cluster = server_with(&["--log-format", "json", "--log-level", "debug"]);
    let server = &mut cluster.servers[0];
    let leads = parse(&server.start(&cluster.test_dir).wait_err("this server leads"));
    assert!(leads["level"] == "info" && leads["term"] == 1 && leads["leader"] == server.address());
    let lines: Vec<_> = server.terminate().err.iter().map(|line| parse(line)).collect();
    assert!(
        lines.iter().any(|line| line["level"] == "debug" && line["kind"] == "role"),
        "{lines:?}"
    );
}

#[test]
fn the_last_error_is_a_line_of_the_log_at_any_level() {
    let mut cluster = server_with(&["--log-format", "json", "--log-level", "error", "--cert", "a"]);
    let line = parse(&refused(&cluster.test_dir, &mut cluster.servers[0]).exits(2).err);
    assert!(line["level"] == "error" && line["error"]["hint"].is_string(), "{line}");
    assert_eq!(line["msg"], "--cert and --key must be used together");
}
