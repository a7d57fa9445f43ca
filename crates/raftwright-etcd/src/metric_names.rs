//! The names of the server's metrics. What etcd's standard dashboards and alerts read has etcd's name, and no other.

use raftwright::metrics::MetricsPage;

/// Metrics of the library, each with etcd's name for it.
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

/// Returns an empty page. Its names get the prefix `raft_`, unless they are those of etcd or of gRPC.
#[must_use]
pub fn metrics_page() -> MetricsPage {
    MetricsPage::with_names(|name| match ETCD_NAMES.iter().find(|(own, _)| *own == name) {
        Some((_, of_etcd)) => (*of_etcd).into(),
        None if name.starts_with("etcd_") || name.starts_with("grpc_") => name.into(),
        None => format!("raft_{name}"),
    })
}
