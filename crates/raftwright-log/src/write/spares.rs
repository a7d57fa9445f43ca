//! Spare segments: a helper makes them ahead of need, and the writer takes them. This module also
//! contains the state that the writer, the readers and the helper share.

use std::io;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::disk::budget::{DiskBudget, DiskUsage, Space};
use crate::disk::{Disk, DiskFile, FillCallback, remove_file_if_exists};
use crate::error::{SpareSegmentError, is_full};
use crate::format::sector::{SECTOR_BYTES, Sector, classify_sectors};
use crate::format::segment::{
    DATA_OFFSET, HeaderCopy, PAGE_BYTES, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SegmentFile,
    SegmentHeader, WAL_DIR, segment_name,
};
use crate::write::catalog::Catalog;

#[cfg(test)]
mod tests;

/// Space at a segment's end that only an ATTEST and a SEAL block may use, in bytes.
pub(crate) const RESERVED_BYTES: u64 = 2 * PAGE_BYTES as u64;
/// Smallest segment that is only allocated when it is late, in bytes. Each sync there also writes the journal of the
/// file system. A young log has small segments, which any short burst makes late, and a quiet server stays in them for hours.
const ALLOCATED_BYTES_MIN: u64 = 32 << 20;
/// Bytes of a reused segment that a start examines at once.
const ERASE_BYTES: u64 = 1024 * 1024;

/// Options for opening a log.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Size of the first segment in bytes: a power of two, at least 32 KiB.
    pub segment_bytes_start: u64,
    /// Size up to which segments double, in bytes; only an entry that does not fit gets a larger
    /// one.
    pub segment_bytes_max: u64,
    /// Number of spare segments that the helper keeps ready.
    pub spares: usize,
    /// Seed for repeatable salts and nonces: a different one for each start, or `None`.
    pub seed: Option<u64>,
}

impl Default for Options {
    fn default() -> Self {
        Self { segment_bytes_start: 1 << 20, segment_bytes_max: 64 << 20, spares: 2, seed: None }
    }
}

impl Options {
    pub(crate) fn validate(&self) {
        let sizes = [self.segment_bytes_start, self.segment_bytes_max];
        assert!(sizes.iter().all(|s| s.is_power_of_two()), "segment sizes are powers of two");
        assert!(
            SEGMENT_BYTES_MIN <= sizes[0] && sizes[0] <= sizes[1],
            "segment sizes from 32 KiB up"
        );
        assert!(sizes[1] <= SEGMENT_BYTES_MAX, "segment sizes up to 4 GiB");
    }
}

/// Creates segment files for the log ahead of need, on any thread that may block on the disk.
#[derive(Clone, Debug)]
pub struct SpareMaker {
    pub(crate) shared: Arc<SharedLogState>,
}

impl SpareMaker {
    /// Returns the size of the segment file to create now, if the log needs another spare one.
    #[must_use]
    pub fn needed_spare_bytes(&self) -> Option<u64> {
        let pool = self.shared.pool();
        let wanted = pool.wanted_bytes();
        let ready = pool.spares.iter().filter(|spare| spare.file.bytes >= wanted);
        (ready.count() < pool.options.spares).then_some(wanted)
    }

    /// Adapts the log to the free space of its disk: limits the size of new segments, and removes the spares that the
    /// log does not need soon. Blocks on the disk.
    pub fn fit_to_disk(&self, free: Space) {
        let surplus = {
            let mut pool = self.shared.pool();
            let free = free.plus(pool.free_bytes());
            let usage = DiskUsage { free, log_bytes: pool.log_bytes, ..DiskUsage::default() };
            pool.fitting_bytes = Some(1 << DiskBudget::of(usage).log_segment.max(1).ilog2());
            pool.take_surplus()
        };
        for spare in surplus {
            // Best effort, and not synced: the next start finds a file that has stayed, and takes it for a spare.
            drop(self.shared.disk.remove(&segment_name(spare.file.number)));
        }
    }

    /// Creates a spare segment file of at least `bytes` for the log. Blocks on the disk.
    pub fn make(&self, bytes: u64) -> Result<(), SpareSegmentError> {
        let _one_at_a_time = self.shared.lock_making();
        self.shared.make_spare(bytes.next_power_of_two().max(SEGMENT_BYTES_MIN), None)
    }

    /// Like `make`, but in small steps, because every sync of any log on this disk waits for the zeros written before
    /// it. Between steps `pause` sleeps for some milliseconds, or returns `false` to give up.
    ///
    /// Once the log fills up faster than the new segment, or waits for it, there are no more pauses, and the rest of
    /// a large segment is only allocated. Zeros would take half of a disk that is busy already.
    pub fn make_slowly(
        &self,
        bytes: u64,
        pause: &mut dyn FnMut() -> bool,
    ) -> Result<(), SpareSegmentError> {
        let _one_at_a_time = self.shared.lock_making();
        let bytes = bytes.next_power_of_two().max(SEGMENT_BYTES_MIN);
        let free = self.free_bytes();
        let mut pace = |filled: u64| {
            // The segment is on time if it is complete when half of the free space is used up.
            let used = free.saturating_sub(self.free_bytes());
            let is_late =
                u128::from(2 * used) * u128::from(bytes) > u128::from(filled) * u128::from(free);
            let is_awaited = self.shared.waits.load(Ordering::Relaxed);
            if is_late || is_awaited {
                let is_large = bytes >= ALLOCATED_BYTES_MIN;
                return Ok(if is_large {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                });
            }
            if filled == bytes || pause() {
                return Ok(ControlFlow::Continue(()));
            }
            Err(io::Error::new(io::ErrorKind::Interrupted, "the log is closed"))
        };
        self.shared.make_spare(bytes, Some(&mut pace))
    }

    /// Returns the log bytes that can be written without new space on the disk.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.shared.pool().free_bytes()
    }

    /// Returns the disk space that the log uses, in bytes: whole pages, however little they
    /// contain.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.shared.pool().log_bytes
    }
}

/// A segment file that the log does not use at present and may reuse.
#[derive(Clone, Debug)]
pub(crate) struct SpareSegment {
    pub(crate) file: SegmentFile,
    pub(crate) recycled: bool,
    /// Offset of the header copy that may be torn on the disk, if there is one.
    pub(crate) torn: Option<u64>,
}

impl SpareSegment {
    /// Makes both copies of the header sound before anything else is written to the segment.
    /// Otherwise the next header could tear the other copy while this one is still torn. It could
    /// also be torn itself in exactly the sectors that complete the old header, which would then
    /// describe blocks that are no longer its own.
    ///
    /// The first copy is filled with zeros, or the second one is made equal to the first. If this
    /// write is lost behind the cache too, the next start can tell from the contents which copy to
    /// mend (R12).
    pub(crate) fn repair_header(&self) -> io::Result<()> {
        let file = &self.file.file;
        match self.torn {
            None => return Ok(()),
            Some(0) => file.write_at(&[&[0; PAGE_BYTES]], 0)?,
            Some(second_at) => {
                let mut page = [0; PAGE_BYTES];
                file.read_at(&mut page, 0)?;
                let HeaderCopy::Valid(header) = SegmentHeader::decode(&page, 0) else {
                    let what = "the first copy of the header is gone since it was read";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, what));
                };
                file.write_at(&[&header.encode(second_at)], second_at)?;
            }
        }
        file.sync_data()
    }

    /// Erases old corrupt pages, which would look like a corrupt last write if the log ended just before them. A start
    /// needs this, because it often reuses a segment whose log ended at nearly the same offset.
    pub(crate) fn erase_unknown_sectors(&self) -> io::Result<()> {
        if !self.recycled {
            return Ok(());
        }
        let file = &self.file.file;
        let mut has_erased = false;
        for offset in (DATA_OFFSET..self.file.bytes).step_by(ERASE_BYTES as usize) {
            let mut chunk = vec![0; ERASE_BYTES.min(self.file.bytes - offset) as usize];
            file.read_at(&mut chunk, offset)?;
            // The salt decides only between the other two classes.
            let sectors = classify_sectors(&chunk, offset, 0);
            if let Some(last) = sectors.iter().rposition(|sector| *sector == Sector::Unknown) {
                let zeros = vec![0; ((last + 1) * SECTOR_BYTES).next_multiple_of(PAGE_BYTES)];
                file.write_at(&[&zeros], offset)?;
                has_erased = true;
            }
        }
        if has_erased { file.sync_data() } else { Ok(()) }
    }
}

/// The spare segment files of the log, and the free space in the segment that is being written.
#[derive(Debug, Default)]
pub(crate) struct SparePool {
    pub(crate) spares: Vec<SpareSegment>,
    pub(crate) options: Options,
    /// Size of the segment that is being written; zero before there is one.
    pub(crate) segment_bytes: u64,
    /// Largest segment for which the disk is large enough; `None` until [`SpareMaker::fit_to_disk`] is called.
    pub(crate) fitting_bytes: Option<u64>,
    /// See [`LogWriter::expect_growth`](crate::LogWriter::expect_growth).
    pub(crate) expected_bytes: u64,
    /// Numbers of the spares that a start would still take for a part of the log, because no header records their
    /// compaction yet.
    pub(crate) unrecorded: Vec<u32>,
    /// Number of the next segment file.
    pub(crate) next_number: u32,
    /// Bytes left in the segment that is being written.
    pub(crate) room: u64,
    /// Disk space that the log uses, in bytes.
    pub(crate) log_bytes: u64,
}

impl SparePool {
    /// Returns the size of the new segment file that follows one of `bytes` bytes: sizes double up
    /// to a limit.
    pub(crate) fn next_segment_bytes(&self, bytes: u64) -> u64 {
        let fitting = bytes.saturating_mul(2).min(self.fitting_bytes.unwrap_or(u64::MAX));
        fitting.clamp(self.options.segment_bytes_start, self.options.segment_bytes_max)
    }

    fn wanted_bytes(&self) -> u64 {
        self.next_segment_bytes(self.segment_bytes)
    }

    /// Returns the numbers of the spares that the log does not need soon. One always stays, because a start needs it.
    fn surplus(&self) -> Vec<u32> {
        if self.fitting_bytes.is_none() {
            return Vec::new();
        }
        let wanted = self.wanted_bytes();
        // Twice the usual number, so that a steady load neither makes nor removes segments.
        let allowed = self.expected_bytes.saturating_add(2 * self.options.spares as u64 * wanted);
        let mut files: Vec<&SegmentFile> = self.spares.iter().map(|spare| &spare.file).collect();
        files.sort_by_key(|file| {
            // A start cannot use an unrecorded one.
            let is_unrecorded = self.unrecorded.contains(&file.number);
            (is_unrecorded, file.bytes < wanted, file.bytes.abs_diff(wanted))
        });
        let mut kept = 0;
        let is_surplus = |file: &&SegmentFile| {
            let is_kept = kept == 0 || kept + file.bytes <= allowed;
            kept += if is_kept { file.bytes } else { 0 };
            !is_kept
        };
        files.into_iter().filter(is_surplus).map(|file| file.number).collect()
    }

    fn take_surplus(&mut self) -> Vec<SpareSegment> {
        let mut numbers = self.surplus();
        numbers.retain(|number| !self.unrecorded.contains(number));
        self.spares.extract_if(.., |spare| numbers.contains(&spare.file.number)).collect()
    }

    /// Returns `true` if a new segment would free space: it takes one spare, and its header lets others be removed.
    pub(crate) fn awaits_header(&self) -> bool {
        self.surplus().iter().filter(|number| self.unrecorded.contains(number)).count() > 1
    }

    /// Takes a spare segment file of at least `least` bytes: the smallest one with at least
    /// `wanted` bytes, otherwise the largest.
    pub(crate) fn take(&mut self, least: u64, wanted: u64) -> Option<SpareSegment> {
        let sizes = self.spares.iter().enumerate().map(|(at, spare)| (spare.file.bytes, at));
        let fitting = sizes.filter(|(bytes, _)| *bytes >= least);
        let whole = fitting.clone().filter(|(bytes, _)| *bytes >= wanted);
        let (_, at) = whole.min().or_else(|| fitting.max())?;
        Some(self.spares.remove(at))
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.room + self.spares.iter().map(|spare| capacity(spare.file.bytes)).sum::<u64>()
    }
}

/// State of the log that its writer, its readers and the thread for new segment files share. Its
/// locks are held for look-ups only, never during a disk operation, except for `making`, which is
/// held while a segment file is created.
#[derive(Debug)]
pub(crate) struct SharedLogState {
    pub(crate) disk: Arc<dyn Disk>,
    pool: Mutex<SparePool>,
    making: Mutex<()>,
    /// `true` while the writer waits for a segment that is being made.
    waits: AtomicBool,
    catalog: RwLock<Catalog>,
}

impl SharedLogState {
    pub(crate) fn new(disk: Arc<dyn Disk>, pool: SparePool, catalog: Catalog) -> Self {
        let (pool, catalog) = (Mutex::new(pool), RwLock::new(catalog));
        Self { disk, pool, making: Mutex::new(()), waits: AtomicBool::new(false), catalog }
    }

    // A panic while a lock is held leaves nothing half done: each change is a single step.
    pub(crate) fn pool(&self) -> MutexGuard<'_, SparePool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn catalog(&self) -> RwLockReadGuard<'_, Catalog> {
        self.catalog.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn catalog_mut(&self) -> RwLockWriteGuard<'_, Catalog> {
        self.catalog.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the creation of segment files, because only one is created at a time.
    fn lock_making(&self) -> MutexGuard<'_, ()> {
        self.making.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a spare segment file for the log; creates one if there is none.
    pub(crate) fn take_spare(
        &self,
        least: u64,
        wanted: u64,
    ) -> Result<SpareSegment, SpareSegmentError> {
        if let Some(spare) = self.pool().take(least, wanted) {
            return Ok(spare);
        }
        // The helper may be making a segment slowly.
        self.waits.store(true, Ordering::Relaxed);
        let _one_at_a_time = self.lock_making();
        self.waits.store(false, Ordering::Relaxed);
        loop {
            if let Some(spare) = self.pool().take(least, wanted) {
                return Ok(spare);
            }
            match self.make_spare(wanted.max(least), None) {
                // A smaller one may still fit on a disk that is nearly full.
                Err(SpareSegmentError::NoSpace { .. }) if wanted > least => {
                    self.make_spare(least, None)?
                }
                made => made?,
            }
        }
    }

    /// Creates a segment file filled with zeros and adds it to the spares. Its size and name are
    /// durable before the log uses it, so that later writes change neither. The caller holds
    /// [`Self::lock_making`].
    fn make_spare(
        &self,
        bytes: u64,
        pace: Option<FillCallback<'_>>,
    ) -> Result<(), SpareSegmentError> {
        let number = self.pool().next_number;
        let file = match self.fill_with_zeros(number, bytes, pace) {
            Ok(file) => file,
            Err(error) => {
                let path = self.disk.path(&segment_name(number));
                // Best effort: it is removed again before the next attempt.
                drop(self.disk.remove(&temporary_name(number)));
                return Err(match is_full(&error) {
                    true => SpareSegmentError::NoSpace { path, bytes },
                    false => SpareSegmentError::Io { path, source: error },
                });
            }
        };
        let mut pool = self.pool();
        pool.next_number = number + 1;
        let file = SegmentFile { number, file, bytes };
        pool.spares.push(SpareSegment { file, recycled: false, torn: None });
        Ok(())
    }

    fn fill_with_zeros(
        &self,
        number: u32,
        bytes: u64,
        pace: Option<FillCallback<'_>>,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let temporary = temporary_name(number);
        remove_file_if_exists(&*self.disk, &temporary)?;
        let file = self.disk.create(&temporary)?;
        match pace {
            Some(pace) => file.fill_with_zeros_slowly(bytes, pace)?,
            None => file.fill_with_zeros(bytes)?,
        }
        file.sync_all()?;
        self.disk.rename(&temporary, &segment_name(number))?;
        self.disk.sync_dir(WAL_DIR)?;
        Ok(file)
    }
}

/// Returns the space for log blocks in a segment file of this size, in bytes.
pub(crate) fn capacity(segment_bytes: u64) -> u64 {
    segment_bytes.saturating_sub(DATA_OFFSET + RESERVED_BYTES)
}

/// Returns the size of the smallest segment file that holds a log block of this size.
pub(crate) fn segment_bytes_for_block(block: u64) -> u64 {
    (block + DATA_OFFSET + RESERVED_BYTES).next_power_of_two().max(SEGMENT_BYTES_MIN)
}

fn temporary_name(number: u32) -> String {
    format!("{WAL_DIR}/{number:02}.tmp")
}
