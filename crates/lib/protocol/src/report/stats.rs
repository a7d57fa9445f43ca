//! The metrics in a server's status report: counters, latencies and disk usage.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::backup::BackupStatus;
use super::files::FilesStatus;
use super::host::Host;
use super::problem::{MemberProblem, Period, ProblemKind, find_problems};
use crate::status::{MemberData, MembershipState, NodeStatus};

/// Upper bounds of the buckets of [`Durations`], in microseconds. One more bucket holds all longer
/// durations.
pub const BUCKETS_US: [u64; 16] = [
    50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 102_400, 204_800, 409_600,
    819_200, 1_638_400,
];

/// A histogram of durations since the server started. `T` is `AtomicU64` while durations are being
/// recorded, and `u64` in reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Durations<T: Default = u64> {
    /// Number of durations in each bucket. See [`BUCKETS_US`].
    pub buckets: [T; BUCKETS_US.len() + 1],
    /// Sum of all durations, in microseconds.
    pub total_us: T,
}

impl Durations<AtomicU64> {
    /// Records a duration.
    pub fn record(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKETS_US.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.total_us.fetch_add(micros, Ordering::Relaxed);
    }

    /// Merges several histograms into one.
    pub fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Durations {
        let mut sum: Durations = Durations::default();
        for histogram in all {
            sum.total_us = sum.total_us.wrapping_add(histogram.total_us.load(Ordering::Relaxed));
            for (total, count) in sum.buckets.iter_mut().zip(&histogram.buckets) {
                *total += count.load(Ordering::Relaxed);
            }
        }
        sum
    }
}

/// The results of the latency probes that a member has sent to one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Probes<T: Default = u64> {
    /// Number of probes that could not be sent because there was no connection.
    pub failures: u64,
    /// Round-trip times of the probes that received a response.
    pub round_trips: Durations<T>,
}

/// Defines [`Counters`] from a list of `field, metric name, help text;` lines.
macro_rules! counters {
    ($($field:ident, $metric:literal, $help:literal;)+) => {
        /// A server's event counters. `T` is an atomic in the runtime, and `u64` in reports.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        #[non_exhaustive]
        pub struct Counters<T: Default = u64> {
            $(#[doc = $help] pub $field: T,)+
        }

        impl<T: Default> Counters<T> {
            /// Returns the metric name, help text and value of each counter.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, &'static str, &T)> {
                [$(($metric, $help, &self.$field)),+].into_iter()
            }

            /// Applies `convert` to each counter.
            pub fn map<U: Default>(&self, convert: impl Fn(&T) -> U) -> Counters<U> {
                Counters { $($field: convert(&self.$field)),+ }
            }
        }
    };
}

// Each line adds a counter to the status, to its JSON and to `/metrics`.
counters! {
    log_writes, "wal_writes_total", "Writes to the log.";
    log_bytes, "wal_written_bytes_total", "Bytes written to the log, including padding.";
    appends_sent, "peer_appends_sent_total", "Non-empty AppendEntries messages sent.";
    appends_received, "peer_appends_received_total", "Non-empty AppendEntries messages received.";
    entries_sent, "peer_entries_sent_total", "Log entries sent in AppendEntries messages.";
    socket_reads, "network_reads_total", "Socket reads that returned data.";
    socket_writes, "network_writes_total", "Socket writes that sent data.";
    peer_bytes_sent, "peer_sent_bytes_total", "Bytes sent to other servers.";
    peer_bytes_received, "peer_received_bytes_total", "Bytes received from other servers.";
    requests, "client_requests_total", "Client requests, including forwarded requests.";
    refused, "client_requests_refused_total", "Client requests that were rejected.";
    delayed, "client_requests_delayed_total", "Client requests delayed by fair queuing.";
    wakeups, "wakeups_total", "Wakeups of the server's event loop.";
    leader_changes, "leader_changes_total", "Leader changes seen by this server.";
}

/// A server's metrics: counters since startup, latencies over the last minute, disk usage and
/// problems.
///
/// The field names are a public interface, because they appear in the JSON output of `raft status`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Stats {
    /// Milliseconds since the node started.
    pub uptime_ms: u64,
    /// A random number that the node draws at startup. It tells apart servers that run on copies of
    /// one data directory.
    pub run_id: u32,
    /// Counters since startup.
    #[serde(flatten)]
    pub counters: Counters,
    /// Number of fsyncs of the log.
    pub syncs: u64,
    /// CPU time used by all threads of the process, in microseconds.
    pub processor_us: u64,
    /// Median fsync latency over the last minute, in microseconds.
    pub sync_p50_us: u64,
    /// 99th percentile of fsync latency over the last minute, in microseconds. Zero if there were
    /// fewer than 100 fsyncs.
    pub sync_p99_us: u64,
    /// Maximum fsync latency over the last minute, in microseconds.
    pub sync_max_us: u64,
    /// The latest series of slow fsyncs.
    #[serde(skip)]
    pub slow_syncs: SlowSyncs,
    /// Median time from receiving a client's write to replying, over the last minute, in
    /// microseconds. Zero if there were no writes.
    pub request_p50_us: u64,
    /// 99th percentile of write latency over the last minute, in microseconds.
    pub request_p99_us: u64,
    /// Histogram of fsync latency since startup.
    pub sync_durations: Durations,
    /// Histogram of the time that the state machine took to apply a batch of entries.
    pub apply_durations: Durations,
    /// The results of probing each peer, by node ID.
    pub probes: BTreeMap<u64, Probes>,
    /// How long the current log write has been in progress, in milliseconds. Zero if no write is in
    /// progress.
    pub log_write_ms: u64,
    /// Name of the state machine.
    pub state_machine: String,
    /// Absolute path of the data directory.
    pub data_dir: String,
    /// Size of the data directory in bytes.
    pub disk_used: u64,
    /// Free space on the data directory's file system, in bytes. `None` before the first check, or
    /// if the file system does not report a size.
    pub disk_free: Option<u64>,
    /// Size of that file system in bytes, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_size: Option<u64>,
    /// Number of repairs whose corrupt files are still kept in the data directory, as counted at
    /// the last startup or repair.
    pub repairs: u64,
    /// Number of bytes that can be written to the log before a new segment must be created.
    pub free_log_bytes: u64,
    /// Usage of each part of the state machine that has a size limit.
    pub usage: Vec<Usage>,
    /// The state machine's files, or `None` if it does not keep its state in files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesStatus>,
    /// All problems of this member, as found by [`complete_status`].
    pub problems: Vec<MemberProblem>,
    /// This member's view of the cluster time (the replicated clock), in milliseconds.
    pub cluster_time_ms: u64,
    /// The metadata that this server publishes.
    pub member_data: MemberData,
    /// Whether anyone who can reach the server may use it, without encryption.
    pub insecure: bool,
    /// Seconds until the first of the server's certificates expires. Negative if it has already
    /// expired, and `None` if the server has no certificate.
    pub certificate_seconds: Option<i64>,
    /// Names the certificate that expires first, which may be a CA's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiring_certificate: Option<String>,
    /// Why the certificate files will not work for new connections or after a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_error: Option<String>,
    /// Status of the continuous backup, or `None` if neither the cluster nor this server has a
    /// backup target.
    pub backup: Option<BackupStatus>,
    /// Why the last snapshot failed, if the state machine caused the failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_error: Option<String>,
    /// Measurements of the host and of the links to the other members.
    pub host: Host,
    /// Named values that the application reports, such as the number of keys.
    pub gauges: BTreeMap<String, u64>,
}

/// A series of fsyncs that each took more than a tenth of the election timeout, with gaps of at most
/// [`WINDOW_MS`](super::host::WINDOW_MS).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlowSyncs {
    /// Their number.
    pub count: u64,
    /// Their total duration.
    pub total_ms: u64,
    /// When the first began and the last ended.
    pub period: Period,
}

impl Stats {
    /// Returns the server's problem of this kind, if it has one.
    #[must_use]
    pub fn problem(&self, kind: ProblemKind) -> Option<&MemberProblem> {
        self.problems.iter().find(|problem| problem.kind == kind)
    }
}

/// Free disk space, in bytes, below which the disk is reported as nearly full and is checked again
/// later. This is enough for a few log segments of the maximum size.
pub const DISK_FREE_LOW: u64 = 256 * 1024 * 1024;

/// Adds the runtime's metrics to a server's status. If the server is a member, also fills in its
/// list of problems. `election_timeout` is in milliseconds.
pub fn complete_status(status: &mut NodeStatus, mut stats: Stats, election_timeout: u64) {
    // The replica has already set these fields, so keep them.
    let usage = std::mem::take(&mut status.stats.usage);
    let reported =
        [std::mem::take(&mut status.stats.problems), std::mem::take(&mut stats.problems)];
    let snapshot_error = status.stats.snapshot_error.take();
    let Stats { cluster_time_ms, files, .. } = *status.stats;
    let backup = status.stats.backup.take();
    let backup = backup.map(|backup| backup.with_upload(stats.backup.take().unwrap_or_default()));
    *status.stats = Stats { usage, files, cluster_time_ms, snapshot_error, backup, ..stats };
    if status.membership_state == MembershipState::Member {
        status.stats.problems = find_problems(status, election_timeout);
        status.stats.problems.extend(reported.into_iter().flatten());
    }
}

/// The current size and the size limit of one part of the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Name of the part, such as "text log".
    pub what: String,
    /// Current size in bytes.
    pub bytes: u64,
    /// Maximum size in bytes, as configured on this member.
    pub bytes_max: u64,
    /// Whether this part drops its oldest contents instead of becoming full. The field is not
    /// serialized, because only the member itself uses it.
    #[serde(skip)]
    pub evicts: bool,
}

impl Usage {
    /// Returns `true` if this part uses at least 80% of its limit, or 90% if it evicts.
    #[must_use]
    pub const fn is_high(&self) -> bool {
        let tenths = if self.evicts { 9 } else { 8 };
        self.bytes as u128 * 10 >= self.bytes_max as u128 * tenths
    }
}
