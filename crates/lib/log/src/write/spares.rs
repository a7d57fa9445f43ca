//! Manages *spares*: segment files that are ready for the log to use.
//!
//! A background thread preallocates segment files through [`SpareMaker`], so that a full disk is
//! noticed before a write needs the space. When the current segment is full, the writer takes a
//! spare. If there is none, the writer has to create one and wait.
//!
//! New files are not filled with zeros, because that would double the bytes that a growing log
//! writes. The price is that an fsync in a new file also writes file system metadata. Files that
//! log compaction frees are therefore recycled as spares, and a log of a steady size needs no new
//! files.
//!
//! With the default options, two spares are kept ready. A restart needs one, so it still works if
//! the disk fills up just after the writer has taken the other. Segment sizes double from 1 MiB to
//! 8 MiB. A large log gets larger segments of up to 64 MiB, and a small disk gets smaller ones (see
//! [`SpareMaker::fit_to_disk`]).
//!
//! This module also contains [`SharedLogState`], which the writer, the readers and the background
//! thread share.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::dir::end::LogEnd;
use crate::disk::budget::{DiskBudget, DiskUsage, Space};
use crate::disk::{Disk, DiskFile, remove_file_if_exists};
use crate::error::{SpareSegmentError, is_full};
use crate::format::sector::{SECTOR_BYTES, Sector, classify_sectors};
use crate::format::segment::{
    DATA_OFFSET, HeaderCopy, PAGE_BYTES, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SegmentFile,
    SegmentHeader, WAL_DIR, segment_name,
};
use crate::write::catalog::Catalog;

#[cfg(test)]
mod tests;

/// Bytes at the end of a segment that are reserved for one ATTEST block and one SEAL block.
pub(crate) const RESERVED_BYTES: u64 = 2 * PAGE_BYTES as u64;
/// Segments grow beyond this many bytes only up to a quarter of the log's size. Disk space is freed
/// in whole segments, so a small log needs small ones. A large log needs large ones, because each
/// segment keeps a file open.
const USUAL_SEGMENT_BYTES: u64 = 8 << 20;
/// Size of the chunks in which startup checks a recycled file for corrupt sectors, in bytes.
const ERASE_BYTES: u64 = 1024 * 1024;

/// Options for opening a log.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Size of the first segment in bytes: a power of two, at least 32 KiB.
    pub segment_bytes_start: u64,
    /// Size up to which segments can grow, in bytes: a power of two, at most 4 GiB. A segment is
    /// larger only if a single entry requires it.
    pub segment_bytes_max: u64,
    /// Number of spare (preallocated) segment files to keep ready.
    pub spares: usize,
    /// Seed that makes salts and nonces deterministic. It must be different for each startup. With
    /// `None`, they are random.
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
        assert!(sizes.iter().all(|s| s.is_power_of_two()), "segment sizes must be powers of two");
        assert!(
            SEGMENT_BYTES_MIN <= sizes[0] && sizes[0] <= sizes[1],
            "segment_bytes_start must be between 32 KiB and segment_bytes_max"
        );
        assert!(sizes[1] <= SEGMENT_BYTES_MAX, "segment_bytes_max must be at most 4 GiB");
    }
}

/// Preallocates segment files (*spares*), so that the log writer does not have to wait for them.
/// Use it from a thread that may block on disk I/O.
#[derive(Clone, Debug)]
pub struct SpareMaker {
    pub(crate) shared: Arc<SharedLogState>,
}

impl SpareMaker {
    /// Returns the size of the spare to create now, or `None` if the log has enough spares.
    #[must_use]
    pub fn needed_spare_bytes(&self) -> Option<u64> {
        let pool = self.shared.pool();
        (pool.ready_spares() < pool.options.spares).then(|| pool.wanted_bytes())
    }

    /// Adapts the log to the free space on its disk: limits the size of new segments, and removes
    /// the spares that the log will not need soon. Blocks on disk I/O.
    pub fn fit_to_disk(&self, free: Space) {
        // `free` was measured while the stale spares still existed.
        let free = free.plus(self.free_bytes());
        // If a file survives, `has_stale_files` reports it.
        let _removed = self.remove_stale();
        let surplus = {
            let mut pool = self.shared.pool();
            let usage = DiskUsage { free, log_bytes: pool.log_bytes, ..DiskUsage::default() };
            pool.fitting_bytes = Some(1 << DiskBudget::of(usage).log_segment.max(1).ilog2());
            pool.take_surplus()
        };
        for spare in surplus {
            // Best effort, and without an fsync. If the file survives, the next startup treats it
            // as a spare.
            let _removed = self.shared.disk.remove(&segment_name(spare.file.number));
        }
    }

    /// Creates a spare of at least `bytes` bytes. Blocks on disk I/O.
    pub fn make(&self, bytes: u64) -> Result<(), SpareSegmentError> {
        let _guard = self.shared.lock_making();
        self.shared.make_spare(bytes.next_power_of_two().max(SEGMENT_BYTES_MIN))
    }

    /// Returns the number of bytes that the log can grow by without needing more disk space.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.shared.pool().free_bytes()
    }

    /// Returns the disk space that the log uses, in bytes. Partly filled pages count in full.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.shared.pool().log_bytes
    }
}

/// A segment file that is not currently part of the log and is ready for use.
#[derive(Clone, Debug)]
pub(crate) struct SpareSegment {
    pub(crate) file: SegmentFile,
    pub(crate) recycled: bool,
    /// Offset of the header copy that may be torn on the disk, if there is one.
    pub(crate) torn: Option<u64>,
}

impl SpareSegment {
    /// Repairs the header copy that may be torn on disk. This must happen before anything else is
    /// written to the file, for two reasons:
    ///
    /// - A crash while writing the next header could tear the other copy, and leave both torn.
    /// - A torn write of the next header could happen to fill in exactly the sectors that make the
    ///   old header valid again. The old header would then describe blocks that are not its own.
    ///
    /// Copy 0 is repaired by zeroing it, and copy 1 by rewriting it from copy 0. If this write also
    /// reaches only the page cache, the next startup can tell from the contents which copy to
    /// repair (rule R12 in `docs/learn/paper-to-code.md`).
    pub(crate) fn repair_header(&self) -> io::Result<()> {
        let file = &self.file.file;
        match self.torn {
            None => return Ok(()),
            Some(0) => file.write_at(&[&[0; PAGE_BYTES]], 0)?,
            Some(second_at) => {
                let mut page = [0; PAGE_BYTES];
                file.read_at(&mut page, 0)?;
                let HeaderCopy::Valid(header) = SegmentHeader::decode(&page, 0) else {
                    let what = "the first copy of the segment's header is no longer valid";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, what));
                };
                file.write_at(&[&header.encode(second_at)], second_at)?;
            }
        }
        file.sync_data()
    }

    /// Overwrites the corrupt sectors in a recycled file with zeros.
    ///
    /// If the log later ended just before such a sector, recovery would mistake it for a corrupt
    /// last write. This is likely after a startup, which often reuses a file whose log ended at
    /// nearly the same offset.
    pub(crate) fn erase_unknown_sectors(&self) -> io::Result<()> {
        if !self.recycled {
            return Ok(());
        }
        let file = &self.file.file;
        let mut has_erased = false;
        for offset in (DATA_OFFSET..self.file.bytes).step_by(ERASE_BYTES as usize) {
            let mut chunk = vec![0; ERASE_BYTES.min(self.file.bytes - offset) as usize];
            file.read_at(&mut chunk, offset)?;
            // Any salt will do, because it only distinguishes `Written` from `Unwritten`.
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
    /// Maximum segment size that the free disk space allows, or `None` until
    /// [`SpareMaker::fit_to_disk`] is called.
    pub(crate) fitting_bytes: Option<u64>,
    /// See [`LogWriter::expect_growth`](crate::LogWriter::expect_growth).
    pub(crate) expected_bytes: u64,
    /// File numbers of the spares whose compaction is not recorded in a segment header yet. After a
    /// restart, these files would be part of the log again, so they must not be removed.
    pub(crate) unrecorded: Vec<u32>,
    /// File number for the next new segment file.
    pub(crate) next_number: u32,
    /// The files with a lower number are [stale](super::erase).
    pub(crate) stale_below: u32,
    /// Bytes left in the segment that is being written.
    pub(crate) room: u64,
    /// Disk space that the log uses, in bytes.
    pub(crate) log_bytes: u64,
    /// The position after the last durable write since the log was opened.
    pub(crate) end: Option<LogEnd>,
}

impl SparePool {
    /// Returns the size of the segment that follows a segment of `bytes` bytes. Sizes double until
    /// they reach the limit for this log and this disk.
    pub(crate) fn next_segment_bytes(&self, bytes: u64) -> u64 {
        let for_log: u64 = 1 << (self.log_bytes / 4).max(USUAL_SEGMENT_BYTES).ilog2();
        let limit = for_log.min(self.fitting_bytes.unwrap_or(u64::MAX));
        let Options { segment_bytes_start, segment_bytes_max, .. } = self.options;
        bytes.saturating_mul(2).min(limit).clamp(segment_bytes_start, segment_bytes_max)
    }

    fn wanted_bytes(&self) -> u64 {
        self.next_segment_bytes(self.segment_bytes)
    }

    /// Returns the number of spares that have the wanted size and are not stale.
    pub(crate) fn ready_spares(&self) -> usize {
        let wanted = self.wanted_bytes();
        let files = self.spares.iter().map(|spare| &spare.file);
        files.filter(|file| file.bytes >= wanted && !self.is_stale(file.number)).count()
    }

    /// Returns the file numbers of the spares that the log will not need soon. At least one spare
    /// is always kept, because a restart needs one.
    fn surplus(&self) -> Vec<u32> {
        let Some(fitting_bytes) = self.fitting_bytes else { return Vec::new() };
        let wanted = self.wanted_bytes();
        // The disk may have filled up since the growth was announced.
        let expected = self.expected_bytes.min(fitting_bytes.saturating_mul(2));
        // Allow twice the configured number, so that a steady load does not keep creating and
        // removing files.
        let allowed = expected.saturating_add(2 * self.options.spares as u64 * wanted);
        let mut files: Vec<&SegmentFile> = self.spares.iter().map(|spare| &spare.file).collect();
        files.sort_by_key(|file| {
            // Prefer to keep spares that a restart can use, and then those closest to the wanted
            // size.
            let is_unrecorded = self.unrecorded.contains(&file.number);
            let is_stale = self.is_stale(file.number);
            (is_unrecorded, is_stale, file.bytes < wanted, file.bytes.abs_diff(wanted))
        });
        let mut kept = 0;
        let mut surplus = Vec::new();
        for file in files {
            // The writer takes a spare below the wanted size only if it has no other.
            let is_useful = file.bytes >= wanted || kept < wanted;
            if kept == 0 || is_useful && kept + file.bytes <= allowed {
                kept += file.bytes;
            } else {
                surplus.push(file.number);
            }
        }
        surplus
    }

    /// Removes the surplus spares from the pool, except for those in `unrecorded`.
    fn take_surplus(&mut self) -> Vec<SpareSegment> {
        let mut numbers = self.surplus();
        numbers.retain(|number| !self.unrecorded.contains(number));
        self.spares.extract_if(.., |spare| numbers.contains(&spare.file.number)).collect()
    }

    /// Returns `true` if starting a new segment now would free disk space. That requires at least
    /// two unrecorded surplus spares: the new segment uses up one, and its header allows the others
    /// to be removed.
    pub(crate) fn awaits_header(&self) -> bool {
        self.surplus().iter().filter(|number| self.unrecorded.contains(number)).count() > 1
    }

    /// Takes a spare of at least `least` bytes from the pool. Prefers the smallest spare with at
    /// least `wanted` bytes, and otherwise takes the largest. A stale spare is the last resort.
    pub(crate) fn take(&mut self, least: u64, wanted: u64) -> Option<SpareSegment> {
        let sizes = self.spares.iter().enumerate().map(|(at, spare)| (spare.file.bytes, at));
        let fitting = sizes.filter(|(bytes, _)| *bytes >= least);
        let is_fresh = |at: usize| !self.is_stale(self.spares[at].file.number);
        let has_fresh = fitting.clone().any(|(_, at)| is_fresh(at));
        let fitting = fitting.filter(|(_, at)| !has_fresh || is_fresh(*at));
        let whole = fitting.clone().filter(|(bytes, _)| *bytes >= wanted);
        let (_, at) = whole.min().or_else(|| fitting.max())?;
        Some(self.spares.remove(at))
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.room + self.spares.iter().map(|spare| capacity(spare.file.bytes)).sum::<u64>()
    }
}

/// The state that the log's writer, its readers and the thread that creates spares share.
///
/// No lock is held during disk I/O, except for `making`, which is held while a segment file is
/// created.
#[derive(Debug)]
pub(crate) struct SharedLogState {
    pub(crate) disk: Arc<dyn Disk>,
    pool: Mutex<SparePool>,
    making: Mutex<()>,
    catalog: RwLock<Catalog>,
    suspect: Mutex<Option<(u64, u64)>>,
}

impl SharedLogState {
    pub(crate) fn new(disk: Arc<dyn Disk>, pool: SparePool, catalog: Catalog) -> Self {
        let (pool, catalog) = (Mutex::new(pool), RwLock::new(catalog));
        Self { disk, pool, making: Mutex::new(()), catalog, suspect: Mutex::default() }
    }

    // Poisoned locks are ignored. Every update is a single step, so a panic leaves nothing half
    // done.
    pub(crate) fn pool(&self) -> MutexGuard<'_, SparePool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The segment's sequence number and the offset of a block that a reader has failed to read. The
    /// scrub checks that block next.
    pub(crate) fn suspect(&self) -> MutexGuard<'_, Option<(u64, u64)>> {
        self.suspect.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn catalog(&self) -> RwLockReadGuard<'_, Catalog> {
        self.catalog.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn catalog_mut(&self) -> RwLockWriteGuard<'_, Catalog> {
        self.catalog.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the lock that ensures that only one segment file is created at a time.
    fn lock_making(&self) -> MutexGuard<'_, ()> {
        self.making.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a spare of at least `least` bytes, preferably `wanted` bytes. Creates one if there is
    /// none.
    pub(crate) fn take_spare(
        &self,
        least: u64,
        wanted: u64,
    ) -> Result<SpareSegment, SpareSegmentError> {
        if let Some(spare) = self.pool().take(least, wanted) {
            return Ok(spare);
        }
        // The background thread may be creating a spare right now.
        let _guard = self.lock_making();
        loop {
            if let Some(spare) = self.pool().take(least, wanted) {
                return Ok(spare);
            }
            match self.make_spare(wanted.max(least)) {
                // A smaller file may still fit on a nearly full disk.
                Err(SpareSegmentError::NoSpace { .. }) if wanted > least => {
                    self.make_spare(least)?
                }
                made => made?,
            }
        }
    }

    /// Creates a segment file and adds it to the pool. Its size and directory entry are durable
    /// before the log uses it, so that later writes change neither. The caller must hold
    /// [`Self::lock_making`].
    fn make_spare(&self, bytes: u64) -> Result<(), SpareSegmentError> {
        let number = self.pool().next_number;
        let file = match self.allocate_file(number, bytes) {
            Ok(file) => file,
            Err(error) => {
                let path = self.disk.path(&segment_name(number));
                // Best effort: the next attempt also removes the file.
                let _removed = self.disk.remove(&temporary_name(number));
                if is_full(&error) {
                    return Err(SpareSegmentError::NoSpace { path, bytes });
                }
                return Err(SpareSegmentError::Io { path, source: error });
            }
        };
        let mut pool = self.pool();
        pool.next_number = number + 1;
        let file = SegmentFile { number, file, bytes };
        pool.spares.push(SpareSegment { file, recycled: false, torn: None });
        Ok(())
    }

    fn allocate_file(&self, number: u32, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let temporary = temporary_name(number);
        remove_file_if_exists(&*self.disk, &temporary)?;
        let file = self.disk.create(&temporary)?;
        file.allocate(bytes)?;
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
