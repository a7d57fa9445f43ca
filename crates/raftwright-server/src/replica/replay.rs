//! A state that is built from a snapshot and the entries after it, without a server and without a data directory.

use std::io::{self, Read};
use std::sync::Arc;

use raftwright_core::{LogId, Snapshot};
use raftwright_log::{Entry, Kind, ListedFile, OtherStateMachine};
use raftwright_protocol::wire::decode_membership;

use super::commit_record::Database;
use super::frozen_state::{decode_state_machine_name, invalid_data};
use super::{Halt, Machine};
use crate::state_machine::{Output, Persistence};

/// A machine that applies committed entries of a cluster that it is no member of.
#[derive(Debug)]
pub struct Replay {
    machine: Machine,
    /// The last applied entry, and the configuration at it.
    position: Snapshot,
}

impl Replay {
    /// Restores an empty machine from the parts of a snapshot of this cluster: see [`Machine::restore`]. A database is
    /// committed as by a recovery.
    ///
    /// # Errors
    /// The snapshot is invalid, too new, or of another state machine; any error of the state machine.
    pub fn begin(
        mut machine: Machine,
        (cluster, at): (u128, LogId),
        own: &[u8],
        state: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<Self> {
        let name = decode_state_machine_name(own)?;
        OtherStateMachine::check("the checkpoint".into(), name.as_deref(), machine.name())
            .map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error))?;
        machine.restore(at, own, state, files)?;
        let position = machine.base.clone().ok_or_else(|| invalid_data("it has no position"))?;
        if machine.persistence() == Persistence::Database {
            machine.database = Some(Database { cluster, at, record_bytes: 0 });
            machine.commit_as_recovered(at)?;
        }
        Ok(Self { machine, position })
    }

    /// Returns the last applied entry.
    #[must_use]
    pub const fn at(&self) -> LogId {
        self.position.at
    }

    /// Returns the digest of the log up to that entry.
    #[must_use]
    pub const fn digest(&self) -> u64 {
        self.machine.digest().value
    }

    /// Returns the revision of the state.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.machine.apply.revision()
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// The reason why it cannot be applied. The state must not be used then.
    ///
    /// # Panics
    /// It is not the next entry.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), Halt> {
        assert_eq!(entry.index, self.at().index.next(), "entries must be applied without a gap");
        self.machine.apply_entry(entry, &mut Output::default())?;
        self.position.at = LogId { term: entry.term, index: entry.index };
        if entry.kind == Kind::MEMBERSHIP
            && let Ok(membership) = decode_membership(&entry.payload)
        {
            self.position.membership_index = entry.index;
            self.position.membership = Arc::new(membership);
        }
        Ok(())
    }

    /// Frees memory, and does the background work on the files, as a server does between its batches.
    ///
    /// # Errors
    /// Any error of the files.
    pub fn tidy(&mut self) -> io::Result<()> {
        loop {
            self.machine.refresh();
            match self.machine.file_needs.work.take() {
                Some(work) => work.step()?,
                None => return Ok(()),
            }
        }
    }

    /// Returns the hash that a member's state has at this entry.
    ///
    /// # Errors
    /// Any error of the state machine.
    pub fn hash(&self) -> io::Result<u64> {
        self.machine.commit_as_recovered(self.at())?;
        self.machine.freeze_for_hash(self.position.clone())?.hash()
    }

    /// Returns the machine.
    #[must_use]
    pub fn into_machine(self) -> Machine {
        self.machine
    }
}
