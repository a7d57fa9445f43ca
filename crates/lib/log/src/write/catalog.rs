//! The catalog, an in-memory index from log indexes to the blocks on disk that contain them. The
//! writer adds blocks while readers look them up concurrently. It takes 24 bytes per block.

use std::collections::BTreeMap;

use raftwright_core::{Index, LogId};

use crate::format::segment::{PAGE_BYTES, SegmentFile};
use crate::write::spares::SpareSegment;

/// Location of a block of log entries: its segment file, its offset, and the indexes in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockLocation {
    pub(crate) first: Index,
    /// Number of entries that are still in the log. A truncation may have removed the block's later
    /// entries.
    pub(crate) count: u32,
    /// Number of the segment file.
    pub(crate) number: u32,
    /// Offset of the block in the file, in pages.
    pub(crate) page: u32,
    /// Size of the block, in pages.
    pub(crate) pages: u32,
}

/// A segment that is part of the log: its file, and the sequence number and salt that its blocks
/// must have.
#[derive(Clone, Debug)]
pub(crate) struct SegmentUse {
    pub(crate) file: SegmentFile,
    pub(crate) segment_seq: u64,
    pub(crate) salt: u64,
    /// The last entry of the log when this segment was started.
    pub(crate) before: LogId,
    /// Offset of the header copy that may be torn, if any.
    pub(crate) torn: Option<u64>,
}

/// The result of a log compaction: the segment files that were freed, and the new start of the log.
#[derive(Debug)]
pub(crate) struct CompactionResult {
    pub(crate) free: Vec<SpareSegment>,
    pub(crate) first_segment_seq: u64,
    pub(crate) start: LogId,
}

/// The segments of the log, and the location of every block that contains entries.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    /// The segments by file number.
    pub(crate) segments: BTreeMap<u32, SegmentUse>,
    /// The blocks in log order.
    blocks: Vec<BlockLocation>,
}

impl BlockLocation {
    pub(crate) fn new(first: Index, count: u32, number: u32, offset: u64, bytes: u64) -> Self {
        let page = PAGE_BYTES as u64;
        let pages = |bytes: u64| u32::try_from(bytes / page).expect("segments are below 16 TiB");
        Self { first, count, number, page: pages(offset), pages: pages(bytes) }
    }

    pub(crate) fn offset(&self) -> u64 {
        u64::from(self.page) * PAGE_BYTES as u64
    }

    pub(crate) fn bytes(&self) -> usize {
        self.pages as usize * PAGE_BYTES
    }

    fn end(&self) -> Index {
        Index(self.first.0 + u64::from(self.count))
    }
}

impl Catalog {
    /// Removes the locations of all entries with an index of `from` or higher.
    pub(crate) fn truncate_from(&mut self, from: Index) {
        while self.blocks.last().is_some_and(|block| block.first >= from) {
            self.blocks.pop();
        }
        if let Some(block) = self.blocks.last_mut().filter(|block| block.end() > from) {
            block.count = u32::try_from(from.0 - block.first.0).unwrap_or(block.count);
        }
    }

    pub(crate) fn push_block(&mut self, block: BlockLocation) {
        self.blocks.push(block);
    }

    /// Returns the location of the block that contains the log entry `index`.
    pub(crate) fn find_block(&self, index: Index) -> Option<BlockLocation> {
        let at = self.blocks.partition_point(|block| block.end() <= index);
        self.blocks.get(at).filter(|block| block.first <= index).copied()
    }

    /// Returns the segments in log order, each with the offset of its last block of entries.
    pub(crate) fn segments_with_last_blocks(&self) -> Vec<(SegmentUse, Option<u64>)> {
        let seq_of = |at: &BlockLocation| self.segments.get(&at.number).map(|it| it.segment_seq);
        let with_last_block = |segment: &SegmentUse| {
            let end = self.blocks.partition_point(|at| seq_of(at) <= Some(segment.segment_seq));
            let last = self.blocks[..end].last().filter(|at| at.number == segment.file.number);
            (segment.clone(), last.map(BlockLocation::offset))
        };
        let mut segments = Vec::from_iter(self.segments.values().map(with_last_block));
        segments.sort_by_key(|(segment, _)| segment.segment_seq);
        segments
    }

    /// Removes segments from the start of the log. A segment is a candidate for removal if it
    /// contains only entries up to `through`. The newest candidates are kept until they total at
    /// least `keep_bytes`, and the older candidates are removed. Returns `None` if no segment can
    /// be removed. The log now begins after `start`.
    pub(crate) fn compact(
        &mut self,
        start: Index,
        through: Index,
        keep_bytes: u64,
    ) -> Option<CompactionResult> {
        let mut segments: Vec<&SegmentUse> = self.segments.values().collect();
        segments.sort_by_key(|segment| segment.segment_seq);

        // Find the newest segment that the log could start with. Then move back until enough bytes
        // are kept and the log can start there too. `count` is the number of segments to remove.
        let can_begin = |segment: &SegmentUse| {
            let follows_no_entry = segment.before.index == start && start > Index(0);
            follows_no_entry || self.can_begin_with_segment(segment, through)
        };
        let last = segments.iter().rposition(|segment| can_begin(segment))?;
        let (mut count, mut kept_bytes) = (last, 0);
        while kept_bytes < keep_bytes || !can_begin(segments.get(count)?) {
            kept_bytes += segments.get(count.checked_sub(1)?)?.file.bytes;
            count -= 1;
        }
        if count == 0 {
            return None;
        }

        let (free, rest) = segments.split_at(count);
        let first = rest.first()?;
        let (first_segment_seq, start) = (first.segment_seq, first.before);
        let numbers: Vec<u32> = free.iter().map(|segment| segment.file.number).collect();
        let free = numbers.iter().filter_map(|number| self.segments.remove(number));
        let free = free.map(SegmentUse::into_spare_segment).collect();
        self.blocks.retain(|block| !numbers.contains(&block.number));
        Some(CompactionResult { free, first_segment_seq, start })
    }

    /// Removes all blocks and segments, and returns the segment files for reuse.
    pub(crate) fn clear(&mut self) -> Vec<SpareSegment> {
        self.blocks.clear();
        std::mem::take(&mut self.segments)
            .into_values()
            .map(SegmentUse::into_spare_segment)
            .collect()
    }

    /// Returns `true` if `segment` can become the first segment when the log is compacted up to
    /// `through`.
    ///
    /// The entry before the segment must be at or below `through`. It must also still be stored in
    /// an earlier segment. If it is not, a truncation in this or a later segment has replaced it,
    /// and a replay could not start at this segment.
    fn can_begin_with_segment(&self, segment: &SegmentUse, through: Index) -> bool {
        let holder =
            self.find_block(segment.before.index).and_then(|at| self.segments.get(&at.number));
        segment.before.index <= through
            && holder.is_some_and(|held| held.segment_seq < segment.segment_seq)
    }

    /// Updates the locations of log blocks that were copied from segment file `from` to `to`.
    /// `moved` maps old offsets to new ones.
    pub(crate) fn relocate_blocks(&mut self, from: u32, to: u32, moved: &BTreeMap<u64, u64>) {
        let moved_blocks = self.blocks.iter_mut().rev().take_while(|block| block.number == from);
        for block in moved_blocks {
            if let Some(offset) = moved.get(&block.offset()) {
                *block =
                    BlockLocation::new(block.first, block.count, to, *offset, block.bytes() as u64);
            }
        }
    }
}

impl SegmentUse {
    fn into_spare_segment(self) -> SpareSegment {
        SpareSegment { file: self.file, recycled: true, torn: self.torn }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_location_takes_24_bytes() {
        assert_eq!(size_of::<BlockLocation>(), 24);
    }
}
