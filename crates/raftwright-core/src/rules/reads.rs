//! Linearizable reads without log entries (thesis 6.4). A leader notes its commit index and has a
//! quorum confirm that it still leads. Then any state machine that has applied everything up to
//! that index may answer.
//!
//! Every `AppendEntries` carries the number of the newest round, and every answer repeats the
//! newest number that arrived on its connection. So no message that was sent before a read arrived
//! can confirm it. Reads that arrive during a round wait for the next one.

use alloc::vec::Vec;

use crate::interface::message::{Message, ReadIndex, ReadIndexResponse, ReadRefused};
use crate::interface::output::Output;
use crate::interface::types::{Index, NodeId, Term};
use crate::raft::Raft;
use crate::state::refusals::RefusedRequest;
use crate::state::role::{Leader, RoleState};

/// All linearizable reads that are not answered yet.
#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct PendingReads {
    /// Term and leader that the reads depend on. When either changes, the reads are refused.
    leadership: Option<(Term, NodeId)>,
    /// Number of the newest round. No number is used twice, not even in a later term.
    pub(crate) round: u64,
    /// Reads that wait for the next round.
    waiting: Vec<ReadRequester>,
    /// Reads of the current round; empty if there is none.
    in_round: Vec<ReadRequester>,
    /// Commit index noted for the current round.
    index: Index,
    /// Reads that a follower forwards to its leader, oldest first.
    forwarded: Vec<ReadBatch>,
    /// Number of the last request to the leader.
    last_request: u64,
}

/// Sender of a linearizable read, which gets the answer: a client of this member, or a peer.
#[derive(Clone, Copy, Debug, Hash)]
enum ReadRequester {
    /// The caller, with its own number for the read.
    Local(u64),
    /// A peer, with its own number for the read.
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

    /// Replaces the ids of members in the pending reads, for [`Raft::rename`].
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
    // ---- requested ------------------------------------------------------------------------------

    pub(crate) fn on_read(&mut self, requests: Vec<u64>) {
        let why = match self.leader() {
            Some(leader) if leader == self.id => match self.handing_over() {
                Some(to) => ReadRefused::HandingOver { to },
                None => {
                    return self
                        .reads
                        .waiting
                        .extend(requests.into_iter().map(ReadRequester::Local));
                }
            },
            Some(leader) if self.links.get(&leader).is_some_and(|link| link.up) => {
                self.reads.last_request += 1;
                let number = self.reads.last_request;
                return self.reads.forwarded.push(ReadBatch { number, requests, sent: false });
            }
            leader => ReadRefused::NotLeader { leader },
        };
        self.refuse_reads(&requests, why);
    }

    pub(crate) fn on_read_index(&mut self, from: NodeId, asked: ReadIndex) {
        let origin = ReadRequester::Peer(from, asked.request);
        match self.handing_over() {
            Some(to) => self.refuse_read(origin, ReadRefused::HandingOver { to }),
            None if self.is_confirmed_by_request(from) => {
                self.answer_read(from, asked.request, Ok(self.commit_index));
            }
            None if self.is_leader() => self.reads.waiting.push(origin),
            None => self.refuse_read(origin, ReadRefused::NotLeader { leader: self.leader() }),
        }
    }

    /// Returns `true` if this leader needs no round for the reads of a peer, because the two are a quorum. The peer
    /// has sent its request in this term after those reads began, which proves as much as its answer to a round would.
    fn is_confirmed_by_request(&self, from: NodeId) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        self.commit_index >= leader.term_start
            && self.membership().is_quorum(|id| id == self.id || id == from)
    }

    /// Handles the leader's answer to a follower's [`ReadIndex`]. The returned commit index also
    /// applies here, as far as the own log is known to equal the leader's.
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
            Err(why) => return self.refuse_reads(&batch.requests, why),
        };
        self.learn_leader_commit(index);
        let ready = batch.requests.into_iter().map(|request| Output::ReadReady { request, index });
        self.outputs.extend(ready);
    }

    // ---- confirmed ------------------------------------------------------------------------------

    pub(crate) fn advance_reads(&mut self) {
        let leadership = self.leader().map(|leader| (self.term(), leader));
        if leadership != self.reads.leadership {
            self.reads.leadership = leadership;
            self.refuse_all_reads();
        }
        self.end_read_round();
        self.begin_read_round();
        self.end_read_round();
        self.forward_reads_to_leader();
    }

    /// Starts a round of messages in which a quorum confirms the leader for linearizable reads.
    /// Reads wait until an entry of the leader's own term is committed, because before that a
    /// leader does not know what is committed (thesis 6.4, step 1).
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

    /// Answers the linearizable reads of a round once a quorum has confirmed the leader. None of
    /// these members had a later term when it answered, so no later leader had committed anything
    /// when the round began.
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

    fn is_confirmed(&self, leader: &Leader) -> bool {
        let round = self.reads.round;
        let answered = |id| leader.peers().get(&id).is_some_and(|peer| peer.round >= round);
        self.membership().is_quorum(|id| id == self.id || answered(id))
    }

    fn forward_reads_to_leader(&mut self) {
        let RoleState::Follower(follower) = &self.role else { return };
        let term = self.term();
        // R1: the message contains the term, which must be durable.
        let may_send = self.pending_writes.durable_term() >= term;
        let Some(to) = follower.leader.filter(|&id| may_send && self.can_send_to(id)) else {
            return;
        };
        for batch in self.reads.forwarded.iter_mut().filter(|batch| !batch.sent) {
            batch.sent = true;
            let message = Message::ReadIndex(ReadIndex { term, request: batch.number });
            self.outputs.push(Output::Send { to, message });
        }
    }

    // ---- refused --------------------------------------------------------------------------------

    /// Refuses all pending linearizable reads because the leadership ended. Reads change nothing,
    /// so each may be repeated elsewhere.
    fn refuse_all_reads(&mut self) {
        let why = ReadRefused::NotLeader { leader: self.leader() };
        let mut origins = core::mem::take(&mut self.reads.in_round);
        origins.append(&mut self.reads.waiting);
        for origin in origins {
            self.refuse_read(origin, why);
        }
        for batch in core::mem::take(&mut self.reads.forwarded) {
            self.refuse_reads(&batch.requests, why);
        }
    }

    /// Drops the reads that a peer sent on a closed connection, and refuses those that were sent to
    /// the leader on a closed connection (rule R13).
    pub(crate) fn drop_disconnected_reads(&mut self, peer: NodeId, inbound: bool) {
        let others =
            |origin: &ReadRequester| !matches!(origin, ReadRequester::Peer(id, _) if *id == peer);
        if inbound {
            self.reads.waiting.retain(others);
            self.reads.in_round.retain(others);
        } else if self.leader() == Some(peer) {
            let why = ReadRefused::NotLeader { leader: Some(peer) };
            for batch in core::mem::take(&mut self.reads.forwarded) {
                self.refuse_reads(&batch.requests, why);
            }
        }
    }

    fn refuse_reads(&mut self, requests: &[u64], why: ReadRefused) {
        let refused = |&request| Output::ReadRefused { request, why };
        self.outputs.extend(requests.iter().map(refused));
    }

    fn refuse_read(&mut self, origin: ReadRequester, why: ReadRefused) {
        match origin {
            ReadRequester::Local(request) => self.refuse_reads(&[request], why),
            ReadRequester::Peer(to, request) => self.answer_read(to, request, Err(why)),
        }
    }

    pub(crate) fn answer_read(
        &mut self,
        to: NodeId,
        request: u64,
        result: Result<Index, ReadRefused>,
    ) {
        if let Err(why) = result {
            self.record_refusal(to, RefusedRequest::Read { why });
        }
        let response = ReadIndexResponse { term: self.term(), request, result };
        self.answer_when_durable(
            to,
            Message::ReadIndexResponse(response),
            self.pending_writes.hard_state(),
        );
    }
}
