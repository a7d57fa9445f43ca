//! The file I/O for snapshots: writing, sending, receiving and restoring them.
//!
//! These operations block on the disk, so the server does not run them itself. It emits a
//! [`SnapshotJob`], a [`SnapshotWorker`] runs the job on a background thread, and the result comes
//! back as a [`SnapshotDone`]. Each worker runs one job at a time. For example, transferring a
//! snapshot takes these jobs:
//!
//! ```text
//! sender                            receiver
//! Open: open the newest snapshot    Begin: find the first missing byte
//! Read: read the chunk at offset    Add: store the chunk          (repeated for each chunk)
//!                                   Finish: verify and restore
//! Shut: close the snapshot          Prune: delete old snapshots
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId, NodeId};
use raftwright_log::{
    OtherStateMachine, RecoveredLog, Scrub, ScrubStep, SnapshotError, SnapshotInfo, SnapshotReader,
    SnapshotReceiver, Snapshots, StateReader, is_full, lacks_descriptors,
};
use raftwright_protocol::wire::SnapshotAnswer;

use crate::notice::Notice;
use crate::replica::Hashes;
use crate::replica::{FrozenState, Machine, SlowAnswer, SlowQuery, decode_state_machine_name};
use crate::state_machine::{CodecError, FileWork, Persistence};
use crate::storage::file_repair::{RepairDone, RepairJob, RepairWorker};

/// Maximum size of one chunk of a snapshot transfer, in bytes.
pub const CHUNK_BYTES: usize = 512 * 1024;

/// Bytes read by one step of the scrub, the background scan for corrupt files.
pub(crate) const SCRUB_BYTES: u64 = 16 * 1024 * 1024;

/// A blocking operation that runs on a background thread. [`Self::Hash`] and [`Self::Maintain`] can
/// take a long time, and may run concurrently with the other jobs.
#[derive(Debug)]
pub enum SnapshotJob {
    /// Writes a captured state as a new snapshot.
    Write(Box<FrozenState>),
    /// Computes the hash of a captured state without writing a file.
    Hash(Box<FrozenState>),
    /// Runs one step of the background work on the state machine's files.
    Maintain(Arc<dyn FileWork>),
    /// Reads the next part of the state machine's files to check them for corruption.
    Scrub,
    /// Checks that the files of this snapshot are still there.
    Check(LogId),
    /// Does a part of the repair of corrupt files, for this member or for a peer.
    Repair(RepairJob),
    /// Completes a query that blocks on the disk. Several queries may run concurrently with each
    /// other and with all other jobs.
    Query(SlowQuery),
    /// Opens the newest snapshot in order to send it to a peer.
    Open {
        /// The peer that receives the snapshot.
        peer: NodeId,
        /// ID of the transfer, which is returned with the result.
        transfer: u64,
    },
    /// Reads a chunk of the snapshot that is being sent to a peer.
    Read {
        /// The peer that receives the snapshot.
        peer: NodeId,
        /// Offset of the chunk in bytes.
        offset: u64,
    },
    /// Closes the snapshot that was being sent to this peer.
    Shut(NodeId),
    /// Saves a state that differs from another member's, before a snapshot replaces it. A failure is
    /// reported like one of `Begin`.
    SetAside {
        /// ID of the transfer, which is returned with the result.
        transfer: u64,
        /// The whole state, in a form that lists no files.
        state: Box<FrozenState>,
    },
    /// Starts receiving a snapshot, or resumes an interrupted transfer.
    Begin {
        /// ID of the transfer, which is returned with the results of `Begin` and `Add`.
        transfer: u64,
        /// The snapshot that the sender offers.
        info: SnapshotInfo,
        /// `true` if this member may reuse its own state files instead of downloading the
        /// corresponding files of the snapshot.
        keeps_files: bool,
    },
    /// Stores a chunk of the snapshot that is being received.
    Add {
        /// Offset of the chunk in bytes.
        offset: u64,
        /// Contents of the chunk.
        bytes: Bytes,
    },
    /// Verifies the received snapshot and restores the given `Machine` from it. If the state
    /// machine has a database, a later job restores the database.
    Finish(Box<Machine>),
    /// Stops receiving. The bytes received so far stay on disk and are reused if the same snapshot
    /// is sent again.
    Abandon,
    /// Deletes old snapshots after the log has durably been reset to start at the given snapshot.
    /// One older snapshot is kept, unless the given snapshot lists state files. The job also drops
    /// the `Machine` that the snapshot replaced.
    Prune(LogId, Option<Box<Machine>>),
    /// Deletes the snapshots up to this index, because the database now covers them.
    Discard(Index),
}

/// Result of a [`SnapshotJob`].
#[derive(Debug)]
pub enum SnapshotDone {
    /// Result of `Write`: the snapshot on disk, or an error message if the disk is full.
    Written(Result<SnapshotInfo, String>),
    /// Result of `Write`: nothing was written, because the state machine could not encode its state
    /// or could not restore the encoded state.
    Unencodable(String),
    /// Result of `Hash`: the hash, or the state machine's error message.
    Hashed(Result<Hashes, String>),
    /// Result of `Maintain`.
    Maintained {
        /// `true` if the step failed because the disk is full, a file is corrupt, or the process is
        /// out of file descriptors.
        has_failed: bool,
    },
    /// Result of `Scrub`.
    Scrubbed {
        /// The progress that the step has made.
        step: ScrubStep,
        /// The error that made this step skip files, if any.
        error: Option<String>,
    },
    /// Result of `Check`: the snapshot, and why it is unusable, if it is.
    Checked(LogId, Option<String>),
    /// Result of `Repair`.
    Repair(RepairDone),
    /// Result of `Query`.
    Answered(SlowAnswer),
    /// Result of `Open`.
    Opened {
        /// The peer that receives the snapshot.
        peer: NodeId,
        /// ID of the transfer, copied from the job.
        transfer: u64,
        /// The opened snapshot, or `None` if no snapshot could be opened.
        info: Option<SnapshotInfo>,
    },
    /// Result of `Read`.
    Read {
        /// The peer that receives the snapshot.
        peer: NodeId,
        /// Offset of the chunk in bytes.
        offset: u64,
        /// Contents of the chunk. Empty if the snapshot cannot be read or has been closed.
        bytes: Bytes,
    },
    /// Result of `SetAside`: the ID of the transfer, and the new file.
    SetAside(u64, PathBuf),
    /// Result of `Begin` and `Add`: the ID of the transfer, and either the offset of the next byte
    /// to request or an error for the sender. The offset is `None` once all bytes have arrived.
    Wanted(u64, Result<Option<u64>, SnapshotAnswer>),
    /// Result of `Finish`: the restored `Machine`, or an error for the sender.
    Received(Result<Box<Machine>, SnapshotAnswer>),
}

/// Runs the [`SnapshotJob`]s of one member, and holds the open files of its snapshot transfers.
#[derive(Debug)]
pub struct SnapshotWorker {
    snapshots: Snapshots,
    chunk_bytes: usize,
    sent: BTreeMap<NodeId, SnapshotReader>,
    received: Option<(u64, SnapshotReceiver)>,
    scrub: Scrub,
    /// See [`Snapshots::check`].
    skipped_checks: u64,
    repair: RepairWorker,
    /// The last snapshot that was written or installed.
    newest: Option<LogId>,
}

impl SnapshotWorker {
    /// Creates a worker for a member's snapshot files, with no transfers in progress.
    #[must_use]
    pub fn new(snapshots: Snapshots) -> Self {
        Self {
            snapshots,
            chunk_bytes: CHUNK_BYTES,
            sent: BTreeMap::new(),
            received: None,
            scrub: Scrub::default(),
            skipped_checks: 0,
            repair: RepairWorker::default(),
            newest: None,
        }
    }

    /// Lowers the maximum chunk size for sending snapshots. Values above [`CHUNK_BYTES`] are
    /// capped.
    #[must_use]
    pub fn with_max_chunk_bytes(self, bytes: usize) -> Self {
        Self { chunk_bytes: bytes.min(CHUNK_BYTES), ..self }
    }

    /// Runs one job. Returns `None` if the job has no result to report.
    ///
    /// # Errors
    /// Fails if a disk write failed. The contents of the disk are then unknown, so the process must
    /// exit (rule R11 in `docs/learn/paper-to-code.md`).
    pub fn run(&mut self, job: SnapshotJob) -> Result<Option<SnapshotDone>, SnapshotError> {
        Ok(Some(match job {
            SnapshotJob::Write(frozen) => self.write(&frozen)?,
            SnapshotJob::Hash(frozen) => {
                SnapshotDone::Hashed(frozen.hashes().map_err(|error| error.to_string()))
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
                // This is the only job that recurs on an idle member.
                if self.snapshots.is_pruning_postponed() {
                    self.snapshots.prune(self.newest.unwrap_or_default())?;
                }
                let step = self.scrub.step(&self.snapshots, SCRUB_BYTES);
                let error = self.scrub.take_error().map(|error| error.to_string());
                SnapshotDone::Scrubbed { step, error }
            }
            SnapshotJob::Check(at) => {
                SnapshotDone::Checked(at, self.snapshots.check(at, &mut self.skipped_checks))
            }
            SnapshotJob::Repair(job) => {
                return Ok(self.repair.run(&self.snapshots, job)?.map(SnapshotDone::Repair));
            }
            SnapshotJob::SetAside { transfer, state } => {
                match self
                    .snapshots
                    .set_aside(state.at(), &state.own(), |to| state.state().write(to))
                {
                    Ok(path) => SnapshotDone::SetAside(transfer, path),
                    // The member uses nothing of that file, so no error is fatal.
                    Err(error) => {
                        let remedy = match self.snapshots.state_files().corruption() {
                            Some(_) => "repeat the resync to discard that state",
                            None => "free some space",
                        };
                        let why = format!(
                            "it must first save its own state: {error}; {remedy}, or replace the \
                             member and keep its data directory"
                        );
                        SnapshotDone::Wanted(transfer, Err(SnapshotAnswer::NoRoom(why)))
                    }
                }
            }
            SnapshotJob::Begin { transfer, info, keeps_files } => {
                SnapshotDone::Wanted(transfer, self.begin_receiving(transfer, info, keeps_files)?)
            }
            SnapshotJob::Add { offset, bytes } => {
                // Chunks can still arrive after the transfer has failed or been abandoned.
                let Some((transfer, receiver)) = &mut self.received else { return Ok(None) };
                let added = answer_snapshot_error(receiver.add(offset, &bytes))?;
                let (transfer, wanted) = (*transfer, added.map(|()| receiver.next_wanted_offset()));
                if wanted.is_err() {
                    // The receiver protects its files from pruning, and no other transfer may follow.
                    self.received = None;
                }
                SnapshotDone::Wanted(transfer, wanted)
            }
            SnapshotJob::Finish(machine) => {
                SnapshotDone::Received(self.finish_received_snapshot(machine)?)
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

    /// Writes a captured state as a snapshot and deletes old snapshots.
    fn write(&mut self, frozen: &FrozenState) -> Result<SnapshotDone, SnapshotError> {
        match write(&self.snapshots, frozen) {
            Ok(info) => {
                self.prune(info.id)?;
                Ok(SnapshotDone::Written(Ok(info)))
            }
            Err(error @ SnapshotError::NoSpace { .. }) => {
                // Try to free space: a crash may have left behind files that no snapshot needs.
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

    /// Runs one step of background work. Returns `true` if the step failed with an error that is
    /// worth retrying later.
    fn maintain(&self, work: &dyn FileWork) -> Result<bool, SnapshotError> {
        match work.step() {
            Ok(()) => Ok(false),
            Err(error) if is_full(&error) || lacks_descriptors(&error) => Ok(true),
            // The corruption explains the error, and is reported and repaired separately.
            Err(_) if self.snapshots.state_files().corruption().is_some() => Ok(true),
            Err(error) => Err(file_error(&self.snapshots, error)),
        }
    }

    /// Starts receiving a snapshot. Returns the offset of the first byte to request, or `None` if
    /// nothing is missing.
    fn begin_receiving(
        &mut self,
        transfer: u64,
        info: SnapshotInfo,
        keeps_files: bool,
    ) -> Result<Result<Option<u64>, SnapshotAnswer>, SnapshotError> {
        self.received = None;
        let begun =
            if keeps_files { self.snapshots.catch_up(info) } else { self.snapshots.receive(info) };
        let receiver = match answer_snapshot_error(begun)? {
            Ok(receiver) => receiver,
            Err(answer) => return Ok(Err(answer)),
        };

        let offset = receiver.next_wanted_offset();
        self.received = Some((transfer, receiver));
        Ok(Ok(offset))
    }

    /// Closes the snapshot that was being sent to a peer, and deletes any state files that were
    /// only kept for this transfer.
    fn close_sent_snapshot(&mut self, peer: NodeId) -> Result<(), SnapshotError> {
        let had_files = self.sent.remove(&peer).is_some_and(|reader| reader.lists_files());
        if had_files && let Some(newest) = self.newest {
            self.snapshots.prune(newest)?;
        }
        Ok(())
    }

    /// Opens the newest readable snapshot for a peer. Returns `None` if there is none. That is not
    /// fatal, because the server then writes a new snapshot for the peer.
    fn open_for_peer(&mut self, peer: NodeId) -> Option<SnapshotInfo> {
        // A new snapshot replaces the unreadable ones, and writing it reports a failing disk.
        let ids = self.snapshots.list().unwrap_or_default();
        let reader = ids.into_iter().find_map(|id| self.snapshots.open(id).ok())?;
        let info = reader.info();
        self.sent.insert(peer, reader);
        Some(info)
    }

    /// Reads the chunk at `offset` of the snapshot that is being sent to a peer. Returns empty
    /// bytes if the chunk cannot be read.
    fn read_chunk(&self, peer: NodeId, offset: u64) -> Bytes {
        let Some(reader) = self.sent.get(&peer) else { return Bytes::new() };
        // An empty chunk makes the caller abort the transfer.
        reader.read_at(offset, self.chunk_bytes).unwrap_or_default()
    }

    /// Makes a received snapshot durable and restores `machine` from it.
    fn finish_received_snapshot(
        &mut self,
        mut machine: Box<Machine>,
    ) -> Result<Result<Box<Machine>, SnapshotAnswer>, SnapshotError> {
        let whole = self.received.take_if(|(_, receiver)| receiver.next_wanted_offset().is_none());
        let Some((_, receiver)) = whole else {
            return Ok(Err(SnapshotAnswer::Useless("the snapshot is incomplete".into())));
        };

        let restored = receiver.finish().and_then(|info| {
            let file = self.snapshots.open(info.id)?;
            if machine.persistence() != Persistence::Database {
                return restore_from_reader(&file, &mut machine);
            }
            // A database must never be ahead of the log. Keep the file open, so that a later job
            // can restore the database from it after the log has been reset.
            restore_without_state(&file, &mut machine)?;
            machine.unloaded = Some(file);
            Ok(())
        });
        Ok(answer_snapshot_error(restored)?.map(|()| machine))
    }
}

/// Separates the errors of a snapshot transfer by who must handle them. A problem with the received
/// snapshot, or a full disk, becomes a response to the sender (the inner `Err`). A local I/O
/// failure remains an error (the outer `Err`).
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

/// Converts an error that occurred while the state machine was writing its files.
fn file_error(snapshots: &Snapshots, source: io::Error) -> SnapshotError {
    let path = snapshots.path();
    if is_full(&source) {
        SnapshotError::NoSpace { path }
    } else {
        SnapshotError::Io { doing: "write a state file", path, source }
    }
}

/// Durably writes a captured state to disk as a snapshot.
///
/// # Errors
/// Returns [`SnapshotError::Unencodable`] if the state cannot be encoded, or cannot be restored
/// from its encoding. Also fails if the disk is full or a write fails.
pub fn write(snapshots: &Snapshots, frozen: &FrozenState) -> Result<SnapshotInfo, SnapshotError> {
    let state = frozen.state();
    let dir = snapshots.state_files();
    let files = state.files(&dir).map_err(|error| file_error(snapshots, error))?;

    let (at, own) = (frozen.at(), frozen.own());
    let written = match state.as_value() {
        Some(value) => snapshots.write_checked(
            at,
            &own,
            |to| value.write_unchecked(to),
            |from, bytes| value.check(from, bytes),
        ),
        None => snapshots.write(at, &own, files, |to| state.write(to)),
    };
    written.map_err(|error| match error {
        // An encoding error must not be treated as a disk failure.
        SnapshotError::Io { source, .. } if CodecError::inside(&source).is_some() => {
            SnapshotError::Unencodable { source }
        }
        error => error,
    })
}

/// Restores `machine` from the newest usable snapshot in the data directory, if there is one.
/// Returns a warning for each newer snapshot that could not be used.
///
/// If `can_repair` is `true`, a snapshot with corrupt state files is the last resort. The state is
/// then restored as far as possible, and the replica repairs the files.
///
/// # Errors
/// Fails if none of the snapshots can be used and the log has been compacted, so that the state
/// cannot be rebuilt from the log alone. Also fails if an application cannot decode an intact snapshot.
pub(super) fn restore_first_usable_snapshot(
    recovered: &RecoveredLog,
    snapshots: &Snapshots,
    machine: &mut Machine,
    can_repair: bool,
) -> Result<Vec<Notice>, SnapshotError> {
    let is_log_complete = recovered.start.index == Index(0);
    let mut faults = Vec::new();
    for id in recovered.snapshot.iter().chain(&recovered.older_snapshots) {
        // A failed restore leaves its state machine unusable, so each attempt gets a new one.
        let mut next = machine.fresh();
        match snapshots.open(*id).and_then(|file| restore_from_reader(&file, &mut next)) {
            Ok(()) => {
                *machine = next;
                return Ok(notices_of_unusable_snapshots(&faults));
            }
            // A release that cannot decode the state must not rebuild it by replaying old commands.
            Err(fault @ SnapshotError::Unusable { .. })
                if machine.persistence() != Persistence::Files =>
            {
                return Err(fault);
            }
            Err(fault) => faults.push(fault),
        }
    }

    if is_log_complete || faults.is_empty() {
        return Ok(notices_of_unusable_snapshots(&faults));
    }
    if can_repair && let Some(id) = recovered.snapshot {
        match restore_for_repair(snapshots, id, machine) {
            Ok(restored) => {
                *machine = restored;
                return Ok(Vec::new());
            }
            Err(fault) => faults.push(fault),
        }
    }
    // Prefer to report an I/O error, because unlike corruption it may be gone at the next startup.
    let unread = faults.iter().position(|fault| matches!(fault, SnapshotError::Io { .. }));
    Err(faults.swap_remove(unread.unwrap_or(faults.len() - 1)))
}

/// Returns a machine like `template` with the state of the snapshot `id`, whose state files may be
/// corrupt or missing. If the state machine cannot be loaded without those files, only the server's
/// part of the snapshot is restored, and the machine is [blocked](Machine::is_blocked).
pub(super) fn restore_for_repair(
    snapshots: &Snapshots,
    id: LogId,
    template: &Machine,
) -> Result<Machine, SnapshotError> {
    let reader = snapshots.open(id)?;
    let files = reader.state_files_despite_gaps()?;
    let mut machine = template.fresh();
    let (own, mut state) = open_for(&reader, &mut machine)?;
    let Err(error) = machine.restore(id, &own, &mut state, files.clone()) else {
        return Ok(machine);
    };
    let Some(corruption) = files.iter().find_map(|listed| listed.file.corruption()) else {
        return Err(reader.unusable(error));
    };

    // A repair keeps the checkpoint's own file, so that file must be intact.
    io::copy(&mut reader.contents()?, &mut io::sink()).map_err(|error| reader.unusable(error))?;
    let mut blocked = template.fresh();
    restore_without_state(&reader, &mut blocked)?;
    blocked.summary.blocked_by = Some(corruption);
    Ok(blocked)
}

/// Returns a warning for each snapshot that could not be used.
pub(super) fn notices_of_unusable_snapshots(faults: &[SnapshotError]) -> Vec<Notice> {
    faults.iter().map(|fault| Notice::Warning(format!("{fault}; not used"))).collect()
}

/// Restores `machine` from a snapshot that is already open.
///
/// # Errors
/// Fails if the snapshot is corrupt, has an unknown format or belongs to a different state machine,
/// or if the disk fails. `machine` must not be used after an error.
pub fn restore_from_reader(
    reader: &SnapshotReader,
    machine: &mut Machine,
) -> Result<(), SnapshotError> {
    let (own, mut state) = open_for(reader, machine)?;
    let files = reader.state_files()?;
    let restored = machine.restore(reader.info().id, &own, &mut state, files.clone());
    restored.map_err(|error| reader.unusable(error))?;
    // A state machine may load despite a corrupt file, by leaving the error to later reads.
    match files.iter().find_map(|listed| listed.file.corruption()) {
        Some(corruption) => {
            let what = format!("it lists a corrupt file: {corruption}");
            Err(SnapshotError::Corrupt { file: reader.path(), offset: 0, what })
        }
        None => Ok(()),
    }
}

/// Restores the server's part of a snapshot, such as the sessions and users. The state machine's
/// own data is skipped, and the state machine is not called.
pub(super) fn restore_without_state(
    reader: &SnapshotReader,
    machine: &mut Machine,
) -> Result<(), SnapshotError> {
    let (own, _) = open_for(reader, machine)?;
    machine.restore_without_state(reader.info().id, &own).map_err(|error| reader.unusable(error))
}

/// Checks that a snapshot belongs to this type of state machine. Returns the server's part of the
/// snapshot, and a reader for the state machine's data, which follows it.
pub(super) fn open_for(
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
