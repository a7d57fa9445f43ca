//! A simulated disk that records its state before each operation. A state consists of the durable
//! data, and of the unsynced sectors, file sizes and directory entries, each of which may or may
//! not survive a power failure.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use raftwright_log::{Disk, DiskFile, Space};

use crate::contents::{Contents, PAGE, SECTOR};
use raftwright_testkit::log::Random;

/// The inode number that all directories share.
const DIRECTORY: usize = usize::MAX;

#[derive(Clone, Debug, Default)]
struct Inode {
    cached: Contents,
    durable: Contents,
    /// For each sector that was written since the last fsync, its contents after each write.
    pending: BTreeMap<usize, Vec<Arc<[u8; SECTOR]>>>,
    /// The lengths that the file has had since the last fsync.
    lengths: Vec<usize>,
    locked: bool,
}

impl Inode {
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.cached.write(offset, bytes);
        let last = self.lengths.last().copied().unwrap_or(self.durable.length);
        if self.cached.length != last {
            self.lengths.push(self.cached.length);
        }
        for sector in offset / SECTOR..(offset + bytes.len()).div_ceil(SECTOR) {
            let written = self.pending.get(&sector).and_then(|versions| versions.last());
            let before = written.map_or(self.durable.sector(sector), |version| version);
            let now = self.cached.sector(sector);
            if before != now {
                self.pending.entry(sector).or_default().push(Arc::new(*now));
            }
        }
    }

    fn sync(&mut self) {
        self.durable = self.cached.clone();
        self.pending.clear();
        self.lengths.clear();
    }

    /// Simulates a failed fsync. The dirty pages are marked clean, although they may not have
    /// reached the disk.
    fn fail_to_sync(&mut self, kept: Kept, random: &mut Random) {
        if let Some(length) = self.lengths.last() {
            self.durable.resize(*length);
        }
        for (sector, versions) in std::mem::take(&mut self.pending) {
            let keep = match kept {
                Kept::Nothing => false,
                Kept::Some => random.chance(2),
                Kept::All => true,
            };
            let version = versions.last().filter(|_| keep && sector * SECTOR < self.durable.length);
            if let Some(version) = version {
                self.durable.write(sector * SECTOR, &**version);
            }
        }
        self.lengths.clear();
    }
}

#[derive(Clone, Debug)]
enum NameChange {
    Add(String, usize),
    Remove(String),
    Rename(String, String, usize),
}

impl NameChange {
    fn dir(&self) -> &str {
        let (Self::Add(name, _) | Self::Remove(name) | Self::Rename(name, ..)) = self;
        name.rsplit_once('/').map_or(".", |(dir, _)| dir)
    }

    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        match self {
            Self::Add(name, inode) => drop(names.insert(name.clone(), *inode)),
            Self::Remove(name) => drop(names.remove(name)),
            Self::Rename(from, to, inode) => {
                if names.get(from) == Some(inode) {
                    names.remove(from);
                }
                names.insert(to.clone(), *inode);
            }
        }
    }
}

/// The complete state of a disk at one moment, including the page cache.
#[derive(Clone, Debug, Default)]
pub struct State {
    inodes: Vec<Inode>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    pending_names: Vec<NameChange>,
    /// The file that was written last.
    touched: Option<usize>,
}

/// An unsynced change, which may or may not have reached the disk when the power failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    place: Place,
    /// The number of possible states. State 0 is the durable state, and the highest number is the
    /// newest state.
    pub options: u8,
    /// Whether to enumerate the states of this change. This is false for `LOCK` and `SHOWN`, which
    /// are independent of all other files, unless they were written last. Only one random state is
    /// then tried for each power failure.
    pub live: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Name(usize),
    Length(usize),
    Sector(usize, usize),
}

/// The state of a sector that was being written when the power failed. It may contain anything.
pub const GARBAGE: u8 = u8::MAX;

impl Choice {
    pub fn is_sector(&self) -> bool {
        matches!(self.place, Place::Sector(..))
    }

    /// Returns a key that is equal for all sectors of one page. Each change of a name or a length
    /// gets a separate key.
    pub fn page(&self) -> (usize, usize, usize) {
        match self.place {
            Place::Name(change) => (0, change, 0),
            Place::Length(inode) => (1, inode, 0),
            Place::Sector(inode, sector) => (2, inode, sector * SECTOR / PAGE),
        }
    }
}

impl State {
    /// Returns all changes that may not be durable yet.
    pub fn choices(&self) -> Vec<Choice> {
        let mut choices = Vec::new();
        for change in 0..self.pending_names.len() {
            choices.push(Choice { place: Place::Name(change), options: 2, live: true });
        }
        let pending = self.pending_names.iter().filter_map(|change| match change {
            NameChange::Add(_, inode) | NameChange::Rename(_, _, inode) => Some(inode),
            NameChange::Remove(_) => None,
        });
        let reachable: BTreeSet<usize> =
            self.durable_names.values().chain(pending).copied().collect();
        let lazy: Vec<usize> =
            ["LOCK", "SHOWN"].iter().filter_map(|name| self.names.get(*name).copied()).collect();
        for (at, inode) in self.inodes.iter().enumerate().filter(|(at, _)| reachable.contains(at)) {
            let live = !lazy.contains(&at) || self.touched == Some(at);
            let options = |count: usize| u8::try_from(count + 1).expect("fewer than 255 versions");
            if !inode.lengths.is_empty() {
                let options = options(inode.lengths_seen().len());
                choices.push(Choice { place: Place::Length(at), options, live });
            }
            for (sector, versions) in &inode.pending {
                let options = options(versions.len());
                choices.push(Choice { place: Place::Sector(at, *sector), options, live });
            }
        }
        choices
    }

    /// Returns the disk after a power failure. `picks` selects the state of each of the `choices`.
    pub fn after_power_cut(&self, choices: &[Choice], picks: &[u8]) -> Image {
        let mut names = self.durable_names.clone();
        let mut contents: Vec<Contents> =
            self.inodes.iter().map(|inode| inode.durable.clone()).collect();
        for (choice, pick) in choices.iter().zip(picks).filter(|(_, pick)| **pick > 0) {
            let version = usize::from(*pick) - 1;
            match choice.place {
                Place::Name(change) => self.pending_names[change].apply(&mut names),
                Place::Length(inode) => {
                    contents[inode].resize(self.inodes[inode].lengths_seen()[version]);
                }
                Place::Sector(inode, sector) => {
                    let start = sector * SECTOR;
                    let length = contents[inode].length.saturating_sub(start).min(SECTOR);
                    if length == 0 {
                        continue;
                    }
                    let contents = &mut contents[inode];
                    if *pick == GARBAGE {
                        contents.write(start, &garbage(start)[..length]);
                    } else {
                        let written = &self.inodes[inode].pending[&sector][version];
                        contents.write(start, &written[..length]);
                    }
                }
            }
        }
        let there = |name: &str| name.rsplit_once('/').is_none_or(|(d, _)| names.contains_key(d));
        let file = |inode: usize| (inode != DIRECTORY).then(|| contents[inode].clone());
        let files = names.iter().filter(|(name, _)| there(name));
        Image(files.map(|(name, inode)| (name.clone(), file(*inode))).collect())
    }
}

impl Inode {
    /// Returns the lengths, other than the durable one, that the file may have after a power
    /// failure. If the file grew by more than a page, this includes an intermediate length.
    fn lengths_seen(&self) -> Vec<usize> {
        let mut lengths = self.lengths.clone();
        let (from, to) = (self.durable.length, self.cached.length);
        if to > from + PAGE {
            lengths.insert(0, from / PAGE * PAGE + PAGE);
        }
        lengths
    }
}

fn garbage(seed: usize) -> [u8; SECTOR] {
    let mut random = Random(seed as u64 ^ 0x6761_7262);
    std::array::from_fn(|_| random.next_u64().to_le_bytes()[0])
}

/// The files and empty directories of a disk after a power failure. There is no page cache.
#[derive(Clone, Debug, Default)]
pub struct Image(BTreeMap<String, Option<Contents>>);

impl Image {
    /// Returns a hash of all file names and contents.
    pub fn hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for (name, contents) in &self.0 {
            name.hash(&mut hasher);
            let Some(contents) = contents else { continue };
            contents.hash(&mut hasher);
        }
        hasher.finish()
    }

    fn state(&self) -> State {
        let mut state = State::default();
        for (name, contents) in &self.0 {
            let mut at = DIRECTORY;
            if let Some(contents) = contents {
                at = state.inodes.len();
                let (cached, durable) = (contents.clone(), contents.clone());
                state.inodes.push(Inode { cached, durable, ..Inode::default() });
            }
            state.names.insert(name.clone(), at);
        }
        state.durable_names = state.names.clone();
        state
    }
}

/// Which of the dirty pages reach the disk during a failed fsync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    Nothing,
    Some,
    All,
}

/// The disk state just before an operation, and the number of the `Promise` that recovery must
/// satisfy after a crash at that point.
#[derive(Clone, Debug)]
pub struct Moment {
    pub state: State,
    pub promise: usize,
    /// A description of the next operation.
    pub next: String,
}

#[derive(Debug, Default)]
struct Inner {
    state: State,
    moments: Option<Vec<Moment>>,
    promise: usize,
    syncs: u64,
    failing: Option<(u64, Kept)>,
    /// The number of recorded moments when the fsync failed.
    failed_at: Option<usize>,
}

/// The recording disk. Clones share the same disk.
#[derive(Clone, Debug, Default)]
pub struct Recorder(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct RecordedFile {
    disk: Recorder,
    inode: usize,
    holds_lock: Mutex<bool>,
}

impl Recorder {
    pub fn new(image: &Image, recording: bool) -> Self {
        Self::of(image.state(), recording)
    }

    /// Returns the disk after the process was killed at `moment`. The page cache survives.
    pub fn after_kill(moment: &Moment) -> Self {
        Self::of(moment.state.clone(), true)
    }

    fn of(mut state: State, recording: bool) -> Self {
        state.inodes.iter_mut().for_each(|inode| inode.locked = false);
        let inner = Inner { state, moments: recording.then(Vec::new), ..Inner::default() };
        Self(Arc::new(Mutex::new(inner)))
    }

    pub fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.clone())
    }

    /// Makes the fsync with the given number fail. Fsyncs are numbered from 0.
    pub fn fail_sync(&self, number: u64, kept: Kept) {
        self.inner().failing = Some((number, kept));
    }

    /// Returns the contents as a process sees them, through the page cache.
    pub fn image(&self) -> Image {
        let State { inodes, names, .. } = &self.inner().state;
        let file = |at: usize| (at != DIRECTORY).then(|| inodes[at].cached.clone());
        Image(names.iter().map(|(name, inode)| (name.clone(), file(*inode))).collect())
    }

    pub fn syncs(&self) -> u64 {
        self.inner().syncs
    }

    /// Sets the number of the promise that applies from now on.
    pub fn promise(&self, number: usize) {
        self.inner().promise = number;
    }

    /// Returns all recorded moments, including a final one after the last operation. Also returns
    /// the position of the first moment after the failed fsync.
    pub fn moments(&self) -> (Vec<Moment>, Option<usize>) {
        let mut inner = self.inner();
        inner.note(|| "nothing".into());
        (inner.moments.take().unwrap_or_default(), inner.failed_at)
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap()
    }

    fn file(&self, inode: usize) -> Arc<dyn DiskFile> {
        Arc::new(RecordedFile { disk: self.clone(), inode, holds_lock: Mutex::new(false) })
    }
}

impl Inner {
    fn note(&mut self, next: impl FnOnce() -> String) {
        let (state, promise) = (&self.state, self.promise);
        if let Some(moments) = &mut self.moments {
            moments.push(Moment { state: state.clone(), promise, next: next() });
        }
    }

    fn change(&mut self, change: NameChange) {
        self.note(|| format!("{change:?}"));
        change.apply(&mut self.state.names);
        self.state.pending_names.push(change);
        self.state.touched = None;
    }

    /// Counts an fsync. If this fsync must fail, returns which pages reach the disk anyway.
    fn sync(&mut self, next: impl FnOnce() -> String) -> Option<Kept> {
        self.note(next);
        self.state.touched = None;
        let number = self.syncs;
        self.syncs += 1;
        let (_, kept) = self.failing.filter(|(failing, _)| *failing == number)?;
        self.failed_at = self.moments.as_ref().map(Vec::len);
        Some(kept)
    }
}

fn failed() -> io::Error {
    io::Error::other("input/output error")
}

impl Disk for Recorder {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let found = self.inner().state.names.get(name).copied();
        Ok(self.file(found.ok_or(io::ErrorKind::NotFound)?))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.inner();
        if inner.state.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = inner.state.inodes.len();
        inner.change(NameChange::Add(name.into(), inode));
        inner.state.inodes.push(Inode::default());
        drop(inner);
        Ok(self.file(inode))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        if !inner.state.names.contains_key(name) {
            inner.change(NameChange::Add(name.into(), DIRECTORY));
        }
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.inner();
        let inode = *inner.state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        inner.change(NameChange::Rename(from.into(), to.into(), inode));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        if !inner.state.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        inner.change(NameChange::Remove(name.into()));
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let inner = self.inner();
        let names = inner.state.names.keys();
        let within = |name: &String| match name.rsplit_once('/') {
            Some((above, name)) => (above == dir).then(|| name.to_owned()),
            None => (dir == ".").then(|| name.clone()),
        };
        Ok(names.filter_map(within).collect())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut inner = self.inner();
        // If a directory fsync fails, its changes remain pending, and a later fsync persists them.
        if inner.sync(|| format!("sync directory {dir}")).is_some() {
            return Err(failed());
        }
        let State { durable_names, pending_names, .. } = &mut inner.state;
        pending_names.retain(|change| {
            let other = change.dir() != dir;
            if !other {
                change.apply(durable_names);
            }
            other
        });
        Ok(())
    }

    fn free_space(&self) -> io::Result<Space> {
        Ok(Space::Unknown)
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("/disk").join(name)
    }
}

impl DiskFile for RecordedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        Ok(self.disk.inner().state.inodes[self.inode].cached.read(offset, buffer))
    }

    fn write_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        let mut inner = self.disk.inner();
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        inner.note(|| format!("write {bytes} bytes at {offset} of file {}", self.inode));
        inner.state.touched = Some(self.inode);
        let is_recording = inner.moments.is_some() || inner.failing.is_some();
        let inode = &mut inner.state.inodes[self.inode];
        if is_recording {
            inode.write(offset, &parts.concat());
        } else {
            // Nothing is being recorded, so there is no need to track the versions of each sector.
            inode.cached.write(offset, &parts.concat());
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut inner = self.disk.inner();
        let failing = inner.sync(|| format!("sync file {}", self.inode));
        let random = &mut Random(inner.syncs);
        let inode = &mut inner.state.inodes[self.inode];
        if let Some(kept) = failing {
            inode.fail_to_sync(kept, random);
            return Err(failed());
        }
        inode.sync();
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.disk.inner().state.inodes[self.inode].cached.length as u64)
    }

    fn try_lock(&self) -> io::Result<bool> {
        let mut inner = self.disk.inner();
        let inode = &mut inner.state.inodes[self.inode];
        let free = !inode.locked;
        inode.locked = true;
        *self.holds_lock.lock().unwrap() |= free;
        Ok(free)
    }
}

impl Drop for RecordedFile {
    fn drop(&mut self) {
        if *self.holds_lock.lock().unwrap() {
            self.disk.inner().state.inodes[self.inode].locked = false;
        }
    }
}
