//! Normal form of a member: members that differ only in details without effect become equal.
//! Searches use it to visit every state once ([`Raft::normalize`]), and every state up to the names
//! of its members once ([`Raft::rename`]).
//!
//! The normal form drops the clock, the random numbers, and numbers that only count. A search that
//! runs members in this form controls time by the argument of [`Raft::step`]. At zero, the leader
//! has just sent something, the election timeout is due, and so is every heartbeat. One election
//! timeout later, a member no longer refuses votes because of its leader; three later, a leader has
//! lost its quorum. Each of these may then happen at any time. This allows more than real clocks
//! do, and never less as far as the messages between members are concerned. Not covered are a disk
//! that hangs for longer than an election timeout, and a leader that hands over because of its slow
//! disk: both only make a member do less.
//!
//! All fields are named here, so that the compiler demands a decision about each new one.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};

use crate::interface::membership::{ChangeKind, ChangeOutcome, Membership};
use crate::interface::message::{Message, ReadRefused, VoteRefusal};
use crate::interface::types::{EntryKind, HardState, Index, NodeId, Time, WriteId};
use crate::raft::{PendingReply, Raft};
use crate::random::Random;
use crate::rules::election::ElectionTimer;
use crate::state::progress::{PeerProgress, PeerRemoval, SendPause};
use crate::state::refusals::Refusals;
use crate::state::role::{Campaign, CatchUp, Leader, RoleState, Transfer};

/// One-to-one mapping from old to new member ids.
type Names<'a> = &'a dyn Fn(NodeId) -> NodeId;

/// Upper limit of the numbers that pending reads from the log have in normal form: each has the id
/// of the peer that it is for, which waits for no other read. New reads get numbers above this.
const FREE_READ: u64 = 1 << 32;

/// Hashes everything except the settings, which do not change, the refusals, which decide nothing,
/// and the outputs, which are empty between steps. Members that behave alike have equal hashes only
/// after [`Raft::normalize`].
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
            quarantined,
            election,
            lost_through,
            successor_by,
            removed,
            log_reads,
            reads,
            refusals: _,
            outputs: _,
        } = self;
        (id, now, random, hard_state, role, log).hash(hasher);
        (commit_index, apply_through, applied_index, history, pending_writes).hash(hasher);
        (pending_replies, links, quarantined, election, lost_through).hash(hasher);
        (successor_by, removed, log_reads, reads).hash(hasher);
    }
}

impl Raft {
    /// Brings this member's state into a normal form, so that a model checker recognises equivalent
    /// states. At the times named in the module's description, the member behaves as before.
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
            quarantined: _,
            election,
            lost_through: _,
            successor_by,
            removed: _,
            log_reads,
            reads: _,
            refusals,
            outputs: _,
        } = self;
        *now = Time(0);
        *random = Random::new(0);
        *election = ElectionTimer::default();
        *successor_by = None;
        *refusals = Refusals::default();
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
                *log_reads = FREE_READ;
            }
        }
    }

    /// Replaces the ids of all members in this member's state.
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
            quarantined,
            election,
            lost_through: _,
            successor_by: _,
            removed: _,
            log_reads: _,
            reads,
            refusals: _,
            outputs: _,
        } = self;
        *id = names(*id);
        config.id = *id;
        *voted_for = voted_for.map(names);
        log.non_commands_mut().for_each(|kind| kind.rename(names));
        history.all_mut().for_each(|membership| *membership = rename_membership(membership, names));
        for PendingReply { to, message, until: _ } in pending_replies {
            *to = names(*to);
            message.rename(names);
        }
        *links = rename_keys(links, names);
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
    /// Drops what the receiver does not use: the reason for refusing a vote, the last index of a
    /// follower, which only postpones a timeout, and a commit index beyond what the message verifies. A search that relies on this
    /// should be run once without it, to confirm that it is true.
    pub fn normalize(&mut self) {
        match self {
            Self::PreVoteResponse(response) | Self::RequestVoteResponse(response) => {
                response.refusal = response.refusal.map(|_| VoteRefusal::StaleTerm);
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

    /// Replaces the ids of all members in this message.
    pub fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        match self {
            Self::PreVoteResponse(response) | Self::RequestVoteResponse(response) => {
                match &mut response.refusal {
                    Some(VoteRefusal::AlreadyVoted { candidate: id })
                    | Some(VoteRefusal::LeaderAlive { leader: id }) => *id = names(*id),
                    Some(VoteRefusal::StaleTerm | VoteRefusal::LogBehind { .. }) | None => {}
                }
            }
            Self::AppendEntries(append) => {
                append.entries.iter_mut().for_each(|entry| entry.kind.rename(names));
            }
            Self::ReadIndexResponse(response) => match &mut response.result {
                Err(ReadRefused::NotLeader { leader: Some(id) })
                | Err(ReadRefused::HandingOver { to: id }) => *id = names(*id),
                Err(ReadRefused::NotLeader { leader: None }) | Ok(_) => {}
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
    /// Replaces the ids of all members in this entry.
    pub fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        if let Self::Membership(membership) = self {
            *membership = rename_membership(membership, names);
        }
    }
}

impl WriteId {
    /// Returns the write id of a disk write counted from `start`; zero for write ids up to it.
    pub(crate) const fn counted_from(self, start: Self) -> Self {
        Self(self.0.saturating_sub(start.0))
    }
}

/// Removes duplicates from the pending replies to peers and sorts the rest, so that equivalent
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

/// Removes refused votes from a candidate's state, so that equivalent states are equal: they only
/// make a round end sooner.
fn normalize_campaign(campaign: &mut Campaign, durable: WriteId) {
    let Campaign { votes, asked: _, transfer: _, ready } = campaign;
    votes.retain(|_, in_favour| *in_favour);
    *ready = ready.counted_from(durable);
}

/// Resets the times in a leader's state as if every peer had just answered, so that equivalent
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
        next_disk_check,
        tried_transfer: _,
        catch_up,
        waiting: _,
    } = leader;
    (*since, *progressed, *announce, *slow_write) = (Time(0), Time(0), None, None);
    *next_disk_check = Time(0);
    *excused = Time(0);
    if let Some(transfer) = transfer {
        // Not zero: at that time the transfer is still under way.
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

/// Clears a peer's send window, which a small cluster never fills, and resets fields that contain
/// times or only save messages, so that equivalent states are equal.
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
        // Only used after the removal of the peer: what it reported before is below the entry that
        // removes it.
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
