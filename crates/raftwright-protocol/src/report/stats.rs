//! Operational data of a node: counters, latencies, disk usage and recent events. Plain data.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{Index, Term};
use serde::Serialize;

use crate::status::{AddressClaim, MembershipState, NodeStatus};

/// Upper bounds of the buckets of [`Stats::sync_buckets`], in microseconds. The last bucket has no
/// bound.
pub const SYNC_BUCKETS_US: [u64; 16] = [
    50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 102_400, 204_800, 409_600,
    819_200, 1_638_400,
];

/// Metrics of a server: counters since its start, latencies of the last minute, disk usage and
/// problems. The field names are public: the JSON of `raft status` has them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Stats {
    /// Milliseconds since the node started.
    pub uptime_ms: u64,
    /// Number of syncs of the log.
    pub syncs: u64,
    /// Number of writes to the log.
    pub log_writes: u64,
    /// Bytes written to the log, padding included.
    pub log_bytes: u64,
    /// Number of `AppendEntries` messages with entries that were sent.
    pub appends_sent: u64,
    /// Number of `AppendEntries` messages with entries that were received.
    pub appends_received: u64,
    /// Number of entries in the messages sent.
    pub entries_sent: u64,
    /// Number of reads from sockets that returned data.
    pub socket_reads: u64,
    /// Number of writes to sockets that accepted data.
    pub socket_writes: u64,
    /// Number of requests from clients, forwarded ones included.
    pub requests: u64,
    /// Number of requests that were refused.
    pub refused: u64,
    /// Number of times that the reactor woke up.
    pub wakeups: u64,
    /// Processor time of the process, of all its threads together, in microseconds.
    pub processor_us: u64,
    /// Number of changes of the known leader or its term, including the loss of a leader.
    pub leader_changes: u64,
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
    /// Number of syncs since the start, by duration: see [`SYNC_BUCKETS_US`].
    pub sync_buckets: Vec<u64>,
    /// Total duration of all syncs since the start, in microseconds.
    pub sync_total_us: u64,
    /// Milliseconds since the start of the write to the log in progress; zero if there is none.
    pub log_write_ms: u64,
    /// The data directory, as an absolute path.
    pub data_dir: String,
    /// Size of the data directory in bytes.
    pub disk_used: u64,
    /// Free bytes of its file system.
    pub disk_free: u64,
    /// Bytes that can be written to the log before a new segment must be created.
    pub free_log_bytes: u64,
    /// Usage of the parts of the state machine that have a limit.
    pub usage: Vec<Usage>,
    /// All problems of this member, as found by [`complete_status`]. Each starts with its name, in
    /// most cases followed by a colon and details.
    pub problems: Vec<String>,
    /// Address at which this server serves HTTP; empty if it does not.
    pub http: String,
    /// Name of this server for people; empty if it has none.
    pub name: String,
    /// URL at which clients reach this server's HTTP address; empty if it follows from that address.
    pub client_url: String,
    /// `true` if everybody who reaches the server may use it, without encryption.
    pub insecure: bool,
    /// Seconds until the certificate for clients expires, negative afterwards; `None` without one.
    pub certificate_seconds: Option<i64>,
    /// Numbers that the program reports by name, such as the number of keys.
    pub gauges: BTreeMap<String, u64>,
}

/// Name of a problem: the member knows no leader.
pub const NO_LEADER: &str = "no leader";

/// Name of a problem: the disk does not finish a write to the log.
pub const DISK_HANGS: &str = "disk hangs";

/// Name of a problem: another cluster has a member at the address of a member of this one.
pub const TWO_CLUSTERS: &str = "two clusters";

impl Stats {
    /// Returns the problem of a server that has this name, including its details.
    #[must_use]
    pub fn problem(&self, name: &str) -> Option<&str> {
        let has_name = |text: &&String| text.split(": ").next() == Some(name);
        self.problems.iter().find(has_name).map(String::as_str)
    }
}

/// Free bytes below which a disk is reported as nearly full, and checked again later. This is the
/// size of a few segments of the largest size.
pub const DISK_FREE_LOW: u64 = 256 * 1024 * 1024;

/// Number of committed but unapplied entries above which a problem is reported.
const LAG_HIGH: u64 = 10_000;

/// Seconds before the end of a certificate from which on a problem is reported: 30 days.
const CERTIFICATE_SECONDS_LOW: i64 = 30 * 86_400;

/// Adds metrics and, for a member, a list of its problems to the status of a server. The election
/// timeout is in milliseconds.
pub fn complete_status(status: &mut NodeStatus, stats: Stats, election_timeout: u64) {
    let usage = std::mem::take(&mut status.stats.usage);
    *status.stats = Stats { usage, ..stats };
    if status.membership_state == MembershipState::Member {
        status.stats.problems = find_problems(status, election_timeout);
    }
}

/// Finds the problems of a member from its status, such as a full disk or a missing leader. `raft
/// status`, `raft why`, `/readyz` and `/metrics` show these and do not look for others.
fn find_problems(status: &NodeStatus, election_timeout: u64) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(AddressClaim { address, cluster, by, .. }) = status.claims.first() {
        let [own, other] = [status.cluster.unwrap_or_default(), *cluster].map(|id| id >> 64);
        problems.push(format!(
            "{TWO_CLUSTERS}: its cluster ({own:016x}) and the cluster of {by} ({other:016x}) both \
             have a member at {address}"
        ));
    }
    if status.leader.is_none() {
        problems.push(NO_LEADER.to_owned());
    }
    if let Some(at) = status.diverged_at {
        problems.push(format!("another history: its log differs from the leader's at index {at}"));
    }
    let stats = &status.stats;
    if stats.log_write_ms > election_timeout {
        let (seconds, tenths) = (stats.log_write_ms / 1000, stats.log_write_ms % 1000 / 100);
        problems.push(format!(
            "{DISK_HANGS}: a write to the log has been under way for {seconds}.{tenths} s"
        ));
    }
    // A tenth of the election timeout, in microseconds.
    if stats.sync_p99_us > election_timeout * 100 {
        problems.push(format!("slow disk: 1 of 100 syncs takes {} ms", stats.sync_p99_us / 1000));
    }
    // Both are zero before the disk was examined; after that, `disk_used` of a member never is.
    if stats.disk_used > 0 && stats.disk_free < DISK_FREE_LOW {
        problems.push(format!("disk nearly full: {} MiB left", stats.disk_free >> 20));
    }
    let high = stats.usage.iter().filter(|usage| usage.is_high());
    problems.extend(high.map(|Usage { what, bytes, bytes_max }| {
        format!("{what} nearly full: it has {bytes} bytes of at most {bytes_max}")
    }));
    match stats.certificate_seconds {
        Some(left) if left < 0 => {
            problems.push("certificate expired: clients with certificates cannot connect".into());
        }
        Some(left) if left < CERTIFICATE_SECONDS_LOW => {
            problems.push(format!("certificate expires soon: in {} days", left / 86_400));
        }
        _ => {}
    }
    let lag = status.commit_index.0.saturating_sub(status.applied_index.0);
    if lag > LAG_HIGH {
        problems.push(format!("{lag} committed entries are not applied"));
    }
    problems
}

/// Recent events of a server, and the last entries of its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recent {
    /// Status of the node.
    pub status: NodeStatus,
    /// Number of the last event that the client had.
    pub after: u64,
    /// Events after that one, oldest first. A gap in the numbers means that older events were
    /// dropped.
    pub events: Vec<RecentEvent>,
    /// Last entries of the log, as far as they are in memory, oldest first.
    pub tail: Vec<TailEntry>,
}

/// Something that happened at a server, such as a change of role or a vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentEvent {
    /// Number of the event, counted from the start of the node.
    pub number: u64,
    /// Milliseconds since the node started.
    pub at_ms: u64,
    /// Kind of event: `role`, `vote`, `membership`, `snapshot`, `link`, `notice`.
    pub kind: String,
    /// Description for people.
    pub text: String,
    /// Id of the candidate that this node voted for; `None` if the event is no vote.
    pub voted_for: Option<u64>,
    /// Term of the vote; `None` if the event is no vote.
    pub vote_term: Option<u64>,
}

/// One of the last entries in a server's log, shortened for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TailEntry {
    /// Index of the entry.
    pub index: Index,
    /// Term of the entry.
    pub term: Term,
    /// Kind of entry: `noop`, `membership`, `command`, `session`, `format`.
    pub kind: String,
    /// First bytes of the client's command; for a `session` entry, a description.
    pub text: Bytes,
    /// Size of the payload in bytes.
    pub size: u64,
}

/// Maximum length of [`TailEntry::text`], in bytes.
pub const TAIL_TEXT_BYTES: usize = 64;

/// Used and maximum size of a part of the state machine that has a limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Usage {
    /// Name of the part, such as "text log".
    pub what: String,
    /// Current size in bytes.
    pub bytes: u64,
    /// Maximum size in bytes, as configured on this member.
    pub bytes_max: u64,
}

impl Usage {
    /// Returns `true` if a part of the state machine uses at least nine tenths of its limit.
    #[must_use]
    pub const fn is_high(&self) -> bool {
        self.bytes as u128 * 10 >= self.bytes_max as u128 * 9
    }
}
