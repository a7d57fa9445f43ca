//! The fault phase of the `slow-not-down` schedule, in which nothing fails, but disks, links or DNS
//! lookups are slow. These conditions hold from the very start of the run.
//!
//! The checker `progress` requires that the cluster bootstraps, keeps its leader when all members
//! stall at once, and lets a restarted member catch up.

use raftwright_core::{Raft, Random, Term, Time};
use raftwright_protocol::Request;
use raftwright_replica::replica::Origin;
use raftwright_replica::server::LOCAL;

use crate::cluster::Cluster;
use crate::host::{Host, Incoming};
use crate::network::LinkFault;
use crate::world::random::{pick, random_stream};

const CHECKER: &str = "progress";

/// Fault number for the latency that lasts for the whole fault phase. It is high enough not
/// to collide with the numbers of ordinary faults.
const DISTANCE: u32 = u32::MAX;

impl Cluster {
    /// Runs the fault phase of this schedule.
    pub(super) fn run_slowly(&mut self) {
        let t = self.world.settings.t;
        let random = &mut random_stream(self.world.plan.seed, "slow", 0);
        let victim = random.below(self.hosts.len() as u64) as usize;
        let latency = LinkFault::Delay(pick(random, [0, t / 5]));
        for host in 0..self.hosts.len() {
            self.disturb_all_links(DISTANCE, host, latency);
        }
        self.expect_progress("after the first start");

        let term = self.highest_term();
        self.stall_all_members(random);
        let end = self.world.time() + 6 * t;
        if random_stream(self.world.plan.seed, "steady", 0).below(2) == 0 {
            self.append_steadily(self.world.time() + 2 * t);
        }
        self.run_until(end);
        self.expect_progress("after all members were stalled");
        if self.highest_term() != term {
            let what = "a stall that affected all members equally caused an election";
            self.world.checkers.fail(CHECKER, what.into());
        }

        self.switch_off(victim);
        self.run_until(self.world.time() + random.below(8 * t));
        self.switch_on(victim);
        self.expect_progress("after a restart");
    }

    /// Stalls all processes or all disks for the same duration, as a shared machine or shared
    /// storage would.
    fn stall_all_members(&mut self, random: &mut Random) {
        let time = random.below(5 * self.world.settings.t);
        // Stall the disks only if every member has its committed entries on disk. A write that
        // completed only on the followers' disks would make them look faster than the leader's.
        let is_written = |it: &Raft| it.durable_index() >= it.commit_index();
        let hits_disks =
            random.below(2) == 0 && self.hosts.iter().filter_map(|it| it.raft()).all(is_written);
        for host in 0..self.hosts.len() {
            if hits_disks {
                self.world.hang_disk(host, time);
            } else {
                self.pause_process(host, time);
            }
        }
    }

    /// Makes the leader append entries so frequently that it sends no heartbeats. The regular
    /// clients cannot do this during a stall, because they wait for their responses.
    fn append_steadily(&mut self, until: Time) {
        let Some(leader) = self.current_leader() else { return };
        let pause = self.world.settings.heartbeat * 3 / 4;
        for time in (self.world.time().0..until.0).step_by(pause as usize) {
            // Use high request numbers, because the server's internal clients use the low ones.
            let request = u64::MAX - time;
            let origin = Origin { connection: LOCAL, request, ..Origin::default() };
            let register = Request::Register { one_shot: true };
            self.deliver_input(leader, Incoming::Request(Box::new((origin, register))));
            self.run_until(Time(time + pause));
        }
    }

    /// Runs the cluster until all members follow one leader and have applied an entry that was
    /// appended after this call began. Reports a violation if this takes too long.
    fn expect_progress(&mut self, when: &str) {
        let settings = &self.world.settings;
        let time_limit = 20 * (settings.t + settings.sync_min) + 4 * settings.lookup_time;
        let start = self.world.time();
        let last =
            self.hosts.iter().filter_map(|host| Some(host.raft()?.last_log_id().index)).max();
        loop {
            let term = self.highest_term();
            let is_behind = |host: &&Host| {
                let Some(member) = host.member() else { return true };
                let replica = member.replica();
                let applied = replica.applied_index();
                Some(applied) <= last
                    || replica.raft().leader().is_none()
                    || replica.raft().term_at(applied).ok() != term
            };
            let Some(behind) = self.hosts.iter().find(is_behind) else { return };
            // Restart the time limit after a crash. A restarted server may hit a crash point, and
            // then has to repeat all its DNS lookups.
            let last_fault = self.hosts.iter().map(|host| host.crashed_at).fold(start, Ord::max);
            if self.world.time() > last_fault + time_limit {
                let what = format!("{} applied no new entry {when}", behind.address);
                self.world.checkers.fail(CHECKER, what);
            }
            if !self.run_briefly() {
                return;
            }
        }
    }

    fn highest_term(&self) -> Option<Term> {
        self.hosts.iter().filter_map(|host| Some(host.raft()?.term())).max()
    }
}
