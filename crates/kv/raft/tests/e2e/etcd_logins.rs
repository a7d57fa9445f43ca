//! Tests of users, passwords and roles in etcd's API.

use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::logins::{add_root_and_alice, ask, log_in};
use raftwright_testkit::e2e::{Cluster, Signal, TestDir, raft, run, shell};

#[test]
fn a_user_cannot_list_renew_or_revoke_the_leases_of_other_users() {
    let test_dir = TestDir::new();
    let (_server, port) = start_raft(&test_dir);
    add_root_and_alice(port);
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
fn tokens_from_a_member_stay_valid_only_if_issued_before_its_removal() {
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let (leaving, port) = (cluster.follower(), ports[cluster.leader()]);
    add_root_and_alice(port);
    let read = |token: &str| ask(port, token, "kv/range", r#"{"key":"b/"}"#)["error"].clone();
    let old = log_in(ports[leaving], "root");

    // The others remove the server without its knowledge, so it keeps all users and passwords.
    let others = [(leaving + 1) % 3, (leaving + 2) % 3];
    let kill_others = |cluster: &mut Cluster| others.map(|at| cluster.servers[at].kill());
    let start_others = |cluster: &mut Cluster| {
        cluster.servers[leaving].process().signal(Signal::STOP);
        others.iter().for_each(|at| _ = cluster.servers[*at].start(&cluster.test_dir));
        cluster.leader_among(&others.map(|at| cluster.port(at)))
    };
    kill_others(&mut cluster);
    let leader = start_others(&mut cluster);
    let [address, endpoint] = [leaving, leader].map(|server| cluster.servers[server].address());
    let remove = raft(["member", "remove", &address, "--endpoints", &endpoint]);
    run(&cluster.test_dir, remove).exits(0);
    assert_eq!(read(&old), Value::Null);

    kill_others(&mut cluster);
    cluster.servers[leaving].process().signal(Signal::CONT);
    // An administrator can log in without a quorum, once the server has noticed that it has none.
    let (mut new, login) = (String::new(), r#"{"name":"root","password":"pw"}"#);
    wait_until("a token", || {
        let response = ask(ports[leaving], "", "auth/authenticate", login);
        response["token"].as_str().map(|token| new = token.into()).is_some()
    });
    start_others(&mut cluster);
    assert_eq!(read(&new), "etcdserver: invalid auth token");
    assert_eq!(read(&old), Value::Null);
}

#[test]
fn set_admin_gives_root_a_password_in_a_new_cluster() {
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    std::fs::write(test_dir.join("password"), "pw\n").expect("written");
    let mut command = shell("$RAFT auth set-admin root <password && $RAFT auth enable");
    command.env("RAFT_ENDPOINTS", server.address()).current_dir(test_dir.path());
    run(&test_dir, command).exits(0);
    assert_eq!(ask(port, &log_in(port, "root"), "kv/put", r#"{"key":"a"}"#)["error"], Value::Null);
}
