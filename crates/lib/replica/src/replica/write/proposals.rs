//! Tracks client requests at the leader from their admission until their log entries are applied.
//!
//! Admitted requests collect in a batch, which is proposed to the Raft core at the end of the step.
//! Each request then waits under the index and term of its entry. It is answered when that entry is
//! applied, or fails with an unknown outcome if this member loses leadership first.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::ops::Deref;

use bytes::Bytes;
use raftwright_core::{Index, LogId, Term};
use raftwright_log::{Kind, encoded_len};
use raftwright_protocol::address::with_ip_bytes;
use raftwright_protocol::payload::{
    COMMAND_HEADER_BYTES_MAX, CommandKey, LAYOUT_HAS_CERTIFICATE, LAYOUT_HAS_KEY,
};
use raftwright_protocol::{Answer, CertificateName, Outcome, Reason, RequestName, UserId};

use crate::replica::log::ReplicaLog;
use crate::replica::{Origin, Ready};

/// Client requests that this leader has admitted and not answered yet.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    /// Admitted requests that will be proposed at the end of the step, each with its
    /// [copied bytes](crate::StoreHooks::admit).
    batch: Vec<(QueuedRequest, u64)>,
    /// Proposed requests that wait for their entries to be applied, in index order.
    pending: VecDeque<PendingProposal>,
    /// Encoded size of all requests in `batch` and `pending`, in bytes.
    pending_bytes: u64,
    /// Copied bytes of all requests in `batch` and `pending`.
    copied_bytes: u64,
    /// Whether `batch` has a withdrawal.
    is_withdrawal_queued: bool,
    /// Index of the last withdrawal that was proposed.
    last_withdrawal: Index,
}

/// A client's request that is admitted and will be proposed with the current batch.
#[derive(Debug)]
pub(crate) struct QueuedRequest {
    pub(crate) origin: Origin,
    pub(crate) kind: Kind,
    pub(crate) header: EntryHeader,
    pub(crate) command: Bytes,
}

/// The operation of a session entry, stored as its first byte. The values are part of the log
/// format.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SessionChange {
    Register = 0,
    RegisterOneShot = 1,
    End = 2,
    Withdraw = 3,
    RegisterWithOwner = 4,
    RegisterOneShotWithOwner = 5,
}

/// A client's request whose log entry is proposed but not applied yet.
#[derive(Debug)]
struct PendingProposal {
    index: Index,
    term: Term,
    origin: Origin,
    write: Option<RequestName>,
    bytes: u64,
    copied_bytes: u64,
}

/// The bytes that precede the client's command in a log entry. Stored inline to avoid an
/// allocation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryHeader {
    bytes: [u8; COMMAND_HEADER_BYTES_MAX],
    length: usize,
}

impl Proposals {
    /// Returns the total encoded size of all queued and pending requests, in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// Returns how many bytes of existing data the queued and pending requests may write again.
    pub(crate) const fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    /// Returns `true` if a client waits for an entry to be applied.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns `true` if this write is queued, or proposed and not applied yet.
    pub(crate) fn contains(&self, write: RequestName) -> bool {
        // The caller usually asks for one of the last.
        self.batch.iter().rev().any(|(queued, _)| queued.write() == Some(write))
            || self.pending.iter().rev().any(|pending| pending.write == Some(write))
    }

    /// Returns `true` if a withdrawal is queued, or proposed and not applied yet.
    pub(crate) fn has_withdrawals(&self) -> bool {
        let is_pending =
            self.pending.front().is_some_and(|first| first.index <= self.last_withdrawal);
        is_pending || self.is_withdrawal_queued && !self.batch.is_empty()
    }

    /// Adds an admitted request to the batch. It may write `copied_bytes` of existing data again.
    pub(crate) fn queue(&mut self, queued: QueuedRequest, copied_bytes: u64) {
        if self.batch.is_empty() && self.pending.is_empty() {
            assert_eq!(self.pending_bytes + self.copied_bytes, 0, "answered requests still count");
        }
        self.pending_bytes += queued.encoded_bytes() as u64;
        self.copied_bytes += copied_bytes;
        self.is_withdrawal_queued = queued.changes_session(SessionChange::Withdraw)
            || self.is_withdrawal_queued && !self.batch.is_empty();
        self.batch.push((queued, copied_bytes));
    }

    /// Returns the encoded size of each entry in the batch.
    pub(crate) fn batch_sizes(&self) -> impl Iterator<Item = u32> {
        self.batch
            .iter()
            .map(|(queued, _)| u32::try_from(queued.encoded_bytes()).unwrap_or(u32::MAX))
    }

    /// Returns the commands for the state machine in the batch.
    pub(crate) fn batch_commands(&self) -> impl Iterator<Item = &Bytes> {
        self.batch.iter().filter(|(queued, _)| queued.has_command()).map(|(it, _)| &it.command)
    }

    /// Appends the batch to the log buffer after the Raft core has accepted it, starting at
    /// `first`. The requests then wait for their entries to be applied.
    pub(crate) fn record_proposal(&mut self, first: LogId, count: u64, log: &mut ReplicaLog) {
        assert_eq!(count, self.batch.len() as u64, "the core must append the whole batch");
        log.buffer.truncate_from(first.index);
        for (offset, (queued, copied_bytes)) in self.batch.drain(..).enumerate() {
            let index =
                log.buffer.append(first.term, queued.kind, &[&queued.header, &queued.command]);
            assert_eq!(
                index.0,
                first.index.0 + offset as u64,
                "the log buffer and the core disagree on the index"
            );
            let term = first.term;
            let origin = queued.origin;
            let bytes = queued.encoded_bytes() as u64;
            let write = queued.write();
            if queued.changes_session(SessionChange::Withdraw) {
                self.last_withdrawal = index;
            }
            self.pending.push_back(PendingProposal {
                index,
                term,
                origin,
                write,
                bytes,
                copied_bytes,
            });
        }
    }

    /// Rejects all requests in a batch that the Raft core did not accept.
    pub(crate) fn reject_batch(&mut self, reason: &Reason, ready: &mut Ready) {
        for (queued, copied_bytes) in self.batch.drain(..) {
            self.copied_bytes -= copied_bytes;
            self.pending_bytes -= queued.encoded_bytes() as u64;
            ready.reject(queued.origin, Outcome::NotApplied, reason.clone());
        }
    }

    /// Answers the request that waits for the applied entry at `index` and `term`, if there is one.
    pub(crate) fn answer(
        &mut self,
        index: Index,
        term: Term,
        answer: Option<Answer>,
        ready: &mut Ready,
    ) {
        let Some(waiting) = self.pending.pop_front_if(|pending| pending.index <= index) else {
            return;
        };
        self.copied_bytes -= waiting.copied_bytes;
        self.pending_bytes -= waiting.bytes;
        if waiting.origin.connection == Origin::NOBODY.connection {
            return;
        }
        match answer {
            // Compare the term as well, because another leader may have written a different entry
            // at this index.
            Some(answer) if waiting.index == index && waiting.term == term => {
                ready.reply(waiting.origin, answer);
            }
            _ => ready.reject(waiting.origin, Outcome::Unknown, Reason::LeaderLost),
        }
    }

    /// Fails all pending requests when this member loses leadership. Their outcome is unknown,
    /// because their entries may still be committed.
    pub(crate) fn fail_pending_requests(&mut self, ready: &mut Ready) {
        for pending in self.pending.drain(..) {
            self.copied_bytes -= pending.copied_bytes;
            self.pending_bytes -= pending.bytes;
            ready.reject(pending.origin, Outcome::Unknown, Reason::LeaderLost);
        }
        assert!(!self.batch.is_empty() || self.pending_bytes == 0, "failed requests still count");
    }
}

impl QueuedRequest {
    /// Returns the size of the request's log entry in bytes.
    pub(crate) fn encoded_bytes(&self) -> usize {
        encoded_len(self.header.len() + self.command.len())
    }

    /// Returns `true` if the request contains a command for the state machine.
    pub(crate) const fn has_command(&self) -> bool {
        matches!(
            self.kind,
            Kind::COMMAND | Kind::USER_COMMAND | Kind::KEYED_COMMAND | Kind::ADDRESSED_COMMAND
        )
    }

    /// Returns the session and the sequence number of a command, with which its header begins.
    fn write(&self) -> Option<RequestName> {
        let (&[session, sequence, ..], _) = self.header.as_chunks() else { return None };
        let [session, sequence] = [session, sequence].map(u64::from_le_bytes);
        self.has_command().then_some(RequestName { session, sequence })
    }

    /// Returns `true` if the request makes this change to a client session.
    pub(crate) fn changes_session(&self, change: SessionChange) -> bool {
        self.kind == Kind::SESSION && self.header.first() == Some(&(change as u8))
    }

    /// Creates the request for an entry that consists only of `payload`.
    pub(crate) fn without_header(origin: Origin, kind: Kind, payload: impl Into<Bytes>) -> Self {
        Self { origin, kind, header: EntryHeader::new(None, &[]), command: payload.into() }
    }
}

impl EntryHeader {
    /// Encodes an entry header as an optional first byte followed by little-endian numbers. The
    /// total must not exceed [`COMMAND_HEADER_BYTES_MAX`].
    pub(crate) fn new(first: Option<u8>, numbers: &[u64]) -> Self {
        let mut header = Self { bytes: [0; COMMAND_HEADER_BYTES_MAX], length: 0 };
        if let Some(first) = first {
            header.put(&[first]);
        }
        for number in numbers {
            header.put(&number.to_le_bytes());
        }
        header
    }

    /// Appends the user ID to the header of a command.
    pub(crate) fn with_user(mut self, UserId(user): UserId) -> Self {
        self.put(&user.to_le_bytes());
        self
    }

    /// Appends the client's address and certificate name after the user. `has_key` says whether a key
    /// will follow.
    pub(crate) fn with_client(
        mut self,
        address: IpAddr,
        certificate: Option<&CertificateName>,
        has_key: bool,
    ) -> Self {
        let flags = if has_key { LAYOUT_HAS_KEY } else { 0 }
            | if certificate.is_some() { LAYOUT_HAS_CERTIFICATE } else { 0 };
        with_ip_bytes(address, |bytes| {
            self.put(&[bytes.len() as u8 | flags]);
            self.put(bytes);
        });
        if let Some(name) = certificate.map(CertificateName::as_bytes) {
            self.put(&[name.len() as u8]);
            self.put(name);
        }
        self
    }

    /// Appends the idempotency key, which is the last part of the header of a command.
    pub(crate) fn with_key(mut self, key: CommandKey) -> Self {
        self.put(&key.encode());
        self
    }

    fn put(&mut self, part: &[u8]) {
        self.bytes[self.length..self.length + part.len()].copy_from_slice(part);
        self.length += part.len();
    }
}

impl Deref for EntryHeader {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}
