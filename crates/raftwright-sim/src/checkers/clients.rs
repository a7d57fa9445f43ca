//! Operations of clients, from call to answer.

use bytes::Bytes;
use raftwright_core::{Index, LogId, Time};
use raftwright_protocol::users::Access;
use raftwright_protocol::{Consistency, Outcome, ReadAnswer, Reason};
use raftwright_store::{Answer, Keys, Query, Record, Refusal};

use super::{Checkers, applied, values};
use crate::client::ClientResult;
use crate::probes::Probe;

/// A client's write that has begun, with the log index after which it must be applied.
#[derive(Clone, Debug)]
pub(crate) struct StartedWrite {
    pub command: Bytes,
    /// Newest place that any client had been told when the write began.
    after: Index,
    operation: HistoryPlace,
}

/// Place of a client's write in the histories that are checked for linearizability.
#[derive(Clone, Debug)]
enum HistoryPlace {
    /// Number in the history of all messages.
    Message(usize),
    /// Operation in the history of a key.
    Value(values::KeyOperationId),
    /// Transaction that is in no history. The map in [`super::map`] checks it.
    Txn,
}

/// A client's read that has begun, with the log index that its answer must have reached.
#[derive(Clone, Debug)]
pub(crate) struct StartedRead {
    query: Query,
    /// Newest place that any client had been told when the read began. Zero for a local read, whose
    /// answer may be older.
    after: Index,
    /// Operation in the history of the key, if the key has one.
    value: Option<values::KeyOperationId>,
}

/// Keys that a client watches, and the revision up to which it was shown all changes.
#[derive(Clone, Debug)]
pub(crate) struct WatchProgress {
    /// Keys that are watched.
    pub keys: Keys,
    /// Revision up to which all changes were shown.
    pub through: u64,
}

impl Checkers {
    /// Records that a client begins a write. It must take effect after everything that clients were
    /// told before. Returns the value to pass to [`Checkers::check_acknowledged_write`] or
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
            Some(wish) => HistoryPlace::Value(self.values.operation_called(client, now, wish)),
            None if applied::is_text_message(command) => {
                HistoryPlace::Message(self.message_history.append_called(client, now, command))
            }
            None => HistoryPlace::Txn,
        };
        StartedWrite { command: command.clone(), after: self.history.newest, operation }
    }

    /// Returns `true` if the user with limited rights has any.
    pub(crate) fn user_has_rights(&self) -> bool {
        self.authority.has_rights()
    }

    /// Records a command of the user with limited rights.
    pub(crate) fn limited_command_sent(&mut self, command: Bytes) {
        self.authority.commands.insert(command);
    }

    /// Checks the answer to a read or write of the user with limited rights.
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
                    // All clients send `count` and `print`, so only the answer tells whose entry it is.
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

    /// Checks a client's write that was acknowledged: its place in the log and its response.
    pub(crate) fn check_acknowledged_write(
        &mut self,
        asked: StartedWrite,
        now: Time,
        at: LogId,
        response: &Bytes,
    ) {
        let command = &asked.command;
        if std::mem::take(&mut self.is_full) {
            self.probe(Probe::WrittenAgain);
        }
        match &asked.operation {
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
            HistoryPlace::Txn => {}
        }
        let checked = self.history.check_acknowledged_write(asked.after, command, at);
        self.record_result("linearizability", checked);
        let checked = self.applied.check_acknowledged_command(command, at, response);
        self.record_result("acknowledged is applied", checked);
    }

    /// Checks a client's write that was not acknowledged: if the client was told that it is
    /// certainly not applied, it must not be.
    pub(crate) fn check_failed_write(&mut self, asked: StartedWrite, now: Time, outcome: Outcome) {
        if outcome != Outcome::Unknown {
            match &asked.operation {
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
        let applied = self.applied.places.get(&asked.command).copied();
        let checked = self.history.check_failed_write(&asked.command, outcome, applied);
        self.record_result("certainly not applied", checked);
    }

    /// Records that a client begins a read. Returns `None` if the query cannot be decoded.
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
            .map(|wish| self.values.operation_called(client, now, wish));
        Some(StartedRead { query, after: self.history.newest, value })
    }

    /// Checks the answer to a client's read. A refused read may have been repeated, and had no effect.
    pub(crate) fn check_read(&mut self, read: &StartedRead, now: Time, answer: ClientResult<'_>) {
        let StartedRead { query, after, value } = read;
        let Ok(raftwright_protocol::Answer::Read(ReadAnswer { response, applied, .. })) = answer
        else {
            return value.iter().for_each(|value| self.values.operation_failed(value, now));
        };
        if applied < after {
            let what = format!("{query:?} was asked after {after}, and the answer is of {applied}");
            self.fail("linearizability", what);
        }
        self.history.index_reported(*applied);
        if Answer::decode(response) == Ok(Answer::Refused(Refusal::Unreadable)) {
            self.check_unreadable(query);
            return value.iter().for_each(|value| self.values.operation_failed(value, now));
        }
        if let Some(value) = value {
            let checked = self.values.operation_answered(value, now, response);
            self.record_result("linearizability", checked);
        }
        self.check_answer(query, *applied, Answer::decode(response).as_ref());
    }

    /// Checks the answer to a query from a member that has applied everything up to an index.
    pub(crate) fn check_answer(
        &mut self,
        query: &Query,
        applied: Index,
        answer: Result<&Answer, &Refusal>,
    ) {
        let due = self.applied.map.expected_answer(query, applied);
        if let Some(probe) = answer.ok().and_then(|answer| probe_for_answer(query, answer)) {
            self.probe(probe);
        }
        if due.is_some() && answer.ok() != due.as_ref() {
            let checker = if matches!(query, Query::Events { .. }) { "watches" } else { "reads" };
            let what = format!("{query:?} at entry {applied} -> {answer:?}, and not {due:?}");
            self.fail(checker, what);
        }
    }

    /// Checks the events that a client's watch reports: all changes of its keys up to revision
    /// `through`.
    pub(crate) fn check_watch_events(
        &mut self,
        shown: &mut WatchProgress,
        events: &[Record],
        through: u64,
    ) {
        let WatchProgress { keys, through: before } = shown;
        let due = self.applied.map.expected_events(keys, *before, through);
        if through < *before || due != events {
            let what = format!("after {before}, up to {through}: {events:?}, and not {due:?}");
            self.fail("watches", what);
        }
        *before = through;
    }

    /// Returns the newest revision of the key-value map.
    pub(crate) fn map_revision(&self) -> u64 {
        self.applied.map.revision()
    }
}

/// Returns the probe that the answer to a query reaches, if any.
fn probe_for_answer(query: &Query, answer: &Answer) -> Option<Probe> {
    match (query, answer) {
        (_, Answer::Refused(Refusal::Compacted { .. })) => Some(Probe::RevisionCompacted),
        (Query::Range(range), Answer::Range { revision, .. }) => {
            (1..*revision).contains(&range.revision).then_some(Probe::OlderRevision)
        }
        (_, Answer::Events { events, .. }) => (!events.is_empty()).then_some(Probe::WatchTold),
        _ => None,
    }
}
