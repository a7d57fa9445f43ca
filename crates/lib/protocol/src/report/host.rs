//! The signals that only a real host has: its network, its clock, its scheduler and its resource
//! limits.
//!
//! The runtime measures, and this module decides what counts as a problem. A single slow moment is
//! normal on a busy machine, so a delay is a problem only if it persists through [`WINDOW_MS`].

use std::fmt;

use raftwright_core::NodeId;
use serde::{Deserialize, Serialize};

use super::problem::{MemberProblem, ProblemKind};

/// The measurements cover this many milliseconds before the report.
pub const WINDOW_MS: u64 = 10_000;

/// An eviction is reported for this many milliseconds, because it is over at once.
pub const EVICTION_WINDOW_MS: u64 = 60_000;

/// Wall clocks agree if they differ by at most this many milliseconds.
const SKEW_MS_MAX: u64 = 2_000;

/// A link is lossy if at least this percentage of its packets is lost.
const LOSS_PERCENT_HIGH: u64 = 5;

/// Fewer lost packets than this are never a problem, because an idle link sends only a few dozen.
const LOST_PACKETS_MIN: u64 = 4;

/// The most that one pause adds to [`Host::paused_ms`], so that a single long pause does not count
/// as a lasting problem.
pub const PAUSE_MS_MAX: u64 = WINDOW_MS / 10;

/// Returns the shortest delay, in milliseconds, that counts as slow: a fifth of the election
/// timeout, but no less than an overloaded scheduler can add to any step.
#[must_use]
pub fn slow_ms(election_timeout: u64) -> u64 {
    (election_timeout / 5).max(200)
}

/// What a member has measured about its host and its links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Host {
    /// The result of [`slow_ms`] for this member.
    pub slow_ms: u64,
    /// The memory limit that is closest to being reached, in bytes. `None` if it is unknown.
    pub memory: Option<Resource>,
    /// Open file descriptors. `None` if they are unknown.
    pub descriptors: Option<Resource>,
    /// Authenticated client connections, and how many the descriptors and the memory allow.
    pub connections: Option<Resource>,
    /// Whether a connection was rejected in the window for lack of descriptors or memory.
    pub rejects_connections: bool,
    /// The resource that limits the connections, such as `1024 open files (ulimit -n)`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub connection_limit: String,
    /// The IP address with the most client connections, and their number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub most_connections: Option<(String, u64)>,
    /// Set if a call has waited for memory for at least a second in the window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_waits: Option<ClientMemory>,
    /// Set if a call or a watcher was rejected in the window for lack of memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_rejections: Option<ClientMemory>,
    /// Set if connections were closed for lack of memory in the last [`EVICTION_WINDOW_MS`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evictions: Option<ClientMemory>,
    /// Total length of the event loop's [slow](slow_ms) pauses in the window.
    pub paused_ms: u64,
    /// For how long in the window the state machine was in a job that was already
    /// [slow](slow_ms).
    pub slow_apply_ms: u64,
    /// A lower bound for how long the oldest read from the data directory has been in progress.
    /// `None` unless that is more than about a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_wait_ms: Option<u64>,
    /// The peers that have responded to a probe in the window.
    pub links: Vec<Link>,
}

impl Host {
    /// Returns for how many milliseconds a read has been in progress, if the disk counts as hung.
    #[must_use]
    pub fn hanging_read_ms(&self) -> Option<u64> {
        self.read_wait_ms.filter(|ms| *ms > super::status::HUNG_DISK_MS)
    }
}

/// The client that held the most memory at a moment when memory was short.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientMemory {
    /// The client's IP address, with its user and its user agent if they are known.
    pub client: String,
    /// The number of its connections.
    pub connections: u64,
    /// The bytes that those connections held.
    pub held: u64,
    /// The bytes that all clients held.
    pub used: u64,
    /// The memory budget for clients, in bytes.
    pub max: u64,
}

impl fmt::Display for ClientMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, connections, .. } = self;
        let [held, used, max] = [self.held, self.used, self.max].map(|it| it.div_ceil(1 << 20));
        let plural = if *connections == 1 { "" } else { "s" };
        write!(
            f,
            "{client} held {held} MiB on {connections} connection{plural}, and all clients held \
             {used} of {max} MiB (--client-memory, RAFT_CLIENT_MEMORY)"
        )
    }
}

/// The usage of a resource that the operating system limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resource {
    /// The amount in use.
    pub used: u64,
    /// The limit.
    pub max: u64,
}

impl Resource {
    /// Returns the percentage of the limit that is in use.
    #[must_use]
    pub fn percent(self) -> u64 {
        self.used.saturating_mul(100) / self.max.max(1)
    }
}

/// The connection from a member to one peer, during the window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Link {
    /// The peer.
    pub peer: NodeId,
    /// The shortest round-trip time. Load delays only some probes, whereas a slow link delays all of
    /// them. `None` if too few probes have returned.
    pub round_trip_ms: Option<u64>,
    /// How far the peer's wall clock is at least ahead of this member's. Negative if it is behind.
    pub clock_ahead_ms: i64,
    /// TCP packets with data that were sent. Zero if the operating system does not count them.
    pub packets: u64,
    /// How many of those packets were lost and had to be sent again.
    pub lost_packets: u64,
}

/// Returns the problems of a member's host. Bad links are left to the diagnosis of the cluster,
/// because either end can be at fault.
pub(super) fn find_problems(host: &Host) -> Vec<MemberProblem> {
    let slow = host.slow_ms;
    let seconds = WINDOW_MS / 1000;
    let mut problems = Vec::from_iter(wrong_clock(&host.links));
    let mut add = |kind, summary: &str, details: String, lingers_ms| {
        problems.push(MemberProblem::new(kind, summary, &details).during(0, lingers_ms));
    };

    if let Some(memory) = host.memory.filter(|memory| memory.percent() >= 90) {
        let details = format!("using {} of {} MiB", memory.used >> 20, memory.max >> 20);
        add(ProblemKind::LowMemory, "low memory", details, 0);
    }
    // Clients are turned away well before the descriptors run out, because many are reserved.
    if let Some(clients @ Resource { used, max }) = host.connections {
        let (client, count) = host.most_connections.clone().unwrap_or_default();
        let details = format!(
            "{used} of at most {max} client connections are open, {count} of them from {client}; \
             the limit follows from {}",
            host.connection_limit
        );
        if host.rejects_connections {
            let details = format!("new clients were rejected in the last {seconds} s; {details}");
            add(ProblemKind::ConnectionLimit, "too many connections", details, WINDOW_MS);
        } else if clients.percent() >= 80 {
            add(ProblemKind::ManyConnections, "many connections", details, 0);
        }
    }
    if let Some(memory) = &host.memory_rejections {
        let details = format!("calls were rejected in the last {seconds} s; {memory}");
        add(ProblemKind::ClientMemory, "client memory full", details, WINDOW_MS);
    } else if let Some(memory) = &host.memory_waits {
        let details = format!("calls had to wait in the last {seconds} s; {memory}");
        add(ProblemKind::ClientMemory, "clients wait for memory", details, WINDOW_MS);
    }
    if let Some(memory) = &host.evictions {
        let details = format!("connections were closed in the last minute; {memory}");
        add(ProblemKind::ClientsEvicted, "clients evicted", details, EVICTION_WINDOW_MS);
    }
    if let Some(Resource { used, max }) = host.descriptors.filter(|files| files.percent() >= 80) {
        let details = format!("using {used} of {max} file descriptors");
        add(ProblemKind::LowDescriptors, "too many open files", details, 0);
    }
    if let Some(ms) = host.hanging_read_ms() {
        let details = format!("a read from the disk has been in progress for {} s", ms / 1000);
        add(ProblemKind::ReadHangs, "read hangs", details, 0);
    }
    if host.paused_ms >= 3 * PAUSE_MS_MAX {
        let details = format!(
            "the event loop did not run for at least {} ms of the last {seconds} s",
            host.paused_ms
        );
        add(ProblemKind::Starved, "process pauses", details, WINDOW_MS - 3 * PAUSE_MS_MAX);
    }
    if host.slow_apply_ms >= WINDOW_MS / 2 {
        let details = format!(
            "for most of the last {seconds} s, the state machine was busy with work that took more \
             than {slow} ms"
        );
        add(ProblemKind::SlowStateMachine, "slow state machine", details, WINDOW_MS / 2);
    }
    problems
}

/// Returns a problem unless this member's clock agrees with a majority of the clocks that it has
/// compared, including its own. If one clock is wrong, only that member reports it.
fn wrong_clock(links: &[Link]) -> Option<MemberProblem> {
    let offsets = links.iter().map(|link| link.clock_ahead_ms);
    let others: Vec<i64> = offsets.filter(|ahead| ahead.unsigned_abs() > SKEW_MS_MAX).collect();
    if others.len() * 2 <= links.len() {
        return None;
    }
    let ahead = others.iter().min_by_key(|ahead| ahead.unsigned_abs())?;
    let details = format!(
        "the wall clock is {} s {} that of {} of the {} other members that respond",
        ahead.unsigned_abs() / 1000,
        if *ahead > 0 { "behind" } else { "ahead of" },
        others.len(),
        links.len()
    );
    Some(MemberProblem::new(ProblemKind::WrongClock, "wrong clock", &details))
}

/// Says what is wrong with a link, if it is slow or lossy.
pub(super) fn describe_bad_link(link: &Link, slow_ms: u64) -> Option<String> {
    let Link { round_trip_ms, packets, lost_packets, .. } = *link;
    let seconds = WINDOW_MS / 1000;
    let loss = Resource { used: lost_packets, max: packets }.percent();
    if lost_packets >= LOST_PACKETS_MIN && loss >= LOSS_PERCENT_HIGH {
        return Some(format!("{loss}% of the packets were lost in the last {seconds} s"));
    }
    let fastest = round_trip_ms.filter(|fastest| *fastest >= slow_ms)?;
    Some(format!("every round trip in the last {seconds} s took at least {fastest} ms"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(host: Host) -> Vec<ProblemKind> {
        find_problems(&host).iter().map(|problem| problem.kind).collect()
    }

    fn with_links(links: impl IntoIterator<Item = Link>) -> Vec<ProblemKind> {
        kinds(Host { links: links.into_iter().collect(), ..Host::default() })
    }

    #[test]
    fn a_clock_is_reported_as_wrong_only_if_no_majority_agrees_with_it() {
        let is_wrong = |offsets: &[i64]| {
            let link = |ahead: &i64| Link { clock_ahead_ms: *ahead, ..Link::default() };
            with_links(offsets.iter().map(link)) == [ProblemKind::WrongClock]
        };
        assert!(!is_wrong(&[]) && !is_wrong(&[0, 60_000]) && !is_wrong(&[0, 0, 9_000, 9_000]));
        assert!(is_wrong(&[-60_000, -60_000]) && is_wrong(&[0, 9_000, 9_000, 9_000]));
        assert!(is_wrong(&[60_000]), "neither of two clocks has a majority");
    }

    #[test]
    fn a_link_is_bad_only_if_it_is_always_slow_or_often_loses_packets() {
        let is_bad = |round_trip_ms, packets, lost_packets| {
            let link = Link { round_trip_ms, packets, lost_packets, ..Link::default() };
            describe_bad_link(&link, slow_ms(1000)).is_some()
        };
        assert!(!is_bad(None, 0, 0) && !is_bad(Some(199), 40, 3) && !is_bad(Some(1), 9000, 90));
        assert!(is_bad(Some(200), 0, 0) && is_bad(Some(1), 40, 4));
    }

    #[test]
    fn a_single_pause_or_slow_command_is_not_a_problem() {
        let host = |paused_ms, slow_apply_ms| Host { paused_ms, slow_apply_ms, ..Host::default() };
        assert_eq!(kinds(host(PAUSE_MS_MAX, 2_000)), []);
        assert_eq!(
            kinds(host(3_000, 5_000)),
            [ProblemKind::Starved, ProblemKind::SlowStateMachine]
        );
    }
}
