//! The leader's side of log replication, the commit rule, and the timeouts after which a leader
//! steps down (paper, figure 2, "Leaders"; thesis 6.2 and 10.2).
//!
//! The leader sends new entries to its followers while its own disk is still writing them, and
//! counts its disk like any follower's. An entry of the current term is committed when it is
//! durable on a quorum, even if that quorum does not include the leader. For example:
//!
//! ```text
//! member       durable up to
//! n1 (leader)  7              entries 8 and 9 are still being written
//! n2           9
//! n3           8
//! ```
//!
//! Two of the three members have entry 8, so the leader commits it, provided that the entry is from
//! the current term. `state/progress.rs` decides what to send to each follower.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::LeaderChange;
use crate::interface::message::{AppendEntriesResponse, AppendResult};
use crate::interface::output::{Output, ProposeRejected};
use crate::interface::types::{EntryKind, EntryMeta, Index, LogId, NodeId, Time};
use crate::raft::Raft;
use crate::state::links::can_send_to;
use crate::state::progress::{PeerProgress, PeerRemoval, SendContext, SendPause};
use crate::state::role::{Leader, RoleState};

/// Size of an entry's header in bytes, on disk and on the wire.
const ENTRY_HEADER_BYTES: u32 = 32;

impl Raft {
    // ---- appending -----------------------------------------------------------------------------

    /// Appends clients' commands to the leader's log. `replicate` sends them to the followers later
    /// in the same step.
    ///
    /// The commands are rejected if this member is not the leader or is transferring leadership.
    pub(crate) fn on_propose(&mut self, sizes: &[u32]) {
        let RoleState::Leader(leader) = &self.role else {
            let rejected = ProposeRejected::NotLeader { leader: self.leader() };
            return self.outputs.push(Output::ProposeRejected(rejected));
        };
        if let Some(transfer) = leader.transfer {
            let rejected = ProposeRejected::HandingOver { to: transfer.to };
            return self.outputs.push(Output::ProposeRejected(rejected));
        }
        let (term, first) = (self.term(), self.log.last_index().next());
        self.start_progress_timeout();
        for &size in sizes {
            self.append_entry(EntryMeta { term, size, kind: EntryKind::Command });
        }
        let first = LogId { term, index: first };
        self.outputs.push(Output::Proposed { first, count: sizes.len() as u64 });
    }

    /// Appends an entry that the core itself creates, which is either a no-op or a configuration.
    pub(crate) fn append_core_entry(&mut self, kind: EntryKind) -> Index {
        self.start_progress_timeout();
        let entry = EntryMeta { term: self.term(), size: estimate_entry_bytes(&kind), kind };
        let at = LogId { term: entry.term, index: self.log.last_index().next() };
        self.outputs.push(Output::Appended { at, entry: entry.clone() });
        let index = self.append_entry(entry);
        self.update_peers_to_membership();
        index
    }

    /// Restarts the progress timeout if the leader was idle, with no uncommitted entries. A leader
    /// that makes no progress within that timeout steps down (rule R15).
    fn start_progress_timeout(&mut self) {
        if self.commit_index == self.log.last_index()
            && let RoleState::Leader(leader) = &mut self.role
        {
            leader.progressed = self.now;
        }
    }

    /// Starts replicating to the members that the current configuration added.
    ///
    /// A removed member keeps receiving entries until it has learned of its removal, but for at
    /// most 10 election timeouts.
    fn update_peers_to_membership(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let (at, membership) = (self.history.current_index(), self.history.current());
        let next_index = self.log.last_index().next();
        for &id in membership.members.keys().filter(|&&id| id != self.id) {
            leader.progress.entry(id).or_insert_with(|| PeerProgress::new(next_index));
        }
        let until = self.now + 10 * self.config.election_timeout;
        for (id, progress) in &mut leader.progress {
            if !membership.members.contains_key(id) && progress.removal.is_none() {
                progress.removal = Some(PeerRemoval { at, until });
            }
        }
    }

    // ---- sending -------------------------------------------------------------------------------

    /// Sends each reachable peer the entries that it lacks, and sends each voter the pending read
    /// round. The leader does not wait for its own disk (rule R4, thesis 10.2.1).
    pub(crate) fn replicate(&mut self) {
        let round_is_pending = self.reads.is_round_pending();
        self.with_send_context(|leader, context| {
            for (&peer, progress) in &mut leader.progress {
                if context.may_send_to(peer) {
                    progress.replicate(peer, context);
                    let confirms = round_is_pending && context.membership.is_voter(peer);
                    if confirms && progress.round_sent < context.round {
                        progress.send_append(peer, Vec::new(), 0, context);
                    }
                }
            }

            // Cancel the separate message with the commit index if every peer has been sent it.
            if leader.announce.is_some()
                && !leader.progress.iter().any(|(&peer, progress)| {
                    context.may_send_to(peer) && progress.lacks_commit(context.commit_index)
                })
            {
                leader.announce = None;
            }
        });
    }

    /// Calls `act` with the leader's state and the other fields needed for sending. Does nothing if
    /// this member is not the leader.
    fn with_send_context(&mut self, act: impl FnOnce(&mut Leader, &mut SendContext<'_>)) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let mut context = SendContext {
            term: self.hard_state.term,
            commit_index: self.commit_index,
            log: &self.log,
            membership: self.history.current(),
            links: &self.links,
            config: &self.config,
            now: self.now,
            round: self.reads.round,
            log_reads: &mut self.log_reads,
            outputs: &mut self.outputs,
        };
        act(leader, &mut context);
    }

    /// Sends an empty `AppendEntries` to every peer for which `wanted` returns `true`.
    pub(crate) fn send_heartbeats(&mut self, wanted: impl Fn(&PeerProgress) -> bool) {
        self.with_send_context(|leader, context| {
            for (&peer, progress) in &mut leader.progress {
                if context.may_send_to(peer) && wanted(progress) {
                    progress.send_append(peer, Vec::new(), 0, context);
                }
            }
        });
    }

    /// Sends a peer the entries that the caller read from disk for an [`Output::ReadLog`].
    pub(crate) fn on_log_read(&mut self, request: u64, entries: Vec<EntryMeta>) {
        // Drop the entries if the leadership, the connection or the peer's next index has changed
        // since the read was requested.
        let RoleState::Leader(leader) = &mut self.role else { return };
        let asked = leader.progress.iter_mut().find(
            |(_, p)| matches!(p.pause, Some(SendPause::Read { request: r, .. }) if r == request),
        );
        let Some((&peer, progress)) = asked else { return };
        let Some(SendPause::Read { first, .. }) = progress.pause.take() else { return };
        if first != progress.next_index || !can_send_to(&self.links, peer) {
            return;
        }

        // If the read failed or returned the wrong entries, retry at the next heartbeat.
        let terms_match = entries
            .iter()
            .zip(first.0..)
            .all(|(entry, index)| self.log.term_at(Index(index)) == Ok(entry.term));
        if entries.is_empty() || !terms_match {
            progress.pause = Some(SendPause::Retry);
            return;
        }

        let bytes = entries.iter().map(|entry| u64::from(entry.size)).sum();
        self.with_send_context(|leader, context| {
            if let Some(progress) = leader.progress.get_mut(&peer) {
                progress.send_append(peer, entries, bytes, context);
            }
        });
    }

    // ---- responses -----------------------------------------------------------------------------

    /// Handles a follower's response to an `AppendEntries`. A match advances the follower's match
    /// index, and a conflict moves its next index back.
    pub(crate) fn on_append_response(&mut self, from: NodeId, response: AppendEntriesResponse) {
        let (now, commit_index, last_index) = (self.now, self.commit_index, self.log.last_index());
        let votes = self.history.current().is_voter(from);
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        progress.answered = Some(now);
        progress.commit_index = progress.commit_index.max(response.commit_index);

        if response.round > self.reads.round {
            return self.quarantine_peer(from, "answered a heartbeat that was not sent to it");
        }
        // Ignore a read round that was sent only on an earlier connection (rule R13).
        if response.round <= progress.round_sent {
            progress.round = progress.round.max(response.round);
        }

        progress.is_writing =
            matches!(response.result, AppendResult::Match(index) if index < response.last_index);
        match response.result {
            AppendResult::Match(index) if index > last_index => {
                return self
                    .quarantine_peer(from, "acknowledged entries that the leader does not have");
            }
            AppendResult::Match(index) => {
                // The next commit depends on this peer only if it lacked the next entry to commit.
                let wanted = progress.confirmed <= commit_index;
                let is_new = progress.record_match(index, &self.log);
                let complete = progress.match_index == last_index;
                if is_new || complete {
                    leader.record_peer_progress(from, now, is_new && wanted && votes);
                }
            }
            AppendResult::Conflict { prev_index, hint } => {
                progress.handle_log_conflict(prev_index, hint, &self.log);
            }
            AppendResult::StaleTerm => {}
        }

        if leader.progress.get(&from).is_some_and(PeerProgress::knows_removal) {
            leader.progress.remove(&from);
        }
    }

    /// Records that a peer's socket accepted more bytes of log entries. This counts as progress for
    /// the leader if the next commit needs those bytes (rule R15).
    pub(crate) fn on_sent(&mut self, peer: NodeId, through: Index, bytes: u64) {
        let (now, wanted) = (self.now, self.commit_index.next());
        let votes = self.history.current().is_voter(peer);
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&peer) else { return };
        let lacks = progress.confirmed < wanted;
        // A socket buffers bytes even if the peer receives nothing. But if the socket filled up in
        // the middle of an entry and now accepts more, the peer must have received data.
        let was_full = progress.accepted.1 > 0;
        if progress.record_accepted(through, bytes, wanted) {
            if was_full {
                progress.received_part_at = Some(now);
            }
            leader.record_peer_progress(peer, now, lacks && votes);
        }
    }

    // ---- commit --------------------------------------------------------------------------------

    /// Advances the commit index to the highest entry of the current term that is durable on a
    /// quorum.
    ///
    /// "If there exists an N such that N > commitIndex, a majority of matchIndex >= N, and the term
    /// of entry N is currentTerm: set commitIndex = N" (paper, figure 2). The last condition is
    /// needed because a later leader can still overwrite an entry of an earlier term, even if a
    /// majority has it (section 5.4.2 and figure 8).
    ///
    /// The leader counts its own disk like any other, so N may exceed its own durable index (rule
    /// R5). A leader that is not a voter does not count itself.
    pub(crate) fn advance_commit(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        if self.commit_index == self.log.last_index() {
            return;
        }
        let durable_index = self.pending_writes.durable_index();
        let match_index = |id| {
            if id == self.id {
                return durable_index;
            }
            leader.progress.get(&id).map_or(Index(0), |progress| progress.match_index)
        };
        let Some(agreed) = self.membership().highest_quorum_value(match_index) else { return };
        if self.log.term_at(agreed) == Ok(self.term()) {
            self.commit_to(agreed);
        }
    }

    // ---- timeouts ------------------------------------------------------------------------------

    /// Handles the leader's timeouts. Steps down if the leader has lost its quorum or makes no
    /// progress, and otherwise sends the heartbeats that are due.
    pub(crate) fn on_leader_timer(&mut self) {
        self.excuse_slow_disks();
        let RoleState::Leader(leader) = &self.role else { return };
        let (now, interval) = (self.now, self.config.heartbeat_interval);
        if self.step_down_deadline(leader).is_some_and(|end| end <= now) {
            let timeout = self.config.election_timeout;
            let is_heard = |id| id == self.id || leader.last_heard_from(id) + timeout > now;
            let has_quorum = self.membership().is_quorum(is_heard);
            self.leader_change =
                Some(if has_quorum { LeaderChange::NoProgress } else { LeaderChange::NoQuorum });
            return self.become_follower(self.term(), None);
        }
        self.yield_to_faster_disks();
        self.end_expired_transfer();

        // Give up on removed members that did not respond, and retry failed reads and snapshots.
        let RoleState::Leader(leader) = &mut self.role else { return };
        leader.progress.retain(|_, p| p.removal.is_none_or(|removal| removal.until > now));
        for progress in leader.progress.values_mut() {
            if progress.pause == Some(SendPause::Retry)
                && next_heartbeat_time(progress, interval) <= now
            {
                progress.pause = None;
            }
        }

        if leader.announce.is_some_and(|at| at <= now) {
            leader.announce = None;
            let commit_index = self.commit_index;
            self.send_heartbeats(|progress| progress.lacks_commit(commit_index));
        }
        self.send_heartbeats(|progress| next_heartbeat_time(progress, interval) <= now);
    }

    /// Returns the time at which this leader steps down unless the situation changes. That is the
    /// earlier of:
    ///
    /// - one election timeout after it last heard from a quorum (check-quorum, thesis 6.2);
    /// - three election timeouts after its last progress, if entries are waiting to be committed. A
    ///   leader that exchanges heartbeats but cannot commit is of no use to clients (rule R15).
    pub(crate) fn step_down_deadline(&self, leader: &Leader) -> Option<Time> {
        let timeout = self.config.election_timeout;
        let heard = self.membership().highest_quorum_value(|id| {
            if id == self.id { Time(u64::MAX) } else { leader.last_heard_from(id) }
        });
        let quorum = heard.map(|time| time + timeout);
        let pending = self.log.last_index() > self.commit_index;
        let stuck = pending.then_some(leader.progressed.max(leader.excused) + 3 * timeout);
        quorum.into_iter().chain(stuck).min().filter(|&end| end < Time(u64::MAX))
    }

    /// Returns the earliest time at which `on_leader_timer` has work to do.
    pub(crate) fn leader_deadline(&self, leader: &Leader) -> Option<Time> {
        let may_send_to = |peer: NodeId| {
            self.membership().added_at(peer) <= self.commit_index && self.can_send_to(peer)
        };
        let peers =
            || leader.progress.iter().filter(|(peer, _)| may_send_to(**peer)).map(|(_, p)| p);
        let heartbeat = peers()
            .map(|progress| next_heartbeat_time(progress, self.config.heartbeat_interval))
            .min();
        let announce = match leader.announce {
            Some(at) if peers().any(|progress| progress.lacks_commit(self.commit_index)) => {
                Some(at)
            }
            _ => None,
        };
        let removals = leader.progress.values().filter_map(|progress| progress.removal);
        [
            self.step_down_deadline(leader),
            heartbeat,
            announce,
            self.disk_check_deadline(leader),
            leader.transfer.map(|transfer| transfer.deadline),
            removals.map(|removal| removal.until).min(),
            self.catch_up_deadline(leader),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

impl Leader {
    /// Records that the peer `id` received new data. `counts` is `true` if the next commit needs
    /// that data, in which case the leader has made progress too (rule R15).
    pub(crate) fn record_peer_progress(&mut self, id: NodeId, now: Time, counts: bool) {
        if counts {
            self.progressed = now;
        }
        if let Some(catch_up) = &mut self.catch_up
            && catch_up.id == id
        {
            catch_up.progressed = now;
        }
    }

    /// Returns the last time at which the peer `id` showed that it is alive, by responding or by
    /// receiving part of a large entry.
    ///
    /// The result is never earlier than `since`, so a new leader gives every peer a full election
    /// timeout to respond.
    pub(crate) fn last_heard_from(&self, id: NodeId) -> Time {
        let progress = self.progress.get(&id);
        let heard = progress.and_then(|p| p.answered.max(p.received_part_at));
        heard.map_or(self.since, |heard| heard.max(self.since))
    }

    /// Returns `true` if the peer `id` responded at or after `time`.
    pub(crate) fn answered_since(&self, id: NodeId, time: Time) -> bool {
        self.progress.get(&id).and_then(|p| p.answered).is_some_and(|answered| answered >= time)
    }

    pub(crate) const fn peers(&self) -> &BTreeMap<NodeId, PeerProgress> {
        &self.progress
    }
}

fn next_heartbeat_time(progress: &PeerProgress, interval: u64) -> Time {
    progress.sent.map_or(Time(0), |sent| sent + interval.max(1))
}

/// Estimates the encoded size of a log entry that the core creates. The caller encodes the payload,
/// so the core does not know the exact size. An estimate is enough because the size is used only
/// for flow control.
fn estimate_entry_bytes(kind: &EntryKind) -> u32 {
    let payload = match kind {
        EntryKind::Noop | EntryKind::Command => 0,
        EntryKind::Membership(membership) => {
            let members = membership.members.values().map(|m| m.address.len() + 40);
            64 + members.sum::<usize>() + 40 * membership.outcomes.len()
        }
    };
    ENTRY_HEADER_BYTES + u32::try_from(payload).unwrap_or(u32::MAX / 2)
}
