//! What a member reports for `raft top`. The names of the fields are those of `raft top -o json`.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::prefix::{Prefix, printable};
use super::ranking::{Amount, Group, Ranking};

/// Number of slow calls that are kept.
const SLOWEST: usize = 10;

/// Bytes that are kept of the name of a user, and of a user agent.
pub(crate) const NAME_BYTES: usize = 64;

/// Bytes that weigh as much as a call, as in the server's turns.
const BYTES_PER_CALL: u64 = 4096;

/// The report of one member, or the sum of several.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Milliseconds in which the calls have ended.
    pub period_ms: u64,
    /// Those calls.
    #[serde(flatten)]
    pub calls: Calls,
    /// The present watchers.
    pub watchers: Ranking<Watched, Lag>,
    /// The contents of the store; `None` while they are being counted.
    pub sizes: Option<Sizes>,
}

/// The calls of some time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Calls {
    /// The load by client.
    pub clients: Ranking<ClientName, Load>,
    /// The load by kind of call.
    pub calls: Ranking<CallName, Load>,
    /// The load by the prefix of the first key, without the calls that have no key.
    pub prefixes: Ranking<Prefix, Load>,
    /// The ten slowest calls, the slowest first.
    pub slowest: Vec<SlowCall>,
    /// Requests of busy clients that had to wait for their turn.
    pub delayed: u64,
}

/// A client. If there are too many, the fields of small ones are emptied from the last to the first.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientName {
    /// Name of its user.
    pub user: String,
    /// Its IP address.
    pub address: String,
    /// Its header `User-Agent`, or `raft` for the own protocol.
    pub agent: String,
}

/// A kind of call.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CallName {
    /// Its name, such as `Put`.
    pub call: Cow<'static, str>,
}

/// Sums over some calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Their number.
    pub calls: u64,
    /// Calls of etcd's API that ended with an error.
    pub failed: u64,
    /// Those of them that the server refused as too many.
    pub refused: u64,
    /// Bytes of their requests.
    pub received_bytes: u64,
    /// Bytes of their responses and events.
    pub sent_bytes: u64,
    /// Microseconds from their arrival to their response.
    pub time_us: u64,
}

/// One slow call.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowCall {
    /// Its client.
    #[serde(flatten)]
    pub client: ClientName,
    /// Its kind.
    pub call: Cow<'static, str>,
    /// The beginning of its first key, as printable text.
    pub key: String,
    /// Microseconds from its arrival to its response.
    pub time_us: u64,
    /// Date of its end, in milliseconds since 1970.
    pub ended_ms: u64,
}

/// The watchers of one client within one prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Watched {
    /// The client.
    #[serde(flatten)]
    pub client: ClientName,
    /// Prefix of the first key that they watch.
    #[serde(flatten)]
    pub prefix: Prefix,
}

/// Some watchers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lag {
    /// Their number.
    pub watchers: u64,
    /// Revisions since the oldest change that one of them was not sent yet.
    pub lag_revisions: u64,
}

/// The contents of the store at one revision.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sizes {
    /// The revision.
    pub revision: u64,
    /// Date of the count, in milliseconds since 1970.
    pub counted_ms: u64,
    /// The contents by prefix.
    pub prefixes: Ranking<Prefix, Size>,
}

/// The size of some keys, as the quota counts it: each record has 36 bytes besides key and value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Size {
    /// Number of present keys.
    pub keys: u64,
    /// Bytes of their records.
    pub bytes: u64,
    /// Bytes of older values and deletions, which a compaction would free.
    pub history_bytes: u64,
}

impl Report {
    /// Adds the report of another member. All have the same keys, so the newest sizes count.
    pub fn merge(&mut self, other: Self) {
        self.period_ms = self.period_ms.max(other.period_ms);
        self.calls.merge(&other.calls);
        self.watchers.merge(&other.watchers);
        let both = self.sizes.take().into_iter().chain(other.sizes);
        self.sizes = both.max_by_key(|sizes| (sizes.revision, sizes.counted_ms));
    }

    /// Shortens all prefixes; see [`Ranking::at_depth`].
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

impl ClientName {
    /// Creates the name of a client from what it has sent.
    #[must_use]
    pub fn new(user: &str, address: IpAddr, agent: &[u8]) -> Self {
        let short = |name: &[u8]| {
            let mut text = printable(&name[..name.len().min(NAME_BYTES)]).into_owned();
            text.truncate(text.floor_char_boundary(NAME_BYTES));
            text
        };
        let address = address.to_canonical().to_string();
        Self { user: short(user.as_bytes()), address, agent: short(agent) }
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
        match self.prefix.prefix.is_empty() {
            true => Self { client: self.client.parent(), prefix: Prefix::default() },
            false => Self { client: self.client.clone(), prefix: self.prefix.parent() },
        }
    }

    fn contains(&self, other: &Self) -> bool {
        match self.prefix.prefix.is_empty() {
            true => self.client.contains(&other.client),
            false => self.client == other.client && self.prefix.contains(&other.prefix),
        }
    }
}

impl Load {
    /// Returns the bytes in both directions.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.received_bytes.saturating_add(self.sent_bytes)
    }
}

impl Amount for Load {
    fn add(&mut self, other: &Self) {
        self.calls = self.calls.saturating_add(other.calls);
        self.failed = self.failed.saturating_add(other.failed);
        self.refused = self.refused.saturating_add(other.refused);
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
