//! Runs the state machine in *jobs*, separately from consensus.
//!
//! A command or a query can take a long time, and meanwhile the member must keep sending
//! heartbeats, voting and replicating. The replica therefore never applies commands or runs queries
//! itself. It moves the state machine into a [`MachineJob`] together with the work to do. The
//! *driver* (the code that calls the replica) runs the job on any thread and passes the result to
//! [`Replica::finish_job`]. At most one job exists at a time.
//!
//! # Example
//!
//! 1. Entries up to 10 are applied, and the commit index advances to 13. A read is waiting for
//!    index 12.
//! 2. [`Replica::finish_step`] creates a job with entries 11 to 13 and the read. The replica keeps
//!    a summary of the state machine (`apply/summary.rs`), which still reports the applied index 10.
//! 3. The driver calls [`MachineJob::run`], which applies the entries and then answers the read.
//!    Meanwhile, the replica continues to handle Raft messages.
//! 4. [`Replica::finish_job`] puts the state machine back and replies to the clients.
//!
//! **Invariant:** the state machine, the client sessions and the applied index change together.
//! Responses, duplicate detection and snapshots therefore always refer to a consistent state.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use raftwright_core::{Index, Input, LogId, Snapshot, Term, Time};
use raftwright_log::{Entry, Kind};
use raftwright_protocol::diagnosis::Asked;
use raftwright_protocol::wire::LogDigest;
use raftwright_protocol::{Answer, ErrorSource};

use crate::replica::apply::machine::Machine;
use crate::replica::context::context;
use crate::replica::read::queries::{PendingRead, ReadNumber, ReadResult};
use crate::replica::snapshot::frozen_state::FrozenState;
use crate::replica::{MachineSlot, Ready, Replica};
use crate::state_machine::{Persistence, Show};

/// A state that is cloned within this many milliseconds is small, or shares its data with the clone.
const CHEAP_CLONE_MS: u64 = 20;

/// Reads cause a job at least this often, because they can make maintenance due, such as a purge of tombstones.
const REFRESH_MS: u64 = 100;

/// A unit of work for the state machine. The job owns the state machine while it exists.
///
/// A job applies entries, takes a snapshot, commits a database, or restores a database from a
/// snapshot. It then answers queries.
#[derive(Debug)]
pub struct MachineJob {
    number: u64,
    machine: Box<Machine>,
    entries: Vec<Entry>,
    /// The job applies no further entries once their responses take this many bytes.
    apply_bytes_max: u64,
    reads: Vec<(ReadNumber, PendingRead)>,
    /// Position at which to commit the database or copy the state. If set, `entries` is empty.
    snapshot: Option<Snapshot>,
    /// Whether to copy the state at `snapshot`, so that it can be written or hashed. If `false`,
    /// the job only commits the database.
    wants_file: bool,
    /// Whether the copy is for hashing rather than for a snapshot file.
    is_for_hash: bool,
    /// See [`Jobs::is_clone_cheap`].
    is_clone_cheap: bool,
    /// Time at which the job was created.
    now: Time,
    /// Approximate limit on the total size of query responses, in bytes. The remaining queries are
    /// left for the next job.
    answer_bytes_max: u64,
}

/// The result of a [`MachineJob`]. It returns the state machine to the replica.
#[derive(Debug)]
pub struct MachineResult {
    number: u64,
    machine: Box<Machine>,
    applied: Vec<AppliedEntry>,
    /// The entries that are left for the next job.
    unapplied: Vec<Entry>,
    /// Output lines that have not been printed before, with the index of the entry that produced
    /// them.
    lines: Vec<(Index, Vec<Show>)>,
    reads: Vec<(ReadNumber, PendingRead, ReadResult)>,
    frozen: Option<FrozenState>,
    halt: Option<Halt>,
}

/// Lends the state machine to one job at a time.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    /// The prepared job, until the driver takes it.
    next: Option<Box<MachineJob>>,
    last_number: u64,
    /// Whether an unfinished job owns the state machine.
    pub(crate) is_working: bool,
    /// When the last job was created.
    began: Time,
    /// Whether a leader's snapshot has replaced the state machine that the running job owns.
    is_replaced: bool,
    /// An entry that may be applied only once it is durable on this member.
    awaited_durable_index: Index,
    /// Whether the state was quickly cloned for its last snapshot. All members hash at the same time, so they
    /// clone only such a state for that. Hashing any other state in place takes about as long as cloning it.
    is_clone_cheap: bool,
}

/// Result of applying one log entry.
#[derive(Debug)]
pub(crate) struct AppliedEntry {
    pub(crate) index: Index,
    pub(crate) term: Term,
    /// Response to the request that proposed the entry.
    pub(crate) answer: Option<Answer>,
    /// Digests of the log and of the responses up to this entry.
    pub(crate) digest: LogDigest,
    /// The commands version that the cluster had agreed on at this entry.
    pub(crate) commands_version: u32,
}

/// The reason why a member cannot apply a committed entry and has to stop.
///
/// The member must not skip the entry, because other members may have applied it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    /// The entry was written by a newer version, and this version does not understand it. The
    /// string identifies the entry.
    #[error("{0}")]
    UnknownFormat(String),
    /// The state machine returned an error or panicked. The string describes the entry and the
    /// failure. If the state machine returned an error, it is available as the source.
    #[error("{0}")]
    StateMachine(String, #[source] Option<ErrorSource>),
}

impl MachineJob {
    /// Returns `true` if the job clones a state in memory for a snapshot file.
    #[must_use]
    pub fn clones_for_snapshot(&self) -> bool {
        self.snapshot.is_some()
            && !self.is_for_hash
            && self.machine.persistence() == Persistence::Snapshot
    }

    /// Runs the job. This blocks for as long as the state machine needs.
    #[must_use]
    pub fn run(mut self) -> MachineResult {
        let mut applied = Vec::with_capacity(self.entries.len());
        let mut lines = Vec::new();
        let mut halt = self.update_state(&mut applied, &mut lines).err();

        // After a failure, the state may contain a partially applied command. It must be neither
        // saved nor read.
        let mut frozen = None;
        if halt.is_none() {
            match self.save_state() {
                Ok(state) => frozen = state,
                Err(why) => halt = Some(why),
            }
        }

        let mut bytes_left = self.answer_bytes_max;
        let mut reads = Vec::with_capacity(self.reads.len());
        for (number, read) in self.reads {
            let result = match halt {
                None => read.result(number, self.now, &self.machine, &mut bytes_left),
                Some(_) => ReadResult::Postponed,
            };
            reads.push((number, read, result));
        }

        let Self { number, machine, mut entries, .. } = self;
        let unapplied = entries.split_off(applied.len());
        MachineResult { number, machine, applied, unapplied, lines, reads, frozen, halt }
    }

    /// Restores the database from a pending snapshot, if there is one, and applies the entries.
    /// Appends their results to `applied` and their output to `lines`.
    fn update_state(
        &mut self,
        applied: &mut Vec<AppliedEntry>,
        lines: &mut Vec<(Index, Vec<Show>)>,
    ) -> Result<(), Halt> {
        let Self { machine, entries, apply_bytes_max, .. } = self;
        let unloaded = machine.unloaded.take();
        let work = || {
            if let Some(file) = &unloaded {
                machine.fill_database(file).map_err(|why| {
                    Halt::StateMachine(why.to_string(), Some(ErrorSource::new(why)))
                })?;
            }
            machine.apply_entries(entries, *apply_bytes_max, applied, lines)?;
            machine.refresh();
            Ok(())
        };
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
            // The entry that panicked is the first one without a result.
            let what = match entries.get(applied.len()) {
                Some(Entry { index, term, .. }) => format!("applying entry {index} of term {term}"),
                None if unloaded.is_some() => "restoring a snapshot into the database".into(),
                None => "reading the version or the next wake-up time".into(),
            };
            Err(Halt::for_panic(&what, &*panic))
        })
    }

    /// Commits the database if the job has a snapshot position. Also returns a copy of the state if
    /// `wants_file` is set.
    fn save_state(&mut self) -> Result<Option<FrozenState>, Halt> {
        let Some(position) = self.snapshot.take() else { return Ok(None) };
        let doing = if self.wants_file { "taking a snapshot" } else { "committing the database" };
        let what = format!("{doing} at entry {}", position.at);
        let save = || {
            self.machine.commit(&position)?;
            if self.is_for_hash && self.is_clone_cheap {
                return self.machine.freeze_for_hash(position).map(Some);
            } else if self.is_for_hash {
                return self.machine.hash_in_place(position).map(Some);
            }
            let frozen =
                if self.wants_file { self.machine.freeze(position).map(Some) } else { Ok(None) };
            self.machine.wants_checkpoint = false;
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
    /// Creates the halt for an entry that this version does not understand. `what` describes the
    /// entry.
    pub(crate) fn for_unknown_entry(at: LogId, what: &str) -> Self {
        let LogId { index, .. } = at;
        Self::UnknownFormat(format!(
            "entry {index} of the log is {what}, which this version does not know"
        ))
    }

    /// Creates the halt for an entry of a commands version whose code the application has deleted.
    pub(crate) fn for_old_entry(at: LogId, version: u32, oldest: u32) -> Self {
        let what = format!(
            "entry {} has commands version {version}, but this release applies only version {oldest} \
             and later; run the previous release until the upgrade is finished and this member has \
             caught up, or replace this member",
            at.index
        );
        Self::StateMachine(what, None)
    }

    /// Creates the halt for an error that the state machine returned while applying an entry.
    pub(crate) fn for_error(at: LogId, error: io::Error) -> Self {
        let LogId { index, term } = at;
        let what = format!("applying entry {index} of term {term} failed: {error}");
        match error.kind() {
            io::ErrorKind::Unsupported => Self::UnknownFormat(what),
            _ => Self::StateMachine(what, Some(ErrorSource::new(error))),
        }
    }

    /// Creates the halt for a panic in the state machine. `what` describes the operation that
    /// panicked.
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
    /// Returns for how many milliseconds the current job has been running, or 0 if there is none.
    pub(crate) fn running_ms(&self, now: Time) -> u64 {
        if self.is_working { now - self.began } else { 0 }
    }

    /// Records that a snapshot has replaced the state machine.
    ///
    /// If a job is still running on the old state machine, the new one has to wait for it. Running
    /// only one job at a time keeps a thread free for consensus.
    pub(crate) const fn note_replacement(&mut self) {
        self.is_replaced = self.is_working;
    }
}

impl Replica {
    /// Takes the next job for the state machine, if there is one. The caller must run it and pass
    /// the result to [`Self::finish_job`].
    pub const fn take_job(&mut self) -> Option<Box<MachineJob>> {
        self.jobs.next.take()
    }

    /// Returns `true` if `job` is the running job and no snapshot has replaced its state machine
    /// since it was created.
    #[must_use]
    pub fn is_working_on(&self, job: &MachineJob) -> bool {
        self.jobs.is_working && self.jobs.last_number == job.number && !self.jobs.is_replaced
    }

    /// Returns `true` while a job is running, while the database is waiting to be restored from a
    /// snapshot, or while the state machine is waiting for the repair of a file.
    #[must_use]
    pub fn is_machine_busy(&self) -> bool {
        self.idle_machine().is_none()
    }

    /// Returns `true` if the database can be restored from a pending snapshot now.
    ///
    /// The reset of the log to that snapshot must be durable first, because the database must never
    /// be ahead of the log on disk.
    fn can_fill_database(&self) -> bool {
        self.machine.idle().is_some_and(|machine| machine.unloaded.is_some())
            && !self.jobs.is_working
            && !self.snapshots.is_resetting_log()
    }

    /// Returns the state machine, unless it is [busy](Self::is_machine_busy).
    #[must_use]
    pub fn idle_machine(&self) -> Option<&Machine> {
        // A job may still be running on a state machine that a snapshot has replaced.
        let machine = self.machine.idle().filter(|_| !self.jobs.is_working)?;
        (machine.unloaded.is_none() && !machine.is_blocked()).then_some(machine)
    }

    /// Returns `true` if work for the state machine is left over from the last step, such as
    /// committed entries or reads that exceeded the limits of one job. The caller should then call
    /// [`Self::finish_step`] again soon.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        let is_apply_paused = self.log.is_reading_ahead()
            || self.snapshots.awaits_durable_log()
            || self.raft.durable_index() < self.jobs.awaited_durable_index
            || self.is_last_save_begun()
            || self.file_repair.is_replaying()
            || self.verifier.is_at_wanted_hash(&self.machine);
        let has_work = !self.is_machine_busy()
            && (self.is_behind() && !is_apply_paused
                || self.queries.has_backlog(&self.machine)
                || self.renewals.awaited().is_some_and(|index| index <= self.machine.applied())
                || self.verifier.has_work(&self.raft, &self.machine)
                || self.has_file_work()
                || !self.postponed.is_empty());
        let may_rebuild = !self.is_machine_busy() && !self.log.is_reading_ahead();
        self.condition.may_apply() && (has_work || self.can_fill_database())
            || may_rebuild && self.state_to_rebuild().is_some()
    }

    /// Returns `true` if there are committed entries that this member has yet to apply.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.condition.may_serve().is_ok() && self.log.bound > self.machine.applied()
    }

    /// Creates the next job for the state machine, unless it is busy or there is nothing to do.
    pub(crate) fn prepare_job(&mut self, now: Time) {
        if !self.condition.may_apply() {
            return self.rebuild_wrong_state(now);
        }
        if self.can_fill_database() {
            return self.lend_machine(now, Vec::new(), Vec::new(), None);
        }
        let Some(machine) = self.machine.idle().filter(|_| !self.is_machine_busy()) else { return };

        let has_maintenance_work = machine.has_maintenance_work;
        self.queries.wake_waiting_reads(now, machine, self.limits.change_checks_max);
        let to_hash = self.verifier.prepare_hash(context!(self, now));
        let snapshot = to_hash.or_else(|| self.prepare_snapshot(now));
        // The position of the snapshot is already fixed, so the same job must not apply entries.
        let entries = match snapshot {
            Some(_) => Vec::new(),
            None => self.entries_to_apply(now),
        };
        let applied = entries.last().map_or(self.machine.applied(), |entry| entry.index);
        let answer_bytes_max = self.limits.answer_bytes_max;
        let reads = self.queries.take_ready(applied, answer_bytes_max);
        let needs_refresh =
            std::mem::take(&mut self.file_scheduler.needs_refresh) || has_maintenance_work;
        let has_only_reads = entries.is_empty() && snapshot.is_none() && !needs_refresh;
        if has_only_reads && reads.is_empty() {
            return;
        }
        let is_fresh = now - self.jobs.began < REFRESH_MS;
        if has_only_reads && is_fresh && reads.iter().all(|(_, read)| read.is_barrier()) {
            return self.answer_barriers(now, reads);
        }
        self.lend_machine(now, entries, reads, snapshot);
    }

    /// Answers barriers without a job. They run no code of the state machine, so they cannot take long.
    fn answer_barriers(&mut self, now: Time, barriers: Vec<(ReadNumber, PendingRead)>) {
        let machine = self.machine.idle().expect("no job owns the state machine");
        let answer = |(number, read): (_, PendingRead)| {
            let result = read.result(number, now, machine, &mut 0);
            (number, read, result)
        };
        let (results, stop_reason) =
            (barriers.into_iter().map(answer).collect(), self.condition.may_serve().err());
        self.queries.finish_reads(results, stop_reason.as_ref(), &mut self.ready);
        self.note_rejections(now, Asked::Read);
    }

    /// Creates the next job that [rebuilds](Self::state_to_rebuild) a wrong state, if one is due.
    fn rebuild_wrong_state(&mut self, now: Time) {
        let Some(bound) = self.state_to_rebuild().filter(|_| !self.is_machine_busy()) else {
            return;
        };
        let (applied, bytes_max) = (self.machine.applied(), self.limits.apply_bytes_max);
        let entries =
            self.log.entries_to_apply(applied, bound, bytes_max, &self.raft, &mut self.ready);
        if !entries.is_empty() {
            self.lend_machine(now, entries, Vec::new(), None);
        }
    }

    /// Moves the state machine into a new job with the given work.
    fn lend_machine(
        &mut self,
        now: Time,
        entries: Vec<Entry>,
        reads: Vec<(ReadNumber, PendingRead)>,
        snapshot: Option<Snapshot>,
    ) {
        assert!(!self.jobs.is_working, "only one job may run at a time");
        let machine = self.machine.lend().expect("no job owns the state machine");
        if let Some(Snapshot { at, .. }) = &snapshot {
            assert_eq!(at.index, self.machine.applied(), "a snapshot must be at the applied index");
            assert!(entries.is_empty(), "entries would move the state past its snapshot");
        }

        if let Some(first) = entries.first() {
            assert_eq!(
                first.index,
                self.machine.applied().next(),
                "a job would skip or repeat entries"
            );
        }
        if let Some(commits) = &mut self.database_commits {
            commits.count_entries(&entries);
        }
        self.jobs.last_number += 1;
        let number = self.jobs.last_number;
        self.jobs.is_working = true;
        self.jobs.began = now;

        let is_file_due = self.snapshots.file_due_at().is_some_and(|due| due <= now);
        self.jobs.next = Some(Box::new(MachineJob {
            number,
            machine,
            entries,
            apply_bytes_max: self.limits.apply_bytes_max,
            reads,
            snapshot,
            wants_file: self.persistence() != Persistence::Database
                || is_file_due
                || self.verifier.is_capturing(),
            is_for_hash: self.verifier.is_capturing(),
            is_clone_cheap: self.jobs.is_clone_cheap,
            now,
            answer_bytes_max: self.limits.answer_bytes_max,
        }));
    }

    /// Returns the next committed entries for the state machine.
    fn entries_to_apply(&mut self, now: Time) -> Vec<Entry> {
        if self.file_repair.is_replaying() {
            // Stand still, so that the repaired state can catch up.
            return Vec::new();
        }
        let applied = self.machine.applied();
        let mut bound = self.apply_bound(now);
        if let Some(index) = self.verifier.wanted_index() {
            bound = bound.min(index);
        }
        let bytes_max = self.limits.apply_bytes_max;
        let mut entries =
            self.log.entries_to_apply(applied, bound, bytes_max, &self.raft, &mut self.ready);
        // A member that stops for a verdict must find that verdict in its log after a crash.
        let durable = self.raft.durable_index();
        if let Some(at) =
            entries.iter().position(|it| it.kind == Kind::VERIFICATION && it.index > durable)
        {
            self.jobs.awaited_durable_index = entries[at].index;
            self.log.put_back(entries.split_off(at));
        }
        entries
    }

    /// Takes the state machine back from a finished job, and answers the clients that waited for
    /// it.
    ///
    /// Moves all output since the last step, including that of this call, into `ready`, which must
    /// be empty.
    ///
    /// # Panics
    /// Panics if `result` does not belong to this replica's running job.
    pub fn finish_job(&mut self, now: Time, result: MachineResult, ready: &mut Ready) {
        self.clock.advance(now);
        let MachineResult { number, machine, applied, unapplied, lines, reads, frozen, halt } =
            result;
        assert!(
            self.jobs.is_working && self.jobs.last_number == number,
            "received the result of job {number}, which is not the running job"
        );
        self.jobs.is_working = false;
        self.step.is_needed |= self.file_repair.note_job_end();

        if std::mem::take(&mut self.jobs.is_replaced) {
            // A leader's snapshot replaced the state machine during the job. Discard the results,
            // and run the reads again on the new state.
            self.queries.put_back(reads);
            // The new state machine shares the database with the old one, and a failed job may have
            // left a partial change in it.
            if let Some(why) = halt
                && self.persistence() == Persistence::Database
            {
                self.halt(why);
            }
            return self.take_ready(now, ready);
        }

        let before = self.machine.applied();
        self.machine = MachineSlot::Idle(machine);
        assert!(self.machine.applied() >= before, "a job has moved the state back");
        if let (Some(last), None) = (applied.last(), &halt) {
            assert_eq!(
                last.index,
                self.machine.applied(),
                "a job has not reported all its entries"
            );
        }
        self.log.put_back(unapplied);
        self.report_replay(&applied);
        self.finish_entries(now, applied);
        self.note_rejections(now, Asked::Write);
        // Do not print the output of entries at or after a divergence.
        let is_shown = |index| {
            self.condition.may_serve().is_ok() || Some(index) < self.condition.diverged_at()
        };
        self.ready.lines.extend(lines.into_iter().filter(|(index, _)| is_shown(*index)));
        if let Some(why) = halt {
            self.block_or_halt(why);
        }

        self.clock.observe(self.machine.time);
        if self.machine.applied() > before {
            self.step_core(now, Input::Applied(self.machine.applied()));
        }
        self.queries.finish_reads(
            reads,
            self.condition.may_serve().err().as_ref(),
            &mut self.ready,
        );
        self.note_rejections(now, Asked::Read);

        if let Some(frozen) = frozen.filter(|_| self.condition.lost_files().is_none()) {
            if self.verifier.is_capturing() {
                self.verifier.hash_copy(frozen, &mut self.ready);
            } else {
                self.jobs.is_clone_cheap = now - self.jobs.began <= CHEAP_CLONE_MS;
                self.write_snapshot(now, frozen);
            }
        }
        self.follow_database_commits(now);
        self.take_ready(now, ready);
    }

    /// Answers the requests whose entries were applied. Stops early if an entry reveals that this
    /// member has diverged.
    fn finish_entries(&mut self, now: Time, applied: Vec<AppliedEntry>) {
        for mut entry in applied {
            let verified = entry.answer.take_if(|answer| matches!(answer, Answer::Verified(_)));
            self.proposals.answer(entry.index, entry.term, entry.answer, &mut self.ready);
            self.compare_digests(entry.digest);
            if let Some(Answer::Verified(result)) = verified
                && self.condition.may_serve().is_ok()
            {
                self.apply_comparison(now, &result);
            }
            if self.condition.may_serve().is_err() {
                break;
            }
        }
    }
}
