//! An in-memory disk that can lose or corrupt data, and helpers for tests that run the log on it.

pub mod corruption;
pub mod format;
pub mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use raftwright_core::{Index, NodeId};
use raftwright_log::{
    DataDir, Disk, DiskFile, InitialMember, ListedFile, LockHolder, Log, MemberIdentity, NodeState,
    OpenError, Options, PageCache, Space, Span, StateFiles, Writing,
};

/// The smallest unit that a disk reads.
const SECTOR: usize = 512;

/// The kind of a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process crashes. Unsynced data remains in the page cache, but is not yet on disk.
    Process,
    /// The power fails, and all unsynced data is lost.
    PowerNothing,
    /// The power fails, and random pieces of the unsynced data reach the disk. The value is the
    /// size of each piece, in bytes.
    PowerTorn(usize),
}

/// A small pseudorandom number generator. The same seed reproduces the same run.
#[derive(Clone, Debug)]
pub struct Random(pub u64);

impl Random {
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }

    pub fn chance(&mut self, one_in: u64) -> bool {
        self.below(one_in) == 0
    }
}

#[derive(Clone, Debug, Default)]
struct Inode {
    /// The contents in the page cache. Forks of the disk share them copy-on-write.
    cached: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
    pending: Vec<(usize, Vec<u8>)>,
    /// The sector that contains this byte cannot be read.
    unreadable: Option<usize>,
    locked: bool,
}

#[derive(Clone, Debug)]
enum NameChange {
    Add(String, usize),
    Remove(String),
    Rename(String, String),
}

#[derive(Clone, Debug, Default)]
struct Inner {
    inodes: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    pending_names: Vec<NameChange>,
    operations: u64,
    /// The number of the write operation at which the machine stops.
    cut_at: Option<u64>,
    /// The number of the sync that fails. Afterwards, the kernel considers the affected pages
    /// clean.
    fail_sync_at: Option<u64>,
    syncs: u64,
    /// Whether [`DiskFile::read_cached`] finds all bytes, or else is unavailable.
    has_page_cache: bool,
    free: Option<u64>,
    dead: bool,
}

/// An in-memory disk. Clones refer to the same disk, and `fork` makes an independent copy.
#[derive(Clone, Debug, Default)]
pub struct MemDisk(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct MemFile {
    disk: MemDisk,
    inode: usize,
    holds_lock: Mutex<bool>,
}

fn died() -> io::Error {
    io::Error::other("the machine stopped")
}

fn directory_of(name: &str) -> &str {
    name.rsplit_once('/').map_or(".", |(dir, _)| dir)
}

fn write_into(bytes: &mut Arc<Vec<u8>>, offset: usize, part: &[u8]) {
    let bytes = Arc::make_mut(bytes);
    if bytes.len() < offset + part.len() {
        let grown = vec![0; offset + part.len() - bytes.len()];
        bytes.extend_from_slice(&grown);
    }
    bytes[offset..offset + part.len()].copy_from_slice(part);
}

impl Inner {
    /// Counts a write operation. Returns `true` if the machine stops during this operation, and an
    /// error if it has already stopped.
    fn step(&mut self) -> io::Result<bool> {
        if self.dead {
            return Err(died());
        }
        self.operations += 1;
        self.dead = self.cut_at.is_some_and(|at| self.operations >= at);
        Ok(self.dead)
    }

    fn change_name(names: &mut BTreeMap<String, usize>, change: &NameChange) {
        match change {
            NameChange::Add(name, inode) => drop(names.insert(name.clone(), *inode)),
            NameChange::Remove(name) => drop(names.remove(name)),
            NameChange::Rename(from, to) => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
        }
    }

    fn name_step(&mut self, change: NameChange) -> io::Result<()> {
        let died_now = self.step()?;
        Self::change_name(&mut self.names, &change);
        self.pending_names.push(change);
        if died_now { Err(died()) } else { Ok(()) }
    }
}

impl MemDisk {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap()
    }

    /// Makes all bytes readable without waiting.
    pub fn enable_page_cache(&self) {
        self.inner().has_page_cache = true;
    }

    pub fn fork(&self) -> Self {
        let mut inner = self.inner().clone();
        inner.inodes.iter_mut().for_each(|inode| inode.locked = false);
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Stops the machine after `operations` more write operations.
    pub fn cut_after(&self, operations: u64) {
        let mut inner = self.inner();
        inner.cut_at = Some(inner.operations + operations + 1);
    }

    /// Lets `syncs` more syncs succeed, and makes the next one fail. The data of the failed sync is
    /// lost.
    pub fn fail_sync_after(&self, syncs: u64) {
        let mut inner = self.inner();
        inner.fail_sync_at = Some(inner.syncs + syncs + 1);
    }

    pub fn operations(&self) -> u64 {
        self.inner().operations
    }

    pub fn set_free(&self, free: Option<u64>) {
        self.inner().free = free;
    }

    /// Returns a copy of the disk as it would be after a crash.
    pub fn crash(&self, crash: Crash, random: &mut Random) -> Self {
        let mut inner = self.inner().clone();
        inner.dead = false;
        inner.cut_at = None;
        inner.fail_sync_at = None;
        for inode in &mut inner.inodes {
            inode.locked = false;
            match crash {
                Crash::Process => continue,
                Crash::PowerNothing => {}
                Crash::PowerTorn(sector) => {
                    for (offset, bytes) in &inode.pending {
                        for (at, part) in bytes.chunks(sector).enumerate() {
                            if random.chance(2) {
                                write_into(&mut inode.durable, offset + at * sector, part);
                            }
                        }
                    }
                }
            }
            inode.pending.clear();
            inode.cached.clone_from(&inode.durable);
        }
        if crash != Crash::Process {
            let kept = match crash {
                Crash::PowerTorn(_) => random.below(inner.pending_names.len() as u64 + 1),
                _ => 0,
            };
            let pending = std::mem::take(&mut inner.pending_names);
            for change in pending.iter().take(usize::try_from(kept).unwrap()) {
                Inner::change_name(&mut inner.durable_names, change);
            }
            inner.names = inner.durable_names.clone();
        }
        Self(Arc::new(Mutex::new(inner)))
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        self.contents(name).expect("a file").to_vec()
    }

    /// Returns the contents of a file without copying them, or `None` if it does not exist.
    pub fn contents(&self, name: &str) -> Option<Arc<Vec<u8>>> {
        let inner = self.inner();
        Some(Arc::clone(&inner.inodes[*inner.names.get(name)?].cached))
    }

    /// Returns the names of all files that differ between the two disks.
    pub fn differing(&self, other: &Self) -> Vec<String> {
        let names: BTreeSet<String> = self.names().into_iter().chain(other.names()).collect();
        names.into_iter().filter(|name| self.contents(name) != other.contents(name)).collect()
    }

    /// Replaces the contents of a file, to simulate corruption.
    pub fn put(&self, name: &str, bytes: Vec<u8>) {
        let mut inner = self.inner();
        let at = if let Some(at) = inner.names.get(name).copied() {
            at
        } else {
            inner.inodes.push(Inode::default());
            let at = inner.inodes.len() - 1;
            inner.names.insert(name.into(), at);
            inner.durable_names.insert(name.into(), at);
            at
        };
        let bytes = Arc::new(bytes);
        inner.inodes[at] = Inode { cached: bytes.clone(), durable: bytes, ..Inode::default() };
    }

    pub fn corrupt(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.read(name);
        change(&mut bytes);
        self.put(name, bytes);
    }

    /// Makes the sector with this byte unreadable.
    pub fn lose_sector(&self, name: &str, at: usize) {
        let mut inner = self.inner();
        let inode = inner.names[name];
        inner.inodes[inode].unreadable = Some(at);
    }

    pub fn take_away(&self, name: &str) {
        let mut inner = self.inner();
        inner.names.remove(name).unwrap();
        inner.durable_names.remove(name);
    }

    /// Returns the total size of the files whose names end with `suffix`.
    pub fn total_bytes(&self, suffix: &str) -> usize {
        let inner = self.inner();
        let mut bytes = 0;
        for (name, inode) in &inner.names {
            if name.ends_with(suffix) {
                bytes += inner.inodes[*inode].cached.len();
            }
        }
        bytes
    }

    pub fn names(&self) -> Vec<String> {
        self.inner().names.keys().cloned().collect()
    }
}

impl Disk for MemDisk {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let inner = self.inner();
        let inode = *inner.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(MemFile { disk: self.clone(), inode, holds_lock: Mutex::new(false) }))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.inner();
        if inner.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        inner.inodes.push(Inode::default());
        let inode = inner.inodes.len() - 1;
        inner.name_step(NameChange::Add(name.into(), inode))?;
        Ok(Arc::new(MemFile { disk: self.clone(), inode, holds_lock: Mutex::new(false) }))
    }

    fn create_dir(&self, _name: &str) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner().name_step(NameChange::Rename(from.into(), to.into()))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        if !inner.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        inner.name_step(NameChange::Remove(name.into()))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let names = self.inner();
        let mut found = Vec::new();
        for name in names.names.keys() {
            if dir == "." {
                let top = name.split('/').next().unwrap_or_default().to_owned();
                if found.last() != Some(&top) {
                    found.push(top);
                }
            } else if let Some(rest) = name.strip_prefix(&format!("{dir}/")) {
                found.push(rest.to_owned());
            }
        }
        Ok(found)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut inner = self.inner();
        if inner.step()? {
            return Err(died());
        }
        let changes = std::mem::take(&mut inner.pending_names);
        for change in changes {
            let (NameChange::Add(name, _) | NameChange::Remove(name) | NameChange::Rename(name, _)) =
                &change;
            if directory_of(name) == dir {
                Inner::change_name(&mut inner.durable_names, &change);
            } else {
                inner.pending_names.push(change);
            }
        }
        Ok(())
    }

    fn free_space(&self) -> io::Result<Space> {
        Ok(self.inner().free.map_or(Space::Unknown, Space::Bytes))
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("/disk").join(name)
    }
}

impl DiskFile for MemFile {
    fn read_cached(&self, buffer: &mut [u8], offset: u64) -> PageCache {
        if !self.disk.inner().has_page_cache {
            return PageCache::Unavailable;
        }
        let is_read = self.read_at(buffer, offset).is_ok_and(|count| count == buffer.len());
        if is_read { PageCache::Hit } else { PageCache::Miss }
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let inner = self.disk.inner();
        let offset = usize::try_from(offset).unwrap();
        let wanted = offset / SECTOR..(offset + buffer.len()).div_ceil(SECTOR);
        if inner.inodes[self.inode].unreadable.is_some_and(|at| wanted.contains(&(at / SECTOR))) {
            return Err(io::Error::other("input/output error"));
        }
        let rest = inner.inodes[self.inode].cached.get(offset..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn write_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        let mut inner = self.disk.inner();
        let died_now = inner.step()?;
        let bytes = parts.concat();
        let offset = usize::try_from(offset).unwrap();
        let free = inner.free;
        let inode = &mut inner.inodes[self.inode];
        let growth = (offset + bytes.len()).saturating_sub(inode.cached.len()) as u64;
        if free.is_some_and(|free| free < growth) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        write_into(&mut inode.cached, offset, &bytes);
        inode.pending.push((offset, bytes));
        inner.free = free.map(|free| free - growth);
        if died_now { Err(died()) } else { Ok(()) }
    }

    fn write_bypassing_cache(&self, bytes: &[u8], offset: u64, _: bool) -> io::Result<()> {
        // Require alignment, because an unaligned write would go through the page cache on a real
        // disk.
        let places = [bytes.as_ptr().addr(), bytes.len(), usize::try_from(offset).unwrap()];
        assert!(places.iter().all(|place| place.is_multiple_of(4096)), "not aligned: {places:?}");
        self.write_at(&[bytes], offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut inner = self.disk.inner();
        if inner.step()? {
            return Err(died());
        }
        inner.syncs += 1;
        let fails = inner.fail_sync_at.is_some_and(|at| inner.syncs == at);
        let inode = &mut inner.inodes[self.inode];
        let pending = std::mem::take(&mut inode.pending);
        if fails {
            // The kernel considers the pages clean, so no later sync writes them.
            return Err(io::Error::other("input/output error"));
        }
        for (offset, bytes) in pending {
            write_into(&mut inode.durable, offset, &bytes);
        }
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.disk.inner().inodes[self.inode].cached.len() as u64)
    }

    fn try_lock(&self) -> io::Result<bool> {
        let mut inner = self.disk.inner();
        let inode = &mut inner.inodes[self.inode];
        let free = !inode.locked;
        inode.locked = true;
        *self.holds_lock.lock().unwrap() |= free;
        Ok(free)
    }
}

impl Drop for MemFile {
    fn drop(&mut self) {
        if *self.holds_lock.lock().unwrap() {
            self.disk.inner().inodes[self.inode].locked = false;
        }
    }
}

pub fn holder() -> LockHolder {
    LockHolder { pid: 7, address: ":9990".into() }
}

pub fn identity(incarnation: u128) -> MemberIdentity {
    let initial_members = vec![InitialMember { address: ":9990".into(), incarnation }];
    MemberIdentity {
        incarnation,
        cluster: 99,
        id: NodeId(1),
        address: ":9990".into(),
        initial_members,
        lineage: Default::default(),
    }
}

/// Returns options for small segments of 64 KiB, of which 48 KiB are available for blocks.
pub fn small(seed: u64) -> Options {
    Options {
        segment_bytes_start: 64 << 10,
        segment_bytes_max: 64 << 10,
        spares: 1,
        seed: Some(seed),
    }
}

/// Opens the data directory and its log. A new directory is first given a member identity.
pub fn open_with(disk: &dyn CloneDisk, options: Options) -> Result<(DataDir, Log), OpenError> {
    let mut dir = DataDir::open_seeded(disk.shared(), holder(), Some(5))?;
    if let NodeState::New { incarnation } = *dir.identity() {
        dir.set_identity(NodeState::Member(identity(incarnation))).map_err(|source| {
            OpenError::Io { doing: "write", path: PathBuf::from("NODE"), source }
        })?;
    }
    let log = dir.open_log(options)?;
    Ok((dir, log))
}

pub fn open(disk: &MemDisk, seed: u64) -> Result<(DataDir, Log), OpenError> {
    open_with(disk, small(seed))
}

/// Writes a state file with these bytes.
pub fn state_file(place: &StateFiles, span: Option<Span>, bytes: &[u8]) -> io::Result<ListedFile> {
    let mut writer = place.create(Writing::Cached)?;
    writer.append(bytes)?;
    Ok(ListedFile { file: writer.finish()?, span, label: "label".into() })
}

pub trait CloneDisk {
    fn shared(&self) -> Arc<dyn Disk>;
}

impl CloneDisk for MemDisk {
    fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }
}

/// Reads all entries of the log from the disk.
pub fn read_all(log: &Log, last: Index) -> Vec<raftwright_log::Entry> {
    read_after(log, log.recovered.start.index, last)
}

/// Reads the entries after `start`.
pub fn read_after(log: &Log, start: Index, last: Index) -> Vec<raftwright_log::Entry> {
    let mut entries: Vec<raftwright_log::Entry> = Vec::new();
    while start.0 + (entries.len() as u64) < last.0 {
        let next = Index(start.0 + entries.len() as u64 + 1);
        let range = log.reader.read(next, last, 10_000).unwrap();
        let decoded: Vec<_> =
            range.bytes.iter().flat_map(|b| raftwright_log::decode_entries(b).unwrap()).collect();
        assert_eq!(decoded, range.entries, "the slices contain exactly the entries");
        entries.extend(range.entries);
    }
    entries
}
