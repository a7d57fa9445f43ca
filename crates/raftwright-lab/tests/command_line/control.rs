//! Tests of the requests on the control connection of `raft dev`.

use raftwright_cli::exit::Exit;
use raftwright_lab::{ControlRequest, ServerName};
use raftwright_protocol::Address;
use raftwright_testkit::fuzz::named;
use raftwright_testkit::fuzz::{Cap, Target, fuzz, within};

use serde_json::json;

#[test]
fn control_line() {
    let target = Target {
        name: "control_line",
        words: &[
            b"\"ask\":",
            b"\"server\":",
            b"\"kill\"",
            b"\"ls\"",
            b"null",
            b"[",
            b"{",
            b"}",
            b"\\u0000",
            b"\\ud800",
            b"1e999",
        ],
        bytes_max: 4096,
        runs: 8000,
        check: |input| {
            let line = String::from_utf8_lossy(input);
            let cap = Cap { base: 8192, each: 128 };
            let parsed = within(cap, line.len(), || ControlRequest::parse(&line));
            parsed.map(|_| "a request".into()).map_err(|problem| problem.what)
        },
    };
    fuzz(&target, || {
        let mut made = Vec::new();
        for verb in ["ls", "kill", "restart", "logs", "add", "", "dance"] {
            for server in ["leader", "n2", ":9991", "", "x", "n99999999999999999999"] {
                made.push(named("a request", json!({ "ask": verb, "server": server }).to_string()));
            }
            made.push(named("a request without a server", json!({ "ask": verb }).to_string()));
            made.push(named(
                "a server that is no text",
                json!({ "ask": verb, "server": 2 }).to_string(),
            ));
        }
        for text in [
            "",
            "{}",
            "[]",
            "null",
            "1e999",
            "\"",
            "{\"ask\":",
            "{\"ask\":\"ls\"} x",
            "{\"ask\":\"ls\",\"ask\":\"add\"}",
        ] {
            made.push(named("no request", text));
        }
        made.push(named("lists in lists", "[".repeat(4000)));
        made.push(named("objects in objects", "{\"ask\":".repeat(500)));
        made
    });
}

#[test]
fn servers_are_named_in_three_ways() {
    assert_eq!(ServerName::parse("leader"), Ok(ServerName::Leader));
    assert_eq!(ServerName::parse("n12"), Ok(ServerName::Id(12)));
    assert_eq!(ServerName::parse("9991"), Ok(ServerName::Address(Address::local(9991))));
    assert_eq!(ServerName::parse(":9991"), ServerName::parse("9991"));
    for text in ["", "n", "beer", ":99999"] {
        assert_eq!(ServerName::parse(text).expect_err("refused").exit, Exit::Usage, "{text}");
    }
    for text in ["leader", "n12", ":9991"] {
        assert_eq!(ServerName::parse(text).expect("parsed").to_string(), text);
    }
}
