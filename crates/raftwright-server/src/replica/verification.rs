//! Compares the members' state hashes, and resyncs a member whose state is wrong.
//!
//! Identical logs should produce identical states, but a nondeterministic state machine or
//! undetected corruption can break that. The leader therefore compares the hashes of all members'
//! states at one index, periodically or on request. A *resync* replaces a wrong state with a
//! snapshot from the leader.
//!
//! # Example
//!
//! 1. The last index in the leader's log is 500. The leader asks n1 (itself), n2 and n3 for the
//!    hash of their state at index 500. The request is sent before any later entry can be
//!    committed, so no member has applied beyond that index.
//! 2. Each member pauses applying at index 500, copies its state, and hashes the copy on another
//!    thread.
//! 3. n1 and n2 report the same hash, and n3 reports a different one. The leader appends this
//!    result to the log.
//! 4. n3 stops serving when it applies the result. It stops again after every restart, but keeps
//!    its ID, its vote and its log.
//! 5. An operator runs `raft member resync` for n3. The leader sends a new snapshot, and n3
//!    installs it and serves again.
//!
//! Unlike the result, the hash request is not a log entry. A member that replays its log therefore
//! does not have to compute any hashes.

use std::collections::BTreeMap;

use raftwright_core::{Index, LogId, NodeId, Snapshot, Time};
use raftwright_log::Kind;
use raftwright_protocol::verification::{HashAnswer, StateHash, Verdict, Verification};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, ClientId, Outcome, Reason, Refusal, Request, UserId, fill};

use super::proposals::{EntryHeader, QueuedRequest};
use super::{Divergence, Forward, FrozenState, Origin, Replica, URGENT};
use crate::state_machine::Persistence;

/// After the leader has computed its own hash, it waits for the other members for this multiple of
/// the time that it needed, plus [`WAIT_MIN_MS`].
const WAIT_FACTOR: u64 = 3;
const WAIT_MIN_MS: u64 = 10_000;

/// Maximum number of state copies that may be waiting to be hashed. Each copy holds on to memory.
const HASHING_MAX: usize = 2;

/// Tracks the state hash comparisons and the resyncs at one member.
#[derive(Debug, Default)]
pub(super) struct Verifier {
    /// Time of the last comparison that this member knows of. Initially the time of startup.
    last: Time,
    /// Clients that wait for the next comparison.
    requesters: Vec<Origin>,
    /// The comparison that this leader is running.
    round: Option<Round>,
    resyncs: BTreeMap<NodeId, Resync>,
    /// Pending request for this member's hash at an index. No later entry is applied until the
    /// state has been copied.
    pub(super) hash_request: Option<(Index, Origin)>,
    /// The hash request for which the running job copies the state.
    pub(super) capturing: Option<Origin>,
    /// Hash requests whose state copies are being hashed on another thread, oldest first.
    hashing: Vec<Origin>,
    /// Index at which this member's state was last found to differ from another member's.
    pub(super) differs_at: Option<Index>,
}

/// One comparison of state hashes, as tracked by the leader.
#[derive(Debug)]
struct Round {
    /// Log index at which the states are compared.
    index: Index,
    /// Request number shared by all hash requests of this round.
    number: u64,
    began: Time,
    /// Deadline for the other members' responses. `None` until the leader has its own hash, and
    /// again after the wait is over.
    deadline: Option<Time>,
    /// Whether the result has been proposed as a log entry.
    is_proposed: bool,
    /// The response of each member, or `None` if it is still outstanding.
    answers: BTreeMap<NodeId, Option<HashAnswer>>,
    clients: Vec<Origin>,
}

/// One resync, as tracked by the leader.
#[derive(Debug)]
struct Resync {
    /// Index of an entry that the stopped member does not have. The snapshot must cover this entry,
    /// because the member installs only a snapshot that is newer than its log.
    after: Index,
    is_sent: bool,
    clients: Vec<Origin>,
}

impl Verifier {
    pub(super) fn new(now: Time) -> Self {
        Self { last: now, ..Self::default() }
    }

    /// Returns `true` if this member is neither running a comparison nor hashing its own state.
    pub(super) const fn is_idle(&self) -> bool {
        let is_hashing = self.capturing.is_some() || !self.hashing.is_empty();
        self.round.is_none() && self.hash_request.is_none() && !is_hashing
    }

    /// Records a member's response for the current comparison. Only its first response counts.
    pub(super) fn note_answer(&mut self, from: NodeId, answer: HashAnswer) {
        if let Some(slot) = self.round.as_mut().and_then(|round| round.answers.get_mut(&from)) {
            slot.get_or_insert(answer);
        }
    }
}

impl Replica {
    // ---- the hash of this member ----------------------------------------------------------------

    /// Handles a request for the hash of the state at `index`. If an earlier request is still
    /// pending, that request is rejected.
    pub(super) fn handle_hash_request(&mut self, now: Time, origin: Origin, index: Index) {
        if let Some((_, earlier)) = self.verifier.hash_request.replace((index, origin)) {
            self.refuse_hash(now, earlier, "superseded by a newer hash request");
        }
    }

    /// Returns `true` if the state machine has reached the index of the pending hash request.
    pub(super) fn is_at_wanted_hash(&self) -> bool {
        self.verifier.hash_request.is_some_and(|(index, _)| index <= self.machine.applied())
    }

    /// Returns `true` if the state can be copied for the pending hash request. A database has to
    /// commit before it is copied, which requires the applied entries to be durable in the log.
    fn can_capture(&self) -> bool {
        let is_durable = self.raft.durable_index() >= self.machine.applied();
        self.is_at_wanted_hash() && (self.persistence() != Persistence::Database || is_durable)
    }

    /// Returns the position at which the next job must copy the state for hashing, if any. Rejects
    /// a hash request that cannot be served.
    pub(super) fn prepare_hash(&mut self, now: Time) -> Option<Snapshot> {
        // `use_frozen_state` normally clears `capturing`. If it is still set, the job's result was
        // discarded.
        if let Some(origin) = self.verifier.capturing.take() {
            self.refuse_hash(now, origin, "a snapshot replaced the state before it was hashed");
        }
        if !self.can_capture() {
            return None;
        }

        let (index, origin) = self.verifier.hash_request.take()?;
        if self.verifier.hashing.len() >= HASHING_MAX {
            self.refuse_hash(now, origin, "still busy with earlier hash requests");
            return None;
        }
        let position = self.applied_position().filter(|position| position.at.index == index);
        match position {
            Some(_) => self.verifier.capturing = Some(origin),
            None => {
                self.refuse_hash(now, origin, "already applied entries beyond the requested index")
            }
        }
        position
    }

    /// Passes a copy of the state to the driver, to be hashed or written as a snapshot.
    pub(super) fn use_frozen_state(&mut self, frozen: FrozenState) {
        let Some(origin) = self.verifier.capturing.take() else {
            return self.write_snapshot(frozen);
        };
        self.verifier.hashing.push(origin);
        self.ready.to_hash = Some(Box::new(frozen));
    }

    /// Handles the result of hashing the oldest pending copy of the state: the hash, or the state
    /// machine's error.
    pub fn handle_state_hashed(&mut self, now: Time, hash: Result<u64, String>) {
        self.begin_call(now);
        if self.verifier.hashing.is_empty() {
            return;
        }
        let origin = self.verifier.hashing.remove(0);
        let program = format!("{}/{}", env!("CARGO_PKG_VERSION"), self.machine.newest_format);
        match hash {
            Ok(hash) => {
                let state = fill!(StateHash { program, hash: format!("{hash:016x}") });
                self.answer_hash(now, origin, Answer::Hash(state));
            }
            Err(error) => self.refuse_hash(now, origin, &error),
        }
    }

    pub(super) fn refuse_hash(&mut self, now: Time, origin: Origin, why: &str) {
        self.answer_hash(now, origin, Refusal::not_applied(Reason::Invalid(why.into())).into());
    }

    /// Delivers the response to a hash request. If this member made the request itself, the
    /// response is for its own comparison or for the backup.
    fn answer_hash(&mut self, now: Time, origin: Origin, answer: Answer) {
        if origin.connection == Origin::NOBODY.connection {
            self.backup.receive_hash(origin.request, &answer);
            self.receive_hash(now, self.raft.id(), origin.request, &answer);
        } else {
            self.ready.reply(origin, answer);
        }
    }

    // ---- the comparison -------------------------------------------------------------------------

    /// Queues a client's request for the next comparison. The request cannot join a running
    /// comparison, because that may check an older state than the client expects.
    pub(super) fn queue_verification(&mut self, origin: Origin) {
        if self.accepts_entries() {
            self.verifier.requesters.push(origin);
        } else {
            self.ready.refuse(origin, Outcome::NotApplied, cannot_append_reason());
        }
    }

    /// Returns when this leader must start the next comparison, or stop waiting for responses to
    /// the current one.
    pub(super) fn verification_deadline(&self) -> Option<Time> {
        if let Some(round) = &self.verifier.round {
            return round.deadline;
        }
        let interval = self.limits.verify_interval?;
        if self.raft.is_leader() { Some(self.verifier.last + interval) } else { None }
    }

    /// Starts or finishes a comparison if that is due, and advances the resyncs.
    pub(super) fn continue_verification(&mut self, now: Time) {
        if !self.condition.may_vote() {
            return;
        }
        let is_due = self.verification_deadline().is_some_and(|deadline| deadline <= now);
        if self.verifier.round.is_some() {
            self.end_round(is_due);
        } else if !self.verifier.requesters.is_empty()
            || is_due && self.membership().members.len() > 1
        {
            self.begin_round(now);
        } else if is_due {
            // Skip the comparison. A single member would hash its whole state with nothing to
            // compare it to.
            self.verifier.last = now;
        }
        self.continue_resyncs();
    }

    /// Returns `true` if the next step has work for a hash, a comparison or a resync.
    pub(super) fn has_verification_work(&self) -> bool {
        let Verifier { requesters, round, capturing, .. } = &self.verifier;
        self.can_capture() || capturing.is_some() || round.is_none() && !requesters.is_empty()
    }

    /// Starts a comparison by asking all members for their hashes.
    fn begin_round(&mut self, now: Time) {
        let index = self.raft.last_log_id().index;
        let number = self.next_number();
        let mut answers = BTreeMap::new();
        for &to in self.raft.membership().members.keys() {
            let is_asked = to == self.raft.id() || self.peers.is_linked(to);
            let answer: Option<HashAnswer> =
                if is_asked { None } else { Some(Err("not connected".into())) };
            answers.insert(to, answer);
            if self.peers.is_linked(to) {
                self.ready.forwards.push(Forward {
                    to,
                    number,
                    client: URGENT,
                    owner: ClientId::default(),
                    user: UserId::ROOT,
                    request: Request::Hash { at: index },
                });
            }
        }

        self.verifier.last = now;
        self.verifier.round = Some(Round {
            index,
            number,
            began: now,
            deadline: None,
            is_proposed: false,
            answers,
            clients: std::mem::take(&mut self.verifier.requesters),
        });
        self.handle_hash_request(now, Origin { request: number, ..Origin::NOBODY }, index);
    }

    /// Records a member's response to the hash request `number`, if that request belongs to the
    /// current comparison.
    pub(super) fn receive_hash(&mut self, now: Time, from: NodeId, number: u64, answer: &Answer) {
        let Some(round) = &mut self.verifier.round else { return };
        if round.number != number || round.is_proposed {
            return;
        }
        if from == self.raft.id() {
            round.deadline = Some(now + WAIT_FACTOR * (now - round.began) + WAIT_MIN_MS);
        }
        let answer = match answer {
            Answer::Hash(state) => Ok(state.clone()),
            Answer::Refused(Refusal { reason: Reason::Invalid(why), .. }) => Err(why.clone()),
            Answer::Refused(refusal) => Err(refusal.reason.to_string()),
            _ => return,
        };
        self.verifier.note_answer(from, answer);
    }

    /// Proposes the result of the comparison once all members have responded or timed out, and the
    /// log accepts entries. `is_late` is `true` if the deadline has passed.
    fn end_round(&mut self, is_late: bool) {
        if is_late && let Some(round) = &mut self.verifier.round {
            round.deadline = None;
            for answer in round.answers.values_mut() {
                answer.get_or_insert_with(|| Err("timed out".into()));
            }
        }

        let Some(round) = &self.verifier.round else { return };
        let has_all_answers = round.answers.values().all(Option::is_some);
        if round.is_proposed || !has_all_answers || !self.accepts_entries() {
            return;
        }

        // Leave out members that were removed in the meantime, which no longer have an address.
        let answer = |(id, answer): (&NodeId, &Option<HashAnswer>)| {
            Some((*id, self.address_of(*id)?.to_owned(), answer.clone()?))
        };
        let answers: Vec<_> = round.answers.iter().filter_map(answer).collect();
        let is_quorum = |ids: &[NodeId]| self.membership().is_quorum(|id| ids.contains(&id));
        let command = Verification::of(round.index, &answers, is_quorum).encode().into();
        let header = EntryHeader::new(None, &[]);
        self.proposals.queue(QueuedRequest {
            origin: Origin::NOBODY,
            kind: Kind::VERIFICATION,
            header,
            command,
        });
        if let Some(round) = &mut self.verifier.round {
            round.is_proposed = true;
            round.deadline = None;
        }
    }

    /// Acts on the applied result of a comparison: answers the waiting clients, and stops serving
    /// if this member's hash differs from the majority's.
    pub(super) fn apply_verification(&mut self, now: Time, result: &Verification) {
        let index = result.index;
        self.verifier.last = now;
        let round = self.verifier.round.take_if(|round| round.index == index);
        let clients = round.map(|round| round.clients).unwrap_or_default();
        self.ready.reply_all(clients, &Answer::Verified(Box::new(result.clone())));
        let own = result.members.iter().find(|member| member.id == self.raft.id());
        match own.map(|member| member.verdict) {
            Some(Verdict::Agrees) => self.verifier.differs_at = None,
            Some(Verdict::Differs) => {
                self.verifier.differs_at = Some(index);
                self.ready.divergence = Some(Divergence::Undecided(index));
            }
            Some(Verdict::Outvoted) => self.stop_serving(Divergence::State(index)),
            _ => {}
        }
    }

    /// Fails all comparisons and resyncs, because this member is no longer the leader.
    pub(super) fn fail_verification(&mut self) {
        let Verifier { requesters, round, resyncs, .. } = &mut self.verifier;
        let mut clients = std::mem::take(requesters);
        if let Some(round) = round.take() {
            clients.extend(round.clients);
        }
        clients.extend(std::mem::take(resyncs).into_values().flat_map(|resync| resync.clients));
        self.ready.reply_all(clients, &Refusal::unknown(Reason::LeaderLost).into());
    }

    // ---- the resync -----------------------------------------------------------------------------

    /// Handles a request to resync the member at `address` by sending it a new snapshot.
    pub(super) fn begin_resync(&mut self, now: Time, origin: Origin, address: String) {
        let reason = match self.member_at(&address).map(|(id, _)| id) {
            None => Reason::NotMember { address },
            Some(id) if id == self.raft.id() => still_serving_reason(&address),
            Some(id) if !self.peers.is_linked(id) => {
                Reason::Unreachable { address, error: "not connected".into() }
            }
            Some(_) if !self.accepts_entries() => cannot_append_reason(),
            Some(id) if self.verifier.resyncs.contains_key(&id) => {
                self.verifier.resyncs.entry(id).and_modify(|resync| resync.clients.push(origin));
                return;
            }
            Some(id) => {
                // A resync needs a log entry that the stopped member does not have (see
                // `Resync::after`). The audit record serves as that entry.
                self.audit(origin, format!("resync {address}"));
                self.propose_queued_requests(now);
                let after = self.raft.last_log_id().index;
                self.verifier
                    .resyncs
                    .insert(id, Resync { after, is_sent: false, clients: vec![origin] });
                return;
            }
        };
        self.ready.refuse(origin, Outcome::NotApplied, reason);
    }

    /// Requests a new snapshot for each pending resync, and sends the snapshot once it is written.
    fn continue_resyncs(&mut self) {
        let applied = self.machine.applied();
        let newest = self.snapshot_to_send();
        for (peer, resync) in self.verifier.resyncs.iter_mut().filter(|(_, resync)| !resync.is_sent)
        {
            if resync.after <= newest.index {
                resync.is_sent = true;
                self.snapshots.note_transfer_start(*peer, newest);
                self.ready.snapshot_receivers.push((*peer, self.raft.term()));
            } else if resync.after <= applied {
                self.snapshots.request_file();
            }
        }
    }

    /// Finishes the resync of `peer` and answers the waiting clients. `answer` is the peer's
    /// response to the snapshot, or `None` if the transfer failed.
    pub(super) fn end_resync(&mut self, peer: NodeId, answer: Option<(LogId, &SnapshotAnswer)>) {
        let ended =
            self.verifier.resyncs.extract_if(peer..=peer, |_, resync| resync.is_sent).next();
        let Some((_, resync)) = ended else { return };
        let address = self.address_of(peer).unwrap_or_default().to_owned();
        let answer = match answer {
            Some((at, SnapshotAnswer::Installed)) => Answer::Resynced { at },
            Some((_, SnapshotAnswer::NotNewer { .. })) => {
                Refusal::not_applied(still_serving_reason(&address)).into()
            }
            Some((_, SnapshotAnswer::Useless(why) | SnapshotAnswer::NoRoom(why))) => {
                let what = format!("{address} cannot use the snapshot: {why}");
                Refusal::not_applied(Reason::Invalid(what)).into()
            }
            Some((_, SnapshotAnswer::StaleTerm { .. })) | None => {
                let error = "the snapshot transfer failed".into();
                Refusal::unknown(Reason::Unreachable { address, error }).into()
            }
        };
        self.ready.reply_all(resync.clients, &answer);
    }

    /// Rejects the resyncs that are waiting for a snapshot, because the snapshot could not be
    /// written.
    pub(super) fn refuse_resyncs(&mut self, reason: &Reason) {
        let waiting = self.verifier.resyncs.extract_if(.., |_, resync| !resync.is_sent);
        let clients: Vec<_> = waiting.flat_map(|(_, resync)| resync.clients).collect();
        self.ready.reply_all(clients, &Refusal::not_applied(reason.clone()).into());
    }
}

fn cannot_append_reason() -> Reason {
    Reason::Busy { what: "the leader cannot append to its log now".into() }
}

fn still_serving_reason(address: &str) -> Reason {
    Reason::Invalid(format!("{address} has not stopped serving, so it was not resynced"))
}
