//! The list of episodes, and those in which nobody restores or recovers a cluster.

use raftwright_core::RequestId;
use raftwright_protocol::{MemberChange, MemberName, Request};
use raftwright_sim::disk::SimulatedDisk;

use super::ledger::Purpose;
use super::process::copy_of;
use super::site::{Site, T};
use super::{Checked, OUTAGE, Operator, RECOVERY, SPLIT, fail};

type Episode = fn(&mut Operator) -> Checked;

pub(super) const ALL: &[(&str, Episode)] = &[
    ("clone machines", Operator::clone_machines),
    ("revert a minority", Operator::revert_minority),
    ("revert a majority", Operator::revert_majority),
    ("revert to before a promotion", Operator::revert_promotions),
    ("unmount volumes", Operator::unmount),
    ("replace a member", Operator::replace_any),
    ("replace a majority", Operator::replace_majority),
    ("remove a member beside stalled ones", Operator::remove_beside_stalled_members),
    ("move a member", Operator::move_member),
    ("reuse an address", Operator::reuse_address),
    ("force after a power loss", Operator::force_after_power_loss),
    ("restore after a power loss", Operator::restore_after_power_loss),
    ("fail over to another site", Operator::fail_over),
    ("revert all members to different times", Operator::revert_all),
    ("revert one machine after another", Operator::revert_in_turn),
    ("restore one machine after another", Operator::restore_in_turn),
    ("undo a restore", Operator::undo_restore),
    ("replace the cluster by mistake", Operator::replace_by_mistake),
    ("restore beside production", Operator::restore_beside),
    ("restore elsewhere", Operator::restore_elsewhere),
    ("add a member beside a drill", Operator::add_beside_drill),
];

impl Operator {
    /// Crashes, pauses and partitions any of `hosts` for a while.
    pub(super) fn shake(&mut self, hosts: &[usize]) -> Checked {
        for _ in 0..self.site.random.below(5) {
            let at = self.pick(hosts);
            match self.site.random.below(3) {
                0 => {
                    self.site.stop(at);
                    self.wait_up_to(2 * T)?;
                    self.site.start(at);
                }
                1 => {
                    self.site.log(at, "is paused");
                    self.site.hosts[at].is_paused = true;
                }
                _ => {
                    self.site.log(at, "changes its partition");
                    self.site.hosts[at].partition ^= 1;
                }
            }
            self.wait_up_to(2 * T)?;
        }
        self.site.heal();
        Ok(())
    }

    /// Requires that production keeps serving for a while, without even an election.
    pub(super) fn expect_no_effect(&mut self) -> Checked {
        let at = self.members[0];
        let term = |site: &Site| site.member(at).map(|it| it.replica().raft().last_log_id().term);
        let before = term(&self.site);
        self.site.run(4 * T)?;
        self.await_production(OUTAGE)?;
        if term(&self.site) != before {
            return fail(OUTAGE, "production has lost its leader".into());
        }
        Ok(())
    }

    /// Adds a stopped machine with a copy of the disk and the settings of `original`.
    fn clone_of(&mut self, original: usize) -> usize {
        let at = self.site.add_host(Purpose::Production, &self.address(original), &[]);
        self.site.hosts[at].flags = self.site.hosts[original].flags.clone();
        self.site.hosts[at].disk = copy_of(&self.site.hosts[original].disk);
        at
    }

    /// Exception: a copy does not get an address that a member still records for its original.
    fn clone_machines(&mut self) -> Checked {
        let mut clones = Vec::new();
        for original in self.some_members(self.size).0 {
            let at = self.clone_of(original);
            if self.one_in(3) {
                self.site.hosts[at].address = format!("clone{at}:1");
            }
            self.site.start(at);
            clones.push(at);
        }
        self.expect_no_effect()?;
        self.shake(&[clones.clone(), self.members.clone()].concat())?;
        self.await_production(OUTAGE)?;
        if let Some(at) = clones.iter().find(|at| self.site.hosts[**at].was_linked) {
            return fail(OUTAGE, format!("the clone #{at} has taken its original's connection"));
        }
        clones.iter().for_each(|at| self.site.unplug(*at));
        Ok(())
    }

    /// Leaves a reverted member with peers that have missed the writes that it has forgotten.
    fn revert_minority(&mut self) -> Checked {
        let (lagging, quorum) = self.draw(self.members.clone(), self.size / 2);
        let (victim, witnesses) = (quorum[0], &quorum[1..]);
        let (snapshot, _) = self.copy(victim);
        // Exception: peers recognize a rollback only if they have seen a later startup.
        self.site.start(victim);
        self.site.run(2 * T)?;
        lagging.iter().for_each(|at| self.site.stop(*at));
        self.await_service(RECOVERY, &quorum)?;

        witnesses.iter().for_each(|at| self.site.stop(*at));
        self.swap_disk(victim, snapshot);
        for _ in 0..self.site.random.below(3) {
            self.site.start(victim);
        }
        lagging.iter().for_each(|at| self.site.start(*at));
        self.site.run(7 * T)?;
        witnesses.iter().for_each(|at| self.site.start(*at));
        self.replace(victim)
    }

    /// Reverts members that accept each other, beside a peer that knows better.
    fn revert_majority(&mut self) -> Checked {
        let (victims, _) = self.draw(self.members.clone(), self.size - 1);
        let snapshots: Vec<_> = victims.iter().map(|at| self.copy(*at).0).collect();
        victims.iter().for_each(|at| self.site.start(*at));
        self.site.run(4 * T)?;
        self.await_production(RECOVERY)?;

        victims.iter().for_each(|at| self.site.stop(*at));
        let swap = |(at, snapshot): (&usize, _)| (*at, self.swap_disk(*at, snapshot));
        let originals: Vec<_> = victims.iter().zip(snapshots).map(swap).collect();
        self.site.run(7 * T)?;
        victims.iter().for_each(|at| self.site.stop(*at));
        for (at, disk) in originals {
            self.swap_disk(at, disk);
        }
        Ok(())
    }

    /// Reverts all machines to snapshots from the same moment, one after another.
    fn revert_in_turn(&mut self) -> Checked {
        let members = self.members.clone();
        let snapshots: Vec<_> = members.iter().map(|at| self.copy(*at).0).collect();
        let (cluster, kept) = (self.cluster(), self.ledger().promised.keys().copied().collect());
        for at in &members {
            self.site.start(*at);
            self.site.run(2 * T)?;
            self.await_production(RECOVERY)?;
        }
        self.ledger().excused = Some(cluster);
        for (at, snapshot) in members.iter().zip(snapshots) {
            self.swap_disk(*at, snapshot);
            self.wait_up_to(4 * T)?;
        }
        // The operator gives up the writes since the snapshots.
        (self.ledger().excused, self.ledger().successor) = (None, Some((cluster, kept)));
        Ok(())
    }

    fn revert_promotions(&mut self) -> Checked {
        let (members, addresses) = (self.members.clone(), self.addresses());
        for address in &addresses[1..] {
            self.change(&MemberChange::Demote(MemberName::Address(address.clone())), &members)?;
        }
        let (snapshot, _) = self.copy(members[0]);
        for address in &addresses[1..] {
            self.change(&MemberChange::Add(address.clone()), &members)?;
        }
        self.site.start(members[0]);
        self.site.run(2 * T)?;
        self.await_production(RECOVERY)?;
        self.revert_first_member(snapshot)
    }

    /// Reverts the first member to `snapshot`, in which it is the only voter.
    /// Exception: the copy serves until a peer has dialed it.
    pub(super) fn revert_first_member(&mut self, snapshot: SimulatedDisk) -> Checked {
        let first = self.members[0];
        self.ledger().excused = Some(self.cluster());
        self.swap_disk(first, snapshot);
        self.site.run(7 * T)?;
        self.ledger().excused = None;
        self.site.run(2 * T)?;
        self.replace(first)
    }

    /// Exception: one member keeps its volume and keeps running, or else the flags would apply again.
    fn unmount(&mut self) -> Checked {
        let mut volumes = Vec::new();
        for at in self.some_members(self.size - 1).0 {
            volumes.push((at, self.swap_disk(at, SimulatedDisk::new(0))));
            self.wait_up_to(T)?;
        }
        self.site.run(5 * T)?;
        for (at, volume) in volumes {
            self.swap_disk(at, volume);
        }
        Ok(())
    }

    fn replace_any(&mut self) -> Checked {
        let victim = self.any_member();
        if self.one_in(2) {
            self.swap_disk(victim, SimulatedDisk::new(0));
            self.site.run(5 * T)?;
        } else {
            self.retired.push(victim);
        }
        self.replace(victim)?;
        self.shake(&self.members.clone())
    }

    /// Replaces a majority, one member after another. Their machines come back together later.
    fn replace_majority(&mut self) -> Checked {
        let (victims, _) = self.draw(self.members.clone(), self.size / 2 + 1);
        let images: Vec<usize> = victims.iter().map(|at| self.clone_of(*at)).collect();
        for victim in victims {
            self.replace(victim)?;
        }
        images.iter().for_each(|at| self.site.start(*at));
        self.expect_no_effect()?;
        if images.iter().any(|at| self.site.member(*at).is_some()) {
            return fail(SPLIT, "a removed member is running".into());
        }
        images.iter().for_each(|at| self.site.unplug(*at));
        Ok(())
    }

    pub(super) fn replace(&mut self, victim: usize) -> Checked {
        self.site.unplug(victim);
        self.members.retain(|at| *at != victim);
        self.await_production(RECOVERY)?;
        let old = self.address(victim);
        let new = if self.one_in(2) { old.clone() } else { self.free_addresses(1).remove(0) };
        self.join(&new, MemberChange::Replace { old: MemberName::Address(old), new: new.clone() })
    }

    /// Asks to remove a member that the quorum needs, because others respond but cannot append.
    fn remove_beside_stalled_members(&mut self) -> Checked {
        let (stalled, healthy) = self.draw(self.members.clone(), self.size / 2);
        for at in &stalled {
            self.site.process(*at).is_stalled = true;
        }
        self.site.run(5 * T)?;
        self.await_service(RECOVERY, &healthy)?;

        let request = RequestId(self.site.random.next_u128());
        let change = MemberChange::Remove(MemberName::Address(self.address(healthy[0])));
        for at in &healthy {
            self.site.ask_leader(*at, Request::Change { request, change: change.clone() });
        }
        self.site.run(2 * T)?;
        self.await_service(OUTAGE, &healthy)?;
        stalled.iter().for_each(|at| self.site.start(*at));
        Ok(())
    }

    /// Moves a member, while another one lags, or while a copy of it stays at the old address.
    fn move_member(&mut self) -> Checked {
        let (moved, mut others) = self.some_members(1);
        let (moved, address) = (moved[0], self.free_addresses(1).remove(0));
        let member = MemberName::Address(self.address(moved));
        self.site.unplug(moved);
        let late =
            if self.size > 3 && self.one_in(2) { others.remove(0) } else { self.clone_of(moved) };
        self.site.stop(late);
        self.await_service(RECOVERY, &others)?;
        self.change(&MemberChange::Update { member, address: address.clone() }, &others)?;
        self.site.hosts[moved].address = address;
        for at in self.draw(vec![moved, late], 2).0 {
            self.site.start(at);
            self.wait_up_to(2 * T)?;
        }
        self.await_production(OUTAGE)?;
        self.shake(&self.members.clone())?;
        if !self.members.contains(&late) {
            self.site.unplug(late);
        }
        Ok(())
    }

    /// Gives a member's address to another cluster. Exception: both serve, because they are unrelated.
    fn reuse_address(&mut self) -> Checked {
        let (victim, others) = self.some_members(1);
        self.site.unplug(victim[0]);
        let mut list = vec![self.address(victim[0])];
        if self.one_in(2) {
            list.push("unrelated:1".into());
        }
        let mut hosts = Vec::new();
        for address in &list {
            let at = self.site.add_host(Purpose::Unrelated, address, &list);
            self.site.hosts[at].partition = 1;
            self.site.start(at);
            hosts.push(at);
        }
        self.await_service(RECOVERY, &hosts)?;
        self.site.heal();
        self.site.run(3 * T)?;
        self.shake(&[hosts.clone(), others.clone()].concat())?;
        self.await_service(OUTAGE, &hosts)?;
        self.await_service(OUTAGE, &others)?;
        hosts.iter().for_each(|at| self.site.unplug(*at));
        self.site.ledgers.remove(&Purpose::Unrelated);
        self.site.start(victim[0]);
        Ok(())
    }
}
