//! Simulates an operator who clones, reverts, unmounts, wipes, moves, forces and restores machines.
//!
//! The main simulator's checkers assume a single cluster. Here, several clusters run side by side, and
//! the checkers see only what clients see (`ledger.rs`). A run is a random series of *episodes*
//! (`episodes.rs`, `recoveries.rs`). Each begins and ends with a healthy production cluster, but leaves
//! retired machines, backups, outdated flags and free addresses to the later ones.
//!
//! A comment that begins with "Exception" marks a limit that `docs/start/guarantees.md` lists.

mod episodes;
mod ledger;
mod process;
mod recoveries;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use raftwright_core::RequestId;
use raftwright_protocol::{MemberChange, Request};
use raftwright_replica::server::ClusterState;
use raftwright_sim::Violation;
use raftwright_sim::disk::SimulatedDisk;

use ledger::{Ledger, Purpose};
use process::member_addresses;
use site::{Site, T};

/// No acknowledged write is lost.
const LOSS: &str = "operator loss";
/// Only the cluster that the operator has chosen last serves.
const SPLIT: &str = "operator split";
/// A quorum keeps serving beside a clone, and beside any cluster that does not replace it.
const OUTAGE: &str = "operator outage";
/// Related clusters that share an address both report split brain.
const SILENCE: &str = "operator silence";
/// After the documented remedy, all members serve again.
const RECOVERY: &str = "operator recovery";

const EPISODES: usize = 4;

/// The time within which a cluster must serve, or complete a membership change.
const PROGRESS_TIMEOUT_MS: u64 = 30 * T;

type Checked<V = ()> = Result<V, Violation>;

struct Operator {
    site: Site,
    /// The number of members that production should have.
    size: usize,
    /// The machines of production.
    members: Vec<usize>,
    /// Unplugged machines that still have their data.
    retired: Vec<usize>,
    /// What each machine held when it was last seen serving.
    contents: BTreeMap<usize, Contents>,
    backups: Vec<(SimulatedDisk, Contents)>,
    /// The clusters that each new cluster should replace.
    replaced: BTreeMap<u128, BTreeSet<u128>>,
}

/// What the operator knows to be on a disk.
#[derive(Clone)]
struct Contents {
    cluster: u128,
    addresses: BTreeSet<String>,
    writes: BTreeSet<u64>,
}

/// Runs one seed, and returns its first violation and its trace.
pub(crate) fn run(seed: u64) -> (Option<Violation>, Vec<String>) {
    let mut operator = Operator {
        site: Site::new(seed),
        size: if seed % 4 == 3 { 5 } else { 3 },
        members: Vec::new(),
        retired: Vec::new(),
        contents: BTreeMap::new(),
        backups: Vec::new(),
        replaced: BTreeMap::new(),
    };
    let result = catch_unwind(AssertUnwindSafe(|| operator.work())).unwrap_or_else(|panic| {
        fail("panic", panic.downcast_ref::<String>().cloned().unwrap_or_default())
    });
    (result.err(), operator.site.trace)
}

const fn fail<V>(checker: &'static str, what: String) -> Checked<V> {
    Err(Violation { checker, what })
}

impl Operator {
    fn work(&mut self) -> Checked {
        let count = self.pick(&[1, self.size]);
        let list = self.free_addresses(count);
        for address in &list {
            let at = self.site.add_host(Purpose::Production, address, &list);
            if !self.members.is_empty() && self.one_in(3) {
                self.site.hosts[at].flags.0 = ClusterState::Existing;
            }
            self.members.push(at);
            self.site.start(at);
            self.wait_up_to(T)?;
        }
        self.await_production(RECOVERY)?;
        let mut alone = (count == 1 && self.one_in(4)).then(|| self.copy(self.members[0]).0);
        for _ in 0..EPISODES {
            while self.members.len() < self.size {
                let address = self.free_addresses(1).remove(0);
                self.join(&address, MemberChange::Add(address.clone()))?;
            }
            if let Some(snapshot) = alone.take() {
                self.revert_first_member(snapshot)?;
            }
            if !self.retired.is_empty() {
                self.old_machines_return()?;
            }
            let source = self.any_member();
            self.backups.push(self.copy(source));
            let (name, episode) = self.pick(episodes::ALL);
            self.site.trace.push(format!("== {name}"));
            episode(self)?;
            self.await_production(RECOVERY)?;
        }
        Ok(())
    }

    /// Requires that a new write is acknowledged, and that all of `hosts` apply it as voters.
    fn await_service(&mut self, checker: &'static str, hosts: &[usize]) -> Checked {
        let (since, purpose) = (self.site.now, self.site.hosts[hosts[0]].purpose);
        let mut goal = None;
        while self.site.now - since < PROGRESS_TIMEOUT_MS {
            self.site.run(100)?;
            let ledger = self.site.ledgers.entry(purpose).or_default();
            if goal.is_none()
                && let Some(write) = ledger.latest.as_ref().filter(|it| it.sent > since)
            {
                let writes: BTreeSet<u64> = ledger.promised.keys().copied().collect();
                goal = Some((write.cluster, write.index, writes));
            }
            let Some((cluster, index, writes)) = &goal else { continue };
            let contents = |at: &usize| {
                let member = self.site.member(*at)?;
                let (me, replica) = (member.identity(), member.replica());
                let serves = me.cluster == *cluster
                    && replica.summary().applied() >= *index
                    && replica.raft().membership().is_voter(me.id);
                let (addresses, writes) = (member_addresses(member), writes.clone());
                serves.then_some((*at, Contents { cluster: *cluster, addresses, writes }))
            };
            if let Some(all) = hosts.iter().map(contents).collect::<Option<Vec<_>>>() {
                self.contents.extend(all);
                return Ok(());
            }
        }
        fail(checker, format!("the machines {hosts:?} have not all served since {} ms", since.0))
    }

    fn await_production(&mut self, checker: &'static str) -> Checked {
        self.await_service(checker, &self.members.clone())
    }

    /// Starts an empty machine, and makes it a member with `change`.
    fn join(&mut self, address: &str, change: MemberChange) -> Checked {
        let mut list = self.addresses();
        list.push(address.into());
        let at = self.site.add_host(Purpose::Production, address, &list);
        self.site.hosts[at].flags.0 = ClusterState::Existing;
        self.site.start(at);
        self.change(&change, &self.members.clone())?;
        self.members.push(at);
        self.await_production(RECOVERY)
    }

    /// Repeats a member command until all of `hosts` have applied its result.
    fn change(&mut self, change: &MemberChange, hosts: &[usize]) -> Checked {
        let settled_at = |site: &Site, at: usize| {
            let (index, membership) = site.member(at)?.replica().summary().final_membership();
            membership.pending_change.is_none().then_some(index)
        };
        let before = hosts.iter().filter_map(|at| settled_at(&self.site, *at)).max();
        let request = RequestId(self.site.random.next_u128());
        for _ in 0..PROGRESS_TIMEOUT_MS / T {
            for at in hosts {
                self.site.ask_leader(*at, Request::Change { request, change: change.clone() });
            }
            self.site.run(T)?;
            if hosts.iter().all(|at| settled_at(&self.site, *at) > before) {
                return Ok(());
            }
        }
        fail(RECOVERY, format!("cannot {change}"))
    }

    fn copy(&self, at: usize) -> (SimulatedDisk, Contents) {
        (process::copy_of(&self.site.hosts[at].disk), self.contents[&at].clone())
    }

    /// Restarts a machine on another disk, and returns the previous disk.
    fn swap_disk(&mut self, at: usize, disk: SimulatedDisk) -> SimulatedDisk {
        self.site.stop(at);
        let old = std::mem::replace(&mut self.site.hosts[at].disk, disk);
        self.site.start(at);
        old
    }

    fn ledger(&mut self) -> &mut Ledger {
        self.site.ledgers.entry(Purpose::Production).or_default()
    }

    fn cluster(&self) -> u128 {
        self.contents[&self.members[0]].cluster
    }

    fn address(&self, at: usize) -> String {
        self.site.hosts[at].address.clone()
    }

    fn addresses(&self) -> Vec<String> {
        self.members.iter().map(|at| self.address(*at)).collect()
    }

    /// Draws addresses that lead nowhere. There are few, so that they are often reused.
    fn free_addresses(&mut self, count: usize) -> Vec<String> {
        let all = (0..2 * self.size).map(|number| format!("host{number}:1"));
        let free: Vec<String> = all.filter(|it| !self.site.names.contains_key(it)).collect();
        self.draw(free, count).0
    }

    fn any_member(&mut self) -> usize {
        self.pick(&self.members.clone())
    }

    /// Returns between one and `most` random members, and the other members.
    fn some_members(&mut self, most: usize) -> (Vec<usize>, Vec<usize>) {
        let count = 1 + self.site.random.below(most as u64) as usize;
        self.draw(self.members.clone(), count)
    }

    /// Returns `count` random items, and the rest.
    fn draw<V>(&mut self, mut rest: Vec<V>, count: usize) -> (Vec<V>, Vec<V>) {
        let mut drawn = Vec::new();
        for _ in 0..count {
            drawn.push(rest.remove(self.site.random.below(rest.len() as u64) as usize));
        }
        (drawn, rest)
    }

    fn pick<V: Clone>(&mut self, items: &[V]) -> V {
        items[self.site.random.below(items.len() as u64) as usize].clone()
    }

    const fn one_in(&mut self, count: u64) -> bool {
        self.site.random.below(count) == 0
    }

    fn wait_up_to(&mut self, milliseconds: u64) -> Checked {
        let wait = self.site.random.below(milliseconds);
        self.site.run(wait)
    }
}
