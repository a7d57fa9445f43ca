//! Tests of the audit log, and of the lines about access and slow requests in the server's log.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fs, thread};

use serde_json::{Value, json};

use raftwright_testkit::e2e::health::Watched;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::{add_root_and_alice, ask, log_in, post};
use raftwright_testkit::e2e::{Cluster, Server, raft, run};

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

/// A running server with an audit log, and the users root and alice.
struct Audited {
    cluster: Cluster,
    port: u16,
    path: PathBuf,
    root: String,
}

impl Audited {
    fn start(options: &[&str]) -> Self {
        let mut cluster = Cluster::new(1);
        let (port, path) = (cluster.add_http_addresses()[0], cluster.test_dir.join("audit.log"));
        cluster.servers[0].add_arguments(&["--audit-log", path.to_str().expect("text")]);
        cluster.servers[0].add_arguments(options);
        cluster.start_all();
        cluster.leader();
        add_root_and_alice(port);
        Self { root: log_in(port, "root"), cluster, port, path }
    }

    fn lines(&self) -> Vec<Value> {
        let text = fs::read_to_string(&self.path).expect("an audit log");
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Makes a call that must succeed, and returns its line, which must precede the response.
    fn line_of(&self, token: &str, path: &str, request: &Value) -> Value {
        let response = ask(self.port, token, path, &request.to_string());
        assert!(response["error"].is_null(), "{response}");
        self.lines().pop().expect("a line")
    }
}

#[test]
fn a_line_has_the_full_name_and_what_the_call_has_done() {
    let server = Audited::start(&[]);
    let root = |path, request| server.line_of(&server.root, path, &request);
    let name = format!("spiffe://prod.example.org/{}/worker-eu", "payments/".repeat(9));
    root("auth/user/add", json!({ "name": name, "password": "pw" }));
    root("auth/user/grant", json!({ "user": name, "role": "app" }));
    let token = log_in(server.port, &name);
    let user = |path, request| server.line_of(&token, path, &request);
    assert_eq!(user("kv/put", json!({ "key": "b/victim" }))["user"], name);

    let put = |key: String| json!({ "request_put": { "key": key } });
    let decoys = Vec::from_iter((0..16).map(|number| put(format!("b/{number:01020}"))));
    let never = json!({ "key": "b/x", "target": "VERSION", "version": 99 });
    let nested = json!({ "compare": [never], "success": decoys, "failure": [put("b/run".into())] });
    let delete = json!({ "request_delete_range": { "key": "b/victim" } });
    let line = user("kv/txn", json!({ "success": [{ "request_txn": nested }, delete] }));
    let expected = json!([
        { "op": "compare", "key": "b/x" },
        { "op": "put", "key": "b/run" },
        { "op": "delete", "key": "b/victim", "deleted": 1 },
    ]);
    assert_eq!((&line["keys"], &line["succeeded"]), (&expected, &json!(true)));

    assert_eq!(root("lease/grant", json!({ "ID": 26, "TTL": 600 }))["ttl"], 600);
    assert_eq!(root("kv/put", json!({ "key": "b/leased", "lease": 26 }))["keys"][0]["lease"], "1a");
    let line = user("lease/revoke", json!({ "ID": 26 }));
    assert_eq!(line["keys"], json!([{ "op": "delete", "key": "b/leased", "deleted": 1 }]));
    root("lease/grant", json!({ "ID": 26, "TTL": 600 }));
    assert_eq!(user("lease/revoke", json!({ "ID": 26 }))["keys"], Value::Null);

    for kind in ["read", "readwrite"] {
        let grant =
            json!({ "name": "app", "perm": { "permType": kind.to_uppercase(), "key": "k" } });
        assert_eq!(root("auth/role/grant", grant)["keys"][0]["permission"], kind);
    }
}

#[test]
fn a_waiting_lock_has_its_line_at_once_and_its_release_names_its_user() {
    let server = Audited::start(&[]);
    let alice = log_in(server.port, "alice");
    let lock = json!({ "name": "Yi9s" });
    server.line_of(&alice, "lock/lock", &lock);
    let waiting = post(server.port, &alice, "lock/lock", &lock.to_string());
    let find =
        |field: &str, value: &str| server.lines().into_iter().find(|line| line[field] == value);
    wait_until("the waiter has a line", || find("result", "queued").is_some());
    drop(waiting);
    wait_until("the release has a line", || find("method", "Lock/Release").is_some());

    let (queued, release) =
        (find("result", "queued").unwrap(), find("method", "Lock/Release").unwrap());
    let key = queued["keys"][1]["key"].as_str().unwrap();
    assert_eq!(release["keys"][1], json!({ "op": "delete", "key": key, "deleted": 1 }));
    let history = raft(["history", key, "--endpoints", &server.cluster.list]);
    let history = run(&server.cluster.test_dir, history).exits(0).out;
    assert_eq!(history.matches("alice").count(), 2, "{history}");
}

#[test]
fn an_attempt_to_release_a_lock_has_a_line_even_if_it_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let mut watched = Watched::start(3, &["--audit-log", path.to_str().unwrap()]);
    let (port, lock) = (watched.http, r#"{"name":"TA=="}"#);
    let find = |text: &str| {
        fs::read_to_string(&path).unwrap().lines().find(|it| it.contains(text)).map(String::from)
    };
    assert!(ask(port, "", "lock/lock", lock)["key"].is_string());
    let waiting = post(port, "", "lock/lock", lock);
    wait_until("the waiter has a line", || find("queued").is_some());
    watched.cluster.servers[1..].iter_mut().for_each(Server::kill);
    drop(waiting);
    wait_until("the attempt has a line", || find("Lock/Release").is_some());
    let line = find("Lock/Release").unwrap();
    assert!(!line.contains(r#""result":"ok""#), "{line}");
}

#[test]
fn acknowledged_writes_keep_their_lines_when_the_server_is_killed() {
    let mut server = Audited::start(&[]);
    let mut acknowledged = Vec::new();
    for round in 0..4 {
        let (port, root) = (server.port, log_in(server.port, "root"));
        let put = |_| ask(port, &root, "kv/put", r#"{"key":"k"}"#)["header"]["revision"].clone();
        thread::scope(|scope| {
            let writers = [0; 4].map(|_| scope.spawn(|| Vec::from_iter((0..10).map(put))));
            acknowledged.extend(writers.into_iter().flat_map(|it| it.join().unwrap()));
        });
        if round % 2 == 1 {
            let put = raft(["put", "native", "v", "--endpoints", &server.cluster.list]);
            run(&server.cluster.test_dir, put).exits(0);
        }
        server.cluster.servers[0].kill();
        server.cluster.start_all();
        server.cluster.leader();
    }
    let lines = server.lines();
    let logged = BTreeSet::from_iter(lines.iter().map(|line| line["revision"].to_string()));
    assert!(acknowledged.iter().all(|it| logged.contains(it.as_str().unwrap())), "{logged:?}");
    assert_eq!(lines.iter().filter(|line| line["keys"][0]["key"] == "native").count(), 2);
}

#[test]
fn a_user_without_a_role_cannot_rotate_lines_away_and_all_its_calls_are_counted() {
    let mut server = Audited::start(&["--audit-rotation", r#"{"maxsize":1,"maxbackups":1}"#]);
    server.line_of(&server.root, "auth/user/add", &json!({ "name": "guest", "password": "pw" }));
    server.line_of(&server.root, "kv/put", &json!({ "key": "evidence" }));
    let guest = log_in(server.port, "guest");
    for number in 0..800 {
        let delete = |at| json!({ "request_delete_range": { "key": format!("{number}/{at}{}", "\u{1}".repeat(1000)) } });
        let txn = json!({ "success": [delete(1), delete(2)] }).to_string();
        assert!(ask(server.port, &guest, "kv/txn", &txn)["error"].is_string());
    }
    server.cluster.servers[0].terminate();

    let lines = server.lines();
    assert!(lines.iter().any(|line| line["keys"][0]["key"] == "evidence"));
    let of_guest = lines.iter().filter(|line| line["user"] == "guest");
    assert_eq!(of_guest.map(|line| line["more_calls"].as_u64().unwrap_or(1)).sum::<u64>(), 801);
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
