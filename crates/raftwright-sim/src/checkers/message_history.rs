//! Checks that the requests and answers of all clients are a linearizable history of one list. At
//! the end a client reads the whole list, so every write with an unknown outcome is either in it or
//! never took effect.
//!
//! The check uses only what clients see: no terms, members or disks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use raftwright_core::{Index, LogId, Time};
use raftwright_store::{COUNT, PRINT};

use super::CheckResult;
use super::applied::is_sent_once;
use crate::linear::chain::{self, ClientWrite, Known};
use crate::linear::{
    self, HistoryOf, List, ListInput, OperationOutcome, Place, SearchLimits, Verdict,
};

/// Number of the client that reads the list after everything else.
const LAST: u64 = 99;

/// Limit of steps of the search. The last list contains the place of every message, so one step for
/// each of them is enough.
const STEPS_MAX: u64 = 200_000;

/// Message that a client appends to the text log. A long one is displayed by its beginning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ClientMessage(Bytes);

/// Calls and answers of all clients that append to the text log, to be checked for linearizability.
#[derive(Debug, Default)]
pub(super) struct MessageHistory {
    history: HistoryOf<List<ClientMessage>>,
}

impl MessageHistory {
    /// Records that a client asks to append this message to the text log. Returns the number of the
    /// operation.
    pub(super) fn append_called(&mut self, client: usize, now: Time, command: &Bytes) -> usize {
        self.history.call(client as u64, now.0, ListInput::Append(ClientMessage(command.clone())))
    }

    /// Records the answer to an append: its log index, and the response of the state machine.
    pub(super) fn append_answered(
        &mut self,
        operation: usize,
        now: Time,
        command: &Bytes,
        at: LogId,
        response: &Bytes,
    ) {
        // An answer that is not a number counts as zero, which is wrong at every place.
        let count = || str::from_utf8(response).ok().and_then(|text| text.parse().ok());
        let count = (command == COUNT).then(|| count().unwrap_or_default());
        self.history.ok(operation, now.0, Place { at: Some(at.index.0), count, list: None });
    }

    /// Records that an append is certainly not applied.
    pub(super) fn append_failed(&mut self, operation: usize, now: Time) {
        self.history.failed(operation, now.0);
    }

    /// Checks that the history of the text log is linearizable, when no operation is in progress
    /// any more. `lines` are those that servers printed, `commands` those that they applied.
    pub(super) fn check_linearizable<'a>(
        &self,
        now: Time,
        lines: &BTreeMap<Index, Vec<u8>>,
        commands: impl Iterator<Item = &'a Bytes>,
    ) -> CheckResult {
        let list: Vec<ClientMessage> = commands.cloned().map(ClientMessage).collect();
        let order = list.iter().filter(|message| is_sent_once(&message.0)).cloned();
        let chained = chain::check(self.unique_writes(), &order.collect::<Vec<_>>());
        let mut history = self.with_printed_lists(lines)?;
        let read = history.call(LAST, now.0, ListInput::Read);
        history.ok(read, now.0, Place { list: Some(list), ..Place::default() });
        let limits = SearchLimits { steps: STEPS_MAX, ..SearchLimits::default() };
        let verdict = linear::check(&List::default(), &history, limits).verdict;
        match (chained, verdict) {
            (Ok(()), Verdict::Legal) => Ok(()),
            // A run without a verdict proves nothing, and must not count as a success.
            (Ok(()), Verdict::Undecided) => Err(format!(
                "no order of all operations was found or excluded in {STEPS_MAX} steps"
            )),
            (Ok(()), Verdict::Illegal(example)) => Err(example.to_string()),
            (Err(broken), Verdict::Illegal(example)) => Err(format!("{broken}; {example}")),
            (Err(broken), _) => Err(broken.to_string()),
        }
    }

    /// Returns the writes of unique messages, with the outcomes that their clients know.
    fn unique_writes(&self) -> impl Iterator<Item = ClientWrite<ClientMessage>> {
        self.history.operations().iter().filter_map(|one| {
            let ListInput::Append(serial) = &one.input else { return None };
            let known = match &one.outcome {
                OperationOutcome::Unknown => Known::Unknown,
                OperationOutcome::Failed { .. } => Known::Failed,
                OperationOutcome::Ok { at, output } => {
                    Known::Done { at: at.position, place: output.at }
                }
            };
            let write = ClientWrite { serial: serial.clone(), called: one.called.position, known };
            is_sent_once(&serial.0).then_some(write)
        })
    }

    /// Returns the history in which each `print` with a known log index has the list that servers
    /// printed for it.
    fn with_printed_lists(
        &self,
        lines: &BTreeMap<Index, Vec<u8>>,
    ) -> CheckResult<HistoryOf<List<ClientMessage>>> {
        let mut operations = self.history.operations().to_vec();
        let said = operations.iter().filter_map(|one| match &one.input {
            ListInput::Append(ClientMessage(message)) => Some(message.clone()),
            ListInput::Read => None,
        });
        let said: BTreeSet<Bytes> = said.collect();
        let mut lists = BTreeMap::new();
        let (mut before, mut list) = (&b"Logs ["[..], Vec::new());
        for (at, text) in lines.iter().filter(|(_, text)| text.starts_with(b"Logs [")) {
            let text = text.strip_suffix(b"]\n").unwrap_or(text);
            let more = text.strip_prefix(before);
            // Usually only the end of the list is new.
            if more.is_none() {
                list.clear();
            }
            let rest = more.unwrap_or(&text[b"Logs [".len()..]);
            let rest = if list.is_empty() { rest } else { rest.strip_prefix(b" ").unwrap_or(rest) };
            split_into_messages(rest, &said, &mut list)
                .map_err(|nobody| format!("{nobody} is in the list that is shown for {at}"))?;
            lists.insert(at.0, list.clone());
            before = text;
        }
        for one in &mut operations {
            if let ListInput::Append(ClientMessage(message)) = &one.input
                && let OperationOutcome::Ok { output, .. } = &mut one.outcome
                && message == PRINT
            {
                output.list = output.at.and_then(|at| lists.get(&at)).cloned();
            }
        }
        Ok(HistoryOf::<List<ClientMessage>>::of(operations))
    }
}

/// Splits a printed line into messages that clients sent. Returns the rest as an error if it begins
/// with none.
fn split_into_messages(
    mut rest: &[u8],
    said: &BTreeSet<Bytes>,
    list: &mut Vec<ClientMessage>,
) -> Result<(), ClientMessage> {
    while !rest.is_empty() {
        let message =
            longest_first_message(rest, said).ok_or_else(|| ClientMessage(rest.to_vec().into()))?;
        rest = &rest[message.len()..];
        rest = rest.strip_prefix(b" ").unwrap_or(rest);
        list.push(ClientMessage(message.clone()));
    }
    Ok(())
}

/// Returns the longest message with which a printed line begins.
fn longest_first_message<'a>(line: &[u8], said: &'a BTreeSet<Bytes>) -> Option<&'a Bytes> {
    let mut most = line;
    loop {
        let message = said.range::<[u8], _>((Unbounded, Included(most))).next_back()?;
        let common = message.iter().zip(line).take_while(|(a, b)| a == b).count();
        if common == message.len() && matches!(line.get(common), None | Some(b' ')) {
            return Some(message);
        }
        most = &line[..common.min(most.len().checked_sub(1)?)];
    }
}

impl fmt::Display for ClientMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const BYTES_MAX: usize = 24;
        let shown = self.0.get(..BYTES_MAX).unwrap_or(&self.0);
        let more = if shown.len() < self.0.len() { ".." } else { "" };
        write!(f, "{}{more}", String::from_utf8_lossy(shown))
    }
}
