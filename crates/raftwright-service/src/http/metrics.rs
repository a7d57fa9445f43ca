//! Renders the `/metrics` page: the [node's metrics](raftwright::metrics), plus those of the store,
//! etcd's API and the process.

use raftwright::budget::Budget;
use raftwright_etcd::{Counts, StandbyLag, metrics_page};
use raftwright_protocol::NodeStatus;
use raftwright_store::StoreStatus;

/// Renders the metrics of a node. The size and quota of the key-value store use etcd's metric
/// names.
pub(crate) fn render_metrics(mut status: NodeStatus, budget: &Budget) -> String {
    let map = StoreStatus::decode(&status.stats.usage).map(|store| store.map);
    status.stats.usage.retain(|row| Some(row) != map.as_ref());
    let mut page = metrics_page().with_node(&status, budget);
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

/// Renders the key, lease, watcher and standby metrics of a server with etcd's API.
pub(crate) fn render_counts(counts: Counts) -> String {
    let mut page = metrics_page();
    page.gauge("keys", "Keys in the key-value store.", counts.keys);
    page.gauge("leases", "Active leases.", counts.leases);
    page.gauge("watchers", "Active etcd watchers on this server.", counts.watchers);
    let StandbyLag { ms, revisions } = counts.standby_lag.unwrap_or_default();
    page.gauge("standby", "1 if the cluster is a standby.", u8::from(counts.standby_lag.is_some()));
    let help = "Age of the newest source state that the standby is known to have replicated.";
    page.gauge("standby_lag_seconds", help, ms as f64 / 1000.0);
    let help = "Revisions by which the standby is known to be behind its source.";
    page.gauge("standby_lag_revisions", help, revisions);
    let help = "1 if the standby has stopped following its source or is making no progress.";
    page.gauge("standby_problem", help, u8::from(counts.has_standby_problem));
    page.into()
}

/// Returns the resident memory of this process, in bytes.
pub(crate) fn resident_memory() -> Option<u64> {
    memory_stats::memory_stats().map(|stats| stats.physical_mem as u64)
}

/// Renders the metric for the process's resident memory. It has the standard Prometheus name
/// without the `raft_` prefix, because `etcdctl check datascale` reads it.
pub(crate) fn render_memory(bytes: u64) -> String {
    let name = "process_resident_memory_bytes";
    format!("# HELP {name} Resident memory in bytes.\n# TYPE {name} gauge\n{name} {bytes}\n")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftwright_protocol::stats::Usage;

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
        let usage = |what: &str| Usage { what: what.into(), bytes: 7, bytes_max: 9, evicts: false };
        status.stats.usage = vec![usage("text log"), usage("map")];
        let metrics = render_metrics(status, &Budget::new(1 << 20, 1024))
            + &render_counts(Counts {
                keys: 0,
                leases: 0,
                watchers: 0,
                standby_lag: None,
                has_standby_problem: false,
            })
            + &raftwright_etcd::CallCounts::default().render();
        let types: Vec<_> = metrics.lines().filter(|line| line.starts_with("# TYPE")).collect();
        assert_eq!(BTreeSet::from_iter(&types).len(), types.len(), "a metric is defined twice");
        for (file, text, least) in [
            ("monitoring.md", include_str!("../../../../docs/operate/monitoring.md"), 20),
            ("troubleshooting.md", include_str!("../../../../docs/operate/troubleshooting.md"), 3),
            ("backups.md", include_str!("../../../../docs/operate/backups.md"), 1),
            ("tls.md", include_str!("../../../../docs/operate/tls.md"), 2),
            ("packaging/alerts.yml", include_str!("../../../../packaging/alerts.yml"), 8),
            ("packaging/dashboard.json", include_str!("../../../../packaging/dashboard.json"), 15),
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

    #[test]
    fn the_memory_has_its_usual_name() {
        assert!(resident_memory().expect("Linux reports it") > 1_000_000);
        assert!(render_memory(7).ends_with(" gauge\nprocess_resident_memory_bytes 7\n"));
    }
}
