//! Serves reads, which the state machine answers without a log entry.
//!
//! Any member can answer a read, but its state may be stale. For a linearizable read, the Raft core
//! first *confirms* the read: it obtains the leader's commit index, which this member must apply
//! before answering (ReadIndex, Raft thesis section 6.4). A local read skips the confirmation,
//! once `local.rs` has admitted it. A read can also be a long poll that waits until the queried data
//! changes.
//!
//! # Example
//!
//! 1. A follower that has applied up to index 40 receives a linearizable read.
//! 2. The core confirms the read with index 42.
//! 3. Once entries 41 and 42 are committed here, one job (see `apply/jobs.rs`) applies them and then runs
//!    the query.
//! 4. If the client asked to wait for changes and there are none, the read is parked. It runs again
//!    when the data changes or its timeout expires.
//!
//! **Invariant:** a read never modifies the state, so its rejection has the definite outcome
//! "not applied".

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::ops::{Bound, RangeInclusive};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use raftwright_core::{Index, Time};
use raftwright_protocol::wire::RESPONSE_BYTES_MAX;
use raftwright_protocol::{
    Answer, Consistency, Outcome, ReadAnswer, Reason, Rejection, WaitCondition, fill,
};

use crate::replica::{Limits, Machine, Origin, Ready, SlowAnswer, SlowQuery, Summary};
use crate::state_machine::Answering;
use crate::storage::snapshots::SnapshotJob;

/// Approximate memory overhead of a pending read in bytes, not counting its query.
const READ_BYTES: u64 = 256;

/// Bytes that a slow read is charged against the response budget of a job. This accounts for its
/// view of the state, and for the work that was wasted before the read turned out to need the disk.
const SLOW_READ_BYTES: u64 = 64 * 1024;

/// Maximum time that a read waits for changes, in milliseconds. To wait longer, the client repeats
/// the request, which also checks its permission again.
const WAIT_MS_MAX: u32 = 60_000;

/// Maximum number of slow queries that run concurrently. Each needs a thread, a view of the state,
/// and up to 32 MiB for its response, which no budget covers yet.
const SLOW_QUERIES_MAX: usize = 2;

/// The index under which a confirmed read is stored if it can run without waiting for any entry to
/// be applied.
const AT_ONCE: Index = Index(0);

/// Identifies a read at this member. Numbers increase in order of arrival.
pub(crate) type ReadNumber = u64;

/// The client reads that are in progress at this member.
///
/// A read moves between the collections below:
///
/// - A linearizable read starts in `unconfirmed`, and a local read starts in `confirmed`.
/// - [`Self::take_ready`] moves confirmed reads into a job of the state machine, and
///   [`Self::finish_reads`] answers them after the job.
/// - A read that waits for changes and finds none moves to `waiting`, and later back to
///   `confirmed`.
/// - A read that needs the disk moves to `slow`. If `slow` is full, the read drops its view of the
///   state and waits in `deferred`. It later returns to `confirmed` and runs again.
#[derive(Debug, Default)]
pub(crate) struct Queries {
    last_number: ReadNumber,
    /// New linearizable reads of the current step. The core confirms them all in one round.
    batch: Vec<ReadNumber>,
    /// Reads that the core has not confirmed yet.
    unconfirmed: BTreeMap<ReadNumber, PendingRead>,
    /// Responses from this leader's memory, which the core confirms like reads.
    unconfirmed_replies: BTreeMap<ReadNumber, (Origin, Answer)>,
    /// Confirmed reads, keyed by the index that must be applied before they run, and then by
    /// number.
    confirmed: BTreeMap<(Index, ReadNumber), PendingRead>,
    /// Reads that wait for changes, keyed by the deadline at which they are answered even without
    /// changes.
    waiting: BTreeMap<(Time, ReadNumber), PendingRead>,
    /// Version of the state machine up to which all waiting reads were checked for changes.
    version: u64,
    /// The check of the waiting reads that is in progress, if any.
    check: Option<ChangeCheck>,
    /// Reads whose [`SlowQuery`] is running. The value is `None` if no client waits for the
    /// response any more.
    slow: BTreeMap<ReadNumber, Option<PendingRead>>,
    /// Reads that wait for a free slot in `slow`.
    deferred: BTreeMap<ReadNumber, PendingRead>,
    /// Connections whose clients are not reading the responses that were already sent.
    slow_connections: BTreeSet<u64>,
    /// Reads of `slow_connections`, paused as backpressure.
    held_back: BTreeMap<HeldBackKey, PendingRead>,
    /// Connections that were closed during the running job. The job may still hold some of their
    /// reads.
    closed_connections: BTreeSet<u64>,
    /// Memory used by all reads in bytes, including the reads in a job.
    bytes: u64,
    /// The part of `bytes` that is used by reads that wait for changes.
    waiting_bytes: u64,
    /// Set by [`Self::stop`]. Reads are then rejected instead of waiting for changes.
    is_stopping: bool,
}

/// Key that sorts paused reads by connection, and then by arrival.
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

/// Progress of one pass over all waiting reads that checks them for changes. A pass may take
/// several steps.
#[derive(Debug)]
struct ChangeCheck {
    /// Version of the state machine when the check began.
    version: u64,
    /// Key of the last read that was checked.
    last: Option<(Time, ReadNumber)>,
}

/// The result of running a read on the state machine.
#[derive(Debug)]
pub(crate) enum ReadResult {
    Answer(ReadAnswer),
    Rejected(Reason),
    /// The query needs disk I/O, and must be finished on another thread.
    Slow(SlowQuery),
    /// The read waits for changes, and there are none yet.
    NoChanges,
    /// The job has used up its budget of response bytes. The next job runs the read.
    Postponed,
}

/// A client's query with its options, such as the consistency.
#[derive(Debug)]
pub(crate) struct QueryRequest {
    /// `None` for a [barrier](raftwright_protocol::Request::Barrier).
    pub(crate) query: Option<Bytes>,
    pub(crate) consistency: Consistency,
    pub(crate) wait: Option<WaitCondition>,
}

/// A client's read that waits for confirmation, for entries to be applied, or for changes.
#[derive(Debug)]
pub(crate) struct PendingRead {
    origin: Origin,
    request: QueryRequest,
    /// Deadline at which the read is answered even without changes.
    until: Time,
    /// Whether the connection was closed while the read was unconfirmed.
    is_abandoned: bool,
    /// The read must not run before this index is applied.
    index: Index,
}

impl QueryRequest {
    fn query_bytes(&self) -> u64 {
        self.query.as_ref().map_or(0, |query| query.len() as u64)
    }
}

impl PendingRead {
    /// Returns the bytes that a pending read counts towards the limit for reads.
    fn bytes(&self) -> u64 {
        self.request.query_bytes() + READ_BYTES
    }

    pub(crate) const fn is_barrier(&self) -> bool {
        self.request.query.is_none()
    }

    /// Runs the read on the current state. `bytes_left` is the job's remaining budget of response
    /// bytes, and is reduced by the size of this response.
    pub(crate) fn result(
        &self,
        number: ReadNumber,
        now: Time,
        machine: &Machine,
        bytes_left: &mut u64,
    ) -> ReadResult {
        // The response to a barrier contains no data, so it needs no permission, and does not wait
        // behind large responses.
        let is_barrier = self.is_barrier();
        // The job may have stopped before its last entry.
        if *bytes_left == 0 && !is_barrier || machine.applied() < self.index {
            return ReadResult::Postponed;
        }
        // A restored state must not be read until the first leader has bumped its revision.
        if machine.pending_bump.is_some() {
            return ReadResult::Rejected(Reason::NoLeader);
        }
        // A copy of a disputed state must not spread it to the clients of another member.
        if let Some(at) = machine.disputed_at.filter(|_| machine.is_copy())
            && self.request.consistency == Consistency::Linearizable
        {
            return ReadResult::Rejected(Reason::Diverged { at });
        }
        if let Some(query) = &self.request.query
            && let Err(reason) = machine.permits_query(self.origin.user, query)
        {
            return ReadResult::Rejected(reason);
        }

        let query = || {
            if self.must_wait(now, machine, 0) {
                return None;
            }
            Some(match &self.request.query {
                Some(query) => machine.apply.begin_query(query),
                None => Answering::Done(Bytes::new()),
            })
        };
        let Ok(answering) = catch_unwind(AssertUnwindSafe(query)) else {
            return ReadResult::Rejected(panic_reason());
        };
        let Some(answering) = answering else { return ReadResult::NoChanges };

        let applied = machine.applied();
        let version = machine.version;
        let stale = self.request.consistency == Consistency::Local;
        let answer = fill!(ReadAnswer { response: Bytes::new(), applied, version, stale });
        match answering {
            Answering::Done(response) => {
                *bytes_left = bytes_left.saturating_sub(response.len() as u64 + READ_BYTES);
                match checked_answer(answer, response) {
                    Ok(answer) => ReadResult::Answer(answer),
                    Err(reason) => ReadResult::Rejected(reason),
                }
            }
            Answering::Slow(work) => {
                *bytes_left = bytes_left.saturating_sub(SLOW_READ_BYTES);
                ReadResult::Slow(SlowQuery { number, answer, work })
            }
        }
    }

    /// Returns `true` if the read should keep waiting for changes: its deadline has not passed, and
    /// its data has not changed.
    ///
    /// Only changes after the version `since` and after the version that the client already knows
    /// are considered.
    fn must_wait(&self, now: Time, machine: &Machine, since: u64) -> bool {
        let (Some(query), Some(wait)) = (&self.request.query, self.request.wait) else {
            return false;
        };
        now < self.until && !machine.has_changes(query, since.max(wait.after))
    }
}

/// Returns the rejection for a query that made the state machine panic.
pub(crate) fn panic_reason() -> Reason {
    Reason::Invalid("the state machine panicked; see the server's standard error".into())
}

/// Puts `response` into `answer`, or returns a rejection if it is too large for a frame.
pub(crate) fn checked_answer(
    mut answer: ReadAnswer,
    response: Bytes,
) -> Result<ReadAnswer, Reason> {
    let size = response.len();
    if size > RESPONSE_BYTES_MAX {
        return Err(Reason::TooLarge { limit: RESPONSE_BYTES_MAX as u64, size: size as u64 });
    }
    answer.response = response;
    Ok(answer)
}

impl Queries {
    /// Accepts a client's read, or rejects it if it exceeds a limit. Reads are never forwarded,
    /// because every member can answer them.
    pub(crate) fn add(
        &mut self,
        now: Time,
        origin: Origin,
        request: QueryRequest,
        limits: &Limits,
        ready: &mut Ready,
    ) {
        let within = request.wait.map_or(0, |wait| wait.within.min(WAIT_MS_MAX));
        let until = now + u64::from(within);
        let read = PendingRead { origin, request, until, is_abandoned: false, index: AT_ONCE };
        if let Err(reason) = self.check_limits(&read, limits) {
            return ready.reject(origin, Outcome::NotApplied, reason);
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

    /// Sends `answer` once a quorum has confirmed that this member is still the leader.
    pub(crate) fn reply_when_confirmed(&mut self, origin: Origin, answer: Answer) {
        self.last_number += 1;
        self.unconfirmed_replies.insert(self.last_number, (origin, answer));
        self.batch.push(self.last_number);
    }

    /// Returns the number of the oldest such reply.
    pub(crate) fn oldest_reply(&self) -> Option<ReadNumber> {
        self.unconfirmed_replies.keys().next().copied()
    }

    /// Fails those replies when this member loses leadership. The core would otherwise have the
    /// next leader confirm the current batch.
    pub(crate) fn fail_unconfirmed_replies(&mut self, ready: &mut Ready) {
        for (origin, _) in std::mem::take(&mut self.unconfirmed_replies).into_values() {
            ready.reject(origin, Outcome::Unknown, Reason::LeaderLost);
        }
    }

    /// Checks a new read against the size and memory limits.
    fn check_limits(&self, read: &PendingRead, limits: &Limits) -> Result<(), Reason> {
        let size = read.request.query_bytes();
        if size > limits.query_bytes_max {
            return Err(Reason::TooLarge { limit: limits.query_bytes_max, size });
        }

        let busy = |what: &str| Err(Reason::Busy { what: what.into() });
        let bytes_max = limits.waiting_query_bytes_max;
        if self.bytes + read.bytes() > bytes_max {
            return busy("too many reads are pending");
        }
        // Reads that wait for changes get at most half of the memory, so that ordinary reads remain
        // possible.
        if read.request.wait.is_some() && self.waiting_bytes + read.bytes() > bytes_max / 2 {
            return busy("too many reads are waiting for changes");
        }
        Ok(())
    }

    /// Returns the reads of this step, which the Raft core confirms together.
    pub(crate) fn take_batch(&mut self) -> Vec<ReadNumber> {
        std::mem::take(&mut self.batch)
    }

    /// Handles the read results of a finished job. Each read is either answered or moved to its
    /// next queue.
    pub(crate) fn finish_reads(
        &mut self,
        reads: Vec<(ReadNumber, PendingRead, ReadResult)>,
        stop_reason: Option<&Reason>,
        ready: &mut Ready,
    ) {
        let closed_connections = std::mem::take(&mut self.closed_connections);
        for (number, read, result) in reads {
            if closed_connections.contains(&read.origin.connection) {
                self.subtract_read_bytes(&read);
                continue;
            }
            let answer = match (stop_reason.cloned(), result) {
                (Some(reason), _) | (None, ReadResult::Rejected(reason)) => {
                    Answer::Rejected(Rejection::not_applied(reason))
                }
                (None, ReadResult::Answer(answer)) => Answer::Read(answer),
                (None, ReadResult::NoChanges) if self.is_stopping => {
                    Answer::Rejected(Rejection::not_applied(Reason::ShuttingDown))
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
                    self.confirmed.insert((read.index, number), read);
                    continue;
                }
            };
            self.subtract_read_bytes(&read);
            ready.reply(read.origin, answer);
        }
    }

    /// Hands a read that needs the disk to another thread, or defers it if no slot is free.
    ///
    /// The read is also deferred if an older read is already deferred, because overtaking could
    /// starve the older read.
    fn begin_slow_read(&mut self, read: PendingRead, query: SlowQuery, ready: &mut Ready) {
        let is_next =
            self.deferred.first_key_value().is_none_or(|(first, _)| query.number < *first);
        if is_next && self.slow.len() < SLOW_QUERIES_MAX {
            let replaced = self.slow.insert(query.number, Some(read));
            assert!(replaced.is_none(), "read {} is on the disk twice", query.number);
            ready.file_jobs.push(SnapshotJob::Query(query));
        } else {
            self.deferred.insert(query.number, read);
        }
    }

    /// Answers a read that another thread has finished.
    pub(crate) fn finish_slow_read(&mut self, answer: SlowAnswer, ready: &mut Ready) {
        let SlowAnswer { number, result } = answer;
        let Some(read) = self.slow.remove(&number).flatten() else { return };
        let connection = read.origin.connection;
        if self.slow_connections.contains(&connection) {
            // The client is not reading, so the response would only occupy memory. Drop it, and run
            // the read again later.
            self.held_back.insert(HeldBackKey { connection, number }, read);
            return;
        }
        self.subtract_read_bytes(&read);
        match result {
            Ok(answer) => ready.reply(read.origin, Answer::Read(answer)),
            Err(reason) => ready.reject(read.origin, Outcome::NotApplied, reason),
        }
    }

    /// Pauses (`hold` is `true`) or resumes answering the reads of a connection.
    pub(crate) fn hold_answers(&mut self, connection: u64, hold: bool) {
        if hold {
            self.slow_connections.insert(connection);
        } else if self.slow_connections.remove(&connection) {
            let held_back = self.held_back.extract_if(HeldBackKey::all_of(connection), |_, _| true);
            self.confirmed.extend(held_back.map(|(key, read)| ((AT_ONCE, key.number), read)));
        }
    }

    /// Counts a read towards the memory limits.
    fn add_read_bytes(&mut self, read: &PendingRead) {
        self.bytes += read.bytes();
        if read.request.wait.is_some() {
            self.waiting_bytes += read.bytes();
        }
    }

    /// Stops counting a read towards the memory limits.
    fn subtract_read_bytes(&mut self, read: &PendingRead) {
        self.bytes -= read.bytes();
        if read.request.wait.is_some() {
            self.waiting_bytes -= read.bytes();
        }
        assert!(self.waiting_bytes <= self.bytes, "the waiting reads are a part of all reads");
    }

    /// Records that the Raft core confirmed a client's read: it may be answered once `index` is
    /// applied.
    pub(crate) fn mark_confirmed(&mut self, number: ReadNumber, index: Index, ready: &mut Ready) {
        if let Some((origin, answer)) = self.unconfirmed_replies.remove(&number) {
            return ready.reply(origin, answer);
        }
        let Some(read) = self.unconfirmed.remove(&number) else { return };
        if read.is_abandoned {
            self.subtract_read_bytes(&read);
        } else {
            assert_eq!(
                read.request.consistency,
                Consistency::Linearizable,
                "a local read has waited"
            );
            self.confirmed.insert((index, number), PendingRead { index, ..read });
        }
    }

    /// Rejects a read that the Raft core could not confirm.
    pub(crate) fn handle_rejection(
        &mut self,
        number: ReadNumber,
        reason: Reason,
        ready: &mut Ready,
    ) {
        if let Some((origin, _)) = self.unconfirmed_replies.remove(&number) {
            return ready.reject(origin, Outcome::Unknown, reason);
        }
        if let Some(read) = self.unconfirmed.remove(&number) {
            self.subtract_read_bytes(&read);
            ready.reject(read.origin, Outcome::NotApplied, reason);
        }
    }

    /// Moves waiting reads back to `confirmed` if their deadline has passed or their data has
    /// changed. Checks at most `checks_max` reads for changes per call.
    pub(crate) fn wake_waiting_reads(&mut self, now: Time, machine: &Machine, checks_max: usize) {
        while let Some(first) = self.waiting.first_entry().filter(|first| first.key().0 <= now) {
            let ((_, number), read) = first.remove_entry();
            self.confirmed.insert((AT_ONCE, number), read);
        }
        self.wake_changed_reads(now, machine, checks_max);
    }

    /// Continues checking the waiting reads for changes, or starts a new pass if the state has
    /// changed.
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
            // Treat a panic as a change. The next job repeats the check, and rejects the read if
            // the state machine panics again.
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
        // If the state changed during the pass, the reads that were checked first may have missed
        // that change. Start another pass.
        if version != check.version {
            self.check = Some(ChangeCheck { version, last: None });
        }
    }

    /// Removes and returns the reads that can run once the index `applied` is applied. Returns only
    /// as many as would fit into `answer_bytes_max` with minimal responses.
    pub(crate) fn take_ready(
        &mut self,
        applied: Index,
        answer_bytes_max: u64,
    ) -> Vec<(ReadNumber, PendingRead)> {
        // Resume as many deferred reads as there are free slots for slow queries.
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

    /// Requeues the reads of a job whose state machine was replaced by a snapshot. Their results
    /// are discarded.
    pub(crate) fn put_back(&mut self, reads: Vec<(ReadNumber, PendingRead, ReadResult)>) {
        let closed_connections = std::mem::take(&mut self.closed_connections);
        for (number, read, _) in reads {
            if closed_connections.contains(&read.origin.connection) {
                self.subtract_read_bytes(&read);
            } else {
                self.confirmed.insert((AT_ONCE, number), read);
            }
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.waiting.first_key_value().map(|((until, _), _)| *until)
    }

    /// Returns `true` if reads can be answered, or must be checked for changes, in the next step.
    pub(crate) fn has_backlog(&self, machine: &Summary) -> bool {
        let applied = machine.applied();
        !self.waiting.is_empty() && machine.version != self.version
            || !self.deferred.is_empty() && self.slow.len() < SLOW_QUERIES_MAX
            || self.confirmed.first_key_value().is_some_and(|((index, _), _)| *index <= applied)
    }

    /// Returns `true` if any read is still unanswered, not counting reads that are waiting for
    /// changes or paused.
    pub(crate) fn has_unanswered_requests(&self) -> bool {
        !self.unconfirmed.is_empty()
            || !self.unconfirmed_replies.is_empty()
            || !self.confirmed.is_empty()
            || !self.deferred.is_empty()
            || self.slow.values().any(Option::is_some)
    }

    /// Drops the reads of a closed connection. Unconfirmed reads remain, and count towards the
    /// limits, until the core has confirmed or rejected them.
    pub(crate) fn drop_reads_of_connection(&mut self, connection: u64, is_machine_busy: bool) {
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

    /// Rejects all reads, because this member has stopped serving.
    pub(crate) fn reject_all(&mut self, reason: &Reason, ready: &mut Ready) {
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
            ready.reject(read.origin, Outcome::NotApplied, reason.clone());
        }
    }

    /// Rejects all current and future reads that wait for changes, because this member is shutting
    /// down.
    pub(crate) fn stop(&mut self, ready: &mut Ready) {
        self.is_stopping = true;
        for read in std::mem::take(&mut self.waiting).into_values() {
            self.subtract_read_bytes(&read);
            ready.reject(read.origin, Outcome::NotApplied, Reason::ShuttingDown);
        }
    }
}
