//! The log and the state machine.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{EntryPayload, LogState, RaftLogReader, RaftSnapshotBuilder, StoredMembership};
use rustix::fs::{FallocateFlags, fallocate};
use serde::Serialize;

use crate::Types;

/// The file grows in steps of this size, so that few syncs have to record a new length.
const STEP_BYTES: u64 = 8 << 20;

pub type Snapshot = SnapshotOf<Types, u64>;
type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Batch = (Vec<u8>, IOFlushed<Types>);

/// A log that appends every change to a file, and serves reads from memory. The file is never
/// compacted, so snapshots need not be durable. No member restarts, so nothing reads the file.
#[derive(Clone)]
pub struct Log {
    memory: Arc<Mutex<Memory>>,
    writer: mpsc::Sender<Batch>,
}

#[derive(Default)]
struct Memory {
    vote: Option<VoteOf<Types>>,
    purged: Option<LogId>,
    entries: VecDeque<Entry>,
}

impl Memory {
    fn count_below(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(0, |entry| entry.log_id.index);
        self.entries.len().min(index.saturating_sub(first) as usize)
    }
}

#[derive(Serialize)]
enum Record<'a> {
    Vote(&'a VoteOf<Types>),
    Entries(&'a [Entry]),
    TruncateAfter(Option<LogId>),
}

impl Log {
    pub fn create(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let file = File::create_new(dir.join("log"))?;
        File::open(dir)?.sync_all()?;
        let (writer, batches) = mpsc::channel();
        std::thread::spawn(move || {
            if let Err(error) = write_groups(file, &batches) {
                eprintln!("cannot write the log: {error}");
                std::process::exit(1);
            }
        });
        Ok(Self { memory: Arc::default(), writer })
    }

    fn submit(&self, record: &Record, flushed: IOFlushed<Types>) -> io::Result<()> {
        let bytes = postcard::to_vec(record).map_err(io::Error::other)?;
        self.writer.send((bytes, flushed)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    async fn persist(&self, record: &Record<'_>) -> io::Result<()> {
        let (sender, flushed) = Types::oneshot();
        self.submit(record, IOFlushed::signal(sender))?;
        flushed.await.map_err(io::Error::other)?
    }
}

/// Writes all waiting batches with a single sync, and only then reports them as flushed.
fn write_groups(mut file: File, batches: &mpsc::Receiver<Batch>) -> io::Result<()> {
    let (mut end, mut allocated) = (0, 0);
    while let Ok((mut bytes, flushed)) = batches.recv() {
        let mut group = vec![flushed];
        for (more, flushed) in batches.try_iter() {
            bytes.extend_from_slice(&more);
            group.push(flushed);
        }
        end += bytes.len() as u64;
        while allocated < end {
            fallocate(&file, FallocateFlags::empty(), allocated, STEP_BYTES)?;
            allocated += STEP_BYTES;
        }
        file.write_all(&bytes)?;
        file.sync_data()?;
        group.into_iter().for_each(|flushed| flushed.io_completed(Ok(())));
    }
    Ok(())
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64>,
    {
        let memory = self.memory.lock().unwrap();
        let start = match range.start_bound() {
            Bound::Included(&index) => memory.count_below(index),
            Bound::Excluded(&index) => memory.count_below(index + 1),
            Bound::Unbounded => 0,
        };
        let entries = memory.entries.range(start..);
        Ok(entries.take_while(|entry| range.contains(&entry.log_id.index)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.memory.lock().unwrap().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let memory = self.memory.lock().unwrap();
        let last_log_id = memory.entries.back().map(|entry| entry.log_id).or(memory.purged);
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.memory.lock().unwrap().vote = Some(*vote);
        self.persist(&Record::Vote(vote)).await
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry>,
    {
        let entries = Vec::from_iter(entries);
        self.submit(&Record::Entries(&entries), flushed)?;
        self.memory.lock().unwrap().entries.extend(entries);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.memory
            .lock()
            .unwrap()
            .entries
            .retain(|entry| Some(entry.log_id.index) <= last.map(|id| id.index));
        self.persist(&Record::TruncateAfter(last)).await
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let mut memory = self.memory.lock().unwrap();
        let count = memory.count_below(last.index + 1);
        memory.entries.drain(..count);
        memory.purged = Some(last);
        Ok(())
    }
}

/// A state machine that counts the total size of all commands, in bytes. A clone builds a snapshot.
#[derive(Clone, Default)]
pub struct Total {
    bytes: u64,
    meta: SnapshotMetaOf<Types>,
    latest: Arc<Mutex<Option<Snapshot>>>,
}

impl RaftSnapshotBuilder<Types> for Total {
    type SnapshotData = u64;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = Snapshot { meta: self.meta.clone(), snapshot: self.bytes };
        Ok(self.latest.lock().unwrap().insert(snapshot).clone())
    }
}

impl RaftStateMachine<Types> for Total {
    type SnapshotData = u64;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        Ok((self.meta.last_log_id, self.meta.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.meta.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => self.bytes += command.0.len() as u64,
                EntryPayload::Membership(members) => {
                    self.meta.last_membership = StoredMembership::new(Some(entry.log_id), members);
                }
            }
            if let Some(responder) = responder {
                responder.send(self.bytes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        bytes: u64,
    ) -> io::Result<()> {
        (self.meta, self.bytes) = (meta.clone(), bytes);
        self.build_snapshot().await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.latest.lock().unwrap().clone())
    }
}
