//! Damage: the disk contains other data than was written.
//!
//! It goes as far as the log promises to detect, and one step further where that is harmless:
//!
//! - A block that a later one proves durable may be damaged in any way, and so may `NODE`, `SHOWN`,
//!   unused space, and a segment's header. Both copies of a header may have flipped bits. A
//!   *silent* damage (an older version, a lost write) hits at most one of them, because two older
//!   copies look like an older segment.
//! - The newest commit, which nothing proves yet, may have a flipped bit. An older version of one of
//!   its pages looks exactly like a torn write: such a disk forgets what it confirmed, which the
//!   guarantees exclude. So that happens only if this copy is not needed.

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

/// A kind of damage to the data on a simulated disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DamageKind {
    /// A bit flips.
    Rot,
    /// A page is replaced by an older version of itself.
    Stale,
    /// A write goes to a wrong place, and the right one keeps its old contents.
    Misdirected,
    /// A file is missing: see [`SimulatedDisk::remove_random_segment`].
    Gone,
    /// A file is replaced by another one, or by one of another server: see
    /// [`SimulatedDisk::replace_random_segment`].
    Replaced,
}

/// Part of a data directory that the simulator damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DamagedPart {
    /// Body of a proven block.
    BlockBody,
    /// Header of a proven block.
    BlockHeader,
    /// One of the two copies of a segment's header, or both.
    SegmentHeader,
    /// Space that no block uses at present.
    Unused,
    /// A block of the newest commit, which no later one proves.
    NewestCommit,
    /// File with the identity of the directory.
    Node,
    /// The shown mark.
    Shown,
    /// A segment file as a whole.
    WholeSegment,
    /// A snapshot, or a part of one.
    Snapshot,
}

/// Record of damage that the simulator did to a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamageRecord {
    /// Kind of damage.
    pub kind: DamageKind,
    /// Damaged part.
    pub part: DamagedPart,
    /// Damaged file.
    pub file: String,
    /// Byte offset of the damage.
    pub offset: u64,
    /// File and offset for which a misdirected write was intended.
    pub missed: Option<(String, u64)>,
    /// First index of the entries that may be forgotten, as long as nothing is written after them.
    pub forgets: Option<Index>,
}

/// A place on a simulated disk that can be damaged.
#[derive(Clone, Debug)]
struct DamageSite {
    part: DamagedPart,
    file: String,
    range: Range<u64>,
}

/// All places on a simulated disk that can be damaged, and the limits for damage to the newest
/// commit.
#[derive(Default)]
struct DamageSites {
    places: Vec<DamageSite>,
    /// First and last entry of the newest commit.
    newest: Option<(Index, Index)>,
    /// What the newest commit has besides entries.
    has_hard_state: bool,
    truncates_from: Option<Index>,
    last_index: Index,
}

/// Returns `true` if a quorum of other servers has the entries from the first to the last index on
/// disk.
pub(super) type IsStoredElsewhere<'a> = &'a dyn Fn(Index, Index) -> bool;

impl fmt::Display for DamageRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {:?} of {} at {}", self.kind, self.part, self.file, self.offset)?;
        if let Some((file, offset)) = &self.missed {
            write!(f, ", instead of {file} at {offset}")?;
        }
        Ok(())
    }
}

impl SimulatedDisk {
    /// Damages a random place on the simulated disk, if there is one that may be damaged. The
    /// newest commit is included only with a `gap`, which tells if its entries are elsewhere. A
    /// misdirected write happens only with a later write: see
    /// [`SimulatedDisk::take_misdirected_write`].
    pub fn damage_random_place(
        &self,
        kind: DamageKind,
        gap: Option<IsStoredElsewhere<'_>>,
        random: &mut Random,
    ) -> Option<DamageRecord> {
        if kind == DamageKind::Misdirected {
            lock(&self.0).astray = Some(Random::new(random.next_u64()));
            return None;
        }
        let mut state = lock(&self.0);
        let sites = find_damage_sites(state.durable_copy(), gap, kind)?;
        let site = state.choose_damage_site(&sites, kind, random)?;
        state.apply_damage(kind, &site, &sites, random)
    }

    /// Flips a random bit of a file that snapshots share, and whose name has this ending, if there is one.
    pub(crate) fn flip_bit_in_snapshots(
        &self,
        ending: &str,
        random: &mut Random,
    ) -> Option<DamageRecord> {
        let mut state = lock(&self.0);
        let mut shared = snapshot_files(&state.durable_copy());
        shared.retain(|(name, _)| name.ends_with(ending));
        let (file, length) = choose(random, &shared)?.clone();
        let site = DamageSite { part: DamagedPart::Snapshot, file, range: 0..length };
        let record = state.apply_damage(DamageKind::Rot, &site, &DamageSites::default(), random)?;
        // The next read meets the damage.
        let id = *state.durable_names.get(&record.file)?;
        state.files.get_mut(&id)?.evict_page((record.offset / PAGE) as usize);
        Some(record)
    }

    /// Flips a random bit of the newest commit in the log, which the next start then lacks.
    pub(crate) fn flip_bit_in_newest_commit(&self, random: &mut Random) -> Option<DamageRecord> {
        let mut state = lock(&self.0);
        let mut sites =
            find_damage_sites(state.durable_copy(), Some(&|_, _| false), DamageKind::Rot)?;
        sites.places.retain(|site| site.part == DamagedPart::NewestCommit);
        state.apply_damage(DamageKind::Rot, choose(random, &sites.places)?, &sites, random)
    }

    /// Returns the record of a misdirected write, if there was one since the last call.
    #[must_use]
    pub fn take_misdirected_write(&self) -> Option<DamageRecord> {
        lock(&self.0).misdirected.take()
    }

    /// Cancels the fault that would misdirect the next write to the simulated disk.
    pub fn stop_misdirecting_writes(&self) {
        lock(&self.0).astray = None;
    }
}

/// Returns all places on a disk that may be damaged; `None` if the disk is already unusable.
fn find_damage_sites(
    copy: DiskState,
    gap: Option<IsStoredElsewhere<'_>>,
    kind: DamageKind,
) -> Option<DamageSites> {
    let mut sites = DamageSites::default();
    for (name, part) in [("NODE", DamagedPart::Node), ("SHOWN", DamagedPart::Shown)] {
        let length = copy.file_length(name);
        sites.add_site(part, name, 0..length);
    }
    for (name, length) in snapshot_files(&copy) {
        sites.add_site(DamagedPart::Snapshot, &name, 0..length);
    }
    let Ok(found) = inspect(&copy.into_disk(), &mut |_| {}) else { return Some(sites) };
    if !found.damages.is_empty() {
        return None;
    }
    sites.add_log_sites(&found);
    let forgettable = sites
        .newest
        .is_none_or(|(first, last)| gap.is_some_and(|elsewhere| elsewhere(first, last)));
    let silent = kind != DamageKind::Rot;
    let is_needed = !forgettable || sites.truncates_from.is_some() || sites.has_hard_state;
    if silent && is_needed || gap.is_none() {
        sites.places.retain(|site| site.part != DamagedPart::NewestCommit);
    }
    if gap.is_none() {
        // The newest commit may be damaged already, and look like unused space.
        sites.places.retain(|site| site.part != DamagedPart::Unused);
    }
    Some(sites)
}

/// Returns the files of finished snapshots, and their lengths in bytes.
fn snapshot_files(state: &DiskState) -> Vec<(String, u64)> {
    let counts = |name: &&String| {
        name.starts_with("snap/") && !name.ends_with(".tmp") && !name.ends_with(".recv")
    };
    let names = state.names.keys().filter(counts);
    names.map(|name| (name.clone(), state.file_length(name))).collect()
}

impl DamageSites {
    /// Adds a place that may be damaged, unless it is empty.
    fn add_site(&mut self, part: DamagedPart, file: &str, range: Range<u64>) {
        if !range.is_empty() {
            self.places.push(DamageSite { part, file: file.to_owned(), range });
        }
    }

    /// Adds all parts of the log that may be damaged: headers, blocks and unused space of its
    /// segments.
    fn add_log_sites(&mut self, found: &Inspection) {
        self.last_index = found.log.last_index;
        let name = |path: &std::path::Path| {
            let below = path.strip_prefix(ROOT).unwrap_or(path);
            below.to_string_lossy().into_owned()
        };
        for segment in &found.segments {
            let file = name(&segment.file);
            self.add_site(DamagedPart::SegmentHeader, &file, 0..PAGE);
            self.add_site(DamagedPart::SegmentHeader, &file, PAGE..2 * PAGE);
            for block in &segment.blocks {
                let (begin, end) = (block.offset, block.offset + block.bytes);
                if block.durable {
                    let body = begin + BLOCK_HEADER_BYTES;
                    self.add_site(DamagedPart::BlockHeader, &file, begin..body);
                    self.add_site(DamagedPart::BlockBody, &file, body..end);
                    continue;
                }
                self.add_site(DamagedPart::NewestCommit, &file, begin..end);
                self.has_hard_state |= block.hard_state.is_some();
                self.truncates_from =
                    self.truncates_from.into_iter().chain(block.truncate_from).min();
                if block.count > 0 {
                    let last = Index(block.first.0 + u64::from(block.count) - 1);
                    let first = self.newest.map_or(block.first, |(first, _)| first);
                    self.newest = Some((first, last));
                }
            }
            self.add_site(DamagedPart::Unused, &file, segment.bytes_used..segment.bytes);
        }
        for (path, bytes) in &found.spares {
            let file = name(path);
            self.add_site(DamagedPart::SegmentHeader, &file, 0..PAGE);
            self.add_site(DamagedPart::Unused, &file, 2 * PAGE..*bytes);
        }
    }
}

impl DiskState {
    /// Returns the length of a file on the simulated disk in bytes, or zero if it does not exist.
    fn file_length(&self, name: &str) -> u64 {
        let file = self.names.get(name).and_then(|file| self.files.get(file));
        file.map_or(0, |file| file.cache.length() as u64)
    }

    /// Returns the name of the simulated file with this number.
    pub(super) fn file_name_of(&self, file: u64) -> Option<&String> {
        self.names.iter().find(|(_, of)| **of == file).map(|(name, _)| name)
    }

    /// Chooses a random place to damage: first the part of the data directory, then a place in it,
    /// because most places are blocks.
    fn choose_damage_site(
        &self,
        sites: &DamageSites,
        kind: DamageKind,
        random: &mut Random,
    ) -> Option<DamageSite> {
        let is_allowed = |site: &&DamageSite| match site.part {
            DamagedPart::SegmentHeader => !self.damaged_headers.contains(&site.file),
            // NODE never had another version than its first one.
            DamagedPart::Node => kind != DamageKind::Stale,
            _ => true,
        };
        let mut allowed: Vec<&DamageSite> = sites.places.iter().filter(is_allowed).collect();
        let mut parts: Vec<DamagedPart> = allowed.iter().map(|site| site.part).collect();
        parts.sort();
        parts.dedup();
        // The newest commit can be damaged only for a moment, so it gets half of the chances.
        let gap = sites.newest.is_some()
            && parts.contains(&DamagedPart::NewestCommit)
            && random.below(2) == 0;
        let mut draw = || choose(random, &parts).copied();
        let mut part = draw()?;
        if matches!(part, DamagedPart::Node | DamagedPart::Shown) {
            // Damage to the log is more interesting.
            part = draw()?;
        }
        part = if gap { DamagedPart::NewestCommit } else { part };
        allowed.retain(|site| site.part == part);
        choose(random, &allowed).map(|site| (*site).clone())
    }

    /// Damages one place on the simulated disk, and returns a record of the damage.
    fn apply_damage(
        &mut self,
        kind: DamageKind,
        site: &DamageSite,
        sites: &DamageSites,
        random: &mut Random,
    ) -> Option<DamageRecord> {
        let id = *self.durable_names.get(&site.file)?;
        // Blocks end in zeros that are never read, so half of the damage is near the beginning.
        let span = [256, u64::MAX][random.below(2) as usize];
        let span = span.min(site.range.end - site.range.start);
        let offset = site.range.start + random.below(span);
        let file = self.files.get_mut(&id)?;
        let mut damaged_pages = vec![(offset / PAGE) as usize];
        if kind == DamageKind::Stale {
            let number = damaged_pages[0];
            let older = file.random_older_version(number, random)?;
            file.durable.replace_page(number, older);
        } else {
            if site.part == DamagedPart::SegmentHeader && random.below(3) == 0 {
                damaged_pages = vec![0, 1];
            }
            for number in &damaged_pages {
                let at = number * PAGE_BYTES + (offset % PAGE) as usize;
                let mut byte = [0];
                file.durable.read(&mut byte, at);
                byte[0] ^= 1 << random.below(8);
                file.durable.write(at, &Bytes::copy_from_slice(&byte));
            }
        }
        if random.below(2) == 0 {
            damaged_pages.iter().for_each(|number| file.evict_page(*number));
        }
        if site.part == DamagedPart::SegmentHeader {
            self.damaged_headers.insert(site.file.clone());
        }
        let first = sites.newest.map_or(sites.last_index.next(), |(first, _)| first);
        let first = sites.truncates_from.map_or(first, |from| from.min(first));
        let forgets = (site.part == DamagedPart::NewestCommit).then_some(first);
        let (part, file) = (site.part, site.file.clone());
        Some(DamageRecord { kind, part, file, offset, missed: None, forgets })
    }

    /// Writes to a file of the simulated disk. A fault may misdirect the write.
    pub(super) fn write_to_file(&mut self, id: u64, offset: usize, bytes: Bytes) {
        if bytes.starts_with(SEGMENT_MAGIC)
            && offset == 0
            && let Some(name) = self.file_name_of(id).cloned()
        {
            // The segment is taken into use again, with two new copies of its header.
            self.damaged_headers.remove(&name);
        }
        let file = self.files.entry(id).or_default();
        file.write(offset, bytes.clone(), &mut self.random);
        if let Some(mut random) = self.astray.take()
            && !self.misdirect_last_write(id, offset as u64, &bytes, &mut random)
        {
            self.astray = Some(random);
        }
    }

    /// Moves the last write to a wrong place on the disk, if the log can detect this. Returns
    /// `true` if it did.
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
        // A database has to notice its own damage.
        if zeros || name.starts_with(DATABASE) || is_header && self.damaged_headers.contains(&name)
        {
            return false;
        }
        let sites = find_damage_sites(self.durable_copy(), None, DamageKind::Misdirected);
        let Some(mut sites) = sites else { return false };
        let meant = offset / PAGE..(offset + bytes.len() as u64).div_ceil(PAGE);
        sites.places.retain(|site| {
            let pages = site.range.start / PAGE..site.range.end.div_ceil(PAGE);
            site.file != name || pages.end <= meant.start || meant.end <= pages.start
        });
        let Some(site) = self.choose_damage_site(&sites, DamageKind::Misdirected, random) else {
            return false;
        };
        let Some(victim) = self.durable_names.get(&site.file).copied() else { return false };
        if let Some(file) = self.files.get_mut(&id) {
            file.drop_last_write();
        }
        if is_header {
            self.damaged_headers.insert(name.clone());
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
                (page..(at + length as u64).div_ceil(PAGE))
                    .for_each(|n| file.evict_page(n as usize));
            }
        }
        if site.part == DamagedPart::SegmentHeader {
            self.damaged_headers.insert(site.file.clone());
        }
        if evicted && let Some(file) = self.files.get_mut(&id) {
            file.durable.extend_to(file.cache.length());
            meant.for_each(|number| file.evict_page(number as usize));
        }
        self.misdirected = Some(DamageRecord {
            kind: DamageKind::Misdirected,
            part: site.part,
            file: site.file,
            offset: at,
            missed: Some((name, offset)),
            forgets: None,
        });
        true
    }
}
