//! Drives one state machine through the entries of a check, and collects the results that the check compares.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_server::Output;
use tempfile::TempDir;

use super::error::Cause;
use crate::{Codec, CodecError, Entry, Snapshot, StateMachine};

/// Date of the cluster time zero, in milliseconds since 1970.
const FIRST_DATE_MS: u64 = 1_800_000_000_000;

/// The functions that open and commit the state machine under test. They let one check serve states in memory and on
/// disk.
pub(super) struct Kind<'a, M> {
    pub(super) open: &'a dyn Fn(&Path) -> io::Result<M>,
    /// `None` for a state in memory.
    pub(super) disk: Option<Disk<M>>,
}

/// The methods of `DiskStateMachine`, as pointers, because the check knows `M` only as a `StateMachine`.
pub(super) struct Disk<M> {
    pub(super) commit: fn(&mut M, &[u8]) -> io::Result<()>,
    pub(super) committed: fn(&M) -> io::Result<Option<Bytes>>,
}

/// A generated log entry.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) index: u64,
    pub(super) time_ms: u64,
    /// `None` for an entry that only advances the time, so that a wake is due.
    pub(super) command: Option<Bytes>,
    /// After this entry, each machine commits its database, if it has one, and takes a snapshot.
    pub(super) is_saved: bool,
    /// The snapshot of the first machine after this entry; empty unless `is_saved`.
    pub(super) snapshot: Bytes,
}

/// The results of an entry that must be equal on all members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Observation {
    pub(super) response: Bytes,
    pub(super) next_wake: Option<u64>,
    /// The bytes that [`Snapshot::hash`] writes; empty unless [`Step::is_saved`]. Unlike a hash, they can show where
    /// two states differ.
    pub(super) hashed: Bytes,
}

/// A state machine under test, with the directory for its database.
pub(super) struct Subject<'a, M> {
    pub(super) machine: M,
    kind: &'a Kind<'a, M>,
    dir: TempDir,
}

impl<'a, M: StateMachine> Subject<'a, M> {
    pub(super) fn new(kind: &'a Kind<'a, M>) -> io::Result<Self> {
        let dir = tempfile::tempdir()?;
        Ok(Self { machine: (kind.open)(dir.path())?, kind, dir })
    }

    /// Applies an entry as a member does: first a wake that is due, then the command.
    pub(super) fn apply(&mut self, step: &Step) -> io::Result<Observation> {
        let output = &mut Output::default();
        if self.machine.next_wake().is_some_and(|wake| wake <= step.time_ms) {
            self.machine.wake(step.entry((), output))?;
        }
        let mut response = Bytes::new();
        if let Some(command) = &step.command {
            let command = M::Command::decode(command)?;
            response = self.machine.apply(step.entry(command, output))?.encode()?;
            // The caller of the command must be able to decode it.
            M::Response::decode(&response)?;
        }
        Ok(Observation { response, ..self.observe(step)? })
    }

    /// Returns the results of `step` without the response, and commits if the step is saved. The machine must have
    /// the state after `step`.
    pub(super) fn observe(&mut self, step: &Step) -> io::Result<Observation> {
        let mut hashed = Bytes::new();
        if step.is_saved {
            self.commit(step.index)?;
            hashed = hashed_bytes(&*self.machine.snapshot()?)?;
        }
        Ok(Observation { next_wake: self.machine.next_wake(), hashed, ..Observation::default() })
    }

    /// Commits the database, if there is one. The commit record is `index`, the index of the last applied entry.
    pub(super) fn commit(&mut self, index: u64) -> io::Result<()> {
        let Some(disk) = &self.kind.disk else { return Ok(()) };
        (disk.commit)(&mut self.machine, &index.to_le_bytes())
    }

    /// Restores a snapshot as a member does: a state in memory into a new machine, a state on disk into the open
    /// database.
    pub(super) fn restore(&mut self, mut snapshot: &[u8]) -> io::Result<()> {
        if self.kind.disk.is_some() {
            return self.machine.restore(&mut snapshot);
        }
        self.machine = (self.kind.open)(self.dir.path())?;
        // The machine is empty and nothing else can fail, so an error means that it cannot decode its own snapshot.
        let restored = self.machine.restore(&mut snapshot);
        Ok(restored.map_err(|error| CodecError::with_source("restore failed", error))?)
    }

    /// Drops the machine and opens its database again. Fails unless it has the commit record `saved`, which is the index
    /// of the last commit, or zero if there was none.
    pub(super) fn reopen(self, saved: u64) -> io::Result<Self> {
        let Self { machine, kind, dir } = self;
        drop(machine);
        let machine = (kind.open)(dir.path())?;
        if let Some(disk) = &kind.disk
            && (disk.committed)(&machine)?
                != (saved > 0).then(|| saved.to_le_bytes().to_vec().into())
        {
            return Err(io::Error::other("committed does not return the last commit record"));
        }
        Ok(Self { machine, kind, dir })
    }
}

impl Observation {
    /// Returns the bytes in sorted order, and the next wake. Two observations that differ only in the order of their
    /// bytes give equal results.
    pub(super) fn sorted(&self) -> (Vec<u8>, Option<u64>) {
        let mut bytes = [&self.response[..], &self.hashed[..]].concat();
        bytes.sort_unstable();
        (bytes, self.next_wake)
    }
}

impl Step {
    fn entry<'a, C>(&self, command: C, output: &'a mut Output) -> Entry<'a, C> {
        let mut entry = Entry::new(LogId::new(self.index, 1), command, output);
        entry.time_ms = self.time_ms;
        entry.date_ms = FIRST_DATE_MS + self.time_ms;
        entry
    }
}

/// Returns the bytes of a snapshot, in the form that `restore` reads.
pub(super) fn written_bytes(snapshot: &dyn Snapshot) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    snapshot.write(&mut bytes)?;
    Ok(bytes.into())
}

pub(super) fn hashed_bytes(snapshot: &dyn Snapshot) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    snapshot.hash(&mut bytes)?;
    Ok(bytes.into())
}

/// An error or a panic of the state machine.
#[derive(Debug, PartialEq, Eq, derive_more::Display)]
#[display("{message}")]
pub(super) struct Fault {
    message: String,
    /// [`Cause::Codec`] or [`Cause::Failed`].
    pub(super) cause: Cause,
}

/// Runs code that calls the state machine, and turns an error or a panic into a fault. So the check can still report
/// the entry and the seed.
pub(super) fn guarded<T>(call: impl FnOnce() -> io::Result<T>) -> Result<T, Fault> {
    let error = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error,
        Err(_) => io::Error::other("a panic, whose message is above"),
    };
    let cause = if CodecError::inside(&error).is_some() { Cause::Codec } else { Cause::Failed };
    Err(Fault { message: error.to_string(), cause })
}
