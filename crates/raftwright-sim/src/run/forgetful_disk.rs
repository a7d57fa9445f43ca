//! The end of some runs: a disk forgets confirmed writes without a trace, and its member helps to elect a leader
//! without them. Raft does not survive that, so only one checker stays on. **Contradiction**: the member that still
//! has those entries stops serving and keeps them, also after a restart.

use crate::cluster::Cluster;
use crate::probes::Probe;
use crate::world::random::random_stream;

const CHECKER: &str = "contradiction";

impl Cluster {
    pub(super) fn test_forgetful_disk(&mut self) {
        let Some([witness, forgetful, absent]) = self.choose_roles() else { return };
        self.switch_off(absent);
        let old_files = self.hosts[forgetful].sim_disk.durable_files(|_| true);
        // The second write records on disk that the first is committed.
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
            // The disk has forgotten an election, too. Either history may win.
            return;
        }
        self.world.checkers.probe(Probe::DiskForgets);
        let give_up = self.world.time() + 10 * self.world.settings.t;
        while !self.hosts[witness].has_stopped_serving()
            && self.world.time() < give_up
            && self.run_briefly()
        {}
        for when in ["beside the leader", "after a restart"] {
            if !self.hosts[witness].has_stopped_serving() || log(self) != kept {
                let what = format!(
                    "host {witness} had {kept:?}, and serves or has {:?} {when}",
                    log(self)
                );
                self.world.checkers.fail(CHECKER, what);
            }
            self.switch_off(witness);
            self.switch_on(witness);
        }
    }

    /// Returns the hosts of three healthy voters, the leader first. A leader's snapshot could replace the entries
    /// without any proof, so runs with snapshots are left out.
    fn choose_roles(&self) -> Option<[usize; 3]> {
        let settings = &self.world.settings;
        let keeps_logs = settings.snapshots.is_none() && settings.commit_interval.is_none();
        let random = &mut random_stream(self.world.plan.seed, "forgetful disk", 0);
        if !keeps_logs || settings.byzantine.is_some() || random.below(2) == 0 {
            return None;
        }
        let leader = self.current_leader()?;
        let membership = self.hosts[leader].raft()?.membership();
        let mut hosts: Vec<usize> =
            self.find_agreeing_members().ok()?.iter().map(|(host, _)| *host).collect();
        hosts.retain(|host| !self.world.checkers.is_damaged(*host));
        hosts.sort_by_key(|host| *host != leader);
        hosts
            .try_into()
            .ok()
            .filter(|_| membership.voters.len() == 3 && membership.members.len() == 3)
    }

    fn writes_through(&mut self, host: usize) -> bool {
        let client = self.write_through_host(host);
        while self.clients[client].pending() > 0 && self.run_briefly() {}
        self.clients[client].take_ended().iter().all(|(_, result)| result.is_ok())
    }

    pub(super) fn switch_off(&mut self, host: usize) {
        self.dead.insert(host);
        self.stop_server(host, false);
    }

    pub(super) fn switch_on(&mut self, host: usize) {
        self.dead.remove(&host);
        self.start_server(host);
    }
}
