//! Linearizable reads that write nothing to the log, known as ReadIndex (thesis 6.4).
//!
//! A leader cannot simply read its own state machine, because it may have been deposed without
//! knowing it. It therefore notes its commit index, and then has a quorum confirm that it is still
//! the leader. After that, any member may serve the read once it has applied the log up to the
//! noted index.
//!
//! A confirmation counts only if it responds to a message that was sent after the read arrived. To
//! ensure this, the leader numbers its *read rounds*. Every `AppendEntries` carries the latest
//! round number, and every response echoes the latest number received on its connection. For
//! example, with three voters:
//!
//! 1. Read A arrives while the commit index is 12. The leader starts round 4 and sends heartbeats.
//! 2. A delayed response for round 3 arrives. It confirms nothing.
//! 3. Read B arrives. Round 4 started before B, so B must wait for round 5.
//! 4. A response for round 4 arrives, which makes a quorum together with the leader. A is ready at
//!    index 12, and round 5 starts.
//!
//! A follower sends [`ReadIndex`] to the leader, and serves the read itself once it has applied the
//! returned index.

use alloc::vec::Vec;

use crate::interface::message::{Message, ReadIndex, ReadIndexResponse, ReadRejected};
use crate::interface::output::Output;
use crate::interface::types::{Index, NodeId, Term};
use crate::raft::Raft;
use crate::state::rejections::RejectedRequest;
use crate::state::role::{Leader, RoleState};

/// The linearizable reads that are waiting for their read index.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct PendingReads {
    /// The term and leader under which the reads were accepted. If either changes, the reads are
    /// rejected.
    leadership: Option<(Term, NodeId)>,
    /// Number of the latest read round. Numbers are never reused, not even in a later term.
    pub(crate) round: u64,
    /// Reads that wait for the next round.
    waiting: Vec<ReadRequester>,
    /// Reads that the current round confirms. Empty if no round is in progress.
    in_round: Vec<ReadRequester>,
    /// The commit index at the start of the current round.
    index: Index,
    /// Reads that a follower forwards to its leader, oldest first.
    forwarded: Vec<ReadBatch>,
    /// Number of the latest `ReadIndex` request to the leader.
    last_request: u64,
}

/// Who is waiting for the result of a linearizable read.
#[derive(Clone, Copy, Debug, Hash)]
enum ReadRequester {
    /// A client of this member, with the number that the caller gave to the read.
    Local(u64),
    /// A peer, with the number of its `ReadIndex` request.
    Peer(NodeId, u64),
}

/// Linearizable reads that a follower sends to its leader as one request.
#[derive(Clone, Debug, Hash)]
struct ReadBatch {
    number: u64,
    requests: Vec<u64>,
    sent: bool,
}

impl PendingReads {
    pub(crate) const fn is_round_pending(&self) -> bool {
        !self.in_round.is_empty()
    }

    /// Replaces the member IDs in the pending reads, for [`Raft::rename`].
    #[cfg(feature = "model-check")]
    pub(crate) fn rename(&mut self, names: &dyn Fn(NodeId) -> NodeId) {
        let Self {
            leadership,
            round: _,
            waiting,
            in_round,
            index: _,
            forwarded: _,
            last_request: _,
        } = self;
        *leadership = leadership.map(|(term, leader)| (term, names(leader)));
        for origin in waiting.iter_mut().chain(in_round) {
            if let ReadRequester::Peer(id, _) = origin {
                *id = names(*id);
            }
        }
    }
}

impl Raft {
    // ---- accepting reads -----------------------------------------------------------------------

    /// Handles reads from this member's own clients. A leader queues them for the next round, and a
    /// follower forwards them to its leader.
    pub(crate) fn on_read(&mut self, requests: Vec<u64>) {
        let why = match self.leader() {
            Some(leader) if leader == self.id => match self.handing_over() {
                Some(to) => ReadRejected::HandingOver { to },
                None => {
                    self.reads.waiting.extend(requests.into_iter().map(ReadRequester::Local));
                    return;
                }
            },
            Some(leader) if self.links.get(&leader).is_some_and(|link| link.up) => {
                self.reads.last_request += 1;
                let number = self.reads.last_request;
                self.reads.forwarded.push(ReadBatch { number, requests, sent: false });
                return;
            }
            leader => ReadRejected::NotLeader { leader },
        };
        self.reject_reads(&requests, why);
    }

    /// Handles a peer's request for the read index.
    pub(crate) fn on_read_index(&mut self, from: NodeId, asked: ReadIndex) {
        let origin = ReadRequester::Peer(from, asked.request);
        match self.handing_over() {
            Some(to) => self.reject_read(origin, ReadRejected::HandingOver { to }),
            None if self.is_confirmed_by_request(from) => {
                self.answer_read(from, asked.request, Ok(self.commit_index));
            }
            None if self.is_leader() => self.reads.waiting.push(origin),
            None => self.reject_read(origin, ReadRejected::NotLeader { leader: self.leader() }),
        }
    }

    /// Returns `true` if the leader can respond to a `ReadIndex` from the peer `from` without a
    /// round, because the two of them form a quorum.
    ///
    /// The peer sent the request in the current term, after its reads began. The request therefore
    /// confirms the leader just as a response to a round would.
    fn is_confirmed_by_request(&self, from: NodeId) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        self.commit_index >= leader.term_start
            && self.membership().is_quorum(|id| id == self.id || id == from)
    }

    /// Handles the leader's response to this follower's [`ReadIndex`]. The returned index is
    /// committed, so the follower also advances its commit index as far as its log is verified.
    pub(crate) fn on_read_response(&mut self, from: NodeId, response: ReadIndexResponse) {
        let RoleState::Follower(follower) = &self.role else { return };
        let answered = |batch: &ReadBatch| batch.number == response.request && batch.sent;
        let Some(at) = self.reads.forwarded.iter().position(answered) else { return };
        if follower.leader != Some(from) {
            return;
        }
        let batch = self.reads.forwarded.remove(at);
        let index = match response.result {
            Ok(index) => index,
            Err(why) => return self.reject_reads(&batch.requests, why),
        };
        self.learn_leader_commit(index);
        let ready = batch.requests.into_iter().map(|request| Output::ReadReady { request, index });
        self.outputs.extend(ready);
    }

    // ---- confirming reads ----------------------------------------------------------------------

    /// Finishes and starts read rounds on a leader, and sends the waiting reads to the leader on a
    /// follower.
    pub(crate) fn advance_reads(&mut self) {
        let leadership = self.leader().map(|leader| (self.term(), leader));
        if leadership != self.reads.leadership {
            self.reads.leadership = leadership;
            self.reject_all_reads();
        }

        self.end_read_round();
        self.begin_read_round();
        // If the leader is the only voter, the new round is already confirmed.
        self.end_read_round();
        self.forward_reads_to_leader();
    }

    /// Starts a read round for the waiting reads, unless a round is already in progress.
    ///
    /// A new leader does not know which entries are committed until it has committed an entry of
    /// its own term, so reads wait for that first (thesis 6.4, step 1).
    fn begin_read_round(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        let too_early = self.commit_index < leader.term_start;
        let reads = &mut self.reads;
        if too_early || reads.is_round_pending() || reads.waiting.is_empty() {
            return;
        }
        reads.round += 1;
        reads.in_round = core::mem::take(&mut reads.waiting);
        reads.index = self.commit_index;
    }

    /// Releases the reads of the current round once a quorum has confirmed the round.
    ///
    /// No member of that quorum was in a later term when it responded. Therefore, no later leader
    /// can have committed anything before the round began.
    fn end_read_round(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        if !self.reads.is_round_pending() || !self.is_confirmed(leader) {
            return;
        }
        let index = self.reads.index;
        for origin in core::mem::take(&mut self.reads.in_round) {
            match origin {
                ReadRequester::Local(request) => {
                    self.outputs.push(Output::ReadReady { request, index })
                }
                ReadRequester::Peer(to, request) => self.answer_read(to, request, Ok(index)),
            }
        }
    }

    /// Returns `true` if a quorum has responded to the current read round.
    fn is_confirmed(&self, leader: &Leader) -> bool {
        let round = self.reads.round;
        let answered = |id| leader.peers().get(&id).is_some_and(|peer| peer.round >= round);
        self.membership().is_quorum(|id| id == self.id || answered(id))
    }

    fn forward_reads_to_leader(&mut self) {
        let RoleState::Follower(follower) = &self.role else { return };
        let term = self.term();
        // The request contains the term, so the term must be durable first (rule R1).
        let may_send = self.pending_writes.durable_term() >= term;
        let Some(to) = follower.leader else { return };
        if !may_send || !self.can_send_to(to) {
            return;
        }
        for batch in self.reads.forwarded.iter_mut().filter(|batch| !batch.sent) {
            batch.sent = true;
            let message = Message::ReadIndex(ReadIndex { term, request: batch.number });
            self.outputs.push(Output::Send { to, message });
        }
    }

    // ---- rejecting reads -----------------------------------------------------------------------

    /// Rejects all pending reads because the term or the leader changed. Reads change nothing, so
    /// clients can safely retry them.
    fn reject_all_reads(&mut self) {
        let why = ReadRejected::NotLeader { leader: self.leader() };
        let mut origins = core::mem::take(&mut self.reads.in_round);
        origins.append(&mut self.reads.waiting);
        for origin in origins {
            self.reject_read(origin, why);
        }
        for batch in core::mem::take(&mut self.reads.forwarded) {
            self.reject_reads(&batch.requests, why);
        }
    }

    /// Cleans up the reads that depended on a closed connection with `peer` (rule R13).
    ///
    /// If the connection was inbound, the peer's reads are dropped, because they can no longer be
    /// answered. If it was the outbound connection to the leader, the forwarded reads are rejected.
    pub(crate) fn drop_disconnected_reads(&mut self, peer: NodeId, inbound: bool) {
        let others =
            |origin: &ReadRequester| !matches!(origin, ReadRequester::Peer(id, _) if *id == peer);
        if inbound {
            self.reads.waiting.retain(others);
            self.reads.in_round.retain(others);
        } else if self.leader() == Some(peer) {
            let why = ReadRejected::NotLeader { leader: Some(peer) };
            for batch in core::mem::take(&mut self.reads.forwarded) {
                self.reject_reads(&batch.requests, why);
            }
        }
    }

    fn reject_reads(&mut self, requests: &[u64], why: ReadRejected) {
        let rejected = |&request| Output::ReadRejected { request, why };
        self.outputs.extend(requests.iter().map(rejected));
    }

    fn reject_read(&mut self, origin: ReadRequester, why: ReadRejected) {
        match origin {
            ReadRequester::Local(request) => self.reject_reads(&[request], why),
            ReadRequester::Peer(to, request) => self.answer_read(to, request, Err(why)),
        }
    }

    /// Responds to a peer's `ReadIndex` once the current term is durable (rule R1).
    pub(crate) fn answer_read(
        &mut self,
        to: NodeId,
        request: u64,
        result: Result<Index, ReadRejected>,
    ) {
        if let Err(why) = result {
            self.record_rejection(to, RejectedRequest::Read { why });
        }
        let response = ReadIndexResponse { term: self.term(), request, result };
        self.answer_when_durable(
            to,
            Message::ReadIndexResponse(response),
            self.pending_writes.hard_state(),
        );
    }
}
