//! Leader election (paper, sections 5.2 and 5.4.1) with pre-vote (thesis 9.6).
//!
//! A member that increments its term forces the current leader to step down, even if that member
//! cannot win. Every election therefore starts with a pre-vote, which asks the voters whether they
//! would grant their votes but changes no term.
//!
//! For example, in term 4 with the voters n1, n2 and n3:
//!
//! 1. n2 does not hear from a leader for its election timeout. It becomes a pre-candidate and sends
//!    `PreVote` for term 5.
//! 2. n3 has not heard from a leader either, and its log is not more up to date than n2's, so it
//!    grants the pre-vote.
//! 3. n2 has a majority of pre-votes and becomes a candidate. It writes term 5 and its own vote to
//!    disk, and then sends `RequestVote`.
//! 4. n3 writes its vote to disk, and then responds.
//! 5. n2 has two of three votes and becomes the leader of term 5.
//!
//! # Quick elections
//!
//! A follower normally waits between T and 2 T, where T is the configured election timeout. But if
//! its connection to the leader broke and reconnecting fails with "connection refused", the
//! leader's process has exited, and there is no reason to wait. The follower then starts the
//! election within T/5, and retries up to [`QUICK_ROUNDS`] times with a short timeout.

use crate::LeaderChange;
use crate::interface::message::{Message, RequestVote, VoteRejection, VoteResponse};
use crate::interface::output::Output;
use crate::interface::types::{Index, NodeId, Term, Time};
use crate::raft::Raft;
use crate::state::links::can_send_to;
use crate::state::role::{Campaign, RoleState};

/// Number of election rounds that use a short timeout after the leader's process has exited.
const QUICK_ROUNDS: u32 = 5;

/// Number of failed elections after which the election timeout stops growing.
const BACKOFF_MAX: u64 = 8;

/// A member's election deadline, and the state that determines the next deadline.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct ElectionTimer {
    pub(crate) deadline: Time,
    /// `true` if the deadline was drawn from the short range of a quick election.
    quick: bool,
    /// Time of the last message from the current leader.
    heard: Time,
    /// Set if the previous leader's process is known to have exited.
    lost: Option<LostLeader>,
    /// Number of times that this member entered a new term since it last knew a leader.
    terms_without_leader: u64,
    /// `true` if the deadline was postponed after a stall since this member last heard from a
    /// leader.
    was_postponed: bool,
}

/// A leader whose process has exited: its connection broke, and nothing listens at its address.
#[derive(Clone, Copy, Debug, Hash)]
struct LostLeader {
    peer: NodeId,
    /// Number of quick election rounds that remain.
    rounds_left: u32,
}

impl ElectionTimer {
    pub(crate) const fn count_term(&mut self) {
        self.terms_without_leader += 1;
    }

    /// Resets the quick rounds and the backoff, because a leader is known.
    pub(crate) const fn record_known_leader(&mut self) {
        self.lost = None;
        self.terms_without_leader = 0;
        self.was_postponed = false;
    }

    /// Returns `true` if `peer` was the leader and its process has exited.
    pub(crate) fn has_lost_leader(&self, peer: NodeId) -> bool {
        self.lost.is_some_and(|lost| lost.peer == peer)
    }

    /// Replaces the ID of the lost leader, for [`Raft::rename`].
    #[cfg(feature = "model-check")]
    pub(crate) fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        if let Some(lost) = &mut self.lost {
            lost.peer = names(lost.peer);
        }
    }
}

impl Raft {
    // ---- campaigning ---------------------------------------------------------------------------

    /// Starts a pre-vote if the election deadline has passed. That happens when a follower does not
    /// hear from a leader, or when an election does not finish in time.
    pub(crate) fn on_election_timeout(&mut self) {
        if self.removed.is_some() || self.now < self.election.deadline {
            return;
        }

        if self.leader().is_none()
            && !self.pending_writes.is_durable(self.pending_writes.hard_state())
        {
            // The term or vote is still being written to this member's disk. A new round would have
            // to wait for the same disk, so give the current round more time.
            return self.draw_election_deadline();
        }

        // A failed round of a quick election uses up one of the quick rounds.
        if matches!(self.role, RoleState::PreCandidate(_) | RoleState::Candidate(_))
            && let Some(lost) = &mut self.election.lost
        {
            lost.rounds_left = lost.rounds_left.saturating_sub(1);
        }

        self.leader_change = self.leader().map(LeaderChange::Silent).or(self.leader_change);
        if !self.may_campaign() {
            // Forget the unresponsive leader, and wait for another member to be elected.
            if self.leader().is_some() || !matches!(self.role, RoleState::Follower(_)) {
                self.become_follower(self.term(), None);
            }
            self.draw_election_deadline();
        } else if self.is_quorum_alone() {
            self.become_candidate(false);
        } else {
            self.become_pre_candidate();
        }
    }

    /// Returns `true` if this member may start an election.
    ///
    /// The member must be a voter in the current configuration. While that configuration is
    /// uncommitted, being a voter in the previous one is enough, because the cluster may need a
    /// removed server until its removal is committed (thesis 4.2.2).
    ///
    /// A member must not start an election while a write to its disk has been pending for more than
    /// an election timeout (rule R15), or while it is missing entries that it lost to corruption.
    fn may_campaign(&self) -> bool {
        let uncommitted = self.history.current_index() > self.commit_index;
        let voted_before = || self.history.previous().is_some_and(|old| old.is_voter(self.id));
        let voter = self.membership().is_voter(self.id) || (uncommitted && voted_before());
        let disk_hangs = self
            .pending_writes
            .oldest_write_time()
            .is_some_and(|since| self.now - since > self.config.election_timeout);
        voter && !disk_hangs && self.removed.is_none() && self.last_lost_id.is_none()
    }

    /// Returns `true` if this member alone is a quorum, as in a cluster of one.
    fn is_quorum_alone(&self) -> bool {
        self.membership().is_quorum(|id| id == self.id)
    }

    /// Starts an election immediately and without a pre-vote, because the leader is transferring
    /// leadership to this member (thesis 3.10). A member that has just become a pre-candidate also
    /// accepts the request.
    pub(crate) fn on_timeout_now(&mut self, from: NodeId) {
        let invited = match &self.role {
            RoleState::Follower(follower) => follower.leader == Some(from),
            RoleState::PreCandidate(_) => true,
            RoleState::Candidate(_) | RoleState::Leader(_) => false,
        };
        if invited && self.may_campaign() {
            self.leader_change = Some(LeaderChange::Invited(from));
            self.become_candidate(true);
        }
    }

    /// Sends the outstanding vote requests and counts the votes. With a quorum, a pre-candidate
    /// becomes a candidate, and a candidate becomes the leader.
    pub(crate) fn advance_campaign(&mut self) {
        if let RoleState::PreCandidate(campaign) = &self.role
            && self.membership().is_quorum(|id| campaign.votes.get(&id) == Some(&true))
        {
            self.become_candidate(false);
        }
        self.count_own_vote();
        self.ask_for_votes();
        if let RoleState::Candidate(campaign) = &self.role
            && self.membership().is_quorum(|id| campaign.votes.get(&id) == Some(&true))
        {
            self.become_leader();
        }
    }

    /// Sends a vote or pre-vote request to every reachable voter that has not been asked yet.
    ///
    /// A candidate waits until its term, its own vote and its whole log are durable (rule R2). A
    /// pre-vote promises nothing, so it is sent immediately.
    fn ask_for_votes(&mut self) {
        let last_log_id = self.log.last_log_id();
        let (term, membership) = (self.term(), self.history.current());
        let (campaign, pre) = match &mut self.role {
            RoleState::PreCandidate(campaign) => (campaign, true),
            RoleState::Candidate(campaign) if self.pending_writes.is_durable(campaign.ready) => {
                (campaign, false)
            }
            RoleState::Candidate(_) | RoleState::Follower(_) | RoleState::Leader(_) => return,
        };
        for to in membership.all_voters() {
            let reached = can_send_to(&self.links, to);
            if to == self.id || !reached || !campaign.asked.insert(to) {
                continue;
            }
            let message = if pre {
                Message::PreVote(RequestVote { term: term.next(), last_log_id, transfer: false })
            } else {
                let transfer = campaign.transfer;
                Message::RequestVote(RequestVote { term, last_log_id, transfer })
            };
            self.outputs.push(Output::Send { to, message });
        }
    }

    /// Counts the candidate's vote for itself once that vote is durable (rule R2).
    fn count_own_vote(&mut self) {
        if let RoleState::Candidate(campaign) = &mut self.role
            && self.pending_writes.is_durable(campaign.ready)
        {
            campaign.votes.insert(self.id, true);
        }
    }

    // ---- voting --------------------------------------------------------------------------------

    /// Grants or rejects a request for a vote (paper, figure 2, `RequestVote`). The term rule has
    /// already run, so the request is for the current term.
    pub(crate) fn on_request_vote(&mut self, from: NodeId, request: RequestVote) {
        let rejection = self.find_vote_rejection(from, &request);
        if let Some(why) = rejection {
            self.record_vote_rejection(from, false, request, why);
        } else {
            // If `voted_for` is already set, this is a repeated request from the same candidate.
            if self.hard_state.voted_for.is_none() {
                self.hard_state.voted_for = Some(from);
                self.pending_writes.record_hard_state_change();
            }

            // Give the candidate time to win instead of competing with it.
            if matches!(self.role, RoleState::PreCandidate(_)) {
                self.become_follower(self.term(), None);
            }
            self.draw_election_deadline();
        }
        self.answer_vote(from, rejection);
    }

    /// Returns the reason to reject a vote or pre-vote, or `None` to grant it. `request.term` must
    /// be at least this member's term.
    ///
    /// The decision depends only on this member's term, vote and log. It ignores whether this
    /// member or the candidate is a voter, because this member's configuration may be outdated.
    fn find_vote_rejection(&self, from: NodeId, request: &RequestVote) -> Option<VoteRejection> {
        if request.term == self.term()
            && let Some(candidate) = self.hard_state.voted_for
            && candidate != from
        {
            return Some(VoteRejection::AlreadyVoted { candidate });
        }
        if !self.log.is_up_to_date(request.last_log_id) {
            return Some(VoteRejection::LogBehind { last_log_id: self.log.last_log_id() });
        }
        self.rejection_for_lost_entries(request.last_log_id)
    }

    pub(crate) fn reject_vote(&mut self, from: NodeId, request: RequestVote, why: VoteRejection) {
        self.record_vote_rejection(from, false, request, why);
        self.answer_vote(from, Some(why));
    }

    /// Responds to a vote request once this member's term and vote are durable (rule R2).
    fn answer_vote(&mut self, to: NodeId, rejection: Option<VoteRejection>) {
        let response = VoteResponse { term: self.term(), rejection };
        self.answer_when_durable(
            to,
            Message::RequestVoteResponse(response),
            self.pending_writes.hard_state(),
        );
    }

    pub(crate) fn on_vote_response(&mut self, from: NodeId, response: VoteResponse) {
        let RoleState::Candidate(campaign) = &mut self.role else { return };
        campaign.votes.insert(from, response.rejection.is_none());
        self.shorten_unwinnable_round();
    }

    /// Responds to a pre-vote. The response promises nothing, so it does not wait for the disk.
    pub(crate) fn on_pre_vote(&mut self, from: NodeId, request: RequestVote) {
        let rejection = if request.term < self.term() {
            Some(VoteRejection::StaleTerm)
        } else if !request.transfer
            && let Some(leader) = self.live_leader()
        {
            Some(VoteRejection::LeaderAlive { leader })
        } else {
            self.find_vote_rejection(from, &request)
        };
        let term = if rejection.is_none() { request.term } else { self.term() };

        // After granting a pre-vote, avoid a split vote with the sender: withdraw this member's own
        // pre-vote, or restart its short timeout.
        match &self.role {
            RoleState::PreCandidate(_)
                if rejection.is_none() && self.must_withdraw_for(from, &request) =>
            {
                self.become_follower(self.term(), None);
            }
            RoleState::Follower(_) if rejection.is_none() && self.election.quick => {
                self.draw_quick_election_deadline();
            }
            _ => {}
        }

        if let Some(why) = rejection {
            self.record_vote_rejection(from, true, request, why);
        }
        let message = Message::PreVoteResponse(VoteResponse { term, rejection });
        self.outputs.push(Output::Send { to: from, message });
    }

    /// Returns `true` if this pre-candidate must withdraw in favor of the pre-candidate `from`.
    ///
    /// Two simultaneous candidates could split the vote. To break the tie, the one whose log is
    /// less up to date withdraws. If the logs are equal, the lower term withdraws, and then the
    /// lower ID.
    fn must_withdraw_for(&self, from: NodeId, request: &RequestVote) -> bool {
        let own = (self.log.last_log_id(), self.term().next(), self.id);
        (request.last_log_id, request.term, from) > own
    }

    /// Records a pre-vote response. A grant counts only if it is for the term that this
    /// pre-candidate would start.
    pub(crate) fn on_pre_vote_response(&mut self, from: NodeId, response: VoteResponse) {
        let asked = self.term().next();
        let RoleState::PreCandidate(campaign) = &mut self.role else { return };
        if response.rejection.is_some() {
            campaign.votes.entry(from).or_insert(false);
        } else if response.term == asked {
            campaign.votes.insert(from, true);
        }
        self.shorten_unwinnable_round();
    }

    /// Returns `true` if a vote request must be rejected, without adopting its term, because the
    /// leader is alive (thesis 4.2.3). This is known as leader stickiness.
    pub(crate) fn must_reject_for_live_leader(&self, request: &RequestVote) -> bool {
        !request.transfer && request.term >= self.term() && self.live_leader().is_some()
    }

    pub(crate) fn reject_vote_for_live_leader(&mut self, from: NodeId, request: RequestVote) {
        if let Some(leader) = self.live_leader() {
            self.reject_vote(from, request, VoteRejection::LeaderAlive { leader });
        }
    }

    /// Returns the current leader if it is known to be alive: it is this member, or this member has
    /// heard from it within the election timeout (thesis 4.2.3).
    fn live_leader(&self) -> Option<NodeId> {
        let heard = self.now < self.election.heard + self.config.election_timeout;
        if heard || self.is_leader() { self.leader() } else { None }
    }

    /// Shortens the election timeout if this member can no longer win the current round. This
    /// applies only to quick elections, in which the old leader is known to be gone.
    fn shorten_unwinnable_round(&mut self) {
        let (RoleState::PreCandidate(campaign) | RoleState::Candidate(campaign)) = &self.role
        else {
            return;
        };
        if self.election.lost.is_none_or(|lost| lost.rounds_left == 0) {
            return;
        }
        if !self.membership().is_quorum(|id| self.may_yet_vote(campaign, id)) {
            let deadline = self.election.deadline;
            self.draw_quick_election_deadline();
            self.election.deadline = self.election.deadline.min(deadline);
        }
    }

    /// Returns `true` if the member `id` has granted its vote, or has not responded and is
    /// reachable.
    fn may_yet_vote(&self, campaign: &Campaign, id: NodeId) -> bool {
        match campaign.votes.get(&id) {
            Some(&granted) => granted,
            None => id == self.id || self.can_send_to(id),
        }
    }

    // ---- deadlines -----------------------------------------------------------------------------

    /// Picks a new random election deadline between T and 2 T from now, where T is the election
    /// timeout.
    ///
    /// "Election timeouts are chosen randomly from a fixed interval", so that split votes are rare
    /// and resolved quickly (paper, section 5.2).
    ///
    /// Each failed election adds another T, up to [`BACKOFF_MAX`] times. An election needs two
    /// fsyncs in sequence, first at the candidate and then at the voter. Without the backoff, no
    /// election would ever finish on disks that need longer than the timeout for them.
    pub(crate) fn draw_election_deadline(&mut self) {
        let timeout = self.config.election_timeout;
        let failed = match self.role {
            // A pre-vote does not wait for any disk, so it needs no backoff.
            RoleState::PreCandidate(_) => 0,
            _ => self.election.terms_without_leader.saturating_sub(1).min(BACKOFF_MAX),
        };
        let wait = (1 + failed) * timeout + self.random.below(timeout);
        self.election.deadline = self.now + wait.max(1);
        self.election.quick = false;
    }

    /// Restarts the election timeout after a message from the leader of this term.
    pub(crate) fn restart_election_timeout(&mut self) {
        self.election.heard = self.now;
        self.election.record_known_leader();
        self.draw_election_deadline();
    }

    /// Postpones a follower's election deadline to `until`. Further calls have no effect until the
    /// follower hears from a leader again.
    pub(crate) fn postpone_election_once(&mut self, until: Time) {
        if self.leader().is_some() && self.election.deadline < until && !self.election.was_postponed
        {
            self.election.deadline = until;
            self.election.was_postponed = true;
        }
    }

    /// Picks the first election deadline after startup. A single voter starts its election
    /// immediately and a member of a new cluster starts it soon, because neither has an existing
    /// leader to wait for.
    pub(crate) fn draw_first_deadline(&mut self) {
        if self.is_quorum_alone() {
            self.election.deadline = self.now;
        } else if self.term() == Term(0) && self.log.last_index() == Index(0) {
            self.draw_quick_election_deadline();
        } else {
            self.draw_election_deadline();
        }
    }

    /// Picks the deadline for a pre-vote or election round that starts now. In a quick election,
    /// the round lasts T/5 for the responses to arrive, plus up to T/5 of jitter, where T is the
    /// election timeout. Otherwise, the normal timeout applies.
    pub(crate) fn draw_round_deadline(&mut self) {
        if self.election.lost.is_some_and(|lost| lost.rounds_left > 0) {
            self.draw_quick_election_deadline();
            self.election.deadline = self.election.deadline + self.config.election_timeout / 5;
        } else {
            self.draw_election_deadline();
        }
    }

    /// Picks the election deadline after a pre-candidate, candidate or leader became a follower. In
    /// a quick election, this uses up one of the remaining rounds.
    pub(crate) fn draw_retry_deadline(&mut self) {
        match &mut self.election.lost {
            Some(lost) if lost.rounds_left > 0 => {
                lost.rounds_left -= 1;
                self.draw_quick_election_deadline();
            }
            _ => self.draw_election_deadline(),
        }
    }

    /// Picks a random election deadline within a fifth of the election timeout.
    fn draw_quick_election_deadline(&mut self) {
        let range = self.config.election_timeout / 5;
        self.election.deadline = self.now + 1 + self.random.below(range);
        self.election.quick = true;
    }

    /// Starts a quick election, because the process of the leader `peer` has exited.
    pub(crate) fn campaign_soon(&mut self, peer: NodeId) {
        self.election.lost = Some(LostLeader { peer, rounds_left: QUICK_ROUNDS });
        self.leader_change = Some(LeaderChange::Exited(peer));
        self.become_follower(self.term(), None);
        self.draw_quick_election_deadline();
    }

    pub(crate) const fn forget_lost_leader(&mut self) {
        self.election.lost = None;
    }
}
