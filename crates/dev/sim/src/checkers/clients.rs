//! Follows each client operation from request to response, and passes it to the checkers that need
//! it.
//!
//! A simulated client calls a `*_started` method when it sends a request, keeps the returned value,
//! and passes that value to a `check_*` method when the operation completes.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Time};
use raftwright_protocol::users::Access;
use raftwright_protocol::{Consistency, Outcome, ReadAnswer, Reason};
use raftwright_store::{Done, Keys, Query, Record, StoreAnswer, StoreRejection};

use super::{Checkers, applied, values};
use crate::client::ClientResult;
use crate::client::queue::LARGE_BATCH;
use crate::probes::Probe;

/// A client's write that is in progress.
#[derive(Clone, Debug)]
pub(crate) struct StartedWrite {
    pub command: Bytes,
    /// The highest log index that any client had seen when the write started. The write must be
    /// applied at a higher index.
    after: Index,
    operation: HistoryPlace,
}

/// Identifies a client's write in the histories that are checked for linearizability.
#[derive(Clone, Debug)]
enum HistoryPlace {
    /// The operation's number in the history of the message log.
    Message(usize),
    /// An operation in the history of a single key.
    Value(values::KeyOperationId),
    /// A command that is in no history. The model in [`super::map`] checks it instead.
    Txn,
}

/// A client's read that is in progress.
#[derive(Clone, Debug)]
pub(crate) struct StartedRead {
    query: Query,
    /// The highest log index that any client had seen when the read started. The response must
    /// reflect at least this index. Zero for a local read, which may be stale.
    after: Index,
    /// The operation in the key's history, if the key has a history.
    value: Option<values::KeyOperationId>,
}

/// The keys that a client watches, and how far the watch has progressed.
#[derive(Clone, Debug)]
pub(crate) struct WatchProgress {
    /// The watched keys.
    pub keys: Keys,
    /// The client has received all changes up to this revision.
    pub through: u64,
}

impl Checkers {
    /// Records that a client starts a write. The write must take effect after everything that any
    /// client has seen so far.
    ///
    /// Returns the value to pass to [`Checkers::check_acknowledged_write`] or
    /// [`Checkers::check_failed_write`].
    #[must_use]
    pub(crate) fn write_started(
        &mut self,
        client: usize,
        now: Time,
        command: &Bytes,
    ) -> StartedWrite {
        self.leases.command_sent(command, now);
        let operation = match values::parse_key_write(command) {
            Some(request) => {
                HistoryPlace::Value(self.values.operation_called(client, now, request))
            }
            None if applied::is_text_message(command) => {
                HistoryPlace::Message(self.message_history.append_called(client, now, command))
            }
            None => HistoryPlace::Txn,
        };
        StartedWrite { command: command.clone(), after: self.history.newest, operation }
    }

    /// Records that the message `next` may be applied only after the message `previous`.
    pub(crate) fn pipelined_write_started(&mut self, previous: Bytes, next: Bytes) {
        self.applied.predecessors.insert(next, previous);
    }

    /// Returns `true` if the user with limited permissions currently has any permission.
    pub(crate) fn user_has_rights(&self) -> bool {
        self.authority.has_rights()
    }

    /// Records that the user with limited permissions sent this command.
    pub(crate) fn limited_command_sent(&mut self, command: Bytes) {
        self.authority.commands.insert(command);
    }

    /// Checks the response to a read or write by the user with limited permissions.
    pub(crate) fn check_limited_answer(
        &mut self,
        read: Option<&StartedRead>,
        write: Option<&StartedWrite>,
        answer: ClientResult<'_>,
    ) {
        match (answer, read, write) {
            (Ok(raftwright_protocol::Answer::Read(ReadAnswer { applied, .. })), Some(read), _) => {
                self.probe(Probe::UserReads);
                self.probe_if(
                    self.authority.is_restricted(*applied, Access::Read),
                    Probe::UserReadsSome,
                );
                self.record_result("authority", self.authority.check_read(*applied, &read.query));
            }
            (Ok(raftwright_protocol::Answer::Written { at, .. }), _, Some(write)) => {
                self.probe(Probe::UserWrites);
                if applied::is_text_message(&write.command) {
                    // All clients send `count` and `print`, so only the response reveals which log
                    // entry belongs to this user.
                    self.record_result(
                        "authority",
                        self.authority.check_message(at.index, &write.command),
                    );
                } else if self.authority.is_restricted(at.index, Access::Write) {
                    self.probe(Probe::UserWritesSome);
                }
            }
            (Err(error), ..) if matches!(error.reason, Some(Reason::Denied { .. })) => {
                self.probe(Probe::UserDenied)
            }
            _ => {}
        }
    }

    /// Checks the log position and the response of an acknowledged write.
    pub(crate) fn check_acknowledged_write(
        &mut self,
        write: StartedWrite,
        now: Time,
        at: LogId,
        response: &Bytes,
    ) {
        let command = &write.command;
        self.check_recorded_command(at, command);
        if std::mem::take(&mut self.is_full) {
            self.probe(Probe::WrittenAgain);
        }
        match &write.operation {
            HistoryPlace::Message(number) => {
                self.message_history.append_answered(*number, now, command, at, response);
            }
            HistoryPlace::Value(operation) => {
                let checked = self.values.operation_answered(operation, now, response);
                self.record_result("linearizability", checked);
            }
            HistoryPlace::Txn if self.applied.map.is_compaction(at.index) => {
                self.probe(Probe::HistoryCompacted);
            }
            HistoryPlace::Txn => self.probe_if(deletes_many(response), Probe::LargeRangeDeleted),
        }
        let checked = self.history.check_acknowledged_write(write.after, command, at);
        self.record_result("linearizability", checked);
        let checked = self.applied.check_acknowledged_command(command, at, response);
        self.record_result("acknowledged is applied", checked);
    }

    /// Checks that a member has applied the write that it acknowledges to an in-process client, so
    /// that later requests to this member see the write.
    pub(crate) fn check_applied_locally(&mut self, at: LogId, applied: Index) {
        if applied < at.index {
            let what = format!("a member acknowledged {at}, but has applied only {applied}");
            self.fail("read your writes", what);
        }
    }

    /// Checks a write that was not acknowledged. Unless its outcome is unknown, the write must
    /// never be applied.
    pub(crate) fn check_failed_write(&mut self, write: StartedWrite, now: Time, outcome: Outcome) {
        if outcome != Outcome::Unknown {
            match &write.operation {
                HistoryPlace::Message(number) => self.message_history.append_failed(*number, now),
                HistoryPlace::Value(operation) => self.values.operation_failed(operation, now),
                HistoryPlace::Txn => {}
            }
        }
        self.probe(match outcome {
            Outcome::Unknown => Probe::Unknown,
            Outcome::NotApplied => Probe::NotApplied,
            Outcome::NotSent => Probe::NotSent,
            Outcome::Applied => unreachable!("simulated clients do not decode responses"),
        });
        let applied = self.applied.places.get(&write.command).copied();
        let checked = self.history.check_failed_write(&write.command, outcome, applied);
        self.record_result("certainly not applied", checked);
    }

    /// Records that a client starts a read. Returns `None` if the query cannot be decoded.
    #[must_use]
    pub(crate) fn read_started(
        &mut self,
        client: usize,
        now: Time,
        query: &Bytes,
        consistency: Consistency,
    ) -> Option<StartedRead> {
        let query = Query::decode(query).ok()?;
        if consistency == Consistency::Local {
            return Some(StartedRead { query, after: Index(0), value: None });
        }
        let value = values::parse_key_read(&query)
            .map(|request| self.values.operation_called(client, now, request));
        Some(StartedRead { query, after: self.history.newest, value })
    }

    /// Checks the result of a client's read. A read has no side effects, so a failed read is
    /// recorded as having had no effect, even if it was retried.
    pub(crate) fn check_read(&mut self, read: &StartedRead, now: Time, answer: ClientResult<'_>) {
        let StartedRead { query, after, value } = read;
        let Ok(raftwright_protocol::Answer::Read(ReadAnswer { response, applied, .. })) = answer
        else {
            if let Some(value) = value {
                self.values.operation_failed(value, now);
            }
            return;
        };
        if applied < after {
            let what = format!(
                "stale read: {query:?} was served at index {applied}, but a client had already \
                 seen index {after}"
            );
            self.fail("linearizability", what);
        }
        self.history.index_reported(*applied);
        if StoreAnswer::decode(response) == Ok(StoreAnswer::Rejected(StoreRejection::Unreadable)) {
            self.check_unreadable(query);
            if let Some(value) = value {
                self.values.operation_failed(value, now);
            }
            return;
        }
        if let Some(value) = value {
            let checked = self.values.operation_answered(value, now, response);
            self.record_result("linearizability", checked);
        }
        self.check_answer(query, *applied, StoreAnswer::decode(response).as_ref());
    }

    /// Compares the response to a query with the model's state at index `applied`.
    pub(crate) fn check_answer(
        &mut self,
        query: &Query,
        applied: Index,
        answer: Result<&StoreAnswer, &StoreRejection>,
    ) {
        if let Query::Past { query, with_compacted } = query {
            return self.check_page_of_changes(query, *with_compacted, answer);
        }
        let expected = self.applied.map.expected_answer(query, applied);
        if let Some(probe) = answer.ok().and_then(|answer| probe_for_answer(query, answer)) {
            self.probe(probe);
        }
        if expected.is_some() && answer.ok() != expected.as_ref() {
            let checker = if matches!(query, Query::Events { .. }) { "watches" } else { "reads" };
            let what =
                format!("{query:?} at entry {applied} returned {answer:?}, expected {expected:?}");
            self.fail(checker, what);
        }
    }

    /// Checks that the events of a client's watch are exactly the changes to its keys since the
    /// last response, up to revision `through`.
    pub(crate) fn check_watch_events(
        &mut self,
        shown: &mut WatchProgress,
        events: &[Record],
        through: u64,
    ) {
        let WatchProgress { keys, through: before } = shown;
        let expected = self.applied.map.expected_events(keys, *before, through);
        if through < *before || expected != events {
            let what = format!(
                "a watch received {events:?} for the revisions after {before} up to {through}, \
                 expected {expected:?}"
            );
            self.fail("watches", what);
        }
        *before = through;
    }

    /// Returns the newest revision of the key-value store.
    pub(crate) fn map_revision(&self) -> u64 {
        self.applied.map.revision()
    }
}

/// Returns `true` if this response is from a transaction that deleted a large range.
fn deletes_many(response: &Bytes) -> bool {
    let Ok(StoreAnswer::Txn { done, .. }) = StoreAnswer::decode(response) else { return false };
    done.iter().any(|one| matches!(one, Done::Deleted(count) if *count >= LARGE_BATCH))
}

/// Returns the probe that this response to a query reaches, if any.
fn probe_for_answer(query: &Query, answer: &StoreAnswer) -> Option<Probe> {
    match (query, answer) {
        (_, StoreAnswer::Rejected(StoreRejection::Compacted { .. })) => {
            Some(Probe::RevisionCompacted)
        }
        (Query::Range(range), StoreAnswer::Range { revision, .. }) => {
            (1..*revision).contains(&range.revision).then_some(Probe::OlderRevision)
        }
        (_, StoreAnswer::Events { events, .. }) => (!events.is_empty()).then_some(Probe::WatchTold),
        _ => None,
    }
}
