//! Tests of `raft member fence`.

use std::io::BufRead;

use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{open, start_raft};
use raftwright_testkit::e2e::leases::{TTL, health};
use raftwright_testkit::e2e::logins::ask;
use raftwright_testkit::e2e::{TestDir, raft, run};

const FENCED: &str = "etcdserver: corrupt cluster";

fn call(port: u16, path: &str, request: &Value) -> Value {
    ask(port, "", path, &request.to_string())
}

fn lock(port: u16, seconds: u64) {
    call(port, "lease/grant", &json!({ "ID": 7, "TTL": seconds }));
    let put = call(port, "kv/put", &json!({ "key": "lock", "lease": 7 }));
    assert_eq!(put["header"]["revision"], "2", "{put}");
}

fn wait_for_expiry(port: u16) {
    let watch = open(port, "watch", r#"{"create_request":{"key":"lock","start_revision":2}}"#);
    assert!(watch.lines().any(|line| line.expect("a line").contains("DELETE")));
}

#[test]
fn a_fenced_cluster_rejects_writes_and_no_lease_expires() {
    let test_dir = TestDir::new();
    let (_clock, clock) = start_raft(&test_dir);
    let (server, port) = start_raft(&test_dir);
    let address = server.address();
    let own = |line: &str| run(&test_dir, raft(line.split(' ').chain(["--endpoints", &address])));
    let put = || call(port, "kv/put", &json!({ "key": "free" }));
    lock(port, TTL.as_secs());
    assert_eq!(own("member fence").exits(0).out, "the cluster is fenced at revision 2\n");

    // Use a longer lease in another cluster as a clock. When it expires, the TTL of the first lease
    // has passed.
    lock(clock, TTL.as_secs() + 1);
    assert_eq!(put()["error"], FENCED);
    assert_eq!(call(port, "lease/revoke", &json!({ "ID": 7 }))["error"], FENCED);
    own("status").exits(3).says(["the cluster is fenced"]);
    assert_eq!(health(port, ""), (503, "ALARM CORRUPT".into()));
    wait_for_expiry(clock);
    assert_eq!(call(port, "kv/range", &json!({ "key": "lock" }))["count"], "1");

    own("member fence --lift").exits(0);
    wait_for_expiry(port);
    assert_eq!(put()["header"]["revision"], "4");
}
