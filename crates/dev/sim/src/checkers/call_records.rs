//! Checks that each write that a remote client sees acknowledged has exactly one record, which exists before
//! the acknowledgment does. The server's audit log is made of these records.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_protocol::{Answer, Request};
use raftwright_replica::server::EndedCall;

use super::Checkers;
use crate::host::observed_store::message_text;

const NAME: &str = "call records";

#[derive(Debug, Default)]
pub(super) struct CallRecords {
    /// The numbers of the calls that each server has reported since it started.
    numbers: BTreeMap<usize, BTreeSet<u64>>,
    /// For each result of a write: the number of its records that no client has received yet.
    unclaimed: BTreeMap<(LogId, Bytes), u64>,
    /// The command that each entry was recorded with.
    commands: BTreeMap<LogId, Bytes>,
}

impl Checkers {
    pub(crate) fn calls_restarted(&mut self, host: usize) {
        self.call_records.numbers.remove(&host);
    }

    pub(crate) fn call_ended(&mut self, host: usize, call: &EndedCall) {
        let records = &mut self.call_records;
        if let Some(Answer::Written { at, response }) = &call.answer {
            *records.unclaimed.entry((*at, response.clone())).or_default() += 1;
            if let Request::Write { position: Some(_), key: None, command, .. } = &call.request {
                records.commands.insert(*at, message_text(command));
            }
        }
        if !records.numbers.entry(host).or_default().insert(call.number) {
            self.fail(NAME, format!("a call has two records: {call:?}"));
        }
    }

    /// Checks a reply that a remote client has received.
    pub(crate) fn check_call_record(&mut self, answer: &Answer) {
        let Answer::Written { at, response } = answer else { return };
        match self.call_records.unclaimed.get_mut(&(*at, response.clone())) {
            Some(count @ 1..) => *count -= 1,
            _ => self.fail(NAME, format!("the write at {at} was acknowledged without a record")),
        }
    }

    /// Checks that the record of an acknowledged write, if it came from a remote client, has its command.
    pub(super) fn check_recorded_command(&mut self, at: LogId, command: &Bytes) {
        if let Some(other) = self.call_records.commands.remove(&at).filter(|it| it != command) {
            self.fail(NAME, format!("{command:?} was applied at {at}, but recorded as {other:?}"));
        }
    }
}
