//! Removes, replaces or erases WAL segment files or their ends, as a file system repair or an
//! operator's mistake might do while the server is stopped.
//!
//! The WAL promises to detect each such case, as long as nothing else is corrupt. It can do so
//! because every segment is referenced by another segment or counted in the file `NODE`, and
//! contains the identity of its data directory. The file `END` records how far the newest one reaches.

use bytes::Bytes;
use raftwright_core::{Index, Random};
use raftwright_log::inspect;

use super::file::File;
use super::mount::ROOT;
use super::{
    CorruptedPart, CorruptionKind, CorruptionRecord, DiskState, PAGE_BYTES, SimulatedDisk, lock,
};
use crate::world::random::choose;

impl SimulatedDisk {
    /// Zeroes, cuts off or reverts the end of the newest WAL segment, or the whole segment. The erased
    /// part includes the entry at index `recorded`. Returns `None` if that entry is not in the segment.
    pub(crate) fn erase_end_of_log(
        &self,
        recorded: Index,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        let mut state = lock(&self.0);
        let found = inspect(&state.durable_copy().into_disk(), &mut |_| {}).ok()?;
        let segment = found.segments.last().filter(|_| found.corruptions.is_empty())?;
        let holder = segment.blocks.iter().rposition(|block| {
            (block.first.0..block.first.0 + u64::from(block.count)).contains(&recorded.0)
        })?;
        let erased = &segment.blocks[random.below(holder as u64 + 1) as usize..];
        let changed = erased.iter().flat_map(|block| {
            block.truncate_from.into_iter().chain((block.count > 0).then_some(block.first))
        });
        let (offset, forgets) = match random.below(4) {
            0 => (0, Some(Index(1))),
            _ => (erased[0].offset as usize, changed.min()),
        };

        let name = segment.file.strip_prefix(ROOT).ok()?.to_string_lossy().into_owned();
        let number = *state.durable_names.get(&name)?;
        let file = state.files.get_mut(&number)?;
        let length = file.durable.length();
        let how = random.below(5);
        let later_pages = offset / PAGE_BYTES + 2..length / PAGE_BYTES;
        let older = later_pages
            .filter(|_| how < 2)
            .filter_map(|at| Some((at, file.random_older_version(at, random)?)));
        let older: Vec<_> = older.collect();
        if how == 4 {
            file.durable.truncate(offset);
        } else {
            file.durable.write(offset, &Bytes::from(vec![0; length - offset]));
        }
        for (at, page) in older {
            file.durable.replace_page(at, page);
        }
        file.drop_cache();
        let record = whole_segment_corruption(CorruptionKind::Erased, name);
        Some(CorruptionRecord { offset: offset as u64, forgets, ..record })
    }

    /// Removes a random WAL segment file. Returns `None` if no segment has been used yet.
    pub fn remove_random_segment(&self, random: &mut Random) -> Option<CorruptionRecord> {
        let mut state = lock(&self.0);
        let file = state.choose_used_segment(random)?;
        state.names.remove(&file);
        state.durable_names.remove(&file);
        Some(whole_segment_corruption(CorruptionKind::Gone, file))
    }

    /// Replaces a random WAL segment file with one from the disk `other`. Returns `None` if either
    /// disk has no used segment, or if the WAL could not detect the replacement.
    pub fn replace_random_segment(
        &self,
        other: &Self,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        let of_other = lock(&other.0).copy_random_segment(random)?;
        let newest = self.newest_segment_header();
        let mut state = lock(&self.0);
        let name = state.choose_used_segment(random)?;
        let present = state.durable_names.get(&name).and_then(|number| state.files.get(number))?;
        // Do not replace the newest segment with an earlier use of the same recycled file. The WAL
        // would look exactly as it did before that segment was started.
        let is_newest = |file| newest.as_ref().is_some_and(|header| is_file_of(file, &header[..]));
        if is_same_segment_use(present, &of_other) || is_newest(present) && is_newest(&of_other) {
            return None;
        }
        let number = state.next_file;
        state.next_file += 1;
        state.files.insert(number, of_other);
        state.names.insert(name.clone(), number);
        state.durable_names.insert(name.clone(), number);
        Some(whole_segment_corruption(CorruptionKind::Replaced, name))
    }
}

impl DiskState {
    /// Returns the name of a random WAL segment that is or was in use.
    ///
    /// A segment is skipped if its first use was interrupted before both copies of its header were
    /// written, because no file records its owner or its existence.
    fn choose_used_segment(&self, random: &mut Random) -> Option<String> {
        let is_used = |file: &u64| {
            let second = self.files.get(file).and_then(|file| file.durable.page(1));
            second.is_some_and(|page| page.to_full_page().iter().any(|byte| *byte != 0))
        };
        let segments = self.durable_names.iter();
        let segments: Vec<&String> = segments
            .filter(|(name, file)| name.ends_with(".seg") && is_used(file))
            .map(|(name, _)| name)
            .collect();
        choose(random, &segments).map(|name| (*name).clone())
    }

    /// Returns a copy of a random log segment of this disk.
    fn copy_random_segment(&self, random: &mut Random) -> Option<File> {
        let name = self.choose_used_segment(random)?;
        let original = self.files.get(self.durable_names.get(&name)?)?;
        let mut copy = original.durable_copy();
        copy.durable.clone_from(&original.durable);
        Some(copy)
    }
}

/// Returns `true` if either copy of the header is identical in both files, which means that they
/// are the same segment in the same use.
///
/// This can happen because the other disk may hold a segment that was copied from this one earlier.
/// Swapping it back would be undetectable, because an older version of the newest segment looks
/// complete.
fn is_same_segment_use(one: &File, other: &File) -> bool {
    let header = |file: &File, copy| file.durable.page(copy).map(|page| page.to_full_page());
    (0..2).any(|copy| header(one, copy) == header(other, copy))
}

/// Returns `true` if `file` has the same data directory incarnation (bytes 48..64) and file number
/// (bytes 88..92) as the segment header `header`.
fn is_file_of(file: &File, header: &[u8]) -> bool {
    let own = file.durable.page(0).map(|page| page.to_full_page());
    own.is_some_and(|own| own[48..64] == header[48..64] && own[88..92] == header[88..92])
}

/// Creates the record of a log segment that was removed or replaced as a whole.
const fn whole_segment_corruption(kind: CorruptionKind, file: String) -> CorruptionRecord {
    let part = CorruptedPart::WholeSegment;
    CorruptionRecord { kind, part, file, offset: 0, missed: None, forgets: None }
}
