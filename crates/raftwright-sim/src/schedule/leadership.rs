//! Checks what two schedules promise about leadership (rule R15). If a leader whose disk hangs gives
//! up leadership, another server soon
//! takes over. A leader with a healthy disk stays, whatever the disks of a few followers do. In
//! these schedules only disks fail, and other servers are able to lead.

use raftwright_core::Term;

use super::Schedule;
use crate::cluster::Cluster;
use crate::plan::Storage;
use crate::probes::Probe;
use crate::world::clock::ScheduledEvent;

/// Last observation of the simulated cluster's leadership.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeadershipWatch {
    /// Leader, its term, and the time since it leads.
    leads: Option<(usize, Term, u64)>,
    /// Time since there is no leader.
    nobody_since: Option<u64>,
}

impl Cluster {
    /// Checks that leaders with hung disks resign and that healthy leaders stay, if the fault
    /// schedule promises this.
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

    /// Checks that another server takes over from a leader with a hung disk.
    fn watch_slow_leader(&mut self) {
        let (now, t) = (self.world.time().0, self.world.settings.t);
        // Timeouts are up to 2 T, and a vote may be split.
        let election_max = 8 * t;
        for host in 0..self.hosts.len() {
            let leads = self.hosts[host].is_leader();
            let writes = self.world.log_write_start(host).is_some();
            self.world.checkers.probe_if(leads && writes, Probe::LeaderDiskHung);
        }
        if self.current_leader().is_some() {
            self.watch.nobody_since = None;
        } else if now > *self.watch.nobody_since.get_or_insert(now) + election_max {
            self.world.checkers.fail("slow disk", "one disk hangs, and nobody leads".into());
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
                // Elections may go on until all servers have connected.
                if now > 4 * self.world.settings.t {
                    let what = format!(
                        "host {host} led term {term} since {since}, and now {leads:?} does: only \
                         disks of others hang"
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
