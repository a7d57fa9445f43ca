//! Checks that the operations on each single key are linearizable.
//!
//! Each key is modeled as a register with its own history of puts, compare-and-swaps and
//! linearizable reads. Local reads may be stale, so they are not part of the history.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::Time;
use raftwright_store::{
    Command, Compare, CompareOp, Keys, Query, Range, Record, StoreAnswer, Test, Txn, TxnOp,
};

use super::CheckResult;
use crate::client::workload::KEYS;
use crate::linear::{
    self, HistoryOf, Register, RegisterInput, RegisterOutput, SearchLimits, Verdict,
};

/// Maximum number of search steps. A history that needs more is undecided, which fails the run.
const STEPS_MAX: u64 = 200_000;

/// The value of a key. Each value is written only once, so it identifies the put that wrote it.
type Value = u64;

/// A key, and the read, put or compare-and-swap that a client requests for that key.
type KeyRequest = (Bytes, RegisterInput<Value>);

/// Identifies a client's operation on a key: the key, and the operation's number in the history of
/// that key.
#[derive(Clone, Debug)]
pub(super) struct KeyOperationId(Bytes, usize);

/// The history of client requests and responses for each key.
#[derive(Debug, Default)]
pub(super) struct KeyHistories {
    histories: BTreeMap<Bytes, HistoryOf<Register<Value>>>,
}

/// Parses a command that was built by [`Txn::put`] or [`Txn::cas`]. Returns `None` for any other
/// command, and for keys that have no history.
pub(super) fn parse_key_write(command: &Bytes) -> Option<KeyRequest> {
    let Ok(Command::Txn(Txn { compares, success, .. })) = Command::decode(command) else {
        return None;
    };
    let [TxnOp::Put(key, to)] = success.as_slice() else { return None };
    if !has_own_history(key) {
        return None;
    }
    let to = parse_value(to)?;
    let input = match compares.as_slice() {
        [] => RegisterInput::Write(to),
        [Compare { test: Test::Value(CompareOp::Equal, from), .. }] => {
            RegisterInput::Cas { from: parse_value(from)?, to }
        }
        _ => return None,
    };
    Some((key.clone(), input))
}

/// Parses a query that reads the current value of a single key. Returns `None` for any other query,
/// and for keys that have no history.
pub(super) fn parse_key_read(query: &Query) -> Option<KeyRequest> {
    match query {
        Query::Range(Range { keys: Keys::One(key), revision: 0, .. }) if has_own_history(key) => {
            Some((key.clone(), RegisterInput::Read))
        }
        _ => None,
    }
}

/// Returns `true` if the workload never changes this key together with other keys, so that its
/// history can be checked in isolation.
fn has_own_history(key: &Bytes) -> bool {
    KEYS.iter().any(|single| single == key)
}

/// Parses the value of a key, which is a decimal number.
fn parse_value(bytes: &[u8]) -> Option<Value> {
    str::from_utf8(bytes).ok()?.parse().ok()
}

impl KeyHistories {
    /// Records that a client requests an operation on a key.
    pub(super) fn operation_called(
        &mut self,
        client: usize,
        now: Time,
        (key, input): KeyRequest,
    ) -> KeyOperationId {
        let history = self.histories.entry(key.clone()).or_default();
        KeyOperationId(key, history.call(client as u64, now.0, input))
    }

    /// Records the state machine's response to an operation on a key.
    pub(super) fn operation_answered(
        &mut self,
        operation: &KeyOperationId,
        now: Time,
        response: &Bytes,
    ) -> CheckResult {
        let KeyOperationId(key, number) = operation;
        let history = self.histories.entry(key.clone()).or_default();
        let Some(one) = history.operations().get(*number) else {
            return Err(format!("{operation:?} completed, but was never started"));
        };
        let output = match (&one.input, StoreAnswer::decode(response)) {
            (RegisterInput::Write(_), Ok(StoreAnswer::Txn { succeeded: true, .. })) => {
                RegisterOutput::Written
            }
            (RegisterInput::Cas { .. }, Ok(StoreAnswer::Txn { succeeded, .. })) => {
                RegisterOutput::Swapped(succeeded)
            }
            (RegisterInput::Read, Ok(StoreAnswer::Range { found, .. })) => RegisterOutput::Value(
                found.records.first().map(Record::value).and_then(parse_value),
            ),
            (input, answer) => {
                return Err(format!("unexpected response to {input:?} on {key:?}: {answer:?}"));
            }
        };
        history.ok(*number, now.0, output);
        Ok(())
    }

    /// Records that an operation on a key certainly had no effect, which is true of every failed
    /// read.
    pub(super) fn operation_failed(
        &mut self,
        KeyOperationId(key, number): &KeyOperationId,
        now: Time,
    ) {
        self.histories.entry(key.clone()).or_default().failed(*number, now.0);
    }

    /// Checks that the history of each key is linearizable.
    pub(super) fn check_linearizable(&self) -> CheckResult {
        let limits = SearchLimits { steps: STEPS_MAX, ..SearchLimits::default() };
        for (key, history) in &self.histories {
            let key = String::from_utf8_lossy(key);
            match linear::check(&Register::default(), history, limits).verdict {
                Verdict::Legal => {}
                // An undecided search proves nothing, so the run must not pass.
                Verdict::Undecided => {
                    return Err(format!(
                        "key {key}: the search was still undecided after {STEPS_MAX} steps"
                    ));
                }
                Verdict::Illegal(example) => return Err(format!("key {key}: {example}")),
            }
        }
        Ok(())
    }
}
