//! A simple, independent reader of the disk format, based on the offsets in
//! `docs/reference/disk-format.md`. It predicts what recovery should do with a corrupt data
//! directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftwright_core::{HardState, LogId, NodeId, Term};
use raftwright_log::{Kind, decode_entries};

use crate::log::MemDisk;
use crate::log::format::{DATA, PAGE, SECTOR, SECTOR_DATA, stored_at, u32_at, u64_at};

pub const HEAD: usize = 128;
const ENTRIES: u16 = 1;
const HARD_STATE: u16 = 2;
const TRUNCATE: u16 = 4;
const PEERS: u16 = 8;
const SEAL: u16 = 32;

pub type Entries = Vec<(Term, Kind, Vec<u8>)>;

#[derive(Clone, Debug)]
pub struct Block {
    pub at: usize,
    /// The end of the body. Zeros and trailers follow up to `next`.
    pub end: usize,
    pub next: usize,
    pub kinds: u16,
    pub number: u64,
    synced: u64,
    first: u64,
    count: u64,
    truncate: u64,
    hard_state: HardState,
    /// The last index of the log before this block.
    last_before: u64,
}

#[derive(Clone, Debug)]
pub struct Segment {
    pub name: String,
    order: u64,
    base: u64,
    synced: u64,
    salt: u64,
    used: bool,
    hard_state: HardState,
    /// All blocks written since the segment was last reused. The next segment may supersede the
    /// last few.
    pub blocks: Vec<Block>,
    /// The log's last index when the next segment was started, according to that segment's header.
    last_certified: Option<u64>,
    /// Number of blocks that belong to the log.
    pub counted: usize,
}

/// A snapshot, and the name of its file.
#[derive(Clone, Debug)]
pub struct Stored {
    pub id: LogId,
    file: String,
}

/// The contents of a directory.
#[derive(Debug)]
pub struct Layout {
    /// The last entry before the log.
    pub start: LogId,
    /// The snapshots, newest first.
    pub snapshots: Vec<Stored>,
    /// The segments of the log, oldest first.
    pub chain: Vec<Segment>,
    /// The state of the log before each block of the newest segment, and after the last block. A
    /// state consists of the entries and the body of the latest PEERS block.
    pub states: Vec<(Entries, Vec<u8>)>,
    image: MemDisk,
    /// Earlier contents of NODE.
    nodes: Vec<Vec<u8>>,
}

/// The expected result of opening a data directory.
#[derive(Debug, PartialEq)]
pub enum Expected {
    Rejected {
        /// The error must mention one of these files. A missing file may be reported under its own
        /// name or under the name of its neighbor.
        files: Vec<String>,
        offset: usize,
        /// The first affected index, and the last one if it is known.
        first: Option<u64>,
        last: Option<u64>,
    },
    Opened {
        /// The log ends before this block of the newest segment.
        blocks: usize,
        ambiguous: bool,
        hard_state: HardState,
    },
}

enum Copy {
    Zero,
    Corrupt,
    Valid { order: u64, number: u32, bytes: u64 },
}

#[derive(Clone, Copy, PartialEq)]
enum Sector {
    Written,
    Unwritten,
    Unknown,
}

fn sector_at(segment: &[u8], at: usize, salt: u64) -> Sector {
    let sector = &segment[at..at + SECTOR];
    if sector.iter().all(|byte| *byte == 0) {
        Sector::Unwritten
    } else if u32_at(sector, SECTOR - 4) != crc32c::crc32c(&sector[..SECTOR - 4]) ^ at as u32 {
        Sector::Unknown
    } else if u32_at(sector, SECTOR_DATA) == salt as u32 {
        Sector::Written
    } else {
        Sector::Unwritten
    }
}

fn vote_at(bytes: &[u8], at: usize) -> HardState {
    let voted_for = (bytes[at + 16] != 0).then(|| NodeId(u64_at(bytes, at + 8)));
    HardState { term: Term(u64_at(bytes, at)), voted_for }
}

/// Strips the sector trailers from a block. The trailers do not affect whether the block is valid.
fn without_trailers(sectors: &[u8]) -> Vec<u8> {
    let data = sectors.chunks(SECTOR).map(|sector| &sector[..sector.len().min(SECTOR_DATA)]);
    data.collect::<Vec<_>>().concat()
}

fn copy_at(segment: &[u8], at: usize) -> Copy {
    let page = &segment[at..at + PAGE];
    if page.iter().all(|byte| *byte == 0) {
        return Copy::Zero;
    }
    let crc = crc32c::crc32c_append(crc32c::crc32c(&page[..12]), &page[16..]);
    let crc = crc32c::crc32c_append(crc, &(at as u64).to_le_bytes());
    if !page.starts_with(b"RAFTSLOT") || u32_at(page, 12) != crc {
        return Copy::Corrupt;
    }
    Copy::Valid { order: u64_at(page, 64), number: u32_at(page, 88), bytes: u64_at(page, 80) }
}

impl Segment {
    fn read(name: &str, segment: &[u8]) -> Self {
        let mut blocks = Vec::new();
        let mut at = DATA;
        while at < segment.len()
            && segment[at..].starts_with(b"RBLK")
            && segment[at + 24..at + 32] == segment[72..80]
        {
            let end = at + stored_at(HEAD + u32_at(segment, at + 68) as usize - 1) + 1;
            let kinds = u16::from_le_bytes(segment[at + 4..at + 6].try_into().unwrap());
            blocks.push(Block {
                at,
                end,
                next: end.next_multiple_of(PAGE),
                kinds,
                number: u64_at(segment, at + 32),
                synced: u64_at(segment, at + 40),
                first: u64_at(segment, at + 56),
                count: if kinds & SEAL == 0 { u64::from(u32_at(segment, at + 64)) } else { 0 },
                truncate: u64_at(segment, at + 112),
                hard_state: vote_at(segment, at + 88),
                last_before: 0,
            });
            at = end.next_multiple_of(PAGE);
        }
        Self {
            name: name.to_owned(),
            order: u64_at(segment, 64),
            base: u64_at(segment, 96),
            synced: u64_at(segment, 112),
            salt: u64_at(segment, 72),
            used: u32_at(segment, 92) != 0,
            hard_state: vote_at(segment, 144),
            last_certified: None,
            counted: blocks.len(),
            blocks,
        }
    }

    /// Returns the offset at which the last block ends.
    pub fn end(&self) -> usize {
        self.blocks.last().map_or(DATA, |block| block.next)
    }
}

impl Layout {
    pub fn of(image: &MemDisk, nodes: Vec<Vec<u8>>) -> Self {
        let mut by_order = BTreeMap::new();
        for name in image.names().iter().filter(|name| name.ends_with(".seg")) {
            let bytes = image.contents(name).unwrap();
            by_order.insert(u64_at(&bytes, 64), (name.clone(), bytes));
        }
        let mut chain = Vec::new();
        let (order, (_, newest)) = by_order.last_key_value().unwrap();
        let (first, start) = (u64_at(newest, 224), (u64_at(newest, 168), u64_at(newest, 176)));
        let mut order = *order;
        while order != 0 {
            let (name, bytes) = &by_order[&order];
            chain.insert(0, Segment::read(name, bytes));
            order = if order == first { 0 } else { u64_at(bytes, 120) };
        }
        for at in 1..chain.len() {
            let base = chain[at].base;
            let header = image.contents(&chain[at].name).unwrap();
            chain[at - 1].last_certified = Some(u64_at(&header, 184));
            chain[at - 1].counted = usize::try_from(base - chain[at - 1].base).unwrap();
        }
        let (start, snapshots) = (LogId::new(start.0, start.1), stored(image));
        let (states, image) = (Vec::new(), image.fork());
        let mut layout = Self { start, snapshots, chain, states, image, nodes };
        layout.replay();
        layout
    }

    fn replay(&mut self) {
        let (mut entries, mut peers) = (Entries::new(), Vec::new());
        let (newest, start) = (self.chain.len() - 1, self.start.index.0);
        for (place, segment) in self.chain.iter_mut().enumerate() {
            let bytes = self.image.contents(&segment.name).unwrap();
            let counted = segment.counted;
            for (at, block) in segment.blocks.iter_mut().enumerate() {
                block.last_before = start + entries.len() as u64;
                if at >= counted {
                    continue;
                }
                if place == newest {
                    self.states.push((entries.clone(), peers.clone()));
                }
                let body = &without_trailers(&bytes[block.at..block.end])[HEAD..];
                if block.kinds & TRUNCATE != 0 {
                    entries.truncate(usize::try_from(block.truncate - 1 - start).unwrap());
                }
                if block.kinds & ENTRIES != 0 {
                    let found = decode_entries(&bytes::Bytes::copy_from_slice(body)).unwrap();
                    entries.extend(found.iter().map(|e| (e.term, e.kind, e.payload.to_vec())));
                }
                if block.kinds & PEERS != 0 {
                    peers = body.to_vec();
                }
            }
        }
        self.states.push((entries, peers));
    }

    pub fn newest(&self) -> &Segment {
        self.chain.last().unwrap()
    }

    /// Returns the expected result of opening the corrupt directory `image`.
    pub fn expected(&self, image: &MemDisk) -> Expected {
        if let Some(rejected) = self.judge_node(image).or_else(|| self.judge_headers(image)) {
            return rejected;
        }
        for segment in &self.chain[..self.chain.len() - 1] {
            let corrupt = |block: &&Block| !self.is_whole(image, segment, block);
            if let Some(block) = segment.blocks[..segment.counted].iter().find(corrupt) {
                return self.rejected_block(image, segment, block);
            }
        }
        match self.judge_tail(image) {
            Expected::Opened { .. } if self.start.index.0 > 0 && self.usable(image).is_empty() => {
                rejected(vec!["snap".into()])
            }
            judged => judged,
        }
    }

    /// Returns the snapshots that are accepted at startup, when only the header and the last
    /// section of each are checked.
    pub fn usable(&self, image: &MemDisk) -> Vec<LogId> {
        /// Size of the last section, in bytes.
        const END: usize = 64;
        let has_same_ends = |stored: &&Stored| {
            let whole = self.image.contents(&stored.file).unwrap();
            let end = whole.len() - END;
            image.contents(&stored.file).is_some_and(|now| {
                now.len() == whole.len()
                    && now[..HEAD] == whole[..HEAD]
                    && now[end..] == whole[end..]
            })
        };
        let ends = self.snapshots.iter().filter(has_same_ends);
        ends.map(|stored| stored.id).collect()
    }

    /// Returns `true` if the snapshot's file is unchanged.
    pub fn is_kept(&self, image: &MemDisk, id: LogId) -> bool {
        let stored = self.snapshots.iter().find(|stored| stored.id == id).unwrap();
        image.contents(&stored.file) == self.image.contents(&stored.file)
    }

    fn judge_node(&self, image: &MemDisk) -> Option<Expected> {
        let (node, whole) = (image.contents("NODE"), self.image.contents("NODE"));
        let older = node.as_ref().is_some_and(|node| self.nodes.contains(node));
        let new =
            node.as_ref().is_some_and(|node| node.windows(10).any(|words| words == b"state new\n"));
        (node != whole && (!older || new)).then(|| rejected(vec!["NODE".into()]))
    }

    fn judge_headers(&self, image: &MemDisk) -> Option<Expected> {
        let mut found = Vec::new();
        for name in image.names().iter().filter(|name| name.ends_with(".seg")) {
            let bytes = image.contents(name).unwrap();
            if !bytes.len().is_power_of_two() || bytes.len() < 32 << 10 {
                return Some(rejected(vec![name.clone()]));
            }
            let winner = match (copy_at(&bytes, 0), copy_at(&bytes, PAGE)) {
                (Copy::Valid { order: a, number, bytes }, Copy::Valid { order: b, .. })
                    if a >= b =>
                {
                    (a, number, bytes)
                }
                (_, Copy::Valid { order, number, bytes })
                | (Copy::Valid { order, number, bytes }, _) => (order, number, bytes),
                (_, Copy::Corrupt) => return Some(rejected(vec![name.clone()])),
                (_, Copy::Zero) => continue,
            };
            let (order, number, size) = winner;
            if *name != format!("wal/{number:02}.seg") || size != bytes.len() as u64 {
                return Some(rejected(vec![name.clone()]));
            }
            found.push((order, name.clone()));
        }
        let lost = |segment: &&Segment| !found.contains(&(segment.order, segment.name.clone()));
        let segment = self.chain.iter().find(lost)?;
        Some(rejected(vec!["wal".into(), segment.name.clone()]))
    }

    fn judge_tail(&self, image: &MemDisk) -> Expected {
        let segment = self.newest();
        let bytes = image.contents(&segment.name).unwrap();
        let corrupt = |block: &Block| !self.is_whole(image, segment, block);
        let cut = segment.blocks.iter().position(corrupt).unwrap_or(segment.blocks.len());
        let legible =
            || segment.blocks[cut..].iter().filter(|block| self.is_legible(image, segment, block));
        if let Some(block) = segment.blocks.get(cut) {
            let proven = legible().map(|later| later.synced).max().unwrap_or(0).max(segment.synced);
            if proven >= block.number {
                return self.rejected_block(image, segment, block);
            }
        }
        let at = segment.blocks.get(cut).map_or(segment.end(), |block| block.at);
        if self.may_have_lost_a_vote(image, segment, at) {
            let next = self.start.index.0 + self.states[cut].0.len() as u64 + 1;
            let files = vec![segment.name.clone()];
            return Expected::Rejected { files, offset: at, first: Some(next), last: None };
        }
        let page = &bytes[at..at + PAGE];
        let resembles_block = u64_at(page, 24) == segment.salt
            || (page.starts_with(b"RBLK") && u64_at(page, 16) == segment.order);
        // In a reused segment, the trailers distinguish stale sectors from corrupt ones.
        let is_unwritten = |at| sector_at(&bytes, at, segment.salt) == Sector::Unwritten;
        let is_old = is_unwritten(at) || (at + SECTOR..at + PAGE).step_by(SECTOR).all(is_unwritten);
        let strange = if segment.used { !is_old } else { page.iter().any(|byte| *byte != 0) };
        let older = self.chain[..self.chain.len() - 1].iter();
        let votes = older
            .flat_map(|segment| &segment.blocks[..segment.counted])
            .chain(&segment.blocks[..cut])
            .chain(legible())
            .filter(|block| block.kinds & HARD_STATE != 0)
            .map(|block| block.hard_state);
        let votes = votes.chain(self.chain.iter().map(|segment| segment.hard_state));
        Expected::Opened {
            blocks: cut,
            ambiguous: resembles_block || strange || legible().next().is_some(),
            hard_state: votes.max_by_key(|vote| (vote.term, vote.voted_for.is_some())).unwrap(),
        }
    }

    /// Returns `true` if two consecutive pages are corrupt, at or after `at` and before any sign of
    /// a torn write. These pages may have held both copies of a vote.
    fn may_have_lost_a_vote(&self, image: &MemDisk, segment: &Segment, mut at: usize) -> bool {
        let bytes = image.contents(&segment.name).unwrap();
        let sectors = |from: usize, to: usize| -> Vec<Sector> {
            (from..to).step_by(SECTOR).map(|at| sector_at(&bytes, at, segment.salt)).collect()
        };
        let mut follows_corrupt_page = false;
        while at < bytes.len() {
            let block = segment.blocks.iter().find(|block| block.at == at);
            if let Some(block) = block.filter(|block| self.is_legible(image, segment, block)) {
                let found = sectors(at, block.next);
                if found.contains(&Sector::Unwritten) && !found.contains(&Sector::Unknown) {
                    return false;
                }
                (at, follows_corrupt_page) = (block.next, false);
                continue;
            }
            let found = sectors(at, at + PAGE);
            let is_unused = found[1..].iter().all(|sector| *sector == Sector::Unwritten);
            match found[0] {
                Sector::Unwritten => return false,
                Sector::Written => follows_corrupt_page = false,
                Sector::Unknown if is_unused => return false,
                Sector::Unknown if follows_corrupt_page => return true,
                Sector::Unknown => follows_corrupt_page = true,
            }
            at += PAGE;
        }
        false
    }

    fn rejected_block(&self, image: &MemDisk, segment: &Segment, block: &Block) -> Expected {
        let next = block.last_before + 1;
        let mut later = segment.blocks.iter().filter(|later| later.at > block.at);
        let range = if self.is_legible(image, segment, block) {
            let entries = block.kinds & ENTRIES != 0;
            entries.then(|| (block.first, Some(block.first + block.count - 1)))
        } else if let Some(resumes) = later
            .find(|later| self.is_legible(image, segment, later))
            .map(|later| later.first)
            .or(segment.last_certified.map(|last| last + 1))
        {
            (resumes > next).then(|| (next, Some(resumes - 1)))
        } else {
            Some((next, None))
        };
        Expected::Rejected {
            files: vec![segment.name.clone()],
            offset: block.at,
            first: range.map(|(first, _)| first),
            last: range.and_then(|(_, last)| last),
        }
    }

    /// Returns true if the header of the block did not change.
    fn is_legible(&self, image: &MemDisk, segment: &Segment, block: &Block) -> bool {
        self.is_same(image, segment, block.at, block.at + HEAD)
    }

    fn is_whole(&self, image: &MemDisk, segment: &Segment, block: &Block) -> bool {
        self.is_same(image, segment, block.at, block.end)
    }

    fn is_same(&self, image: &MemDisk, segment: &Segment, from: usize, to: usize) -> bool {
        let (now, whole) =
            (image.contents(&segment.name).unwrap(), self.image.contents(&segment.name).unwrap());
        Arc::ptr_eq(&now, &whole)
            || without_trailers(&now[from..to]) == without_trailers(&whole[from..to])
    }
}

/// Returns the snapshots, newest first.
fn stored(image: &MemDisk) -> Vec<Stored> {
    let id = |name: &str| {
        let (index, term) = name.strip_prefix("snap/")?.split_once('-')?;
        Some(LogId::new(index.parse().ok()?, term.parse().ok()?))
    };
    let mut found = Vec::new();
    for name in image.names() {
        let Some(id) = id(&name) else { continue };
        found.push(Stored { id, file: name });
    }
    found.sort_by_key(|stored| std::cmp::Reverse(stored.id.index));
    found
}

fn rejected(files: Vec<String>) -> Expected {
    Expected::Rejected { files, offset: 0, first: None, last: None }
}

/// Returns the highest index in the `SHOWN` file, or `None` if both of its copies are lost.
pub fn shown(image: &MemDisk) -> Option<u64> {
    let bytes = image.contents("SHOWN")?;
    let copies = [0, PAGE].into_iter().filter_map(|at| bytes.get(at..at + 64));
    let valid = |copy: &&[u8]| {
        copy.starts_with(b"RAFTSHOW")
            && copy[8..10] == [1, 0]
            && u32_at(copy, 60) == crc32c::crc32c(&copy[..60])
    };
    copies.filter(valid).map(|copy| u64_at(copy, 32)).max()
}
