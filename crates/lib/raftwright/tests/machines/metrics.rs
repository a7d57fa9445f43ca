//! Tests a node's metrics, as samples and in the Prometheus text format.

use std::collections::BTreeMap;
use std::error::Error;

use raftwright::block_on;
use raftwright::internal::MetricsPage;
use raftwright::internal::budget::Budget;
use raftwright::metrics::{Kind, Metrics, MetricsError, Value};
use raftwright::testing::Cluster;
use raftwright_protocol::stats::{Counters, Durations, Probes, Stats, Usage};
use raftwright_protocol::{
    Index, LogId, MembershipState, NodeId, NodeStatus, ServerRole, Term, fill,
};

use crate::leases::Leases;

fn collect(status: &NodeStatus) -> Metrics {
    MetricsPage::default().with_node(status, &Budget::new(1 << 20, 1024)).into()
}

fn render(status: NodeStatus) -> String {
    collect(&status).to_string()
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

fn labeled(name: &str, value: &str) -> Result<Metrics, MetricsError> {
    collect(&example_status()).with_label(name, value)
}

#[test]
fn samples_have_unescaped_labels_and_whole_histograms() {
    let metrics = labeled("shard", "a\"b").expect("a valid label");
    let family = |name| metrics.families().iter().find(|it| it.name == name).expect(name);
    let term = family("raft_term");
    assert_eq!((term.kind, &*term.help), (Kind::Gauge, "The current term."));
    assert_eq!(term.samples[0].labels, [("shard".to_owned(), "a\"b".to_owned())]);
    assert_eq!(term.samples[0].value, Value::Number(4.0));
    let syncs = &family("raft_wal_fsync_duration_seconds").samples[0].value;
    let Value::Histogram { buckets, sum, count } = syncs else { panic!("{syncs:?}") };
    assert_eq!((buckets[2], buckets[16]), ((0.0002, 7), (f64::INFINITY, 8)));
    assert_eq!((*sum, *count), (2.5, 8));
}

#[test]
fn label_values_are_escaped() {
    let text = labeled("shard", "a\"b\\c\nd,e").expect("a valid label").to_string();
    assert_eq!(parse_metrics(&text)[r#"raft_term{shard="a\"b\\c\nd,e"}"#].1, 4.0);
}

#[test]
fn invalid_label_names_are_refused() {
    for name in ["", "1st", "my-shard", "a b", "a:b", "__name__", "größe"] {
        assert_eq!(labeled(name, "1").err(), Some(MetricsError::InvalidLabel(name.into())));
    }
    let twice = labeled("_shard1", "1").expect("a valid label").with_label("_shard1", 2);
    assert_eq!(twice.err(), Some(MetricsError::LabelInUse("_shard1".into())));
}

#[test]
fn the_labels_of_the_library_are_refused_even_while_no_sample_has_them() {
    // A server without a cluster has a finding.
    let statuses = [example_status(), NodeStatus::default()].map(|status| collect(&status));
    let samples = statuses.iter().flat_map(Metrics::families).flat_map(|family| &family.samples);
    let names = samples.flat_map(|sample| &sample.labels).map(|(name, _)| name.as_str());
    for name in names.chain(["le"]) {
        let error = Metrics::default().with_label(name, 1).err();
        assert_eq!(error, Some(MetricsError::LabelInUse(name.into())));
    }
}

#[test]
fn nodes_with_the_same_labels_cannot_be_merged() {
    let with = |first, second| labeled(first, "1")?.with_label(second, "1");
    let merged = with("a", "b").and_then(|first| first.merge(with("b", "a")?));
    assert_eq!(merged.err(), Some(MetricsError::DuplicateSample("raft_has_leader".into())));
}

#[test]
fn several_nodes_give_one_valid_page() -> Result<(), Box<dyn Error>> {
    let cluster = Cluster::start_with(2, |builder, _| builder.start_with(Leases::correct));
    let mut page = Metrics::default();
    for (shard, node) in cluster.nodes().enumerate() {
        // The call times out after a second on a busy machine.
        let samples = (0..60).find_map(|_| block_on(node.metric_samples()).ok());
        page = page.merge(samples.ok_or("no metrics")?.with_label("shard", shard)?)?;
    }
    let samples = parse_metrics(&page.to_string());
    for shard in 0..2 {
        assert!(samples[&format!("raft_term{{shard=\"{shard}\"}}")].1 >= 1.0);
        let bucket = format!("raft_apply_duration_seconds_bucket{{shard=\"{shard}\",le=\"+Inf\"}}");
        assert!(samples.contains_key(&bucket), "{page}");
    }
    Ok(())
}
