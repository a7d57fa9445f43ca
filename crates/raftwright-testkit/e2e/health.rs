//! Reads a member's problems from `raft status`, `raft why`, `/readyz` and `/metrics`.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use serde_json::Value;

use super::{Cluster, TIMEOUT, free_ports, raft, run};

/// A cluster whose first member serves HTTP. The methods report on that member.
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
        (code, problems.map(|text| name(text.as_str().expect("a text"))).collect())
    }

    /// Returns the exit code of `raft why` and the problems that it reports.
    pub fn why(&self) -> (Option<i32>, BTreeSet<String>) {
        let (code, document) = self.ask("why");
        let prefix = format!("{}: ", self.cluster.servers[0].address());
        let findings = document["findings"].as_array().expect("a list of findings").iter();
        let says = findings.map(|finding| finding["says"].as_str().expect("a text"));
        let own = |says: &str| {
            says.strip_prefix(&prefix)
                .map(name)
                .or_else(|| says.starts_with("no leader").then(|| "no leader".to_owned()))
        };
        (code, says.filter_map(own).collect())
    }

    /// Checks that all four reports agree on the member's problems. Returns the problems and the
    /// status code of `/readyz`.
    pub fn problems(&self) -> (BTreeSet<String>, u16) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (code, problems) = self.status();
            let (why_code, why) = self.why();
            let (_, metrics) = get(self.http, "/metrics");
            let (ready_code, ready) = get(self.http, "/readyz?verbose");
            if self.status().1 != problems {
                assert!(Instant::now() < deadline, "the problems keep changing");
                continue;
            }
            assert_eq!(why, problems, "raft why");
            let count = format!("raft_problems {}", problems.len());
            assert!(metrics.lines().any(|line| line == count), "not {count}: {metrics}");
            let lines = ready.lines().filter_map(|line| line.strip_prefix("problem: "));
            assert_eq!(lines.map(name).collect::<BTreeSet<_>>(), problems, "/readyz: {ready}");
            if !problems.is_empty() {
                assert_eq!((code, why_code), (Some(3), Some(3)), "{problems:?}");
            }
            return (problems, ready_code);
        }
    }

    /// Waits until this problem is reported.
    pub fn wait_for(&self, problem: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.status().1.contains(problem) {
            assert!(Instant::now() < deadline, "the problem `{problem}` was never reported");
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
        assert!(Instant::now() < deadline, "{name} stays at {value}");
    }
}
