//! Rebuilds a state offline from a snapshot and the log entries after it, for example from a
//! backup. Needs neither a server nor a data directory.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::sync::Arc;

use raftwright_core::{Index, LogId, Snapshot};
use raftwright_log::{Entry, Kind, ListedFile, OtherStateMachine};
use raftwright_protocol::payload::Payload;
use raftwright_protocol::wire::decode_membership;

use crate::replica::apply::commit_record::Database;
use crate::replica::repair::digest;
use crate::replica::snapshot::frozen_state::{decode_state_machine_name, invalid_data};
use crate::replica::{Halt, Machine};
use crate::state_machine::{Output, Persistence};

/// Applies a cluster's committed entries to a [`Machine`] without being a member of that cluster.
#[derive(Debug)]
pub struct Replay {
    machine: Machine,
    /// The last applied entry, and the configuration at that entry.
    position: Snapshot,
    /// The ranges of entries that were [skipped](Self::skip_through).
    skipped: Vec<RangeInclusive<u64>>,
    /// The sessions that were registered by skipped entries, and have been used since.
    reopened: BTreeSet<u64>,
}

impl Replay {
    /// Starts a replay by restoring the empty `machine` from a snapshot that `cluster` took at the
    /// entry `at`.
    ///
    /// See [`Machine::restore`] for `own`, `state` and `files`. If the state machine has a
    /// database, the database is committed and marked as recovered.
    ///
    /// # Errors
    /// Returns an error if the snapshot is invalid, is too new, or belongs to another state
    /// machine. Also returns any error from the state machine.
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
        let position =
            machine.base.clone().ok_or_else(|| invalid_data("the snapshot has no log position"))?;
        if machine.persistence() == Persistence::Database {
            machine.summary.database = Some(Database { cluster, at, record_bytes: 0 });
            machine.commit_as_recovered(at)?;
        }
        Ok(Self { machine, position, skipped: Vec::new(), reopened: BTreeSet::new() })
    }

    /// Returns the last applied entry.
    #[must_use]
    pub const fn at(&self) -> LogId {
        self.position.at
    }

    /// Returns the digest that the log will have after `entries` have been applied.
    #[must_use]
    pub fn digest_after(&self, entries: &[Entry]) -> u64 {
        entries.iter().fold(self.machine.digest().value, digest::extend)
    }

    /// Gives up the entries through `last` because they are lost. The entry after them must be
    /// applied next. From then on, the state and the digest differ from the cluster's.
    pub fn skip_through(&mut self, last: Index) {
        self.skipped.push(self.at().index.next().0..=last.0);
        self.position.at.index = last;
    }

    /// Registers the session of `entry` if a skipped entry has registered it. Otherwise all later
    /// writes of that client would be rejected. The ID of a session is the index of that entry.
    fn reopen_session(&mut self, entry: &Entry) {
        if !self.skipped.is_empty()
            && let Ok(Payload::Command { position, .. } | Payload::Admin { position, .. }) =
                Payload::decode(entry.kind, &entry.payload)
            && let Some(position) = position
            && self.skipped.iter().any(|skipped| skipped.contains(&position.session))
            && self.reopened.insert(position.session)
        {
            self.machine.sessions.register(Index(position.session), false);
        }
    }

    /// Returns the revision of the state.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.machine.revision()
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// Returns the reason why the entry cannot be applied. The state must not be used after an
    /// error.
    ///
    /// # Panics
    /// Panics if `entry` does not directly follow the last applied entry.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), Halt> {
        assert_eq!(entry.index, self.at().index.next(), "entries must be applied without a gap");
        self.reopen_session(entry);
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

    /// Frees memory and runs the pending background work on the state machine's files, as a server
    /// does between batches of entries.
    ///
    /// # Errors
    /// Returns any error from the background work.
    pub fn tidy(&mut self) -> io::Result<()> {
        loop {
            self.machine.refresh();
            match self.machine.file_work.take() {
                Some(work) => work.step()?,
                None => return Ok(()),
            }
        }
    }

    /// Returns the state hash at the last applied entry, as a member would compute it.
    ///
    /// # Errors
    /// Returns any error from the state machine.
    pub fn hash(&self) -> io::Result<u64> {
        self.machine.commit_as_recovered(self.at())?;
        self.machine.freeze_for_hash(self.position.clone())?.hash()
    }

    /// Finishes the replay and returns the machine.
    #[must_use]
    pub fn into_machine(self) -> Machine {
        self.machine
    }
}
