//! Injects corruption into a simulated disk, so that it returns data other than what was written.
//!
//! The simulator injects only corruption that the WAL promises to detect, or that is harmless.
//! Otherwise a failed run would not point to a bug. What is allowed depends on whether a WAL block
//! is *proven*, meaning that a later block records that it was durable:
//!
//! ```text
//! | header | header | block 1 | block 2 | block 3       | unused space |
//! | copy 1 | copy 2 | proven  | proven  | newest commit |              |
//! ```
//!
//! - Proven blocks, segment headers, unused space, and the files `NODE` and `SHOWN` may be
//!   corrupted in any way.
//! - Both copies of a segment header may have flipped bits. *Silent* corruption (a stale page or a
//!   lost write) affects at most one copy, because two stale copies look like a valid older
//!   segment.
//! - The newest group commit is not proven yet. It may have a flipped bit. A stale page in it,
//!   however, looks exactly like a torn write, so the member would lose acknowledged entries
//!   without noticing. The simulator injects it only if the cluster does not need this member's
//!   copy of the entries, or if the file `END` records the commit (see `segment_corruption.rs`).

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use raftwright_core::{Index, Random};
use raftwright_log::{Inspection, inspect};

use super::mount::ROOT;
use super::{DiskState, PAGE_BYTES, SimulatedDisk, lock};
use crate::host::database::DATABASE;
use crate::world::random::choose;

/// Size of a block's header in bytes.
const BLOCK_HEADER_BYTES: u64 = 128;
const PAGE: u64 = PAGE_BYTES as u64;
const SEGMENT_MAGIC: &[u8] = b"RAFTSLOT";

/// A kind of corruption on a simulated disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CorruptionKind {
    /// A bit flips.
    Rot,
    /// A page reverts to an older version of itself.
    Stale,
    /// A write lands in the wrong place, and the intended place keeps its old contents.
    Misdirected,
    /// A file is missing, or has lost its end. See [`SimulatedDisk::remove_random_segment`].
    Gone,
    /// A file is replaced by a different file, possibly from another server. See
    /// [`SimulatedDisk::replace_random_segment`].
    Replaced,
    /// The end of the log vanishes. It is zeroed, cut off or reverted.
    Erased,
}

/// The part of a data directory that the simulator corrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CorruptedPart {
    /// The body of a WAL block that a later block proves to be durable.
    BlockBody,
    /// The header of a WAL block that a later block proves to be durable.
    BlockHeader,
    /// One or both copies of a WAL segment's header.
    SegmentHeader,
    /// Space in a WAL segment that no block currently uses.
    Unused,
    /// A block of the newest group commit, which no later block proves to be durable.
    NewestCommit,
    /// The file `NODE`, which holds the identity of the data directory.
    Node,
    /// The file `SHOWN`, which holds the log index up to which output was printed.
    Shown,
    /// A whole WAL segment file.
    WholeSegment,
    /// One of the files of a snapshot.
    Snapshot,
}

/// Describes one instance of corruption that the simulator injected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptionRecord {
    /// The kind of corruption.
    pub kind: CorruptionKind,
    /// The part of the data directory that was corrupted.
    pub part: CorruptedPart,
    /// Path of the corrupted file, relative to the data directory.
    pub file: String,
    /// Byte offset of the corruption in the file.
    pub offset: u64,
    /// For a misdirected write, the file and offset that it was intended for.
    pub missed: Option<(String, u64)>,
    /// Set if the newest commit was corrupted. The member may lose its entries from this index on,
    /// as long as it has written nothing after them.
    pub forgets: Option<Index>,
}

/// A byte range of a file that may be corrupted.
#[derive(Clone, Debug)]
struct CorruptionSite {
    part: CorruptedPart,
    file: String,
    range: Range<u64>,
}

/// All places on a disk that may be corrupted, and a description of the newest commit, which
/// determines whether that commit may be corrupted too.
#[derive(Default)]
struct CorruptionSites {
    places: Vec<CorruptionSite>,
    /// Indexes of the first and last entry in the newest commit.
    newest: Option<(Index, Index)>,
    /// `true` if the newest commit stores a term and vote.
    has_hard_state: bool,
    /// The index from which the newest commit truncates the log, if it does.
    truncates_from: Option<Index>,
    last_index: Index,
}

/// Takes the first and last index of a range of entries, and returns `true` if a quorum of other
/// servers has those entries on disk.
pub(super) type IsStoredElsewhere<'a> = &'a dyn Fn(Index, Index) -> bool;

impl fmt::Display for CorruptionRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {:?} of {} at {}", self.kind, self.part, self.file, self.offset)?;
        if let Some((file, offset)) = &self.missed {
            write!(f, ", instead of {file} at {offset}")?;
        }
        Ok(())
    }
}

impl SimulatedDisk {
    /// Corrupts a random place on the disk. Returns `None` if there is no suitable place.
    ///
    /// The newest commit is a candidate only if `stored_elsewhere` is given. That function reports
    /// whether a quorum of other servers has the entries from a first to a last index.
    ///
    /// For [`CorruptionKind::Misdirected`], this only arms the fault and returns `None`. A later
    /// write triggers it. See [`SimulatedDisk::take_misdirected_write`].
    pub fn corrupt_random_place(
        &self,
        kind: CorruptionKind,
        stored_elsewhere: Option<IsStoredElsewhere<'_>>,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        if kind == CorruptionKind::Misdirected {
            lock(&self.0).pending_misdirection = Some(Random::new(random.next_u64()));
            return None;
        }
        let mut state = lock(&self.0);
        let sites = find_corruption_sites(state.durable_copy(), stored_elsewhere, kind)?;
        let site = state.choose_corruption_site(&sites, kind, random)?;
        state.apply_corruption(kind, &site, &sites, random)
    }

    /// Flips a random bit in a snapshot file whose name ends with `ending`. Returns `None` if there
    /// is no such file.
    pub(crate) fn flip_bit_in_snapshots(
        &self,
        ending: &str,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        let state = lock(&self.0);
        let mut shared = snapshot_files(&state.durable_copy());
        shared.retain(|(name, _)| name.ends_with(ending));
        let (file, length) = choose(random, &shared)?.clone();
        drop(state);
        self.flip_bit_in_snapshot_file(file, 0..length, random)
    }

    /// Deletes a snapshot or a state file.
    pub(crate) fn remove_snapshot_file(&self, file: String) -> CorruptionRecord {
        let mut state = lock(&self.0);
        state.names.remove(&file);
        state.durable_names.remove(&file);
        let (kind, part) = (CorruptionKind::Gone, CorruptedPart::Snapshot);
        CorruptionRecord { kind, part, file, offset: 0, missed: None, forgets: None }
    }

    /// Cuts a snapshot or a state file off at this length.
    pub(crate) fn truncate_snapshot_file(
        &self,
        file: String,
        offset: u64,
    ) -> Option<CorruptionRecord> {
        let mut state = lock(&self.0);
        let id = *state.durable_names.get(&file)?;
        let contents = state.files.get_mut(&id)?;
        contents.durable.truncate(offset as usize);
        contents.drop_cache();
        let (kind, part) = (CorruptionKind::Gone, CorruptedPart::Snapshot);
        Some(CorruptionRecord { kind, part, file, offset, missed: None, forgets: None })
    }

    /// Deletes all snapshots and state files, as if their directory had been emptied.
    pub(crate) fn remove_all_snapshot_files(&self) -> Vec<CorruptionRecord> {
        let files = snapshot_files(&lock(&self.0));
        files.into_iter().map(|(file, _)| self.remove_snapshot_file(file)).collect()
    }

    /// Flips a random bit in this byte range of a snapshot or a state file.
    pub(crate) fn flip_bit_in_snapshot_file(
        &self,
        file: String,
        range: Range<u64>,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        let mut state = lock(&self.0);
        let site = CorruptionSite { part: CorruptedPart::Snapshot, file, range };
        let record = state.apply_corruption(
            CorruptionKind::Rot,
            &site,
            &CorruptionSites::default(),
            random,
        )?;
        // Evict the page from the cache, so that the next read encounters the corruption.
        let id = *state.durable_names.get(&record.file)?;
        state.files.get_mut(&id)?.evict_page((record.offset / PAGE) as usize);
        Some(record)
    }

    /// Flips a random bit in the newest commit of the WAL, so that the next startup loses that
    /// commit.
    pub(crate) fn flip_bit_in_newest_commit(
        &self,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        let mut state = lock(&self.0);
        let mut sites =
            find_corruption_sites(state.durable_copy(), Some(&|_, _| false), CorruptionKind::Rot)?;
        sites.places.retain(|site| site.part == CorruptedPart::NewestCommit);
        state.apply_corruption(CorruptionKind::Rot, choose(random, &sites.places)?, &sites, random)
    }

    /// Returns the record of a misdirected write, if there was one since the last call.
    #[must_use]
    pub fn take_misdirected_write(&self) -> Option<CorruptionRecord> {
        lock(&self.0).misdirected.take()
    }

    /// Cancels a pending misdirected write.
    pub fn stop_misdirecting_writes(&self) {
        lock(&self.0).pending_misdirection = None;
    }
}

/// Returns all places on a disk that may be corrupted, or `None` if the WAL is already corrupt.
fn find_corruption_sites(
    copy: DiskState,
    stored_elsewhere: Option<IsStoredElsewhere<'_>>,
    kind: CorruptionKind,
) -> Option<CorruptionSites> {
    let mut sites = CorruptionSites::default();
    for (name, part) in [("NODE", CorruptedPart::Node), ("SHOWN", CorruptedPart::Shown)] {
        let length = copy.file_length(name);
        sites.add_site(part, name, 0..length);
    }
    for (name, length) in snapshot_files(&copy) {
        sites.add_site(CorruptedPart::Snapshot, &name, 0..length);
    }
    let Ok(found) = inspect(&copy.into_disk(), &mut |_| {}) else { return Some(sites) };
    if !found.corruptions.is_empty() {
        return None;
    }
    sites.add_log_sites(&found);
    // Silent corruption of the newest commit loses it without a trace. That is acceptable only if
    // the commit holds nothing but entries that other servers also have.
    let forgettable = match (sites.newest, stored_elsewhere) {
        (None, _) => true,
        (Some((first, last)), Some(is_stored_elsewhere)) => is_stored_elsewhere(first, last),
        (Some(_), None) => false,
    };
    let silent = kind != CorruptionKind::Rot;
    let is_needed = !forgettable || sites.truncates_from.is_some() || sites.has_hard_state;
    if (silent && is_needed) || stored_elsewhere.is_none() {
        sites.places.retain(|site| site.part != CorruptedPart::NewestCommit);
    }
    if stored_elsewhere.is_none() {
        // The newest commit may already be corrupt, in which case it looks like unused space.
        sites.places.retain(|site| site.part != CorruptedPart::Unused);
    }
    Some(sites)
}

/// Returns the name and the length in bytes of each file that belongs to a finished snapshot.
fn snapshot_files(state: &DiskState) -> Vec<(String, u64)> {
    let is_finished = |name: &&String| {
        name.starts_with("snap/") && !name.ends_with(".tmp") && !name.ends_with(".recv")
    };
    let names = state.names.keys().filter(is_finished);
    names.map(|name| (name.clone(), state.file_length(name))).collect()
}

impl CorruptionSites {
    /// Adds a place that may be corrupted, unless its range is empty.
    fn add_site(&mut self, part: CorruptedPart, file: &str, range: Range<u64>) {
        if !range.is_empty() {
            self.places.push(CorruptionSite { part, file: file.to_owned(), range });
        }
    }

    /// Adds the headers, blocks and unused space of all WAL segments, including spare segments.
    fn add_log_sites(&mut self, found: &Inspection) {
        self.last_index = found.log.last_index;
        let name = |path: &std::path::Path| {
            let below = path.strip_prefix(ROOT).unwrap_or(path);
            below.to_string_lossy().into_owned()
        };
        for segment in &found.segments {
            let file = name(&segment.file);
            self.add_site(CorruptedPart::SegmentHeader, &file, 0..PAGE);
            self.add_site(CorruptedPart::SegmentHeader, &file, PAGE..2 * PAGE);
            for block in &segment.blocks {
                let (begin, end) = (block.offset, block.offset + block.bytes);
                if block.durable {
                    let body = begin + BLOCK_HEADER_BYTES;
                    self.add_site(CorruptedPart::BlockHeader, &file, begin..body);
                    self.add_site(CorruptedPart::BlockBody, &file, body..end);
                    continue;
                }
                self.add_site(CorruptedPart::NewestCommit, &file, begin..end);
                self.has_hard_state |= block.hard_state.is_some();
                self.truncates_from =
                    self.truncates_from.into_iter().chain(block.truncate_from).min();
                if block.count > 0 {
                    let last = Index(block.first.0 + u64::from(block.count) - 1);
                    let first = self.newest.map_or(block.first, |(first, _)| first);
                    self.newest = Some((first, last));
                }
            }
            self.add_site(CorruptedPart::Unused, &file, segment.bytes_used..segment.bytes);
        }
        for (path, bytes) in &found.spares {
            let file = name(path);
            self.add_site(CorruptedPart::SegmentHeader, &file, 0..PAGE);
            self.add_site(CorruptedPart::Unused, &file, 2 * PAGE..*bytes);
        }
    }
}

impl DiskState {
    /// Returns the length of a file on the simulated disk in bytes, or zero if it does not exist.
    pub(super) fn file_length(&self, name: &str) -> u64 {
        let file = self.names.get(name).and_then(|file| self.files.get(file));
        file.map_or(0, |file| file.cache.length() as u64)
    }

    /// Returns the name of the simulated file with this number.
    pub(super) fn file_name_of(&self, file: u64) -> Option<&String> {
        self.names.iter().find(|(_, of)| **of == file).map(|(name, _)| name)
    }

    /// Chooses a random place to corrupt. It first chooses a part of the data directory and then a
    /// place within that part, because a uniform choice would almost always hit a WAL block.
    fn choose_corruption_site(
        &self,
        sites: &CorruptionSites,
        kind: CorruptionKind,
        random: &mut Random,
    ) -> Option<CorruptionSite> {
        let is_allowed = |site: &&CorruptionSite| match site.part {
            CorruptedPart::SegmentHeader => !self.corrupt_headers.contains(&site.file),
            // `NODE` has no older version to revert to.
            CorruptedPart::Node => kind != CorruptionKind::Stale,
            _ => true,
        };
        let mut allowed: Vec<&CorruptionSite> = sites.places.iter().filter(is_allowed).collect();
        let mut parts: Vec<CorruptedPart> = allowed.iter().map(|site| site.part).collect();
        parts.sort();
        parts.dedup();
        // A commit is the newest one only briefly, so choose it half of the time when it is
        // available.
        let hits_newest = sites.newest.is_some()
            && parts.contains(&CorruptedPart::NewestCommit)
            && random.below(2) == 0;
        let mut draw = || choose(random, &parts).copied();
        let mut part = draw()?;
        if matches!(part, CorruptedPart::Node | CorruptedPart::Shown) {
            // Corruption of the WAL is more interesting, so draw a second time.
            part = draw()?;
        }
        if hits_newest {
            part = CorruptedPart::NewestCommit;
        }
        allowed.retain(|site| site.part == part);
        choose(random, &allowed).map(|site| (*site).clone())
    }

    /// Corrupts one place on the disk, and returns a description of the corruption.
    fn apply_corruption(
        &mut self,
        kind: CorruptionKind,
        site: &CorruptionSite,
        sites: &CorruptionSites,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        let id = *self.durable_names.get(&site.file)?;
        // Blocks end in padding that is never read, so half of the time aim at the first 256 bytes.
        let span = [256, u64::MAX][random.below(2) as usize];
        let span = span.min(site.range.end - site.range.start);
        let offset = site.range.start + random.below(span);
        let file = self.files.get_mut(&id)?;
        let mut corrupt_pages = vec![(offset / PAGE) as usize];
        if kind == CorruptionKind::Stale {
            let number = corrupt_pages[0];
            let older = file.random_older_version(number, random)?;
            file.durable.replace_page(number, older);
        } else {
            if site.part == CorruptedPart::SegmentHeader && random.below(3) == 0 {
                corrupt_pages = vec![0, 1];
            }
            for number in &corrupt_pages {
                let at = number * PAGE_BYTES + (offset % PAGE) as usize;
                let mut byte = [0];
                file.durable.read(&mut byte, at);
                byte[0] ^= 1 << random.below(8);
                file.durable.write(at, &Bytes::copy_from_slice(&byte));
            }
        }
        // If the page stays in the cache, reads do not see the corruption yet.
        if random.below(2) == 0 {
            for number in corrupt_pages {
                file.evict_page(number);
            }
        }
        if site.part == CorruptedPart::SegmentHeader {
            self.corrupt_headers.insert(site.file.clone());
        }
        let first = sites.newest.map_or(sites.last_index.next(), |(first, _)| first);
        let first = sites.truncates_from.map_or(first, |from| from.min(first));
        let forgets = (site.part == CorruptedPart::NewestCommit).then_some(first);
        let (part, file) = (site.part, site.file.clone());
        Some(CorruptionRecord { kind, part, file, offset, missed: None, forgets })
    }

    /// Writes to a file of the simulated disk. A fault may misdirect the write.
    pub(super) fn write_to_file(&mut self, id: u64, offset: usize, bytes: Bytes) {
        if bytes.starts_with(SEGMENT_MAGIC)
            && offset == 0
            && let Some(name) = self.file_name_of(id).cloned()
        {
            // The segment is being reused, which rewrites both copies of its header.
            self.corrupt_headers.remove(&name);
        }
        let file = self.files.entry(id).or_default();
        file.write(offset, bytes.clone(), &mut self.random);
        if let Some(mut random) = self.pending_misdirection.take()
            && !self.misdirect_last_write(id, offset as u64, &bytes, &mut random)
        {
            self.pending_misdirection = Some(random);
        }
    }

    /// Redirects the last write to a wrong place on the disk, if the WAL can detect the result.
    /// Returns `true` if the write was redirected.
    fn misdirect_last_write(
        &mut self,
        id: u64,
        offset: u64,
        bytes: &Bytes,
        random: &mut Random,
    ) -> bool {
        let Some(name) = self.file_name_of(id).cloned() else { return false };
        let is_header = bytes.starts_with(SEGMENT_MAGIC);
        let zeros = bytes.iter().all(|byte| *byte == 0);
        // A state machine's own database is responsible for detecting its own corruption, so its
        // writes are left alone.
        if zeros || name.starts_with(DATABASE) || is_header && self.corrupt_headers.contains(&name)
        {
            return false;
        }
        // Choose a target that does not overlap the pages that the write was meant for.
        let sites = find_corruption_sites(self.durable_copy(), None, CorruptionKind::Misdirected);
        let Some(mut sites) = sites else { return false };
        let meant = offset / PAGE..(offset + bytes.len() as u64).div_ceil(PAGE);
        sites.places.retain(|site| {
            let pages = site.range.start / PAGE..site.range.end.div_ceil(PAGE);
            site.file != name || pages.end <= meant.start || meant.end <= pages.start
        });
        let Some(site) = self.choose_corruption_site(&sites, CorruptionKind::Misdirected, random)
        else {
            return false;
        };
        let Some(victim) = self.durable_names.get(&site.file).copied() else { return false };
        // Move the write. The page cache still shows the intended result, unless the affected pages
        // are evicted.
        if let Some(file) = self.files.get_mut(&id) {
            file.drop_last_write();
        }
        if is_header {
            self.corrupt_headers.insert(name.clone());
        }
        let pages = site.range.start / PAGE..site.range.end.div_ceil(PAGE);
        let page = pages.start + random.below(pages.end - pages.start);
        let end = (pages.end * PAGE).min(self.file_length(&site.file));
        let at = page * PAGE;
        let length = bytes.len().min(end.saturating_sub(at) as usize);
        let evicted = random.below(2) == 0;
        if let Some(file) = self.files.get_mut(&victim) {
            file.write_to_disk(at as usize, &bytes.slice(..length));
            if evicted {
                for number in page..(at + length as u64).div_ceil(PAGE) {
                    file.evict_page(number as usize);
                }
            }
        }
        if site.part == CorruptedPart::SegmentHeader {
            self.corrupt_headers.insert(site.file.clone());
        }
        if evicted && let Some(file) = self.files.get_mut(&id) {
            file.durable.extend_to(file.cache.length());
            for number in meant {
                file.evict_page(number as usize);
            }
        }
        self.misdirected = Some(CorruptionRecord {
            kind: CorruptionKind::Misdirected,
            part: site.part,
            file: site.file,
            offset: at,
            missed: Some((name, offset)),
            forgets: None,
        });
        true
    }
}
