//! Progress of one peer, as the leader sees it. `next_index` is the only cursor: there is no queue
//! of messages, so everything that a full or broken connection did not take is derived again from
//! here.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use crate::interface::config::Config;
use crate::interface::membership::Membership;
use crate::interface::message::{AppendEntries, Message};
use crate::interface::output::Output;
use crate::interface::types::{EntryMeta, Index, LogId, NodeId, Term, Time};
use crate::state::links::{Link, can_send_to};
use crate::state::log::LogMetadata;

/// The leader's state of replication to one peer.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct PeerProgress {
    /// Index up to which the peer's log is durable and equal (paper, figure 2: matchIndex), as
    /// reported on this connection, because a restarted peer may have lost the end of its log with
    /// its disk.
    pub(crate) match_index: Index,
    /// Highest match reported on any connection. Sending resumes after it when the peer reconnects.
    pub(crate) confirmed: Index,
    /// Index of the next entry to send (nextIndex), advanced when sending, not when acknowledged.
    pub(crate) next_index: Index,
    pub(crate) state: ProgressState,
    pub(crate) pause: Option<SendPause>,
    pub(crate) inflight: Inflight,
    /// By its last answer on this connection, it has entries that wait for its disk.
    pub(crate) is_writing: bool,
    /// Time of its last answer in this term.
    pub(crate) answered: Option<Time>,
    /// Time when it last received a part of an entry that the commit waits for, because the answer
    /// to a large entry takes long.
    pub(crate) received_part_at: Option<Time>,
    /// Time when anything was last sent to it, except while a retry waits.
    pub(crate) sent: Option<Time>,
    /// Index up to which it was told that entries are committed, on this connection.
    pub(crate) commit_sent: Index,
    /// Commit index that it reported.
    pub(crate) commit_index: Index,
    /// Newest round of reads that was sent to it on this connection.
    pub(crate) round_sent: u64,
    /// Newest round of reads that it answered on this connection.
    pub(crate) round: u64,
    /// Furthest position that its socket ever accepted: the last whole entry, and bytes of the next
    /// one (rule R15).
    pub(crate) accepted: (Index, u64),
    /// `true` while a snapshot is being sent to it. Unlike the rest, this outlives a broken
    /// connection.
    pub(crate) installing: bool,
    /// Set once it is no longer in the configuration. It still receives the entries up to that
    /// change, until it has learnt of it.
    pub(crate) removal: Option<PeerRemoval>,
}

/// Phase of replication to a peer. It decides how much is sent before the peer answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum ProgressState {
    /// The leader does not know where the logs agree: it sends one message, then waits for the
    /// answer.
    #[default]
    Probe,
    /// The logs agree: the leader sends as much as the window allows (thesis 10.2.2).
    Replicate,
    /// The peer lacks compacted entries: it gets only heartbeats until it has a snapshot or turns
    /// out to have enough entries.
    Snapshot,
}

/// Reason why a leader sends a peer no entries for now. Heartbeats continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SendPause {
    /// A probe waits for its answer.
    Answer {
        /// Index of the entry before those in the probe.
        prev: Index,
    },
    /// Entries from `first` on are being read from the log.
    Read {
        /// Number of the read.
        request: u64,
        /// First entry of the read.
        first: Index,
    },
    /// A log read or a snapshot transfer failed. It is repeated at the next heartbeat.
    Retry,
}

/// Limits for sending entries to a member that was removed from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PeerRemoval {
    /// Index of the configuration that no longer contains it.
    pub(crate) at: Index,
    /// Time after which it gets no more entries.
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
    /// Newest round of reads.
    pub(crate) round: u64,
    /// Number of the last read from the log.
    pub(crate) log_reads: &'a mut u64,
    pub(crate) outputs: &'a mut Vec<Output>,
}

impl SendContext<'_> {
    /// Returns `true` if this peer may get messages now. A new member gets none until the entry
    /// that added it is committed, because until then its id may become another member's.
    pub(crate) fn may_send_to(&self, peer: NodeId) -> bool {
        self.membership.added_at(peer) <= self.commit_index && can_send_to(self.links, peer)
    }
}

impl PeerProgress {
    pub(crate) fn new(next_index: Index) -> Self {
        Self { next_index, ..Self::default() }
    }

    /// Resets the replication state of a peer whose connection came up or went down.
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

    /// Records that the peer's log equals the leader's up to `index`. Returns `true` if that is
    /// new.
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

    /// Handles a peer's refusal of an `AppendEntries` because its log differs at `prev`: the leader
    /// continues with an earlier entry. Ignores refusals of messages sent before the last such
    /// step, and those below the known match.
    pub(crate) fn handle_log_conflict(&mut self, prev: Index, hint: LogId, log: &LogMetadata) {
        let start = log.start().index;
        let latest = self.next_index.previous().max(start);
        let stale = match self.pause {
            Some(SendPause::Answer { prev: asked }) => prev != asked && prev != latest,
            Some(SendPause::Read { .. } | SendPause::Retry) | None => prev > latest,
        };
        // A peer that needs a snapshot anyway: its refusal adds nothing.
        let probing = matches!(self.pause, Some(SendPause::Answer { .. }));
        let needs_snapshot = self.next_index <= start && !probing;
        if stale || needs_snapshot || prev <= self.match_index {
            return;
        }
        let agreed = log.last_at_or_below(hint).index;
        self.probe_from(agreed.next().min(prev));
    }

    /// Sends the peer entries that it lacks, as far as its state and the send window allow.
    pub(crate) fn replicate(&mut self, peer: NodeId, context: &mut SendContext<'_>) {
        // Later entries may contain what a removed member must not know, such as a new key.
        let last = self.removal.map_or(context.log.last_index(), |removal| removal.at);
        while self.pause.is_none() {
            if self.next_index <= context.log.start().index {
                return self.wait_for_snapshot(peer, context);
            }
            if self.next_index > last {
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
            while Index(self.next_index.previous().0 + entries.len() as u64) > last {
                bytes -= entries.pop().map_or(0, |entry| u64::from(entry.size));
            }
            if bytes > room && !self.inflight.is_empty() {
                return;
            }
            self.send_append(peer, entries, bytes, context);
        }
    }

    /// Sends the peer an `AppendEntries` with `entries`, which follow `next_index - 1`. Without
    /// entries, it is a heartbeat.
    pub(crate) fn send_append(
        &mut self,
        peer: NodeId,
        entries: Vec<EntryMeta>,
        bytes: u64,
        context: &mut SendContext<'_>,
    ) {
        // For a peer that lacks compacted entries, a heartbeat refers to the beginning of the log.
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
        // Rounds of reads must not postpone the heartbeat that ends this pause.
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

    fn wait_for_snapshot(&mut self, peer: NodeId, context: &mut SendContext<'_>) {
        self.state = ProgressState::Snapshot;
        self.inflight.clear();
        if !core::mem::replace(&mut self.installing, true) {
            let (at_least, term) = (context.log.start(), context.term);
            context.outputs.push(Output::SendSnapshot { peer, at_least, term });
        }
    }

    /// Records that the peer confirmed a snapshot up to `through`. The next message probes whether
    /// the peer's log continues there.
    pub(crate) fn snapshot_sent(&mut self, through: Index) {
        self.installing = false;
        if self.next_index <= through {
            self.probe_from(through.next());
        } else if self.state == ProgressState::Snapshot {
            self.probe_from(self.next_index);
        }
    }

    /// Returns `true` if entries that were sent to the peer are committed, but it has not been told
    /// so.
    pub(crate) fn lacks_commit(&self, commit_index: Index) -> bool {
        self.commit_sent < commit_index.min(self.next_index.previous())
    }

    /// Records how far the peer's socket accepted entries: all up to `through`, and `bytes` of the
    /// next one. Returns `true` if that is new and the entry `wanted` was not yet accepted
    /// completely.
    pub(crate) fn record_accepted(&mut self, through: Index, bytes: u64, wanted: Index) -> bool {
        let is_new = (through, bytes) > self.accepted && self.accepted.0 < wanted;
        self.accepted = self.accepted.max((through, bytes));
        is_new
    }

    /// Returns `true` if a member that was removed from the cluster has learnt of it.
    pub(crate) fn knows_removal(&self) -> bool {
        self.removal.is_some_and(|removal| {
            self.match_index >= removal.at && self.commit_index >= removal.at
        })
    }
}

/// The `AppendEntries` messages with entries that were sent to a peer and not yet acknowledged.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct Inflight {
    /// Last index and bytes of each append, in the order of sending.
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

    /// Returns the number of entry bytes that may still be sent to the peer before it acknowledges
    /// some, or `None` if the window is full. An idle window takes one append of any size, so that
    /// no entry is too large for it.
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

    /// Checks that the byte count of the send window is the sum over its messages.
    pub(crate) fn is_consistent(&self) -> bool {
        self.appends.iter().map(|append| append.1).sum::<u64>() == self.bytes
    }
}
