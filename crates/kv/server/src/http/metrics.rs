//! Renders the `/metrics` page: the [node's metrics](raftwright::Node::metrics), plus those of the
//! store, etcd's API and the process.

use raftwright::internal::MetricsPage;
use raftwright::internal::budget::Budget;
use raftwright_etcd_api::{Counts, ETCD_VERSION, metrics_page};
use raftwright_protocol::NodeStatus;
use raftwright_protocol::report::host::Resource;
use raftwright_store::StoreStatus;

/// Renders the metrics of a node. The size and quota of the key-value store use etcd's metric
/// names. `started_ms` is when the server started, in milliseconds since the Unix epoch.
pub(crate) fn render_metrics(mut status: NodeStatus, budget: &Budget, started_ms: u64) -> String {
    let map = StoreStatus::decode(&status.stats.usage).map(|store| store.map);
    status.stats.usage.retain(|row| Some(row) != map.as_ref());
    let mut page = metrics_page().with_node(&status, budget);
    add_member_metrics(&status, &mut page);
    add_process_metrics(&status, started_ms, &mut page);
    if let Some(map) = map {
        page.gauge(
            "etcd_mvcc_db_total_size_in_bytes",
            "Bytes of keys, values and history.",
            map.bytes,
        );
        page.gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Bytes in use. Equal to the total size, which does not count dead bytes.",
            map.bytes,
        );
        page.gauge(
            "etcd_server_quota_backend_bytes",
            "Size of the store in bytes above which puts are rejected.",
            map.bytes_max,
        );
    }
    page.into()
}

/// Adds etcd's metrics about this member's identity, its peers and its log.
fn add_member_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let label = |name: &str, value: &str| [(format!("{name}=\"{value}\""), 1)];
    let help = "Always 1; the label gives the version of etcd's API.";
    page.gauges("etcd_server_version", help, label("server_version", ETCD_VERSION));
    let (minor_version, _) = ETCD_VERSION.rsplit_once('.').unwrap_or_default();
    page.gauges("etcd_cluster_version", help, label("cluster_version", minor_version));

    let own = status.id.map_or(0, |id| id.0);
    let help = "Always 1; the label gives this member's ID in hexadecimal.";
    page.gauges("etcd_server_id", help, label("server_id", &format!("{own:x}")));
    let is_voter = status.members.iter().any(|member| member.id == status.id && member.voter);
    let help = "Whether this server has no vote: 1 or 0.";
    page.gauge("etcd_server_is_learner", help, u8::from(!is_voter));

    let link = |id: u64| format!("Local=\"{own:x}\",Remote=\"{id:x}\"");
    let known = status.members.iter().filter_map(|member| Some((link(member.id?.0), 1)));
    page.gauges("etcd_network_known_peers", "1 for each member, including this one.", known);
    let active = status.signals.contacts.iter().map(|it| (link(it.id.0), it.connected.into()));
    page.gauges("etcd_network_active_peers", "Whether a peer is connected: 1 or 0.", active);

    let written = status.stats.counters.log_bytes;
    page.counter("etcd_disk_wal_write_bytes_total", "Bytes written to the log.", written);
}

/// Adds the standard Prometheus metrics about the process.
fn add_process_metrics(status: &NodeStatus, started_ms: u64, page: &mut MetricsPage) {
    let stats = &status.stats;
    let seconds = stats.processor_us as f64 / 1e6;
    page.counter("process_cpu_seconds_total", "CPU time in seconds.", seconds);
    let help = "When the server started, in seconds since the Unix epoch.";
    page.gauge("process_start_time_seconds", help, started_ms / 1000);
    if let Some(memory) = memory_stats::memory_stats() {
        let help = "Resident memory in bytes.";
        page.gauge("process_resident_memory_bytes", help, memory.physical_mem);
        page.gauge("process_virtual_memory_bytes", "Virtual memory in bytes.", memory.virtual_mem);
    }
    if let Some(Resource { used, max }) = stats.host.descriptors {
        for (used_name, max_name) in
            [("process_open_fds", "process_max_fds"), ("os_fd_used", "os_fd_limit")]
        {
            page.gauge(used_name, "Open file descriptors.", used);
            page.gauge(max_name, "Limit on open file descriptors.", max);
        }
    }
}

/// Renders the key, lease and watcher metrics of a server with etcd's API.
pub(crate) fn render_counts(counts: Counts) -> String {
    let mut page = metrics_page();
    for (name, help, value) in [
        ("mvcc_keys_total", "Keys in the key-value store.", counts.keys),
        ("mvcc_current_revision", "The newest revision.", counts.revision),
        ("mvcc_compact_revision", "The revision of the last compaction.", counts.compacted),
        ("mvcc_total_put_size_in_bytes", "Bytes that were put.", counts.activity.put_bytes),
        ("mvcc_watcher_total", "Watchers on this server.", counts.watchers as u64),
        ("mvcc_slow_watcher_total", "Watchers that are far behind.", counts.slow_watchers as u64),
        ("mvcc_watch_stream_total", "Watch streams on this server.", counts.watch_streams as u64),
        ("auth_revision", "The revision of the users and roles.", counts.auth_revision),
    ] {
        page.gauge(&format!("etcd_debugging_{name}"), help, value);
    }
    let applied = counts.activity;
    for (name, help, value) in [
        ("etcd_mvcc_put_total", "Puts applied.", applied.puts),
        ("etcd_mvcc_delete_total", "Deletes applied.", applied.deletes),
        ("etcd_mvcc_txn_total", "Writing requests applied.", applied.transactions),
        ("etcd_debugging_lease_granted_total", "Leases granted.", applied.leases_granted),
        ("etcd_debugging_lease_renewed_total", "Leases renewed.", counts.leases_renewed),
        (
            "etcd_debugging_lease_revoked_total",
            "Leases revoked or expired.",
            applied.leases_revoked,
        ),
        ("etcd_debugging_server_lease_expired_total", "Leases expired.", applied.leases_expired),
    ] {
        page.counter(name, help, value);
    }
    page.counter(
        "audit_lines_lost_total",
        "Lines missing from the audit log.",
        counts.audit_lines_lost,
    );
    page.gauge("keys", "Keys in the key-value store.", counts.keys);
    page.gauge("leases", "Active leases.", counts.leases);
    page.gauge("watchers", "Active etcd watchers on this server.", counts.watchers);
    page.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftwright_protocol::stats::Usage;
    use raftwright_protocol::{KnownMember, NodeId};

    use super::*;

    #[test]
    fn documents_alerts_and_the_dashboard_name_only_existing_metrics() {
        // A server without a cluster has a finding, so that metric has a sample.
        let mut status = NodeStatus::default();
        status.stats.probes.insert(1, Default::default());
        status.stats.certificate_seconds = Some(1);
        status.stats.files = Some(Default::default());
        let backup = status.stats.backup.get_or_insert_default();
        (backup.lag_ms, backup.config) = (Some(1), Some(Default::default()));
        status.stats.host.descriptors = Some(Resource { used: 1, max: 2 });
        status.members.push(raftwright_protocol::fill!(KnownMember { id: Some(NodeId(1)) }));
        status.signals.contacts.push(Default::default());
        let usage = |what: &str| Usage { what: what.into(), bytes: 7, bytes_max: 9, evicts: false };
        status.stats.usage = vec![usage("text log"), usage("map")];
        let metrics = render_metrics(status, &Budget::new(1 << 20, 1024), 0)
            + &render_counts(Counts::default())
            + &raftwright_etcd_api::CallCounts::default().render(true);
        let types: Vec<_> = metrics.lines().filter(|line| line.starts_with("# TYPE")).collect();
        assert_eq!(BTreeSet::from_iter(&types).len(), types.len(), "a metric is defined twice");
        for (file, text, least) in [
            ("monitoring.md", include_str!("../../../../../docs/operate/monitoring.md"), 20),
            (
                "troubleshooting.md",
                include_str!("../../../../../docs/operate/troubleshooting.md"),
                3,
            ),
            ("backups.md", include_str!("../../../../../docs/operate/backups.md"), 1),
            ("tls.md", include_str!("../../../../../docs/operate/tls.md"), 2),
            ("packaging/alerts.yml", include_str!("../../../../../packaging/alerts.yml"), 8),
            (
                "packaging/dashboard.json",
                include_str!("../../../../../packaging/dashboard.json"),
                15,
            ),
        ] {
            let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
            let names: Vec<&str> = words
                .filter(|word| word.starts_with("raft_") || word.starts_with("etcd_"))
                .collect();
            assert!(names.len() >= least, "{file}: {names:?}");
            for name in names {
                let is = |line: &str| line.split(['{', ' ']).next() == Some(name);
                assert!(metrics.lines().any(is), "{file} names {name}");
            }
        }
    }
}
