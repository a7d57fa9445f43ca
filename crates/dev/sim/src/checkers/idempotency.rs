//! Checks writes that have an idempotency key. A client may retry such a write, and each attempt is
//! called a *call* here.
//!
//! - Each of a user's keys is used by at most one applied command.
//! - All successful calls of a write return the same log position and the same response.
//! - A retry of an applied write is never rejected by admission control, or because the table of
//!   keys is full.
//!
//! The other checkers see all calls of a write as a single operation. That operation starts with
//! the first call and completes with the first success. Until then, its outcome is unknown. If a
//! retry is applied a second time, the `exactly once` check in [`super::applied`] reports it. The
//! workload retries only with keys whose retention period is longer than any run.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{LogId, Time};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Answer, IdempotencyKey, Outcome, Reason};

use super::{Checkers, StartedWrite};
use crate::client::ClientResult;
use crate::host::observed_store::AppliedCommand;
use crate::probes::Probe;

/// The hash of an idempotency key, and whether the key belongs to the user with limited
/// permissions. Different users can use the same key independently.
type ScopedKey = ([u8; 16], bool);

/// All writes that have an idempotency key, and the log position at which each key was used.
#[derive(Debug, Default)]
pub(super) struct IdempotencyChecker {
    /// Writes by their command. No two writes have the same command.
    writes: BTreeMap<Bytes, KeyedWrite>,
    used_at: BTreeMap<ScopedKey, LogId>,
}

#[derive(Debug)]
struct KeyedWrite {
    key: ScopedKey,
    started: StartedWrite,
    first_answer: Option<(LogId, Bytes)>,
}

/// One attempt of a write that has an idempotency key.
#[derive(Debug)]
pub(crate) struct KeyedCall {
    command: Bytes,
    /// Whether the command had already been applied when this call started.
    was_applied: bool,
}

impl Checkers {
    /// Records the start of a call with an idempotency key. Returns the value to pass to
    /// [`Self::check_keyed_call`].
    pub(crate) fn keyed_call_started(
        &mut self,
        client: usize,
        now: Time,
        key: IdempotencyKey,
        is_limited: bool,
        command: Bytes,
    ) -> KeyedCall {
        if !self.idempotency.writes.contains_key(&command) {
            let started = self.write_started(client, now, &command);
            let write = KeyedWrite { key: (key.hash(), is_limited), started, first_answer: None };
            self.idempotency.writes.insert(command.clone(), write);
        }
        KeyedCall { was_applied: self.applied.places.contains_key(&command), command }
    }

    /// Checks that no other command has used the idempotency key of a newly applied command.
    pub(super) fn check_key_is_unused(&mut self, seen: &AppliedCommand) {
        let Some(write) = self.idempotency.writes.get(&seen.command) else { return };
        if let Some(first) = self.idempotency.used_at.insert(write.key, seen.at) {
            self.fail(
                "idempotency",
                format!("{seen:?} has a key that was already used at {first}"),
            );
        }
    }

    /// Checks the result of a call with an idempotency key.
    pub(crate) fn check_keyed_call(
        &mut self,
        call: KeyedCall,
        now: Time,
        result: ClientResult<'_>,
    ) {
        let KeyedCall { command, was_applied } = call;
        let write = self
            .idempotency
            .writes
            .get_mut(&command)
            .expect("`keyed_call_started` recorded the write");
        match result {
            Ok(Answer::Written { at, response }) => {
                let answer = (*at, response.clone());
                let Some(first) = &write.first_answer else {
                    write.first_answer = Some(answer);
                    let started = write.started.clone();
                    return self.check_acknowledged_write(started, now, *at, response);
                };
                if *first != answer {
                    let what =
                        format!("{command:?} returned {first:?}, but a retry returned {answer:?}");
                    self.fail("idempotency", what);
                }
                self.probe(Probe::KeyRepeated);
            }
            Ok(other) => {
                self.fail("conversation", format!("unexpected response to {command:?}: {other:?}"))
            }
            Err(ClientError { reason: Some(Reason::IdempotencyKeyReused { at }), .. }) => {
                let used_at = self.idempotency.used_at.get(&write.key);
                let is_used_by_another = used_at.is_some_and(|used_at| used_at.index == *at)
                    && !self.applied.places.contains_key(&command);
                if !is_used_by_another {
                    let what = format!(
                        "{command:?} was rejected for reusing a key, but no other command used \
                         that key at {at}"
                    );
                    self.fail("idempotency", what);
                }
                self.probe(Probe::KeyReused);
            }
            Err(ClientError {
                outcome: Outcome::NotApplied,
                reason:
                    Some(
                        reason @ (Reason::Full { .. }
                        | Reason::Invalid(_)
                        | Reason::IdempotencyKeysFull { .. }
                        | Reason::Withdrawn { .. }),
                    ),
                ..
            }) => {
                if was_applied {
                    let what =
                        format!("{command:?} was applied, but a retry was rejected: {reason}");
                    self.fail("idempotency", what);
                }
                self.probe_if(
                    matches!(reason, Reason::IdempotencyKeysFull { .. }),
                    Probe::KeysFull,
                );
            }
            Err(error) => {
                if error.reason == Some(Reason::DiskFull) {
                    self.write_rejected_disk_full();
                }
            }
        }
    }
}
