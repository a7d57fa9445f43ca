//! Erases the entries that the log no longer needs from its files.
//!
//! A log compaction only frees whole segments, and recycles their files with the old bytes in them. To
//! get rid of those bytes, all existing files are declared *stale*, and the log moves to new ones:
//!
//! ```text
//!                                                   log       spares
//! 1. mark_stale: the files below 04 are stale       00 01     02 03
//! 2. new spares take the place of the stale ones    00 01     04 05
//! 3. the writer starts a new segment                00 01 04  05 06
//! 4. the caller compacts the log up to stale_end    04        00 01 05 06
//! 5. another new segment records the compaction     04 05     00 01 06
//! 6. the stale spares are removed                   04 05     06 07
//! ```
//!
//! Each step is one that the log also takes otherwise, so a crash needs no special care. It only
//! forgets the mark. The writer never waits for a file here: steps 3 and 5 happen at the first write or
//! attestation that finds all spares ready.

use std::io;

use raftwright_core::Index;

use crate::format::segment::{WAL_DIR, segment_name, segment_number};
use crate::write::spares::{SpareMaker, SparePool, SpareSegment};

impl SpareMaker {
    /// Declares all existing segment files stale. They no longer count as spares, and are removed once
    /// the log does not need them.
    pub fn mark_stale(&self) {
        let mut pool = self.shared.pool();
        pool.stale_below = pool.next_number;
    }

    /// Returns the index up to which the log must be compacted to free its stale segments, or `None`
    /// while the writer is still in one.
    #[must_use]
    pub fn stale_end(&self) -> Option<Index> {
        let stale_below = self.shared.pool().stale_below;
        let catalog = self.shared.catalog();
        let mut segments = Vec::from_iter(catalog.segments.values());
        segments.sort_by_key(|segment| segment.segment_seq);
        let fresh = segments.iter().rev().take_while(|it| it.file.number >= stale_below);
        fresh.last().map(|oldest| oldest.before.index)
    }

    /// Removes the stale spares that a restart does not need. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns the first I/O error. That file is no longer used, until a startup finds it.
    pub fn remove_stale(&self) -> io::Result<()> {
        let stale = self.shared.pool().take_removable_stale();
        let mut result = Ok(());
        for spare in stale {
            result = result.and(self.shared.disk.remove(&segment_name(spare.file.number)));
        }
        result
    }

    /// Returns `false` once all stale files are durably removed. Blocks on disk I/O.
    pub fn has_stale_files(&self) -> io::Result<bool> {
        let stale_below = self.shared.pool().stale_below;
        let names = self.shared.disk.list(WAL_DIR)?;
        if names.iter().filter_map(|name| segment_number(name)).any(|it| it < stale_below) {
            return Ok(true);
        }
        self.shared.disk.sync_dir(WAL_DIR)?;
        Ok(false)
    }
}

impl SparePool {
    pub(crate) const fn is_stale(&self, number: u32) -> bool {
        number < self.stale_below
    }

    /// Returns `true` if the writer, which is in the file `current`, should start a new segment to
    /// leave a stale file or to record that some were freed.
    ///
    /// That gives up the room in the current segment, on which writes were admitted. It therefore
    /// waits for the full number of new spares, which also leaves one for a restart.
    pub(crate) fn awaits_erasing_header(&self, current: u32) -> bool {
        let is_useful =
            self.is_stale(current) || self.unrecorded.iter().any(|number| self.is_stale(*number));
        is_useful && self.ready_spares() >= self.options.spares.max(1)
    }

    /// Takes the stale spares out of the pool, except for those in `unrecorded`. The largest one stays
    /// until a restart has a new spare to use.
    fn take_removable_stale(&mut self) -> Vec<SpareSegment> {
        let recorded = self.spares.iter().filter(|it| !self.unrecorded.contains(&it.file.number));
        let mut files = Vec::from_iter(recorded.map(|it| (it.file.bytes, it.file.number)));
        if files.iter().all(|(_, number)| self.is_stale(*number)) {
            files.sort_unstable();
            files.pop();
        }
        let mut numbers = Vec::from_iter(files.into_iter().map(|(_, number)| number));
        numbers.retain(|number| self.is_stale(*number));
        self.spares.extract_if(.., |spare| numbers.contains(&spare.file.number)).collect()
    }
}
