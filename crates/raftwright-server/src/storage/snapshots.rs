//! File operations of snapshots: writing, sending and receiving. They block on the disk, so they
//! run on a thread that may wait, one job at a time.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId, NodeId};
use raftwright_log::{
    OtherStateMachine, RecoveredLog, Scrub, SnapshotError, SnapshotInfo, SnapshotReader,
    SnapshotReceiver, Snapshots, StateReader, is_full,
};
use raftwright_protocol::wire::SnapshotAnswer;

use crate::notice::Notice;
use crate::replica::{FrozenState, Machine, SlowAnswer, SlowQuery, decode_state_machine_name};
use crate::state_machine::{CodecError, FileWork, Persistence};

/// Maximum size of one chunk of a snapshot, in bytes.
pub const CHUNK_BYTES: usize = 512 * 1024;

/// Bytes that a step of the scrub reads. With a step in ten seconds, that is 140 GB a day.
const SCRUB_BYTES: u64 = 16 * 1024 * 1024;

/// A file operation on snapshots, which runs on a thread of its own. [`Self::Hash`] and [`Self::Maintain`] take long, and
/// may run beside the others.
#[derive(Debug)]
pub enum SnapshotJob {
    /// Writes a state as a new snapshot.
    Write(Box<FrozenState>),
    /// Hashes a state, without a file.
    Hash(Box<FrozenState>),
    /// Does a step of the background work on the files of the state machine.
    Maintain(Arc<dyn FileWork>),
    /// Reads the next piece of those files, to find damage.
    Scrub,
    /// Finishes a query that waits for the disk. Several may run at once, beside all other jobs.
    Query(SlowQuery),
    /// Opens the newest snapshot, to send it.
    Open {
        /// Receiver of the snapshot.
        peer: NodeId,
        /// Number of the transfer, returned with the result.
        transfer: u64,
    },
    /// Reads a chunk of the snapshot that is sent to a peer.
    Read {
        /// Receiver of the snapshot.
        peer: NodeId,
        /// Offset of the chunk in bytes.
        offset: u64,
    },
    /// Closes the snapshot that was sent to this peer.
    Shut(NodeId),
    /// Starts to receive a snapshot, or resumes it.
    Begin {
        /// Number of the transfer, returned with the results of `Begin` and `Add`.
        transfer: u64,
        /// The snapshot.
        info: SnapshotInfo,
        /// This member's own files may take the place of those in the snapshot.
        keeps_files: bool,
    },
    /// Stores a chunk of the snapshot that is being received.
    Add {
        /// Offset of the chunk in bytes.
        offset: u64,
        /// Contents of the chunk.
        bytes: Bytes,
    },
    /// Verifies the received snapshot and restores this machine from it. A database is left as it is.
    Finish(Box<Machine>),
    /// Stops receiving. The received bytes stay on disk, and are used if the same snapshot is sent
    /// again.
    Abandon,
    /// Removes old snapshots, because the log now durably starts from this snapshot. One older snapshot is kept. Also
    /// drops the state machine that this snapshot has replaced.
    Prune(LogId, Option<Box<Machine>>),
    /// Removes the snapshots up to this index, which the database has reached.
    Discard(Index),
}

/// Result of a [`SnapshotJob`].
#[derive(Debug)]
pub enum SnapshotDone {
    /// Result of `Write`: the snapshot on disk, or the reason why there is no room.
    Written(Result<SnapshotInfo, String>),
    /// Result of `Write`: nothing was written, because the state machine cannot encode its state or restore it.
    Unencodable(String),
    /// Result of `Hash`: the hash, or the error of the state machine.
    Hashed(Result<u64, String>),
    /// Result of `Maintain`.
    Maintained {
        /// The disk is full, or a file is damaged.
        has_failed: bool,
    },
    /// Result of `Scrub`.
    Scrubbed {
        /// Some files are still to be read.
        has_more: bool,
    },
    /// Result of `Query`.
    Answered(SlowAnswer),
    /// Result of `Open`.
    Opened {
        /// Receiver of the snapshot.
        peer: NodeId,
        /// Number of the transfer, from the job.
        transfer: u64,
        /// The opened snapshot; `None` if none can be opened.
        info: Option<SnapshotInfo>,
    },
    /// Result of `Read`.
    Read {
        /// Receiver of the snapshot.
        peer: NodeId,
        /// Offset of the chunk in bytes.
        offset: u64,
        /// Contents of the chunk; empty if the snapshot cannot be read or was closed.
        bytes: Bytes,
    },
    /// Result of `Begin` and `Add`: the number of the transfer, and the offset of the next byte
    /// wanted, `None` if all have arrived; or an error for the sender.
    Wanted(u64, Result<Option<u64>, SnapshotAnswer>),
    /// Result of `Finish`: the restored machine, or an error for the sender.
    Came(Result<Box<Machine>, SnapshotAnswer>),
}

/// Runs the file operations on the snapshots of one member, and keeps the state of their transfers.
#[derive(Debug)]
pub struct SnapshotWorker {
    snapshots: Snapshots,
    chunk_bytes: usize,
    sent: BTreeMap<NodeId, SnapshotReader>,
    received: Option<(u64, SnapshotReceiver)>,
    scrub: Scrub,
    /// The last snapshot that was written or installed.
    newest: Option<LogId>,
}

impl SnapshotWorker {
    /// Creates the worker for a member's snapshot files, without any transfer.
    #[must_use]
    pub fn new(snapshots: Snapshots) -> Self {
        Self {
            snapshots,
            chunk_bytes: CHUNK_BYTES,
            sent: BTreeMap::new(),
            received: None,
            scrub: Scrub::default(),
            newest: None,
        }
    }

    /// Reduces the maximum size of the chunks in which a snapshot is sent.
    #[must_use]
    pub fn with_max_chunk_bytes(self, bytes: usize) -> Self {
        Self { chunk_bytes: bytes.min(CHUNK_BYTES), ..self }
    }

    /// Runs one file operation on the member's snapshots.
    ///
    /// # Errors
    /// The disk failed during a write. Its contents are then unknown (rule R11), and the process
    /// must end.
    pub fn run(&mut self, job: SnapshotJob) -> Result<Option<SnapshotDone>, SnapshotError> {
        Ok(Some(match job {
            SnapshotJob::Write(frozen) => self.write(&frozen)?,
            SnapshotJob::Hash(frozen) => {
                SnapshotDone::Hashed(frozen.hash().map_err(|error| error.to_string()))
            }
            SnapshotJob::Query(query) => SnapshotDone::Answered(query.run()),
            SnapshotJob::Open { peer, transfer } => {
                SnapshotDone::Opened { peer, transfer, info: self.open_for_peer(peer) }
            }
            SnapshotJob::Read { peer, offset } => {
                SnapshotDone::Read { peer, offset, bytes: self.read_chunk(peer, offset) }
            }
            SnapshotJob::Maintain(work) => {
                SnapshotDone::Maintained { has_failed: self.maintain(&*work)? }
            }
            SnapshotJob::Scrub => {
                SnapshotDone::Scrubbed { has_more: self.scrub.step(&self.snapshots, SCRUB_BYTES) }
            }
            SnapshotJob::Begin { transfer, info, keeps_files } => {
                SnapshotDone::Wanted(transfer, self.begin_receiving(transfer, info, keeps_files)?)
            }
            SnapshotJob::Add { offset, bytes } => {
                // Chunks may still arrive after the transfer failed or was abandoned.
                let Some((transfer, receiver)) = &mut self.received else { return Ok(None) };
                let added = answer_snapshot_error(receiver.add(offset, &bytes))?;
                SnapshotDone::Wanted(*transfer, added.map(|()| receiver.next_wanted_offset()))
            }
            SnapshotJob::Finish(machine) => {
                SnapshotDone::Came(self.finish_received_snapshot(machine)?)
            }
            SnapshotJob::Shut(peer) => {
                self.close_sent_snapshot(peer)?;
                return Ok(None);
            }
            SnapshotJob::Abandon => {
                self.received = None;
                return Ok(None);
            }
            SnapshotJob::Prune(newest, _replaced) => {
                self.prune(newest)?;
                return Ok(None);
            }
            SnapshotJob::Discard(through) => {
                self.snapshots.discard(through)?;
                return Ok(None);
            }
        }))
    }

    /// Writes a copy of the state as a snapshot, and removes old snapshots.
    fn write(&mut self, frozen: &FrozenState) -> Result<SnapshotDone, SnapshotError> {
        match write(&self.snapshots, frozen) {
            Ok(info) => self.prune(info.id).map(|()| SnapshotDone::Written(Ok(info))),
            Err(error @ SnapshotError::NoSpace { .. }) => {
                // A crash may have left files that no snapshot needs.
                self.snapshots.prune(self.newest.unwrap_or_default())?;
                Ok(SnapshotDone::Written(Err(error.to_string())))
            }
            Err(SnapshotError::Unencodable { source }) => {
                Ok(SnapshotDone::Unencodable(source.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    fn prune(&mut self, newest: LogId) -> Result<(), SnapshotError> {
        self.newest = Some(newest);
        self.snapshots.prune(newest)
    }

    /// Does a step of background work. Returns `true` if it has failed, and may succeed later.
    fn maintain(&self, work: &dyn FileWork) -> Result<bool, SnapshotError> {
        match work.step() {
            Ok(()) => Ok(false),
            Err(error) if is_full(&error) || self.snapshots.state_files().damage().is_some() => {
                Ok(true)
            }
            Err(error) => Err(file_error(&self.snapshots, error)),
        }
    }

    /// Begins to receive a snapshot. Returns the offset of the first byte that is wanted.
    fn begin_receiving(
        &mut self,
        transfer: u64,
        info: SnapshotInfo,
        keeps_files: bool,
    ) -> Result<Result<Option<u64>, SnapshotAnswer>, SnapshotError> {
        self.received = None;
        let begun = match keeps_files {
            true => self.snapshots.catch_up(info),
            false => self.snapshots.receive(info),
        };
        Ok(answer_snapshot_error(begun)?
            .map(|receiver| self.received.insert((transfer, receiver)).1.next_wanted_offset()))
    }

    /// Closes the snapshot that was sent to a peer, and removes the state files that only this transfer has kept.
    fn close_sent_snapshot(&mut self, peer: NodeId) -> Result<(), SnapshotError> {
        let had_files = self.sent.remove(&peer).is_some_and(|reader| reader.lists_files());
        self.newest.filter(|_| had_files).map_or(Ok(()), |newest| self.snapshots.prune(newest))
    }

    /// Opens the newest readable snapshot for a peer. An unreadable snapshot is not a fatal error: a new one is
    /// written for the peer.
    fn open_for_peer(&mut self, peer: NodeId) -> Option<SnapshotInfo> {
        let ids = self.snapshots.list().unwrap_or_default();
        let reader = ids.into_iter().find_map(|id| self.snapshots.open(id).ok())?;
        let info = reader.info();
        self.sent.insert(peer, reader);
        Some(info)
    }

    /// Reads the chunk at this offset of the snapshot that is being sent to a peer. Returns no
    /// bytes if it cannot be read.
    fn read_chunk(&self, peer: NodeId, offset: u64) -> Bytes {
        let read = self.sent.get(&peer).map(|reader| reader.read_at(offset, self.chunk_bytes));
        read.and_then(Result::ok).unwrap_or_default()
    }

    /// Makes a received snapshot durable, and restores a state machine from it.
    fn finish_received_snapshot(
        &mut self,
        mut machine: Box<Machine>,
    ) -> Result<Result<Box<Machine>, SnapshotAnswer>, SnapshotError> {
        let whole = self.received.take_if(|(_, receiver)| receiver.next_wanted_offset().is_none());
        let Some((_, receiver)) = whole else {
            return Ok(Err(SnapshotAnswer::Useless("it is not all here".into())));
        };
        let restored = receiver.finish().and_then(|info| {
            let file = self.snapshots.open(info.id)?;
            if machine.persistence() != Persistence::Database {
                return restore_from_reader(&file, &mut machine);
            }
            // The database must not be ahead of the log, so a job fills it after the log is reset.
            restore_without_state(&file, &mut machine)?;
            machine.unloaded = Some(file);
            Ok(())
        });
        Ok(answer_snapshot_error(restored)?.map(|()| machine))
    }
}

/// Turns an error that concerns only a received snapshot into an answer for its sender. Failures of
/// the disk stay errors.
fn answer_snapshot_error<T>(
    result: Result<T, SnapshotError>,
) -> Result<Result<T, SnapshotAnswer>, SnapshotError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(error @ SnapshotError::Io { .. }) => Err(error),
        Err(error @ SnapshotError::NoSpace { .. }) => {
            Ok(Err(SnapshotAnswer::NoRoom(error.to_string())))
        }
        Err(error) => Ok(Err(SnapshotAnswer::Useless(error.to_string()))),
    }
}

/// Converts an error with which a state machine has failed to create its files.
fn file_error(snapshots: &Snapshots, source: io::Error) -> SnapshotError {
    let path = snapshots.path();
    match is_full(&source) {
        true => SnapshotError::NoSpace { path },
        false => SnapshotError::Io { doing: "write a file of the state", path, source },
    }
}

/// Writes a copy of the replicated state to disk as a snapshot, durably.
///
/// # Errors
/// [`SnapshotError::Unencodable`] if the snapshot could not be restored; there is no room, or the disk failed.
pub fn write(snapshots: &Snapshots, frozen: &FrozenState) -> Result<SnapshotInfo, SnapshotError> {
    // The check comes first, because a start, a peer and a backup use any snapshot file that exists.
    frozen.check().map_err(|error| SnapshotError::Unencodable { source: error.into() })?;

    let state = frozen.state();
    let files =
        state.files(&snapshots.state_files()).map_err(|error| file_error(snapshots, error))?;
    let written = snapshots.write(frozen.at(), &frozen.own(), files, |to| state.write(to));
    written.map_err(|error| match error {
        // A database has no check, so its state is first encoded here. That is no failure of the disk.
        SnapshotError::Io { source, .. } if CodecError::inside(&source).is_some() => {
            SnapshotError::Unencodable { source }
        }
        error => error,
    })
}

/// Restores a state machine from the newest usable snapshot in the data directory, if there is one.
/// Also returns notices about newer snapshots that cannot be used.
///
/// # Errors
/// No snapshot can be used, and the log does not go back to its first entry.
pub(super) fn restore_first_usable_snapshot(
    recovered: &RecoveredLog,
    snapshots: &Snapshots,
    machine: &mut Machine,
) -> Result<Vec<Notice>, SnapshotError> {
    let begins_whole = recovered.start.index == Index(0);
    let mut faults = Vec::new();
    for id in recovered.snapshot.iter().chain(&recovered.older_snapshots) {
        // A failed restore leaves its machine unusable, so each attempt gets a new one.
        let mut next = machine.fresh();
        match snapshots.open(*id).and_then(|file| restore_from_reader(&file, &mut next)) {
            Ok(()) => {
                *machine = next;
                return Ok(notices_of_unusable_snapshots(&faults));
            }
            Err(fault) => faults.push(fault),
        }
    }
    if begins_whole || faults.is_empty() {
        return Ok(notices_of_unusable_snapshots(&faults));
    }
    // Prefer a read error: it may be gone at the next start, but damage stays.
    let unread = faults.iter().position(|fault| matches!(fault, SnapshotError::Io { .. }));
    Err(faults.swap_remove(unread.unwrap_or(faults.len() - 1)))
}

/// Returns a warning for each snapshot that could not be used.
pub(super) fn notices_of_unusable_snapshots(faults: &[SnapshotError]) -> Vec<Notice> {
    faults.iter().map(|fault| Notice::Warning(format!("{fault}; not used"))).collect()
}

/// Restores a state machine from a snapshot that is already open.
///
/// # Errors
/// The snapshot is damaged, has an unknown format or belongs to another state machine, or the disk
/// failed. The machine must not be used after that.
pub fn restore_from_reader(
    reader: &SnapshotReader,
    machine: &mut Machine,
) -> Result<(), SnapshotError> {
    let (own, mut state) = open_for(reader, machine)?;
    let restored = machine.restore(reader.info().id, &own, &mut state, reader.state_files()?);
    restored.map_err(|error| reader.unusable(error))
}

/// Restores everything but the state machine's own data from a snapshot, and does not call the state machine.
pub(super) fn restore_without_state(
    reader: &SnapshotReader,
    machine: &mut Machine,
) -> Result<(), SnapshotError> {
    let (own, _) = open_for(reader, machine)?;
    machine.restore_without_state(reader.info().id, &own).map_err(|error| reader.unusable(error))
}

/// Checks that a snapshot is of this state machine. Returns the part before the state machine's data, and that data.
fn open_for(
    reader: &SnapshotReader,
    machine: &mut Machine,
) -> Result<(Vec<u8>, StateReader), SnapshotError> {
    let mut contents = reader.contents()?;
    let own = contents.take_server_bytes();
    let name = decode_state_machine_name(&own).map_err(|error| reader.unusable(error))?;
    OtherStateMachine::check(reader.path(), name.as_deref(), machine.name())?;
    machine.base_bytes = reader.info().file_bytes;
    Ok((own, contents))
}
