//! Support for model checking: reduces a member's state to a normal form.
//!
//! A model checker should visit each state only once, but many states differ only in details that
//! do not affect behavior. [`Raft::normalize`] erases those details: the clock, the random number
//! generator and sequence numbers. For example, a member that waits for write 8 after write 7
//! completed becomes equal to one that waits for write 3 after write 2. [`Raft::rename`] lets the
//! checker also merge states that differ only in which member has which ID.
//!
//! # Time
//!
//! A normalized member's clock is at zero, and the checker chooses what happens next through the
//! `now` argument of [`Raft::step`]. With T as the election timeout:
//!
//! | `now` | Effect |
//! |---|---|
//! | 0 | The leader has just been heard from. The election timeout and all heartbeats are due. |
//! | T | A follower no longer rejects votes because its leader is alive. |
//! | 3 T | A leader has lost its quorum. |
//!
//! The checker can pick any of these at any step. As far as the messages between members are
//! concerned, this allows every behavior that real clocks allow, and more. Two cases are not
//! covered: a disk that hangs for longer than T, and a leader that transfers leadership because its
//! disk is slow. Both only make a member do less.
//!
//! The functions here destructure structs without `..`, so that adding a field is a compile error
//! until someone decides how to handle it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};

use crate::interface::membership::{ChangeKind, ChangeOutcome, Membership};
use crate::interface::message::{Message, ReadRejected, VoteRejection};
use crate::interface::types::{EntryKind, HardState, Index, NodeId, Time, WriteId};
use crate::raft::{PendingReply, Raft};
use crate::random::Random;
use crate::rules::election::ElectionTimer;
use crate::state::progress::{PeerProgress, PeerRemoval, SendPause};
use crate::state::rejections::Rejections;
use crate::state::role::{Campaign, CatchUp, Leader, RoleState, Transfer};

/// A one-to-one mapping from old to new member IDs.
type Names<'a> = &'a dyn Fn(NodeId) -> NodeId;

/// The highest `ReadLog` request number that is reserved for the normal form.
///
/// A peer waits for at most one log read, so the normal form uses the peer's ID as the number of
/// that read. New reads get numbers above this limit, which avoids collisions.
const RESERVED_READ_MAX: u64 = 1 << 32;

/// Hashes the whole state except the settings (which are constant), the recorded rejections (which
/// affect no decision) and the outputs (which are empty between steps). Equivalent members have
/// equal hashes only after [`Raft::normalize`].
impl Hash for Raft {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Self {
            id,
            config: _,
            now,
            random,
            hard_state,
            role,
            log,
            commit_index,
            apply_through,
            applied_index,
            history,
            pending_writes,
            pending_replies,
            links,
            rooms,
            quarantined,
            election,
            last_lost_id,
            successor_by,
            removed,
            log_reads,
            reads,
            rejections: _,
            leader_change: _,
            outputs: _,
        } = self;
        (id, now, random, hard_state, role, log).hash(hasher);
        (commit_index, apply_through, applied_index, history, pending_writes).hash(hasher);
        (pending_replies, links, rooms, quarantined, election, last_lost_id).hash(hasher);
        (successor_by, removed, log_reads, reads).hash(hasher);
    }
}

impl Raft {
    /// Reduces this member's state to a normal form, so that a model checker recognizes equivalent
    /// states.
    ///
    /// This resets the clock to zero. The member behaves as before when it is stepped at the times
    /// that the documentation of `state/normal_form.rs` lists.
    pub fn normalize(&mut self) {
        let timeout = self.config.election_timeout;
        let Self {
            id: _,
            config: _,
            now,
            random,
            hard_state: _,
            role,
            log: _,
            commit_index: _,
            apply_through: _,
            applied_index: _,
            history: _,
            pending_writes,
            pending_replies,
            links: _,
            rooms: _,
            quarantined: _,
            election,
            last_lost_id: _,
            successor_by,
            removed: _,
            log_reads,
            reads: _,
            rejections,
            leader_change,
            outputs: _,
        } = self;
        *now = Time(0);
        *random = Random::new(0);
        *election = ElectionTimer::default();
        *successor_by = None;
        *rejections = Rejections::default();
        *leader_change = None;
        let durable = pending_writes.renumber_from_zero();
        normalize_replies(pending_replies, durable);
        match role {
            RoleState::Follower(follower) => {
                *log_reads = 0;
                follower.answered = Time(0);
            }
            RoleState::PreCandidate(campaign) | RoleState::Candidate(campaign) => {
                *log_reads = 0;
                normalize_campaign(campaign, durable);
            }
            RoleState::Leader(leader) => {
                normalize_leader(leader, timeout);
                *log_reads = RESERVED_READ_MAX;
            }
        }
    }

    /// Replaces every member ID in this member's state.
    pub fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        let Self {
            id,
            config,
            now: _,
            random: _,
            hard_state: HardState { term: _, voted_for },
            role,
            log,
            commit_index: _,
            apply_through: _,
            applied_index: _,
            history,
            pending_writes: _,
            pending_replies,
            links,
            rooms,
            quarantined,
            election,
            last_lost_id: _,
            successor_by: _,
            removed: _,
            log_reads: _,
            reads,
            rejections: _,
            leader_change: _,
            outputs: _,
        } = self;
        *id = names(*id);
        config.id = *id;
        *voted_for = voted_for.map(names);
        for kind in log.non_commands_mut() {
            kind.rename(names);
        }
        for membership in history.all_mut() {
            *membership = rename_membership(membership, names);
        }
        for PendingReply { to, message, until: _ } in pending_replies {
            *to = names(*to);
            message.rename(names);
        }
        *links = rename_keys(links, names);
        *rooms = rename_keys(rooms, names);
        *quarantined = rename_ids(quarantined, names);
        election.rename(names);
        reads.rename(names);
        rename_role(role, names);
    }
}

fn rename_role(role: &mut RoleState, names: Names<'_>) {
    match role {
        RoleState::Follower(follower) => {
            follower.leader = follower.leader.map(names);
        }
        RoleState::PreCandidate(campaign) | RoleState::Candidate(campaign) => {
            let Campaign { votes, asked, transfer: _, ready: _ } = campaign;
            *votes = rename_keys(votes, names);
            *asked = rename_ids(asked, names);
        }
        RoleState::Leader(leader) => {
            let Leader {
                progress,
                term_start: _,
                since: _,
                progressed: _,
                announce: _,
                transfer,
                slow_write: _,
                excused: _,
                due_index: _,
                commit_sample: _,
                next_disk_check: _,
                tried_transfer: _,
                catch_up,
                waiting: _,
            } = &mut **leader;
            *progress = rename_keys(progress, names);
            for (peer, progress) in progress {
                if let Some(SendPause::Read { request, first: _ }) = &mut progress.pause {
                    *request = peer.0;
                }
            }
            if let Some(Transfer { to, deadline: _, told: _ }) = transfer {
                *to = names(*to);
            }
            if let Some(CatchUp { id, round_end: _, round_started: _, progressed: _ }) = catch_up {
                *id = names(*id);
            }
        }
    }
}

impl Message {
    /// Erases the parts of a message that do not affect the receiver's decisions:
    ///
    /// - the reason for rejecting a vote;
    /// - a follower's last index, which only postpones a timeout;
    /// - the part of the commit index that exceeds the entries which the message verifies.
    ///
    /// A search that relies on this function should be run once without it, to confirm that the
    /// erased parts really have no effect.
    pub fn normalize(&mut self) {
        match self {
            Self::PreVoteResponse(response) | Self::RequestVoteResponse(response) => {
                response.rejection = response.rejection.map(|_| VoteRejection::StaleTerm);
            }
            Self::AppendEntries(append) => {
                append.commit_index = append.commit_index.min(append.last_index());
            }
            Self::AppendEntriesResponse(response) => response.last_index = Index(0),
            Self::PreVote(_)
            | Self::RequestVote(_)
            | Self::TimeoutNow { .. }
            | Self::ReadIndex(_)
            | Self::ReadIndexResponse(_) => {}
        }
    }

    /// Replaces every member ID in this message.
    pub fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        match self {
            Self::PreVoteResponse(response) | Self::RequestVoteResponse(response) => {
                match &mut response.rejection {
                    Some(VoteRejection::AlreadyVoted { candidate: id })
                    | Some(VoteRejection::LeaderAlive { leader: id }) => *id = names(*id),
                    Some(VoteRejection::StaleTerm | VoteRejection::LogBehind { .. }) | None => {}
                }
            }
            Self::AppendEntries(append) => {
                for entry in &mut append.entries {
                    entry.kind.rename(names);
                }
            }
            Self::ReadIndexResponse(response) => match &mut response.result {
                Err(ReadRejected::NotLeader { leader: Some(id) })
                | Err(ReadRejected::HandingOver { to: id }) => *id = names(*id),
                Err(ReadRejected::NotLeader { leader: None }) | Ok(_) => {}
            },
            Self::PreVote(_)
            | Self::RequestVote(_)
            | Self::AppendEntriesResponse(_)
            | Self::TimeoutNow { .. }
            | Self::ReadIndex(_) => {}
        }
    }
}

impl EntryKind {
    /// Replaces every member ID in this entry.
    pub fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        if let Self::Membership(membership) = self {
            *membership = rename_membership(membership, names);
        }
    }
}

impl WriteId {
    /// Returns this write ID relative to `start`, saturating at zero.
    pub(crate) const fn counted_from(self, start: Self) -> Self {
        Self(self.0.saturating_sub(start.0))
    }
}

/// Renumbers, deduplicates and sorts the responses that wait for the disk, so that equivalent
/// states are equal.
fn normalize_replies(replies: &mut Vec<PendingReply>, durable: WriteId) {
    let mut kept: Vec<PendingReply> = Vec::new();
    for PendingReply { to, message, until } in replies.drain(..) {
        let (mut message, until) = (message, until.counted_from(durable));
        message.normalize();
        let is_same = |reply: &PendingReply| {
            reply.to == to && reply.until == until && reply.message == message
        };
        if !kept.iter().any(is_same) {
            kept.push(PendingReply { to, message, until });
        }
    }
    kept.sort_by_key(|reply| {
        (reply.to, reply.until, matches!(reply.message, Message::RequestVoteResponse(_)))
    });
    *replies = kept;
}

/// Removes the rejected votes from a candidate's state, so that equivalent states are equal.
/// Rejections only make a round time out sooner.
fn normalize_campaign(campaign: &mut Campaign, durable: WriteId) {
    let Campaign { votes, asked: _, transfer: _, ready } = campaign;
    votes.retain(|_, granted| *granted);
    *ready = ready.counted_from(durable);
}

/// Resets the times in a leader's state as if every peer had just responded, so that equivalent
/// states are equal.
fn normalize_leader(leader: &mut Leader, timeout: u64) {
    let Leader {
        progress,
        term_start: _,
        since,
        progressed,
        announce,
        transfer,
        slow_write,
        excused,
        due_index,
        commit_sample,
        next_disk_check,
        tried_transfer: _,
        catch_up,
        waiting: _,
    } = leader;
    (*since, *progressed, *announce, *slow_write) = (Time(0), Time(0), None, None);
    *next_disk_check = Time(0);
    *excused = Time(0);
    (*due_index, *commit_sample) = (Index(0), (Time(0), Index(0)));
    if let Some(transfer) = transfer {
        // Use 1 instead of 0, so that the transfer has not expired at time zero.
        transfer.deadline = Time(1);
    }
    if let Some(CatchUp { id: _, round_end: _, round_started, progressed }) = catch_up {
        (*round_started, *progressed) = (Time(0), Time(0));
    }
    for (peer, progress) in progress {
        normalize_progress(progress, timeout);
        if let Some(SendPause::Read { request, first: _ }) = &mut progress.pause {
            *request = peer.0;
        }
    }
}

/// Normalizes the leader's state for one peer. Clears the send window, which a small model never
/// fills, and resets the fields that hold times or only avoid redundant messages.
fn normalize_progress(progress: &mut PeerProgress, timeout: u64) {
    let PeerProgress {
        match_index: _,
        confirmed: _,
        next_index: _,
        state: _,
        pause: _,
        inflight,
        is_writing,
        answered,
        received_part_at,
        sent,
        commit_sent,
        commit_index,
        round_sent: _,
        round: _,
        accepted: _,
        installing: _,
        removal,
    } = progress;
    inflight.clear();
    *is_writing = false;
    (*answered, *received_part_at, *sent, *commit_sent) = (Some(Time(0)), None, None, Index(0));
    match removal {
        Some(PeerRemoval { at: _, until }) => *until = Time(10 * timeout),
        // The peer's commit index matters only after the peer is removed. Any value that it
        // reported earlier is below the entry that removes it, and so is equivalent to zero.
        None => *commit_index = Index(0),
    }
}

fn rename_membership(membership: &Membership, names: Names<'_>) -> Arc<Membership> {
    let mut membership = membership.clone();
    membership.members = rename_keys(&membership.members, names);
    membership.voters = rename_ids(&membership.voters, names);
    membership.old_voters = membership.old_voters.as_ref().map(|old| rename_ids(old, names));
    if let Some(pending) = &mut membership.pending_change {
        match &mut pending.kind {
            ChangeKind::Promote(id) | ChangeKind::Remove(id) | ChangeKind::Demote(id) => {
                *id = names(*id);
            }
            ChangeKind::Replace { old, new } => (*old, *new) = (names(*old), names(*new)),
        }
    }
    for (_, outcome) in &mut membership.outcomes {
        match outcome {
            ChangeOutcome::Added { id, .. }
            | ChangeOutcome::Removed { id, .. }
            | ChangeOutcome::Demoted { id, .. }
            | ChangeOutcome::Updated { id, .. }
            | ChangeOutcome::Undone { id, .. } => *id = names(*id),
            ChangeOutcome::Replaced { id, old, .. } => (*id, *old) = (names(*id), names(*old)),
        }
    }
    Arc::new(membership)
}

fn rename_keys<T: Clone>(map: &BTreeMap<NodeId, T>, names: Names<'_>) -> BTreeMap<NodeId, T> {
    map.iter().map(|(&id, value)| (names(id), value.clone())).collect()
}

fn rename_ids(set: &BTreeSet<NodeId>, names: Names<'_>) -> BTreeSet<NodeId> {
    set.iter().map(|&id| names(id)).collect()
}
