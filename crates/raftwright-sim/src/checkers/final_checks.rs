//! Checks that compare all servers: of their disks during a run, and of everything at its end.

use raftwright_core::{Index, Time};

use super::{Checkers, disks};
use crate::disk::SimulatedDisk;
use crate::probes::Probe;

impl Checkers {
    /// Checks all disks as if the power were cut now: committed entries must be on the disks of a
    /// quorum.
    pub(crate) fn check_disks(&mut self, disks: &[(usize, SimulatedDisk)]) {
        let mut logs = Vec::new();
        for (host, sim_disk) in disks {
            self.check_snapshots_on_disk(*host, sim_disk);
            match disks::read_log(sim_disk, self.commits.committed_entries()) {
                Ok(None) => {}
                Ok(Some(log)) => {
                    let checked = self.disks.check_log(
                        *host,
                        &log,
                        self.damage.first_forgettable_entry(*host),
                    );
                    self.record_result("kept on disk", checked);
                    logs.push((*host, log));
                }
                Err(disks::LogError::Refused(error)) => {
                    match self.damage.check_open_error(*host, &error) {
                        Ok(_) => self.probe(Probe::CopyDamaged),
                        Err(what) => self.fail("recovery", what),
                    }
                }
                Err(disks::LogError::Corrupt(error)) => {
                    self.fail("recovery", format!("host {host}: {error}"));
                }
            }
        }
        let checked = self.commits.check_disks(&logs, &self.disks, &self.damage);
        self.record_result("nothing committed is lost", checked);
    }

    /// Runs the final checks, when all servers agree: each must have printed every line up to its
    /// applied index.
    pub(crate) fn check_final_state(&mut self, now: Time, hosts: &[(usize, Index)]) {
        for (host, applied) in hosts {
            let checked = self.printed_lines.check_all_printed(*host, *applied);
            self.record_result("shown once", checked);
            let checked = self.applied.check_all_applied(*host, *applied);
            self.record_result("state machine safety", checked);
        }
        self.check_new_configurations();
        let checked = self.applied.check_nothing_lost(self.history.acknowledged_writes());
        self.record_result("nothing acknowledged is lost", checked);
        let messages = self.message_history.check_linearizable(
            now,
            self.printed_lines.lines(),
            self.applied.messages(),
        );
        self.record_result("linearizability", messages);
        let checked = self.values.check_linearizable();
        self.record_result("linearizability", checked);
    }
}
