//! The continuous backup of a cluster, as `raft status` shows it.

use serde_json::Value;

use super::leases::wait_until;
use super::{Cluster, address_list, raft, run};

/// Returns the state of the backup that the leader writes; `null` if there is none.
pub fn status(cluster: &Cluster) -> Value {
    let endpoints = address_list(&cluster.running());
    let ended = run(&cluster.test_dir, raft(["status", "-o", "json", "--endpoints", &endpoints]));
    serde_json::from_str::<Value>(&ended.out).unwrap_or_default()["backup"].take()
}

/// Waits until a restore would have the entry with this index. Returns the id of the backup.
pub fn wait_for_index(cluster: &Cluster, index: u64) -> String {
    let mut backup = Value::Null;
    wait_until(&format!("the backup has entry {index}"), || {
        backup = status(cluster);
        backup["index"].as_u64() >= Some(index) && backup["awaits_checkpoint"] == ""
    });
    backup["id"].as_str().expect("an id").into()
}

/// Waits until the leader reports an error of the backup with this text.
pub fn wait_for_error(cluster: &Cluster, text: &str) {
    wait_until(&format!("the backup fails with `{text}`"), || {
        status(cluster)["error"].as_str().is_some_and(|error| error.contains(text))
    });
}
