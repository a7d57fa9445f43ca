//! Tests a node's metrics in the Prometheus text format.

use std::collections::BTreeMap;

use raftwright::internal::MetricsPage;
use raftwright::internal::budget::Budget;
use raftwright_protocol::stats::{Counters, Durations, Probes, Stats, Usage};
use raftwright_protocol::{
    Index, LogId, MembershipState, NodeId, NodeStatus, ServerRole, Term, fill,
};

fn render(status: NodeStatus) -> String {
    MetricsPage::default().with_node(&status, &Budget::new(1 << 20, 1024)).into()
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
        awaits_backup: None,
        claims: Vec::new(),
        stats: Box::new(fill!(Stats {
            uptime_ms: 1_500,
            sync_durations: Durations {
                buckets: [0, 3, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1],
                total_us: 2_500_000,
            },
            probes: [(26, fill!(Probes { failures: 3 }))].into(),
            counters: fill!(Counters { refused: 5 }),
            usage: ["text log", "map"]
                .map(|what| Usage { what: what.into(), bytes: 7, bytes_max: 9, evicts: false })
                .into(),
            certificate_seconds: Some(86_400)
        })),
        members: Vec::new(),
    })
}

/// Parses metrics, and returns each sample with the type of its metric family. Panics on anything
/// that Prometheus would not accept.
fn parse_metrics(text: &str) -> BTreeMap<String, (String, f64)> {
    let (mut help, mut kinds, mut samples) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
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
            assert!(bare.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'), "{bare}");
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
fn metrics_are_valid_prometheus_text() {
    let samples = parse_metrics(&render(example_status()));
    let gauge = |value| ("gauge".to_owned(), value);
    let counter = |value| ("counter".to_owned(), value);
    assert_eq!(samples["raft_has_leader"], gauge(1.0));
    assert_eq!(samples["raft_is_leader"], gauge(1.0));
    assert_eq!(samples["raft_term"], gauge(4.0));
    assert_eq!(samples["raft_proposals_committed_total"], counter(10.0));
    assert_eq!(samples["raft_proposals_pending"], gauge(2.0));
    assert_eq!(samples["raft_client_requests_refused_total"], counter(5.0));
    assert_eq!(samples["raft_peer_probe_failures_total{To=\"1a\"}"], counter(3.0));
    assert_eq!(samples["raft_uptime_seconds"], gauge(1.5));
    assert_eq!(samples["raft_state_bytes{what=\"text log\"}"], gauge(7.0));
    assert_eq!(samples["raft_state_max_bytes{what=\"text log\"}"], gauge(9.0));
    let info = "raft_info{version=\"0.1.0\",address=\"a\\\"b\\\\:9990\",\
                cluster_id=\"00000000000000000000000000000007\"}";
    assert_eq!(samples[info], gauge(1.0));
}

#[test]
fn histogram_buckets_are_cumulative() {
    let samples = parse_metrics(&render(example_status()));
    let bucket = |le: &str| {
        samples[&format!("raft_wal_fsync_duration_seconds_bucket{{le=\"{le}\"}}")].1 as u64
    };
    assert_eq!((bucket("0.00005"), bucket("0.0001"), bucket("0.0002")), (0, 3, 7));
    assert_eq!((bucket("1.6384"), bucket("+Inf")), (7, 8));
    assert_eq!(samples["raft_wal_fsync_duration_seconds_count"].1 as u64, 8);
    assert_eq!(samples["raft_wal_fsync_duration_seconds_sum"], ("histogram".into(), 2.5));
}

#[test]
fn a_server_without_a_cluster_has_metrics_too() {
    let mut status = example_status();
    (status.id, status.leader, status.cluster) = (None, None, None);
    *status.stats = Stats::default();
    let samples = parse_metrics(&render(status));
    assert_eq!(samples["raft_is_leader"].1 as u64, 0);
    assert_eq!(samples["raft_wal_fsync_duration_seconds_count"].1 as u64, 0);
}
