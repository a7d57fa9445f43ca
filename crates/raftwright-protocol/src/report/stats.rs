//! Metrics of a server: counters, latencies and disk usage. Plain data.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::backup::BackupStatus;
use super::problem::{MemberProblem, ProblemKind, find_problems};
use crate::status::{MemberData, MembershipState, NodeStatus};

/// Upper bounds of the buckets of [`Durations`], in microseconds. The last bucket has no bound.
pub const BUCKETS_US: [u64; 16] = [
    50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 102_400, 204_800, 409_600,
    819_200, 1_638_400,
];

/// A histogram of durations since the start of a server. Those who count keep it as atomics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Durations<T: Default = u64> {
    /// Number of durations in each bucket: see [`BUCKETS_US`].
    pub buckets: [T; BUCKETS_US.len() + 1],
    /// Sum of all durations, in microseconds.
    pub total_us: T,
}

impl Durations<AtomicU64> {
    /// Adds a duration.
    pub fn record(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKETS_US.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.total_us.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the sum of some histograms.
    pub fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Durations {
        let mut sum: Durations = Durations::default();
        for one in all {
            sum.total_us = sum.total_us.wrapping_add(one.total_us.load(Ordering::Relaxed));
            for (sum, count) in sum.buckets.iter_mut().zip(&one.buckets) {
                *sum += count.load(Ordering::Relaxed);
            }
        }
        sum
    }
}

/// Results of the probes that a member has sent to another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Probes<T: Default = u64> {
    /// Number of probes that could not be sent, for lack of a connection.
    pub failures: u64,
    /// Times until the others were answered.
    pub round_trips: Durations<T>,
}

/// Defines [`Counters`] from a list of fields, each with the name and the description of its metric.
macro_rules! counters {
    ($($field:ident, $metric:literal, $help:literal;)+) => {
        /// Numbers of events at a server. The runtime keeps them as atomics.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        #[non_exhaustive]
        pub struct Counters<T: Default = u64> {
            $(#[doc = $help] pub $field: T,)+
        }

        impl<T: Default> Counters<T> {
            /// Returns each counter after the name and the description of its metric.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, &'static str, &T)> {
                [$(($metric, $help, &self.$field)),+].into_iter()
            }

            /// Converts each counter.
            pub fn map<U: Default>(&self, convert: impl Fn(&T) -> U) -> Counters<U> {
                Counters { $($field: convert(&self.$field)),+ }
            }
        }
    };
}

// A line here puts a counter into the status, its JSON and `/metrics`.
counters! {
    log_writes, "wal_writes_total", "Writes to the log.";
    log_bytes, "wal_written_bytes_total", "Bytes written to the log, padding included.";
    appends_sent, "peer_appends_sent_total", "AppendEntries with entries that were sent.";
    appends_received, "peer_appends_received_total", "AppendEntries with entries that were received.";
    entries_sent, "peer_entries_sent_total", "Entries in the AppendEntries that were sent.";
    socket_reads, "network_reads_total", "Reads from sockets that brought something.";
    socket_writes, "network_writes_total", "Writes to sockets that took something.";
    peer_bytes_sent, "peer_sent_bytes_total", "Bytes sent to other servers.";
    peer_bytes_received, "peer_received_bytes_total", "Bytes received from other servers.";
    requests, "client_requests_total", "Requests of clients, forwarded ones included.";
    refused, "client_requests_refused_total", "Requests of clients that were refused.";
    delayed, "client_requests_delayed_total", "Requests of busy clients that had to wait for their turn.";
    wakeups, "wakeups_total", "Times that the server woke up.";
    leader_changes, "leader_changes_total", "Times that a new leader was seen.";
}

/// Metrics of a server: counters since its start, latencies of the last minute, disk usage and
/// problems. The field names are public: the JSON of `raft status` has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Stats {
    /// Milliseconds since the node started.
    pub uptime_ms: u64,
    /// Counters since the start.
    #[serde(flatten)]
    pub counters: Counters,
    /// Number of syncs of the log.
    pub syncs: u64,
    /// Processor time of the process, of all its threads together, in microseconds.
    pub processor_us: u64,
    /// Median duration of a sync in the last minute, in microseconds.
    pub sync_p50_us: u64,
    /// 99th percentile of the same; zero if there were fewer than 100 syncs.
    pub sync_p99_us: u64,
    /// Maximum of the same.
    pub sync_max_us: u64,
    /// Median time from the arrival of a client's write to its reply, in microseconds, over the
    /// last minute; zero if there was none.
    pub request_p50_us: u64,
    /// 99th percentile of the same.
    pub request_p99_us: u64,
    /// Durations of all syncs.
    pub sync_durations: Durations,
    /// Times that the state machine took for a batch of entries.
    pub apply_durations: Durations,
    /// Results of the probes of each other member, by its id.
    pub probes: BTreeMap<u64, Probes>,
    /// Milliseconds since the start of the write to the log in progress; zero if there is none.
    pub log_write_ms: u64,
    /// Name of the state machine.
    pub state_machine: String,
    /// The data directory, as an absolute path.
    pub data_dir: String,
    /// Size of the data directory in bytes.
    pub disk_used: u64,
    /// Free bytes of its file system; `None` before the first check, and if the file system reports no size.
    pub disk_free: Option<u64>,
    /// Repairs whose damaged files were in the data directory at the last start or repair.
    pub repairs: u64,
    /// Bytes that can be written to the log before a new segment must be created.
    pub free_log_bytes: u64,
    /// Usage of the parts of the state machine that have a limit.
    pub usage: Vec<Usage>,
    /// All problems of this member, as found by [`complete_status`].
    pub problems: Vec<MemberProblem>,
    /// Cluster time in milliseconds, as this member knows it.
    pub cluster_time_ms: u64,
    /// Data that this server publishes.
    pub member_data: MemberData,
    /// `true` if everybody who reaches the server may use it, without encryption.
    pub insecure: bool,
    /// Seconds until the first certificate of the server expires, negative afterwards; `None` without one.
    pub certificate_seconds: Option<i64>,
    /// State of the continuous backup; `None` if this server has no target for one.
    pub backup: Option<BackupStatus>,
    /// Why the last snapshot failed, if the state machine was the cause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_error: Option<String>,
    /// Numbers that the program reports by name, such as the number of keys.
    pub gauges: BTreeMap<String, u64>,
}

impl Stats {
    /// Returns the server's problem of this kind, if it has one.
    #[must_use]
    pub fn problem(&self, kind: ProblemKind) -> Option<&MemberProblem> {
        self.problems.iter().find(|problem| problem.kind == kind)
    }
}

/// Free bytes below which a disk is reported as nearly full, and checked again later. This is the
/// size of a few segments of the largest size.
pub const DISK_FREE_LOW: u64 = 256 * 1024 * 1024;

/// Adds metrics and, for a member, a list of its problems to the status of a server. The election
/// timeout is in milliseconds.
pub fn complete_status(status: &mut NodeStatus, stats: Stats, election_timeout: u64) {
    let usage = std::mem::take(&mut status.stats.usage);
    let snapshot_error = status.stats.snapshot_error.take();
    let cluster_time_ms = status.stats.cluster_time_ms;
    *status.stats = Stats { usage, cluster_time_ms, snapshot_error, ..stats };
    if status.membership_state == MembershipState::Member {
        status.stats.problems = find_problems(status, election_timeout);
    }
}

/// Used and maximum size of a part of the state machine that has a limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Name of the part, such as "text log".
    pub what: String,
    /// Current size in bytes.
    pub bytes: u64,
    /// Maximum size in bytes, as configured on this member.
    pub bytes_max: u64,
    /// The part is never full: its oldest contents make way. Only the member itself judges that, so it is not sent.
    #[serde(skip)]
    pub evicts: bool,
}

impl Usage {
    /// Returns `true` if a part of the state machine uses at least nine tenths of its limit.
    #[must_use]
    pub const fn is_high(&self) -> bool {
        self.bytes as u128 * 10 >= self.bytes_max as u128 * 9
    }
}
