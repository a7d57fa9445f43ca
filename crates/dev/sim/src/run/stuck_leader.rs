//! The checker `stuck leader`: state machines hang, while disks and connections keep working.
//!
//! If all state machines hang, leadership must stay, because no other leader would do better. If only
//! the leader's hangs, another member must take over and serve the waiting write.

use raftwright_core::Term;

use crate::cluster::Cluster;
use crate::world::random::random_stream;

const CHECKER: &str = "stuck leader";

/// A stuck leader must be replaced within this many election timeouts.
const REPLACEMENT_TIMEOUTS: u64 = 10;

impl Cluster {
    /// Runs both cases in some runs, and leaves the cluster intact.
    pub(super) fn test_stuck_leader(&mut self) {
        let random = &mut random_stream(self.world.plan.seed, "stuck leader", 0);
        if random.below(4) > 0 || self.world.settings.byzantine.is_some() {
            return;
        }
        // A sync from the time of the faults can take three election timeouts, and is a good reason to
        // hand over.
        let (now, t) = (self.world.time(), self.world.settings.t);
        if self.current_leader().is_some_and(|host| self.world.log_write_start(host).is_some()) {
            self.run_until(now + 4 * t);
        }
        let (Some(members), Some(before)) = (self.intact_members(), self.leader_and_term()) else {
            return;
        };
        let (leader, _) = before;
        let followers: Vec<usize> =
            members.iter().map(|(host, _)| *host).filter(|host| *host != leader).collect();
        let time_limit = REPLACEMENT_TIMEOUTS * self.world.settings.t;

        // Half of the runs start with the case in which all members hang.
        self.world.stuck_machines.insert(leader);
        let are_all_stuck = random.below(2) == 0;
        if are_all_stuck {
            self.world.stuck_machines.extend(&followers);
        }
        let client = self.write_through_host(followers[0]);
        if are_all_stuck {
            // A state machine hangs only once it has a job. If the leader hangs in a job of its own
            // first, the write reaches no follower, and the leader rightly hands over to an idle one.
            let began = self.world.time();
            self.run_until(began + self.world.settings.t);
            let is_busy = |host: &usize| {
                self.hosts[*host].member().is_some_and(|it| it.replica().is_machine_busy())
            };
            let all_have_jobs = followers.iter().all(is_busy);
            self.run_until(began + time_limit);
            if all_have_jobs && self.leader_and_term() != Some(before) {
                let what = "leadership moved, although all state machines hang";
                self.world.checkers.fail(CHECKER, what.into());
            }
            followers.iter().for_each(|host| self.release_machine(*host));
        }

        let deadline = self.world.time() + time_limit;
        while self.current_leader().is_none_or(|host| host == leader) && self.run_briefly() {
            if self.world.time() > deadline {
                let what =
                    format!("host {leader} still leads, although only its state machine hangs");
                self.world.checkers.fail(CHECKER, what);
            }
        }
        while self.clients[client].pending() > 0 && self.run_briefly() {}
        if !self.writes_through(followers[0]) {
            self.world.checkers.fail(CHECKER, "a write failed under the new leader".into());
        }
        self.release_machine(leader);
        let time_limit = self.recovery_timeout();
        self.wait_for_agreement(time_limit);
    }

    fn leader_and_term(&self) -> Option<(usize, Term)> {
        let leader = self.current_leader()?;
        Some((leader, self.hosts[leader].raft()?.term()))
    }

    fn release_machine(&mut self, host: usize) {
        self.world.stuck_machines.remove(&host);
        self.hosts[host].complete_machine_job(&mut self.world);
    }
}
