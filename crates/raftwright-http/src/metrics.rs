//! `/metrics`: metrics for Prometheus, in its text format.
//!
//! What etcd's standard dashboards and alerts read has etcd's name, and no other. All other names get the prefix
//! `raft_`. The format is written by hand, because the server itself counts, and a metrics library would only have
//! to print.

use std::fmt::{Display, Write};
use std::fs;
use std::time::Duration;

use raftwright::budget::Budget;
use raftwright_etcd::{CallCounts, Counts, MethodCounts};
use raftwright_protocol::NodeStatus;
use raftwright_protocol::stats::{BUCKETS_US, Durations, Usage};
use raftwright_store::Store;

/// Content type of the text format.
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Returns all metrics of a server in the text format of Prometheus.
pub(crate) fn render_metrics(status: &NodeStatus) -> String {
    let mut page = MetricsPage(String::new());
    add_consensus_metrics(status, &mut page);
    add_log_metrics(status, &mut page);
    add_state_machine_metrics(status, &mut page);
    add_load_metrics(status, &mut page);
    add_peer_metrics(status, &mut page);
    let stats = &status.stats;
    stats.counters.iter().for_each(|(name, help, count)| page.counter(name, help, count));
    page.gauge(
        "uptime_seconds",
        "Time since the server started.",
        micros_to_seconds(stats.uptime_ms * 1000),
    );
    page.gauge(
        "problems",
        "Problems of this server, as `raft status` names them.",
        stats.problems.len(),
    );
    page.gauge(
        "state_differs",
        "Whether a comparison has found that another member has another state: 1 or 0.",
        u8::from(status.state_differs_at.is_some()),
    );
    page.gauge(
        "diverged",
        "Whether this member has stopped serving, because its log or its state differs: 1 or 0.",
        u8::from(status.diverged_at.is_some()),
    );
    page.gauge(
        "conflicting_clusters",
        "Other clusters that have a member at the address of this member, or of one of its peers.",
        status.conflicting_clusters(),
    );
    page.gauge(
        "insecure",
        "Whether everybody who reaches the server may use it, without encryption: 1 or 0.",
        u8::from(stats.insecure),
    );
    if let Some(left) = stats.certificate_seconds {
        page.gauge(
            "certificate_valid_seconds",
            "Time until the first certificate of this server expires; negative afterwards.",
            left,
        );
    }
    page.write_header("info", "gauge", "Always 1; the labels say what runs.");
    let cluster = status.cluster.map(|id| format!("{id:032x}")).unwrap_or_default();
    page.write_sample(
        &format!(
            "info{{version=\"{}\",address=\"{}\",cluster=\"{cluster}\"}}",
            escape_label(&status.version),
            escape_label(&status.address)
        ),
        1,
    );
    page.0
}

/// Returns the metric of a server with a directory of backups.
pub(crate) fn render_backup_age(newest: Option<Duration>) -> String {
    let mut page = MetricsPage(String::new());
    let age = newest.map_or_else(|| "+Inf".into(), |age| age.as_secs().to_string());
    page.gauge(
        "backup_age_seconds",
        "Time since the newest backup was written; +Inf if there is none.",
        age,
    );
    page.0
}

/// Returns the metrics of a server with etcd's API.
pub(crate) fn render_counts(counts: Counts) -> String {
    let mut page = MetricsPage(String::new());
    page.gauge("keys", "Keys in the map.", counts.keys);
    page.gauge("leases", "Leases that have not ended.", counts.leases);
    page.gauge("watchers", "Watchers of etcd's API at this server.", counts.watchers);
    page.0
}

/// Returns the metrics of the calls of etcd's API.
pub(crate) fn render_calls(calls: &CallCounts) -> String {
    let mut page = MetricsPage(String::new());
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
    page.0
}

/// Returns the metrics of the budget for clients.
pub(crate) fn render_budget(budget: &Budget) -> String {
    let (mut page, (clients, strangers)) = (MetricsPage(String::new()), budget.connection_counts());
    page.gauge("client_memory_bytes", "Memory that clients hold.", budget.bytes());
    page.gauge("client_memory_limit_bytes", "Memory that clients may hold.", budget.bytes_max());
    page.gauge("authenticated_connections", "Connections that have proved who they are.", clients);
    page.gauge(
        "unauthenticated_connections",
        "Connections that have not, and can be displaced.",
        strangers,
    );
    page.0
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

fn add_consensus_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let last = status.last_log_id.index.0;
    let own = status.id.is_some() && status.leader.as_ref().map(|(id, _)| *id) == status.id;
    page.gauge(
        "etcd_server_has_leader",
        "Whether a leader is known: 1 or 0.",
        u8::from(status.leader.is_some()),
    );
    page.gauge("etcd_server_is_leader", "Whether this server leads: 1 or 0.", u8::from(own));
    page.gauge("term", "The current term.", status.term.0);
    page.gauge("last_index", "The last entry of the log.", last);
    page.gauge("durable_index", "The last entry that is on this disk.", status.durable_index.0);
    page.counter(
        "etcd_server_proposals_committed_total",
        "Entries committed since the cluster began.",
        status.commit_index.0,
    );
    page.counter(
        "etcd_server_proposals_applied_total",
        "Entries applied since the cluster began.",
        status.applied_index.0,
    );
    page.gauge(
        "etcd_server_proposals_pending",
        "Entries in the log that are not committed yet.",
        last.saturating_sub(status.commit_index.0),
    );
}

fn add_log_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let stats = &status.stats;
    let syncs = [(String::new(), stats.sync_durations)];
    page.histograms(
        "etcd_disk_wal_fsync_duration_seconds",
        "How long syncs of the log took.",
        syncs,
    );
    page.gauge(
        "wal_write_pending_seconds",
        "How long the write to the log that is under way has taken so far; 0 if there is none.",
        micros_to_seconds(stats.log_write_ms * 1000),
    );
    page.gauge(
        "wal_free_bytes",
        "Bytes of log for which there is room already.",
        stats.free_log_bytes,
    );
    page.gauge("data_dir_bytes", "Bytes that the data directory takes.", stats.disk_used);
    page.gauge("disk_free_bytes", "Bytes that its file system has left.", stats.disk_free);
}

fn add_state_machine_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let (map, others): (Vec<_>, Vec<_>) =
        status.stats.usage.iter().partition(|usage| usage.what == Store::MAP);
    for map in map {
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
    let applies = [(String::new(), status.stats.apply_durations)];
    page.histograms(
        "etcd_disk_backend_commit_duration_seconds",
        "How long the store took to apply a batch of entries.",
        applies,
    );
    let mut each = |name: &str, help: &str, of: fn(&Usage) -> u64| {
        page.write_header(name, "gauge", help);
        for usage in &others {
            page.write_sample(
                &format!("{name}{{what=\"{}\"}}", escape_label(&usage.what)),
                of(usage),
            );
        }
    };
    each("state_bytes", "Bytes of another part of the state.", |usage| usage.bytes);
    each("state_max_bytes", "Bytes at which it takes no more.", |usage| usage.bytes_max);
}

fn add_peer_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let peers =
        || status.stats.probes.iter().map(|(id, probes)| (format!("To=\"{id:x}\""), probes));
    let failures = peers().map(|(to, probes)| (to, probes.failures));
    page.counters(
        "etcd_network_peer_sent_failures_total",
        "Probes that found no connection.",
        failures,
    );
    let round_trips = peers().map(|(to, probes)| (to, probes.round_trips));
    page.histograms(
        "etcd_network_peer_round_trip_time_seconds",
        "How long probes took.",
        round_trips,
    );
}

fn add_load_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let stats = &status.stats;
    page.write_header(
        "client_request_duration_seconds",
        "summary",
        "How long requests took at the leader in the last minute.",
    );
    for (quantile, micros) in [("0.5", stats.request_p50_us), ("0.99", stats.request_p99_us)] {
        let name = format!("client_request_duration_seconds{{quantile=\"{quantile}\"}}");
        page.write_sample(&name, micros_to_seconds(micros));
    }
    page.counter(
        "processor_seconds_total",
        "What the server's process has worked, all its threads together.",
        micros_to_seconds(stats.processor_us),
    );
}

/// Formats microseconds as seconds.
fn micros_to_seconds(micros: u64) -> String {
    let text = format!("{}.{:06}", micros / 1_000_000, micros % 1_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Escapes the value of a Prometheus label.
fn escape_label(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

fn prefix_for(name: &str) -> &'static str {
    if ["etcd_", "grpc_"].iter().any(|prefix| name.starts_with(prefix)) { "" } else { "raft_" }
}

/// Text of the response to `/metrics`, while it is written.
struct MetricsPage(String);

impl MetricsPage {
    fn write_header(&mut self, name: &str, kind: &str, help: &str) {
        let prefix = prefix_for(name);
        // Writing to a string cannot fail.
        let _ = write!(self.0, "# HELP {prefix}{name} {help}\n# TYPE {prefix}{name} {kind}\n");
    }

    fn write_sample(&mut self, name: &str, value: impl Display) {
        let _ = writeln!(self.0, "{}{name} {value}", prefix_for(name));
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_header(name, "gauge", help);
        self.write_sample(name, value);
    }

    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_header(name, "counter", help);
        self.write_sample(name, value);
    }

    /// Writes a counter for each set of labels.
    fn counters(&mut self, name: &str, help: &str, all: impl Iterator<Item = (String, u64)>) {
        self.write_header(name, "counter", help);
        all.for_each(|(labels, count)| self.write_sample(&format!("{name}{{{labels}}}"), count));
    }

    /// Writes a histogram for each set of labels, which may be empty.
    fn histograms(
        &mut self,
        name: &str,
        help: &str,
        all: impl IntoIterator<Item = (String, Durations)>,
    ) {
        self.write_header(name, "histogram", help);
        for (labels, durations) in all {
            let (before, alone) = match labels.is_empty() {
                true => Default::default(),
                false => (format!("{labels},"), format!("{{{labels}}}")),
            };
            let bounds = BUCKETS_US.into_iter().map(micros_to_seconds).chain(["+Inf".into()]);
            let mut count = 0;
            for (bound, more) in bounds.zip(durations.buckets) {
                count += more;
                self.write_sample(&format!("{name}_bucket{{{before}le=\"{bound}\"}}"), count);
            }
            self.write_sample(&format!("{name}_sum{alone}"), micros_to_seconds(durations.total_us));
            self.write_sample(&format!("{name}_count{alone}"), count);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftwright_protocol::stats::{Counters, Probes, Stats};
    use raftwright_protocol::{Index, LogId, MembershipState, NodeId, ServerRole, Term};

    use super::*;

    fn example_status() -> NodeStatus {
        NodeStatus {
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
            stats: Box::new(Stats {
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
                certificate_seconds: Some(86_400),
                ..Stats::default()
            }),
            members: Vec::new(),
        }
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
        let samples = parse_metrics(&render_metrics(&example_status()));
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
        let budget = render_budget(&Budget::new(1 << 20, 1024));
        let calls = render_calls(&CallCounts::default());
        let metrics =
            render_metrics(&example_status()) + &render_backup_age(None) + &budget + &calls;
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
        let samples = parse_metrics(&render_metrics(&example_status()));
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
        let samples = parse_metrics(&render_metrics(&status));
        assert_eq!(samples["etcd_server_is_leader"].1 as u64, 0);
        assert_eq!(samples["etcd_disk_wal_fsync_duration_seconds_count"].1 as u64, 0);
    }
}
