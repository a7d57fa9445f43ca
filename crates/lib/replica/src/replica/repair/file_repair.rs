//! Repairs the corrupt files of a [state machine](crate::StoreHooks::HAS_FILES).
//!
//! The log, the term and the vote do not depend on those files, so the member keeps voting and
//! appending entries throughout. It also keeps applying entries and serving reads, unless it is
//! *blocked*: the state could not be loaded at startup, or a command failed halfway.
//!
//! The repair never touches the state that is in use. An *attempt* builds a second state instead,
//! the same way at startup and at run time:
//!
//! 1. The state machine replaces the corrupt files of the newest checkpoint, with data from any
//!    peer. The checkpoint is replaced atomically, so a crash loses only the attempt.
//! 2. A new state is loaded from that checkpoint, and replays the log up to the applied index.
//! 3. The new state replaces the old one. A command that had failed halfway is applied again.
//!
//! # Example
//!
//! n1 has a checkpoint at index 100 and has applied entry 130. Entry 131 reads a corrupt record.
//!
//! ```text
//! n1 is blocked, and transfers leadership if it is the leader
//! n1 -> n2   Fetch the record           n2's copy is corrupt too
//! n1 -> n3   Fetch the record           n3 responds from its own checkpoint
//! n1 rewrites checkpoint 100, loads it, and replays the entries 101 to 130
//! n1 switches to the new state, and applies entry 131
//! ```
//!
//! An attempt fails if no peer has the data. The peers may have dropped a record that is dead in
//! their newer states, and then a newer checkpoint does not need that record either. So before the
//! next attempt, a member that is not blocked takes a new checkpoint. It also requests a snapshot
//! from the leader, which can take the place of step 1.
//!
//! The attempts never end, because a peer with an intact copy may return. After a few failures,
//! the member tells clients and the operator what to do if there is no such peer.

use bytes::Bytes;
use raftwright_core::{Index, Input, LogId, NodeId, Time};
use raftwright_log::Entry;
use raftwright_protocol::wire::RESPONSE_BYTES_MAX;
use raftwright_protocol::{Answer, CANNOT_REPAIR_ADVICE, Outcome, Reason, Request};

use crate::replica::context::{Context, context};
use crate::replica::snapshot::lifecycle::ReplicaSnapshots;
use crate::replica::{InstalledSnapshot, Machine, Origin, Ready, Replica};
use crate::state_machine::Persistence;
use crate::storage::file_repair::{RepairDone, RepairJob, RepairStep};
use crate::storage::snapshots::SnapshotJob;

/// How long to wait for a peer's response, in election timeouts.
const RESPONSE_TIMEOUTS: u64 = 5;

/// The pause after a failed attempt starts at one election timeout, and doubles at most this often.
const DOUBLINGS_MAX: u32 = 4;
/// The same limit while no peer is connected. Another attempt is then unlikely to succeed, and each
/// one may read the whole index.
const DOUBLINGS_ALONE_MAX: u32 = 10;

/// After this many failed attempts, the cause is assumed to be permanent. Requests that need the
/// corrupt data are then rejected for good.
const FAILURES_UNTIL_PERMANENT: u32 = 3;

/// Why a blocked member rejects requests at first.
const REPAIRING: &str = "this member is repairing a corrupt file";

/// Decides when to attempt a repair, and tracks the current attempt.
#[derive(Debug, Default)]
pub(crate) struct FileRepair {
    election_timeout: u64,
    /// Whether corruption is known, and has been reported to the operator.
    is_needed: bool,
    /// Number of the newest attempt. Results of earlier attempts are ignored.
    attempt: u64,
    phase: Phase,
    /// The peers that the attempt may ask. A peer that does not respond becomes `None`.
    peers: Vec<Option<NodeId>>,
    /// Number of consecutive attempts that have left a file corrupt.
    failures: u32,
    /// Why the last attempt has left a file corrupt.
    error: Option<String>,
    /// Earliest time for the next attempt.
    next_attempt_at: Time,
    /// Whether to take a new checkpoint before the next attempt.
    wants_checkpoint: bool,
    /// When the new state began to replay the log, if it is doing so.
    replaying_since: Option<Time>,
    /// The applied index at which this member was last blocked.
    blocked_at: Option<Index>,
    /// Whether a leader's snapshot is being received.
    is_receiving: bool,
    /// Whether the repair needs a step as soon as the state machine's running job has finished.
    awaits_job: bool,
    /// Time of the replica's last step.
    last_step: Time,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    /// A job is working on the checkpoint.
    Repairing,
    /// The request `number` was sent to the peer at position `peer`.
    Asking { peer: usize, number: u64, deadline: Time },
    /// The new state is catching up with the applied index. It is `None` while a job owns it.
    Replaying(Option<Box<Machine>>),
}

impl FileRepair {
    pub(crate) fn new(election_timeout: u64) -> Self {
        Self { election_timeout, ..Self::default() }
    }

    pub(crate) const fn is_replaying(&self) -> bool {
        matches!(self.phase, Phase::Replaying(_))
    }

    /// Returns `true` if no checkpoint may be taken now. It would list the corrupt files again, and
    /// delete the log that the new state has to replay.
    pub(crate) const fn holds_checkpoints(&self) -> bool {
        !matches!(self.phase, Phase::Idle) || self.is_needed && self.is_receiving
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let deadline = match self.phase {
            Phase::Idle if self.is_needed => self.next_attempt_at,
            Phase::Asking { deadline, .. } => deadline,
            _ => return None,
        };
        // An attempt that is overdue is waiting for an event, which causes a step anyway.
        (deadline > self.last_step).then_some(deadline)
    }

    /// Returns `true` if a file is known to be corrupt.
    pub(crate) const fn is_needed(&self) -> bool {
        self.is_needed
    }

    /// Returns for how many milliseconds the new state has been replaying the log, or 0 if it is not.
    pub(crate) fn replaying_ms(&self, now: Time) -> u64 {
        self.replaying_since.map_or(0, |since| now - since)
    }

    /// Returns `true` if the peers' records have not been enough. The first failure is normal: the peers
    /// may not be connected yet, or may have to write a checkpoint first.
    pub(crate) const fn needs_snapshot(&self) -> bool {
        self.failures > 1
    }

    /// Returns `true` if so many attempts have failed that the next is unlikely to succeed.
    pub(crate) const fn keeps_failing(&self) -> bool {
        self.failures >= FAILURES_UNTIL_PERMANENT
    }

    /// Records that a corrupt file has blocked the state machine after the entry `applied`.
    pub(crate) fn note_block(&mut self, applied: Index) {
        // Earlier attempts may have failed on other corruption.
        if self.blocked_at.replace(applied) != Some(applied) {
            self.failures = 0;
            self.next_attempt_at = Time(0);
        }
    }

    /// Shortens the pause before the next attempt, because the new peer may have the missing data.
    pub(crate) fn note_new_peer(&mut self, now: Time) {
        self.next_attempt_at = self.next_attempt_at.min(now + self.election_timeout);
    }

    /// Records that a job of the state machine has finished. Returns `true` if the repair needs a step.
    pub(crate) fn note_job_end(&mut self) -> bool {
        std::mem::take(&mut self.awaits_job)
    }

    fn note_step(&mut self, now: Time) {
        self.last_step = now;
        self.replaying_since = self.is_replaying().then_some(self.replaying_since.unwrap_or(now));
    }

    /// Reports the corruption that `machine` has found to the operator, once.
    fn look_for_corruption(&mut self, cx: &mut Context<'_>) {
        if !self.is_needed
            && let Some(corruption) = cx.machine.corruption()
        {
            self.is_needed = true;
            cx.ready.corruption = Some(corruption);
        }
    }

    /// Continues without the response of a peer that has disconnected or takes too long.
    fn skip_silent_peer(&mut self, cx: &mut Context<'_>) {
        if let Phase::Asking { peer, deadline, .. } = self.phase
            && self.peers[peer].is_none_or(|id| deadline <= cx.now || !cx.peers.is_linked(id))
        {
            self.peers[peer] = None;
            self.resume_attempt(None, cx.ready);
        }
    }

    /// Returns `true` if the next attempt is due. It has to wait for a running job, which may be
    /// capturing the next checkpoint.
    fn is_due(&mut self, now: Time, is_job_running: bool) -> bool {
        if !matches!(self.phase, Phase::Idle) {
            return false;
        }
        self.awaits_job = is_job_running && self.next_attempt_at <= now;
        self.next_attempt_at <= now && !is_job_running && !self.is_receiving
    }

    fn begin_attempt(&mut self, snapshots: &mut ReplicaSnapshots, cx: &mut Context<'_>) {
        assert!(!snapshots.is_changing(), "the checkpoint to repair is about to be replaced");
        if std::mem::take(&mut self.wants_checkpoint) && !cx.machine.is_blocked() {
            self.next_attempt_at = cx.now + 1;
            return snapshots.request_file();
        }

        let others = cx.raft.membership().members.keys().filter(|id| **id != cx.raft.id());
        self.peers = others.map(|id| Some(*id)).collect();
        self.attempt += 1;
        self.error = None;
        let at = snapshots.newest();
        if at.index == Index(0) {
            // There is no checkpoint yet, so the log has everything.
            self.phase = Phase::Replaying(Some(Box::new(cx.machine.before_first_entry())));
            return;
        }
        self.phase = Phase::Repairing;
        let fresh = Box::new(cx.machine.fresh());
        let job =
            RepairJob::Begin { attempt: self.attempt, at, machine: fresh, peers: self.peers.len() };
        cx.ready.file_jobs.push(SnapshotJob::Repair(job));
    }

    /// Lets the state machine continue its part of the attempt.
    fn resume_attempt(&mut self, response: Option<Bytes>, ready: &mut Ready) {
        self.phase = Phase::Repairing;
        let job = RepairJob::Continue { attempt: self.attempt, response };
        ready.file_jobs.push(SnapshotJob::Repair(job));
    }

    fn cancel_attempt(&mut self, ready: &mut Ready) {
        if !matches!(std::mem::take(&mut self.phase), Phase::Idle) {
            self.attempt += 1;
            ready.file_jobs.push(SnapshotJob::Repair(RepairJob::Cancel));
        }
    }

    /// Handles the result of the current attempt's job. `checkpoint` is the index of the checkpoint that
    /// is being repaired.
    fn handle_step(&mut self, step: RepairStep, checkpoint: Index, cx: &mut Context<'_>) {
        match step {
            RepairStep::Ask(peer, request) => {
                let id = self.peers.get(peer).copied().flatten();
                let Some(to) = id.filter(|id| cx.peers.is_linked(*id)) else {
                    return self.resume_attempt(None, cx.ready);
                };
                let number = cx.peers.next_number();
                cx.ready.ask_peer(to, number, Request::Fetch { checkpoint, request });
                let deadline = cx.now + RESPONSE_TIMEOUTS * self.election_timeout;
                self.phase = Phase::Asking { peer, number, deadline };
            }
            RepairStep::Paused => self.resume_attempt(None, cx.ready),
            RepairStep::Loaded(machine, error) => {
                self.error = self.error.take().or(error);
                self.phase = Phase::Replaying(Some(machine));
            }
            RepairStep::Failed(why) => {
                self.error = Some(why);
                self.fail_attempt(cx);
            }
        }
    }

    /// Passes a peer's reply to the repair, if the repair is waiting for it.
    pub(crate) fn receive_fetched(
        &mut self,
        from: NodeId,
        request: u64,
        answer: &Answer,
        cx: &mut Context<'_>,
    ) {
        if let Phase::Asking { peer, number, .. } = self.phase
            && (Some(from), request) == (self.peers[peer], number)
        {
            let response =
                if let Answer::Fetched(data) = answer { Some(data.clone()) } else { None };
            self.resume_attempt(response, cx.ready);
        }
    }

    /// Returns the new state while it replays the log, unless a job owns it.
    fn new_state(&self) -> Option<&Machine> {
        if let Phase::Replaying(slot) = &self.phase { slot.as_deref() } else { None }
    }

    fn take_new_state(&mut self) -> Box<Machine> {
        let Phase::Replaying(slot) = &mut self.phase else {
            panic!("no new state replays the log")
        };
        slot.take().expect("no job owns the new state")
    }

    /// Lets a job apply `entries` to the new state.
    fn replay(&mut self, entries: Vec<Entry>, ready: &mut Ready) {
        if !entries.is_empty() {
            let machine = self.take_new_state();
            let job = RepairJob::Replay { attempt: self.attempt, machine, entries };
            ready.file_jobs.push(SnapshotJob::Repair(job));
        }
    }

    /// Schedules the next attempt, and requests a snapshot from the leader.
    fn fail_attempt(&mut self, cx: &mut Context<'_>) {
        let limit = if cx.peers.linked.is_empty() { DOUBLINGS_ALONE_MAX } else { DOUBLINGS_MAX };
        self.next_attempt_at = cx.now + (self.election_timeout << self.failures.min(limit));
        self.failures = self.failures.saturating_add(1);
        self.wants_checkpoint = true;
        self.phase = Phase::Idle;

        if !self.needs_snapshot() {
            return;
        }
        if self.failures == FAILURES_UNTIL_PERMANENT
            && let Some(why) = &self.error
        {
            cx.ready.warning =
                Some(format!("cannot repair a corrupt file yet: {why}; {CANNOT_REPAIR_ADVICE}"));
        }
        // A leader is not connected to itself. It first gives up leadership.
        if let Some(leader) = cx.raft.leader().filter(|id| cx.peers.is_linked(*id))
            && let Some(own) = cx.raft.membership().members.get(&cx.raft.id())
        {
            let request = Request::Resync { member: own.address.clone() };
            cx.ready.ask_peer(leader, cx.peers.next_number(), request);
        }
    }

    /// Continues the repair with a state that was restored from a leader's snapshot.
    pub(crate) fn continue_from(&mut self, machine: Machine, ready: &mut Ready) {
        self.cancel_attempt(ready);
        self.error = None;
        self.phase = Phase::Replaying(Some(Box::new(machine)));
    }

    /// Records that an installed snapshot has replaced the state, along with any corrupt files.
    pub(crate) fn end_by_snapshot(&mut self, machine: &Machine, ready: &mut Ready) {
        self.cancel_attempt(ready);
        machine.forget_corruption_of_other_files();
        ready.is_repaired |= self.is_needed && machine.corruption().is_none();
        self.finish(self.last_step);
    }

    fn finish(&mut self, now: Time) {
        self.phase = Phase::Idle;
        self.is_needed = false;
        self.wants_checkpoint = false;
        self.failures = 0;
        self.error = None;
        // If the corruption keeps coming back, do not spend all the time on repairs.
        self.next_attempt_at = now + self.election_timeout;
    }
}

impl Replica {
    /// Returns why the last attempt to repair a corrupt file has failed, if it has.
    #[must_use]
    pub fn repair_error(&self) -> Option<&str> {
        self.file_repair.error.as_deref()
    }

    /// Records whether a leader's snapshot is being received.
    pub const fn set_receiving_snapshot(&mut self, is_receiving: bool) {
        self.file_repair.is_receiving = is_receiving;
    }

    /// Advances the repair, or starts an attempt if one is due.
    pub(crate) fn continue_file_repair(&mut self, now: Time) {
        self.file_repair.note_step(now);
        if !self.condition.may_repair() {
            return self.file_repair.cancel_attempt(&mut self.ready);
        }
        self.file_repair.look_for_corruption(context!(self, now));
        if !self.file_repair.is_needed() {
            return;
        }
        if self.machine.is_blocked() {
            self.step_aside(now);
        }

        self.file_repair.skip_silent_peer(context!(self, now));
        let is_due = self.file_repair.is_due(now, self.jobs.is_working);
        if is_due && !self.snapshots.is_changing() && self.stopping.is_none() {
            self.file_repair.begin_attempt(&mut self.snapshots, context!(self, now));
        }
        self.continue_replay(now);
    }

    /// Returns `true` if this member is blocked, and its repair keeps failing.
    pub(crate) fn cannot_unblock(&self) -> bool {
        self.machine.is_blocked() && self.file_repair.keeps_failing()
    }

    /// Returns why a blocked member rejects a request. Clients retry unless that cannot help.
    pub(crate) fn reason_of_block(&self) -> Reason {
        if !self.cannot_unblock() {
            return Reason::Busy { what: REPAIRING.into() };
        }
        let what = format!(
            "this member cannot continue without data from a corrupt file; {CANNOT_REPAIR_ADVICE}"
        );
        if self.membership().members.len() == 1 {
            Reason::Invalid(what)
        } else {
            Reason::Busy { what }
        }
    }

    /// Rejects the requests that a blocked member cannot serve, so that clients try another member.
    fn step_aside(&mut self, now: Time) {
        let reason = self.reason_of_block();
        self.queries.reject_all(&reason, &mut self.ready);
        self.snapshots.reject_requests(&reason, &mut self.ready);
        self.verifier.give_up_hash(REPAIRING, context!(self, now));
        // Let the core evict the committed entries from memory, however long the repair takes. They
        // are read back from the disk afterward.
        self.step_core(now, Input::Applied(self.log.bound));
    }

    /// Handles the result of a [`RepairJob`].
    pub fn handle_repair_done(&mut self, now: Time, done: RepairDone) {
        self.begin_call(now);
        let ready = &mut self.ready;
        match done {
            RepairDone::Step(attempt, step) if attempt == self.file_repair.attempt => {
                let checkpoint = self.snapshots.newest().index;
                self.file_repair.handle_step(step, checkpoint, context!(self, now));
            }
            RepairDone::Step(..) => {}
            RepairDone::Response(origin, Ok(data)) if data.len() > RESPONSE_BYTES_MAX => {
                // An oversized frame would make the peer close the connection.
                let why = format!("the response is above the limit of {RESPONSE_BYTES_MAX} bytes");
                ready.reject(origin, Outcome::NotApplied, Reason::Invalid(why));
            }
            RepairDone::Response(origin, Ok(data)) => ready.reply(origin, Answer::Fetched(data)),
            RepairDone::Response(origin, Err(why)) => {
                ready.reject(origin, Outcome::NotApplied, Reason::Invalid(why))
            }
        }
    }

    /// Handles the request of a peer that is repairing its checkpoint at the index `checkpoint`.
    pub(crate) fn serve_fetch(
        &mut self,
        origin: Origin,
        checkpoint: Index,
        request: Bytes,
    ) -> Result<(), Reason> {
        // A response can contain deleted values. A client's fetch is never forwarded, so a
        // forwarded one is a member's own.
        if !origin.forwarded {
            let what = "only a member of the cluster may fetch data for a repair".into();
            return Err(Reason::Invalid(what));
        }
        if self.persistence() != Persistence::Files || !self.trusts_own_files() {
            let what = "this member has no files that are known to be correct".into();
            return Err(Reason::Invalid(what));
        }
        let at = self.snapshots.newest();
        if at.index < checkpoint.min(self.machine.applied()) {
            // The data may still be only in memory. Write it out for the peer's next attempt.
            self.snapshots.request_file();
        }
        let job = RepairJob::Respond {
            origin: origin.into(),
            at,
            machine: Box::new(self.machine.fresh()),
            request,
        };
        self.ready.file_jobs.push(SnapshotJob::Repair(job));
        Ok(())
    }

    /// Gives the new state its next entries, or switches to it once it has caught up.
    fn continue_replay(&mut self, now: Time) {
        let Some(new) = self.file_repair.new_state() else { return };
        let base = new.restored_snapshot().map_or(Index(0), |base| base.at.index);
        let (replayed, applied) = (new.applied(), self.machine.applied());
        if base < self.snapshots.newest().index {
            // A checkpoint that was already under way has overtaken a leader's snapshot, and the
            // log that the new state needs may be gone.
            self.step.is_needed = true;
            self.file_repair.cancel_attempt(&mut self.ready);
        } else if replayed < applied {
            let Self { log, raft, ready, limits, .. } = self;
            let entries =
                log.entries_to_apply(replayed, applied, limits.apply_bytes_max, raft, ready);
            self.file_repair.replay(entries, ready);
        } else if self.jobs.is_working {
            self.file_repair.awaits_job = true;
        } else if !self.snapshots.is_changing() && base <= self.raft.durable_index() {
            // The old checkpoint is about to be deleted, so the new one must be usable after a
            // crash. That requires its last entry to be durable in the log.
            self.switch_to_new_state(now);
        }
    }

    /// Fails the attempt whose new state needs a corrupt block of the log. The old state then goes on.
    pub(crate) fn give_up_replay(&mut self, now: Time) {
        if self.file_repair.is_replaying() {
            self.file_repair.cancel_attempt(&mut self.ready);
            self.file_repair.error = Some("the log after the checkpoint is corrupt too".into());
            self.file_repair.fail_attempt(context!(self, now));
        }
    }

    /// Replaces the state with the new one, which has applied at least the same entries.
    fn switch_to_new_state(&mut self, now: Time) {
        let mut machine = self.file_repair.take_new_state();
        assert!(machine.applied() >= self.machine.applied(), "a repair must not undo entries");
        let skipped = machine.applied().0 - self.machine.applied().0;
        machine.suppress_output_until(self.machine.shown);
        machine.forget_corruption_of_other_files();
        machine.make_current();
        let old = self.machine.replace(machine);
        self.start_with_new_state();
        self.jobs.note_replacement();
        self.clock.observe(self.machine.time);

        if let Some(at) = self.machine.restored_snapshot().map(|base| base.at) {
            self.snapshots.note_repair(at);
            self.ready.pruned = Some(at);
            self.ready.replaced = old;
            if skipped > 0 {
                self.log.skip_to(at.index, true);
                self.step_core(now, Input::Applied(at.index));
                self.ready.installed = Some(InstalledSnapshot { at, skipped });
            }
        }
        if self.machine.applied() > self.snapshots.newest().index {
            // This also replaces a corrupt checkpoint that was skipped at startup.
            self.snapshots.request_file();
        }

        if self.machine.corruption().is_some() {
            self.file_repair.fail_attempt(context!(self, now));
        } else {
            self.ready.is_repaired = true;
            self.file_repair.finish(now);
        }
    }

    /// Returns `true` if a leader's snapshot at `at` is of no use to the log, but can replace this
    /// member's corrupt checkpoint.
    #[must_use]
    pub fn can_repair_from(&self, at: LogId) -> bool {
        self.file_repair.is_needed()
            && self.condition.may_serve().is_ok()
            && self.snapshots.newest().index < at.index
            && at.index <= self.raft.commit_index()
            && self.raft.term_at(at.index) == Ok(at.term)
    }
}
