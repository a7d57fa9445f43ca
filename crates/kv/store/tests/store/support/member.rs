//! A test member: a file-backed store on an in-memory disk, together with the server logic that
//! writes and transfers its checkpoints.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{LogId, Term};
use raftwright_log::{DataDir, Scrub, Snapshots};
use raftwright_replica::state_machine::{RepairPoll, RunningRepair};
use raftwright_replica::{Entry, Snapshot, StateMachine, StoreHooks, StoredCheckpoint};
use raftwright_store::{Limits, Retention, Storage, StorageOptions, Store};

/// The cluster time between two commands.
pub const COMMAND_MS: u64 = 100;
use raftwright_testkit::log::{MemDisk, open};

/// Sizes so small that a few commands fill pages, memtables and value-log files.
pub const TINY: StorageOptions =
    StorageOptions { cache_bytes: 0, memtable_bytes: 2048, page_bytes: 128, compresses: false };

pub struct Member {
    pub store: Store,
    pub disk: MemDisk,
    pub snapshots: Snapshots,
    /// The number of commands that the store has applied.
    pub applied: usize,
    /// A checkpoint that has been captured but not yet written, with the number of commands that it
    /// covers.
    pub captured: Option<(usize, Box<dyn Snapshot>)>,
    /// Size of the largest response that a repair has received, in bytes.
    pub response_bytes_max: usize,
    pub storage: Arc<Storage>,
    _dir: DataDir,
}

pub fn empty_store() -> Store {
    Store::new(Limits { history: Retention::MANUAL, ..Limits::default() })
}

/// Applies a command at the given log position.
pub fn apply_at(
    store: &mut impl StateMachine<Command = Bytes, Response = Bytes>,
    position: usize,
    command: &Bytes,
) -> std::io::Result<Bytes> {
    // The term changes regularly, because a lease expires by time only after a change of leader.
    let id = LogId { term: Term(1 + position as u64 / 10), ..id_after(position + 1) };
    let mut wake = Entry::new(id, ());
    wake.time_ms = position as u64 * COMMAND_MS;
    store.wake(wake)?;
    let mut entry = Entry::new(id, command.clone());
    entry.time_ms = position as u64 * COMMAND_MS;
    store.apply(entry)
}

fn id_after(commands: usize) -> LogId {
    LogId::new(commands as u64 + 1, 1)
}

impl Member {
    /// Creates a member whose store does not use files yet.
    pub fn new(seed: u64, options: StorageOptions) -> Self {
        Self::on(MemDisk::default(), seed, options)
    }

    /// Like [`Self::new`], but on a disk that may already contain data. Each startup needs a
    /// different seed.
    pub fn on(disk: MemDisk, seed: u64, options: StorageOptions) -> Self {
        let (dir, log) = open(&disk, seed).expect("a directory");
        let storage = Storage::new(options);
        let store = empty_store().with_storage(&storage);
        let snapshots = log.snapshots;
        Self {
            store,
            disk,
            snapshots,
            applied: 0,
            captured: None,
            response_bytes_max: 0,
            storage,
            _dir: dir,
        }
    }

    pub fn use_files(&mut self) {
        self.store.use_files(self.snapshots.state_files());
    }

    pub fn apply(&mut self, command: &Bytes) -> Bytes {
        self.applied += 1;
        apply_at(&mut self.store, self.applied - 1, command).expect("no error")
    }

    pub fn capture(&mut self) {
        if self.captured.is_none() {
            self.captured = Some((self.applied, self.store.checkpoint().expect("no error")));
        }
    }

    pub fn write_captured(&mut self) {
        self.try_write_captured().expect("no error");
    }

    pub fn try_write_captured(&mut self) -> Result<(), Box<dyn std::error::Error>> {
        let Some((applied, state)) = self.captured.take() else { return Ok(()) };
        let files = state.files(&self.snapshots.state_files())?;
        let id = id_after(applied);
        self.snapshots.write(id, &[], files, |to| state.write(to))?;
        Ok(self.snapshots.prune(id)?)
    }

    pub fn checkpoint(&mut self) {
        self.write_captured();
        self.capture();
        self.write_captured();
        self.store.reclaim();
    }

    /// Performs one step of background work. Returns `false` if no work is due.
    pub fn work(&mut self) -> bool {
        let work = self.store.file_needs().work;
        work.inspect(|work| work.step().expect("no error")).is_some()
    }

    /// Performs all checkpoints and background work that the store requests.
    pub fn settle(&mut self) {
        loop {
            self.store.reclaim();
            if self.store.file_needs().wants_checkpoint {
                self.checkpoint();
            } else if !self.work() {
                return;
            }
        }
    }

    /// Simulates a restart by restoring the store from the newest checkpoint, if there is one.
    pub fn restart(&mut self) -> std::io::Result<()> {
        self.captured = None;
        let Some(&id) = self.snapshots.list().expect("a list").first() else { return Ok(()) };
        let reader = self.snapshots.open(id).map_err(std::io::Error::other)?;
        let files = reader.state_files().map_err(std::io::Error::other)?;
        let mut store = empty_store().with_storage(&self.storage);
        store.restore_checkpoint(&mut reader.contents().map_err(std::io::Error::other)?, files)?;
        self.store = store;
        self.applied = id.index.0 as usize - 1;
        self.use_files();
        Ok(())
    }

    /// Takes a checkpoint on `leader`, which must be ahead, and installs it on this member. Returns
    /// the number of bytes that were transferred, and the total size of the checkpoint.
    pub fn catch_up(&mut self, leader: &mut Self) -> (u64, u64) {
        self.write_captured();
        leader.checkpoint();
        let reader = leader.snapshots.open(id_after(leader.applied)).expect("its checkpoint");
        let mut receiver = self.snapshots.catch_up(reader.info()).expect("no error");
        let mut sent = 0;
        while let Some(offset) = receiver.next_wanted_offset() {
            let chunk = reader.read_at(offset, 1000).expect("no error");
            sent += chunk.len() as u64;
            receiver.add(offset, &chunk).expect("no error");
        }
        let id = receiver.finish().expect("no error").id;
        self.restart().expect("no error");
        self.snapshots.prune(id).expect("no error");
        (sent, reader.info().bytes)
    }

    fn open_checkpoint(&self) -> (LogId, Box<dyn StoredCheckpoint>) {
        let id = self.snapshots.list().expect("a list")[0];
        let reader = self.snapshots.open(id).expect("a checkpoint");
        let files = reader.state_files_despite_gaps().expect("no I/O error");
        let store = empty_store().with_storage(&self.storage);
        (id, store.open_checkpoint(&mut reader.contents().expect("intact"), files).expect("intact"))
    }

    /// Scrubs and repairs the newest checkpoint with the help of `peers`, and restarts from it.
    /// Returns the number of requests to the peers.
    pub fn repair(&mut self, peers: &[&Self]) -> std::io::Result<usize> {
        // As after a restart, so that no open descriptor leads to a deleted file.
        self.store = empty_store();
        Scrub::default().step(&self.snapshots, u64::MAX);
        let (id, checkpoint) = self.open_checkpoint();
        let mut repair = RunningRepair::new(checkpoint, self.snapshots.state_files(), peers.len());
        let (mut response, mut requests) = (None, 0);
        let repaired = loop {
            match repair.poll(response.take()) {
                RepairPoll::Ask(peer, request) => {
                    requests += 1;
                    response = peers[peer].open_checkpoint().1.respond(&request).ok();
                    let bytes = response.as_ref().map_or(0, Bytes::len);
                    self.response_bytes_max = self.response_bytes_max.max(bytes);
                }
                RepairPoll::Paused => {}
                RepairPoll::Done(repaired) => break repaired,
            }
        };
        if let Some(error) = repaired.error {
            return Err(error);
        }
        let mut state = self.snapshots.open(id).and_then(|it| it.contents()).expect("intact");
        let copy = |to: &mut dyn std::io::Write| std::io::copy(&mut state, to).map(drop);
        self.snapshots.write(id, &[], repaired.files, copy).expect("no error");
        self.snapshots.prune(id).expect("no error");
        self.snapshots.open(id).and_then(|it| it.verify()).expect("no corrupt file is left");
        self.restart()?;
        Ok(requests)
    }

    pub fn file_names(&self) -> Vec<String> {
        self.disk.names().into_iter().filter(|name| name.ends_with(".data")).collect()
    }

    pub fn file_bytes(&self) -> usize {
        self.disk.total_bytes(".data")
    }
}
