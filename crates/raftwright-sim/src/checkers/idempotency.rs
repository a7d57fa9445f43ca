//! **Idempotency keys**: a user's key is used by at most one applied command, all successful calls of a write get the
//! same log position and response, and a call that repeats an applied write is never refused by admission or for lack
//! of room for keys.
//!
//! All calls of one write are a single operation for the other checkers. It begins with the first call, ends with the
//! first success, and has an unknown outcome until then. "Exactly once" in [`super::applied`] finds a repeat that is
//! applied again. The workload repeats only keys whose retention is longer than any run.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{LogId, Time};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Answer, IdempotencyKey, Outcome, Reason};

use super::{Checkers, StartedWrite};
use crate::client::ClientResult;
use crate::host::observed_store::AppliedCommand;
use crate::probes::Probe;

/// The hash of a key, and whether it belongs to the user with limited rights.
type ScopedKey = ([u8; 16], bool);

/// All writes with a key, and the log position at which each key was used.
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

/// One call of a write with a key.
#[derive(Debug)]
pub(crate) struct KeyedCall {
    command: Bytes,
    /// The command was applied before this call began.
    was_applied: bool,
}

impl Checkers {
    /// Records a call with a key. Returns the value to pass to [`Self::check_keyed_call`].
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

    /// Checks a command that is applied for the first time: no other command may have used its key.
    pub(super) fn check_key_is_unused(&mut self, seen: &AppliedCommand) {
        let Some(write) = self.idempotency.writes.get(&seen.command) else { return };
        if let Some(first) = self.idempotency.used_at.insert(write.key, seen.at) {
            self.fail("idempotency", format!("{seen:?} has a key that was used at {first}"));
        }
    }

    /// Checks the result of a call with a key.
    pub(crate) fn check_keyed_call(
        &mut self,
        call: KeyedCall,
        now: Time,
        result: ClientResult<'_>,
    ) {
        let KeyedCall { command, was_applied } = call;
        let write = self.idempotency.writes.get_mut(&command).expect("the call has started");
        match result {
            Ok(Answer::Written { at, response }) => {
                let answer = (*at, response.clone());
                let Some(first) = &write.first_answer else {
                    write.first_answer = Some(answer);
                    let started = write.started.clone();
                    return self.check_acknowledged_write(started, now, *at, response);
                };
                if *first != answer {
                    let what = format!("{command:?} got {first:?}, and its repeat {answer:?}");
                    self.fail("idempotency", what);
                }
                self.probe(Probe::KeyRepeated);
            }
            Ok(other) => self.fail("conversation", format!("{command:?} -> {other:?}")),
            Err(ClientError { reason: Some(Reason::IdempotencyKeyReused { at }), .. }) => {
                let used_at = self.idempotency.used_at.get(&write.key);
                let is_used_by_another = used_at.is_some_and(|used_at| used_at.index == *at)
                    && !self.applied.places.contains_key(&command);
                if !is_used_by_another {
                    let what = format!("no other command has used the key of {command:?} at {at}");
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
                    let what = format!("{command:?} was applied, and its repeat refused: {reason}");
                    self.fail("idempotency", what);
                }
                self.probe_if(
                    matches!(reason, Reason::IdempotencyKeysFull { .. }),
                    Probe::KeysFull,
                );
            }
            Err(error) => {
                if error.reason == Some(Reason::DiskFull) {
                    self.write_refused_disk_full();
                }
            }
        }
    }
}
