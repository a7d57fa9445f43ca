//! Jobs: work of the state machine, which runs outside the steps of consensus.
//!
//! A command or a query may take long, and this member must meanwhile send heartbeats, vote and
//! replicate. So the replica never calls these functions of the state machine itself. It puts them
//! into a [`MachineJob`], which contains the state machine. The driver runs the job, on any thread,
//! and passes the result to [`Replica::finish_job`]. There is at most one job at a time.
//!
//! **Invariant:** the state machine, the client sessions and the applied index change together. So
//! an answer, a repeated request and the index of a snapshot always refer to the same state.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use raftwright_core::{Index, Input, LogId, Snapshot, Term, Time};
use raftwright_log::Entry;
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::{Answer, ErrorSource};

use super::frozen_state::FrozenState;
use super::machine::Machine;
use super::queries::{PendingRead, ReadNumber, ReadResult};
use super::{Ready, Replica};
use crate::state_machine::{Persistence, Show};

/// Work for the state machine, together with the state machine: entries to apply and queries to
/// answer after them, a snapshot to take, or a database to commit or to fill from a snapshot.
#[derive(Debug)]
pub struct MachineJob {
    number: u64,
    machine: Box<Machine>,
    entries: Vec<Entry>,
    reads: Vec<(ReadNumber, PendingRead)>,
    snapshot: Option<Snapshot>,
    /// The job must copy the state at `snapshot`, to be written or hashed. If `false`, it only commits the database.
    wants_file: bool,
    /// That copy is only hashed.
    is_for_hash: bool,
    /// Time at which the job was created.
    now: Time,
    /// Approximate bytes of answers to queries; the other queries are left for the next job.
    answer_bytes_max: u64,
}

/// Result of a [`MachineJob`], with the state machine.
#[derive(Debug)]
pub struct MachineResult {
    number: u64,
    machine: Box<Machine>,
    applied: Vec<AppliedEntry>,
    /// Lines that were not shown before, with the index of the entry that produced them.
    lines: Vec<(Index, Vec<Show>)>,
    reads: Vec<(ReadNumber, PendingRead, ReadResult)>,
    frozen: Option<FrozenState>,
    halt: Option<Halt>,
}

/// Lends the state machine to one job at a time.
#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// The next job, until the driver takes it.
    next: Option<Box<MachineJob>>,
    last_number: u64,
    /// The last job has not finished, and owns the state machine.
    is_working: bool,
    /// A leader's snapshot has replaced the state machine that the running job owns.
    is_replaced: bool,
    /// The empty machine that the replica has during a job, kept here for reuse between jobs.
    placeholder: Option<Box<Machine>>,
    /// A committed entry could not be applied, so no later entry may be applied.
    halted: bool,
}

/// Result of applying one log entry.
#[derive(Debug)]
pub(super) struct AppliedEntry {
    pub(super) index: Index,
    pub(super) term: Term,
    /// Answer to the request that proposed the entry.
    pub(super) answer: Option<Answer>,
    /// Digest of the log up to this entry.
    pub(super) digest: u64,
}

/// Reason why a member stops at a committed entry. It must not skip the entry, because other members
/// may have applied it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    /// This version does not understand the entry, which a newer one wrote. The text names the entry.
    #[error("{0}")]
    TooNew(String),
    /// The state machine returned an error or panicked. The text names the entry and the error, which is the source.
    #[error("{0}")]
    StateMachine(String, #[source] Option<ErrorSource>),
    /// The entry needs a damaged file of the state, and no other member has replaced it. The text names both.
    #[error("{0}")]
    Damaged(String),
}

impl MachineJob {
    /// Does the work. May take as long as the state machine needs.
    #[must_use]
    pub fn run(mut self) -> MachineResult {
        let mut applied = Vec::with_capacity(self.entries.len());
        let mut lines = Vec::new();
        let mut halt = self.update_state(&mut applied, &mut lines).err();

        // After a failure the state may contain a partial change. It must be neither saved nor read.
        let mut frozen = None;
        if halt.is_none() {
            match self.save_state() {
                Ok(state) => frozen = state,
                Err(why) => halt = Some(why),
            }
        }

        let mut bytes_left = if halt.is_none() { self.answer_bytes_max } else { 0 };
        let mut reads = Vec::with_capacity(self.reads.len());
        for (number, read) in self.reads {
            let result = read.result(number, self.now, &self.machine, &mut bytes_left);
            reads.push((number, read, result));
        }

        let Self { number, machine, .. } = self;
        MachineResult { number, machine, applied, lines, reads, frozen, halt }
    }

    /// Fills the database from a pending snapshot, if any, and applies the entries. Appends their results to
    /// `applied`, and their output to `lines`.
    fn update_state(
        &mut self,
        applied: &mut Vec<AppliedEntry>,
        lines: &mut Vec<(Index, Vec<Show>)>,
    ) -> Result<(), Halt> {
        let Self { machine, entries, .. } = self;
        let unloaded = machine.unloaded.take();
        let work = || {
            if let Some(file) = &unloaded {
                machine.fill_database(file).map_err(|why| {
                    Halt::StateMachine(why.to_string(), Some(ErrorSource::new(why)))
                })?;
            }
            machine.apply_entries(entries, applied, lines)?;
            machine.refresh();
            Ok(())
        };
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            // The first entry without a result is the one that has panicked.
            let what = match entries.get(applied.len()) {
                Some(Entry { index, term, .. }) => format!("applying entry {index} of term {term}"),
                None if unloaded.is_some() => "restoring a snapshot into the database".into(),
                None => "asking for the version or the next wake".into(),
            };
            Err(Halt::for_panic(&what, &*panic))
        })
    }

    /// Commits the database if the job has a snapshot position, and copies the state if `wants_file` is set.
    fn save_state(&mut self) -> Result<Option<FrozenState>, Halt> {
        let Some(position) = self.snapshot.take() else { return Ok(None) };
        let doing = if self.wants_file { "taking a snapshot" } else { "committing the database" };
        let what = format!("{doing} at entry {}", position.at);
        let save = || {
            self.machine.commit(&position)?;
            if self.is_for_hash {
                return self.machine.freeze_for_hash(position).map(Some);
            }
            let frozen = self.wants_file.then(|| self.machine.freeze(position)).transpose();
            self.machine.file_needs.wants_checkpoint = false;
            frozen
        };
        match catch_unwind(AssertUnwindSafe(save)) {
            Ok(Ok(frozen)) => Ok(frozen),
            Ok(Err(error)) => Err(Halt::StateMachine(
                format!("{what} failed: {error}"),
                Some(ErrorSource::new(error)),
            )),
            Err(panic) => Err(Halt::for_panic(&what, &*panic)),
        }
    }
}

impl Halt {
    /// Returns the reason for an entry that this version does not understand.
    pub(super) fn for_unknown_entry(at: LogId, what: &str) -> Self {
        let LogId { index, .. } = at;
        Self::TooNew(format!(
            "entry {index} of the log is {what}, which this version does not know"
        ))
    }

    /// Returns the reason for an error that the state machine returned for an entry.
    pub(super) fn for_error(at: LogId, error: io::Error) -> Self {
        let LogId { index, term } = at;
        let what = format!("applying entry {index} of term {term} failed: {error}");
        match error.kind() {
            io::ErrorKind::Unsupported => Self::TooNew(what),
            _ => Self::StateMachine(what, Some(ErrorSource::new(error))),
        }
    }

    /// Returns the reason for a panic of the state machine in `what`.
    fn for_panic(what: &str, panic: &(dyn std::any::Any + Send)) -> Self {
        let message = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("no message");
        Self::StateMachine(format!("{what} failed: the state machine panicked: {message}"), None)
    }
}

impl Jobs {
    /// Records that a snapshot replaced the state machine. If a job of the old state machine is still running, the
    /// new one must wait for it: only one job runs at a time, so that a thread is left for consensus.
    pub(super) fn note_replacement(&mut self) {
        self.is_replaced = self.is_working;
        // The placeholder machine would keep the old state in memory.
        self.placeholder = None;
    }
}

impl Replica {
    /// Returns the next work for the state machine, if there is any. The driver must run it, and
    /// pass the result to [`Self::finish_job`].
    pub const fn take_job(&mut self) -> Option<Box<MachineJob>> {
        self.jobs.next.take()
    }

    /// Returns `true` if this job is running, and no snapshot has replaced its state machine since it began.
    #[must_use]
    pub fn is_working_on(&self, job: &MachineJob) -> bool {
        self.jobs.is_working && self.jobs.last_number == job.number && !self.jobs.is_replaced
    }

    /// Returns `true` while a job runs, or while the database waits to be filled from a snapshot.
    #[must_use]
    pub const fn is_machine_busy(&self) -> bool {
        self.jobs.is_working || self.machine.unloaded.is_some()
    }

    /// Returns `true` if the database can be filled from a snapshot now. The reset of the log must be durable first,
    /// because the database must never be ahead of the log on disk.
    fn can_fill_database(&self) -> bool {
        self.machine.unloaded.is_some()
            && !self.jobs.is_working
            && !self.snapshots.is_resetting_log()
    }

    /// Returns `true` if the state machine gets no more jobs, because it has failed or diverged.
    pub(super) const fn has_stopped_applying(&self) -> bool {
        self.jobs.halted || self.diverged_at.is_some()
    }

    /// Returns the state machine, unless it is busy.
    pub(super) fn idle_machine(&self) -> Option<&Machine> {
        (!self.is_machine_busy()).then_some(&self.machine)
    }

    /// Returns `true` if the last step left committed entries or client reads for lack of budget.
    /// The caller should then call [`Self::finish_step`] again soon.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        let waits = self.log.is_reading_ahead()
            || self.snapshots.awaits_durable_log
            || self.is_last_database_commit_begun()
            || self.is_at_wanted_hash();
        let has_work = !self.is_machine_busy()
            && (self.is_behind() && !waits
                || self.queries.has_backlog(&self.machine)
                || self.has_verification_work()
                || self.has_file_work()
                || !self.postponed.is_empty());
        !self.has_stopped_applying() && (has_work || self.can_fill_database())
    }

    /// Returns `true` if there are committed entries that this member has yet to apply.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.diverged_at.is_none() && self.log.bound > self.machine.applied()
    }

    /// Creates the next job for the state machine, unless it is busy or there is nothing to do.
    pub(super) fn prepare_job(&mut self, now: Time) {
        if self.has_stopped_applying() {
            return;
        }
        if self.can_fill_database() {
            return self.lend_machine(now, Vec::new(), Vec::new(), None);
        }
        if self.is_machine_busy() {
            return;
        }

        self.queries.wake_waiting_reads(now, &self.machine, self.limits.change_checks_max);
        let snapshot = self.prepare_hash(now).or_else(|| self.prepare_snapshot(now));
        // The position of a snapshot is fixed by now, so its job must not apply anything.
        let entries = match snapshot {
            Some(_) => Vec::new(),
            None => self.entries_to_apply(now),
        };
        let applied = entries.last().map_or(self.machine.applied(), |entry| entry.index);
        let answer_bytes_max = self.limits.answer_bytes_max;
        let reads = self.queries.take_ready(applied, answer_bytes_max);
        let is_untidy = std::mem::take(&mut self.file_care.needs_refresh) || self.machine.is_untidy;
        if entries.is_empty() && reads.is_empty() && snapshot.is_none() && !is_untidy {
            return;
        }
        self.lend_machine(now, entries, reads, snapshot);
    }

    /// Puts the state machine into a new job, with this work.
    fn lend_machine(
        &mut self,
        now: Time,
        entries: Vec<Entry>,
        reads: Vec<(ReadNumber, PendingRead)>,
        snapshot: Option<Snapshot>,
    ) {
        // A second job would get the placeholder machine, which has no sessions.
        assert!(!self.jobs.is_working, "the state machine is lent to two jobs");
        if let Some(Snapshot { at, .. }) = &snapshot {
            assert_eq!(at.index, self.machine.applied(), "a snapshot must name the applied index");
        }

        if let Some(commits) = &mut self.database_commits {
            commits.bytes += entries.iter().map(|entry| entry.payload.len() as u64).sum::<u64>();
        }
        self.jobs.last_number += 1;
        let number = self.jobs.last_number;
        self.jobs.is_working = true;

        // While the job owns the state machine, an empty placeholder provides the applied position.
        let mut placeholder =
            self.jobs.placeholder.take().unwrap_or_else(|| Box::new(self.machine.placeholder()));
        placeholder.copy_position(&self.machine);
        let machine = std::mem::replace(&mut self.machine, placeholder);

        let is_file_due = self.snapshots.file_due_at().is_some_and(|due| due <= now);
        self.jobs.next = Some(Box::new(MachineJob {
            number,
            machine,
            entries,
            reads,
            snapshot,
            wants_file: self.persistence() != Persistence::Database
                || is_file_due
                || self.verifier.capturing.is_some(),
            is_for_hash: self.verifier.capturing.is_some(),
            now,
            answer_bytes_max: self.limits.answer_bytes_max,
        }));
    }

    /// Returns the next committed entries for the state machine.
    fn entries_to_apply(&mut self, now: Time) -> Vec<Entry> {
        let applied = self.machine.applied();
        let bound = self.apply_bound(now);
        // Applying pauses at the index of a requested hash, because all members must hash their states there.
        let bound = self.verifier.hash_request.map_or(bound, |(index, _)| index.min(bound));
        let bytes_max = self.limits.apply_bytes_max;
        self.log.entries_to_apply(applied, bound, bytes_max, &self.raft, &mut self.ready)
    }

    /// Takes the state machine back after a job, and answers the clients that waited for it. Moves the
    /// results of this call and of all others since the last step into `ready`, which must be empty.
    ///
    /// # Panics
    /// The result is not that of the last job of this replica.
    pub fn finish_job(&mut self, now: Time, result: MachineResult, ready: &mut Ready) {
        self.clock.advance(now);
        let MachineResult { number, machine, applied, lines, reads, frozen, halt } = result;
        assert!(
            self.jobs.is_working && self.jobs.last_number == number,
            "job {number} returns a state machine that is not lent to it"
        );
        self.jobs.is_working = false;

        if std::mem::take(&mut self.jobs.is_replaced) {
            // A leader's snapshot replaced the state machine during the job. The new one answers the reads.
            self.queries.put_back(reads);
            // The new state machine uses the same database, in which a failed job may have left a partial change.
            if let Some(why) = halt.filter(|_| self.persistence() == Persistence::Database) {
                self.halt(why);
            }
            return self.take_ready(now, ready);
        }

        let before = self.machine.applied();
        self.jobs.placeholder = Some(std::mem::replace(&mut self.machine, machine));
        self.finish_entries(now, applied);
        self.note_refusals(now, Asked::Write);
        let is_shown = |index| self.diverged_at.is_none_or(|diverged| index < diverged);
        self.ready.lines.extend(lines.into_iter().filter(|(index, _)| is_shown(*index)));
        if let Some(why) = halt {
            self.heal_or_halt(now, why);
        }

        self.clock.observe(self.machine.time);
        if self.machine.applied() > before {
            self.step_core(now, Input::Applied(self.machine.applied()));
        }
        self.queries.finish_reads(reads, self.diverged_at, &mut self.ready);
        self.note_refusals(now, Asked::Read);

        if let Some(frozen) = frozen {
            self.use_frozen_state(frozen);
        }
        self.follow_database_commits(now);
        self.take_ready(now, ready);
    }

    /// Answers the proposals of the applied entries. Stops after an entry that shows that this member has diverged.
    fn finish_entries(&mut self, now: Time, applied: Vec<AppliedEntry>) {
        for mut entry in applied {
            let verified = entry.answer.take_if(|it| matches!(it, Answer::Verified(_)));
            self.proposals.answer(entry.index, entry.term, entry.answer, &mut self.ready);
            self.compare_digests(entry.index, entry.digest);
            if let (Some(Answer::Verified(result)), None) = (verified, self.diverged_at) {
                self.apply_verification(now, &result);
            }
            if self.diverged_at.is_some() {
                break;
            }
        }
    }

    /// Stops applying entries for good because a job has failed, and reports the reason.
    pub(super) fn halt(&mut self, why: Halt) {
        self.jobs.halted = true;
        self.ready.halt = Some(why);
    }
}
