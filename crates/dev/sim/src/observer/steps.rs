//! Observes each step of a member: how its Raft state changes, and which messages it sends. Counts
//! the matching probes and adds the state changes to the trace.

use std::sync::Arc;

use raftwright_core::{AppendResult, EntryKind, Index, Message, Raft, RoleKind, VoteRejection};
use raftwright_replica::replica::Replica;

use super::{ObservedServer, Observer};
use crate::probes::Probe;

/// Minimum number of entries in one message for [`Probe::ManyEntriesSent`].
const MANY_SENT: usize = 8;

/// Minimum number of entries committed in one step for [`Probe::CommittedMany`].
const MANY_COMMITTED: u64 = 16;

impl Observer {
    /// Records how the state of a replica changed in one step.
    pub(crate) fn record_step(&mut self, host: usize, replica: &Replica) {
        let raft = replica.raft();
        let Some(mut server) = self.servers.remove(&host) else { return };
        let (commit, durable) = (raft.commit_index(), raft.durable_index());
        for index in [commit, durable, replica.applied_index(), raft.last_log_id().index] {
            self.hash.number(index.0);
        }
        self.hash.number(raft.hard_state().term.0);
        self.record_role_change(host, &mut server, raft);
        self.record_vote(host, &mut server, raft);
        self.record_commit_progress(host, &mut server, raft);
        self.record_membership_change(&mut server, raft);
        server.durable = raft.durable_index();
        let (trails, handing_over) = (replica.has_backlog(), raft.handing_over().is_some());
        self.probe_if(trails && !server.trails, Probe::ApplyTrails);
        self.probe_if(handing_over && !server.handing_over, Probe::HandingOver);
        (server.trails, server.handing_over) = (trails, handing_over);
        self.servers.insert(host, server);
    }

    /// Records a change of a member's Raft role or term.
    fn record_role_change(&mut self, host: usize, server: &mut ObservedServer, raft: &Raft) {
        let role = if raft.is_leader() { RoleKind::Leader } else { raft.status().role };
        let (before, term) = (server.role, raft.hard_state().term);
        let known = server.hard_state.term;
        if (role, term) == (before, known) {
            return;
        }
        self.hash.text(format_args!("{host} {role} {term}"));
        self.record_action(host, format_args!("{role}, term {term}"));
        self.probe_if(known.0 > 0 && term.0 > known.0 + 1, Probe::TermJumped);
        match (before, role) {
            (RoleKind::Leader, RoleKind::Follower) if term > known => {
                self.probe(Probe::LeaderOusted);
            }
            (RoleKind::Leader, RoleKind::Follower) => self.probe(Probe::LeaderResigned),
            (RoleKind::PreCandidate, RoleKind::Follower) => self.probe(Probe::PreCandidateGaveUp),
            (RoleKind::Candidate, RoleKind::Follower) => self.probe(Probe::CandidateGaveUp),
            (RoleKind::Candidate, RoleKind::PreCandidate) => self.probe(Probe::CandidateAgain),
            _ => {}
        }
        if role != before {
            match role {
                RoleKind::PreCandidate => self.probe(Probe::BecamePreCandidate),
                RoleKind::Candidate => self.probe(Probe::BecameCandidate),
                RoleKind::Leader => self.record_election(host, server, raft),
                RoleKind::Follower => {}
            }
        }
        server.role = role;
    }

    /// Counts the probes for the circumstances of an election, such as a joint configuration. The
    /// checkers count the election itself.
    fn record_election(&mut self, host: usize, server: &ObservedServer, raft: &Raft) {
        let membership = raft.membership();
        if self.leader.replace(host) == Some(host) {
            self.probe(Probe::LeaderAgain);
        }
        if membership.is_joint() {
            self.probe(Probe::LeaderInJoint);
        } else if membership.voters.len() == 1 {
            self.probe(Probe::LeaderOfOne);
        }
        self.probe_if(server.ambiguous, Probe::LeaderAmbiguous);
        self.probe_if(membership.pending_change.is_some(), Probe::JobResumed);
        let leads = |server: &ObservedServer| server.running && server.role == RoleKind::Leader;
        self.probe_if(self.servers.values().any(leads), Probe::TwoLeaders);
    }

    /// Records a vote that a member cast.
    fn record_vote(&mut self, host: usize, server: &mut ObservedServer, raft: &Raft) {
        let (before, now) = (server.hard_state, raft.hard_state());
        server.hard_state = now;
        if before == now {
            return;
        }
        let Some(candidate) = now.voted_for else { return };
        let is_own = candidate == server.id;
        self.probe(if is_own { Probe::VotedForItself } else { Probe::VotedForAnother });
        self.record_action(host, format_args!("votes for {candidate}, term {}", now.term));
    }

    /// Records an increase of a member's commit index.
    fn record_commit_progress(&mut self, host: usize, server: &mut ObservedServer, raft: &Raft) {
        let (before, through) = (server.commit, raft.commit_index());
        if through <= before {
            return;
        }
        server.commit = through;
        self.probe(Probe::Committed);
        self.probe_if(before.0 > 0 && through.0 - before.0 >= MANY_COMMITTED, Probe::CommittedMany);
        let older = raft.term_at(before.next()).is_ok_and(|term| term < raft.hard_state().term);
        self.probe_if(raft.is_leader() && older, Probe::OlderTermCommitted);
        self.probe_if(raft.is_leader() && raft.membership().is_joint(), Probe::CommittedInJoint);
        self.record_action(host, format_args!("commit {through}"));
    }

    /// Records a change of the cluster configuration that a member uses.
    fn record_membership_change(&mut self, server: &mut ObservedServer, raft: &Raft) {
        let membership = raft.membership();
        if server.membership.as_ref().is_some_and(|known| Arc::ptr_eq(known, membership)) {
            return;
        }
        let before = server.membership.replace(Arc::clone(membership));
        let Some(before) = before else { return };
        let undone = server.membership_before.as_ref().is_some_and(|older| **older == **membership);
        if undone {
            self.probe(Probe::ConfigurationUndone);
        } else {
            match (before.is_joint(), membership.is_joint()) {
                (false, true) => self.probe(Probe::JointEntered),
                (true, false) => self.probe(Probe::JointLeft),
                _ => {}
            }
            let learners = |of: &raftwright_core::Membership| of.members.len() > of.voters.len();
            if !membership.is_joint() && learners(membership) && !learners(&before) {
                self.probe(Probe::LearnerThere);
            }
        }
        if raft.is_leader() && !membership.members.contains_key(&server.id) {
            self.probe(Probe::LeaderLeavesItself);
        }
        server.membership_before = Some(before);
    }

    /// Counts the probes for a Raft message that a member sends to a peer.
    pub(crate) fn record_message(&mut self, message: &Message) {
        match message {
            Message::PreVote(_) => self.probe(Probe::PreVoteAsked),
            Message::RequestVote(ask) => {
                self.probe(Probe::VoteAsked);
                self.probe_if(ask.transfer, Probe::VoteForTransfer);
            }
            Message::PreVoteResponse(answer) => self.probe(match answer.rejection {
                None => Probe::PreVoteGranted,
                Some(VoteRejection::StaleTerm) => Probe::PreVoteStale,
                Some(VoteRejection::LogBehind { .. }) => Probe::PreVoteBehind,
                Some(VoteRejection::LeaderAlive { .. }) => Probe::PreVoteLeaderAlive,
                Some(VoteRejection::AlreadyVoted { .. }) => return,
            }),
            Message::RequestVoteResponse(answer) => self.probe(match answer.rejection {
                None => Probe::VoteGranted,
                Some(VoteRejection::StaleTerm) => Probe::VoteStale,
                Some(VoteRejection::LogBehind { .. }) => Probe::VoteBehind,
                Some(VoteRejection::LeaderAlive { .. }) => Probe::VoteLeaderAlive,
                Some(VoteRejection::AlreadyVoted { .. }) => Probe::VoteTaken,
            }),
            Message::AppendEntries(append) => {
                self.probe(match append.entries.len() {
                    0 => Probe::Heartbeat,
                    1..MANY_SENT => Probe::EntriesSent,
                    _ => Probe::ManyEntriesSent,
                });
                let is_configuration = |kind: &EntryKind| matches!(kind, EntryKind::Membership(_));
                if append.entries.iter().any(|entry| is_configuration(&entry.kind)) {
                    self.probe(Probe::ConfigurationSent);
                }
            }
            Message::AppendEntriesResponse(answer) => match answer.result {
                AppendResult::Match(_) => self.probe(Probe::Matched),
                AppendResult::StaleTerm => self.probe(Probe::AppendStale),
                AppendResult::Conflict { prev_index, hint } => {
                    self.probe(Probe::Conflict);
                    if hint.index.next() < Index(prev_index.0.saturating_sub(1)) {
                        self.probe(Probe::ConflictFarBack);
                    }
                }
            },
            Message::TimeoutNow { .. } => self.probe(Probe::CampaignNow),
            Message::ReadIndex(_) | Message::ReadIndexResponse(_) => {}
        }
    }
}
