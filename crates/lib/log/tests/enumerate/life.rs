//! Runs scripts of a member's operations on its data directory. For each moment of a script, it
//! records a *promise*: the conditions that recovery must satisfy if the member crashes then.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use raftwright_core::{HardState, Index, LogId, NodeId, Term};
use raftwright_log::{
    DataDir, Kind, ListedFile, Log, NodeState, Options, PeerBoot, RecoveredLog, ShownMark,
    SnapshotError, Snapshots, Space, Span, StateFiles, Write, encode_entry,
};

use crate::disk::{Image, Kept, Moment, Recorder};
use crate::recover::Outcome;
use raftwright_testkit::log::model::Model;
use raftwright_testkit::log::{MemDisk, Random, holder, identity, open, read_all, state_file};

/// One operation of a member.
#[derive(Clone, Debug)]
pub enum Step {
    /// Opens the data directory.
    Enter,
    /// Stores a member identity in the data directory.
    Found,
    Remove,
    /// Opens the log.
    Start,
    /// Writes one group commit.
    Commit(Vec<Part>),
    Attest,
    Spare,
    /// Records that the output of all committed entries has been printed.
    Show,
    /// Writes a snapshot of the committed entries.
    Snapshot,
    /// Removes the entries that the newest snapshot covers, and the older snapshots.
    Compact,
    /// Receives a snapshot from another member. The snapshot is the given number of entries ahead
    /// of the local commit index.
    Install(u64),
    /// Writes a snapshot with new state files, and removes the older snapshot. Both may have the
    /// same index.
    Checkpoint,
    /// Like `Checkpoint`, but the state files come from another data directory.
    Import,
    /// Like `Install`, for a snapshot with state files. The transfer is interrupted once.
    CatchUp(u64),
    /// Removes spare segments, as the log does when the disk is full.
    Shrink,
    /// Declares the segment files stale, as a defragmentation does.
    MarkStale,
    Stop,
}

/// One write in a group commit.
#[derive(Clone, Debug)]
pub enum Part {
    /// Appends entries with these payload sizes.
    Entries(Vec<usize>),
    /// Replaces the given number of entries at the end of the log with entries of these sizes.
    Replace(u64, Vec<usize>),
    /// Starts a new term with a vote. `Term` starts a new term without a vote.
    Vote,
    Term,
    Peers(u64),
    /// Commits all entries.
    Commit,
    /// A random valid write.
    Any(u64),
}

pub struct Workload {
    pub name: String,
    pub segment_bytes: u64,
    pub steps: Vec<Step>,
}

/// The last index of a log, and the hash of all its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tip {
    pub last: u64,
    pub hash: u64,
}

/// The conditions that recovery must satisfy after a crash at one moment of a script.
#[derive(Clone, Debug, Default)]
pub struct Promise {
    /// The incarnation (ID) of the data directory, if another server may already know it.
    pub incarnation: Option<u128>,
    /// The allowed contents of the `NODE` file. The list is empty for a new directory.
    pub identities: Vec<NodeState>,
    pub votes: Vec<HardState>,
    pub peers: Vec<Vec<PeerBoot>>,
    /// The allowed ends of the recovered log.
    pub ends: Vec<Tip>,
    /// For each index, the hash of the committed entries up to that index.
    pub prefixes: Vec<u64>,
    /// The boot epoch of the last startup that another server may know about.
    pub epoch: u64,
    /// The index of the newest snapshot that must exist.
    pub snapshot: u64,
    pub shown: u64,
}

type Entry = (Term, Kind, Vec<u8>);

/// Returns the hash of each prefix of the log. `before` contains the hashes of the prefixes that
/// end before `entries`.
pub fn prefixes(before: &[u64], entries: &[Entry]) -> Vec<u64> {
    let mut hashes = before.to_vec();
    for (term, kind, payload) in entries {
        let mut hasher = DefaultHasher::new();
        (hashes.last(), term.0, kind.0).hash(&mut hasher);
        hasher.write(payload);
        hashes.push(hasher.finish());
    }
    hashes
}

pub fn tip(before: &[u64], entries: &[Entry]) -> Tip {
    let hashes = prefixes(before, entries);
    Tip { last: hashes.len() as u64 - 1, hash: hashes.last().copied().unwrap_or(0) }
}

/// Reads all entries of the log.
pub fn entries_of(log: &Log) -> Vec<Entry> {
    let entries = read_all(log, log.recovered.last_index);
    entries.iter().map(|entry| (entry.term, entry.kind, entry.payload.to_vec())).collect()
}

/// The state of a running script.
struct Life<'a> {
    disk: &'a Recorder,
    segment_bytes: u64,
    random: Random,
    promises: Vec<Promise>,
    now: Promise,
    /// Whether the script knows the contents of the log. After a crash, they are unknown until the
    /// log is opened again.
    known: bool,
    acked: Model,
    attempted: Model,
    writes: Vec<Write>,
    /// The hashes of all prefixes up to the first entry of the log.
    before: Vec<u64>,
    snapshot: LogId,
    /// The prefix hashes of the snapshot that is being installed.
    installing: Option<Vec<u64>>,
    starts: u64,
    shown: u64,
    dir: Option<DataDir>,
    log: Option<Log>,
    mark: Option<ShownMark>,
}

/// The recording of a finished script.
pub struct Story {
    pub promises: Vec<Promise>,
    pub moments: Vec<Moment>,
    /// The position of the first moment after the failed fsync.
    pub failed_at: Option<usize>,
    pub syncs: u64,
}

/// Runs a script on an empty disk. If an fsync fails, the process exits, and a new process
/// continues the script.
pub fn live(workload: &Workload, failing: Option<(u64, Kept)>) -> Result<Story, String> {
    let disk = Recorder::new(&Image::default(), true);
    if let Some((number, kept)) = failing {
        disk.fail_sync(number, kept);
    }
    let mut life = Life::new(&disk, workload.segment_bytes);
    life.tell();
    let mut failing = failing.is_some();
    for step in workload.steps.iter().chain([&Step::Stop, &Step::Start]) {
        if let Err(error) = life.take(step) {
            if !std::mem::take(&mut failing) {
                return Err(format!("{step:?}: {error}"));
            }
            life.stop();
        }
    }
    Ok(life.story())
}

/// Runs `steps` on a disk after a crash. Initially, nothing is known about the disk's contents
/// except `promise`.
pub fn live_on(
    disk: &Recorder,
    workload: &Workload,
    promise: &Promise,
    steps: &[Step],
) -> Result<Story, String> {
    let mut life = Life::new(disk, workload.segment_bytes);
    (life.known, life.starts, life.shown) = (false, STARTS_BEFORE, promise.shown);
    life.now = promise.clone();
    life.tell();
    for step in steps {
        life.take(step).map_err(|error| format!("{step:?}: {error}"))?;
    }
    Ok(life.story())
}

/// Startups after a crash are numbered from here, so that each startup has a different random seed.
const STARTS_BEFORE: u64 = 5000;

impl<'a> Life<'a> {
    fn new(disk: &'a Recorder, segment_bytes: u64) -> Self {
        Self {
            disk,
            segment_bytes,
            random: Random(1),
            promises: Vec::new(),
            now: Promise::default(),
            known: true,
            acked: Model::default(),
            attempted: Model::default(),
            writes: Vec::new(),
            before: vec![0],
            snapshot: LogId::default(),
            installing: None,
            starts: 0,
            shown: 0,
            dir: None,
            log: None,
            mark: None,
        }
    }

    fn story(mut self) -> Story {
        self.stop();
        let syncs = self.disk.syncs();
        let (moments, failed_at) = self.disk.moments();
        Story { promises: self.promises, moments, failed_at, syncs }
    }

    /// Records the promise that applies from now on.
    fn tell(&mut self) {
        if self.known {
            self.tell_of_log();
        }
        self.disk.promise(self.promises.len());
        self.promises.push(self.now.clone());
    }

    fn tell_of_log(&mut self) {
        self.now.votes = vec![self.acked.hard_state, self.attempted.hard_state];
        self.now.peers = vec![self.acked.peers.clone(), self.attempted.peers.clone()];
        let ends = self.acked.steps(&self.writes);
        self.now.ends = ends.iter().map(|entries| tip(&self.before, entries)).collect();
        self.now.prefixes = prefixes(&self.before, &self.attempted.entries);
        if let Some(hashes) = &self.installing {
            self.now.ends.push(tip(hashes, &[]));
            self.now.prefixes.clone_from(hashes);
        }
        self.now.snapshot = self.snapshot.index.0;
        self.now.shown = self.shown;
    }

    fn take(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::Enter => self.enter(),
            Step::Found => {
                self.enter()?;
                let dir = self.dir.as_ref().ok_or("closed")?;
                let member = identity(dir.identity().incarnation());
                self.change(NodeState::Member(member))
            }
            Step::Remove => {
                self.start()?;
                self.log = None;
                let last = Index(self.acked.last());
                let dir = self.dir.as_ref().ok_or("closed")?;
                let member = identity(dir.identity().incarnation());
                self.change(NodeState::Removed(member, last))
            }
            Step::Start => self.start(),
            Step::Commit(parts) => self.commit(parts),
            Step::Attest => {
                self.start()?;
                let log = self.log.as_mut().ok_or("no log")?;
                log.writer.attest().map(drop).map_err(|error| error.to_string())
            }
            Step::Spare => {
                self.start()?;
                let log = self.log.as_ref().ok_or("no log")?;
                // Ignore errors, because a server would retry later.
                drop(log.spares.make(self.segment_bytes));
                Ok(())
            }
            Step::Show => self.show(),
            Step::Snapshot => self.snapshot(),
            Step::Compact => self.compact(),
            Step::Install(more) => self.install(*more, false),
            Step::Checkpoint => self.checkpoint(false),
            Step::Import => self.checkpoint(true),
            Step::CatchUp(more) => self.install(*more, true),
            Step::Shrink => {
                self.start()?;
                self.log.as_ref().ok_or("no log")?.spares.fit_to_disk(Space::Bytes(0));
                Ok(())
            }
            Step::MarkStale => {
                self.start()?;
                self.log.as_ref().ok_or("no log")?.spares.mark_stale();
                Ok(())
            }
            Step::Stop => {
                self.stop();
                Ok(())
            }
        }
    }

    fn stop(&mut self) {
        (self.mark, self.log, self.dir) = (None, None, None);
    }

    fn enter(&mut self) -> Result<(), String> {
        if self.dir.is_some() {
            return Ok(());
        }
        let opened = DataDir::open_seeded(self.disk.shared(), holder(), Some(self.starts + 1));
        let dir = opened.map_err(|error| error.to_string())?;
        let found = dir.identity().clone();
        self.now.incarnation = Some(found.incarnation());
        self.now.identities = vec![found];
        self.dir = Some(dir);
        self.tell();
        Ok(())
    }

    fn change(&mut self, state: NodeState) -> Result<(), String> {
        self.now.identities.push(state.clone());
        self.tell();
        let dir = self.dir.as_mut().ok_or("closed")?;
        dir.set_identity(state.clone()).map_err(|error| error.to_string())?;
        self.now.identities = vec![state];
        self.tell();
        Ok(())
    }

    /// Opens the log, and the data directory if it is not open yet.
    fn start(&mut self) -> Result<(), String> {
        self.enter()?;
        if self.log.is_some() {
            return Ok(());
        }
        let dir = self.dir.as_ref().ok_or("closed")?;
        if !matches!(dir.identity(), NodeState::Member(_)) {
            let member = identity(dir.identity().incarnation());
            self.change(NodeState::Member(member))?;
        }
        self.starts += 1;
        let options = options(self.segment_bytes, self.starts);
        let dir = self.dir.as_mut().ok_or("closed")?;
        let log = dir.open_log(options).map_err(|error| error.to_string())?;
        let outcome = Outcome::of_log(dir, &log)?;
        outcome.keeps(&self.now)?;
        let recovered = &log.recovered;
        self.now.epoch = recovered.boot.epoch;
        self.before = hashes_before(dir, recovered)?;
        self.snapshot = recovered.snapshot.unwrap_or_default();
        self.acked.start = recovered.start;
        self.acked.entries = entries_of(&log);
        self.acked.hard_state = recovered.hard_state;
        self.acked.peers.clone_from(&recovered.peers);
        self.acked.commit = recovered.commit_hint.0;
        self.attempted.clone_from(&self.acked);
        self.writes.clear();
        self.installing = None;
        self.known = true;
        self.log = Some(log);
        self.tell();
        Ok(())
    }

    fn commit(&mut self, parts: &[Part]) -> Result<(), String> {
        self.start()?;
        for part in parts {
            let write = self.write(part);
            self.writes.push(write);
        }
        self.tell();
        let log = self.log.as_mut().ok_or("no log")?;
        log.writer.write(&self.writes).map_err(|error| error.to_string())?;
        self.acked.clone_from(&self.attempted);
        self.writes.clear();
        self.tell();
        Ok(())
    }

    fn write(&mut self, part: &Part) -> Write {
        let model = &mut self.attempted;
        let mut write = Write::default();
        let mut sizes: &[usize] = &[];
        match part {
            Part::Any(size_max) => return model.random_write(&mut self.random, *size_max),
            Part::Entries(of) => sizes = of,
            Part::Replace(count, of) => {
                sizes = of;
                let keep = model.last().saturating_sub(*count).max(model.commit);
                let kept = keep - model.start.index.0;
                model.entries.truncate(usize::try_from(kept).expect("a short log"));
                write.truncate_from = Some(Index(keep + 1));
            }
            Part::Vote | Part::Term => {
                let term = Term(model.hard_state.term.0 + 1);
                let voted_for = matches!(part, Part::Vote).then_some(NodeId(term.0 % 3));
                model.hard_state = HardState { term, voted_for };
                write.hard_state = Some(model.hard_state);
            }
            Part::Peers(count) => {
                let epoch = model.last() + 1;
                let peer = |id| PeerBoot { id: NodeId(id), incarnation: 3, epoch, nonce: id };
                model.peers = (1..=*count).map(peer).collect();
                write.peers = Some(model.peers.clone());
            }
            Part::Commit => model.commit = model.last(),
        }
        write.first = Index(model.last() + 1);
        write.entries = sizes.iter().map(|size| entry(model, *size)).collect();
        write.count = sizes.len() as u64;
        write.commit_hint = Index(model.commit);
        write
    }

    fn snapshots(&self) -> Result<Snapshots, String> {
        self.dir.as_ref().and_then(DataDir::snapshots).ok_or("no snapshots".into())
    }

    fn snapshot(&mut self) -> Result<(), String> {
        self.start()?;
        let index = Index(self.acked.commit);
        if index <= self.snapshot.index {
            return Ok(());
        }
        let id = LogId { index, term: self.acked.term_at(index.0) };
        let mut hashes = prefixes(&self.before, &self.acked.entries);
        hashes.truncate(usize::try_from(index.0).expect("a short log") + 1);
        write_snapshot(&self.snapshots()?, id, &hashes, Vec::new())?;
        self.snapshot = id;
        self.tell();
        Ok(())
    }

    fn checkpoint(&mut self, is_foreign: bool) -> Result<(), String> {
        self.start()?;
        let index = Index(self.acked.commit);
        if index == Index(0) {
            return Ok(());
        }
        let id = LogId { index, term: self.acked.term_at(index.0) };
        let mut hashes = prefixes(&self.before, &self.acked.entries);
        hashes.truncate(usize::try_from(index.0).expect("a short log") + 1);
        let snapshots = self.snapshots()?;
        let place = if is_foreign { other_member(id)? } else { snapshots.clone() }.state_files();
        let mut files = Vec::new();
        if Index(0) < self.snapshot.index && self.snapshot.index < index {
            let older = snapshots.open(self.snapshot).and_then(|older| older.state_files());
            files = older.map_err(|error| error.to_string())?;
            files.retain(|listed| listed.span.is_some());
        }
        add_files(&mut files, &place, index)?;
        write_snapshot(&snapshots, id, &hashes, files)?;
        self.snapshot = id;
        self.tell();
        snapshots.prune(id).map_err(|error| error.to_string())
    }

    fn compact(&mut self) -> Result<(), String> {
        self.start()?;
        let log = self.log.as_mut().ok_or("no log")?;
        let start = log.writer.compact(self.snapshot, 0);
        let hashes = prefixes(&self.before, &self.acked.entries);
        self.before = hashes[..=usize::try_from(start.index.0).expect("a short log")].to_vec();
        self.acked.compact(start);
        self.attempted.compact(start);
        self.snapshots()?.prune(self.snapshot).map_err(|error| error.to_string())
    }

    fn install(&mut self, more: u64, has_files: bool) -> Result<(), String> {
        self.start()?;
        // Give the leader a term that this member uses for no other write.
        let ahead = 1000 * (self.starts + 1) + self.promises.len() as u64;
        let term = Term(self.attempted.hard_state.term.0 + ahead);
        let id = LogId { index: Index(self.acked.commit + more), term };
        let mut hashes = prefixes(&self.before, &self.acked.entries);
        hashes.truncate(usize::try_from(self.acked.commit).expect("a short log") + 1);
        (0..more).for_each(|entry| hashes.push(term.0 << 32 | id.index.0 << 8 | entry));
        let (leader, mut files) = (other_member(id)?, Vec::new());
        if has_files {
            // The receiver already has files that cover the first span.
            add_files(&mut files, &leader.state_files(), self.snapshot.index)?;
            add_files(&mut files, &leader.state_files(), id.index)?;
        }
        write_snapshot(&leader, id, &hashes, files)?;
        receive(&self.snapshots()?, &leader, id).map_err(|error| error.to_string())?;

        self.attempted.reset(id);
        let hard_state = HardState { term: Term(term.0 + 1), voted_for: None };
        self.attempted.hard_state = hard_state;
        self.installing = Some(hashes.clone());
        self.tell();

        let log = self.log.as_mut().ok_or("no log")?;
        let (reset, first, commit_hint) = (Some(id), id.index.next(), id.index);
        let hard_state = Some(hard_state);
        let write = Write { reset, first, commit_hint, hard_state, ..Write::default() };
        log.writer.write(&[write]).map_err(|error| error.to_string())?;
        self.acked.clone_from(&self.attempted);
        (self.before, self.snapshot, self.installing) = (hashes, id, None);
        self.tell();
        self.snapshots()?.prune(id).map_err(|error| error.to_string())
    }

    fn show(&mut self) -> Result<(), String> {
        self.start()?;
        let dir = self.dir.as_ref().ok_or("closed")?;
        if self.mark.is_none() {
            let (mark, _) = dir.open_shown_mark().map_err(|error| error.to_string())?;
            self.mark = Some(mark);
        }
        self.shown = self.shown.max(self.acked.commit);
        self.tell();
        let mark = self.mark.as_mut().ok_or("no mark")?;
        mark.advance(Index(self.shown)).map_err(|error| error.to_string())
    }
}

/// Writes a snapshot whose OWN section contains the hashes of all log prefixes.
fn write_snapshot(
    snapshots: &Snapshots,
    id: LogId,
    hashes: &[u64],
    files: Vec<ListedFile>,
) -> Result<(), String> {
    let own: Vec<u8> = hashes.iter().flat_map(|hash| hash.to_le_bytes()).collect();
    let written = snapshots.write(id, &own, files, |to| to.write_all(b"the state"));
    written.map(drop).map_err(|error| error.to_string())
}

/// Adds one state file whose span ends at `end`, and one state file without a span.
fn add_files(files: &mut Vec<ListedFile>, place: &StateFiles, end: Index) -> Result<(), String> {
    let start = files.iter().rev().find_map(|listed| listed.span).map_or(0, |span| span.end);
    let span = Some(Span { sequence: 1, start, end: end.0.into() });
    for span in [span.filter(|span| span.start < span.end), None] {
        files
            .push(state_file(place, span, &[end.0 as u8; 700]).map_err(|error| error.to_string())?);
    }
    Ok(())
}

/// Returns the snapshot store of another member. The names of its state files are derived from
/// `id`.
fn other_member(id: LogId) -> Result<Snapshots, String> {
    let other = open(&MemDisk::default(), id.term.0 << 32 | id.index.0);
    Ok(other.map_err(|error| error.to_string())?.1.snapshots)
}

/// Receives a snapshot from another member. If the snapshot has state files, the transfer is
/// interrupted once, during the last file.
fn receive(to: &Snapshots, from: &Snapshots, id: LogId) -> Result<(), SnapshotError> {
    let from = from.open(id)?;
    let mut receiver = to.catch_up(from.info())?;
    let mut is_to_be_interrupted = from.lists_files();
    while let Some(offset) = receiver.next_wanted_offset() {
        if from.info().bytes - offset < 600 && std::mem::take(&mut is_to_be_interrupted) {
            drop(receiver);
            receiver = to.catch_up(from.info())?;
        }
        receiver.add(offset, &from.read_at(offset, 600)?)?;
    }
    receiver.finish().map(drop)
}

/// Returns the hashes of all prefixes up to the start of the log, as stored in the snapshot. This
/// reads the whole snapshot.
pub fn hashes_before(dir: &DataDir, recovered: &RecoveredLog) -> Result<Vec<u64>, String> {
    let Some(id) = recovered.snapshot else { return Ok(vec![0]) };
    let hashes = all_hashes(dir, id).map_err(|error| format!("snapshot {id}: {error}"))?;
    let start = usize::try_from(recovered.start.index.0).expect("a short log");
    hashes
        .get(..=start)
        .map(<[u64]>::to_vec)
        .ok_or("the snapshot ends before the log begins".into())
}

fn all_hashes(dir: &DataDir, id: LogId) -> Result<Vec<u64>, SnapshotError> {
    let snapshot = dir.snapshots().expect("a member's").open(id)?;
    snapshot.verify()?;
    let own = snapshot.contents()?.take_server_bytes();
    let (hashes, _) = own.as_chunks();
    Ok(hashes.iter().map(|hash| u64::from_le_bytes(*hash)).collect())
}

/// Checks that the snapshot and the log agree on the entries that both cover.
pub fn agrees(dir: &DataDir, recovered: &RecoveredLog, hashes: &[u64]) -> Result<(), String> {
    let Some(id) = recovered.snapshot else { return Ok(()) };
    let whole = all_hashes(dir, id).map_err(|error| error.to_string())?;
    if hashes.get(..whole.len()) != Some(&whole) {
        return Err(format!("snapshot {id} does not match the log"));
    }
    Ok(())
}

/// Appends an entry with unique contents.
fn entry(model: &mut Model, size: usize) -> Bytes {
    let mut random = Random(model.last() << 32 | model.hard_state.term.0);
    let payload: Vec<u8> = (0..size).map(|_| random.next_u64().to_le_bytes()[0]).collect();
    let kind = if size.is_multiple_of(5) { Kind::MEMBERSHIP } else { Kind::COMMAND };
    let (index, term) = (Index(model.last() + 1), model.hard_state.term);
    let bytes = encode_entry(index, term, kind, &[&payload]);
    model.entries.push((term, kind, payload));
    bytes
}

pub fn options(segment_bytes: u64, seed: u64) -> Options {
    let (segment_bytes_start, segment_bytes_max) = (segment_bytes, segment_bytes);
    Options { segment_bytes_start, segment_bytes_max, spares: 1, seed: Some(seed) }
}
