//! Holds the payloads of log entries on behalf of the Raft core, which sees only their indexes,
//! terms and sizes.
//!
//! Recent entries are kept in memory, where they are used for disk writes, replication and
//! applying. Older entries are read back from disk when a lagging peer or the state machine needs
//! them.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raftwright_core::{EntryKind, EntryMeta, Index, Message, Raft, WriteId};
use raftwright_log::{Entry, Kind, LogBuffer, Write, encoded_len};
use raftwright_protocol::wire::{WireError, decode_membership};

use super::write::persist::MergedPersist;
use super::{Chunk, LogRead, Ready};

/// The in-memory tail of the log, its next disk write, and the pending reads of older entries.
#[derive(Debug)]
pub(super) struct ReplicaLog {
    pub(super) buffer: LogBuffer,
    pub(super) merged: MergedPersist,
    /// Highest index that has been submitted for writing to disk.
    handed: Index,
    /// Index up to which entries are committed, and so may be applied.
    pub(super) bound: Index,
    /// Committed entries that were read ahead for the state machine.
    ahead: VecDeque<Entry>,
    /// Number assigned to the most recent disk read.
    last_read: u64,
    /// Pending disk reads for replication. Maps the number of the read to the core's request
    /// number.
    for_peers: BTreeMap<u64, u64>,
    /// Number of the pending disk read for the state machine.
    for_machine: Option<u64>,
}

impl ReplicaLog {
    /// Creates the state for a recovered log that ends at `last` and is committed up to `bound`.
    pub(super) fn new(last: Index, bound: Index) -> Self {
        Self {
            buffer: LogBuffer::new(last.next()),
            merged: MergedPersist::default(),
            handed: last,
            bound,
            ahead: VecDeque::new(),
            last_read: 0,
            for_peers: BTreeMap::new(),
            for_machine: None,
        }
    }

    /// Copies the entries `first..=last` from a leader's message into the log buffer, replacing any
    /// entries from `first` onwards.
    pub(super) fn buffer_received_entries(&mut self, first: Index, last: Index, received: &Chunk) {
        let offset = received.entries.iter().position(|entry| entry.index == first);
        let (Some(start), Some(bytes)) = (offset, received.encoded_entries(first, last)) else {
            panic!("the core accepted entries {first} to {last}, which are not in the message");
        };
        self.buffer.truncate_from(first);
        let count = (last.0 + 1 - first.0) as usize;
        let mut entries = &received.entries[start..start + count];
        for part in bytes {
            let whole = count_entries_within(entries, part.len());
            self.buffer.append_encoded(&entries[..whole], part);
            entries = &entries[whole..];
        }
        assert!(entries.is_empty(), "the buffer lacks entries that the core has accepted");
    }

    /// Returns the encoded log entries that a message to a peer must carry. Entries that have
    /// left the buffer are in `read`.
    ///
    /// # Panics
    /// Panics if the entries that the message refers to are not available. That means that the core
    /// and the log buffer are inconsistent, and this member must not continue.
    pub(super) fn encoded_entries_of_message(
        &mut self,
        message: &Message,
        read: &Chunk,
    ) -> Vec<Bytes> {
        let Message::AppendEntries(append) = message else { return Vec::new() };
        if append.entries.is_empty() {
            return Vec::new();
        }
        let first = append.prev_log_id.index.next();
        let last = Index(append.prev_log_id.index.0 + append.entries.len() as u64);
        self.buffer
            .slice(first, last)
            .or_else(|| read.encoded_entries(first, last))
            .unwrap_or_else(|| panic!("cannot send entries {first} to {last}: not in memory"))
    }

    /// Skips all entries up to `index`, because an installed snapshot covers them. Also drops the
    /// later entries unless `kept` is `true`.
    pub(super) fn skip_to(&mut self, index: Index, kept: bool) {
        self.allow_apply(index);
        self.ahead.clear();
        self.for_machine = None;
        if !kept {
            self.buffer = LogBuffer::new(index.next());
            self.handed = index;
        }
    }

    /// Returns a single disk write for all changes that this step made to the log. Also evicts the
    /// entries that are no longer needed in memory.
    pub(super) fn take_write(&mut self, raft: &Raft) -> Option<(WriteId, Write)> {
        let slice = |first, last| {
            let slice = self.buffer.slice(first, last);
            slice.unwrap_or_else(|| {
                panic!("cannot write entries {first} to {last}: not in the log buffer")
            })
        };
        let last = raft.last_log_id().index;
        let write = self.merged.take(last, &mut self.handed, raft.commit_index(), slice);
        self.buffer.evict_below(raft.tail_start());
        write
    }

    /// Registers a disk read that the core requested for a peer, and returns the number of the
    /// read.
    pub(super) fn begin_read_for_peer(&mut self, request: u64) -> u64 {
        self.last_read += 1;
        let replaced = self.for_peers.insert(self.last_read, request);
        assert!(replaced.is_none(), "two log reads have the same number");
        self.last_read
    }

    /// Handles a finished disk read.
    ///
    /// If the read was for a peer, returns the core's request number and the entries. If it was for
    /// the state machine, keeps the entries until they are applied.
    pub(super) fn end_read(&mut self, number: u64, chunk: Chunk) -> Option<(u64, Chunk)> {
        if self.for_machine != Some(number) {
            // An unknown number is a read for the state machine that an installed snapshot has made
            // obsolete. Drop it.
            let request = self.for_peers.remove(&number)?;
            return Some((request, chunk));
        }
        self.for_machine = None;
        self.ahead.extend(chunk.entries);
        None
    }

    /// Returns `true` if `number` is the pending disk read for the state machine.
    pub(super) fn is_read_for_machine(&self, number: u64) -> bool {
        self.for_machine == Some(number)
    }

    /// Returns `true` while entries for the state machine are being read from disk.
    pub(super) const fn is_reading_ahead(&self) -> bool {
        self.for_machine.is_some()
    }

    pub(super) fn allow_apply(&mut self, through: Index) {
        self.bound = self.bound.max(through);
    }

    /// Returns the committed entries after `applied` and up to `bound`, limited to about
    /// `bytes_max` bytes.
    ///
    /// If the next entry is no longer in memory, this requests a disk read and returns the entries
    /// so far. The read cannot become stale, because committed entries never change.
    pub(super) fn entries_to_apply(
        &mut self,
        applied: Index,
        bound: Index,
        bytes_max: u64,
        raft: &Raft,
        ready: &mut Ready,
    ) -> Vec<Entry> {
        let mut index = applied;
        let mut budget = bytes_max;
        let mut entries = Vec::new();
        while index < bound && budget > 0 {
            index = index.next();
            let Some(entry) = self.next_to_apply(index, bound) else {
                if !self.is_reading_ahead() {
                    self.last_read += 1;
                    let request = self.last_read;
                    self.for_machine = Some(request);
                    let last = self.bound.min(raft.tail_start().previous());
                    ready.log_reads.push(LogRead { request, first: index, last, bytes_max });
                }
                break;
            };
            assert!(index <= self.bound, "entry {index} would be applied before it is committed");
            assert_eq!(entry.index, index, "entries must be applied in order and without a gap");
            budget = budget.saturating_sub(encoded_len(entry.payload.len()) as u64);
            entries.push(entry);
        }
        entries
    }

    /// Takes back the last of the [entries to apply](Self::entries_to_apply), which a job has left
    /// unapplied.
    pub(super) fn put_back(&mut self, entries: Vec<Entry>) {
        for entry in entries.into_iter().rev() {
            self.ahead.push_front(entry);
        }
    }

    /// Returns the committed entry at `index` if it is in memory. Committed entries never change,
    /// so they are read from the buffer in batches.
    fn next_to_apply(&mut self, index: Index, bound: Index) -> Option<Entry> {
        let ahead = &mut self.ahead;
        while ahead.pop_front_if(|entry| entry.index < index).is_some() {}
        if ahead.front().is_none_or(|entry| entry.index > index) {
            ahead.clear();
            ahead.extend(self.buffer.read(index, bound));
        }
        ahead.pop_front()
    }
}

/// Returns the metadata of log entries that the Raft core needs.
///
/// # Errors
/// Returns an error if a configuration cannot be decoded.
pub fn entry_metadata(entries: &[Entry]) -> Result<Vec<EntryMeta>, WireError> {
    let meta = |entry: &Entry| {
        let kind = match entry.kind {
            Kind::NOOP => EntryKind::Noop,
            Kind::MEMBERSHIP => EntryKind::Membership(decode_membership(&entry.payload)?.into()),
            _ => EntryKind::Command,
        };
        let size = u32::try_from(encoded_len(entry.payload.len())).unwrap_or(u32::MAX);
        Ok(EntryMeta { term: entry.term, size, kind })
    };
    entries.iter().map(meta).collect()
}

/// Returns how many leading entries fit into `bytes` when encoded.
fn count_entries_within(entries: &[Entry], bytes: usize) -> usize {
    let mut size = 0;
    for (count, entry) in entries.iter().enumerate() {
        size += encoded_len(entry.payload.len());
        if size > bytes {
            return count;
        }
    }
    entries.len()
}
