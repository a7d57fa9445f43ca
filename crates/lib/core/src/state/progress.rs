//! The leader's replication state for one peer, including flow control.
//!
//! The leader queues no messages for a peer. `next_index` alone says what to send next, so a slow
//! peer costs no memory, and anything that a full or broken connection did not accept is simply
//! built again from the log.
//!
//! Replication to a peer is in one of three states ([`ProgressState`]). For example, the leader's
//! log ends at index 9, and the log of a peer that has just connected ends at index 4:
//!
//! 1. *Probe*: the leader guesses `next_index = 9`, sends entry 9 and waits for the response.
//! 2. The peer rejects the message, with a hint that points to entry 4. The leader sets
//!    `next_index = 5` and probes again.
//! 3. The peer acknowledges a match. The state changes to *Replicate*, in which the leader sends
//!    new entries without waiting for responses, up to the limits of the send window
//!    ([`Inflight`]).
//!
//! If the leader had already compacted entry 5, step 2 would have led to the *Snapshot* state
//! instead.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::interface::config::Config;
use crate::interface::membership::Membership;
use crate::interface::message::{AppendEntries, Message};
use crate::interface::output::Output;
use crate::interface::types::{EntryMeta, Index, LogId, NodeId, Term, Time};
use crate::state::links::{Link, can_send_to};
use crate::state::log::LogMetadata;

/// The leader's replication state for one peer.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct PeerProgress {
    /// Index up to which the peer's log matches the leader's and is durable (`matchIndex` in figure
    /// 2 of the paper).
    ///
    /// Only acknowledgments from the current connection count, because a peer that restarted may
    /// have lost the end of its log to a disk fault.
    pub(crate) match_index: Index,
    /// Highest index that the peer acknowledged on any connection. After a reconnect, sending
    /// resumes after this index.
    pub(crate) confirmed: Index,
    /// Index of the next entry to send (`nextIndex`). It advances when an entry is sent, without
    /// waiting for the acknowledgment.
    pub(crate) next_index: Index,
    pub(crate) state: ProgressState,
    pub(crate) pause: Option<SendPause>,
    pub(crate) inflight: Inflight,
    /// `true` if the peer's last response on this connection showed entries beyond its match index,
    /// which normally means that they are waiting for its disk.
    pub(crate) is_writing: bool,
    /// Time of the peer's last response in this term.
    pub(crate) answered: Option<Time>,
    /// Time at which the peer last received part of an entry that the next commit needs. This shows
    /// that the peer is alive while its response to a large entry is outstanding.
    pub(crate) received_part_at: Option<Time>,
    /// Time of the last message to the peer, from which the next heartbeat is scheduled. It is not
    /// updated during [`SendPause::Retry`].
    pub(crate) sent: Option<Time>,
    /// Highest commit index that the peer can have learned from the messages sent on this
    /// connection.
    pub(crate) commit_sent: Index,
    /// Highest commit index that the peer has reported.
    pub(crate) commit_index: Index,
    /// Latest read round that was sent to the peer on this connection.
    pub(crate) round_sent: u64,
    /// Latest read round that the peer echoed on this connection.
    pub(crate) round: u64,
    /// The furthest log position that the socket to the peer has accepted, as the last complete
    /// entry and the number of bytes of the next entry (rule R15).
    pub(crate) accepted: (Index, u64),
    /// `true` while a snapshot is being sent to the peer. Snapshots use a separate connection, so a
    /// reconnect does not reset this field.
    pub(crate) installing: bool,
    /// Set once the peer is no longer in the configuration. The peer still receives the entries up
    /// to its removal, so that it learns that it was removed.
    pub(crate) removal: Option<PeerRemoval>,
}

/// The state of replication to a peer, which determines how much the leader sends without waiting
/// for a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum ProgressState {
    /// The leader does not know up to which index the logs match. It sends one message at a time
    /// and waits for the response.
    #[default]
    Probe,
    /// The logs match, and the leader pipelines as many entries as the send window allows (thesis
    /// 10.2.2).
    Replicate,
    /// The peer needs compacted entries. The leader sends it only heartbeats until the peer has
    /// installed a snapshot or turns out to have the entries after all.
    Snapshot,
}

/// Reason why the leader has paused sending entries to a peer. Heartbeats continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SendPause {
    /// The leader is waiting for the response to a probe.
    Answer {
        /// The `prev_log_id.index` of the probe.
        prev: Index,
    },
    /// The caller is reading the next entries from disk.
    Read {
        /// Number of the `ReadLog` request.
        request: u64,
        /// Index of the first requested entry.
        first: Index,
    },
    /// A log read or a snapshot transfer failed. It is retried at the next heartbeat.
    Retry,
}

/// Limits for sending entries to a member that was removed from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PeerRemoval {
    /// Log index of the configuration that removed the peer. No later entry is sent to the peer.
    pub(crate) at: Index,
    /// Time at which the leader stops sending to the peer.
    pub(crate) until: Time,
}

/// Parts of the leader's state that are needed to send entries to a peer.
pub(crate) struct SendContext<'a> {
    pub(crate) term: Term,
    pub(crate) commit_index: Index,
    pub(crate) log: &'a LogMetadata,
    pub(crate) membership: &'a Membership,
    pub(crate) links: &'a BTreeMap<NodeId, Link>,
    pub(crate) config: &'a Config,
    pub(crate) now: Time,
    /// Number of the latest read round.
    pub(crate) round: u64,
    /// Number of the latest `ReadLog` request.
    pub(crate) log_reads: &'a mut u64,
    pub(crate) outputs: &'a mut Vec<Output>,
}

impl SendContext<'_> {
    /// Returns `true` if the leader may send to `peer` now.
    ///
    /// A new member gets no messages until the entry that added it is committed. Its ID is derived
    /// from the index of that entry, so until then the ID could still be assigned to a different
    /// server.
    pub(crate) fn may_send_to(&self, peer: NodeId) -> bool {
        self.membership.added_at(peer) <= self.commit_index && can_send_to(self.links, peer)
    }
}

impl PeerProgress {
    pub(crate) fn new(next_index: Index) -> Self {
        Self { next_index, ..Self::default() }
    }

    /// Resets the state after the outbound connection to the peer was established or closed.
    /// `term_start` is the index of the leader's first entry in this term.
    pub(crate) fn reconnect(&mut self, term_start: Index) {
        let guess = self.next_index.min(term_start);
        let next = if self.confirmed > Index(0) { self.confirmed.next() } else { guess };

        self.match_index = Index(0);
        self.is_writing = false;
        self.probe_from(next);
        self.commit_sent = Index(0);
        (self.round_sent, self.round) = (0, 0);
        self.sent = None;
    }

    fn probe_from(&mut self, next: Index) {
        self.next_index = next.max(self.match_index.next());
        self.state = ProgressState::Probe;
        self.pause = None;
        self.inflight.clear();
    }

    /// Records that the peer's log matches the leader's up to `index`. Returns `true` if the peer
    /// has never acknowledged this index before.
    pub(crate) fn record_match(&mut self, index: Index, log: &LogMetadata) -> bool {
        if self.state == ProgressState::Snapshot && index >= log.start().index {
            self.state = ProgressState::Replicate;
        }
        if self.state == ProgressState::Probe {
            self.state = ProgressState::Replicate;
            if matches!(self.pause, Some(SendPause::Answer { .. })) {
                self.pause = None;
            }
        }
        self.inflight.acknowledge(index);
        self.next_index = self.next_index.max(index.next());
        let is_new = index > self.confirmed;
        self.match_index = self.match_index.max(index);
        self.confirmed = self.confirmed.max(index);
        is_new
    }

    /// Moves `next_index` back after the peer rejected an `AppendEntries` whose previous index was
    /// `prev`.
    ///
    /// With pipelining, one mismatch can cause many rejections. A rejection is ignored if it is for
    /// a message sent before `next_index` last moved back, or for an index that is known to match.
    pub(crate) fn handle_log_conflict(&mut self, prev: Index, hint: LogId, log: &LogMetadata) {
        let start = log.start().index;
        let latest = self.next_index.previous().max(start);
        let stale = match self.pause {
            Some(SendPause::Answer { prev: asked }) => prev != asked && prev != latest,
            Some(SendPause::Read { .. } | SendPause::Retry) | None => prev > latest,
        };
        // If the peer is already known to need a snapshot, the rejection adds no information.
        let probing = matches!(self.pause, Some(SendPause::Answer { .. }));
        let needs_snapshot = self.next_index <= start && !probing;
        if stale || needs_snapshot || prev <= self.match_index {
            return;
        }
        let agreed = log.last_at_or_below(hint).index;
        self.probe_from(agreed.next().min(prev));
    }

    /// Sends the peer the entries that it lacks, as far as its state and the send window allow.
    pub(crate) fn replicate(&mut self, peer: NodeId, context: &mut SendContext<'_>) {
        // A removed member gets no entries after its removal, because they may contain secrets such
        // as password hashes.
        let last = self.removal.map_or(context.log.last_index(), |removal| removal.at);
        while self.pause.is_none() {
            if self.next_index <= context.log.start().index {
                return self.wait_for_snapshot(peer, context);
            }
            if self.next_index > last {
                // There are no entries to send, but a probe must still check that the logs match.
                if self.state == ProgressState::Probe {
                    self.send_append(peer, Vec::new(), 0, context);
                }
                return;
            }

            let Some(room) = self.inflight.free_window_bytes(context.config) else { return };
            let bytes_max = room.min(context.config.append_bytes_max);
            if self.next_index < context.log.tail_start() {
                return self.request_log_read(peer, last, bytes_max, context);
            }

            let (mut entries, mut bytes) = context.log.entries(self.next_index, bytes_max);
            // Drop the entries after a removed member's last entry.
            while Index(self.next_index.previous().0 + entries.len() as u64) > last {
                bytes -= entries.pop().map_or(0, |entry| u64::from(entry.size));
            }
            // An entry that does not fit waits until the window has room for it or is empty.
            if bytes > room && !self.inflight.is_empty() {
                return;
            }
            self.send_append(peer, entries, bytes, context);
        }
    }

    /// Sends the peer an `AppendEntries` with `entries`, which start at `next_index` and have a
    /// total size of `bytes`. Without entries, the message is a heartbeat.
    pub(crate) fn send_append(
        &mut self,
        peer: NodeId,
        entries: Vec<EntryMeta>,
        bytes: u64,
        context: &mut SendContext<'_>,
    ) {
        // If the peer needs compacted entries, a heartbeat refers to the last compacted entry,
        // because the terms of earlier entries are not known.
        let prev = self.next_index.previous().max(context.log.start().index);
        let term = context.log.term_at(prev).unwrap_or_default();
        let last = Index(prev.0 + entries.len() as u64);
        if !entries.is_empty() {
            self.inflight.record_append(last, bytes);
            self.next_index = last.next();
        }
        if self.state == ProgressState::Probe && self.pause.is_none() {
            self.pause = Some(SendPause::Answer { prev });
        }
        // A retry is due at the next heartbeat time. Do not let read rounds postpone that time.
        if self.pause != Some(SendPause::Retry) {
            self.sent = Some(context.now);
        }
        self.round_sent = context.round;
        self.commit_sent = self.commit_sent.max(context.commit_index.min(last));
        context.outputs.push(Output::Send {
            to: peer,
            message: Message::AppendEntries(AppendEntries {
                term: context.term,
                prev_log_id: LogId { term, index: prev },
                entries,
                commit_index: context.commit_index,
                round: context.round,
            }),
        });
    }

    /// Asks the caller to read the peer's next entries from disk, and pauses sending until they
    /// arrive.
    fn request_log_read(
        &mut self,
        peer: NodeId,
        last: Index,
        bytes_max: u64,
        context: &mut SendContext<'_>,
    ) {
        *context.log_reads += 1;
        let request = *context.log_reads;
        self.pause = Some(SendPause::Read { request, first: self.next_index });
        context.outputs.push(Output::ReadLog {
            request,
            peer,
            first: self.next_index,
            last: context.log.tail_start().previous().min(last),
            bytes_max,
        });
    }

    /// Enters the snapshot state, and asks the caller to send a snapshot unless a transfer is
    /// already in progress.
    fn wait_for_snapshot(&mut self, peer: NodeId, context: &mut SendContext<'_>) {
        self.state = ProgressState::Snapshot;
        self.inflight.clear();
        if !self.installing {
            self.installing = true;
            let (at_least, term) = (context.log.start(), context.term);
            context.outputs.push(Output::SendSnapshot { peer, at_least, term });
        }
    }

    /// Records that the peer acknowledged a snapshot up to `through`. The next message probes
    /// whether the peer's log matches at that index.
    pub(crate) fn snapshot_sent(&mut self, through: Index) {
        self.installing = false;
        if self.next_index <= through {
            self.probe_from(through.next());
        } else if self.state == ProgressState::Snapshot {
            self.probe_from(self.next_index);
        }
    }

    /// Returns `true` if some entries that were sent to the peer are committed, but the peer has
    /// not been told yet.
    pub(crate) fn lacks_commit(&self, commit_index: Index) -> bool {
        self.commit_sent < commit_index.min(self.next_index.previous())
    }

    /// Records that the peer's socket has accepted all entries up to `through`, and `bytes` of the
    /// next entry. Returns `true` if this is further than before and the entry `wanted` had not
    /// been accepted completely yet.
    pub(crate) fn record_accepted(&mut self, through: Index, bytes: u64, wanted: Index) -> bool {
        let is_new = (through, bytes) > self.accepted && self.accepted.0 < wanted;
        self.accepted = self.accepted.max((through, bytes));
        is_new
    }

    /// Returns `true` if the peer was removed from the cluster and knows that its removal is
    /// committed.
    pub(crate) fn knows_removal(&self) -> bool {
        self.removal.is_some_and(|removal| {
            self.match_index >= removal.at && self.commit_index >= removal.at
        })
    }
}

/// The send window: the `AppendEntries` messages that were sent to a peer and not yet acknowledged.
/// Heartbeats are not included.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Inflight {
    /// The last index and the size in bytes of each message, oldest first.
    appends: VecDeque<(Index, u64)>,
    bytes: u64,
}

impl Inflight {
    pub(crate) fn record_append(&mut self, last: Index, bytes: u64) {
        self.appends.push_back((last, bytes));
        self.bytes += bytes;
    }

    pub(crate) fn acknowledge(&mut self, index: Index) {
        while let Some((_, bytes)) = self.appends.pop_front_if(|(last, _)| *last <= index) {
            self.bytes -= bytes;
        }
    }

    /// Returns how many more bytes of entries may be sent before the peer must acknowledge some, or
    /// `None` if the window is full.
    ///
    /// An empty window accepts one message of any size, so that an entry larger than the window can
    /// still be sent.
    pub(crate) fn free_window_bytes(&self, config: &Config) -> Option<u64> {
        let room = config.inflight_bytes_max.saturating_sub(self.bytes);
        let full = self.appends.len() >= config.inflight_appends_max || room == 0;
        (self.is_empty() || !full).then_some(room)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn clear(&mut self) {
        self.appends.clear();
        self.bytes = 0;
    }

    /// Returns `true` if `bytes` is the sum of the sizes in `appends`.
    pub(crate) fn is_consistent(&self) -> bool {
        self.appends.iter().map(|append| append.1).sum::<u64>() == self.bytes
    }
}
