//! Measures how long this member has been waiting for its peers and for its state machine. The
//! results are part of the status, from which the cluster's health is diagnosed.
//!
//! To express lag in time, the member samples its commit index ten times per election timeout. For
//! example, with these samples, a follower that has acknowledged index 25 lacks an entry that was
//! committed no later than at 200 ms. At 900 ms, it is therefore at least 700 ms behind.
//!
//! ```text
//! time     100   200   300
//! commit    20    31    47
//! ```
//!
//! Followers take samples too, so that a new leader recognizes a lagging member at once. Nothing here
//! influences a decision of the member.

use std::collections::{BTreeMap, VecDeque};

use raftwright_core::{Index, Message, NodeId, PeerStatus, Term, Time};
use raftwright_protocol::diagnosis::RejectedItem;
use raftwright_protocol::fill;
use raftwright_protocol::report::signals::{Contact, DroppedEntries, Signals};

use super::Replica;

/// Number of samples per election timeout.
const SAMPLES_PER_TIMEOUT: u64 = 10;

/// Number of samples that are kept. They must cover more time than the diagnosis tolerates as lag.
const SAMPLES_MAX: usize = 100;

/// How long a rejected write is reported, in milliseconds.
const REJECTED_WRITE_MS: u64 = 10_000;

/// How long a rejected peer connection is reported, in milliseconds. A rejected member retries every
/// second, so after a longer gap it has either been accepted or exited.
const REJECTED_CONNECTION_MS: u64 = 4_000;

/// Rejections of client requests belong to one series if they are at most this many milliseconds
/// apart. This includes a client that retries once a minute.
const REJECTION_GAP_MS: u64 = 90_000;

/// How long a follower that has lost acknowledged entries is reported, in milliseconds. It catches up
/// at once, so the finding has to outlast its cause for an alert to fire.
const DROPPED_ENTRIES_MS: u64 = 15 * 60_000;

/// The history that is needed to tell how long something has been going on.
#[derive(Debug, Default)]
pub(super) struct SignalHistory {
    election_timeout: u64,
    next_sample_at: Time,
    /// The commit index at each sample at which it had advanced, oldest first.
    commits: VecDeque<(Time, Index)>,
    /// Since when there have been a leader and uncommitted entries at this commit index.
    pending: Option<(Time, Index)>,
    /// The times of the first and the last rejection in the latest series.
    rejections: Option<(Time, Time)>,
    /// Since when there has been no outbound connection, for each peer without one.
    disconnected_since: BTreeMap<NodeId, Time>,
    /// The followers of this member in `term`. Empty unless this member is the leader.
    followers: BTreeMap<NodeId, Follower>,
    term: Term,
    /// The latest loss that this member, as a leader, has found on each peer.
    losses: BTreeMap<NodeId, Loss>,
}

#[derive(Clone, Copy, Debug)]
struct Loss {
    found_at: Time,
    entries: DroppedEntries,
    /// Whether the follower knew of the loss, and so has reported it itself.
    was_known: bool,
}

impl Loss {
    fn is_reported(&self, now: Time) -> bool {
        !self.was_known && now - self.found_at < DROPPED_ENTRIES_MS
    }
}

#[derive(Clone, Copy, Debug)]
struct Follower {
    /// When this leader began to expect responses from the follower.
    since: Time,
    /// The last known match index, which the core forgets on every reconnect. Until the first
    /// acknowledgment, the follower is assumed to have everything that was committed at `since`.
    matched: Index,
}

impl Follower {
    fn match_index(self, peer: &PeerStatus) -> Index {
        if peer.match_index > Index(0) { peer.match_index } else { self.matched }
    }
}

impl SignalHistory {
    pub(super) fn new(election_timeout: u64) -> Self {
        Self { election_timeout, ..Self::default() }
    }

    /// Records that the outbound connection to `peer` was established or closed.
    pub(super) fn note_link(&mut self, now: Time, peer: NodeId, up: bool) {
        if up {
            self.disconnected_since.remove(&peer);
        } else {
            self.disconnected_since.entry(peer).or_insert(now);
        }
    }

    /// Returns the times of the first and the last rejection, unless the series has ended.
    fn current_rejections(&self, now: Time) -> Option<(Time, Time)> {
        self.rejections.filter(|(_, last)| now - *last <= REJECTION_GAP_MS)
    }

    /// Records that a client's request was rejected.
    pub(super) fn note_rejection(&mut self, now: Time) {
        let first = self.current_rejections(now).map_or(now, |(first, _)| first);
        self.rejections = Some((first, now));
    }

    /// Returns a lower bound for how long the entry after `reached` has been committed.
    fn wait_after(&self, now: Time, reached: Index) -> u64 {
        let sample = self.commits.iter().find(|(_, commit)| *commit > reached);
        sample.map_or(0, |(at, _)| now - *at)
    }
}

impl Replica {
    /// Takes a sample if one is due.
    pub(super) fn sample_signals(&mut self, now: Time) {
        if now < self.signals.next_sample_at {
            return;
        }
        let status = self.raft.status();
        let expected: Vec<NodeId> = self.expected_peers().collect();
        let history = &mut self.signals;
        history.next_sample_at = now + history.election_timeout / SAMPLES_PER_TIMEOUT;

        if history.commits.back().is_none_or(|(_, commit)| *commit < status.commit_index) {
            if history.commits.len() == SAMPLES_MAX {
                history.commits.pop_front();
            }
            history.commits.push_back((now, status.commit_index));
        }

        // A missing leader is reported as such. Its effects must not outlast it.
        let has_leader = status.leader.is_some();
        let commit = status.commit_index;
        let pending = history.pending.filter(|(_, at)| *at == commit).unwrap_or((now, commit));
        history.pending = (has_leader && status.last_log_id.index > commit).then_some(pending);
        history.rejections = history.rejections.filter(|_| has_leader);

        // A peer that has never been connected has caused no call of `note_link`.
        history.disconnected_since.retain(|id, _| expected.contains(id));
        history.losses.retain(|id, _| expected.contains(id));
        for id in &expected {
            history.note_link(now, *id, self.peers.is_linked(*id));
        }

        let mut before = std::mem::take(&mut history.followers);
        if std::mem::replace(&mut history.term, status.term) != status.term {
            before.clear();
        }
        for peer in status.peers.iter().filter(|peer| expected.contains(&peer.id)) {
            let new = Follower { since: now, matched: status.commit_index };
            let follower = before.remove(&peer.id).unwrap_or(new);
            let matched = follower.match_index(peer);
            history.followers.insert(peer.id, Follower { matched, ..follower });
        }
    }

    /// Warns if a follower's message shows that it has lost entries which it had acknowledged.
    /// `is_known` is `true` if the follower says that it knows of a loss.
    pub(super) fn note_dropped_entries(
        &mut self,
        now: Time,
        from: NodeId,
        message: &Message,
        is_known: bool,
    ) {
        let Some(range) = self.raft.dropped_entries(from, message) else { return };
        let entries = DroppedEntries { first: *range.start(), last: *range.end() };
        // Each rejection shows the same loss again, until the follower has caught up.
        if let Some(loss) = self.signals.losses.get(&from)
            && loss.entries.last == entries.last
            && (loss.was_known || loss.is_reported(now))
        {
            return;
        }
        self.signals.losses.insert(from, Loss { found_at: now, entries, was_known: is_known });
        if !is_known {
            let address = self.address_or_empty(from);
            self.ready.warning = Some(format!("{address} {entries}; {}", DroppedEntries::ADVICE));
        }
    }

    /// Returns what this member observes about its own progress and about its peers.
    #[must_use]
    pub fn signals(&self, now: Time) -> Signals {
        let history = &self.signals;
        let status = self.raft.status();
        let contact = |id: NodeId| {
            let silent_ms = history.disconnected_since.get(&id).map_or(0, |since| now - *since);
            let connected = self.peers.is_linked(id);
            let rejected = self.rejected_connection(now, id);
            let loss = history.losses.get(&id).filter(|loss| loss.is_reported(now));
            let dropped = loss.map(|loss| loss.entries);
            let mut contact = fill!(Contact { id, connected, silent_ms, rejected, dropped });
            if history.term == status.term
                && let Some(follower) = history.followers.get(&id)
                && let Some(peer) = status.peers.iter().find(|peer| peer.id == id)
            {
                contact.silent_ms = silent_ms.max(now - peer.answered.unwrap_or(follower.since));
                contact.behind_ms = Some(history.wait_after(now, follower.match_index(peer)));
            }
            contact
        };
        let pending = history.pending.filter(|(_, commit)| *commit == status.commit_index);
        fill!(Signals {
            election_timeout_ms: history.election_timeout,
            contacts: self.expected_peers().map(contact).collect(),
            apply_wait_ms: history.wait_after(now, self.machine.applied()),
            commit_wait_ms: pending.map_or(0, |(since, _)| now - since),
            rejecting_ms: history.current_rejections(now).map_or(0, |(first, last)| last - first),
            rejected_writes: self.rejected_writes(now),
            corrupt_file: self.corrupt_file(),
            awaits_repair: self.machine.is_blocked(),
            cannot_repair: self.file_repair.keeps_failing(),
        })
    }

    /// Returns the other members whose servers should be running.
    fn expected_peers(&self) -> impl Iterator<Item = NodeId> {
        let started = self.membership().members.iter().filter(|(_, member)| !member.is_invited());
        started.map(|(id, _)| *id).filter(|id| *id != self.raft.id())
    }

    fn corrupt_file(&self) -> Option<String> {
        let corruption = self.machine.corruption()?;
        Some(match self.repair_error() {
            Some(why) => format!("{corruption}; the last repair attempt failed: {why}"),
            None => corruption,
        })
    }

    fn rejected_connection(&self, now: Time, peer: NodeId) -> Option<String> {
        self.recent_rejections(now, REJECTED_CONNECTION_MS).find_map(|item| match item {
            RejectedItem::Hello { from, why } if *from == peer => Some(why.clone()),
            _ => None,
        })
    }

    /// Returns why writes were recently rejected for lack of space. Rejections because of overload
    /// do not count, because they are the backpressure that keeps a busy cluster healthy.
    fn rejected_writes(&self, now: Time) -> Option<String> {
        self.recent_rejections(now, REJECTED_WRITE_MS).find_map(|item| {
            let RejectedItem::Client { rejection, .. } = item else { return None };
            let is_full = rejection.reason.is_lack_of_space();
            is_full.then(|| rejection.reason.to_string())
        })
    }
}
