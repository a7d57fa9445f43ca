//! A real Prometheus scrapes three members, and evaluates etcd's standard alerts. `promtool`
//! evaluates our own alerts and dashboard for several clusters.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::time::{Duration, Instant};

use raftwright_testkit::e2e::http2::{Http2, field};
use raftwright_testkit::e2e::{
    Cluster, Process, TIMEOUT, TestDir, Tracer, clean, free_ports, http, may_poll_again, require,
    run,
};
use serde_json::{Value, json};

/// The metrics that etcd's standard dashboards and alerts read.
const METRICS: [&str; 21] = [
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_quota_backend_bytes",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_network_peer_round_trip_time_seconds_bucket",
    "grpc_server_started_total",
    "grpc_server_handled_total",
    "grpc_server_handling_seconds_bucket",
    "process_resident_memory_bytes",
];

/// The part of the `etcdMembersDown` alert that relies on the peers' metrics, and so works without
/// scraping the member that is down.
const UNREACHABLE: &str = r#"count without (To) (sum without (instance) (rate(etcd_network_peer_sent_failures_total{job=~".*etcd.*"}[10s])) > 0.01)"#;

/// Returns etcd's alerting rules, changed to use 10-second windows and to fire immediately.
fn rules() -> String {
    let job = r#"{job=~".*etcd.*"}"#;
    let last = |name| format!("last_over_time({name}{job}[10s])");
    let (size, quota) =
        (last("etcd_mvcc_db_total_size_in_bytes"), last("etcd_server_quota_backend_bytes"));
    let rules = [
        ("etcdNoLeader", format!("etcd_server_has_leader{job} == 0")),
        (
            "etcdMembersDown",
            format!(
                "max without (endpoint) (sum without (instance) (up{job} == bool 0) or {UNREACHABLE}) > 0"
            ),
        ),
        (
            "etcdHighFsyncDurations",
            format!(
                "histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job}[10s])) > 0.5"
            ),
        ),
        ("etcdDatabaseQuotaLowSpace", format!("({size} / {quota}) * 100 > 95")),
    ];
    let rules = rules.map(|(alert, expr)| json!({ "alert": alert, "expr": expr }));
    json!({ "groups": [{ "name": "etcd", "rules": rules }] }).to_string()
}

fn firing(alert: &str, port: Option<u16>) -> String {
    let instance = port.map(|port| format!("127.0.0.1:{port}")).unwrap_or_default();
    format!(r#"ALERTS{{alertname="{alert}", alertstate="firing", instance="{instance}"}}"#)
}

struct Prometheus {
    process: Process,
    port: u16,
}

impl Prometheus {
    /// Starts Prometheus with etcd's rules and the rules from our package. The configuration is
    /// written as JSON, which is valid YAML.
    fn start(test_dir: &TestDir, ports: &[u16]) -> Self {
        let targets: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let config = json!({
            "global": { "scrape_interval": "2s", "evaluation_interval": "1s" },
            "rule_files": [test_dir.join("rules.yml"), raftwright_testkit::in_project("packaging/alerts.yml")],
            "scrape_configs": [{ "job_name": "etcd", "static_configs": [{ "targets": targets }] }],
        });
        fs::write(test_dir.join("rules.yml"), rules()).expect("written");
        fs::write(test_dir.join("prometheus.yml"), config.to_string()).expect("written");
        let [port] = free_ports();
        let mut command = clean("prometheus");
        command.arg("--config.file").arg(test_dir.join("prometheus.yml"));
        command.arg("--storage.tsdb.path").arg(test_dir.join("prometheus"));
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        let process = Process::spawn(command, "prometheus", &test_dir.record("prometheus"));
        process.wait_err("Server is ready to receive web requests");
        Self { process, port }
    }

    /// Repeats `cause` until a query has a result.
    fn wait_while(&self, query: &str, mut cause: impl FnMut()) {
        let mut path = "/api/v1/query?query=".to_owned();
        format!("count({query})")
            .bytes()
            .for_each(|byte| write!(path, "%{byte:02x}").expect("text"));
        let deadline = Instant::now() + TIMEOUT;
        loop {
            cause();
            let answer = http::get(self.port, &path).json();
            if answer["data"]["result"][0].is_object() {
                return;
            }
            assert!(answer["status"] == "success" && may_poll_again(deadline), "{query}: {answer}");
            let ended = self.process.ends_within(Duration::from_millis(200));
            assert!(ended.is_none(), "{}", self.process.seen().story());
        }
    }

    fn wait_for(&self, query: &str) {
        self.wait_while(query, || {});
    }
}

/// Puts a key with gRPC. The put may fail.
fn put(port: u16, key: usize, bytes: usize) {
    let mut client = Http2::open(port, 1 << 20);
    client.call("KV/Put", &[field(1, key.to_string()), field(2, vec![b'v'; bytes])].concat());
    client.finish(1);
}

#[test]
fn etcds_alerts_fire_when_they_are_caused() {
    require(&["prometheus", "strace"]);
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.servers.iter_mut().for_each(|server| server.add_arguments(&["--quota", "1MiB"]));
    cluster.start_all();
    let slow = cluster.follower();
    let (other, last) = ((slow + 1) % 3, (slow + 2) % 3);
    let prometheus = Prometheus::start(&cluster.test_dir, &ports);
    let put_everywhere = || ports.iter().for_each(|port| put(*port, 0, 1));
    prometheus
        .wait_while(r#"count(grpc_server_handled_total{grpc_code="OK"} > 0) == 3"#, put_everywhere);
    for name in METRICS {
        prometheus.wait_for(&format!("count(count by (instance) ({name})) == 3"));
    }
    prometheus.wait_for("count(etcd_network_peer_round_trip_time_seconds_count > 0) == 6");
    prometheus.wait_for("count(etcd_disk_backend_commit_duration_seconds_count > 0) == 3");
    prometheus.wait_for("count(etcd_network_peer_sent_bytes_total * etcd_network_peer_received_bytes_total > 0) == 3");
    // Other tests may slow the disk down.
    prometheus
        .wait_for(r#"absent(ALERTS{alertname=~"etcd.*", alertname!="etcdHighFsyncDurations"})"#);

    let tracer =
        Tracer::attach(&cluster.test_dir, &cluster.servers[slow], "fdatasync:delay_enter=900ms");
    let slow_syncs = firing("etcdHighFsyncDurations", Some(ports[slow]));
    prometheus.wait_while(&slow_syncs, || put(ports[other], 0, 1));
    tracer.detach();

    let mut keys = 1..;
    let fill = || keys.by_ref().take(10).for_each(|key| put(ports[last], key, 20_000));
    prometheus.wait_while(&firing("etcdDatabaseQuotaLowSpace", Some(ports[last])), fill);
    prometheus.wait_for(r#"ALERTS{alertname="RaftWarning", kind="state_nearly_full"}"#);

    cluster.servers[slow].kill();
    prometheus.wait_for(&firing("etcdMembersDown", None));
    prometheus.wait_for(&format!("{UNREACHABLE} == 1"));

    let member = cluster.servers[slow].address();
    prometheus.wait_for(&format!(r#"ALERTS{{kind="unreachable", member="{member}"}}"#));

    cluster.servers[other].kill();
    prometheus.wait_for(r#"ALERTS{alertname="RaftCritical", kind="no_leader"}"#);
    prometheus.wait_for(&firing("etcdNoLeader", Some(ports[last])));
}

/// The target labels of a cluster, and of others that differ from it in one label each.
const CLUSTERS: [&str; 4] = [
    r#"cluster="east", namespace="shop", job="raft""#,
    r#"cluster="west", namespace="shop", job="raft""#,
    r#"cluster="east", namespace="bank", job="raft""#,
    r#"cluster="east", namespace="shop", job="raft-events""#,
];

/// Asserts that each query returns exactly one series, with the labels of the given cluster.
/// Each series is a metric with labels, and a constant value.
fn assert_only_cluster(series: &[(String, u32)], queries: &[(String, &str)]) {
    require(&["promtool"]);
    let input = series
        .iter()
        .map(|(series, value)| json!({ "series": series, "values": format!("{value}+0x20") }));
    let checks = queries.iter().map(|(query, cluster)| {
        json!({
            "expr": format!("group by (cluster, namespace, job) ({query})"),
            "eval_time": "15m",
            "exp_samples": [{ "labels": format!("{{{cluster}}}"), "value": 1 }],
        })
    });
    let test = json!({
        "rule_files": [raftwright_testkit::in_project("packaging/alerts.yml")],
        "tests": [{
            "interval": "1m",
            "input_series": Vec::from_iter(input),
            "promql_expr_test": Vec::from_iter(checks),
        }],
    });
    let test_dir = TestDir::new();
    fs::write(test_dir.join("test.yml"), test.to_string()).expect("written");
    let mut command = clean("promtool");
    command.args(["test", "rules"]).arg(test_dir.join("test.yml"));
    run(&test_dir, command).exits(0);
}

#[test]
fn an_alert_fires_only_for_the_cluster_that_has_the_problem() {
    for faulty in CLUSTERS {
        let mut series = Vec::new();
        for (id, cluster) in CLUSTERS.into_iter().enumerate() {
            let mut add = |name: &str, labels: &str, value| {
                series.push((format!("{name}{{{cluster}, {labels}}}"), value));
            };
            let (a, b) = (r#"instance="a""#, r#"instance="b""#);
            add("raft_info", &format!(r#"{a}, cluster_id="{id}""#), 1);
            add("raft_backup_configured", a, 1);
            add("raft_backup_verified_age_seconds", a, 100);
            if cluster == faulty {
                add("up", b, 0);
                add("raft_info", &format!(r#"{b}, cluster_id="other""#), 1);
                add("raft_backup_verified_age_limit_seconds", a, 10);
                add("raft_finding", r#"severity="critical""#, 1);
                add("raft_finding", r#"severity="warning""#, 1);
            } else {
                add("up", b, 1);
                // A server that is not a member yet has no cluster ID.
                add("raft_info", b, 1);
                add("raft_backup_verified_age_limit_seconds", a, 1000);
                add("raft_backup_lag_seconds", a, 1);
            }
        }
        let alerts =
            ["Critical", "Warning", "Down", "TwoClusters", "BackupNotWritten", "BackupNotVerified"];
        let firing = |name| format!(r#"ALERTS{{alertname="Raft{name}", alertstate="firing"}}"#);
        assert_only_cluster(&series, &alerts.map(|name| (firing(name), faulty)));
    }
}

#[test]
fn each_panel_of_the_dashboard_shows_only_the_selected_cluster() {
    let text = include_str!("../../../../../packaging/dashboard.json");
    let text =
        text.replace("$cluster", "east").replace("$namespace", "shop").replace("$job", "raft");
    let dashboard: Value = serde_json::from_str(&text).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries = targets.map(|it| (it["expr"].as_str().expect("a query").to_owned(), CLUSTERS[0]));

    let words = text.split(|c: char| !c.is_ascii_lowercase() && c != '_');
    let names = words.filter(|word| word.starts_with("raft_") || word.starts_with("etcd_"));
    let mut series = Vec::new();
    for name in BTreeSet::from_iter(names) {
        let variants: &[&str] = match name {
            "raft_client_request_duration_seconds" => &[r#"quantile="0.5""#, r#"quantile="0.99""#],
            _ if name.ends_with("_bucket") => &[r#"le="1""#, r#"le="+Inf""#],
            _ => &[""],
        };
        for cluster in CLUSTERS {
            let labeled = |more| (format!(r#"{name}{{{cluster}, instance="a", {more}}}"#), 1);
            series.extend(variants.iter().map(labeled));
        }
    }
    assert_only_cluster(&series, &Vec::from_iter(queries));
}
