//! The episodes in which the operator creates a new cluster from old data, on purpose or by mistake.

use std::collections::BTreeSet;

use raftwright_sim::disk::SimulatedDisk;

use super::ledger::Purpose;
use super::process::{Method, new_cluster};
use super::site::T;
use super::{Checked, Contents, OUTAGE, Operator, RECOVERY};

/// The time within which two clusters meet once they can: a dial that times out, and the next one.
const MEETING_MS: u64 = 3 * T;

/// The time after which no member still believes that a cluster without a quorum is serving.
const OUTAGE_MS: u64 = 7 * T;

impl Operator {
    /// Forces a survivor or a machine that was retired earlier, and sometimes forces it again.
    pub(super) fn force_after_power_loss(&mut self) -> Checked {
        self.retire_all();
        let survivor = self.pick(&self.retired.clone());
        self.retired.retain(|at| *at != survivor);
        self.force(survivor);
        if self.one_in(2) {
            self.wait_up_to(6 * T)?;
            self.force(self.members[0]);
        }
        self.finish_recovery()
    }

    pub(super) fn restore_after_power_loss(&mut self) -> Checked {
        let (backup, first) = (self.any_backup(), self.any_member());
        let count = self.pick(&[0, self.size - 1]);
        let list = [vec![self.address(first)], self.free_addresses(count)].concat();
        self.retire_all();
        let hosts = self.create(Method::Restore, Purpose::Production, backup, &list);
        self.adopt(&hosts);
        hosts.iter().for_each(|at| self.site.start(*at));
        self.finish_recovery()
    }

    /// Forces a member while the others are paused or isolated, and lets them continue afterward.
    pub(super) fn recover_beside_silent_members(&mut self) -> Checked {
        let (old, since) = (self.cluster(), self.site.now);
        let (survivor, silent) = self.some_members(1);
        let are_paused = !self.one_in(3);
        for at in &silent {
            self.site.hosts[*at].is_paused = are_paused;
            self.site.hosts[*at].partition = 1 + at;
        }
        self.site.run(OUTAGE_MS)?;
        self.force(survivor[0]);
        self.await_production(RECOVERY)?;
        if are_paused && self.one_in(2) {
            // The clocks have stood still.
            for at in &silent {
                self.site.hosts[*at].date_ms -= self.site.now - since;
            }
        }
        self.let_meet(old)?;
        self.expect_no_effect()?;
        for at in silent {
            self.site.unplug(at);
            self.site.hosts[at].date_ms = self.site.hosts[survivor[0]].date_ms;
            self.retired.push(at);
        }
        Ok(())
    }

    /// Reverts all members to snapshots from a rolling restart, and forces the one with the newest data.
    pub(super) fn revert_all(&mut self) -> Checked {
        let mut old = self.members.clone();
        let mut snapshots = Vec::new();
        for at in &old {
            snapshots.push(self.copy(*at));
            self.site.start(*at);
            self.site.run(T)?;
            self.await_production(RECOVERY)?;
        }
        for (at, (disk, contents)) in old.iter().zip(snapshots) {
            self.swap_disk(*at, disk);
            self.contents.insert(*at, contents);
        }
        self.site.run(5 * T)?;
        self.force(old.pop().expect("a member"));
        self.await_production(RECOVERY)?;
        old.iter().for_each(|at| self.site.unplug(*at));
        self.retired.extend(old);
        Ok(())
    }

    pub(super) fn restore_in_turn(&mut self) -> Checked {
        let (old, backup) = (self.members.clone(), self.any_backup());
        let new = self.create(Method::Restore, Purpose::Production, backup, &self.addresses());
        self.adopt(&new);
        for (old, new) in old.into_iter().zip(new) {
            self.site.unplug(old);
            self.retired.push(old);
            self.site.start(new);
            self.wait_up_to(6 * T)?;
        }
        Ok(())
    }

    pub(super) fn recover_one_by_mistake(&mut self) -> Checked {
        let (victim, others) = self.some_members(1);
        let mistake = self.recover_alone(victim[0]);
        self.site.run(4 * T)?;
        self.undo_mistake(mistake, victim[0], &others)
    }

    pub(super) fn recover_behind_firewall(&mut self) -> Checked {
        let (victim, others) = self.some_members(1);
        let mistake = self.recover_alone(victim[0]);
        let cluster = self.contents[&mistake].cluster;
        self.site.hosts[mistake].partition = 1;
        self.ledger().excused = Some(cluster);
        self.site.run(5 * T)?;
        if self.size > 3 {
            // A rolling restart does not interrupt the service.
            for at in &others {
                self.site.start(*at);
                self.await_service(RECOVERY, &others)?;
            }
        }
        self.let_meet(cluster)?;
        self.undo_mistake(mistake, victim[0], &others)
    }

    /// Restores three members, some of them at the addresses of a minority, which may keep running.
    pub(super) fn restore_several_by_mistake(&mut self) -> Checked {
        let (victims, others) = self.some_members(self.size / 2);
        let mut list: Vec<String> = victims.iter().map(|at| self.address(*at)).collect();
        list.extend(self.free_addresses(3 - victims.len()));
        let backup = self.any_backup();
        let hosts = self.create(Method::Restore, Purpose::Production, backup, &list);
        for at in &victims {
            if !self.one_in(3) {
                self.site.unplug(*at);
            }
        }
        hosts.iter().for_each(|at| self.site.start(*at));
        self.site.run(8 * T)?;
        self.await_service(OUTAGE, &others)?;
        hosts.iter().for_each(|at| self.site.unplug(*at));
        victims.iter().for_each(|at| self.site.start(*at));
        Ok(())
    }

    /// Restores a staging cluster, to which stale DNS or a reused address then leads production.
    pub(super) fn restore_elsewhere(&mut self) -> Checked {
        let list: Vec<String> =
            (0..self.pick(&[1, 3])).map(|it| format!("staging{it}:1")).collect();
        let backup = self.any_backup();
        let hosts = self.create(Method::Restore, Purpose::Staging, backup, &list);
        hosts.iter().for_each(|at| self.site.start(*at));
        self.expect_no_effect()?;
        self.await_service(RECOVERY, &hosts)?;

        let (victim, others) = self.some_members(1);
        self.site.unplug(victim[0]);
        if self.one_in(2) {
            // Staging takes the address over.
            self.site.unplug(hosts[0]);
            self.site.hosts[hosts[0]].address = self.address(victim[0]);
            self.site.start(hosts[0]);
            self.site.names.insert(list[0].clone(), hosts[0]);
        }
        self.site.names.insert(self.address(victim[0]), hosts[0]);
        self.site.run(MEETING_MS)?;
        self.await_service(OUTAGE, &others)?;
        self.shake(&others)?;
        self.await_service(OUTAGE, &hosts)?;
        hosts.iter().for_each(|at| self.site.unplug(*at));
        self.site.ledgers.remove(&Purpose::Staging);
        self.site.start(victim[0]);
        Ok(())
    }

    /// Starts the retired machines of one cluster, sometimes while production is down.
    pub(super) fn old_machines_return(&mut self) -> Checked {
        self.site.trace.push("== old machines return".into());
        let (old, hosts) = self.draw_old_machines();
        if hosts.is_empty() {
            return Ok(());
        }
        hosts.iter().for_each(|at| self.site.start(*at));
        if old != self.cluster() && self.one_in(4) {
            self.ledger().excused = Some(old);
            self.interrupt(&self.members.clone())?;
            self.let_meet(old)?;
            self.await_production(RECOVERY)?;
        } else if self.one_in(2) {
            // They reach each other, and could elect a leader, before they reach production.
            hosts.iter().for_each(|at| self.site.hosts[*at].partition = 1);
            self.site.run(2 * T)?;
            self.site.heal();
        }
        self.expect_no_effect()?;
        if self.one_in(3) {
            // The successor's silence must not bring them back.
            hosts.iter().for_each(|at| self.site.start(*at));
            self.interrupt(&self.members.clone())?;
        }
        hosts.iter().for_each(|at| self.site.unplug(*at));
        self.await_production(RECOVERY)
    }

    /// Exception: a machine stays off if production cannot know its cluster, or no longer has an
    /// initial address that it dials.
    fn draw_old_machines(&mut self) -> (u128, Vec<usize>) {
        let any = self.pick(&self.retired.clone());
        let (old, mut addresses) = (self.contents[&any].cluster, self.addresses());
        if old != self.cluster()
            && let Some(member) = self.site.member(self.members[0])
        {
            let initial = &member.identity().initial_members;
            addresses.retain(|address| initial.iter().any(|it| it.address == *address));
        }
        let is_known = !self.family(old).is_disjoint(&self.family(self.cluster()));
        let mut hosts = self.retired.clone();
        hosts.retain(|at| {
            let contents = &self.contents[at];
            let dials = |it: &String| contents.addresses.contains(it) && *it != self.address(*at);
            is_known && contents.cluster == old && addresses.iter().any(dials)
        });
        (old, hosts)
    }

    /// Waits for a new cluster. The old machines return before or after it has entered service.
    fn finish_recovery(&mut self) -> Checked {
        if self.one_in(2) {
            self.shake(&self.members.clone())?;
            self.await_production(RECOVERY)?;
            return self.old_machines_return();
        }
        let (_, hosts) = self.draw_old_machines();
        hosts.iter().for_each(|at| self.site.start(*at));
        self.await_production(RECOVERY)?;
        self.expect_no_effect()?;
        hosts.iter().for_each(|at| self.site.unplug(*at));
        Ok(())
    }

    /// Exception: the writes of the cluster that must yield do not count until it has met the other.
    fn let_meet(&mut self, loser: u128) -> Checked {
        self.ledger().excused = Some(loser);
        self.site.heal();
        self.site.run(MEETING_MS)?;
        self.ledger().excused = None;
        Ok(())
    }

    /// Requires that `mistake` has yielded for good, and gives its address back to `victim`.
    fn undo_mistake(&mut self, mistake: usize, victim: usize, others: &[usize]) -> Checked {
        self.await_service(OUTAGE, others)?;
        if self.one_in(2) {
            self.site.start(mistake);
            self.interrupt(others)?;
            self.await_service(OUTAGE, others)?;
        }
        self.site.unplug(mistake);
        self.site.start(victim);
        Ok(())
    }

    /// Stops `hosts` for long enough that another cluster could begin to serve.
    fn interrupt(&mut self, hosts: &[usize]) -> Checked {
        hosts.iter().for_each(|at| self.site.stop(*at));
        self.site.run(OUTAGE_MS)?;
        hosts.iter().for_each(|at| self.site.start(*at));
        Ok(())
    }

    fn retire_all(&mut self) {
        self.members.iter().for_each(|at| self.site.unplug(*at));
        self.retired.append(&mut self.members);
    }

    /// Starts a forced or restored single member in place of `victim`.
    fn recover_alone(&mut self, victim: usize) -> usize {
        let method = self.pick(&[Method::Force, Method::Restore]);
        let source = if method == Method::Force { self.copy(victim) } else { self.any_backup() };
        let at = self.create(method, Purpose::Production, source, &[self.address(victim)])[0];
        self.site.unplug(victim);
        self.site.start(at);
        at
    }

    /// Makes production a single member with the data and the address of `survivor`.
    fn force(&mut self, survivor: usize) {
        self.site.unplug(survivor);
        let (source, list) = (self.copy(survivor), [self.address(survivor)]);
        let hosts = self.create(Method::Force, Purpose::Production, source, &list);
        self.adopt(&hosts);
        self.site.start(hosts[0]);
    }

    /// Declares that `hosts` are production, and accepts the loss of the writes that they may lack.
    fn adopt(&mut self, hosts: &[usize]) {
        let Contents { cluster, writes, .. } = self.contents[&hosts[0]].clone();
        self.ledger().successor = Some((cluster, writes));
        self.members = hosts.to_vec();
    }

    /// Adds the stopped machines of a new cluster.
    fn create(
        &mut self,
        method: Method,
        purpose: Purpose,
        (source, contents): (SimulatedDisk, Contents),
        list: &[String],
    ) -> Vec<usize> {
        let (cluster, disks) = new_cluster(method, &source, list, self.site.random.next_u64());
        let old = contents.cluster;
        self.site.trace.push(format!("{method:?} creates {cluster:x} from {old:x} at {list:?}"));
        // Exception: a backup names only its own cluster.
        let known = if method == Method::Force { self.family(old) } else { BTreeSet::from([old]) };
        self.ancestors.insert(cluster, known);
        let mut hosts = Vec::new();
        for (address, disk) in list.iter().zip(disks) {
            let at = self.site.add_host(purpose, address, list);
            self.site.hosts[at].disk = disk;
            self.contents.insert(at, Contents { cluster, ..contents.clone() });
            hosts.push(at);
        }
        hosts
    }

    /// Returns a backup of production, or of a cluster that production remembers.
    fn any_backup(&mut self) -> (SimulatedDisk, Contents) {
        let family = self.family(self.cluster());
        self.backups.retain(|(_, contents)| family.contains(&contents.cluster));
        self.pick(&self.backups.clone())
    }

    /// Returns `cluster` and the clusters that it should remember.
    fn family(&self, cluster: u128) -> BTreeSet<u128> {
        self.ancestors.get(&cluster).into_iter().flatten().copied().chain([cluster]).collect()
    }
}
