//! Elections: candidates, votes and winners (paper, sections 5.2 and 5.4.1). A pre-vote comes
//! first, so that a member that could not win does not disturb the cluster (thesis 9.6).

use crate::interface::message::{Message, RequestVote, VoteRefusal, VoteResponse};
use crate::interface::output::Output;
use crate::interface::types::{Index, NodeId, Term, Time};
use crate::raft::Raft;
use crate::state::links::can_send_to;
use crate::state::role::{Campaign, RoleState};

/// Number of quick election rounds after a leader was lost.
const QUICK_ROUNDS: u32 = 5;

/// Number of failed elections after which the timeout grows no more.
const BACKOFF_MAX: u64 = 8;

/// Election deadline of this member, and the time when it last heard from its leader.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct ElectionTimer {
    pub(crate) deadline: Time,
    /// `true` if the deadline was drawn from the short range.
    quick: bool,
    /// Time when this term's leader last sent something.
    heard: Time,
    lost: Option<LostLeader>,
    /// Terms that have begun since this member last knew a leader.
    terms_without_leader: u64,
    /// The deadline was postponed since then.
    was_postponed: bool,
}

/// A leader whose process has ended: its connection broke and nothing listens at its address.
#[derive(Clone, Copy, Debug, Hash)]
struct LostLeader {
    peer: NodeId,
    rounds_left: u32,
}

impl ElectionTimer {
    pub(crate) const fn count_term(&mut self) {
        self.terms_without_leader += 1;
    }

    /// Records that there is a leader.
    pub(crate) const fn end_rounds(&mut self) {
        self.lost = None;
        self.terms_without_leader = 0;
        self.was_postponed = false;
    }

    /// Returns `true` if `peer` was the leader and its process is gone.
    pub(crate) fn has_lost_leader(&self, peer: NodeId) -> bool {
        self.lost.is_some_and(|lost| lost.peer == peer)
    }

    /// Replaces the id of the lost leader, for [`Raft::rename`].
    #[cfg(feature = "model-check")]
    pub(crate) fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        if let Some(lost) = &mut self.lost {
            lost.peer = names(lost.peer);
        }
    }
}

impl Raft {
    // ---- campaigning ---------------------------------------------------------------------------

    /// Starts an election or another round of one, because no leader was heard or a round did not
    /// end in time.
    pub(crate) fn on_election_timeout(&mut self) {
        if self.removed.is_some() || self.now < self.election.deadline {
            return;
        }
        if self.leader().is_none()
            && !self.pending_writes.is_durable(self.pending_writes.hard_state())
        {
            // This round has not failed: it waits for the own disk, as the next one would.
            return self.draw_election_deadline();
        }
        if let (RoleState::PreCandidate(_) | RoleState::Candidate(_), Some(lost)) =
            (&self.role, &mut self.election.lost)
        {
            lost.rounds_left = lost.rounds_left.saturating_sub(1);
        }
        if !self.may_campaign() {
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

    /// Returns `true` if this member may campaign. It must be a voter in the configuration in force
    /// or, while that is uncommitted and may be rolled back, in the one before: a removed server
    /// may be needed until the removal is committed (thesis 4.2.2). It may not campaign while its
    /// own disk hangs (rule R15), nor while its log lacks lost entries.
    fn may_campaign(&self) -> bool {
        let uncommitted = self.history.current_index() > self.commit_index;
        let voted_before = || self.history.previous().is_some_and(|old| old.is_voter(self.id));
        let voter = self.membership().is_voter(self.id) || (uncommitted && voted_before());
        let disk_hangs = self
            .pending_writes
            .oldest_write_time()
            .is_some_and(|since| self.now - since > self.config.election_timeout);
        voter && !disk_hangs && self.removed.is_none() && self.lost_through.is_none()
    }

    /// Returns `true` if this member alone is a quorum, as in a cluster of one.
    fn is_quorum_alone(&self) -> bool {
        self.membership().is_quorum(|id| id == self.id)
    }

    /// Campaigns because the leader asked this member to take over: without pre-vote and without
    /// waiting (thesis 3.10). A member that has just started a pre-vote accepts this too.
    pub(crate) fn on_timeout_now(&mut self, from: NodeId) {
        let invited = match &self.role {
            RoleState::Follower(follower) => follower.leader == Some(from),
            RoleState::PreCandidate(_) => true,
            RoleState::Candidate(_) | RoleState::Leader(_) => false,
        };
        if invited && self.may_campaign() {
            self.become_candidate(true);
        }
    }

    /// Sends outstanding requests for votes, counts the votes, and proceeds when there is a quorum.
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

    /// Sends requests for votes, only when the term, the candidate's own vote and its whole log are
    /// durable (rule R2). A pre-vote promises nothing and is sent at once.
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

    /// Counts the candidate's vote for itself, only once that vote is durable (rule R2).
    fn count_own_vote(&mut self) {
        if let RoleState::Candidate(campaign) = &mut self.role
            && self.pending_writes.is_durable(campaign.ready)
        {
            campaign.votes.insert(self.id, true);
        }
    }

    // ---- voting --------------------------------------------------------------------------------

    pub(crate) fn on_request_vote(&mut self, from: NodeId, request: RequestVote) {
        let refusal = self.find_vote_refusal(from, &request);
        if refusal.is_none() {
            if self.hard_state.voted_for.is_none() {
                self.hard_state.voted_for = Some(from);
                self.pending_writes.record_hard_state_change();
            }
            if matches!(self.role, RoleState::PreCandidate(_)) {
                self.become_follower(self.term(), None);
            }
            self.draw_election_deadline();
        }
        if let Some(why) = refusal {
            self.record_vote_refusal(from, false, request, why);
        }
        self.answer_vote(from, refusal);
    }

    /// Returns the reason to refuse a vote or pre-vote, or `None` to grant it. `request.term` must
    /// not be below this member's own term. Only term, vote and log count, not this member's role
    /// or membership, because its knowledge of the configuration may be the older one.
    fn find_vote_refusal(&self, from: NodeId, request: &RequestVote) -> Option<VoteRefusal> {
        if request.term == self.term()
            && let Some(candidate) = self.hard_state.voted_for.filter(|&id| id != from)
        {
            return Some(VoteRefusal::AlreadyVoted { candidate });
        }
        let last_log_id = self.log.last_log_id();
        let behind = !self.log.is_up_to_date(request.last_log_id);
        if behind {
            return Some(VoteRefusal::LogBehind { last_log_id });
        }
        self.refusal_for_lost_entries(request.last_log_id)
    }

    pub(crate) fn refuse_vote(&mut self, from: NodeId, request: RequestVote, why: VoteRefusal) {
        self.record_vote_refusal(from, false, request, why);
        self.answer_vote(from, Some(why));
    }

    /// Answers a request for a vote. The answer waits until this member's term and vote are durable
    /// (rule R2).
    fn answer_vote(&mut self, to: NodeId, refusal: Option<VoteRefusal>) {
        let response = VoteResponse { term: self.term(), refusal };
        self.answer_when_durable(
            to,
            Message::RequestVoteResponse(response),
            self.pending_writes.hard_state(),
        );
    }

    pub(crate) fn on_vote_response(&mut self, from: NodeId, response: VoteResponse) {
        let RoleState::Candidate(campaign) = &mut self.role else { return };
        campaign.votes.insert(from, response.refusal.is_none());
        self.shorten_lost_round();
    }

    /// Answers a pre-vote, which promises nothing. A pre-candidate may withdraw in favour of the
    /// sender.
    pub(crate) fn on_pre_vote(&mut self, from: NodeId, request: RequestVote) {
        let refusal = if request.term < self.term() {
            Some(VoteRefusal::StaleTerm)
        } else if let Some(leader) = self.live_leader().filter(|_| !request.transfer) {
            Some(VoteRefusal::LeaderAlive { leader })
        } else {
            self.find_vote_refusal(from, &request)
        };
        let term = if refusal.is_none() { request.term } else { self.term() };
        match &self.role {
            RoleState::PreCandidate(_)
                if refusal.is_none() && self.must_withdraw_for(from, &request) =>
            {
                self.become_follower(self.term(), None);
            }
            RoleState::Follower(_) if refusal.is_none() && self.election.quick => {
                self.draw_quick_election_deadline();
            }
            _ => {}
        }
        if let Some(why) = refusal {
            self.record_vote_refusal(from, true, request, why);
        }
        let message = Message::PreVoteResponse(VoteResponse { term, refusal });
        self.outputs.push(Output::Send { to: from, message });
    }

    /// Returns `true` if this pre-candidate must withdraw in favour of another one. Two that ask at
    /// once would split the votes and neither would win, so the one with the shorter log withdraws,
    /// and among equals the one with the lower id.
    fn must_withdraw_for(&self, from: NodeId, request: &RequestVote) -> bool {
        let own = (self.log.last_log_id(), self.term().next(), self.id);
        (request.last_log_id, request.term, from) > own
    }

    pub(crate) fn on_pre_vote_response(&mut self, from: NodeId, response: VoteResponse) {
        let asked = self.term().next();
        let RoleState::PreCandidate(campaign) = &mut self.role else { return };
        if response.refusal.is_some() {
            campaign.votes.entry(from).or_insert(false);
        } else if response.term == asked {
            campaign.votes.insert(from, true);
        }
        self.shorten_lost_round();
    }

    /// Returns `true` if a request for a vote must be refused, and its term ignored, because the
    /// leader is alive (thesis 4.2.3).
    pub(crate) fn must_refuse_for_live_leader(&self, request: &RequestVote) -> bool {
        !request.transfer && request.term >= self.term() && self.live_leader().is_some()
    }

    pub(crate) fn refuse_vote_for_live_leader(&mut self, from: NodeId, request: RequestVote) {
        if let Some(leader) = self.live_leader() {
            self.refuse_vote(from, request, VoteRefusal::LeaderAlive { leader });
        }
    }

    /// Returns the current leader if it is this member, or sent something within T (thesis 4.2.3).
    fn live_leader(&self) -> Option<NodeId> {
        let heard = self.now < self.election.heard + self.config.election_timeout;
        self.leader().filter(|_| heard || self.is_leader())
    }

    /// Shortens an election round that this candidate can no longer win, if the old leader is known
    /// to be gone.
    fn shorten_lost_round(&mut self) {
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

    fn may_yet_vote(&self, campaign: &Campaign, id: NodeId) -> bool {
        let answer = campaign.votes.get(&id).copied();
        answer.unwrap_or_else(|| id == self.id || self.can_send_to(id))
    }

    // ---- deadlines -----------------------------------------------------------------------------

    /// Draws a new election deadline: "Election timeouts are chosen randomly from a fixed
    /// interval", here T to 2 T, so that split votes are rare and resolved quickly (paper, section
    /// 5.2). Each failed election adds T, because its two syncs in a row may take longer than that.
    pub(crate) fn draw_election_deadline(&mut self) {
        let timeout = self.config.election_timeout;
        let failed = match self.role {
            // A pre-vote needs no disk.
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
        self.election.end_rounds();
        self.draw_election_deadline();
    }

    /// Lets a follower wait for its leader until this time, once for each silence.
    pub(crate) fn postpone_election_once(&mut self, until: Time) {
        if self.leader().is_some() && self.election.deadline < until && !self.election.was_postponed
        {
            self.election.deadline = until;
            self.election.was_postponed = true;
        }
    }

    /// Draws the first election deadline after a start. It is short in a new cluster and for a
    /// single voter, because neither has a leader to wait for.
    pub(crate) fn draw_first_deadline(&mut self) {
        if self.is_quorum_alone() {
            self.election.deadline = self.now;
        } else if self.term() == Term(0) && self.log.last_index() == Index(0) {
            self.draw_quick_election_deadline();
        } else {
            self.draw_election_deadline();
        }
    }

    /// Draws the deadline of an election round: the usual timeout or, if a leader is known to be
    /// gone, enough time for an answer plus jitter.
    pub(crate) fn draw_round_deadline(&mut self) {
        if self.election.lost.is_some_and(|lost| lost.rounds_left > 0) {
            self.draw_quick_election_deadline();
            self.election.deadline = self.election.deadline + self.config.election_timeout / 5;
        } else {
            self.draw_election_deadline();
        }
    }

    /// Draws the election deadline after a candidate or leader became a follower. If a leader is
    /// known to be gone, this uses up one quick round.
    pub(crate) fn draw_retry_deadline(&mut self) {
        match &mut self.election.lost {
            Some(lost) if lost.rounds_left > 0 => {
                lost.rounds_left -= 1;
                self.draw_quick_election_deadline();
            }
            _ => self.draw_election_deadline(),
        }
    }

    fn draw_quick_election_deadline(&mut self) {
        let range = self.config.election_timeout / 5;
        self.election.deadline = self.now + 1 + self.random.below(range);
        self.election.quick = true;
    }

    /// Shortens the election timeout because the process of the leader `peer` has ended.
    pub(crate) fn campaign_soon(&mut self, peer: NodeId) {
        self.election.lost = Some(LostLeader { peer, rounds_left: QUICK_ROUNDS });
        self.become_follower(self.term(), None);
        self.draw_quick_election_deadline();
    }

    pub(crate) const fn forget_lost_leader(&mut self) {
        self.election.lost = None;
    }
}
