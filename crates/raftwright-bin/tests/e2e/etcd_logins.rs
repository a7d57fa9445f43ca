//! Tests of users, passwords and roles in etcd's API.

use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::logins::{ask, log_in};
use raftwright_testkit::e2e::{Cluster, TestDir, raft, run, shell};

/// Creates the users root and alice, and enables authentication. alice may read and write the keys
/// under `b/`.
pub(crate) fn require_logins(port: u16) {
    for (path, request) in [
        ("auth/user/add", r#"{"name":"root","password":"pw"}"#),
        ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("auth/role/add", r#"{"name":"app"}"#),
        (
            "auth/role/grant",
            r#"{"name":"app","perm":{"permType":"READWRITE","key":"b/","range_end":"b0"}}"#,
        ),
        ("auth/user/add", r#"{"name":"alice","password":"pw"}"#),
        ("auth/user/grant", r#"{"user":"alice","role":"app"}"#),
        ("auth/enable", "{}"),
    ] {
        assert_eq!(ask(port, "", path, request).get("error"), None, "{path}");
    }
}

#[test]
fn a_user_neither_sees_nor_renews_nor_revokes_the_leases_of_others() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    require_logins(port);
    let [root, alice] = ["root", "alice"].map(|name| log_in(port, name));
    let is_denied = |path, request: &str| {
        let error = &ask(port, &alice, path, request)["error"];
        // A streaming call reports its error as an object. Code 7 is `PermissionDenied`.
        error == "etcdserver: permission denied" || error["code"] == 7
    };
    for (token, id, key, is_of_another) in [(&alice, 7, "b/lock", false), (&root, 8, "lock", true)]
    {
        ask(port, token, "lease/grant", &json!({ "ID": id, "TTL": 600 }).to_string());
        ask(port, token, "kv/put", &json!({ "key": key, "lease": id }).to_string());
        for path in ["lease/leases", "lease/keepalive", "lease/revoke"] {
            assert_eq!(is_denied(path, &json!({ "ID": id }).to_string()), is_of_another, "{path}");
        }
    }
    assert_eq!(ask(port, &root, "kv/range", r#"{"key":"lock"}"#)["count"], "1");
}

#[test]
fn a_member_that_leaves_takes_no_key_for_tokens_with_it() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let (leaving, port) = (cluster.follower(), ports[cluster.leader()]);
    require_logins(port);
    let read = |token: &str| ask(port, token, "kv/range", r#"{"key":"a"}"#)["error"].clone();
    let old = log_in(port, "root");
    assert_eq!(read(&old), Value::Null);
    let [address, leader] =
        [leaving, cluster.leader()].map(|server| cluster.servers[server].address());
    let remove = raft(["member", "remove", &address, "--endpoints", &leader]);
    run(&cluster.test_dir, remove).exits(0);
    let new = log_in(port, "root");
    assert_eq!(read(&old), "etcdserver: invalid auth token");
    assert_eq!(read(&new), Value::Null);
}

#[test]
fn root_gets_a_password_in_a_new_cluster() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    std::fs::write(test_dir.join("password"), "pw\n").expect("written");
    let mut command = shell("$RAFT auth user passwd root <password && $RAFT auth enable");
    command.env("RAFT_ENDPOINTS", server.address()).current_dir(test_dir.path());
    run(&test_dir, command).exits(0);
    assert_eq!(ask(port, &log_in(port, "root"), "kv/put", r#"{"key":"a"}"#)["error"], Value::Null);
}
