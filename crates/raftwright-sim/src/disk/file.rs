//! A simulated file: its contents as read, its contents on the disk, and unsynced writes.

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_core::Random;

use super::pages::{FilePages, PAGE_BYTES, Page};
use crate::world::random::choose;

/// Unit that a disk writes as a whole or not at all, in bytes, unless the power fails just then.
pub const SECTOR_BYTES: usize = 512;

/// Highest number of writes that wait for a sync; beyond it the machine writes some back by itself.
const UNSYNCED_MAX: usize = 64;

/// Highest number of earlier page versions that are kept.
const OLDER_MAX: usize = 64;

/// A file of a simulated disk: cached contents, durable contents, and unsynced writes.
#[derive(Debug, Default)]
pub(super) struct File {
    /// Contents as seen by reads.
    pub(super) cache: FilePages,
    /// Contents on the disk, which survive a power cut.
    pub(super) durable: FilePages,
    unsynced: Vec<(usize, Bytes)>,
    /// Earlier versions of pages, with their page numbers, oldest first.
    older: VecDeque<(usize, Page)>,
}

impl File {
    /// Returns a copy of the simulated file with only the contents that are on the disk. The copy
    /// never suffers a power cut, so only its cache is filled.
    pub(super) fn durable_copy(&self) -> Self {
        Self::with_contents(self.durable.clone())
    }

    /// Creates a simulated file with these contents in the cache.
    pub(super) fn with_contents(cache: FilePages) -> Self {
        Self { cache, ..Self::default() }
    }

    /// Writes bytes to the cache of a simulated file. If too many writes are unsynced, one reaches
    /// the disk.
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

    /// Writes a random part of the unsynced data to the disk, in any order; the rest is lost.
    pub(super) fn write_back_random_part(&mut self, random: &mut Random) {
        let (mode, sectors) = (random.below(4), if random.below(2) == 0 { 8 } else { 1 });
        for (offset, bytes) in std::mem::take(&mut self.unsynced) {
            // The file may grow without the data written there: it then has zeros in its place.
            if random.below(2) == 0 {
                self.durable.extend_to(offset + bytes.len());
            }
            self.keep_older_versions(offset, bytes.len());
            let mut at = 0;
            while at < bytes.len() {
                // Up to the next boundary on the disk.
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

    /// Applies a power cut to a file: a random part of the unsynced data survives, and the sector
    /// that was being written may contain garbage. Returns `true` if it does.
    pub(super) fn apply_power_cut(&mut self, random: &mut Random) -> bool {
        let torn = self.choose_torn_sector(random);
        let has_garbage = torn.is_some();
        self.write_back_random_part(random);
        if let Some((offset, garbage)) = torn {
            // The intended data was never on the disk, so it is no older version either.
            self.durable.write(offset, &garbage.into());
        }
        self.drop_cache();
        has_garbage
    }

    /// Chooses the sector that is torn by a power cut, and the garbage that it contains afterwards.
    fn choose_torn_sector(&self, random: &mut Random) -> Option<(usize, Vec<u8>)> {
        let torn = !self.unsynced.is_empty() && random.below(2) == 0;
        let (offset, bytes) = torn.then(|| choose(random, &self.unsynced))??;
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

    /// Returns a random earlier version of a page, if the page ever had other contents.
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

    /// Keeps the present contents of the pages in this range, so that a fault can bring them back
    /// later.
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

    /// Returns the position of the unsynced write that must reach the disk first if the one at `at`
    /// is to reach it: overlapping writes stay in order. It is `at` if no earlier write overlaps.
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
