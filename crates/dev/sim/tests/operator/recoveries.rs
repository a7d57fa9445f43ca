//! The episodes in which the operator creates a new cluster from old data, on purpose or by mistake.

use std::collections::BTreeSet;

use raftwright_protocol::{MemberChange, MemberName, ProblemKind};
use raftwright_sim::disk::SimulatedDisk;

use super::ledger::Purpose;
use super::process::{Method, new_cluster};
use super::site::T;
use super::{Checked, Contents, OUTAGE, Operator, RECOVERY, SILENCE, SPLIT, fail};

/// The time within which two clusters meet once they can: a dial that times out, and the next one.
const MEETING_MS: u64 = 3 * T;

/// A time in which a quorum elects a leader and accepts writes.
const SERVICE_MS: u64 = 5 * T;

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
        let hosts = self.create(Method::Replace, Purpose::Production, backup, &list);
        self.adopt(&hosts);
        hosts.iter().for_each(|at| self.site.start(*at));
        self.finish_recovery()
    }

    /// Recovers on one machine while the others are paused, or serve behind a partition, and lets the
    /// link return after the new cluster has grown.
    pub(super) fn fail_over(&mut self) -> Checked {
        let old = self.cluster();
        let (survivor, cut_off) = self.some_members(1);
        let (survivor, are_paused) = (survivor[0], self.one_in(3));
        for at in &cut_off {
            (self.site.hosts[*at].is_paused, self.site.hosts[*at].partition) = (are_paused, 1);
        }
        // Exception: the old cluster serves until it reaches the new one.
        self.ledger().excused = Some(old);
        self.site.run(SERVICE_MS)?;
        self.site.unplug(survivor);
        let (method, source) = (self.pick(&[Method::Force, Method::Replace]), self.copy(survivor));
        let hosts = self.create(method, Purpose::Production, source, &[self.address(survivor)]);
        self.adopt(&hosts);
        self.site.start(hosts[0]);
        self.await_production(RECOVERY)?;
        for address in self.free_addresses(2) {
            self.join(&address, MemberChange::Add(address.clone()))?;
        }
        self.let_meet()?;
        self.expect_no_effect()?;
        cut_off.iter().for_each(|at| self.site.unplug(*at));
        self.retired.extend(cut_off);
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
        let method = self.pick(&[Method::Restore, Method::Replace]);
        let new = self.create(method, Purpose::Production, backup, &self.addresses());
        self.adopt(&new);
        self.swap_in_turn(&old, &new)?;
        self.retired.extend(old);
        Ok(())
    }

    /// Restores the wrong backup, and puts the original directories back, one machine after another.
    pub(super) fn undo_restore(&mut self) -> Checked {
        let (old, backup) = (self.members.clone(), self.any_backup());
        let wrong = self.create(Method::Restore, Purpose::Staging, backup, &self.addresses());
        self.swap_in_turn(&old, &wrong)?;
        self.await_service(RECOVERY, &wrong)?;
        self.swap_in_turn(&wrong, &old)?;
        self.site.ledgers.remove(&Purpose::Staging);
        Ok(())
    }

    /// Replaces the serving cluster with one member. Stopping that member and restarting the others
    /// undoes the mistake.
    pub(super) fn replace_by_mistake(&mut self) -> Checked {
        let (victim, others) = self.some_members(1);
        let (method, source) = (self.pick(&[Method::Force, Method::Replace]), self.copy(victim[0]));
        let mistake = self.create(method, Purpose::Staging, source, &[self.address(victim[0])]);
        self.swap_in_turn(&victim, &mistake)?;
        // The connections to the old server have to time out first.
        self.site.run(2 * MEETING_MS)?;
        self.site.unplug(mistake[0]);
        self.site.ledgers.remove(&Purpose::Staging);
        self.site.run(SERVICE_MS)?;
        for at in others {
            if !self.site.problems(at)?.contains(&ProblemKind::Replaced) {
                return fail(SPLIT, format!("#{at} serves, although its cluster was replaced"));
            }
        }
        self.members.clone().iter().for_each(|at| self.site.start(*at));
        Ok(())
    }

    /// Restores one or three members, some of them at the addresses of a minority of production.
    pub(super) fn restore_beside(&mut self) -> Checked {
        let (victims, others) = self.some_members(self.size / 2);
        let mut list: Vec<String> = victims.iter().map(|at| self.address(*at)).collect();
        if list.len() > 1 || self.one_in(2) {
            list.extend(self.free_addresses(3 - victims.len()));
        }
        let (hosts, origin) = self.restore_staging(&list);
        victims.iter().for_each(|at| self.site.unplug(*at));
        hosts.iter().for_each(|at| self.site.start(*at));
        self.site.run(2 * MEETING_MS)?;
        self.await_service(OUTAGE, &others)?;
        self.await_service(OUTAGE, &hosts)?;
        // Exception: a backup names only its own cluster, so later clusters may seem unrelated.
        for at in [hosts[0], others[0]] {
            let problems = self.site.problems(at)?;
            if origin == self.cluster() && !problems.contains(&ProblemKind::TwoClusters) {
                return fail(SILENCE, format!("#{at} reports only {problems:?}"));
            }
        }
        hosts.iter().for_each(|at| self.site.unplug(*at));
        self.site.ledgers.remove(&Purpose::Staging);
        victims.iter().for_each(|at| self.site.start(*at));
        Ok(())
    }

    /// Forces a copy of production at an address that production has left, but that a new member finds
    /// in its initial configuration.
    pub(super) fn add_beside_drill(&mut self) -> Checked {
        let Some(member) = self.site.member(self.members[0]) else { return Ok(()) };
        let address = member.identity().initial_members[0].address.clone();
        if let Some(at) = self.members.iter().copied().find(|at| self.address(*at) == address) {
            let new = self.free_addresses(1).remove(0);
            self.site.unplug(at);
            self.members.retain(|other| *other != at);
            self.await_production(RECOVERY)?;
            let old = MemberName::Address(address.clone());
            self.join(&new, MemberChange::Replace { old, new: new.clone() })?;
        }
        // Dials that are under way have to end.
        self.site.run(MEETING_MS)?;
        let source = self.copy(self.members[0]);
        let drill = self.create(Method::Force, Purpose::Staging, source, &[address])[0];
        self.site.start(drill);
        let victim = self.any_member();
        self.replace(victim)?;
        if self.site.hosts[drill].dialed > 0 {
            return fail(OUTAGE, "a new member has dialed another cluster".into());
        }
        self.site.unplug(drill);
        self.site.ledgers.remove(&Purpose::Staging);
        Ok(())
    }

    /// Restores a staging cluster, to which stale DNS or a reused address then leads production.
    pub(super) fn restore_elsewhere(&mut self) -> Checked {
        let list: Vec<String> =
            (0..self.pick(&[1, 3])).map(|it| format!("staging{it}:1")).collect();
        let (hosts, _) = self.restore_staging(&list);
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
        if old != self.cluster() && self.one_in(2) {
            // Exception: the old cluster serves until it reaches the new one.
            self.ledger().excused = Some(old);
            if self.one_in(2) {
                self.interrupt(&self.members.clone())?;
            } else {
                hosts.iter().for_each(|at| self.site.hosts[*at].partition = 1);
                self.site.run(SERVICE_MS)?;
            }
            self.let_meet()?;
            self.await_production(RECOVERY)?;
        }
        self.expect_no_effect()?;
        hosts.iter().for_each(|at| self.site.unplug(*at));
        self.await_production(RECOVERY)
    }

    /// Exception: a machine stays off if production does not replace its cluster, or has no address
    /// that it dials.
    fn draw_old_machines(&mut self) -> (u128, Vec<usize>) {
        let any = self.pick(&self.retired.clone());
        let (old, addresses) = (self.contents[&any].cluster, self.addresses());
        let is_known = self.family(self.cluster()).contains(&old);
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

    /// Heals the network, after which the writes of a replaced cluster count again.
    fn let_meet(&mut self) -> Checked {
        self.site.heal();
        self.site.run(MEETING_MS)?;
        self.ledger().excused = None;
        Ok(())
    }

    /// Gives the addresses of the `old` machines to the `new` ones, one after another.
    fn swap_in_turn(&mut self, old: &[usize], new: &[usize]) -> Checked {
        for (old, new) in old.iter().zip(new) {
            self.site.unplug(*old);
            self.site.start(*new);
            self.wait_up_to(6 * T)?;
        }
        Ok(())
    }

    /// Adds the stopped machines of a restore that does not replace production. A single one may have
    /// been forced since. Also returns the cluster that wrote the backup.
    fn restore_staging(&mut self, list: &[String]) -> (Vec<usize>, u128) {
        let backup = self.any_backup();
        let origin = backup.1.cluster;
        let mut hosts = self.create(Method::Restore, Purpose::Staging, backup, list);
        if hosts.len() == 1 && self.one_in(2) {
            hosts = self.create(Method::Force, Purpose::Staging, self.copy(hosts[0]), list);
        }
        (hosts, origin)
    }

    /// Stops `hosts` for long enough that another cluster could begin to serve.
    fn interrupt(&mut self, hosts: &[usize]) -> Checked {
        hosts.iter().for_each(|at| self.site.stop(*at));
        self.site.run(SERVICE_MS)?;
        hosts.iter().for_each(|at| self.site.start(*at));
        Ok(())
    }

    fn retire_all(&mut self) {
        self.members.iter().for_each(|at| self.site.unplug(*at));
        self.retired.append(&mut self.members);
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
        let replaced = match method {
            Method::Force => self.family(old),
            // Exception: a backup names only its own cluster.
            Method::Replace => BTreeSet::from([old]),
            Method::Restore => BTreeSet::new(),
        };
        self.replaced.insert(cluster, replaced);
        let mut hosts = Vec::new();
        for (address, disk) in list.iter().zip(disks) {
            let at = self.site.add_host(purpose, address, list);
            self.site.hosts[at].disk = disk;
            self.contents.insert(at, Contents { cluster, ..contents.clone() });
            hosts.push(at);
        }
        hosts
    }

    /// Returns a backup of production, or of a cluster that production replaces.
    fn any_backup(&mut self) -> (SimulatedDisk, Contents) {
        let family = self.family(self.cluster());
        self.backups.retain(|(_, contents)| family.contains(&contents.cluster));
        self.pick(&self.backups.clone())
    }

    /// Returns `cluster` and the clusters that it should replace.
    fn family(&self, cluster: u128) -> BTreeSet<u128> {
        self.replaced.get(&cluster).into_iter().flatten().copied().chain([cluster]).collect()
    }
}
