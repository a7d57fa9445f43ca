//! The standard metrics of a node.

use std::collections::BTreeSet;

use raftwright_protocol::NodeStatus;
use raftwright_protocol::health::diagnose_alone;
use raftwright_protocol::stats::Usage;

use super::Kind;
use super::page::{MetricsPage, micros_to_seconds, sample};
use crate::budget::Budget;

/// The names of all labels in this file, and that of a histogram's buckets. The application can never
/// add them. Some appear only when there is a problem, which is the worst time for a scrape to fail.
pub(super) const LABELS: [&str; 10] = [
    "address",
    "cluster_id",
    "kind",
    "le",
    "member",
    "quantile",
    "severity",
    "To",
    "version",
    "what",
];

impl MetricsPage {
    /// Adds the standard metrics of a node, given its status and its budget.
    #[must_use]
    pub fn with_node(mut self, status: &NodeStatus, budget: &Budget) -> Self {
        add_consensus_metrics(status, &mut self);
        add_log_metrics(status, &mut self);
        add_state_machine_metrics(status, &mut self);
        add_file_metrics(status, &mut self);
        add_load_metrics(status, &mut self);
        add_peer_metrics(status, &mut self);
        add_server_metrics(status, &mut self);
        add_health_metrics(status, &mut self);
        add_backup_metrics(status, &mut self);
        add_budget_metrics(budget, &mut self);
        self
    }
}

fn add_server_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let stats = &status.stats;
    for (name, help, count) in stats.counters.iter() {
        page.counter(name, help, *count);
    }
    page.gauge(
        "uptime_seconds",
        "Time since the server started.",
        micros_to_seconds(stats.uptime_ms * 1000),
    );
    page.gauge(
        "state_differs",
        "Whether verification found a state hash mismatch with another member: 1 or 0.",
        u8::from(status.state_differs_at.is_some()),
    );
    page.gauge(
        "diverged",
        "Whether this member stopped serving because its log or state diverged: 1 or 0.",
        u8::from(status.diverged_at.is_some()),
    );
    add_corruption_metrics(status, page);
    page.gauge(
        "conflicting_clusters",
        "Number of other clusters that claim the address of this member or of one of its peers.",
        status.conflicting_clusters(),
    );
    page.gauge(
        "insecure",
        "Whether the server accepts any client, without encryption or authentication: 1 or 0.",
        u8::from(stats.insecure),
    );
    if let Some(left) = stats.certificate_seconds {
        page.gauge(
            "certificate_valid_seconds",
            "Time until the earliest expiry of this server's certificates; negative once expired.",
            left,
        );
    }
    let cluster = status.cluster.map(|id| format!("{id:032x}")).unwrap_or_default();
    // The name `cluster` would collide with a common target label.
    let labels =
        [("version", &*status.version), ("address", &*status.address), ("cluster_id", &*cluster)];
    let help = "Always 1; the labels give the version, address and cluster ID.";
    page.add("info", Kind::Gauge, help, [sample(labels, 1.0)]);
}

fn add_health_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let findings = diagnose_alone(status);
    let own = findings.iter().filter(|finding| finding.member.as_ref() == Some(&status.address));
    page.gauge("problems", "Number of findings about this server itself.", own.count());

    // Findings can have equal labels, and Prometheus rejects a series that appears twice.
    let mut series = BTreeSet::new();
    for finding in &findings {
        let member = finding.member.as_deref().unwrap_or_default();
        series.insert((finding.kind.to_string(), finding.severity.to_string(), member));
    }
    let help = "1 for each thing that this server finds wrong with itself or with a peer.";
    let samples = series.iter().map(|(kind, severity, member)| {
        sample([("kind", &**kind), ("severity", &**severity), ("member", *member)], 1.0)
    });
    page.add("finding", Kind::Gauge, help, samples);
}

fn add_corruption_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let is_corrupt = status.corruption.is_some()
        || status.lost_entries.is_some()
        || status.signals.corrupt_file.is_some();
    page.gauge(
        "corrupt",
        "Whether this member has corrupt files or lost entries and awaits a leader: 1 or 0.",
        u8::from(is_corrupt),
    );
    page.gauge(
        "repairs",
        "Number of past repairs whose corrupt files are still kept in the data directory.",
        status.stats.repairs,
    );
}

fn add_backup_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let backup = status.stats.backup.as_ref();
    let help = "Whether the cluster or this server has a continuous backup target: 1 or 0.";
    page.gauge("backup_configured", help, u8::from(backup.is_some()));
    let Some(backup) = backup else { return };
    if let Some(lag_ms) = backup.lag_ms {
        let help = "The backup contains all changes older than this. Reported only by the leader.";
        page.gauge("backup_lag_seconds", help, micros_to_seconds(lag_ms * 1000));
    }
    let help = "Whether this server is the leader and cannot write the backup: 1 or 0.";
    page.gauge("backup_failing", help, u8::from(backup.failure().is_some()));
    let seconds = |ms: u64| micros_to_seconds(ms.saturating_mul(1000));
    if backup.config.is_some() {
        let help = "How long the oldest change that the verified point lacks has been waiting.";
        page.gauge("backup_verified_age_seconds", help, seconds(backup.age_ms));
        let help = "The age of the verified point above which a finding is reported.";
        page.gauge("backup_verified_age_limit_seconds", help, seconds(backup.age_limit_ms()));
        let point = backup.verified.unwrap_or_default();
        let help = "Log index of the newest point that is known to be restorable, or 0.";
        page.gauge("backup_verified_index", help, point.index);
        page.gauge("backup_verified_revision", "Revision of the verified point.", point.revision);
        let help = "Date of the verified point, in seconds since the Unix epoch.";
        page.gauge("backup_verified_timestamp_seconds", help, point.date_ms / 1000);
    }
    let help =
        "Missing or corrupt backup objects that this server has found as the current leader.";
    page.gauge("backup_bad_objects", help, backup.bad_objects);
    let help = "Number of times that entries were removed from the log before they were uploaded.";
    page.counter("backup_gaps_total", help, backup.gaps);
    let help = "Bytes that were uploaded to the backup, after compression.";
    page.counter("backup_uploaded_bytes_total", help, backup.uploaded_bytes);
    let help = "Number of upload, download, list and delete calls to the backup target.";
    page.counter("backup_calls_total", help, backup.calls);
}

fn add_budget_metrics(budget: &Budget, page: &mut MetricsPage) {
    let (clients, unauthenticated) = budget.connection_counts();
    page.gauge("client_memory_bytes", "Memory currently used for clients.", budget.bytes());
    page.gauge(
        "client_memory_limit_bytes",
        "Limit on the memory used for clients.",
        budget.bytes_max(),
    );
    let help = "Number of connections that were closed for lack of client memory.";
    page.counter("client_evictions_total", help, budget.evictions());
    page.gauge("authenticated_connections", "Number of authenticated connections.", clients);
    page.gauge(
        "unauthenticated_connections",
        "Number of unauthenticated connections, which may be closed to make room for new ones.",
        unauthenticated,
    );
}

fn add_consensus_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let last = status.last_log_id.index.0;
    let is_leader = status.id.is_some() && status.leader.as_ref().map(|(id, _)| *id) == status.id;
    page.gauge(
        "has_leader",
        "Whether a leader is known: 1 or 0.",
        u8::from(status.leader.is_some()),
    );
    page.gauge("is_leader", "Whether this server is the leader: 1 or 0.", u8::from(is_leader));
    page.gauge("term", "The current term.", status.term.0);
    page.gauge("last_index", "Index of the last log entry.", last);
    page.gauge(
        "durable_index",
        "Index of the last log entry that is durable on this server's disk.",
        status.durable_index.0,
    );
    page.counter(
        "proposals_committed_total",
        "Number of entries committed since the cluster was created.",
        status.commit_index.0,
    );
    page.counter(
        "proposals_applied_total",
        "Number of entries applied since the cluster was created.",
        status.applied_index.0,
    );
    page.gauge(
        "proposals_pending",
        "Number of log entries that are not committed yet.",
        last.saturating_sub(status.commit_index.0),
    );
}

fn add_log_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let stats = &status.stats;
    let syncs = [sample([], stats.sync_durations)];
    page.add("wal_fsync_duration_seconds", Kind::Histogram, "Latency of WAL fsyncs.", syncs);
    page.gauge(
        "wal_write_pending_seconds",
        "Time spent so far on the WAL write in progress; 0 if there is none.",
        micros_to_seconds(stats.log_write_ms * 1000),
    );
    page.gauge(
        "wal_free_bytes",
        "Preallocated WAL space that is still unused.",
        stats.free_log_bytes,
    );
    page.gauge("data_dir_bytes", "Disk space used by the data directory.", stats.disk_used);
    // Report unknown free space as NaN, because zero would trigger disk-full alerts.
    let free = stats.disk_free.map_or(f64::NAN, |bytes| bytes as f64);
    page.gauge(
        "disk_free_bytes",
        "Free space on the file system of the data directory; NaN if unknown.",
        free,
    );
}

fn add_state_machine_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let applies = [sample([], status.stats.apply_durations)];
    page.add(
        "apply_duration_seconds",
        Kind::Histogram,
        "How long the state machine took to apply a batch of entries.",
        applies,
    );
    let mut usage_gauge = |name: &str, help: &str, of: fn(&Usage) -> u64| {
        let parts = status.stats.usage.iter().map(|it| sample([("what", &*it.what)], of(it)));
        page.add(name, Kind::Gauge, help, parts);
    };
    usage_gauge("state_bytes", "Size of each part of the state.", |usage| usage.bytes);
    usage_gauge("state_max_bytes", "Size limit of each part of the state.", |usage| {
        usage.bytes_max
    });
}

fn add_file_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let Some(files) = &status.stats.files else { return };
    let stats = &files.stats;
    let mut by_kind = |name, help, value_log: u64, index: u64| {
        let kinds = [("value_log", value_log), ("index", index)];
        page.add(name, Kind::Gauge, help, kinds.map(|(kind, it)| sample([("kind", kind)], it)));
    };
    by_kind("store_files", "Number of store files.", stats.value_log_files, stats.index_files);
    by_kind(
        "store_file_bytes",
        "Size of the store files.",
        stats.value_log_bytes,
        stats.index_bytes,
    );

    let help = "Bytes in the store files that no read needs anymore.";
    page.gauge("store_dead_bytes", help, stats.dead_bytes);
    let help = "Bytes that the LSM compactions and value-log GCs that are due have to process.";
    page.gauge("store_debt_bytes", help, stats.debt_bytes);
    let help = "Bytes written by LSM compaction and value-log GC.";
    page.counter("store_rewritten_bytes_total", help, stats.rewritten_bytes);
    let help = "Bytes of background work that writes must do per byte written; normally 0.";
    page.gauge("store_backpressure_ratio", help, stats.backpressure_percent as f64 / 100.0);
    let help = "Steps of background work that the applying thread had to run or wait for.";
    page.counter("store_backpressure_steps_total", help, stats.backpressure_steps);

    page.gauge(
        "store_cache_bytes",
        "Size of the contents of the store's cache.",
        stats.cache_bytes,
    );
    page.counter("store_cache_hits_total", "Lookups that the cache served.", stats.cache_hits);
    let help = "Pages that were read from files, except by scans of the whole store.";
    page.counter("store_cache_misses_total", help, stats.cache_misses);

    let help = "Bytes that the scrub, the background scan for corruption, has verified.";
    page.counter("store_scrubbed_bytes_total", help, files.scrubbed_bytes);
    let help = "Time since the scrub last finished a pass over all files; NaN before the first.";
    let age = files.scrub_age_ms.map_or(f64::NAN, |ms| micros_to_seconds(ms * 1000));
    page.gauge("store_scrub_age_seconds", help, age);
}

fn add_peer_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let peers =
        || status.stats.probes.iter().map(|(id, probes)| (format!("To=\"{id:x}\""), probes));
    let failures = peers().map(|(to, probes)| (to, probes.failures));
    page.counters(
        "peer_probe_failures_total",
        "Number of probes that failed because the peer was not connected.",
        failures,
    );
    let round_trips = peers().map(|(to, probes)| (to, probes.round_trips));
    page.histograms(
        "peer_round_trip_seconds",
        "Round-trip time of probes to the peer.",
        round_trips,
    );
}

fn add_load_metrics(status: &NodeStatus, page: &mut MetricsPage) {
    let stats = &status.stats;
    let quantiles = [("0.5", stats.request_p50_us), ("0.99", stats.request_p99_us)];
    page.add(
        "client_request_duration_seconds",
        Kind::Summary,
        "Latency of client requests at the leader, over the last minute.",
        quantiles.map(|(it, micros)| sample([("quantile", it)], micros_to_seconds(micros))),
    );
    page.counter(
        "processor_seconds_total",
        "CPU time used by the server process, summed over all threads.",
        micros_to_seconds(stats.processor_us),
    );
}
