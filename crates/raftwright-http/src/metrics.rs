//! `/metrics`: what the store, etcd's API and this process add to the [metrics of a node](raftwright::metrics).

use std::fs;
use std::time::Duration;

use raftwright::budget::Budget;
use raftwright::metrics::MetricsPage;
use raftwright_etcd::{CallCounts, Counts, MethodCounts};
use raftwright_protocol::NodeStatus;
use raftwright_store::Store;

/// Returns the metrics of a node. Those of the store's map have etcd's names.
pub(crate) fn render_metrics(mut status: NodeStatus, budget: &Budget) -> String {
    let map = status.stats.usage.extract_if(.., |usage| usage.what == Store::MAP).next();
    let mut page = MetricsPage::of_node(&status, budget);
    if let Some(map) = map {
        page.gauge(
            "etcd_mvcc_db_total_size_in_bytes",
            "Bytes of keys, values and history.",
            map.bytes,
        );
        page.gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "The same: there are no free pages.",
            map.bytes,
        );
        page.gauge(
            "etcd_server_quota_backend_bytes",
            "Bytes at which puts are refused.",
            map.bytes_max,
        );
    }
    page.into()
}

/// Returns the metric of a server with a directory of backups.
pub(crate) fn render_backup_age(newest: Option<Duration>) -> String {
    let mut page = MetricsPage::default();
    let age = newest.map_or_else(|| "+Inf".into(), |age| age.as_secs().to_string());
    page.gauge(
        "backup_age_seconds",
        "Time since the newest backup was written; +Inf if there is none.",
        age,
    );
    page.into()
}

/// Returns the metrics of a server with etcd's API.
pub(crate) fn render_counts(counts: Counts) -> String {
    let mut page = MetricsPage::default();
    page.gauge("keys", "Keys in the map.", counts.keys);
    page.gauge("leases", "Leases that have not ended.", counts.leases);
    page.gauge("watchers", "Watchers of etcd's API at this server.", counts.watchers);
    page.into()
}

/// Returns the metrics of the calls of etcd's API.
pub(crate) fn render_calls(calls: &CallCounts) -> String {
    let mut page = MetricsPage::default();
    for (name, help, count) in [
        (
            "etcd_server_proposals_failed_total",
            "Writes that found no leader, or timed out.",
            calls.failed_writes,
        ),
        (
            "etcd_network_client_grpc_received_bytes_total",
            "Bytes of gRPC requests.",
            calls.received_bytes,
        ),
        ("etcd_network_client_grpc_sent_bytes_total", "Bytes of gRPC responses.", calls.sent_bytes),
    ] {
        page.counter(name, help, count);
    }
    let labels = |MethodCounts { labels: [kind, service, method], .. }: &MethodCounts| {
        format!("grpc_method=\"{method}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
    };
    let methods = || calls.methods.iter().map(|method| (labels(method), method));
    let started = methods().map(|(labels, method)| (labels, method.started));
    page.counters("grpc_server_started_total", "gRPC calls that have begun.", started);
    let handled = methods().flat_map(|(labels, method)| {
        method
            .handled
            .iter()
            .map(move |(code, count)| (format!("grpc_code=\"{code}\",{labels}"), *count))
    });
    page.counters("grpc_server_handled_total", "gRPC calls that have ended.", handled);
    let durations = methods().map(|(labels, method)| (labels, method.durations));
    page.histograms("grpc_server_handling_seconds", "How long gRPC calls took.", durations);
    page.into()
}

/// Returns the memory that this process has in RAM, in bytes.
pub(crate) fn resident_memory() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"))?;
    size.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Returns the metric of the process's memory. It has the usual name without the prefix, which `etcdctl check
/// datascale` reads.
pub(crate) fn render_memory(bytes: u64) -> String {
    let name = "process_resident_memory_bytes";
    format!("# HELP {name} Memory of the server in RAM.\n# TYPE {name} gauge\n{name} {bytes}\n")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftwright_protocol::stats::{Counters, Durations, Probes, Stats, Usage};
    use raftwright_protocol::{Index, LogId, MembershipState, NodeId, ServerRole, Term, fill};

    use super::*;

    fn render(status: NodeStatus) -> String {
        render_metrics(status, &Budget::new(1 << 20, 1024))
    }

    fn example_status() -> NodeStatus {
        fill!(NodeStatus {
            id: Some(NodeId(2)),
            address: "a\"b\\:9990".into(),
            cluster: Some(7),
            membership_state: MembershipState::Member,
            role: ServerRole::Leader,
            term: Term(4),
            leader: Some((NodeId(2), ":9990".into())),
            last_log_id: LogId { term: Term(4), index: Index(12) },
            durable_index: Index(12),
            commit_index: Index(10),
            applied_index: Index(9),
            snapshots: Box::default(),
            version: "0.1.0".into(),
            format: 2,
            newest_format: 2,
            diverged_at: None,
            state_differs_at: None,
            awaits_init: false,
            claims: Vec::new(),
            stats: Box::new(fill!(Stats {
                uptime_ms: 1_500,
                sync_durations: Durations {
                    buckets: [0, 3, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1],
                    total_us: 2_500_000,
                },
                probes: [(26, Probes { failures: 3, ..Probes::default() })].into(),
                counters: Counters { refused: 5, ..Counters::default() },
                usage: ["text log", Store::MAP]
                    .map(|what| Usage { what: what.into(), bytes: 7, bytes_max: 9 })
                    .into(),
                certificate_seconds: Some(86_400)
            })),
            members: Vec::new(),
        })
    }

    /// Parses metrics, and returns each sample with the kind of its family. Panics on anything that
    /// Prometheus would not accept.
    fn parse_metrics(text: &str) -> BTreeMap<String, (String, f64)> {
        let (mut help, mut kinds, mut samples) =
            (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# HELP ") {
                let (name, words) = rest.split_once(' ').expect("a help text");
                assert!(help.insert(name, words).is_none(), "two help texts: {line}");
            } else if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').expect("a type");
                assert!(help.contains_key(name) && kinds.insert(name, kind).is_none(), "{line}");
            } else {
                let (name, value) = line.rsplit_once(' ').expect("a value");
                let bare = name.split('{').next().expect("a name");
                assert!(
                    bare.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'),
                    "{bare}"
                );
                let ends = ["_bucket", "_sum", "_count", ""];
                let family = ends.iter().find_map(|end| kinds.get(bare.strip_suffix(end)?));
                let kind = (*family.expect("a type before each sample")).to_owned();
                let value = value.parse().expect("a number");
                assert!(samples.insert(name.to_owned(), (kind, value)).is_none(), "twice: {name}");
            }
        }
        assert_eq!(help.len(), kinds.len());
        samples
    }

    #[test]
    fn prometheus_can_read_it() {
        let samples = parse_metrics(&render(example_status()));
        let gauge = |value| ("gauge".to_owned(), value);
        let counter = |value| ("counter".to_owned(), value);
        assert_eq!(samples["etcd_server_has_leader"], gauge(1.0));
        assert_eq!(samples["etcd_server_is_leader"], gauge(1.0));
        assert_eq!(samples["raft_term"], gauge(4.0));
        assert_eq!(samples["etcd_server_proposals_committed_total"], counter(10.0));
        assert_eq!(samples["etcd_server_proposals_pending"], gauge(2.0));
        assert_eq!(samples["raft_client_requests_refused_total"], counter(5.0));
        assert_eq!(samples["etcd_network_peer_sent_failures_total{To=\"1a\"}"], counter(3.0));
        assert_eq!(samples["raft_uptime_seconds"], gauge(1.5));
        assert_eq!(samples["raft_state_bytes{what=\"text log\"}"], gauge(7.0));
        assert_eq!(samples["raft_state_max_bytes{what=\"text log\"}"], gauge(9.0));
        let info = "raft_info{version=\"0.1.0\",address=\"a\\\"b\\\\:9990\",\
                    cluster=\"00000000000000000000000000000007\"}";
        assert_eq!(samples[info], gauge(1.0));
    }

    #[test]
    fn documents_alerts_and_the_dashboard_name_only_existing_metrics() {
        let calls = render_calls(&CallCounts::default());
        let metrics = render(example_status()) + &render_backup_age(None) + &calls;
        let samples = parse_metrics(&metrics);
        for (file, text, least) in [
            ("docs/operations.md", include_str!("../../../docs/operations.md"), 3),
            ("packaging/alerts.yml", include_str!("../../../packaging/alerts.yml"), 14),
            ("packaging/dashboard.json", include_str!("../../../packaging/dashboard.json"), 15),
        ] {
            let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
            let names: Vec<&str> = words
                .filter(|word| word.starts_with("raft_") || word.starts_with("etcd_"))
                .collect();
            assert!(names.len() >= least, "{file}: {names:?}");
            for name in names {
                let is = |sample: &String| sample.split('{').next() == Some(name);
                assert!(samples.keys().any(is), "{file} names {name}");
            }
        }
    }

    #[test]
    fn every_alert_is_in_the_operations_guide() {
        let alerts = include_str!("../../../packaging/alerts.yml").lines();
        let guide = include_str!("../../../docs/operations.md");
        let names: Vec<_> = alerts.filter_map(|line| line.split_once("alert: ")).collect();
        assert!(names.len() > 10, "{names:?}");
        for (_, name) in names {
            assert!(guide.contains(&format!("`{name}`")), "{name}");
        }
    }

    #[test]
    fn the_age_of_a_missing_backup_is_infinite() {
        let age = |newest| parse_metrics(&render_backup_age(newest))["raft_backup_age_seconds"].1;
        assert!(age(None) > 1e300);
        assert_eq!(age(Some(Duration::from_secs(7_200))) as u64, 7_200);
    }

    #[test]
    fn the_memory_has_its_usual_name() {
        let bytes = resident_memory().expect("Linux reports it");
        assert!(parse_metrics(&render_memory(bytes))["process_resident_memory_bytes"].1 > 1e6);
    }

    #[test]
    fn the_histogram_adds_up() {
        let samples = parse_metrics(&render(example_status()));
        let bucket = |le: &str| {
            samples[&format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{le}\"}}")].1 as u64
        };
        assert_eq!((bucket("0.00005"), bucket("0.0001"), bucket("0.0002")), (0, 3, 7));
        assert_eq!((bucket("1.6384"), bucket("+Inf")), (7, 8));
        assert_eq!(samples["etcd_disk_wal_fsync_duration_seconds_count"].1 as u64, 8);
        assert_eq!(samples["etcd_disk_wal_fsync_duration_seconds_sum"], ("histogram".into(), 2.5));
    }

    #[test]
    fn a_server_without_a_cluster_has_figures_too() {
        let mut status = example_status();
        (status.id, status.leader, status.cluster) = (None, None, None);
        *status.stats = Stats::default();
        let samples = parse_metrics(&render(status));
        assert_eq!(samples["etcd_server_is_leader"].1 as u64, 0);
        assert_eq!(samples["etcd_disk_wal_fsync_duration_seconds_count"].1 as u64, 0);
    }
}
