//! The location of each block of entries. The writer adds blocks; readers look them up at the same
//! time. It takes 24 bytes of memory per block.

use std::collections::BTreeMap;

use raftwright_core::{Index, LogId};

use crate::format::segment::{PAGE_BYTES, SegmentFile};
use crate::write::spares::SpareSegment;

/// Location of a block of log entries: its segment file, its offset, and the indexes in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockLocation {
    pub(crate) first: Index,
    /// Number of valid entries: a truncation may have removed later ones.
    pub(crate) count: u32,
    /// Number of the segment file.
    pub(crate) number: u32,
    pub(crate) page: u32,
    pub(crate) pages: u32,
}

/// A segment file that is part of the log, and the values that its blocks must repeat.
#[derive(Clone, Debug)]
pub(crate) struct SegmentUse {
    pub(crate) file: SegmentFile,
    pub(crate) segment_seq: u64,
    pub(crate) salt: u64,
    /// Last log entry when the segment was taken into use.
    pub(crate) before: LogId,
    /// Offset of the header copy that may be torn, if any.
    pub(crate) torn: Option<u64>,
}

/// Result of a log compaction: the segment files that the log no longer needs, and the new
/// beginning of the log.
#[derive(Debug)]
pub(crate) struct CompactionResult {
    pub(crate) free: Vec<SpareSegment>,
    pub(crate) first_segment_seq: u64,
    pub(crate) start: LogId,
}

/// Index of the log on disk: the locations of all blocks of entries, and the segment files with
/// them.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    pub(crate) segments: BTreeMap<u32, SegmentUse>,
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
    /// Removes the locations of all log entries at and above the index `from`.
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

    /// Removes the segment files that contain only entries up to `through` from the log, but keeps
    /// the newest of these, at least `keep_bytes` in total. Returns `None` if there is nothing to
    /// remove.
    pub(crate) fn compact(&mut self, through: Index, keep_bytes: u64) -> Option<CompactionResult> {
        let mut segments: Vec<&SegmentUse> = self.segments.values().collect();
        segments.sort_by_key(|segment| segment.segment_seq);
        let last =
            segments.iter().rposition(|segment| self.can_begin_with_segment(segment, through))?;
        let (mut count, mut kept_bytes) = (last, 0);
        while kept_bytes < keep_bytes || !self.can_begin_with_segment(segments.get(count)?, through)
        {
            kept_bytes += segments.get(count.checked_sub(1)?)?.file.bytes;
            count -= 1;
        }
        let (free, rest) = segments.split_at(count);
        let first = rest.first().filter(|_| !free.is_empty())?;
        let (first_segment_seq, start) = (first.segment_seq, first.before);
        let numbers: Vec<u32> = free.iter().map(|segment| segment.file.number).collect();
        let free = numbers.iter().filter_map(|number| self.segments.remove(number));
        let free = free.map(SegmentUse::into_spare_segment).collect();
        self.blocks.retain(|block| !numbers.contains(&block.number));
        Some(CompactionResult { free, first_segment_seq, start })
    }

    /// Removes all entries from the log's index, and returns the segment files for reuse.
    pub(crate) fn clear(&mut self) -> Vec<SpareSegment> {
        self.blocks.clear();
        std::mem::take(&mut self.segments)
            .into_values()
            .map(SegmentUse::into_spare_segment)
            .collect()
    }

    /// Returns `true` if the log can begin with this segment once it is compacted up to `through`:
    /// the entry before the segment is not above `through` and still in an earlier segment, so no
    /// truncation in this segment or a later one went back over its beginning.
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
