//! Checks state machines that keep their state in an on-disk database.
//!
//! A database must never contain an entry that is not yet durable in the same server's Raft log.
//! State that is restored into a database, at startup or from the leader's snapshot, is checked by
//! [`super::snapshots`] like any other restored state.

use raftwright_core::LogId;

use super::Checkers;
use crate::disk::SimulatedDisk;
use crate::host::database::{DATABASE, entry_in_database};

impl Checkers {
    /// Returns the last log entry that is durable in a server's database, or `0@0` if there is
    /// none.
    pub(crate) fn entry_in_database(&self, host: usize) -> LogId {
        self.databases.get(&host).map_or_else(LogId::default, |(_, at)| *at)
    }

    /// Rereads a server's database. Returns `true` if the database has changed.
    pub(crate) fn inspect_database(&mut self, host: usize, sim_disk: &SimulatedDisk) -> bool {
        let durable = sim_disk.durable_files(|name| name == DATABASE);
        let (seen, at) = self.databases.entry(host).or_default();
        if seen.is_same(&durable) {
            return false;
        }
        (*at, *seen) = (entry_in_database(&*durable.to_disk()), durable);
        true
    }

    /// Checks the database of a running member. Returns `true` if the member has committed to the
    /// database since the last check.
    pub(crate) fn check_database(&mut self, host: usize, sim_disk: &SimulatedDisk) -> bool {
        if !self.inspect_database(host, sim_disk) {
            return false;
        }
        let at = self.entry_in_database(host);
        if !self.disks.is_durable(host, at) && !self.corruption.is_corrupt(host) {
            let what = format!(
                "host {host} committed {at} to its database before it was durable in its log"
            );
            self.fail("snapshot in place of log", what);
        }
        true
    }
}
