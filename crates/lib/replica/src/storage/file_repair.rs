//! The file I/O for the repair of a state machine's corrupt files. `replica/repair/file_repair.rs`
//! describes the procedure and issues these jobs.

use std::io;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_log::{Entry, ListedFile, SnapshotError, Snapshots};

use super::snapshots::restore_for_repair;
use crate::replica::{Machine, Origin, mark_as_copy};
use crate::state_machine::{RepairPoll, RepairedFiles, RunningRepair, StoredCheckpoint};

/// A part of a repair that blocks on the disk. `attempt` is returned with the result.
#[derive(Debug)]
pub enum RepairJob {
    /// Starts repairing a checkpoint, and abandons any earlier repair.
    Begin {
        /// Number of the attempt.
        attempt: u64,
        /// The checkpoint.
        at: LogId,
        /// An empty machine.
        machine: Box<Machine>,
        /// Number of other members.
        peers: usize,
    },
    /// Continues the repair.
    Continue {
        /// Number of the attempt.
        attempt: u64,
        /// The response to the repair's last request, if there is one.
        response: Option<Bytes>,
    },
    /// Applies entries to the state that was loaded from the repaired checkpoint.
    Replay {
        /// Number of the attempt.
        attempt: u64,
        /// The state.
        machine: Box<Machine>,
        /// The next committed entries.
        entries: Vec<Entry>,
    },
    /// Abandons the repair, and deletes the files that it has written so far.
    Cancel,
    /// Responds to a request from another member's repair.
    Respond {
        /// The sender of the request.
        origin: Box<Origin>,
        /// This member's newest checkpoint.
        at: LogId,
        /// An empty machine.
        machine: Box<Machine>,
        /// The request.
        request: Bytes,
    },
}

/// Result of a [`RepairJob`].
#[derive(Debug)]
pub enum RepairDone {
    /// The attempt with this number has made a step.
    Step(u64, RepairStep),
    /// Result of `Respond`: the response for this sender, or why there is none.
    Response(Origin, Result<Bytes, String>),
}

/// The state of a repair after a job.
#[derive(Debug)]
pub enum RepairStep {
    /// The repair needs the response of the peer at this position to this request.
    Ask(usize, Bytes),
    /// The repair is ready to continue.
    Paused,
    /// The checkpoint is durable, and this state was built from it. If the checkpoint still has a
    /// corrupt file, the string says why that file could not be repaired.
    Loaded(Box<Machine>, Option<String>),
    /// No usable state could be built, for this reason.
    Failed(String),
}

/// Runs [`RepairJob`]s, and holds the repair between them.
#[derive(Debug, Default)]
pub(super) struct RepairWorker(Option<Repair>);

#[derive(Debug)]
struct Repair {
    running: RunningRepair,
    at: LogId,
    machine: Box<Machine>,
    /// Names of the files that the checkpoint listed before the repair.
    names: Vec<u64>,
    /// Whether a peer has sent data, which makes the repaired state a copy.
    has_fetched: bool,
}

impl RepairWorker {
    /// Runs one job. Fails only if the checkpoint cannot be written because of an I/O error.
    pub(super) fn run(
        &mut self,
        snapshots: &Snapshots,
        job: RepairJob,
    ) -> Result<Option<RepairDone>, SnapshotError> {
        let (attempt, step) = match job {
            RepairJob::Begin { attempt, at, machine, peers } => {
                self.0 = None;
                match open(snapshots, at, &machine) {
                    Ok((checkpoint, names)) => {
                        let running =
                            RunningRepair::new(checkpoint, snapshots.state_files(), peers);
                        self.0 = Some(Repair { running, at, machine, names, has_fetched: false });
                        (attempt, self.advance(snapshots, None)?)
                    }
                    Err(error) => (attempt, RepairStep::Failed(error.to_string())),
                }
            }
            RepairJob::Continue { attempt, response } => {
                (attempt, self.advance(snapshots, response)?)
            }
            RepairJob::Replay { attempt, mut machine, entries } => match machine.replay(&entries) {
                Ok(()) => (attempt, RepairStep::Loaded(machine, None)),
                Err(why) => (attempt, RepairStep::Failed(why.to_string())),
            },
            RepairJob::Cancel => {
                self.0 = None;
                return Ok(None);
            }
            RepairJob::Respond { origin, at, machine, request } => {
                let response =
                    open(snapshots, at, &machine).and_then(|(it, _)| it.respond(&request));
                let response = response.map_err(|error| error.to_string());
                return Ok(Some(RepairDone::Response(*origin, response)));
            }
        };
        Ok(Some(RepairDone::Step(attempt, step)))
    }

    fn advance(
        &mut self,
        snapshots: &Snapshots,
        response: Option<Bytes>,
    ) -> Result<RepairStep, SnapshotError> {
        let Some(mut repair) = self.0.take() else {
            return Ok(RepairStep::Failed("the repair was canceled".into()));
        };
        repair.has_fetched |= response.is_some();
        let step = match repair.running.poll(response) {
            RepairPoll::Ask(peer, request) => RepairStep::Ask(peer, request),
            RepairPoll::Paused => RepairStep::Paused,
            RepairPoll::Done(repaired) => return repair.finish(snapshots, repaired),
        };
        self.0 = Some(repair);
        Ok(step)
    }
}

impl Repair {
    /// Stores the repaired checkpoint, and loads its state.
    fn finish(
        self,
        snapshots: &Snapshots,
        RepairedFiles { files, error }: RepairedFiles,
    ) -> Result<RepairStep, SnapshotError> {
        let Self { running, at, machine, names, has_fetched } = self;
        // Close the old files first, because loading the state opens them all again.
        drop(running);
        let error = error.map(|error| error.to_string());
        if files.iter().map(|listed| listed.file.name()).ne(names) {
            if let Err(why) = replace_file_list(snapshots, at, files, has_fetched)? {
                return Ok(RepairStep::Failed(why));
            }
        } else if let Some(why) = error {
            return Ok(RepairStep::Failed(why));
        }

        Ok(match restore_for_repair(snapshots, at, &machine) {
            Ok(machine) if machine.is_blocked() => RepairStep::Failed(
                error
                    .or(machine.summary.blocked_by)
                    .unwrap_or_else(|| "the state cannot be loaded".into()),
            ),
            Ok(machine) => RepairStep::Loaded(Box::new(machine), error),
            Err(why) => RepairStep::Failed(why.to_string()),
        })
    }
}

/// Opens the checkpoint `at`. Also returns the names of its files.
fn open(
    snapshots: &Snapshots,
    at: LogId,
    machine: &Machine,
) -> io::Result<(Box<dyn StoredCheckpoint>, Vec<u64>)> {
    let reader = snapshots.open(at).map_err(io::Error::other)?;
    let files = reader.state_files_despite_gaps().map_err(io::Error::other)?;
    let names = files.iter().map(|listed| listed.file.name()).collect();
    let mut state = reader.contents().map_err(io::Error::other)?;
    Ok((machine.apply.open_checkpoint(&mut state, files)?, names))
}

/// Atomically replaces the checkpoint `at` with a copy that lists `files`. The inner error means
/// that the checkpoint is unchanged, because it cannot be read or the disk is full.
fn replace_file_list(
    snapshots: &Snapshots,
    at: LogId,
    files: Vec<ListedFile>,
    is_copy: bool,
) -> Result<Result<(), String>, SnapshotError> {
    // Read everything first, so that a read error is not mistaken for a failed write.
    let read = || {
        let mut contents =
            snapshots.open(at).and_then(|it| it.contents()).map_err(io::Error::other)?;
        let mut state = Vec::new();
        io::copy(&mut contents, &mut state)?;
        let own = contents.take_server_bytes();
        io::Result::Ok((if is_copy { mark_as_copy(&own)? } else { own }, state))
    };
    let (own, state) = match read() {
        Ok(parts) => parts,
        Err(error) => return Ok(Err(error.to_string())),
    };
    match snapshots.write(at, &own, files, |to| to.write_all(&state)) {
        Ok(_) => Ok(Ok(())),
        Err(error @ SnapshotError::Io { .. }) => Err(error),
        Err(error) => Ok(Err(error.to_string())),
    }
}
