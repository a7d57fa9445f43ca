//! Plans a group commit (a batch of writes that are made durable together): splits its changes into
//! blocks and assigns the blocks to segments, before anything is written.
//!
//! The plan acquires all the segment files that it needs. A full disk is therefore detected before
//! the first write, while the batch can still be retried safely.
//!
//! For example, suppose that the current segment has 8 KiB left and the batch has three 3 KiB
//! entries. The plan puts the first two entries in one block, which fills the segment. It then
//! takes a spare (preallocated) file, and puts the third entry in a block there.

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, Term};

use crate::error::SpareSegmentError;
use crate::format::block::{BODY_BYTES_MAX, Flags, block_bytes};
use crate::format::entry::{ENTRY_HEADER_BYTES, encoded_len};
use crate::format::le;
use crate::format::segment::{PEERS_MAX, PeerBoot, encode_peers};
use crate::write::Write;
use crate::write::spares::{
    Options, SharedLogState, SpareSegment, capacity, segment_bytes_for_block,
};
use crate::write::state::LogState;

/// A planned block. It gets its number, offset and header when it is written.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockDraft {
    pub(crate) flags: Flags,
    /// Index of the first entry. For a block without entries, the next index of the log.
    pub(crate) first: Index,
    pub(crate) count: u32,
    pub(crate) body: Vec<Bytes>,
    pub(crate) body_len: usize,
    pub(crate) commit_hint: Index,
    pub(crate) hard_state: HardState,
    pub(crate) truncate_from: Index,
    pub(crate) peers: Option<Vec<PeerBoot>>,
    /// First index and term of each run of entries with the same term.
    pub(crate) runs: Vec<(Index, Term)>,
}

/// The blocks that a group commit writes to one segment.
#[derive(Debug, Default)]
pub(crate) struct SegmentPlan {
    /// The file for a new segment, or `None` to continue in the current segment.
    pub(crate) spare: Option<SpareSegment>,
    /// If set, the log is discarded when this segment starts, and continues after this entry.
    pub(crate) reset: Option<LogId>,
    pub(crate) drafts: Vec<BlockDraft>,
}

/// Arranges the writes of a group commit in blocks and segment files, before anything is written.
pub(crate) struct WritePlanner<'a> {
    shared: &'a SharedLogState,
    options: &'a Options,
    segments: Vec<SegmentPlan>,
    /// Size of the segment that is being filled, and the room left in it, in bytes.
    segment_bytes: u64,
    room: u64,
    /// The block that is being filled with entries.
    open: Option<BlockDraft>,
    /// The log's last index and commit hint after everything that is planned so far.
    last: Index,
    commit_hint: Index,
}

impl BlockDraft {
    /// Updates the state of the log with the contents of this planned block.
    pub(crate) fn apply(&self, state: &mut LogState) {
        if self.flags.has(Flags::TRUNCATE) {
            state.truncate_from(self.truncate_from);
        }
        // The state only tracks term boundaries, so the first and last entry of each run suffice.
        for (position, (first, term)) in self.runs.iter().enumerate() {
            let end = match self.runs.get(position + 1) {
                Some((next, _)) => *next,
                None => self.next(),
            };
            state.push_entry(*first, *term);
            state.push_entry(end.previous(), *term);
        }
        if self.flags.has(Flags::HARD_STATE) {
            state.hard_state = self.hard_state;
        }
        if let Some(peers) = &self.peers {
            state.peers.clone_from(peers);
        }
        state.observe_commit(self.commit_hint);
    }

    /// Returns the index after the last entry of this planned block.
    pub(crate) fn next(&self) -> Index {
        let entries = if self.flags.has(Flags::ENTRIES) { self.count } else { 0 };
        Index(self.first.0 + u64::from(entries))
    }

    /// Accounts for one more entry in this block. The entry's bytes are added later by
    /// [`Self::add_entry_bytes`], in one slice with those of the adjacent entries.
    fn count_entry(&mut self, index: Index, term: Term, length: usize) {
        self.body_len += length;
        self.count += 1;
        self.flags = self.flags.with(Flags::ENTRIES);
        if self.runs.last().is_none_or(|(_, last)| *last != term) {
            self.runs.push((index, term));
        }
    }

    /// Adds the encoded bytes of the entries that were counted since the last call.
    fn add_entry_bytes(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.body.push(bytes);
        }
    }
}

impl<'a> WritePlanner<'a> {
    pub(crate) fn new(
        shared: &'a SharedLogState,
        options: &'a Options,
        state: &LogState,
        segment_bytes: u64,
        room: u64,
    ) -> Self {
        Self {
            shared,
            options,
            segments: vec![SegmentPlan::default()],
            segment_bytes,
            room,
            open: None,
            last: state.last().index,
            commit_hint: state.commit_hint,
        }
    }

    /// Plans the writes of a group commit. On an error, the spare files that were taken are
    /// returned to the pool.
    pub(crate) fn plan(mut self, writes: &[Write]) -> Result<Vec<SegmentPlan>, SpareSegmentError> {
        match self.try_plan_writes(writes) {
            Ok(()) => Ok(self.segments),
            Err(error) => {
                self.shared.pool().spares.extend(self.segments.into_iter().filter_map(|s| s.spare));
                Err(error)
            }
        }
    }

    fn try_plan_writes(&mut self, writes: &[Write]) -> Result<(), SpareSegmentError> {
        // The hard state is written before the entries of its term (rule R8 in
        // `docs/learn/paper-to-code.md`). It is written twice, so that a single corrupt page cannot
        // lose a vote (rule R16). If the batch has several hard states, only the last one matters.
        if let Some(hard_state) = writes.iter().rev().find_map(|write| write.hard_state) {
            let draft = BlockDraft { hard_state, flags: Flags::HARD_STATE, ..self.empty_draft() };
            self.place_block(draft.clone())?;
            self.place_block(draft)?;
        }
        if let Some(peers) = writes.iter().rev().find_map(|write| write.peers.as_ref()) {
            assert!(peers.len() <= PEERS_MAX, "too many peers for the peer table");
            let body = Bytes::from(encode_peers(peers));
            let (body_len, flags) = (body.len(), Flags::PEERS);
            let peers = Some(peers.clone());
            self.place_block(BlockDraft {
                peers,
                flags,
                body_len,
                body: vec![body],
                ..self.empty_draft()
            })?;
        }
        for write in writes {
            self.add_write(write)?;
        }
        self.close_block()
    }

    /// Returns an empty block at the current end of the log. It carries the commit hint from before
    /// this group commit, because a newer hint may refer to indexes whose entries this commit has
    /// yet to replace.
    fn empty_draft(&self) -> BlockDraft {
        let commit_hint = self.commit_hint.min(self.last);
        BlockDraft { first: self.last.next(), commit_hint, ..BlockDraft::default() }
    }

    fn add_write(&mut self, write: &Write) -> Result<(), SpareSegmentError> {
        if let Some(at) = write.reset {
            self.reset(at)?;
        }

        // Plan a truncation if the write replaces existing entries.
        let begins = (write.count > 0).then_some(write.first);
        let cut = [write.truncate_from, begins].into_iter().flatten().min();
        if let Some(cut) = cut.filter(|cut| *cut <= self.last) {
            let allowed = write.truncate_from.is_some() && cut > self.commit_hint;
            assert!(
                allowed,
                "replacing entries from {cut} requires a truncation above the commit index"
            );
            self.close_block()?;
            self.ensure_segment_room(block_bytes(0))?;
            self.last = cut.previous();
            let truncate_from = cut;
            let flags = Flags::TRUNCATE;
            self.open =
                Some(BlockDraft { truncate_from, flags, first: cut, ..BlockDraft::default() });
        }

        self.commit_hint = self.commit_hint.max(write.commit_hint.min(self.last));
        let mut count = 0;
        for bytes in &write.entries {
            count += self.add_entries(bytes, write.commit_hint)?;
        }
        assert_eq!(count, write.count, "the number of encoded entries must equal Write::count");
        Ok(())
    }

    /// Plans a reset of the log to the snapshot at `at`. A reset always starts a new segment, whose
    /// header records it.
    fn reset(&mut self, at: LogId) -> Result<(), SpareSegmentError> {
        assert!(at.index > Index(0), "the log cannot be reset to index 0");
        assert!(at.index >= self.commit_hint, "a reset must not discard committed entries");
        self.close_block()?;
        self.begin_next_segment(block_bytes(0))?;
        if let Some(segment) = self.segments.last_mut() {
            segment.reset = Some(at);
        }
        (self.last, self.commit_hint) = (at.index, at.index);
        Ok(())
    }

    /// Distributes encoded entries over blocks, and returns the number of entries. Each block gets
    /// one slice of `bytes`, so nothing is copied.
    fn add_entries(&mut self, bytes: &Bytes, hint: Index) -> Result<u64, SpareSegmentError> {
        let (mut start, mut at, mut count) = (0, 0, 0);
        while at < bytes.len() {
            // Checksums are not verified here, because that was done when the entries arrived.
            let header = &bytes[at..at + ENTRY_HEADER_BYTES];
            let length = encoded_len(le::u32_at(header, 0) as usize);
            let (index, term) = (Index(le::u64_at(header, 8)), Term(le::u64_at(header, 16)));
            assert_eq!(index, self.last.next(), "entries must have consecutive indexes");

            if !self.fits_in_open_block(length) {
                if let Some(open) = &mut self.open {
                    open.add_entry_bytes(bytes.slice(start..at));
                }
                start = at;
                self.close_block()?;
                self.ensure_segment_room(block_bytes(length))?;
            }
            self.last = index;
            self.commit_hint = self.commit_hint.max(hint.min(index));
            let open = self
                .open
                .get_or_insert_with(|| BlockDraft { first: index, ..BlockDraft::default() });
            open.count_entry(index, term, length);
            open.commit_hint = self.commit_hint;
            at += length;
            count += 1;
        }
        if let Some(open) = &mut self.open {
            open.add_entry_bytes(bytes.slice(start..));
        }
        Ok(count)
    }

    /// Returns `true` if an entry of this encoded length fits into the log block that is being
    /// filled.
    fn fits_in_open_block(&self, length: usize) -> bool {
        self.open.as_ref().is_some_and(|open| {
            let body = open.body_len + length;
            (body <= BODY_BYTES_MAX || body == length) && block_bytes(body) <= self.room
        })
    }

    fn close_block(&mut self) -> Result<(), SpareSegmentError> {
        match self.open.take() {
            Some(draft) => self.place_block(draft),
            None => Ok(()),
        }
    }

    fn place_block(&mut self, draft: BlockDraft) -> Result<(), SpareSegmentError> {
        let bytes = block_bytes(draft.body_len);
        self.ensure_segment_room(bytes)?;
        self.room -= bytes;
        if let Some(segment) = self.segments.last_mut() {
            segment.drafts.push(draft);
        }
        Ok(())
    }

    /// Switches to a new segment if a block of `block` bytes does not fit into the current one.
    fn ensure_segment_room(&mut self, block: u64) -> Result<(), SpareSegmentError> {
        if block <= self.room { Ok(()) } else { self.begin_next_segment(block) }
    }

    fn begin_next_segment(&mut self, block: u64) -> Result<(), SpareSegmentError> {
        let least = segment_bytes_for_block(block).max(self.options.segment_bytes_start);
        let grown = self.shared.pool().next_segment_bytes(self.segment_bytes);
        let spare = self.shared.take_spare(least, grown.max(least))?;
        self.segment_bytes = spare.file.bytes;
        self.room = capacity(spare.file.bytes);
        self.segments.push(SegmentPlan { spare: Some(spare), ..SegmentPlan::default() });
        Ok(())
    }
}
