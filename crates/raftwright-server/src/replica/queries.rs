//! Reads: queries that the state machine answers without a log entry. The core determines the index
//! that must be applied before a linearizable read is answered. A read for changes then also waits
//! until there are some.
//!
//! **Invariant:** a read leaves no trace in the state, so every refusal here is definite.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::ops::{Bound, RangeInclusive};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use raftwright_core::{Index, Time};
use raftwright_protocol::wire::RESPONSE_BYTES_MAX;
use raftwright_protocol::{
    Answer, Consistency, Outcome, ReadAnswer, Reason, Refusal, WaitCondition, fill,
};

use super::{LOCAL, Limits, Machine, Origin, Ready, SlowAnswer, SlowQuery};
use crate::state_machine::Answering;
use crate::storage::snapshots::SnapshotJob;

/// Approximate memory that a pending read takes besides its query, in bytes.
const READ_BYTES: u64 = 256;

/// Bytes that a slow read takes from the budget of a job, for its view and for the part that it has read in vain.
const SLOW_READ_BYTES: u64 = 64 * 1024;

/// Divisor of the memory for pending reads: one client may use at most this part of it for reads
/// that wait for changes.
const WAITING_SHARE: u64 = 8;

/// Longest time that a read waits for changes, in milliseconds. A client that wants to wait longer asks again,
/// and its permission is checked again.
const WAIT_MS_MAX: u32 = 60_000;

/// Number of slow queries that run at the same time. Each takes a thread, a view and the memory of an answer.
const SLOW_QUERIES_MAX: usize = 8;

/// Index for a confirmed read that needs no further entry to be applied.
const AT_ONCE: Index = Index(0);

/// Identifies a read at this member. Numbers increase in order of arrival.
pub(super) type ReadNumber = u64;

/// Client reads in progress at this member.
///
/// A linearizable read begins in `unconfirmed`, a local one in `confirmed`. [`Self::take_ready`] moves
/// confirmed reads into a job of the state machine, and [`Self::finish_reads`] answers them. A read
/// that finds no changes goes to `waiting`, and later back to `confirmed`. One that needs the disk goes to `slow`. If
/// there is no room, it waits in `deferred` without its view, and is then confirmed and asked again.
#[derive(Debug, Default)]
pub(super) struct Queries {
    last_number: ReadNumber,
    /// Reads of the current step; one round of the core confirms them all.
    batch: Vec<ReadNumber>,
    /// Reads that the core has to confirm.
    unconfirmed: BTreeMap<ReadNumber, PendingRead>,
    /// Confirmed reads, by the index that must be applied before the answer, and their number.
    confirmed: BTreeMap<(Index, ReadNumber), PendingRead>,
    /// Reads that wait for changes, by the time at which they are answered in any case.
    waiting: BTreeMap<(Time, ReadNumber), PendingRead>,
    /// Version of the state machine up to which all waiting reads were checked for changes.
    version: u64,
    /// Unfinished check of the waiting reads.
    check: Option<ChangeCheck>,
    /// Reads whose [`SlowQuery`] runs; `None` if nobody waits for its answer any more.
    slow: BTreeMap<ReadNumber, Option<PendingRead>>,
    /// Reads that wait for room in `slow`.
    deferred: BTreeMap<ReadNumber, PendingRead>,
    /// Connections whose clients do not read the answers already sent to them.
    slow_connections: BTreeSet<u64>,
    /// Reads held back for these connections.
    held_back: BTreeMap<HeldBackKey, PendingRead>,
    /// Connections that were closed during the running job. The job may still hold some of their reads.
    closed_connections: BTreeSet<u64>,
    /// Bytes of all reads, including those in a job.
    bytes: u64,
    /// Bytes of reads for changes, by connection and all together.
    waiting_bytes: BTreeMap<u64, u64>,
    all_waiting_bytes: u64,
    /// Set by [`Self::stop`]: reads are refused instead of waiting for changes.
    is_stopping: bool,
}

/// Orders the reads that are held back by connection, and then by arrival.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HeldBackKey {
    connection: u64,
    number: ReadNumber,
}

impl HeldBackKey {
    /// Returns the range of all keys of a connection.
    const fn all_of(connection: u64) -> RangeInclusive<Self> {
        Self { connection, number: 0 }..=Self { connection, number: ReadNumber::MAX }
    }
}

/// A check of all waiting reads for changes, which may take several steps.
#[derive(Debug)]
struct ChangeCheck {
    /// Version of the state machine when the check began.
    version: u64,
    /// Key of the last read that was checked.
    last: Option<(Time, ReadNumber)>,
}

/// Result of a client's read at the state machine.
#[derive(Debug)]
pub(super) enum ReadResult {
    Answer(ReadAnswer),
    Refused(Reason),
    /// The answer needs the disk.
    Slow(SlowQuery),
    /// The read waits for changes, and there are none yet.
    NoChanges,
    /// The job has used up its budget of answer bytes. The next job answers the read.
    Postponed,
}

/// A client's query with its options, such as the consistency.
#[derive(Debug)]
pub(super) struct QueryRequest {
    pub(super) query: Bytes,
    pub(super) consistency: Consistency,
    pub(super) wait: Option<WaitCondition>,
}

/// A client's read that waits for confirmation, for entries to be applied, or for changes.
#[derive(Debug)]
pub(super) struct PendingRead {
    origin: Origin,
    request: QueryRequest,
    /// Latest time of the answer, with or without changes.
    until: Time,
    /// The connection was closed while the read was unconfirmed.
    is_abandoned: bool,
}

impl PendingRead {
    /// Returns the bytes that a pending read counts towards the limit for reads.
    const fn bytes(&self) -> u64 {
        self.request.query.len() as u64 + READ_BYTES
    }

    /// Answers the read from the current state. `bytes_left` is the budget for further answers.
    pub(super) fn result(
        &self,
        number: ReadNumber,
        now: Time,
        machine: &Machine,
        bytes_left: &mut u64,
    ) -> ReadResult {
        if *bytes_left == 0 {
            return ReadResult::Postponed;
        }
        if machine.awaits_bump {
            return ReadResult::Refused(Reason::NoLeader);
        }
        // An empty query of this process is a read barrier: the caller reads the state directly
        // after the answer. The answer has no data, so it needs no permission.
        let is_barrier = self.origin.connection == LOCAL && self.request.query.is_empty();
        if !is_barrier
            && let Err(reason) = machine.permits_query(self.origin.user, &self.request.query)
        {
            return ReadResult::Refused(reason);
        }

        let query = || {
            if self.must_wait(now, machine, 0) {
                return None;
            }
            Some(match is_barrier {
                true => Answering::Done(Bytes::new()),
                false => machine.apply.begin_query(&self.request.query),
            })
        };
        let Ok(answering) = catch_unwind(AssertUnwindSafe(query)) else {
            return ReadResult::Refused(panic_reason());
        };
        let Some(answering) = answering else { return ReadResult::NoChanges };

        let applied = machine.applied();
        let version = machine.version;
        let stale = self.request.consistency == Consistency::Local;
        let answer = fill!(ReadAnswer { response: Bytes::new(), applied, version, stale });
        match answering {
            Answering::Done(response) => {
                *bytes_left = bytes_left.saturating_sub(response.len() as u64 + READ_BYTES);
                checked_answer(answer, response)
                    .map_or_else(ReadResult::Refused, ReadResult::Answer)
            }
            Answering::Slow(work) => {
                *bytes_left = bytes_left.saturating_sub(SLOW_READ_BYTES);
                ReadResult::Slow(SlowQuery { number, answer, work })
            }
        }
    }

    /// Returns `true` if a client's read must wait longer for changes: its time is not over, and there
    /// are no changes since the version `since` or the one that the client knows, whichever is later.
    fn must_wait(&self, now: Time, machine: &Machine, since: u64) -> bool {
        self.request.wait.is_some_and(|wait| {
            now < self.until && !machine.has_changes(&self.request.query, since.max(wait.after))
        })
    }
}

pub(super) fn panic_reason() -> Reason {
    Reason::Invalid("the state machine panicked; the server's error output says why".into())
}

/// Adds the response to an answer, unless it is too large for a frame.
pub(super) fn checked_answer(
    mut answer: ReadAnswer,
    response: Bytes,
) -> Result<ReadAnswer, Reason> {
    let size = response.len();
    if size > RESPONSE_BYTES_MAX {
        let what = format!("the answer has {size} bytes, at most {RESPONSE_BYTES_MAX}");
        return Err(Reason::Invalid(what));
    }
    answer.response = response;
    Ok(answer)
}

impl Queries {
    /// Accepts a client's read. Every member answers reads itself; they are not forwarded.
    pub(super) fn add(
        &mut self,
        now: Time,
        origin: Origin,
        request: QueryRequest,
        limits: &Limits,
        ready: &mut Ready,
    ) {
        let within = request.wait.map_or(0, |wait| wait.within.min(WAIT_MS_MAX));
        let until = now + u64::from(within);
        let read = PendingRead { origin, request, until, is_abandoned: false };
        if let Err(reason) = self.check_limits(&read, limits) {
            return ready.refuse(origin, Outcome::NotApplied, reason);
        }

        self.add_read_bytes(&read);
        self.last_number += 1;
        let number = self.last_number;
        if read.request.consistency == Consistency::Local {
            self.confirmed.insert((AT_ONCE, number), read);
        } else {
            self.unconfirmed.insert(number, read);
            self.batch.push(number);
        }
    }

    /// Checks that there is memory for one more read.
    fn check_limits(&self, read: &PendingRead, limits: &Limits) -> Result<(), Reason> {
        let size = read.request.query.len() as u64;
        if size > limits.query_bytes_max {
            return Err(Reason::TooLarge { limit: limits.query_bytes_max, size });
        }

        let busy = |what: &str| Err(Reason::Busy { what: what.into() });
        let bytes_max = limits.waiting_query_bytes_max;
        if self.bytes + read.bytes() > bytes_max {
            return busy("too many reads wait for their answers");
        }
        if self.waiting_bytes_with(read) > bytes_max / WAITING_SHARE {
            return busy("too many reads of this client wait for changes");
        }
        // Reads that wait for changes get at most half of the memory, so that ordinary reads stay possible.
        if read.request.wait.is_some() && self.all_waiting_bytes + read.bytes() > bytes_max / 2 {
            return busy("too many reads wait for changes");
        }
        Ok(())
    }

    /// Returns the reads of this step, which the Raft core confirms together.
    pub(super) fn take_batch(&mut self) -> Vec<ReadNumber> {
        std::mem::take(&mut self.batch)
    }

    /// Answers the client reads of a job that the state machine has finished.
    pub(super) fn finish_reads(
        &mut self,
        reads: Vec<(ReadNumber, PendingRead, ReadResult)>,
        diverged_at: Option<Index>,
        ready: &mut Ready,
    ) {
        let closed_connections = std::mem::take(&mut self.closed_connections);
        for (number, read, result) in reads {
            if closed_connections.contains(&read.origin.connection) {
                self.subtract_read_bytes(&read);
                continue;
            }
            let diverged = diverged_at.map(|at| Reason::Diverged { at });
            let answer = match (diverged, result) {
                (Some(reason), _) | (None, ReadResult::Refused(reason)) => {
                    Answer::Refused(Refusal::not_applied(reason))
                }
                (None, ReadResult::Answer(answer)) => Answer::Read(answer),
                (None, ReadResult::NoChanges) if self.is_stopping => {
                    Answer::Refused(Refusal::not_applied(Reason::ShuttingDown))
                }
                (None, ReadResult::NoChanges) => {
                    self.waiting.insert((read.until, number), read);
                    continue;
                }
                (None, ReadResult::Slow(query)) => {
                    self.begin_slow_read(read, query, ready);
                    continue;
                }
                (None, ReadResult::Postponed) => {
                    self.confirmed.insert((AT_ONCE, number), read);
                    continue;
                }
            };
            self.subtract_read_bytes(&read);
            ready.reply(read.origin, answer);
        }
    }

    /// Lets another thread finish a read, or defers it. It must not overtake a deferred one, which could starve.
    fn begin_slow_read(&mut self, read: PendingRead, query: SlowQuery, ready: &mut Ready) {
        let is_next =
            self.deferred.first_key_value().is_none_or(|(first, _)| query.number < *first);
        if is_next && self.slow.len() < SLOW_QUERIES_MAX {
            self.slow.insert(query.number, Some(read));
            ready.file_jobs.push(SnapshotJob::Query(query));
        } else {
            self.deferred.insert(query.number, read);
        }
    }

    /// Answers a read that another thread has finished.
    pub(super) fn finish_slow_read(&mut self, answer: SlowAnswer, ready: &mut Ready) {
        let SlowAnswer { number, result } = answer;
        let Some(read) = self.slow.remove(&number).flatten() else { return };
        let connection = read.origin.connection;
        if self.slow_connections.contains(&connection) {
            // The answer would wait in memory, so the read is repeated later.
            self.held_back.insert(HeldBackKey { connection, number }, read);
            return;
        }
        self.subtract_read_bytes(&read);
        match result {
            Ok(answer) => ready.reply(read.origin, Answer::Read(answer)),
            Err(reason) => ready.refuse(read.origin, Outcome::NotApplied, reason),
        }
    }

    /// Stops or resumes answering the reads of a client.
    pub(super) fn hold_answers(&mut self, connection: u64, hold: bool) {
        if hold {
            self.slow_connections.insert(connection);
        } else if self.slow_connections.remove(&connection) {
            let held_back = self.held_back.extract_if(HeldBackKey::all_of(connection), |_, _| true);
            self.confirmed.extend(held_back.map(|(key, read)| ((AT_ONCE, key.number), read)));
        }
    }

    /// Returns the bytes of a client's reads for changes, including this read if it is one.
    fn waiting_bytes_with(&self, read: &PendingRead) -> u64 {
        let before = || self.waiting_bytes.get(&read.origin.connection).copied();
        read.request.wait.map_or(0, |_| before().unwrap_or_default() + read.bytes())
    }

    /// Counts a read towards the memory limits of its client and of this member.
    fn add_read_bytes(&mut self, read: &PendingRead) {
        self.bytes += read.bytes();
        if read.request.wait.is_some() {
            *self.waiting_bytes.entry(read.origin.connection).or_default() += read.bytes();
            self.all_waiting_bytes += read.bytes();
        }
    }

    /// Stops counting a read towards the memory limits of its client and of this member.
    fn subtract_read_bytes(&mut self, read: &PendingRead) {
        self.bytes -= read.bytes();
        if read.request.wait.is_some()
            && let Some(bytes) = self.waiting_bytes.get_mut(&read.origin.connection)
        {
            *bytes -= read.bytes();
            self.all_waiting_bytes -= read.bytes();
            if *bytes == 0 {
                self.waiting_bytes.remove(&read.origin.connection);
            }
        }
    }

    /// Records that the Raft core confirmed a client's read: it may be answered once `index` is
    /// applied.
    pub(super) fn mark_confirmed(&mut self, number: ReadNumber, index: Index) {
        let Some(read) = self.unconfirmed.remove(&number) else { return };
        if read.is_abandoned {
            self.subtract_read_bytes(&read);
        } else {
            self.confirmed.insert((index, number), read);
        }
    }

    /// Refuses a client's read that the Raft core did not confirm.
    pub(super) fn handle_refusal(&mut self, number: ReadNumber, reason: Reason, ready: &mut Ready) {
        if let Some(read) = self.unconfirmed.remove(&number) {
            self.subtract_read_bytes(&read);
            ready.refuse(read.origin, Outcome::NotApplied, reason);
        }
    }

    /// Moves client reads that have changes, or whose time is over, to the confirmed reads. Each
    /// call checks at most `checks_max` waiting reads for changes.
    pub(super) fn wake_waiting_reads(&mut self, now: Time, machine: &Machine, checks_max: usize) {
        while let Some(first) = self.waiting.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, number), read) = first.remove_entry();
            self.confirmed.insert((AT_ONCE, number), read);
        }
        self.wake_changed_reads(now, machine, checks_max);
    }

    /// Continues the check of the waiting reads, or begins one if the state has changed.
    fn wake_changed_reads(&mut self, now: Time, machine: &Machine, checks_max: usize) {
        let version = machine.version;
        let mut check = match self.check.take() {
            Some(unfinished) => unfinished,
            None if version == self.version => return,
            None => ChangeCheck { version, last: None },
        };

        let from = check.last.map_or(Bound::Unbounded, Bound::Excluded);
        let mut count = 0;
        let mut woken = Vec::new();
        for (key, read) in self.waiting.range((from, Bound::Unbounded)).take(checks_max) {
            count += 1;
            check.last = Some(*key);
            // A panic counts as a change. The next job repeats the check, and refuses the read if
            // it panics again.
            let must_wait = AssertUnwindSafe(|| read.must_wait(now, machine, self.version));
            if !catch_unwind(must_wait).unwrap_or(false) {
                woken.push(*key);
            }
        }
        for (until, number) in woken {
            if let Some(read) = self.waiting.remove(&(until, number)) {
                self.confirmed.insert((AT_ONCE, number), read);
            }
        }

        if count == checks_max {
            self.check = Some(check);
            return;
        }
        self.version = check.version;
        // The reads that were checked first have not seen the changes since the check began.
        if version != check.version {
            self.check = Some(ChangeCheck { version, last: None });
        }
    }

    /// Removes and returns the client reads that can be answered once `applied` is applied, as many
    /// as fit into `answer_bytes_max` if their answers are short.
    pub(super) fn take_ready(
        &mut self,
        applied: Index,
        answer_bytes_max: u64,
    ) -> Vec<(ReadNumber, PendingRead)> {
        let resumed =
            iter::from_fn(|| self.deferred.pop_first()).take(SLOW_QUERIES_MAX - self.slow.len());
        self.confirmed.extend(resumed.map(|(number, read)| ((AT_ONCE, number), read)));

        let mut taken = Vec::new();
        while taken.len() as u64 * READ_BYTES < answer_bytes_max
            && let Some(first) =
                self.confirmed.first_entry().filter(|first| first.key().0 <= applied)
        {
            let ((_, number), read) = first.remove_entry();
            let connection = read.origin.connection;
            if self.slow_connections.contains(&connection) {
                self.held_back.insert(HeldBackKey { connection, number }, read);
            } else {
                taken.push((number, read));
            }
        }
        taken
    }

    /// Requeues the reads of a job whose state machine was replaced by a snapshot. Their results are discarded.
    pub(super) fn put_back(&mut self, reads: Vec<(ReadNumber, PendingRead, ReadResult)>) {
        let closed_connections = std::mem::take(&mut self.closed_connections);
        for (number, read, _) in reads {
            if closed_connections.contains(&read.origin.connection) {
                self.subtract_read_bytes(&read);
            } else {
                self.confirmed.insert((AT_ONCE, number), read);
            }
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.waiting.first_key_value().map(|((until, _), _)| *until)
    }

    /// Returns `true` if reads can be answered, or must be checked for changes, in the next step.
    pub(super) fn has_backlog(&self, machine: &Machine) -> bool {
        let applied = machine.applied();
        !self.waiting.is_empty() && machine.version != self.version
            || !self.deferred.is_empty() && self.slow.len() < SLOW_QUERIES_MAX
            || self.confirmed.first_key_value().is_some_and(|((index, _), _)| *index <= applied)
    }

    /// Returns `true` if clients are owed answers. Reads that wait for changes do not count.
    pub(super) fn has_unanswered_requests(&self) -> bool {
        !self.unconfirmed.is_empty()
            || !self.confirmed.is_empty()
            || !self.deferred.is_empty()
            || self.slow.values().any(Option::is_some)
    }

    /// Drops the client reads of a closed connection. Reads that the core has to confirm remain,
    /// and count towards the limits, until they are confirmed.
    pub(super) fn drop_reads_of_connection(&mut self, connection: u64, is_machine_busy: bool) {
        self.slow_connections.remove(&connection);
        if is_machine_busy {
            self.closed_connections.insert(connection);
        }

        let is_closed = |read: &mut PendingRead| read.origin.connection == connection;
        for read in self.unconfirmed.values_mut() {
            read.is_abandoned |= is_closed(read);
        }
        let confirmed =
            self.confirmed.extract_if(.., |_, read| is_closed(read)).map(|(_, read)| read);
        let waiting = self.waiting.extract_if(.., |_, read| is_closed(read)).map(|(_, read)| read);
        let held_back = self.held_back.extract_if(HeldBackKey::all_of(connection), |_, _| true);
        let held_back = held_back.map(|(_, read)| read);
        let deferred =
            self.deferred.extract_if(.., |_, read| is_closed(read)).map(|(_, read)| read);
        let slow = self.slow.values_mut().filter_map(|read| read.take_if(is_closed));
        let dropped: Vec<PendingRead> =
            confirmed.chain(waiting).chain(held_back).chain(deferred).chain(slow).collect();
        for read in &dropped {
            self.subtract_read_bytes(read);
        }
    }

    /// Refuses all client reads, because this member no longer serves any.
    pub(super) fn refuse_all(&mut self, reason: &Reason, ready: &mut Ready) {
        let waiting = std::mem::take(&mut self.waiting).into_values();
        let confirmed = std::mem::take(&mut self.confirmed).into_values();
        let held_back = std::mem::take(&mut self.held_back).into_values();
        let unconfirmed = std::mem::take(&mut self.unconfirmed).into_values();
        let deferred = std::mem::take(&mut self.deferred).into_values();
        let slow: Vec<_> = self.slow.values_mut().filter_map(Option::take).collect();
        for read in
            waiting.chain(confirmed).chain(held_back).chain(unconfirmed).chain(deferred).chain(slow)
        {
            self.subtract_read_bytes(&read);
            ready.refuse(read.origin, Outcome::NotApplied, reason.clone());
        }
    }

    /// Refuses all client reads that wait for changes, now or later, because this member stops.
    pub(super) fn stop(&mut self, ready: &mut Ready) {
        self.is_stopping = true;
        for read in std::mem::take(&mut self.waiting).into_values() {
            self.subtract_read_bytes(&read);
            ready.refuse(read.origin, Outcome::NotApplied, Reason::ShuttingDown);
        }
    }
}
