//! Tests of `raft verify` and `raft member refill`.

use serde_json::Value;

use raftwright_testkit::e2e::{Cluster, append, raft, run};

#[test]
fn verify_shows_one_hash_for_equal_states() {
    let cluster = Cluster::start(1);
    drop(append(&cluster.scene, "beer", cluster.running()[0]));
    let (list, member) = (cluster.list.clone(), cluster.servers[0].address());
    let ask = |words: &[&str]| {
        let flags = ["--timeout", "20s", "--endpoints", &list];
        run(&cluster.scene, raft(words.iter().chain(&flags).copied()))
    };
    let table = ask(&["verify"]);
    assert!(table.code == Some(0) && table.out.contains("agrees"), "{table:?}");
    let json = ask(&["verify", "-o", "json"]);
    let result: Value = serde_json::from_str(&json.out).expect("JSON");
    assert_eq!(result["members"][0]["verdict"], "agrees", "{json:?}");
    assert!(result["index"].is_u64() && result["members"][0]["state"]["hash"].is_string());

    let refill = ask(&["member", "refill", &member.to_string()]);
    assert!(refill.code == Some(1) && refill.err.contains("has not stopped"), "{refill:?}");
}
