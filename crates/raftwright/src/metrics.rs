//! Metrics for Prometheus, in its text format. [`Node::metrics`](crate::Node::metrics) returns those of a node.
//!
//! What etcd's standard dashboards and alerts read has etcd's name, and no other. All other names get the prefix
//! `raft_`. The format is written by hand, because the server itself counts, and a metrics library would only have
//! to print.

use std::fmt::{Display, Write};

use raftwright_protocol::NodeStatus;
pub use raftwright_protocol::stats::Durations;
use raftwright_protocol::stats::{BUCKETS_US, Usage};

use crate::budget::Budget;

/// Content type of the text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Metrics while they are written; [`String::from`] returns the text. Each name may be used once, and gets the prefix
/// `raft_` unless it begins with `etcd_` or `grpc_`.
#[derive(Debug, Default)]
pub struct MetricsPage(String);

fn add_server_metrics(status: &NodeStatus, page: &mut MetricsPage) {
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
    add_damage_metrics(status, page);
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
}

fn add_damage_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    page.gauge("damaged", "Whether this member has damaged files or has lost entries, and waits for a leader: 1 or 0.", u8::from(status.damage.is_some() || status.lost_entries.is_some()));
    page.gauge(
        "repairs",
        "Repairs of this member whose damaged files are in its data directory.",
        status.stats.repairs,
    );
}

fn add_budget_metrics(budget: &Budget, page: &mut MetricsPage) {
    let (clients, strangers) = budget.connection_counts();
    page.gauge("client_memory_bytes", "Memory that clients hold.", budget.bytes());
    page.gauge("client_memory_limit_bytes", "Memory that clients may hold.", budget.bytes_max());
    page.gauge("authenticated_connections", "Connections that have proved who they are.", clients);
    page.gauge(
        "unauthenticated_connections",
        "Connections that have not, and can be displaced.",
        strangers,
    );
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
    let applies = [(String::new(), status.stats.apply_durations)];
    page.histograms(
        "etcd_disk_backend_commit_duration_seconds",
        "How long the state machine took to apply a batch of entries.",
        applies,
    );
    let mut each = |name: &str, help: &str, of: fn(&Usage) -> u64| {
        page.write_header(name, "gauge", help);
        for usage in &status.stats.usage {
            page.write_sample(
                &format!("{name}{{what=\"{}\"}}", escape_label(&usage.what)),
                of(usage),
            );
        }
    };
    each("state_bytes", "Bytes of a part of the state.", |usage| usage.bytes);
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

impl From<MetricsPage> for String {
    fn from(page: MetricsPage) -> Self {
        page.0
    }
}

impl MetricsPage {
    /// Returns a page with the metrics of the node that has this status and this budget.
    #[must_use]
    pub fn of_node(status: &NodeStatus, budget: &Budget) -> Self {
        let mut page = Self::default();
        add_consensus_metrics(status, &mut page);
        add_log_metrics(status, &mut page);
        add_state_machine_metrics(status, &mut page);
        add_load_metrics(status, &mut page);
        add_peer_metrics(status, &mut page);
        add_server_metrics(status, &mut page);
        add_budget_metrics(budget, &mut page);
        page
    }

    fn write_header(&mut self, name: &str, kind: &str, help: &str) {
        let prefix = prefix_for(name);
        // Writing to a string cannot fail.
        let _ = write!(self.0, "# HELP {prefix}{name} {help}\n# TYPE {prefix}{name} {kind}\n");
    }

    fn write_sample(&mut self, name: &str, value: impl Display) {
        let _ = writeln!(self.0, "{}{name} {value}", prefix_for(name));
    }

    /// Writes a gauge. `help` must be one line.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_header(name, "gauge", help);
        self.write_sample(name, value);
    }

    /// Writes a counter. `help` must be one line.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_header(name, "counter", help);
        self.write_sample(name, value);
    }

    /// Writes a counter for each set of labels, such as `a="1",b="2"`.
    pub fn counters(&mut self, name: &str, help: &str, all: impl Iterator<Item = (String, u64)>) {
        self.write_header(name, "counter", help);
        all.for_each(|(labels, count)| self.write_sample(&format!("{name}{{{labels}}}"), count));
    }

    /// Writes a histogram for each set of labels, which may be empty.
    pub fn histograms(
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
