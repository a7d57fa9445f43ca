//! Compares the members' state hashes, and stops a member whose state is wrong.
//!
//! Identical logs should produce identical states, but a nondeterministic state machine or
//! undetected corruption can break that. The leader therefore compares the hashes of all members'
//! states at one index, periodically or on request. A *resync* (`repair/resync.rs`) replaces a wrong state
//! with a snapshot from the leader.
//!
//! If the states differ and none has a majority, they are *in dispute*. The cluster then refuses writes
//! until a later comparison has a majority, or an operator chooses a state. `repair/copies.rs` starts the
//! comparisons that follow a dispute or a transfer of state, and `repair/suspicion.rs` those that follow a
//! differing response or a new release.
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

use raftwright_core::{Index, Membership, NodeId, Raft, Snapshot, Time};
use raftwright_log::Kind;
use raftwright_protocol::format::{commands_version, has_format_5};
use raftwright_protocol::verification::{HashAnswer, StateHash, Verdict, Verification};
use raftwright_protocol::{Answer, Outcome, Reason, Rejection, Request, fill};

use crate::replica::cluster::members::member_at;
use crate::replica::context::{Context, context};
use crate::replica::repair::copies::Doubts;
use crate::replica::repair::suspicion::Suspicion;
use crate::replica::snapshot::lifecycle::applied_position;
use crate::replica::write::proposals::QueuedRequest;
use crate::replica::{Divergence, FrozenState, Hashes, Limits, Origin, Ready, Replica, Summary};
use crate::state_machine::Persistence;

/// After the leader has computed its own hash, it waits for the other members for this multiple of
/// the time that it needed, plus [`WAIT_MIN_MS`].
const WAIT_FACTOR: u64 = 3;
const WAIT_MIN_MS: u64 = 10_000;

/// Maximum number of state copies that may be waiting to be hashed. Each copy holds on to memory.
const HASHING_MAX: usize = 2;

/// Hashes this member's state on request, and runs the leader's comparisons.
#[derive(Debug, Default)]
pub(crate) struct Verifier {
    me: NodeId,
    /// Interval between automatic comparisons, in milliseconds.
    interval: Option<u64>,
    /// Time of the last comparison that this member knows of. Initially the time of startup.
    last: Time,
    /// Clients that wait for the next comparison.
    requesters: Vec<Origin>,
    /// The member whose state one of those clients has chosen.
    choice: Option<NodeId>,
    pub(crate) doubts: Doubts,
    pub(crate) suspicion: Suspicion,
    compares_copies: bool,
    /// `true` if this leader has proposed the end of an upgrade, and has not applied it yet.
    awaits_upgrade: bool,
    /// The comparison that this leader is running.
    round: Option<Round>,
    /// Pending request for this member's hash at an index. No later entry is applied until the
    /// state has been copied.
    hash_request: Option<(Index, Origin)>,
    /// The hash request for which the running job copies the state.
    capturing: Option<Origin>,
    /// Hash requests whose state copies are being hashed on another thread, oldest first. Each has the
    /// value of [`StateHash::is_copy`].
    hashing: Vec<(Origin, bool)>,
    /// Index at which this member's state was found to be wrong.
    pub(crate) outvoted_at: Option<Index>,
    /// Request number and log index of the pending hash request of the backup.
    backup_request: Option<(u64, Index)>,
    /// Index and result of the backup's last hash request.
    backup_hash: Option<(Index, Option<u64>)>,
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
    choice: Option<NodeId>,
}

impl Verifier {
    pub(crate) fn new(me: NodeId, limits: &Limits, doubts: Doubts, now: Time) -> Self {
        let (interval, compares_copies) = (limits.verify_interval, limits.compares_copies);
        Self { me, interval, doubts, compares_copies, last: now, ..Self::default() }
    }

    // ---- the hash of this member ----------------------------------------------------------------

    /// Handles a request for the hash of the state at `index`. If an earlier request is still
    /// pending, that request is rejected.
    pub(crate) fn request_hash(&mut self, origin: Origin, index: Index, cx: &mut Context<'_>) {
        if let Some((_, earlier)) = self.hash_request.replace((index, origin)) {
            self.reject_hash(earlier, "superseded by a newer hash request", cx);
        }
    }

    /// Starts hashing the state at the commit index, unless another hash or a comparison of the
    /// members' states is in progress.
    pub(crate) fn hash_for_backup(&mut self, cx: &mut Context<'_>) {
        let is_hashing =
            self.hash_request.is_some() || self.is_capturing() || !self.hashing.is_empty();
        if !is_hashing && self.round.is_none() {
            let (request, index) = (cx.peers.next_number(), cx.raft.commit_index());
            self.backup_request = Some((request, index));
            self.request_hash(Origin { request, ..Origin::NOBODY }, index, cx);
        }
    }

    /// Returns the value of [`BackupView::hashed`](crate::replica::BackupView::hashed).
    pub(crate) const fn backup_hash(&self) -> Option<(Index, Option<u64>)> {
        self.backup_hash
    }

    /// Returns the index of the pending hash request. No later entry may be applied, because all
    /// members must hash their state at exactly that index.
    pub(crate) fn wanted_index(&self) -> Option<Index> {
        self.hash_request.map(|(index, _)| index)
    }

    /// Returns `true` if the state is being copied for a hash, rather than for a snapshot.
    pub(crate) const fn is_capturing(&self) -> bool {
        self.capturing.is_some()
    }

    /// Returns `true` if the state machine has reached the index of the pending hash request.
    pub(crate) fn is_at_wanted_hash(&self, machine: &Summary) -> bool {
        self.hash_request.is_some_and(|(index, _)| index <= machine.applied())
    }

    /// Returns `true` if the state can be copied for the pending hash request. A database has to
    /// commit before it is copied, which requires the applied entries to be durable in the log.
    fn can_capture(&self, raft: &Raft, machine: &Summary) -> bool {
        let is_durable = raft.durable_index() >= machine.applied();
        self.is_at_wanted_hash(machine)
            && (machine.persistence() != Persistence::Database || is_durable)
    }

    /// Returns the position at which the next job must copy the state for hashing, if any. Rejects
    /// a hash request that cannot be served.
    pub(crate) fn prepare_hash(&mut self, cx: &mut Context<'_>) -> Option<Snapshot> {
        // `hash_copy` normally clears `capturing`. If it is still set, the job's result was
        // discarded.
        if let Some(origin) = self.capturing.take() {
            self.reject_hash(origin, "a snapshot replaced the state before it was hashed", cx);
        }
        if !self.can_capture(cx.raft, cx.machine) {
            return None;
        }

        let (index, origin) = self.hash_request.take()?;
        if self.hashing.len() >= HASHING_MAX {
            self.reject_hash(origin, "still busy with earlier hash requests", cx);
            return None;
        }
        let position =
            applied_position(cx.raft, cx.machine).filter(|position| position.at.index == index);
        if position.is_some() {
            self.capturing = Some(origin);
        } else {
            self.reject_hash(origin, "already applied entries beyond the requested index", cx);
        }
        position
    }

    /// Passes the copy of the state that [`Self::prepare_hash`] asked for to the driver.
    pub(crate) fn hash_copy(&mut self, frozen: FrozenState, ready: &mut Ready) {
        let origin = self.capturing.take().expect("a hash request waits for the copy");
        self.hashing.push((origin, frozen.computed_by != Some(self.me)));
        assert!(self.hashing.len() <= HASHING_MAX, "too many copies are being hashed");
        ready.to_hash = Some(Box::new(frozen));
    }

    /// Answers the request for the oldest pending copy of the state.
    fn finish_hash(&mut self, hash: Result<Hashes, String>, cx: &mut Context<'_>) {
        if self.hashing.is_empty() {
            return;
        }
        let (origin, is_copy) = self.hashing.remove(0);
        self.suspicion.cannot_hash = hash.is_err();
        let commands = commands_version(cx.machine.newest_format);
        let program = format!("{}/{commands}", env!("CARGO_PKG_VERSION"));
        match hash {
            Ok(Hashes { state, responses, fields }) => {
                let hash = format!("{state:016x}");
                let release =
                    if has_format_5(cx.machine.format()) { cx.machine.release } else { 0 };
                let state = fill!(StateHash { program, hash, is_copy, release, responses, fields });
                self.answer_hash(origin, Answer::Hash(state), cx);
            }
            Err(error) => self.reject_hash(origin, &error, cx),
        }
    }

    /// Rejects the pending hash request, because the state machine cannot reach its index for now.
    pub(crate) fn give_up_hash(&mut self, why: &str, cx: &mut Context<'_>) {
        if let Some((_, origin)) = self.hash_request.take() {
            self.reject_hash(origin, why, cx);
        }
    }

    /// Rejects the pending hash request, because this member has stopped serving.
    pub(crate) fn stop_hashing(&mut self, reason: &Reason, ready: &mut Ready) {
        if let Some((_, origin)) = self.hash_request.take() {
            ready.reject(origin, Outcome::NotApplied, reason.clone());
        }
    }

    fn reject_hash(&mut self, origin: Origin, why: &str, cx: &mut Context<'_>) {
        let rejection = Rejection::not_applied(Reason::Invalid(why.into()));
        self.answer_hash(origin, rejection.into(), cx);
    }

    /// Delivers the response to a hash request. If this member made the request itself, the
    /// response is for its own comparison or for the backup.
    fn answer_hash(&mut self, origin: Origin, answer: Answer, cx: &mut Context<'_>) {
        if origin.connection != Origin::NOBODY.connection {
            return cx.ready.reply(origin, answer);
        }
        self.receive_hash(cx.now, self.me, origin.request, &answer);
        if let Some((_, index)) = self.backup_request.take_if(|(own, _)| *own == origin.request) {
            let hash = match answer {
                Answer::Hash(state) => u64::from_str_radix(&state.hash, 16).ok(),
                _ => None,
            };
            self.backup_hash = Some((index, hash));
        }
    }

    // ---- the comparison -------------------------------------------------------------------------

    /// Queues a client's request for the next comparison. The request cannot join a running
    /// comparison, because that may check an older state than the client expects.
    pub(crate) fn queue_request(&mut self, origin: Origin) {
        self.requesters.push(origin);
    }

    /// Returns when this leader must start the next comparison, or stop waiting for responses to
    /// the current one.
    pub(crate) fn next_deadline(&self, raft: &Raft) -> Option<Time> {
        match &self.round {
            Some(round) => round.deadline,
            None if raft.is_leader() => Some(self.last + self.interval?),
            None => None,
        }
    }

    /// Returns `true` if the next step has work for a hash or a comparison.
    pub(crate) fn has_work(&self, raft: &Raft, machine: &Summary) -> bool {
        let may_begin = self.round.is_none() && !self.requesters.is_empty();
        self.can_capture(raft, machine) || self.is_capturing() || may_begin
    }

    /// Starts a comparison if one is due. Returns `true` if all members have responded to the
    /// current one or timed out, and the result has yet to be proposed.
    ///
    /// `may_append` says whether this member is a leader that could append a result.
    fn advance(&mut self, may_append: bool, cx: &mut Context<'_>) -> bool {
        let mut is_due = self.next_deadline(cx.raft).is_some_and(|deadline| deadline <= cx.now);
        if let Some(round) = &mut self.round {
            if is_due {
                round.deadline = None;
                for answer in round.answers.values_mut() {
                    answer.get_or_insert_with(|| Err("timed out".into()));
                }
            }
            return !round.is_proposed && round.answers.values().all(Option::is_some);
        }
        if self.awaits_upgrade && cx.machine.format() >= cx.machine.newest_format {
            self.awaits_upgrade = false;
            is_due |= cx.raft.is_leader();
        }
        // A single member would hash its whole state with nothing to compare it to. Before format version 5, the
        // hash of an application's state in memory needs several copies of it.
        let is_costly = cx.machine.release != 0
            && cx.machine.persistence() == Persistence::Snapshot
            && !has_format_5(cx.machine.format());
        let is_useful = cx.raft.membership().members.len() > 1 && !is_costly;
        // Nothing checks that equal databases have equal hashes, so the application must have asked for
        // comparisons in some way.
        let has_stable_hash = cx.machine.persistence() != Persistence::Database
            || self.interval.is_some()
            || cx.machine.disputed_at.is_some();
        if !self.requesters.is_empty()
            || is_due && is_useful
            || self.suspicion.take_due(may_append && is_useful, cx)
            || may_append && self.compares_copies && has_stable_hash && self.doubts.take_due(cx)
        {
            self.begin_round(cx);
        } else if is_due {
            self.last = cx.now;
        }
        false
    }

    /// Starts a comparison by asking all members for their hashes.
    fn begin_round(&mut self, cx: &mut Context<'_>) {
        let (index, number) = (cx.raft.last_log_id().index, cx.peers.next_number());
        let mut answers = BTreeMap::new();
        for &to in cx.raft.membership().members.keys() {
            let is_asked = to == self.me || cx.peers.is_linked(to);
            answers.insert(to, if is_asked { None } else { Some(Err("not connected".into())) });
            if cx.peers.is_linked(to) {
                cx.ready.ask_peer(to, number, Request::Hash { at: index });
            }
        }

        self.last = cx.now;
        let clients = std::mem::take(&mut self.requesters);
        self.round = Some(Round {
            index,
            number,
            began: cx.now,
            deadline: None,
            is_proposed: false,
            answers,
            clients,
            choice: self.choice.take(),
        });
        self.request_hash(Origin { request: number, ..Origin::NOBODY }, index, cx);
    }

    /// Records a member's response to the hash request `number`, if that request belongs to the
    /// current comparison.
    pub(crate) fn receive_hash(&mut self, now: Time, from: NodeId, number: u64, answer: &Answer) {
        let Some(round) = &mut self.round else { return };
        if round.number != number || round.is_proposed {
            return;
        }
        if from == self.me {
            round.deadline = Some(now + WAIT_FACTOR * (now - round.began) + WAIT_MIN_MS);
        }
        let answer = match answer {
            Answer::Hash(state) => Ok(state.clone()),
            Answer::Rejected(Rejection { reason: Reason::Invalid(why), .. }) => Err(why.clone()),
            Answer::Rejected(rejection) => Err(rejection.reason.to_string()),
            _ => return,
        };
        self.note_answer(from, answer);
    }

    /// Records a member's response for the current comparison. Only its first response counts.
    pub(crate) fn note_answer(&mut self, from: NodeId, answer: HashAnswer) {
        if let Some(slot) = self.round.as_mut().and_then(|round| round.answers.get_mut(&from)) {
            slot.get_or_insert(answer);
        }
    }

    /// Returns the result of the current comparison, which the caller must propose.
    fn conclude(&mut self, membership: &Membership) -> Verification {
        let round = self.round.as_mut().expect("a comparison is running");
        round.is_proposed = true;
        round.deadline = None;
        // Leave out members that were removed in the meantime, which no longer have an address.
        let answer = |(id, answer): (&NodeId, &Option<HashAnswer>)| {
            Some((*id, membership.members.get(id)?.address.clone(), answer.clone()?))
        };
        let answers: Vec<_> = round.answers.iter().filter_map(answer).collect();
        Verification::of(round.index, &answers, membership, round.choice)
    }

    /// Answers the clients that wait for this applied result of a comparison.
    fn note_result(&mut self, result: &Verification, cx: &mut Context<'_>) {
        self.last = cx.now;
        self.doubts.note_result(result);
        self.suspicion.note_result(self.me, cx.machine.release, result);
        if let Some(round) = self.round.take_if(|round| round.index == result.index) {
            cx.ready.reply_all(round.clients, &Answer::Verified(Box::new(result.clone())));
        }
    }

    /// Fails all comparisons, because this member is no longer the leader.
    pub(crate) fn fail_requests(&mut self, ready: &mut Ready) {
        let mut clients = std::mem::take(&mut self.requesters);
        self.choice = None;
        if let Some(round) = self.round.take() {
            clients.extend(round.clients);
        }
        ready.reply_all(clients, &Rejection::unknown(Reason::LeaderLost).into());
    }
}

impl Divergence {
    /// Returns why the member `id` must stop serving after this comparison, if it must.
    pub(crate) fn of_verdict(result: &Verification, id: NodeId) -> Option<Self> {
        let verdict = result.member(id)?.verdict;
        if result.chosen.is_none() {
            return (verdict == Verdict::HashMismatch).then_some(Self::State(result.index));
        }
        // A member that was down may have a third state, and would start the dispute again.
        matches!(verdict, Verdict::HashMismatch | Verdict::NoAnswer)
            .then_some(Self::Overruled(result.index))
    }
}

impl Replica {
    /// Handles the result of hashing the oldest pending copy of the state: the hash, or the state
    /// machine's error.
    pub fn handle_state_hashed(&mut self, now: Time, hash: Result<Hashes, String>) {
        self.begin_call(now);
        self.verifier.finish_hash(hash, context!(self, now));
    }

    /// Returns the index at which this member's state is known to differ from another member's.
    pub(crate) fn state_differs_at(&self) -> Option<Index> {
        let has_diverged = self.condition.diverged_at().is_some();
        self.verifier.outvoted_at.or(self.machine.disputed_at.filter(|_| !has_diverged))
    }

    /// Returns `true` if this member runs a new release that the others can check, and have not checked yet.
    pub(crate) fn awaits_comparison(&self) -> bool {
        self.verifier.suspicion.awaits_comparison()
            && has_format_5(self.machine.format())
            && self.membership().members.len() > 1
    }

    /// Handles the applied result of a comparison. Stops serving if this member's state is wrong.
    pub(crate) fn apply_comparison(&mut self, now: Time, result: &Verification) {
        self.verifier.note_result(result, context!(self, now));
        self.confirm_copy(result);
        if let Some(divergence) = Divergence::of_verdict(result, self.raft.id()) {
            self.stop_serving(divergence);
        } else if result.has(Verdict::Differs) {
            self.ready.divergence = Some(Divergence::Undecided(result.index));
        }
    }

    /// Handles an operator's choice of the state of the voter at `address`. The next comparison carries
    /// it out.
    pub(crate) fn choose_state(&mut self, origin: Origin, address: String) -> Result<(), Reason> {
        let Some((id, _)) = member_at(self.membership(), &address) else {
            return Err(Reason::NotMember { address });
        };
        // Only a leader can send its state to the others.
        if !self.membership().is_voter(id) {
            return Err(Reason::NotVoter { address });
        }
        if !self.is_current() {
            return Err(Reason::LeaderNotReady);
        }
        if !has_format_5(self.machine.format()) {
            let what = "choosing a state needs a finished upgrade; run raft member finish-upgrade";
            return Err(Reason::Invalid(what.into()));
        }
        if self.verifier.choice.is_some_and(|other| other != id) {
            return Err(Reason::Invalid("another client is choosing another state".into()));
        }
        self.check_accepts_entries()?;
        self.verifier.choice = Some(id);
        self.verifier.queue_request(origin);
        Ok(())
    }

    /// Arranges a comparison for when the upgrade that this leader proposes has been applied. While two
    /// releases ran, a change of `apply` without its condition may have made the states differ.
    ///
    /// A database is left out, because nothing checks that equal databases have equal hashes.
    pub(crate) fn verify_after_upgrade(&mut self) {
        self.verifier.awaits_upgrade = self.persistence() == Persistence::Snapshot;
    }

    /// Starts or finishes a comparison if that is due, and advances the resyncs.
    pub(crate) fn continue_verification(&mut self, now: Time) {
        if self.condition.may_serve().is_err() {
            return self.ask_for_chosen_state(now);
        }
        let may_append = self.raft.is_leader() && self.is_current() && self.accepts_entries();
        let has_result = self.verifier.advance(may_append, context!(self, now));
        if has_result && self.accepts_entries() {
            let result = self.verifier.conclude(self.raft.membership()).encode();
            let entry = QueuedRequest::without_header(Origin::NOBODY, Kind::VERIFICATION, result);
            self.proposals.queue(entry, 0);
        }
        let newest = self.snapshot_to_send();
        self.resyncs.advance(newest, &mut self.snapshots, context!(self, now));
    }
}
