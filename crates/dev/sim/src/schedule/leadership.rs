//! Checks how leadership reacts to hung disks (rule R15 in `docs/learn/paper-to-code.md`).
//!
//! - With the schedule `slow-leader-disk`, the leader's disk hangs. If the leader steps down,
//!   another server must take over soon.
//! - With the schedule `full-window`, the disks of a minority of the followers hang. The leader
//!   must keep its leadership.
//!
//! These schedules inject only disk hangs, and always leave other servers that can become the
//! leader.

use raftwright_core::Term;

use super::Schedule;
use crate::cluster::Cluster;
use crate::plan::Storage;
use crate::probes::Probe;
use crate::world::clock::ScheduledEvent;

/// The state of the cluster's leadership when it was last checked.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeadershipWatch {
    /// The leader's host, its term, and the time at which it was first seen as the leader, in
    /// milliseconds.
    leads: Option<(usize, Term, u64)>,
    /// The time since which there has been no leader, in milliseconds.
    nobody_since: Option<u64>,
}

impl Cluster {
    /// Runs the leadership check of the run's schedule, if it has one, and schedules the next
    /// check.
    pub(crate) fn check_leadership(&mut self) {
        let is_promised = self.world.settings.storage == Storage::Tolerated;
        if self.world.faults_ended || self.hosts.len() < 3 || !is_promised {
            return;
        }
        match self.world.settings.schedule {
            Schedule::SlowLeaderDisk => self.watch_slow_leader(),
            Schedule::FullWindow => self.watch_healthy_leader(),
            _ => return,
        }
        let pause = self.world.settings.t / 10;
        self.world.clock.schedule_after(pause, ScheduledEvent::Watch);
    }

    /// Checks that the cluster does not stay without a leader for long when the leader's disk
    /// hangs.
    fn watch_slow_leader(&mut self) {
        let (now, t) = (self.world.time().0, self.world.settings.t);
        // Allow for several elections, because each timeout can be up to twice `t`, and a vote can
        // be split.
        let election_max = 8 * t;
        for host in 0..self.hosts.len() {
            let leads = self.hosts[host].is_leader();
            let writes = self.world.log_write_start(host).is_some();
            self.world.checkers.probe_if(leads && writes, Probe::LeaderDiskHung);
        }
        if self.current_leader().is_some() {
            self.watch.nobody_since = None;
        } else if now > *self.watch.nobody_since.get_or_insert(now) + election_max {
            self.world
                .checkers
                .fail("slow disk", "no leader was elected, although only one disk hangs".into());
        }
    }

    /// Checks that a leader with a healthy disk stays leader while the disks of some followers
    /// hang.
    fn watch_healthy_leader(&mut self) {
        let now = self.world.time().0;
        let leads =
            self.current_leader().and_then(|host| Some((host, self.hosts[host].raft()?.term())));
        match (self.watch.leads, leads) {
            (Some((host, term, since)), leads) if leads != Some((host, term)) => {
                // Leadership may change early in the run, until all servers have connected.
                if now > 4 * self.world.settings.t {
                    let what = format!(
                        "host {host}, the leader of term {term} since {since} ms, lost leadership \
                         although only followers' disks hang; the leader is now {leads:?}"
                    );
                    self.world.checkers.fail("full window", what);
                }
                self.watch.leads = None;
            }
            (None, Some((host, term))) => self.watch.leads = Some((host, term, now)),
            _ => {}
        }
    }
}
