//! Drives one instance of a state machine through the entries of a determinism check, and collects
//! the results that the check compares.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use bytes::Bytes;
use raftwright_core::LogId;
use tempfile::TempDir;

use super::error::Cause;
use crate::{Codec, CodecError, DiskStateMachine, Entry, Snapshot, State, StateMachine};

/// The wall-clock date that corresponds to cluster time zero, in milliseconds since the Unix epoch.
const FIRST_DATE_MS: u64 = 1_800_000_000_000;

/// The functions that open and commit the state machine under test. They let the same code check
/// both in-memory and on-disk state machines.
pub(super) struct Kind<'a, M> {
    open: &'a dyn Fn(&Path) -> io::Result<M>,
    /// `None` for an in-memory state machine.
    pub(super) disk: Option<Disk<M>>,
}

impl<'a, M> Kind<'a, M> {
    pub(super) fn in_memory() -> Self
    where
        M: State,
    {
        Self { open: &|_| Ok(M::default()), disk: None }
    }

    fn open_in(&self, dir: Option<&TempDir>) -> io::Result<M> {
        (self.open)(dir.map_or(Path::new(""), TempDir::path))
    }

    pub(super) fn on_disk(open: &'a dyn Fn(&Path) -> io::Result<M>) -> Self
    where
        M: DiskStateMachine,
    {
        Self { open, disk: Some(Disk { commit: M::commit, committed: M::committed }) }
    }
}

/// The methods of `DiskStateMachine` as function pointers, because the check only has the bound
/// `M: StateMachine`.
pub(super) struct Disk<M> {
    pub(super) commit: fn(&mut M, &[u8]) -> io::Result<()>,
    pub(super) committed: fn(&M) -> io::Result<Option<Bytes>>,
}

/// A generated log entry.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) index: u64,
    pub(super) time_ms: u64,
    /// The commands version that the cluster has agreed on.
    pub(super) version: u32,
    /// The encoded command, or `None` if the entry only advances the time to trigger a wake.
    pub(super) command: Option<Bytes>,
    /// Whether each instance commits its database, if it has one, and takes a snapshot after this
    /// entry.
    pub(super) is_saved: bool,
    /// The first instance's snapshot after this entry. Empty unless `is_saved` is set.
    pub(super) snapshot: Bytes,
}

/// The results of an entry that must be equal on all members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Observation {
    pub(super) response: Bytes,
    pub(super) next_wake: Option<u64>,
    /// The input that [`Snapshot::hash`] produces for the hash function. Unlike the hash value,
    /// these bytes show where two states differ. Empty unless [`Step::is_saved`] is set.
    pub(super) hashed: Bytes,
}

/// A state machine under test, with the directory for its database.
pub(super) struct Subject<'a, M> {
    pub(super) machine: M,
    pub(super) kind: &'a Kind<'a, M>,
    /// `None` for a state in memory.
    dir: Option<TempDir>,
}

impl<'a, M: StateMachine> Subject<'a, M> {
    pub(super) fn new(kind: &'a Kind<'a, M>) -> io::Result<Self> {
        let dir = if kind.disk.is_some() { Some(tempfile::tempdir()?) } else { None };
        Ok(Self { machine: kind.open_in(dir.as_ref())?, kind, dir })
    }

    /// Applies an entry as a real member does, by running any wake that is due and then the
    /// command.
    pub(super) fn apply(&mut self, step: &Step) -> io::Result<Observation> {
        if self.machine.next_wake().is_some_and(|wake| wake <= step.time_ms) {
            self.machine.wake(step.entry(()))?;
        }
        let mut response = Bytes::new();
        if let Some(command) = &step.command {
            let command = M::Codec::decode(command)?;
            response = M::Codec::encode(&self.machine.apply(step.entry(command))?)?;
            // Check that the client would be able to decode the response.
            let _: M::Response = M::Codec::decode(&response)?;
        }
        Ok(Observation { response, ..self.observe(step)? })
    }

    /// Collects the results of `step` except for the response, and commits first if the step is
    /// saved. The instance must already be in the state after `step`.
    pub(super) fn observe(&mut self, step: &Step) -> io::Result<Observation> {
        let mut hashed = Bytes::new();
        if step.is_saved {
            self.commit(step.index)?;
            hashed = hashed_bytes(&*self.machine.snapshot()?)?;
        }
        Ok(Observation { next_wake: self.machine.next_wake(), hashed, ..Observation::default() })
    }

    /// Commits the database, if there is one. The commit record is `index`, the index of the last
    /// applied entry.
    pub(super) fn commit(&mut self, index: u64) -> io::Result<()> {
        let Some(disk) = &self.kind.disk else { return Ok(()) };
        (disk.commit)(&mut self.machine, &index.to_le_bytes())
    }

    /// Restores a snapshot as a real member does. An in-memory state is restored into a new
    /// instance, and an on-disk state into the open database.
    pub(super) fn restore(&mut self, mut snapshot: &[u8]) -> io::Result<()> {
        if self.kind.disk.is_some() {
            return self.machine.restore(&mut snapshot);
        }
        self.machine = self.kind.open_in(None)?;
        // The instance is empty and the input is in memory, so an error means that the state
        // machine cannot decode its own snapshot.
        let restored = self.machine.restore(&mut snapshot);
        Ok(restored.map_err(|error| CodecError::with_source("restore failed", error))?)
    }

    /// Simulates a crash by dropping the instance and reopening its database.
    ///
    /// Fails unless the database's commit record matches `saved`, which is the index of the last
    /// commit, or zero if there was none.
    pub(super) fn reopen(self, saved: u64) -> io::Result<Self> {
        let Self { machine, kind, dir } = self;
        drop(machine);
        let machine = kind.open_in(dir.as_ref())?;
        let expected = (saved > 0).then(|| Bytes::copy_from_slice(&saved.to_le_bytes()));
        if let Some(disk) = &kind.disk
            && (disk.committed)(&machine)? != expected
        {
            return Err(io::Error::other("`committed` did not return the last commit record"));
        }
        Ok(Self { machine, kind, dir })
    }
}

impl Observation {
    /// Returns the bytes in sorted order, and the next wake. Two observations that differ only in
    /// the order of their bytes give equal results.
    pub(super) fn sorted(&self) -> (Vec<u8>, Option<u64>) {
        let mut bytes = [&self.response[..], &self.hashed[..]].concat();
        bytes.sort_unstable();
        (bytes, self.next_wake)
    }
}

impl Step {
    fn entry<C>(&self, command: C) -> Entry<C> {
        let mut entry = Entry::new(LogId::new(self.index, 1), command);
        entry.version = self.version;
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

/// An error or a panic in the state machine.
#[derive(Debug, PartialEq, Eq, derive_more::Display)]
#[display("{message}")]
pub(super) struct Fault {
    message: String,
    /// [`Cause::Codec`] or [`Cause::Failed`].
    pub(super) cause: Cause,
}

/// Runs code that calls the state machine, and converts an error or a panic into a [`Fault`]. This
/// lets the check report the entry and the seed even after a panic.
pub(super) fn guarded<T>(call: impl FnOnce() -> io::Result<T>) -> Result<T, Fault> {
    let error = match catch_unwind(AssertUnwindSafe(call)) {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error,
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            io::Error::other(format!("it panicked: {}", text.unwrap_or("no message")))
        }
    };
    let cause = if CodecError::inside(&error).is_some() { Cause::Codec } else { Cause::Failed };
    Err(Fault { message: error.to_string(), cause })
}
