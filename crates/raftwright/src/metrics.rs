//! Metrics for Prometheus, in its text format. [`Node::metrics`](crate::Node::metrics) returns those of a node.
//!
//! The format is written by hand, because the server itself counts, and a metrics library would only have
//! to print.

use std::fmt::{Display, Write};

use raftwright_protocol::NodeStatus;
pub use raftwright_protocol::stats::Durations;
use raftwright_protocol::stats::{BUCKETS_US, Usage};

use crate::budget::Budget;

/// Content type of the text format.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Metrics while they are written; [`String::from`] returns the text. Each name may be used once, and by default gets the
/// prefix `raft_`.
#[derive(Debug)]
pub struct MetricsPage {
    text: String,
    full_name: fn(&str) -> String,
    /// Full name of the metric whose samples are being written.
    current: String,
}

impl Default for MetricsPage {
    fn default() -> Self {
        Self::with_names(|name| format!("raft_{name}"))
    }
}

fn add_server_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let stats = &status.stats;
    for (name, help, count) in stats.counters.iter() {
        page.counter(name, help, count);
    }
    page.gauge(
        "uptime_seconds",
        "Time since the server started.",
        micros_to_seconds(stats.uptime_ms * 1000),
    );
    page.gauge(
        "problems",
        "Problems of this server, as its status names them.",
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
            "{{version=\"{}\",address=\"{}\",cluster=\"{cluster}\"}}",
            escape_label(&status.version),
            escape_label(&status.address)
        ),
        1,
    );
}

fn add_damage_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let is_damaged = status.damage.is_some() || status.lost_entries.is_some();
    page.gauge("damaged", "Whether this member has damaged files or has lost entries, and waits for a leader: 1 or 0.", u8::from(is_damaged));
    page.gauge(
        "repairs",
        "Repairs of this member whose damaged files are in its data directory.",
        status.stats.repairs,
    );
}

fn add_backup_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let backup = status.stats.backup.as_ref();
    let help = "Whether this server has a target for the continuous backup: 1 or 0.";
    page.gauge("backup_configured", help, u8::from(backup.is_some()));
    let Some(backup) = backup else { return };
    if let Some(lag_ms) = backup.lag_ms {
        let help = "A restore would have all changes that are older. Only the leader reports it.";
        page.gauge("backup_lag_seconds", help, micros_to_seconds(lag_ms * 1000));
    }
    let help = "Whether the last attempt to write the backup has failed: 1 or 0.";
    page.gauge("backup_failing", help, u8::from(!backup.error.is_empty()));
    let help = "Times that entries left the log before they were uploaded.";
    page.counter("backup_gaps_total", help, backup.gaps);
    let help = "Bytes that were uploaded to the backup, after compression.";
    page.counter("backup_uploaded_bytes_total", help, backup.uploaded_bytes);
    let help = "Uploads, downloads, listings and removals at the target of the backup.";
    page.counter("backup_calls_total", help, backup.calls);
}

fn add_budget_metrics(budget: &Budget, page: &mut MetricsPage) {
    let (clients, unauthenticated) = budget.connection_counts();
    page.gauge("client_memory_bytes", "Memory that clients hold.", budget.bytes());
    page.gauge("client_memory_limit_bytes", "Memory that clients may hold.", budget.bytes_max());
    page.gauge("authenticated_connections", "Connections that have proved who they are.", clients);
    page.gauge(
        "unauthenticated_connections",
        "Connections that have not, and can be displaced.",
        unauthenticated,
    );
}

fn add_consensus_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let last = status.last_log_id.index.0;
    let own = status.id.is_some() && status.leader.as_ref().map(|(id, _)| *id) == status.id;
    page.gauge(
        "has_leader",
        "Whether a leader is known: 1 or 0.",
        u8::from(status.leader.is_some()),
    );
    page.gauge("is_leader", "Whether this server leads: 1 or 0.", u8::from(own));
    page.gauge("term", "The current term.", status.term.0);
    page.gauge("last_index", "The last entry of the log.", last);
    page.gauge("durable_index", "The last entry that is on this disk.", status.durable_index.0);
    page.counter(
        "proposals_committed_total",
        "Entries committed since the cluster began.",
        status.commit_index.0,
    );
    page.counter(
        "proposals_applied_total",
        "Entries applied since the cluster began.",
        status.applied_index.0,
    );
    page.gauge(
        "proposals_pending",
        "Entries in the log that are not committed yet.",
        last.saturating_sub(status.commit_index.0),
    );
}

fn add_log_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let stats = &status.stats;
    let syncs = [(String::new(), stats.sync_durations)];
    page.histograms("wal_fsync_duration_seconds", "How long syncs of the log took.", syncs);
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
    // An unknown size must not raise the alert for a full disk.
    let free = stats.disk_free.map_or_else(|| "NaN".to_owned(), |bytes| bytes.to_string());
    page.gauge(
        "disk_free_bytes",
        "Bytes that its file system has left; NaN if that is unknown.",
        free,
    );
}

fn add_state_machine_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let applies = [(String::new(), status.stats.apply_durations)];
    page.histograms(
        "apply_duration_seconds",
        "How long the state machine took to apply a batch of entries.",
        applies,
    );
    let mut each = |name: &str, help: &str, of: fn(&Usage) -> u64| {
        page.write_header(name, "gauge", help);
        for usage in &status.stats.usage {
            page.write_sample(&format!("{{what=\"{}\"}}", escape_label(&usage.what)), of(usage));
        }
    };
    each("state_bytes", "Bytes of a part of the state.", |usage| usage.bytes);
    each("state_max_bytes", "Bytes at which it takes no more.", |usage| usage.bytes_max);
}

fn add_peer_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let peers =
        || status.stats.probes.iter().map(|(id, probes)| (format!("To=\"{id:x}\""), probes));
    let failures = peers().map(|(to, probes)| (to, probes.failures));
    page.counters("peer_probe_failures_total", "Probes that found no connection.", failures);
    let round_trips = peers().map(|(to, probes)| (to, probes.round_trips));
    page.histograms("peer_round_trip_seconds", "How long probes took.", round_trips);
}

fn add_load_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let stats = &status.stats;
    page.write_header(
        "client_request_duration_seconds",
        "summary",
        "How long requests took at the leader in the last minute.",
    );
    for (quantile, micros) in [("0.5", stats.request_p50_us), ("0.99", stats.request_p99_us)] {
        let labels = format!("{{quantile=\"{quantile}\"}}");
        page.write_sample(&labels, micros_to_seconds(micros));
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

impl From<MetricsPage> for String {
    fn from(page: MetricsPage) -> Self {
        page.text
    }
}

impl MetricsPage {
    /// Returns an empty page on which `full_name` gives each metric its name, such as `shop_term` for `term`.
    #[must_use]
    pub fn with_names(full_name: fn(&str) -> String) -> Self {
        Self { text: String::new(), full_name, current: String::new() }
    }

    /// Adds the metrics of the node that has this status and this budget.
    #[must_use]
    pub fn with_node(mut self, status: &NodeStatus, budget: &Budget) -> Self {
        add_consensus_metrics(status, &mut self);
        add_log_metrics(status, &mut self);
        add_state_machine_metrics(status, &mut self);
        add_load_metrics(status, &mut self);
        add_peer_metrics(status, &mut self);
        add_server_metrics(status, &mut self);
        add_backup_metrics(status, &mut self);
        add_budget_metrics(budget, &mut self);
        self
    }

    fn write_header(&mut self, name: &str, kind: &str, help: &str) {
        self.current = (self.full_name)(name);
        let name = &self.current;
        // Writing to a string cannot fail.
        let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Writes a sample of the metric of the last header. `suffix` follows its name, and has the labels.
    fn write_sample(&mut self, suffix: &str, value: impl Display) {
        let _ = writeln!(self.text, "{}{suffix} {value}", self.current);
    }

    /// Writes a gauge. `help` must be one line.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_header(name, "gauge", help);
        self.write_sample("", value);
    }

    /// Writes a counter. `help` must be one line.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.write_header(name, "counter", help);
        self.write_sample("", value);
    }

    /// Writes a counter for each set of labels, such as `a="1",b="2"`.
    pub fn counters(&mut self, name: &str, help: &str, all: impl Iterator<Item = (String, u64)>) {
        self.write_header(name, "counter", help);
        for (labels, count) in all {
            self.write_sample(&format!("{{{labels}}}"), count);
        }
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
                self.write_sample(&format!("_bucket{{{before}le=\"{bound}\"}}"), count);
            }
            self.write_sample(&format!("_sum{alone}"), micros_to_seconds(durations.total_us));
            self.write_sample(&format!("_count{alone}"), count);
        }
    }
}
