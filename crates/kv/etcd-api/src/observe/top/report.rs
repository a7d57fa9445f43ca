//! The report that a member returns for `raft top`. The field names are also the JSON keys in the
//! output of `raft top -o json`.

use std::borrow::Cow;
use std::cmp::Reverse;

use raftwright_handlers::client_name::ClientName;
use serde::{Deserialize, Serialize};

use super::prefix::Prefix;
use super::ranking::{Amount, Group, Ranking};

/// How many of the slowest calls are retained.
const SLOWEST: usize = 10;

/// For ranking, one call weighs as much as this many bytes. The server's fair queuing uses the same
/// ratio.
const BYTES_PER_CALL: u64 = 4096;

/// The report of one member, or the merged reports of several members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The length of the period that the report covers, in milliseconds.
    pub period_ms: u64,
    /// Statistics on the calls that finished in the period.
    #[serde(flatten)]
    pub calls: Calls,
    /// The current watchers, by client and key prefix.
    pub watchers: Ranking<Watched, Lag>,
    /// The data sizes in the store, or `None` while they are still being computed.
    pub sizes: Option<Sizes>,
}

/// Statistics on the calls that finished in some period.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Calls {
    /// The load per client.
    pub clients: Ranking<ClientName, Load>,
    /// The load per kind of call.
    pub calls: Ranking<CallName, Load>,
    /// The load per prefix of each call's first key. Calls without a key are not included.
    pub prefixes: Ranking<Prefix, Load>,
    /// The ten slowest calls, slowest first.
    pub slowest: Vec<SlowCall>,
    /// Number of requests from busy clients that fair queuing has delayed.
    pub delayed: u64,
}

/// A kind of call.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CallName {
    /// The name of the call, such as `Put`.
    pub call: Cow<'static, str>,
}

/// Totals over a set of calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Number of calls.
    pub calls: u64,
    /// Number of calls to etcd's API that returned an error.
    pub failed: u64,
    /// Number of failed calls that the server rejected with `too many requests`.
    #[serde(rename = "refused")]
    pub rejected: u64,
    /// Total size of the requests, in bytes.
    pub received_bytes: u64,
    /// Total size of the responses and watch events, in bytes.
    pub sent_bytes: u64,
    /// Total time from arrival to response, in microseconds.
    pub time_us: u64,
}

/// One slow call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowCall {
    /// The client that made the call.
    #[serde(flatten)]
    pub client: ClientName,
    /// The name of the call, such as `Put`.
    pub call: Cow<'static, str>,
    /// The call's first key, escaped and possibly truncated.
    pub key: String,
    /// The time from arrival to response, in microseconds.
    pub time_us: u64,
    /// When the call finished, in milliseconds since the Unix epoch.
    pub ended_ms: u64,
}

/// Identifies the watchers that one client has within one key prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Watched {
    /// The client.
    #[serde(flatten)]
    pub client: ClientName,
    /// The prefix of the first key in the watched range.
    #[serde(flatten)]
    pub prefix: Prefix,
}

/// The number of watchers in a group and their maximum lag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lag {
    /// Number of watchers.
    pub watchers: u64,
    /// How far the slowest watcher is behind: the number of revisions since the oldest change that
    /// has not been sent to it yet.
    pub lag_revisions: u64,
}

/// The data sizes in the store at one revision.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sizes {
    /// The revision at which the sizes were computed.
    pub revision: u64,
    /// When the sizes were computed, in milliseconds since the Unix epoch.
    pub counted_ms: u64,
    /// The sizes per key prefix.
    pub prefixes: Ranking<Prefix, Size>,
}

/// The size of a set of keys, measured as the quota measures it: each record counts as its key and
/// value plus 36 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Size {
    /// Number of keys that currently exist.
    pub keys: u64,
    /// Size of the current records, in bytes.
    pub bytes: u64,
    /// Size of the older versions and tombstones, in bytes. History compaction would free this
    /// space.
    pub history_bytes: u64,
}

impl Report {
    /// Merges the report of another member into this one. All members store the same keys, so the
    /// sizes are not added; the newest are kept.
    pub fn merge(&mut self, other: Self) {
        self.period_ms = self.period_ms.max(other.period_ms);
        self.calls.merge(&other.calls);
        self.watchers.merge(&other.watchers);
        let both = self.sizes.take().into_iter().chain(other.sizes);
        self.sizes = both.max_by_key(|sizes| (sizes.revision, sizes.counted_ms));
    }

    /// Truncates all prefixes to `depth` levels; see [`Ranking::at_depth`].
    pub fn set_depth(&mut self, depth: Option<usize>) {
        self.calls.prefixes = self.calls.prefixes.at_depth(depth);
        if let Some(sizes) = &mut self.sizes {
            sizes.prefixes = sizes.prefixes.at_depth(depth);
        }
        self.watchers = self.watchers.regroup(|Watched { client, prefix }| Watched {
            client: client.clone(),
            prefix: prefix.cut(depth.unwrap_or(2)),
        });
    }
}

impl Calls {
    pub(super) fn merge(&mut self, other: &Self) {
        self.clients.merge(&other.clients);
        self.calls.merge(&other.calls);
        self.prefixes.merge(&other.prefixes);
        for slow in &other.slowest {
            self.add_if_slow(slow.time_us, || slow.clone());
        }
        self.delayed = self.delayed.saturating_add(other.delayed);
    }

    /// Adds a call to the list of slowest calls if `time_us` qualifies it. `call` is evaluated only
    /// in that case.
    pub(super) fn add_if_slow(&mut self, time_us: u64, call: impl FnOnce() -> SlowCall) {
        if time_us > self.slowest.get(SLOWEST - 1).map_or(0, |last| last.time_us) {
            self.slowest.truncate(SLOWEST - 1);
            self.slowest.push(call());
            self.slowest.sort_by_key(|slow| Reverse(slow.time_us));
        }
    }

    pub(super) fn shrink(&mut self) {
        self.clients.shrink();
        self.prefixes.shrink();
    }
}

impl Group for ClientName {
    fn parent(&self) -> Self {
        let mut parent = self.clone();
        let fields = [&mut parent.agent, &mut parent.address, &mut parent.user];
        if let Some(field) = fields.into_iter().find(|field| !field.is_empty()) {
            field.clear();
        }
        parent
    }

    fn contains(&self, other: &Self) -> bool {
        let fields = [
            (&self.user, &other.user),
            (&self.address, &other.address),
            (&self.agent, &other.agent),
        ];
        fields.iter().skip_while(|(own, other)| own == other).all(|(own, _)| own.is_empty())
    }
}

impl Group for CallName {
    fn parent(&self) -> Self {
        Self::default()
    }

    fn contains(&self, other: &Self) -> bool {
        self.call.is_empty() || self == other
    }
}

impl Group for Watched {
    fn parent(&self) -> Self {
        if self.prefix.prefix.is_empty() {
            Self { client: self.client.parent(), prefix: Prefix::default() }
        } else {
            Self { client: self.client.clone(), prefix: self.prefix.parent() }
        }
    }

    fn contains(&self, other: &Self) -> bool {
        if self.prefix.prefix.is_empty() {
            self.client.contains(&other.client)
        } else {
            self.client == other.client && self.prefix.contains(&other.prefix)
        }
    }
}

impl Load {
    /// Returns the sum of the received and sent bytes.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.received_bytes.saturating_add(self.sent_bytes)
    }
}

impl Amount for Load {
    fn add(&mut self, other: &Self) {
        self.calls = self.calls.saturating_add(other.calls);
        self.failed = self.failed.saturating_add(other.failed);
        self.rejected = self.rejected.saturating_add(other.rejected);
        self.received_bytes = self.received_bytes.saturating_add(other.received_bytes);
        self.sent_bytes = self.sent_bytes.saturating_add(other.sent_bytes);
        self.time_us = self.time_us.saturating_add(other.time_us);
    }

    fn weight(&self) -> u64 {
        self.calls.saturating_mul(BYTES_PER_CALL).saturating_add(self.bytes())
    }
}

impl Amount for Lag {
    fn add(&mut self, other: &Self) {
        self.watchers = self.watchers.saturating_add(other.watchers);
        self.lag_revisions = self.lag_revisions.max(other.lag_revisions);
    }

    fn weight(&self) -> u64 {
        self.watchers.saturating_add(self.lag_revisions)
    }
}

impl Amount for Size {
    fn add(&mut self, other: &Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.history_bytes = self.history_bytes.saturating_add(other.history_bytes);
    }

    fn weight(&self) -> u64 {
        self.bytes.saturating_add(self.history_bytes)
    }
}
