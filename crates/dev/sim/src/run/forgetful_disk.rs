//! A final test in some runs: a disk silently loses acknowledged writes, and its member then helps
//! to elect a leader that lacks them.
//!
//! Raft cannot survive this fault, so all checkers but one are disabled. The remaining checker,
//! `contradiction`, requires that the member that still has the lost entries stops serving and
//! keeps its log, even after a restart.
//!
//! The test uses three voters: the leader (`witness`), and two followers (`forgetful` and
//! `absent`).
//!
//! 1. Stop `absent`, and copy the disk of `forgetful`.
//! 2. Commit some entries on `witness` and `forgetful`, for example up to `12@2` (index 12, term
//!    2). Then stop both.
//! 3. Replace the disk of `forgetful` with the copy, whose log ends at `8@2`.
//! 4. Start `forgetful` and `absent`. They elect a leader, which commits a different entry `9@3`.
//! 5. Start `witness`. The new leader contradicts its committed entry `9@2`, so it must stop
//!    serving instead of truncating its log.
//!
//! The peers cannot notice that fault, because `forgetful` has not restarted between the copy and the
//! loss. Other runs test a copy that lacks a startup, which the peers must reject.

use crate::cluster::Cluster;
use crate::probes::Probe;

const CHECKER: &str = "contradiction";

impl Cluster {
    /// Runs the test. Gives up silently if the scenario cannot be set up.
    pub(super) fn test_forgetful_disk(&mut self, [witness, forgetful, absent]: [usize; 3]) {
        self.switch_off(absent);
        let old_files = self.hosts[forgetful].sim_disk.durable_files(|_| true);
        // Write twice, because the second write records on disk that the first one is committed.
        if !(self.writes_through(witness) && self.writes_through(witness)) {
            return;
        }
        self.switch_off(witness);
        self.switch_off(forgetful);

        self.world.checkers.only = Some(CHECKER);
        self.hosts[forgetful].sim_disk = old_files.to_simulated_disk();
        self.switch_on(forgetful);
        self.switch_on(absent);
        if !self.writes_through(absent) {
            return;
        }

        self.switch_on(witness);
        let log = |cluster: &Self| cluster.hosts[witness].raft().map(|raft| raft.last_log_id());
        let kept = log(self);
        let term = |host: usize| self.hosts[host].raft().map(|raft| raft.term());
        if term(witness) >= term(absent) {
            // The disk has also lost an election, so the new leader's term is not higher. Either
            // log may win.
            return;
        }
        self.world.checkers.probe(Probe::DiskForgets);
        let give_up = self.world.time() + 10 * self.world.settings.t;
        while !self.hosts[witness].has_stopped_serving()
            && self.world.time() < give_up
            && self.run_briefly()
        {}
        for when in ["under the new leader", "after a restart"] {
            if !self.hosts[witness].has_stopped_serving() || log(self) != kept {
                let what = format!(
                    "host {witness} must stop serving and keep its log up to {kept:?}, but {when} \
                     it is still serving or its log has changed (last entry {:?})",
                    log(self)
                );
                self.world.checkers.fail(CHECKER, what);
            }
            self.switch_off(witness);
            self.switch_on(witness);
        }
    }

    /// Restarts a follower on a copy of its disk that lacks its last startup, and checks that it does not
    /// rejoin the cluster, however often it is restarted.
    pub(super) fn test_rolled_back_disk(&mut self, victim: usize) {
        self.switch_off(victim);
        let old_files = self.hosts[victim].sim_disk.durable_files(|_| true);
        self.switch_on(victim);
        // Give both peers the time to see this startup.
        let t = self.world.settings.t;
        self.run_until(self.world.time() + 3 * t);
        self.switch_off(victim);

        self.world.checkers.only = Some("rollback");
        self.world.checkers.probe(Probe::RolledBack);
        self.hosts[victim].sim_disk = old_files.to_simulated_disk();
        // The first startup has the boot epoch that the peers know, and the second has a higher one.
        for start in 1..=2 {
            self.switch_on(victim);
            self.run_until(self.world.time() + 2 * t);
            if self.hosts[victim].raft().is_some_and(|raft| raft.leader().is_some()) {
                let what = format!("host {victim} rejoined at startup {start} of an older copy");
                self.world.checkers.fail("rollback", what);
            }
            self.switch_off(victim);
        }
    }

    /// Returns the hosts of the cluster's three healthy voters, with the leader first, or `None` if
    /// this run cannot have these tests.
    ///
    /// Runs with snapshots cannot, because the new leader's snapshot could replace the witness's
    /// entries without revealing a contradiction.
    pub(super) fn choose_forgetful_roles(&self) -> Option<[usize; 3]> {
        let settings = &self.world.settings;
        let keeps_logs = settings.snapshots.is_none() && settings.commit_interval.is_none();
        if !keeps_logs || settings.byzantine.is_some() {
            return None;
        }
        let leader = self.current_leader()?;
        let membership = self.hosts[leader].raft()?.membership();
        let mut hosts: Vec<usize> =
            self.find_agreeing_members().ok()?.iter().map(|(host, _)| *host).collect();
        hosts.retain(|host| !self.world.checkers.is_corrupt(*host));
        hosts.sort_by_key(|host| *host != leader);
        if membership.voters.len() != 3 || membership.members.len() != 3 {
            return None;
        }
        hosts.try_into().ok()
    }

    /// Sends a write and a read through `host`, and waits for both. Returns `true` if they
    /// succeeded.
    pub(crate) fn writes_through(&mut self, host: usize) -> bool {
        let client = self.write_through_host(host);
        while self.clients[client].pending() > 0 && self.run_briefly() {}
        self.clients[client].take_ended().iter().all(|(_, result)| result.is_ok())
    }

    /// Kills the server on `host` and keeps it down until [`Self::switch_on`] is called.
    pub(super) fn switch_off(&mut self, host: usize) {
        self.dead.insert(host);
        self.stop_server(host, false);
    }

    /// Restarts a server that [`Self::switch_off`] has stopped.
    pub(super) fn switch_on(&mut self, host: usize) {
        self.dead.remove(&host);
        self.start_server(host);
    }
}
