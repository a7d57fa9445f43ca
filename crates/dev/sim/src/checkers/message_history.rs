//! Checks that the clients' operations on the message log form a linearizable history of a single
//! append-only list.
//!
//! At the end of the run, the checker adds a read of the whole list to the history. This settles
//! every write with an unknown outcome: the write is either in the list or never took effect.
//!
//! The check uses only what clients can observe. It knows nothing about terms, members or disks.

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

/// The client ID used for the final read of the list.
const FINAL_READER: u64 = 99;

/// Maximum number of search steps. The final read fixes the position of every message, so one step
/// per message is enough.
const STEPS_MAX: u64 = 200_000;

/// A message that a client appends to the message log. `Display` truncates long messages.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ClientMessage(Bytes);

/// The requests and responses of all clients that append to the message log.
#[derive(Debug, Default)]
pub(super) struct MessageHistory {
    history: HistoryOf<List<ClientMessage>>,
}

impl MessageHistory {
    /// Records that a client starts to append this message. Returns the number of the operation.
    pub(super) fn append_called(&mut self, client: usize, now: Time, command: &Bytes) -> usize {
        self.history.call(client as u64, now.0, ListInput::Append(ClientMessage(command.clone())))
    }

    /// Records a successful append, with its log index and the state machine's response.
    pub(super) fn append_answered(
        &mut self,
        operation: usize,
        now: Time,
        command: &Bytes,
        at: LogId,
        response: &Bytes,
    ) {
        // A response that is not a number is treated as zero. Zero is always wrong, because the
        // count includes the `count` command itself.
        let number = str::from_utf8(response).ok().and_then(|text| text.parse::<u64>().ok());
        let count = (command == COUNT).then_some(number.unwrap_or_default());
        self.history.ok(operation, now.0, Place { at: Some(at.index.0), count, list: None });
    }

    /// Records that an append was certainly not applied.
    pub(super) fn append_failed(&mut self, operation: usize, now: Time) {
        self.history.failed(operation, now.0);
    }

    /// Checks that the history is linearizable. Call this only after all operations have finished.
    ///
    /// `lines` is the output that the servers printed, and `commands` are the messages that they
    /// applied.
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
        let read = history.call(FINAL_READER, now.0, ListInput::Read);
        history.ok(read, now.0, Place { list: Some(list), ..Place::default() });
        let limits = SearchLimits { steps: STEPS_MAX, ..SearchLimits::default() };
        let verdict = linear::check(&List::default(), &history, limits).verdict;
        match (chained, verdict) {
            (Ok(()), Verdict::Legal) => Ok(()),
            // An undecided search proves nothing, so the run must not pass.
            (Ok(()), Verdict::Undecided) => Err(format!(
                "the search for a linearization was still undecided after {STEPS_MAX} steps"
            )),
            (Ok(()), Verdict::Illegal(example)) => Err(example.to_string()),
            (Err(broken), Verdict::Illegal(example)) => Err(format!("{broken}; {example}")),
            (Err(broken), _) => Err(broken.to_string()),
        }
    }

    /// Returns the appends of messages that are sent only once, each with the outcome that its
    /// client observed.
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

    /// Returns a copy of the history in which each acknowledged `print` has, as its output, the
    /// list that the servers printed for its log entry.
    fn with_printed_lists(
        &self,
        lines: &BTreeMap<Index, Vec<u8>>,
    ) -> CheckResult<HistoryOf<List<ClientMessage>>> {
        let mut operations = self.history.operations().to_vec();
        let sent = operations.iter().filter_map(|one| match &one.input {
            ListInput::Append(ClientMessage(message)) => Some(message.clone()),
            ListInput::Read => None,
        });
        let sent: BTreeSet<Bytes> = sent.collect();
        let mut lists = BTreeMap::new();
        let (mut before, mut list) = (&b"Logs ["[..], Vec::new());
        for (at, text) in lines.iter().filter(|(_, text)| text.starts_with(b"Logs [")) {
            let text = text.strip_suffix(b"]\n").unwrap_or(text);
            let more = text.strip_prefix(before);
            // A list usually extends the previous list, so only the new part needs to be parsed.
            if more.is_none() {
                list.clear();
            }
            let rest = more.unwrap_or(&text[b"Logs [".len()..]);
            let rest = if list.is_empty() { rest } else { rest.strip_prefix(b" ").unwrap_or(rest) };
            split_into_messages(rest, &sent, &mut list).map_err(|text| {
                format!("the list printed for entry {at} contains {text}, which no client sent")
            })?;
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

/// Splits printed text into messages from `sent` and appends them to `list`. If the remaining text
/// does not start with such a message, returns that text as the error.
fn split_into_messages(
    mut rest: &[u8],
    sent: &BTreeSet<Bytes>,
    list: &mut Vec<ClientMessage>,
) -> Result<(), ClientMessage> {
    while !rest.is_empty() {
        let message =
            longest_first_message(rest, sent).ok_or_else(|| ClientMessage(rest.to_vec().into()))?;
        rest = &rest[message.len()..];
        rest = rest.strip_prefix(b" ").unwrap_or(rest);
        list.push(ClientMessage(message.clone()));
    }
    Ok(())
}

/// Returns the longest message in `sent` that is a prefix of `line` and is followed by a space or
/// by the end of the line.
fn longest_first_message<'a>(line: &[u8], sent: &'a BTreeSet<Bytes>) -> Option<&'a Bytes> {
    let mut most = line;
    loop {
        let message = sent.range::<[u8], _>((Unbounded, Included(most))).next_back()?;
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
