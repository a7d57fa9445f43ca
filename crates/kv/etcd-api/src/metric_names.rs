//! Chooses the names of the server's metrics.
//!
//! A metric that etcd's standard dashboards and alerts use is exported under etcd's name only. The
//! other metrics get the prefix `raft_`.

use raftwright::internal::MetricsPage;

/// Maps the library's metric names to the names that etcd uses for the same metrics.
const ETCD_NAMES: [(&str, &str); 12] = [
    ("has_leader", "etcd_server_has_leader"),
    ("is_leader", "etcd_server_is_leader"),
    ("proposals_committed_total", "etcd_server_proposals_committed_total"),
    ("proposals_applied_total", "etcd_server_proposals_applied_total"),
    ("proposals_pending", "etcd_server_proposals_pending"),
    ("leader_changes_total", "etcd_server_leader_changes_seen_total"),
    ("wal_fsync_duration_seconds", "etcd_disk_wal_fsync_duration_seconds"),
    ("apply_duration_seconds", "etcd_disk_backend_commit_duration_seconds"),
    ("peer_probe_failures_total", "etcd_network_peer_sent_failures_total"),
    ("peer_round_trip_seconds", "etcd_network_peer_round_trip_time_seconds"),
    ("peer_sent_bytes_total", "etcd_network_peer_sent_bytes_total"),
    ("peer_received_bytes_total", "etcd_network_peer_received_bytes_total"),
];

const ETCD_PREFIXES: [&str; 4] = ["etcd_", "grpc_", "process_", "os_"];

/// Returns an empty metrics page that applies the server's naming rules. A metric gets the prefix
/// `raft_` unless it has a name that etcd exports.
#[must_use]
pub fn metrics_page() -> MetricsPage {
    MetricsPage::with_names(|name| match ETCD_NAMES.iter().find(|(own, _)| *own == name) {
        Some((_, of_etcd)) => (*of_etcd).into(),
        None if ETCD_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) => name.into(),
        None => format!("raft_{name}"),
    })
}
