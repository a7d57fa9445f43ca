//! Reads a member's problems from `raft status`, `raft why`, `/readyz` and `/metrics`.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::Value;

use super::{Cluster, Ended, TIMEOUT, free_ports, may_poll_again, raft, run};

/// The kind and the name of each warning that an overloaded machine can cause.
const LOAD_WARNINGS: [(&str, &str); 8] = [
    ("slow_disk", "slow disk"),
    ("starved", "process pauses"),
    ("slow_state_machine", "slow state machine"),
    ("backpressure", "write backpressure"),
    ("bad_link", "bad link"),
    ("low_memory", "low memory"),
    ("behind", "behind"),
    ("not_applied", "slow to apply"),
];

/// Returns `true` for the kind or the name of a problem that an overloaded machine can cause. Tests
/// that are about such a problem must not use this.
pub fn depends_on_load(problem: &str) -> bool {
    LOAD_WARNINGS.iter().any(|&(kind, name)| problem == kind || problem == name)
}

fn is_load_warning(finding: &Value) -> bool {
    finding["severity"] == "warning" && finding["kind"].as_str().is_some_and(depends_on_load)
}

/// Checks that the JSON output of `raft status` or `raft why` has no findings except warnings that
/// [depend on load](depends_on_load), and that the exit code matches.
#[track_caller]
pub fn assert_healthy_but_for_load(ended: &Ended) {
    let document: Value =
        serde_json::from_str(&ended.out).unwrap_or_else(|error| panic!("{error}: {ended:?}"));
    let all = document["findings"].as_array().expect("a list of findings");
    // `raft why` also prints statements that are not findings. They have no kind.
    let findings: Vec<&Value> = all.iter().filter(|it| it["kind"].is_string()).collect();
    assert!(findings.iter().copied().all(is_load_warning), "{ended:?}");
    assert_eq!(ended.code, Some(if findings.is_empty() { 0 } else { 3 }), "{ended:?}");
}

/// A cluster whose first member serves HTTP. The methods report on that member, and leave out the
/// problems that [depend on load](depends_on_load).
pub struct Watched {
    pub cluster: Cluster,
    pub http: u16,
}

impl Watched {
    /// Starts a cluster of this size.
    pub fn start(size: usize, args: &[&str]) -> Self {
        let mut cluster = Cluster::new(size);
        let [http] = free_ports();
        cluster.servers[0].add_arguments(&["--http", &format!(":{http}")]);
        cluster.servers[0].add_arguments(args);
        cluster.start_all();
        cluster.leader();
        Self { cluster, http }
    }

    /// Runs `raft status` or `raft why` against the first member. Returns the exit code and the
    /// JSON output.
    pub fn ask(&self, verb: &str) -> (Option<i32>, Value) {
        let address = self.cluster.servers[0].address();
        let asked = raft([verb, "-o", "json", "--endpoints", &address]);
        let ended = run(&self.cluster.test_dir, asked);
        let document = serde_json::from_str(&ended.out);
        (ended.code, document.unwrap_or_else(|error| panic!("{error}: {ended:?}")))
    }

    /// Returns the exit code of `raft status` and the problems that it reports.
    pub fn status(&self) -> (Option<i32>, BTreeSet<String>) {
        let (code, document) = self.ask("status");
        let address = self.cluster.servers[0].address();
        let rows = document["members"].as_array().expect("a list of members");
        let row = rows.iter().find(|row| row["address"] == *address).expect("this member");
        let problems = row["problems"].as_array().expect("a list of problems").iter();
        let findings = document["findings"].as_array().expect("a list of findings");
        let is_of_load =
            |text: &Value| findings.iter().any(|it| it["cause"] == *text && is_load_warning(it));
        let texts = problems.filter(|text| !is_of_load(text));
        let found = texts.map(|text| name(text.as_str().expect("a text")));
        (code, found.filter(|it| !depends_on_load(it)).collect())
    }

    /// Returns the exit code of `raft why` and the problems that it reports.
    pub fn why(&self) -> (Option<i32>, BTreeSet<String>) {
        let (code, document) = self.ask("why");
        let prefix = format!("{}: ", self.cluster.servers[0].address());
        let findings = document["findings"].as_array().expect("a list of findings").iter();
        let says = findings
            .filter(|it| !is_load_warning(it))
            .map(|finding| finding["says"].as_str().expect("a text"));
        let own = |says: &str| {
            says.strip_prefix(&prefix)
                .map(name)
                .or_else(|| says.starts_with("no leader").then(|| "no leader".to_owned()))
        };
        (code, says.filter_map(own).filter(|it| !depends_on_load(it)).collect())
    }

    /// Checks that all four reports agree on the member's problems. Returns the problems and the
    /// status code of `/readyz`.
    pub fn problems(&self) -> (BTreeSet<String>, u16) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (code, problems) = self.status();
            let (why_code, why) = self.why();
            let (_, earlier) = self.readiness();
            let (_, metrics) = get(self.http, "/metrics");
            let (ready_code, mut ready) = self.readiness();
            if ready != earlier || self.status().1 != problems {
                assert!(may_poll_again(deadline), "the problems keep changing");
                continue;
            }
            assert_eq!(why, problems, "raft why");
            let count = format!("raft_problems {}", ready.len());
            assert!(metrics.lines().any(|line| line == count), "not {count}: {metrics}");
            ready.retain(|it| !depends_on_load(it));
            assert_eq!(ready, problems, "/readyz");
            if !problems.is_empty() {
                assert_eq!((code, why_code), (Some(3), Some(3)), "{problems:?}");
            }
            return (problems, ready_code);
        }
    }

    /// Returns the status code of `/readyz` and all its problems, even those that depend on load.
    fn readiness(&self) -> (u16, BTreeSet<String>) {
        let (code, page) = get(self.http, "/readyz?verbose");
        (code, page.lines().filter_map(|line| line.strip_prefix("problem: ")).map(name).collect())
    }

    /// Waits until this problem is reported.
    pub fn wait_for(&self, problem: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.status().1.contains(problem) {
            assert!(may_poll_again(deadline), "the problem `{problem}` was never reported");
        }
    }
}

/// Sends a GET request. Returns the status code and the whole response, including its headers.
pub fn get(port: u16, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    let code = answer.split(' ').nth(1).and_then(|code| code.parse().ok());
    (code.unwrap_or_else(|| panic!("no status code: {answer}")), answer)
}

/// Returns the name of a problem, which is its message without the details.
pub fn name(text: &str) -> String {
    text.split(": ").next().unwrap_or_default().to_owned()
}

pub fn names<const N: usize>(names: [&str; N]) -> BTreeSet<String> {
    names.map(str::to_owned).into()
}

/// Returns the value of a metric.
pub fn metric(port: u16, name: &str) -> u64 {
    let (_, page) = get(port, "/metrics");
    let value =
        page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("no {name}: {page}"))
}

/// Waits until the value of a metric satisfies `is_wanted`.
pub fn wait_for_metric(port: u16, name: &str, is_wanted: impl Fn(u64) -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while let value = metric(port, name)
        && !is_wanted(value)
    {
        assert!(may_poll_again(deadline), "{name} stays at {value}");
    }
}
