//! Checks the databases of state machines on disk. One never has an entry that is not durable in the log beside it.
//! What a start or a leader's snapshot puts into it is checked like every restored state.

use raftwright_core::LogId;

use super::Checkers;
use crate::disk::SimulatedDisk;
use crate::host::database::{DATABASE, entry_in_database};

impl Checkers {
    /// Returns the last entry that is durable in a server's database; `0@0` if it has none.
    pub(crate) fn entry_in_database(&self, host: usize) -> LogId {
        self.databases.get(&host).map_or_else(LogId::default, |(_, at)| *at)
    }

    /// Reads a server's database again. Returns `true` if it has changed.
    pub(crate) fn inspect_database(&mut self, host: usize, sim_disk: &SimulatedDisk) -> bool {
        let durable = sim_disk.durable_files(|name| name == DATABASE);
        let (seen, at) = self.databases.entry(host).or_default();
        if seen.is_same(&durable) {
            return false;
        }
        (*at, *seen) = (entry_in_database(&*durable.to_disk()), durable);
        true
    }

    /// Checks the database of a running member, which may have been committed. Returns `true` if it was.
    pub(crate) fn check_database(&mut self, host: usize, sim_disk: &SimulatedDisk) -> bool {
        if !self.inspect_database(host, sim_disk) {
            return false;
        }
        let at = self.entry_in_database(host);
        if !self.disks.is_durable(host, at) && !self.damage.is_damaged(host) {
            let what = format!("host {host} has committed {at}, which is not durable in its log");
            self.fail("snapshot in place of log", what);
        }
        true
    }
}
