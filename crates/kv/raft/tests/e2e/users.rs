//! Tests of `raft` commands that run as a user with limited permissions, and of the commands that
//! set up an administrator.

use std::fs;

use serde_json::{Value, json};

use raftwright_testkit::e2e::logins::{ask, log_in, require_logins};
use raftwright_testkit::e2e::{
    Cluster, Ended, Process, TIMEOUT, TestDir, free_ports, raft, run, shell,
};

/// Runs a shell command in the test directory.
fn typed(test_dir: &TestDir, line: &str) -> Ended {
    let mut command = shell(line);
    command.current_dir(test_dir.path());
    run(test_dir, command)
}

#[test]
fn roles_determine_what_a_user_may_do() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    // Send the requests to a follower, so that they are forwarded to the leader.
    let follower = cluster.follower();
    let (address, port) = (cluster.servers[follower].address(), ports[follower]);
    let root =
        |line: &str| typed(&cluster.test_dir, &format!("$RAFT {line} --endpoints {address}"));
    let alice = |line: &str| {
        let login = format!("--endpoints http://127.0.0.1:{port} --user alice:pw --timeout 60s");
        typed(&cluster.test_dir, &format!("$RAFT {line} {login}"))
    };
    root("put app/color blue").exits(0);
    root("put other x").exits(0);
    let token = require_logins(port, "app/");
    let change = |path: &str, request: Value| {
        assert_eq!(ask(port, &token, path, &request.to_string())["error"], Value::Null, "{path}");
    };

    alice("get app/color").exits(6).shows_nothing().says(["role root", "etcdctl"]);
    alice("log append x").exits(6);
    alice("auth set-admin alice --no-password").exits(6);
    alice(&format!("member remove {}", cluster.servers[0].address())).exits(6);

    let own = log_in(port, "alice");
    let may = |path: &str, key: &str| {
        let error = &ask(port, &own, path, &json!({ "key": key }).to_string())["error"];
        assert!(error.is_null() || error == "etcdserver: permission denied", "{error}");
        error.is_null()
    };
    assert!(may("kv/range", "app/color") && !may("kv/range", "other"));
    assert!(!may("kv/put", "app/color"));
    let write = json!({ "permType": "WRITE", "key": "app/", "range_end": "app0" });
    change("auth/role/grant", json!({ "name": "app", "perm": write }));
    assert!(may("kv/put", "app/color") && !may("kv/range", "app/color"));
    change("auth/user/delete", json!({ "name": "alice" }));
    let put = ask(port, &own, "kv/put", r#"{"key":"app/color"}"#);
    assert_eq!(put["error"], "etcdserver: invalid auth token");

    let audit = root("auth audit --last 2 -o json").exits(0).out;
    let audit: Value = serde_json::from_str(&audit).expect("a document");
    let changes = audit["changes"].as_array().expect("a list");
    assert_eq!(changes.len(), 2, "{changes:?}");
    assert_eq!(changes[1]["change"], "remove user alice");
    assert!(changes.iter().all(|change| change["user"] == "root"), "{changes:?}");
}

/// With `--local-users none`, etcd's API admits nobody until a user has a password.
#[test]
fn the_cluster_secret_creates_the_first_administrator_and_resets_its_password() {
    let test_dir = TestDir::new();
    let [peer, http] = free_ports();
    typed(&test_dir, "$RAFT auth secret --secret-file secret").exits(0);
    let options = "--data-dir data --secret-file secret --local-users none";
    let mut server = raft(format!("server --listen :{peer} --http :{http} {options}").split(' '));
    server.current_dir(test_dir.path());
    let server = Process::spawn(server, "the server", &test_dir.record("server"));
    server.wait_err("this server is the leader");
    let enter = |line: &str| typed(&test_dir, &format!("{line} --endpoints :{peer}"));
    let authenticate = || ask(http, "", "auth/authenticate", r#"{"name":"root","password":"old"}"#);

    enter("echo | $RAFT auth set-admin root --secret-file secret").exits(2).says(["is empty"]);
    enter("echo old | $RAFT auth set-admin root --secret-file secret").exits(0);
    enter("$RAFT auth enable --secret-file secret").exits(0);
    enter("echo pw | $RAFT auth set-admin root").exits(6);
    enter("$RAFT auth set-admin root --no-password --secret-file secret").exits(0);
    assert!(authenticate()["token"].is_string(), "the password is unchanged");

    enter("echo pw | $RAFT auth set-admin root --secret-file secret").exits(0);
    assert_eq!(authenticate()["token"], Value::Null);
    assert_eq!(ask(http, &log_in(http, "root"), "auth/user/list", "{}")["users"], json!(["root"]));
}

#[test]
fn a_per_user_secret_is_rejected() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let secret = format!("user-8316204975113842617-{}\n", "5a".repeat(32));
    fs::write(test_dir.join("secret"), &secret).expect("written");
    for line in [
        format!("$RAFT get beer --endpoints :{port} --secret-file secret"),
        format!("RAFT_SECRET={} $RAFT get beer --endpoints :{port}", secret.trim()),
        format!("$RAFT server --listen :{port} --data-dir data --secret-file secret"),
    ] {
        typed(&test_dir, &line).exits(2).says(["per-user secret", "use a password"]);
    }
    assert_eq!(fs::read_to_string(test_dir.join("secret")).expect("read"), secret);
    assert!(!test_dir.join("data").exists());
}

#[test]
fn certificates_that_cannot_be_used_are_named() {
    let test_dir = TestDir::new();
    let serve = |args: &[&str]| {
        let server =
            raft(["server", "--listen", ":9990", "--data-dir"].iter().chain(&["data"]).chain(args));
        let process = Process::spawn(server, "the server", &test_dir.record("server"));
        Ended::new(String::new(), &process.ends_within(TIMEOUT).expect("it ends"))
    };
    serve(&["--cert", "a.pem"]).exits(2).says(["--cert and --key must be used together"]);
    let all = ["--cert", "a.pem", "--key", "a.key", "--client-ca", "ca.pem"];
    serve(&all).exits(2).says(["a.pem", "No such file"]);
}
