//! The schedule in which everything works, but slowly or only in one direction. Its faults last from the first
//! moment on. **Progress**: the cluster forms, keeps its leader, and takes a member back that was away.

use raftwright_core::{Raft, Random, Term, Time};
use raftwright_protocol::Request;
use raftwright_server::replica::Origin;
use raftwright_server::server::LOCAL;

use crate::cluster::Cluster;
use crate::host::{Host, Incoming};
use crate::network::{LinkFault, Participant};
use crate::world::random::{pick, random_stream};

const CHECKER: &str = "progress";

/// Numbers of the lasting link faults.
const DISTANCE: u32 = u32::MAX;
const WRONG_NAME: u32 = u32::MAX - 1;

impl Cluster {
    pub(super) fn run_slowly(&mut self) {
        let t = self.world.settings.t;
        let random = &mut random_stream(self.world.plan.seed, "slow", 0);
        let victim = random.below(self.hosts.len() as u64) as usize;
        self.add_lasting_link_faults(victim, random);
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
            self.world
                .checkers
                .fail(CHECKER, "what hit all members alike has caused an election".into());
        }

        self.switch_off(victim);
        self.run_until(self.world.time() + random.below(8 * t));
        self.switch_on(victim);
        self.expect_progress("after a restart");
    }

    fn add_lasting_link_faults(&mut self, victim: usize, random: &mut Random) {
        let t = self.world.settings.t;
        let one_way = pick(random, [0, t / 5]);
        let dials_fail_after = pick(random, [None, Some(1), Some(t)]);
        let is_dialler = random.below(3) == 0;
        for host in 0..self.hosts.len() {
            self.disturb_all_links(DISTANCE, host, LinkFault::Delay(one_way));
            if let Some(time) = dials_fail_after {
                let (from, to) = if is_dialler { (victim, host) } else { (host, victim) };
                let link = (Participant::Host(from), Participant::Host(to));
                self.world.network.link_faults.add_fault(WRONG_NAME, link, LinkFault::NoDial(time));
            }
        }
    }

    /// Stops all processes or all disks for the same time, as a shared machine or shared storage does.
    fn stall_all_members(&mut self, random: &mut Random) {
        let time = random.below(5 * self.world.settings.t);
        // A write that has reached only the followers' disks in time makes them look better.
        let is_written = |it: &Raft| it.durable_index() >= it.commit_index();
        let hits_disks =
            random.below(2) == 0 && self.hosts.iter().filter_map(|it| it.raft()).all(is_written);
        for host in 0..self.hosts.len() {
            match hits_disks {
                true => self.world.hang_disk(host, time),
                false => self.pause_process(host, time),
            }
        }
    }

    /// Lets the leader append entries so often that it sends no heartbeats. The simulated clients wait for their
    /// answers, so during a stall they are too few for that.
    fn append_steadily(&mut self, until: Time) {
        let Some(leader) = self.current_leader() else { return };
        let pause = self.world.settings.heartbeat * 3 / 4;
        for time in (self.world.time().0..until.0).step_by(pause as usize) {
            // The clients inside the server use the low numbers.
            let request = u64::MAX - time;
            let origin = Origin { connection: LOCAL, request, ..Origin::default() };
            let register = Request::Register { one_shot: true };
            self.deliver_input(leader, Incoming::Request(Box::new((origin, register))));
            self.run_until(Time(time + pause));
        }
    }

    /// Runs until all members follow one leader, and have applied an entry that is appended from now on.
    fn expect_progress(&mut self, when: &str) {
        let settings = &self.world.settings;
        let time_limit = 20 * (settings.t + settings.sync_min) + 4 * settings.lookup_time;
        let start = self.world.time();
        let last =
            self.hosts.iter().filter_map(|host| Some(host.raft()?.last_log_id().index)).max();
        loop {
            let term = self.highest_term();
            let is_behind = |host: &&Host| {
                host.member().map(|member| member.replica()).is_none_or(|replica| {
                    let applied = replica.applied_index();
                    Some(applied) <= last
                        || replica.raft().leader().is_none()
                        || replica.raft().term_at(applied).ok() != term
                })
            };
            let Some(behind) = self.hosts.iter().find(is_behind) else { return };
            // A restarted server may meet a crash point, and then needs all its name lookups once more.
            let last_fault = self.hosts.iter().map(|host| host.crashed_at).fold(start, Ord::max);
            if self.world.time() > last_fault + time_limit {
                self.world
                    .checkers
                    .fail(CHECKER, format!("{} applies nothing new {when}", behind.address));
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
