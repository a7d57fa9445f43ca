//! Encoding of entries: translates the core's outputs to bytes in the log buffer, on the wire and
//! on disk.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{EntryKind, EntryMeta, Index, Input, LogId, Message, Time};
use raftwright_log::Kind;
use raftwright_protocol::format::FormatChange;
use raftwright_protocol::wire::encode_membership;

use super::apply::entry_metadata;
use super::entry_header::EntryHeader;
use super::{Chunk, Replica};

/// Pending reads of entries from the log on disk: for replication to a peer, or for the state
/// machine.
#[derive(Debug, Default)]
pub(super) struct LogReads {
    next: u64,
    /// The core's request number by the replica's request number.
    pub(super) for_peers: BTreeMap<u64, u64>,
    pub(super) for_machine: Option<u64>,
}

/// Log entries to which the outputs of the current call may refer: received from a leader, or read
/// from disk.
#[derive(Debug, Default)]
pub(super) struct ReferencedEntries {
    pub(super) received: Chunk,
    pub(super) read: Chunk,
}

impl LogReads {
    pub(super) const fn next(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

impl Replica {
    /// Returns the encoded log entries that a message to a peer must carry.
    ///
    /// # Panics
    /// Panics if the log does not contain the entries that the core refers to. The two then
    /// disagree about the log, and this member must not continue.
    pub(super) fn encoded_entries_of_message(
        &mut self,
        message: &Message,
        context: &ReferencedEntries,
    ) -> Vec<Bytes> {
        let Message::AppendEntries(append) = message else { return Vec::new() };
        if append.entries.is_empty() {
            return Vec::new();
        }
        let first = append.prev_log_id.index.next();
        let last = Index(append.prev_log_id.index.0 + append.entries.len() as u64);
        self.buffer
            .slice(first, last)
            .or_else(|| context.read.encoded_entries(first, last))
            .unwrap_or_else(|| panic!("entries {first} to {last} are neither held nor just read"))
    }

    /// Appends an entry that the Raft core created to the log buffer: a configuration or a no-op.
    pub(super) fn encode(&mut self, at: LogId, entry: &EntryMeta) {
        self.buffer.truncate_from(at.index);
        match &entry.kind {
            EntryKind::Membership(membership) => {
                let payload = encode_membership(membership);
                self.buffer.append(at.term, Kind::MEMBERSHIP, &[&payload]);
            }
            EntryKind::Noop | EntryKind::Command => {
                self.clients.leads_from = at.index;
                if self.machine.awaits_bump {
                    return self.append_bump_entry(at);
                }
                // The first entry of a cluster states the format version that the cluster starts
                // with.
                let first = (at.index == Index(1)).then(|| self.first_format());
                let format =
                    first.map_or_else(Vec::new, |format| FormatChange::to(format).encode());
                self.buffer.append(at.term, Kind::NOOP, &[&format]);
            }
        }
    }

    /// Begins a term of a restored cluster with a time entry instead of a no-op. The first such entry that is
    /// committed bumps the revision, with this leader's date. No command and no linearizable read can precede
    /// it, because they all follow the first entry of a term.
    fn append_bump_entry(&mut self, at: LogId) {
        let header = EntryHeader::new(None, &[self.machine.time(), self.clock.date()]);
        self.buffer.append(at.term, Kind::TIME, &[&header]);
    }

    /// Puts a leader's entries into the log buffer, in place of all entries from `first` on.
    pub(super) fn buffer_received_entries(&mut self, first: Index, last: Index, received: &Chunk) {
        let taken = received.entries.iter().position(|entry| entry.index == first);
        let (Some(start), Some(bytes)) = (taken, received.encoded_entries(first, last)) else {
            panic!("entries {first} to {last} were taken from a message that has none such");
        };
        self.buffer.truncate_from(first);
        let count = (last.0 + 1 - first.0) as usize;
        let mut entries = &received.entries[start..start + count];
        for part in bytes {
            let mut size = 0;
            let whole = entries
                .iter()
                .take_while(|entry| {
                    size += raftwright_log::encoded_len(entry.payload.len());
                    size <= part.len()
                })
                .count();
            self.buffer.append_encoded(&entries[..whole], part);
            entries = &entries[whole..];
        }
    }

    /// Handles log entries that were read back from disk, for replication or for the state machine.
    /// `request` is the number in [`super::LogRead`]; `chunk` is `None` if they could not be read.
    pub fn log_read(&mut self, now: Time, request: u64, chunk: Option<Chunk>) {
        if !self.begin_call(now) {
            return;
        }
        let chunk = chunk.unwrap_or_default();
        if self.reads.for_machine == Some(request) {
            self.reads.for_machine = None;
            self.progress.ahead = chunk.entries.into();
            return;
        }
        let Some(request) = self.reads.for_peers.remove(&request) else { return };
        // Entries that cannot be decoded are reported to the core as missing.
        let entries = entry_metadata(&chunk.entries).unwrap_or_default();
        let context = ReferencedEntries { read: chunk, ..ReferencedEntries::default() };
        self.step_core_with(now, Input::LogRead { request, entries }, &context);
    }

    /// Emits one write to disk for everything that this step changed in the log.
    pub(super) fn persist(&mut self) {
        let last = self.raft.last_log_id().index;
        let buffer = &mut self.buffer;
        let operation =
            self.merged.take(last, &mut self.handed, self.raft.commit_index(), |first, last| {
                buffer.slice(first, last).unwrap_or_else(|| {
                    panic!("entries {first} to {last} must be written but are not held")
                })
            });
        if let Some((write_id, write)) = operation {
            self.unwritten.add_submitted_write(write_id, &write);
            self.ready.write = Some((write_id, write));
        }
    }
}
