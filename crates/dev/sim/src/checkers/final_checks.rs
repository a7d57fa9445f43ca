//! Checks that involve all servers at once: a check of all disks, which can run at any time, and
//! the final checks at the end of a run.

use std::collections::BTreeMap;

use raftwright_core::{Index, Time};

use super::{Checkers, disks};
use crate::host::Host;
use crate::probes::Probe;

impl Checkers {
    /// Checks all disks as if every machine lost power now. Every committed entry must be on the
    /// disks of a quorum.
    pub(crate) fn check_disks(&mut self, hosts: &[Host]) {
        let mut logs = BTreeMap::new();
        for Host { index: host, sim_disk, .. } in hosts {
            self.check_snapshots_on_disk(*host, sim_disk);
            match disks::read_log(sim_disk, &self.commits.committed) {
                Ok(None) => {}
                Ok(Some(log)) => {
                    let forgets = self.corruption.first_forgettable_entry(*host);
                    self.record_result("kept on disk", self.disks.check_log(*host, &log, forgets));
                    logs.insert(*host, log);
                }
                Err(disks::LogError::Rejected(error)) => {
                    match self.corruption.check_open_error(*host, &error) {
                        Ok(_) => self.probe(Probe::CopyCorrupt),
                        Err(what) => self.fail("recovery", what),
                    }
                }
                Err(disks::LogError::Corrupt(error)) => {
                    self.fail("recovery", format!("host {host}: {error}"));
                }
            }
        }
        self.record_result("nothing committed is lost", self.check_commits_on_disks(&logs));
    }

    /// Runs the final checks after all servers have converged. `hosts` contains each host and its
    /// applied index.
    ///
    /// Each server must have applied every command and printed every line up to its applied index.
    /// No acknowledged write may be lost, and all client histories must be linearizable.
    pub(crate) fn check_final_state(&mut self, now: Time, hosts: &[(usize, Index)]) {
        for (host, applied) in hosts {
            self.record_result("shown once", self.printed_lines.check_all_printed(*host, *applied));
            let checked = self.applied.check_all_applied(*host, *applied);
            self.record_result("state machine safety", checked);
        }
        self.check_new_configurations();
        let checked = self.applied.check_nothing_lost(&self.history.acknowledged);
        self.record_result("nothing acknowledged is lost", checked);
        let (lines, messages) = (&self.printed_lines.lines, self.applied.messages());
        let checked = self.message_history.check_linearizable(now, lines, messages);
        self.record_result("linearizability", checked);
        self.record_result("linearizability", self.values.check_linearizable());
    }
}
