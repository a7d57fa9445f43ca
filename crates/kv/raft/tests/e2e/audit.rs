//! Tests of the audit log, and of the lines about access and slow requests in the server's log.

use std::fs;

use serde_json::{Value, json};

use raftwright_testkit::e2e::health::Watched;
use raftwright_testkit::e2e::logins::{add_root_and_alice, ask, log_in, post};
use raftwright_testkit::e2e::{Cluster, raft, run};

#[test]
fn the_log_shows_failed_logins_changes_of_access_and_downloads() {
    let mut watched = Watched::start(1, &[]);
    let port = watched.http;
    add_root_and_alice(port);
    let root = log_in(port, "root");
    for name in ["alice", "mistyped-password"] {
        let login = json!({ "name": name, "password": "wrong-guess" });
        ask(port, "", "auth/authenticate", &login.to_string());
    }
    ask(port, &root, "auth/user/grant", r#"{"user":"alice","role":"root"}"#);
    let download = post(port, &root, "maintenance/snapshot", "{}");
    for line in [
        "failed login of alice from 127.0.0.1",
        "failed login of (unknown user) from 127.0.0.1",
        "set user alice, roles: app, root",
        "sending a snapshot of all data at revision 1 to root",
    ] {
        watched.cluster.servers[0].process().wait_err(line);
    }
    drop(download);

    let log = watched.cluster.servers[0].terminate().err.join("\n");
    assert!(
        !log.contains("wrong-guess") && !log.contains("mistyped") && !log.contains("$2"),
        "{log}"
    );
}

/// Runs some calls on a server with an audit log, and returns the log's lines.
fn audit_lines(options: &[&str]) -> Vec<Value> {
    let mut cluster = Cluster::new(1);
    let (port, path) = (cluster.add_http_addresses()[0], cluster.test_dir.join("audit.log"));
    cluster.servers[0].add_arguments(&["--audit-log", path.to_str().expect("text")]);
    cluster.servers[0].add_arguments(options);
    fs::write(&path, "{\"half a line").expect("the remains of a crash are written");
    cluster.start_all();
    cluster.leader();
    add_root_and_alice(port);
    let alice = log_in(port, "alice");
    for key in ["b/a", "b/\"}\n{\"user\":\"root\"", "forbidden"] {
        ask(port, &alice, "kv/put", &json!({ "key": key, "value": "top-secret" }).to_string());
    }
    ask(port, &alice, "kv/range", r#"{"key":"b/a"}"#);
    ask(port, "", "auth/authenticate", r#"{"name":"alice","password":"top-secret"}"#);
    for mistake in [r#"{"name":"root","password":98765432}"#, r#""root:98765432""#] {
        assert!(ask(port, "", "auth/authenticate", mistake)["error"].is_string());
    }
    let url = format!("http://127.0.0.1:{port}");
    run(
        &cluster.test_dir,
        raft(["del", "b/a", "--endpoints", &url, "--user", "alice:pw", "--timeout", "60s"]),
    )
    .exits(6);
    let put = raft(["put", "native", "top-secret", "--endpoints", &cluster.list]);
    run(&cluster.test_dir, put).exits(0);
    let log = cluster.servers[0].terminate().err.join("\n");

    let text = fs::read_to_string(path).expect("an audit log");
    assert!(!text.contains("98765432") && !log.contains("98765432"), "{text}{log}");
    assert!(
        !text.contains("top-secret") && !text.contains("\"pw\"") && !text.contains("$2"),
        "{text}"
    );
    assert_eq!(text.lines().next(), Some("{\"half a line"));
    text.lines().skip(1).map(|line| serde_json::from_str(line).expect(line)).collect()
}

#[test]
fn the_audit_log_has_each_write_and_login_on_both_ports_but_no_secret() {
    let lines = audit_lines(&[]);
    let summary = |line: &Value| {
        let fields = [&line["method"], &line["keys"][0]["key"], &line["result"], &line["revision"]];
        json!(fields).to_string()
    };
    let of_alice = Vec::from_iter(lines.iter().filter(|line| line["user"] == "alice").map(summary));
    let expected = [
        r#"["Auth/Authenticate",null,"ok",1]"#,
        r#"["KV/Put","b/a","ok",2]"#,
        r#"["KV/Put","b/\"}\\x0a{\"user\":\"root\"","ok",3]"#,
        r#"["KV/Put","forbidden","etcdserver: permission denied",null]"#,
        r#"["Auth/Authenticate",null,"etcdserver: authentication failed, invalid user ID or password",null]"#,
    ];
    assert_eq!(of_alice[..expected.len()], expected, "{lines:#?}");
    let is_refusal = |line: &String| line.contains("Admin/Connect") && !line.contains("\"ok\"");
    assert!(of_alice.iter().any(is_refusal), "{lines:#?}");
    assert!(
        lines.iter().any(|line| summary(line) == r#"["Raft/Txn","native","ok",4]"#),
        "{lines:#?}"
    );
    assert!(lines.iter().any(|line| line["target"] == "user alice, role app"), "{lines:#?}");
    assert!(lines.iter().all(|line| line["address"] == "127.0.0.1"), "{lines:#?}");
}

#[test]
fn the_audit_log_has_reads_on_request() {
    let lines = audit_lines(&["--audit-reads"]);
    assert!(
        lines.iter().any(|it| it["method"] == "KV/Range" && it["user"] == "alice"),
        "{lines:#?}"
    );
}

#[cfg(target_os = "linux")]
#[test]
fn a_full_audit_disk_is_a_finding_but_stops_no_write() {
    use raftwright_testkit::e2e::health::wait_for_metric;

    let watched = Watched::start(1, &["--audit-log", "/dev/full"]);
    assert_eq!(ask(watched.http, "", "kv/put", r#"{"key":"a"}"#)["header"]["revision"], "2");
    wait_for_metric(watched.http, "raft_audit_lines_lost_total", |lines| lines > 0);
    watched.wait_for("audit log incomplete");
    watched.cluster.servers[0].process().wait_err("lines were lost since the start");
    assert_eq!(watched.problems().1, 200);
}
