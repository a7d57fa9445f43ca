//! Damage to whole files, as caused by a file system repair or an operator's mistake while the
//! server is stopped. The log promises to detect each case as long as nothing else is damaged:
//! every segment is named by another one or counted in `NODE`, and contains the identity of its
//! owner.

use raftwright_core::Random;

use super::file::File;
use super::{DamageKind, DamageRecord, DamagedPart, DiskState, SimulatedDisk, lock};
use crate::world::random::choose;

impl SimulatedDisk {
    /// Removes a random segment file of the log from the simulated disk.
    pub fn remove_random_segment(&self, random: &mut Random) -> Option<DamageRecord> {
        let mut state = lock(&self.0);
        let file = state.choose_used_segment(random)?;
        state.names.remove(&file);
        state.durable_names.remove(&file);
        Some(whole_segment_damage(DamageKind::Gone, file))
    }

    /// Replaces a random segment file of the log by one from the disk `other`.
    pub fn replace_random_segment(
        &self,
        other: &Self,
        random: &mut Random,
    ) -> Option<DamageRecord> {
        let of_other = lock(&other.0).copy_random_segment(random)?;
        let newest = self.newest_segment_header();
        let mut state = lock(&self.0);
        let name = state.choose_used_segment(random)?;
        let present = state.durable_names.get(&name).and_then(|number| state.files.get(number))?;
        // With an earlier use of its newest segment, a log looks as it did before that segment began.
        let is_newest = |file| newest.as_ref().is_some_and(|header| is_file_of(file, &header[..]));
        if is_same_segment_use(present, &of_other) || is_newest(present) && is_newest(&of_other) {
            return None;
        }
        let number = state.next_file;
        state.next_file += 1;
        state.files.insert(number, of_other);
        state.names.insert(name.clone(), number);
        state.durable_names.insert(name.clone(), number);
        Some(whole_segment_damage(DamageKind::Replaced, name))
    }
}

impl DiskState {
    /// Returns the name of a random log segment that is or was in use. Excludes a segment whose
    /// first use ended before both copies of its header were written, because no file records its
    /// owner or its existence.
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

/// Returns `true` if both files are the same log segment in the same use, according to one copy of
/// the header. Another disk may return a segment that it got from this one: an older version of the
/// newest segment looks complete.
fn is_same_segment_use(one: &File, other: &File) -> bool {
    let header = |file: &File, copy| file.durable.page(copy).map(|page| page.to_full_page());
    (0..2).any(|copy| header(one, copy) == header(other, copy))
}

/// Returns `true` if a segment has the data directory and the file number that this header names. The
/// offsets are those in the description of the format.
fn is_file_of(file: &File, header: &[u8]) -> bool {
    let own = file.durable.page(0).map(|page| page.to_full_page());
    own.is_some_and(|own| own[48..64] == header[48..64] && own[88..92] == header[88..92])
}

/// Creates the record of a log segment that was removed or replaced as a whole.
const fn whole_segment_damage(kind: DamageKind, file: String) -> DamageRecord {
    let part = DamagedPart::WholeSegment;
    DamageRecord { kind, part, file, offset: 0, missed: None, forgets: None }
}
