//! Reads the state of a cluster's continuous backup from `raft status`.

use serde_json::Value;

use super::leases::wait_until;
use super::{Cluster, address_list, raft, run};

/// Returns the state of the backup that the leader writes; `null` if there is none.
pub fn status(cluster: &Cluster) -> Value {
    let endpoints = address_list(&cluster.running());
    let ended = run(&cluster.test_dir, raft(["status", "-o", "json", "--endpoints", &endpoints]));
    serde_json::from_str::<Value>(&ended.out).unwrap_or_default()["backup"].take()
}

/// Waits until the entry with this index can be restored from the backup. Returns the backup ID.
pub fn wait_for_index(cluster: &Cluster, index: u64) -> String {
    let mut backup = Value::Null;
    wait_until(&format!("the backup has entry {index}"), || {
        backup = status(cluster);
        backup["index"].as_u64() >= Some(index) && backup["awaits_checkpoint"] == ""
    });
    backup["id"].as_str().expect("an id").into()
}

/// Waits until the leader reports a backup error that contains `text`.
pub fn wait_for_error(cluster: &Cluster, text: &str) {
    wait_until(&format!("the backup fails with `{text}`"), || {
        status(cluster)["error"].as_str().is_some_and(|error| error.contains(text))
    });
}
