//! Comparison of the members' states, and the resync: a leader's snapshot replaces the state of a member that
//! differs.
//!
//! The leader asks each member for the hash of its state at the last index of the log. The request is sent before any
//! later entry, so no member has applied beyond that index. The request is not a log entry, so a member that replays
//! its log hashes nothing. The result is a log entry. A member whose hash differs from the majority's stops serving
//! when it applies that entry, and again at each start, until it is resynced. It keeps its id, its vote and its log.

use std::collections::BTreeMap;

use raftwright_core::{Index, LogId, NodeId, Snapshot, Time};
use raftwright_log::Kind;
use raftwright_protocol::verification::{HashAnswer, StateHash, Verdict, Verification};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{Answer, ClientId, Outcome, Reason, Refusal, Request, UserId, fill};

use super::proposals::{EntryHeader, QueuedRequest};
use super::{Divergence, Forward, FrozenState, Origin, Replica, URGENT};
use crate::state_machine::Persistence;

/// The leader waits for the other members' hashes this many times as long as its own hash took, plus [`WAIT_MIN`]
/// milliseconds.
const WAIT_FACTOR: u64 = 3;
const WAIT_MIN: u64 = 10_000;

/// Number of captured states that may wait for the snapshot thread. Each holds memory.
const HASHING_MAX: usize = 2;

/// State of the comparisons and resyncs at one member.
#[derive(Debug, Default)]
pub(super) struct Verifier {
    /// Time of the last comparison that this member knows of, or else the time at which the member started.
    last: Time,
    /// Clients that wait for the next comparison.
    requesters: Vec<Origin>,
    round: Option<Round>,
    resyncs: BTreeMap<NodeId, Resync>,
    /// Request for this member's hash at an index. No later entry is applied before the state is captured.
    pub(super) hash_request: Option<(Index, Origin)>,
    /// Hash request whose state the running job captures.
    pub(super) capturing: Option<Origin>,
    /// Hash requests whose states the snapshot thread is hashing, oldest first.
    hashing: Vec<Origin>,
    /// Index at which this member's state was last found to differ from another member's.
    pub(super) differs_at: Option<Index>,
}

/// A comparison that this leader runs.
#[derive(Debug)]
struct Round {
    index: Index,
    /// Request number of the hash requests of this round.
    number: u64,
    began: Time,
    /// End of the wait for answers; `None` before the leader's own hash, and after the wait.
    deadline: Option<Time>,
    is_proposed: bool,
    /// The members that were asked, and their answers so far.
    answers: BTreeMap<NodeId, Option<HashAnswer>>,
    clients: Vec<Origin>,
}

/// A resync that this leader runs.
#[derive(Debug)]
struct Resync {
    /// Index of an entry that the stopped member lacks. The snapshot must cover it, because the member installs only
    /// a snapshot that is newer than its log.
    after: Index,
    is_sent: bool,
    clients: Vec<Origin>,
}

impl Verifier {
    pub(super) fn new(now: Time) -> Self {
        Self { last: now, ..Self::default() }
    }

    /// Returns `true` if this member neither compares states, nor hashes its own.
    pub(super) const fn is_idle(&self) -> bool {
        let is_hashing = self.capturing.is_some() || !self.hashing.is_empty();
        self.round.is_none() && self.hash_request.is_none() && !is_hashing
    }

    /// Records a member's answer to the present comparison, unless it has given one.
    pub(super) fn note_answer(&mut self, from: NodeId, answer: HashAnswer) {
        if let Some(slot) = self.round.as_mut().and_then(|round| round.answers.get_mut(&from)) {
            slot.get_or_insert(answer);
        }
    }
}

impl Replica {
    // ---- the hash of this member ----------------------------------------------------------------

    /// Handles a request for the hash of the state at an index. An earlier pending request is refused.
    pub(super) fn handle_hash_request(&mut self, now: Time, origin: Origin, index: Index) {
        if let Some((_, earlier)) = self.verifier.hash_request.replace((index, origin)) {
            self.refuse_hash(now, earlier, "another comparison has begun");
        }
    }

    /// Returns `true` if the state machine has reached the index of a wanted hash.
    pub(super) fn is_at_wanted_hash(&self) -> bool {
        self.verifier.hash_request.is_some_and(|(index, _)| index <= self.machine.applied())
    }

    /// Returns `true` if the state for the requested hash can be captured. A database commits before the capture, so
    /// the applied entries must be durable in the log.
    fn can_capture(&self) -> bool {
        let is_durable = self.raft.durable_index() >= self.machine.applied();
        self.is_at_wanted_hash() && (self.persistence() != Persistence::Database || is_durable)
    }

    /// Returns the position at which the next job of the state machine must capture the state for a hash.
    /// Refuses a request for a hash that cannot be served.
    pub(super) fn prepare_hash(&mut self, now: Time) -> Option<Snapshot> {
        // `use_frozen_state` clears `capturing`. It is still set only if the job's result was discarded.
        if let Some(origin) = self.verifier.capturing.take() {
            self.refuse_hash(now, origin, "a snapshot has replaced its state");
        }
        if !self.can_capture() {
            return None;
        }

        let (index, origin) = self.verifier.hash_request.take()?;
        if self.verifier.hashing.len() >= HASHING_MAX {
            self.refuse_hash(now, origin, "it still hashes earlier states");
            return None;
        }
        let position = self.applied_position().filter(|position| position.at.index == index);
        match position {
            Some(_) => self.verifier.capturing = Some(origin),
            None => self.refuse_hash(now, origin, "it has gone past that index"),
        }
        position
    }

    /// Passes a captured state to the snapshot thread, to be hashed or written.
    pub(super) fn use_frozen_state(&mut self, frozen: FrozenState) {
        let Some(origin) = self.verifier.capturing.take() else {
            return self.write_snapshot(frozen);
        };
        self.verifier.hashing.push(origin);
        self.ready.to_hash = Some(Box::new(frozen));
    }

    /// Handles the hash of the oldest captured state, or the error of the state machine.
    pub fn handle_state_hashed(&mut self, now: Time, hash: Result<u64, String>) {
        self.begin_call(now);
        if self.verifier.hashing.is_empty() {
            return;
        }
        let origin = self.verifier.hashing.remove(0);
        let program = format!("{}/{}", env!("CARGO_PKG_VERSION"), self.machine.newest_format);
        match hash.map(|hash| fill!(StateHash { program, hash: format!("{hash:016x}") })) {
            Ok(state) => self.answer_hash(now, origin, Answer::Hash(state)),
            Err(error) => self.refuse_hash(now, origin, &error),
        }
    }

    fn refuse_hash(&mut self, now: Time, origin: Origin, why: &str) {
        self.answer_hash(now, origin, Refusal::not_applied(Reason::Invalid(why.into())).into());
    }

    fn answer_hash(&mut self, now: Time, origin: Origin, answer: Answer) {
        if origin.connection == Origin::NOBODY.connection {
            self.backup.receive_hash(origin.request, &answer);
            self.receive_hash(now, self.raft.id(), origin.request, &answer);
        } else {
            self.ready.reply(origin, answer);
        }
    }

    // ---- the comparison -------------------------------------------------------------------------

    /// Queues a client's request for the next comparison. The running comparison may be of a state before the
    /// request.
    pub(super) fn queue_verification(&mut self, origin: Origin) {
        match self.accepts_entries() {
            true => self.verifier.requesters.push(origin),
            false => self.ready.refuse(origin, Outcome::NotApplied, takes_no_entries()),
        }
    }

    /// Returns the time at which this leader begins a comparison, or stops waiting for answers.
    pub(super) fn verification_deadline(&self) -> Option<Time> {
        let interval = self.limits.verify_interval.filter(|_| self.raft.is_leader());
        let next = interval.map(|interval| self.verifier.last + interval);
        self.verifier.round.as_ref().map_or(next, |round| round.deadline)
    }

    /// Begins or ends a comparison if it is time, and continues the resyncs.
    pub(super) fn continue_verification(&mut self, now: Time) {
        if self.diverged_at.is_some() {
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
            // A single member would hash its whole state, and compare it with nothing.
            self.verifier.last = now;
        }
        self.continue_resyncs();
    }

    /// Returns `true` if the next step has work for a hash, a comparison or a resync.
    pub(super) fn has_verification_work(&self) -> bool {
        let Verifier { requesters, round, capturing, .. } = &self.verifier;
        self.can_capture() || capturing.is_some() || round.is_none() && !requesters.is_empty()
    }

    /// Asks all members for their hashes.
    fn begin_round(&mut self, now: Time) {
        let index = self.raft.last_log_id().index;
        let number = self.next_number();
        let mut answers = BTreeMap::new();
        for &to in self.raft.membership().members.keys() {
            let is_asked = to == self.raft.id() || self.peers.is_linked(to);
            answers.insert(to, (!is_asked).then(|| Err("not connected".into())));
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

    /// Handles a member's answer to the request with this number, if that belongs to the present comparison.
    pub(super) fn receive_hash(&mut self, now: Time, from: NodeId, number: u64, answer: &Answer) {
        let is_open = |round: &&mut Round| round.number == number && !round.is_proposed;
        let Some(round) = self.verifier.round.as_mut().filter(is_open) else { return };
        if from == self.raft.id() {
            round.deadline = Some(now + WAIT_FACTOR * (now - round.began) + WAIT_MIN);
        }
        let answer = match answer {
            Answer::Hash(state) => Ok(state.clone()),
            Answer::Refused(Refusal { reason: Reason::Invalid(why), .. }) => Err(why.clone()),
            Answer::Refused(refusal) => Err(refusal.reason.to_string()),
            _ => return,
        };
        self.verifier.note_answer(from, answer);
    }

    /// Proposes the result of the comparison once all members have answered or timed out, and the log accepts
    /// entries.
    fn end_round(&mut self, is_late: bool) {
        if is_late && let Some(round) = &mut self.verifier.round {
            round.deadline = None;
            for answer in round.answers.values_mut() {
                answer.get_or_insert_with(|| Err("no answer in time".into()));
            }
        }

        let Some(round) = &self.verifier.round else { return };
        let has_all_answers = round.answers.values().all(Option::is_some);
        if round.is_proposed || !has_all_answers || !self.accepts_entries() {
            return;
        }

        // A member that was removed meanwhile has no address, and is left out.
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

    /// Handles the applied result of a comparison.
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

    /// Ends the comparisons and resyncs of a member that no longer leads.
    pub(super) fn fail_verification(&mut self) {
        let Verifier { requesters, round, resyncs, .. } = &mut self.verifier;
        let mut clients = std::mem::take(requesters);
        clients.extend(round.take().into_iter().flat_map(|round| round.clients));
        clients.extend(std::mem::take(resyncs).into_values().flat_map(|resync| resync.clients));
        self.ready.reply_all(clients, &Refusal::unknown(Reason::LeaderLost).into());
    }

    // ---- the resync -----------------------------------------------------------------------------

    /// Handles a client's request to send a new snapshot to the member at this address.
    pub(super) fn begin_resync(&mut self, now: Time, origin: Origin, address: String) {
        let reason = match self.member_at(&address).map(|(id, _)| id) {
            None => Reason::NotMember { address },
            Some(id) if id == self.raft.id() => has_not_stopped(&address),
            Some(id) if !self.peers.is_linked(id) => {
                Reason::Unreachable { address, error: "not connected".into() }
            }
            Some(_) if !self.accepts_entries() => takes_no_entries(),
            Some(id) if self.verifier.resyncs.contains_key(&id) => {
                self.verifier.resyncs.entry(id).and_modify(|resync| resync.clients.push(origin));
                return;
            }
            Some(id) => {
                // The audit record is also the entry that the stopped member lacks.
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

    /// Orders the snapshot for each resync, and sends it once it is written.
    fn continue_resyncs(&mut self) {
        let applied = self.machine.applied();
        let newest = self.snapshot_to_send();
        for (peer, resync) in self.verifier.resyncs.iter_mut().filter(|(_, it)| !it.is_sent) {
            if resync.after <= newest.index {
                resync.is_sent = true;
                self.snapshots.note_transfer_start(*peer, newest);
                self.ready.snapshot_receivers.push((*peer, self.raft.term()));
            } else if resync.after <= applied {
                self.snapshots.request_file();
            }
        }
    }

    /// Ends the resync of a peer with its answer to the snapshot, or without one if the transfer has failed.
    pub(super) fn end_resync(&mut self, peer: NodeId, answer: Option<(LogId, &SnapshotAnswer)>) {
        let ended =
            self.verifier.resyncs.extract_if(peer..=peer, |_, resync| resync.is_sent).next();
        let Some((_, resync)) = ended else { return };
        let address = self.address_of(peer).unwrap_or_default().to_owned();
        let answer = match answer {
            Some((at, SnapshotAnswer::Installed)) => Answer::Resynced { at },
            Some((_, SnapshotAnswer::NotNewer { .. })) => {
                Refusal::not_applied(has_not_stopped(&address)).into()
            }
            Some((_, SnapshotAnswer::Useless(why) | SnapshotAnswer::NoRoom(why))) => {
                let what = format!("{address} cannot use the snapshot: {why}");
                Refusal::not_applied(Reason::Invalid(what)).into()
            }
            Some((_, SnapshotAnswer::StaleTerm { .. })) | None => {
                let error = "the transfer of the snapshot has failed".into();
                Refusal::unknown(Reason::Unreachable { address, error }).into()
            }
        };
        self.ready.reply_all(resync.clients, &answer);
    }

    /// Refuses the resyncs that wait for a snapshot, because it could not be written.
    pub(super) fn refuse_resyncs(&mut self, reason: &Reason) {
        let waiting = self.verifier.resyncs.extract_if(.., |_, resync| !resync.is_sent);
        let clients: Vec<_> = waiting.flat_map(|(_, resync)| resync.clients).collect();
        self.ready.reply_all(clients, &Refusal::not_applied(reason.clone()).into());
    }
}

fn takes_no_entries() -> Reason {
    Reason::Busy { what: "the leader cannot append to its log now".into() }
}

fn has_not_stopped(address: &str) -> Reason {
    Reason::Invalid(format!("{address} has not stopped serving, so it keeps its state"))
}
