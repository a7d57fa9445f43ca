//! The data directories that the corruption sweep starts from. They are small, but together they
//! use every feature of the disk format.

use raftwright_core::{Index, LogId, NodeId, Term};
use raftwright_log::{
    DataDir, Kind, Log, NodeState, Options, PeerBoot, RecoveredLog, Write, encode_entry,
};

use super::layout::Layout;
use crate::log::format::{self, PAGE};
use crate::log::model::{Model, entries, vote};
use crate::log::{CloneDisk, MemDisk, holder, identity};

pub struct Fixture {
    pub name: &'static str,
    pub image: MemDisk,
    pub layout: Layout,
    /// The state that recovery finds in the intact directory.
    pub recovered: RecoveredLog,
    /// The position of the first block in the newest segment that no later block proves to be
    /// durable.
    pub unproven: usize,
    /// Earlier contents of pages: file, page, bytes.
    pub older: Vec<(String, usize, Vec<u8>)>,
}

pub fn options(seed: u64) -> Options {
    Options {
        segment_bytes_start: 32 << 10,
        segment_bytes_max: 64 << 10,
        spares: 0,
        seed: Some(seed),
    }
}

fn peer(id: u64) -> PeerBoot {
    PeerBoot { id: NodeId(id), incarnation: 7 << 100, epoch: id, nonce: 8 }
}

/// Runs a series of log operations, and records the contents of all files after each one.
struct History {
    disk: MemDisk,
    log: Option<(DataDir, Log)>,
    acked: Model,
    past: Vec<MemDisk>,
}

impl History {
    fn new() -> Self {
        let disk = MemDisk::default();
        let mut history = Self { disk, log: None, acked: Model::default(), past: Vec::new() };
        let mut dir = DataDir::open_seeded(history.disk.shared(), holder(), Some(1)).unwrap();
        history.remember();
        let incarnation = dir.identity().incarnation();
        dir.set_identity(NodeState::Member(identity(incarnation))).unwrap();
        history.remember();
        history
    }

    fn remember(&mut self) {
        self.past.push(self.disk.fork());
    }

    fn start(&mut self, seed: u64) {
        self.log = None;
        let mut dir = DataDir::open_seeded(self.disk.shared(), holder(), Some(1)).unwrap();
        let log = dir.open_log(options(seed)).unwrap();
        self.log = Some((dir, log));
        self.remember();
    }

    fn write(&mut self, writes: &[Write]) {
        self.log.as_mut().unwrap().1.writer.write(writes).unwrap();
        if let Some(at) = writes.iter().find_map(|write| write.reset) {
            self.acked.reset(at);
        }
        self.acked.entries = self.acked.steps(writes).pop().unwrap();
        for write in writes {
            self.acked.hard_state = write.hard_state.unwrap_or(self.acked.hard_state);
            self.acked.peers = write.peers.clone().unwrap_or(self.acked.peers.clone());
            self.acked.commit = self.acked.commit.max(write.commit_hint.0);
        }
        self.remember();
    }

    fn attest(&mut self) {
        self.log.as_mut().unwrap().1.writer.attest().unwrap();
        self.remember();
    }

    fn show(&mut self, index: u64) {
        let (dir, _) = self.log.as_ref().unwrap();
        dir.open_shown_mark().unwrap().0.advance(Index(index)).unwrap();
        self.remember();
    }

    /// Appends entries in the current term.
    fn append(&mut self, count: u64, size: usize) {
        let (first, term) = (self.acked.last() + 1, self.acked.hard_state.term.0);
        self.write(&[entries(first, count, term, size)]);
    }

    /// Simulates two process runs. They produce segments of all sizes, a truncation, a large entry,
    /// and entries that are copied to a new segment.
    fn two_starts(&mut self) {
        self.start(1);
        self.write(&[vote(1, Some(1))]);
        let member = encode_entry(Index(1), Term(1), Kind::MEMBERSHIP, &[b"founders"]);
        let first = Write { first: Index(1), entries: vec![member], count: 1, ..Write::default() };
        self.write(&[first, Write { peers: Some(vec![peer(2)]), ..Write::default() }]);
        self.append(4, 700);
        self.show(3);
        let mut cut = entries(4, 2, 2, 600);
        cut.truncate_from = Some(Index(4));
        cut.commit_hint = Index(3);
        self.write(&[vote(2, None), cut]);
        self.append(1, 17_000);
        self.attest();
        self.append(1, 500);
        self.start(2);
        self.append(2, 400);
    }

    /// Like [`Self::two_starts`], followed by two short runs that reuse segments.
    fn four_starts(&mut self) {
        self.two_starts();
        self.start(3);
        self.append(1, 300);
        self.start(4);
        self.append(1, 900);
    }

    /// Like [`Self::two_starts`], and then fills a segment so that the log moves to the next one
    /// without a restart.
    fn full_segment(&mut self) {
        self.two_starts();
        let segments = format::segments(&self.disk).len();
        while format::segments(&self.disk).len() == segments {
            self.append(1, 7000);
        }
    }

    /// Writes a snapshot as of this entry.
    fn snapshot(&mut self, id: LogId) {
        let (dir, _) = self.log.as_ref().unwrap();
        let state = |to: &mut dyn std::io::Write| write!(to, "state as of {id}");
        dir.snapshots().unwrap().write(id, b"sessions", Vec::new(), state).unwrap();
        self.remember();
    }

    /// Resets the log to a snapshot, appends more entries, and writes a second snapshot.
    fn installed(&mut self) {
        self.start(1);
        self.write(&[vote(1, Some(1)), entries(1, 3, 1, 600)]);
        let id = LogId::new(20, 2);
        self.snapshot(id);
        let reset = Write { reset: Some(id), commit_hint: Index(22), ..entries(21, 3, 3, 500) };
        self.write(&[vote(3, None), reset]);
        self.append(1, 5000);
        self.snapshot(LogId::new(22, 3));
    }

    /// Writes a group commit that contains a vote, peers, a truncation, and entries that span
    /// several pages.
    fn last_commit(&mut self) {
        let (term, last) = (self.acked.hard_state.term.0 + 1, self.acked.last());
        let mut cut = entries(last, 2, term, 3000);
        cut.truncate_from = Some(Index(last));
        cut.commit_hint = Index(last - 1);
        let peers = Write { peers: Some(vec![peer(2), peer(3)]), ..Write::default() };
        self.show(last - 1);
        self.write(&[vote(term, Some(2)), peers, cut]);
    }

    fn fixture(mut self, name: &'static str, unproven: usize) -> Fixture {
        // Add a spare segment that has never been used.
        self.log.take().unwrap().1.spares.make(32 << 10).unwrap();
        let image = self.disk.fork();
        let mut older: Vec<(String, usize, Vec<u8>)> = Vec::new();
        let mut nodes = Vec::new();
        for past in &self.past {
            for name in past.names().iter().filter(|name| !name.ends_with(".tmp")) {
                let (then, now) = (past.contents(name).unwrap(), image.contents(name).unwrap());
                if name == "NODE" && then != now && !nodes.contains(&*then) {
                    nodes.push(then.to_vec());
                }
                for (page, bytes) in then.chunks(PAGE).enumerate() {
                    let version = (name.clone(), page, bytes.to_vec());
                    let differs = now.chunks(PAGE).nth(page) != Some(bytes);
                    if differs && !older.contains(&version) {
                        older.push(version);
                    }
                }
            }
        }
        let layout = Layout::of(&image, nodes);
        let (entries, _) = layout.states.last().unwrap();
        assert_eq!(*entries, self.acked.entries, "{name}: the simple reader finds other entries");
        let copy = image.fork();
        let mut dir = DataDir::open_seeded(copy.shared(), holder(), Some(1)).unwrap();
        let recovered = dir.open_log(options(99)).unwrap().recovered;
        self.acked.check_recovered(&recovered);
        assert_eq!(recovered.hard_state, self.acked.hard_state);
        assert_eq!(recovered.peers, self.acked.peers);
        assert!(!recovered.is_tail_cut);
        let unproven = layout.newest().blocks.len() - unproven;
        Fixture { name, image, layout, recovered, unproven, older }
    }
}

/// Returns all fixtures. They differ in whether the newest segment is fresh, is reused or follows a
/// full segment, and in whether an ATTEST block follows the last commit.
pub fn fixtures() -> Vec<Fixture> {
    let build = |name, begin: fn(&mut History), attested: bool| {
        let mut history = History::new();
        begin(&mut history);
        history.last_commit();
        if attested {
            history.attest();
        }
        // The last commit has four blocks: two copies of the vote, the peers, and the entries.
        let fixture = history.fixture(name, if attested { 1 } else { 4 });
        let used = fixture.image.contents(&fixture.layout.newest().name).unwrap()[92] != 0;
        assert_eq!(used, name.starts_with("recycled"), "{name}");
        fixture
    };
    vec![
        build("fresh", History::two_starts, false),
        build("fresh attested", History::two_starts, true),
        build("full", History::full_segment, false),
        build("recycled", History::four_starts, false),
        build("recycled attested", History::four_starts, true),
        build("installed", History::installed, false),
    ]
}
