//! A file on a simulated disk. It tracks what reads see, what is durable, and the unsynced writes
//! that make up the difference.

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_core::Random;

use super::pages::{FilePages, PAGE_BYTES, Page};
use crate::world::random::choose;

/// Size of a sector in bytes. A disk writes a sector atomically, unless the power fails during that
/// write.
pub const SECTOR_BYTES: usize = 512;

/// The maximum number of unsynced writes per file. Beyond this, the simulated kernel writes some
/// back without waiting for an fsync.
const UNSYNCED_MAX: usize = 64;

/// The maximum number of old page versions that a file keeps for stale-page faults.
const OLDER_MAX: usize = 64;

/// A file of a simulated disk: cached contents, durable contents, and unsynced writes.
#[derive(Debug, Default)]
pub(super) struct File {
    /// Contents as seen by reads.
    pub(super) cache: FilePages,
    /// Contents on the disk, which survive a power cut.
    pub(super) durable: FilePages,
    /// Writes since the last fsync, as `(offset, bytes)`, oldest first.
    unsynced: Vec<(usize, Bytes)>,
    /// Earlier versions of pages, with their page numbers, oldest first.
    older: VecDeque<(usize, Page)>,
}

impl File {
    /// Returns a copy of the file that contains only its durable contents. The copy never
    /// experiences a power cut, so only its cache is filled.
    pub(super) fn durable_copy(&self) -> Self {
        Self::with_contents(self.durable.clone())
    }

    /// Creates a simulated file with these contents in the cache.
    pub(super) fn with_contents(cache: FilePages) -> Self {
        Self { cache, ..Self::default() }
    }

    /// Writes bytes to the cache. If there are too many unsynced writes, makes a random one
    /// durable.
    pub(super) fn write(&mut self, offset: usize, bytes: Bytes, random: &mut Random) {
        self.cache.write(offset, &bytes);
        self.unsynced.push((offset, bytes));
        if self.unsynced.len() > UNSYNCED_MAX {
            let at =
                self.first_overlapping_write(random.below(self.unsynced.len() as u64) as usize);
            let (offset, bytes) = self.unsynced.remove(at);
            self.write_to_disk(offset, &bytes);
        }
    }

    /// Drops the last unsynced write of a file, because a fault misdirects it to another place.
    pub(super) fn drop_last_write(&mut self) {
        self.unsynced.pop();
    }

    /// Makes all writes to the simulated file durable.
    pub(super) fn sync(&mut self) {
        for (offset, bytes) in std::mem::take(&mut self.unsynced) {
            self.write_to_disk(offset, &bytes);
        }
        self.durable.extend_to(self.cache.length());
    }

    /// Makes a random subset of the unsynced sectors or pages durable, and discards the other
    /// unsynced data.
    pub(super) fn write_back_random_part(&mut self, random: &mut Random) {
        let mode = random.below(4);
        let sectors = if random.below(2) == 0 { 8 } else { 1 };
        for (offset, bytes) in std::mem::take(&mut self.unsynced) {
            // The file's new length may become durable without its data, which then reads as zeros.
            if random.below(2) == 0 {
                self.durable.extend_to(offset + bytes.len());
            }
            self.keep_older_versions(offset, bytes.len());
            let mut at = 0;
            while at < bytes.len() {
                // Decide separately for each sector or page that the write covers.
                let unit = sectors * SECTOR_BYTES;
                let next = ((offset + at) / unit + 1) * unit - offset;
                let end = next.min(bytes.len());
                let survives = match mode {
                    0 => false,
                    1 => true,
                    _ => random.below(2) == 0,
                };
                if survives {
                    self.durable.write(offset + at, &bytes.slice(at..end));
                }
                at = end;
            }
        }
    }

    /// Applies a power cut to the file. A random part of the unsynced data survives, and one sector
    /// that was being written may contain garbage. Returns `true` if there is such a sector.
    pub(super) fn apply_power_cut(&mut self, random: &mut Random) -> bool {
        let torn = self.choose_torn_sector(random);
        let has_garbage = torn.is_some();
        self.write_back_random_part(random);
        if let Some((offset, garbage)) = torn {
            // Bypass `write_to_disk`: the intended data was never durable, so it must not be kept
            // as an older version.
            self.durable.write(offset, &garbage.into());
        }
        self.drop_cache();
        has_garbage
    }

    /// Decides whether a power cut tears a sector. If so, returns the offset and the garbage to
    /// write there.
    fn choose_torn_sector(&self, random: &mut Random) -> Option<(usize, Vec<u8>)> {
        if self.unsynced.is_empty() || random.below(2) != 0 {
            return None;
        }
        let (offset, bytes) = choose(random, &self.unsynced)?;
        let end = offset + bytes.len();
        let sectors = offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES);
        let sector = sectors.start + random.below(sectors.len() as u64) as usize;
        let begin = (sector * SECTOR_BYTES).max(*offset);
        let end = ((sector + 1) * SECTOR_BYTES).min(end);
        Some((begin, (begin..end).map(|_| random.next_u64() as u8).collect()))
    }

    /// Drops the cached contents of a file, so that reads return what is on the disk.
    pub(super) fn drop_cache(&mut self) {
        self.unsynced.clear();
        self.cache.clone_from(&self.durable);
    }

    /// Drops a page from the cache, so that the next read gets it from the disk. Does nothing while
    /// a write to the page is unsynced.
    pub(super) fn evict_page(&mut self, number: usize) {
        let page = number * PAGE_BYTES..(number + 1) * PAGE_BYTES;
        let waits = |(offset, bytes): &(usize, Bytes)| {
            *offset < page.end && page.start < offset + bytes.len()
        };
        if !self.unsynced.iter().any(waits)
            && let Some(durable) = self.durable.page(number)
        {
            self.cache.replace_page(number, durable.clone());
        }
    }

    /// Returns a random earlier version of a page that differs from its current contents, if one
    /// was kept.
    pub(super) fn random_older_version(&self, number: usize, random: &mut Random) -> Option<Page> {
        let now = self.durable.page(number)?;
        let versions = self.older.iter().filter(|(of, page)| *of == number && page != now);
        let versions: Vec<&Page> = versions.map(|(_, page)| page).collect();
        choose(random, &versions).map(|page| Page::clone(page))
    }

    /// Makes one write durable, and keeps the earlier versions of its pages.
    pub(super) fn write_to_disk(&mut self, offset: usize, bytes: &Bytes) {
        self.keep_older_versions(offset, bytes.len());
        self.durable.write(offset, bytes);
    }

    /// Saves the current contents of the pages in this range, so that a stale-page fault can
    /// restore them later.
    fn keep_older_versions(&mut self, offset: usize, length: usize) {
        for number in offset / PAGE_BYTES..(offset + length).div_ceil(PAGE_BYTES) {
            if let Some(page) = self.durable.page(number) {
                self.older.push_back((number, page.clone()));
            }
        }
        while self.older.len() > OLDER_MAX {
            self.older.pop_front();
        }
    }

    /// Returns the position of an unsynced write that can be made durable without reordering
    /// overlapping writes. That is `at` itself, unless an earlier write overlaps it.
    fn first_overlapping_write(&self, mut at: usize) -> usize {
        let overlap =
            |a: &(usize, Bytes), b: &(usize, Bytes)| a.0 < b.0 + b.1.len() && b.0 < a.0 + a.1.len();
        for earlier in (0..at).rev() {
            if overlap(&self.unsynced[earlier], &self.unsynced[at]) {
                at = earlier;
            }
        }
        at
    }
}
