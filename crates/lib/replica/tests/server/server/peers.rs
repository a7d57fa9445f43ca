//! Tests that a peer is the process at its recorded address: clones, restarts, rollbacks and moves.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use raftwright_core::NodeId;
use raftwright_log::{MemberIdentity, NodeState};
use raftwright_protocol::hello::HelloReason;
use raftwright_protocol::{Answer, MemberChange, MemberName, Request};
use raftwright_replica::Hosted;
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::Limits;
use tempfile::TempDir;

use super::init::{LONG, ask, change, serves};
use super::net::{Net, T, settings};
use super::verification::open;
use super::{LIST, identity};
use crate::Echo;

/// Servers whose data directories can be copied.
#[derive(Default)]
struct Cluster {
    net: Net,
    /// The data directory of the machine at each address.
    disks: BTreeMap<&'static str, TempDir>,
}

impl Cluster {
    /// Starts the members at [`LIST`]. The first one is the leader.
    fn new() -> Self {
        let mut cluster = Self::default();
        for (id, address) in (1..).zip(LIST) {
            let me = MemberIdentity {
                id: NodeId(id),
                incarnation: id.into(),
                address: address.into(),
                ..identity(&LIST)
            };
            let disk = tempfile::tempdir().expect("a directory");
            drop(open(&disk, me));
            cluster.disks.insert(address, disk);
            cluster.start(address);
        }
        cluster.transfer_to(":1");
        cluster
    }

    /// Starts a server, and gives it time to connect. If it is running, kills it first.
    fn start(&mut self, address: &str) {
        if self.net.servers.contains_key(address) {
            self.net.kill(address);
        }
        self.net.rejections.clear();
        let dir = open(&self.disks[address], identity(&LIST));
        let machine = (Box::new(Hosted::new(|| Echo)) as _, Limits::default());
        self.net.start_from(dir, settings(address, &LIST), machine);
        self.net.run(LONG);
    }

    fn copy(&mut self, from: &str, to: &'static str) {
        let disk = tempfile::tempdir().expect("a directory");
        copy_dir(self.disks[from].path(), disk.path());
        self.disks.insert(to, disk);
    }

    fn transfer_to(&mut self, address: &str) {
        let answer = ask(&mut self.net, ":1", Request::Transfer { to: Some(address.into()) });
        assert!(matches!(answer, Answer::Transferred { .. }), "{answer:?}");
        self.net.run(T);
    }

    /// Records `:13` as the address of member 3.
    fn update_third(&mut self) {
        let member = MemberName::Id(NodeId(3));
        change(&mut self.net, ":1", MemberChange::Update { member, address: ":13".into() });
    }

    /// Checks that a server is shut out, and returns the reason that it was last given.
    #[track_caller]
    fn rejection(&self, address: &str) -> &HelloReason {
        assert_eq!(self.net.leader(address), None);
        assert!(LIST.iter().all(|other| self.net.connections(address, other).is_empty()));
        &self.net.rejections[address]
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let name = entry.expect("an entry").file_name();
        let (from, to) = (from.join(&name), to.join(&name));
        if from.is_dir() {
            copy_dir(&from, &to);
        } else {
            fs::copy(from, to).expect("a copy");
        }
    }
}

#[test]
fn clones_of_a_majority_neither_serve_nor_disturb_the_originals() {
    let mut cluster = Cluster::new();
    let links = |net: &Net| LIST.map(|one| LIST.map(|other| net.connections(one, other)));
    let before = links(&cluster.net);
    for (original, clone) in [(":1", ":11"), (":2", ":12")] {
        cluster.copy(original, clone);
        cluster.start(clone);
    }
    for clone in [":11", ":12"] {
        assert!(matches!(cluster.rejection(clone), HelloReason::NotAtAddress(_)));
    }
    assert_eq!(links(&cluster.net), before);
    assert_eq!(cluster.net.leader(":3"), Some(NodeId(1)));
}

#[test]
fn a_clone_is_not_accepted_while_the_original_is_down() {
    let mut cluster = Cluster::new();
    cluster.net.kill(":2");
    cluster.net.kill(":3");
    cluster.copy(":3", ":13");
    // The clone gets a higher startup number than the original will have.
    for _ in 0..2 {
        cluster.start(":13");
        assert!(matches!(cluster.rejection(":13"), HelloReason::NotAtAddress(_)));
        assert_eq!(cluster.net.leader(":1"), None);
    }
    cluster.start(":3");
    assert!(serves(&mut cluster.net, ":3"));
}

#[test]
fn a_restart_is_accepted_although_the_old_connections_seem_open() {
    let mut cluster = Cluster::new();
    cluster.net.cut_power(":3");
    cluster.start(":3");
    assert_eq!(cluster.net.rejections, BTreeMap::new());
    assert_eq!(cluster.net.connections(":1", ":3").len(), 2);
    assert!(serves(&mut cluster.net, ":3"));
}

#[test]
fn a_rolled_back_member_is_rejected_until_its_newest_directory_returns() {
    let mut cluster = Cluster::new();
    cluster.copy(":3", "old");
    cluster.start(":3");
    cluster.net.kill(":3");
    cluster.copy(":3", "newest");
    cluster.copy("old", ":3");
    for restarted in [":3", ":3", ":1", ":2", ":3"] {
        cluster.start(restarted);
        assert_eq!(*cluster.rejection(":3"), HelloReason::RolledBack { start: 2 });
    }
    cluster.net.kill(":3");
    cluster.copy("newest", ":3");
    cluster.start(":3");
    assert!(serves(&mut cluster.net, ":3"));
}

#[test]
fn a_copy_from_a_recovery_drill_cannot_stop_intact_members_from_voting() {
    let mut cluster = Cluster::new();
    let real = [(":1", "real1"), (":2", "real2"), (":3", "real3")];
    real.iter().for_each(|(address, copy)| cluster.copy(address, copy));
    LIST.iter().for_each(|address| cluster.start(address));
    LIST.iter().for_each(|address| cluster.net.kill(address));
    cluster.copy(":3", "drill");
    for (address, copy) in real {
        cluster.copy(copy, address);
        cluster.start(address);
    }
    cluster.net.kill(":3");
    cluster.copy("drill", ":3");
    for restarted in [":3", ":1", ":2"] {
        cluster.start(restarted);
    }
    assert!(serves(&mut cluster.net, ":2"));
}

#[test]
fn a_rolled_back_member_cannot_remove_the_members_that_it_has_forgotten() {
    let mut cluster = Cluster::new();
    let name = |id| MemberName::Id(NodeId(id));
    for id in [2, 3] {
        change(&mut cluster.net, ":1", MemberChange::Demote(name(id)));
    }
    cluster.copy(":1", "old");
    for address in [":2", ":3"] {
        change(&mut cluster.net, ":1", MemberChange::Add(address.into()));
    }
    cluster.start(":1");
    LIST.iter().for_each(|address| cluster.net.kill(address));
    cluster.copy("old", ":1");
    cluster.start(":1");
    for id in [2, 3] {
        change(&mut cluster.net, ":1", MemberChange::Remove(name(id)));
    }
    cluster.start(":2");
    cluster.net.kill(":1");
    cluster.start(":3");
    assert!(serves(&mut cluster.net, ":2"));
}

#[test]
fn a_member_at_a_new_address_waits_until_the_configuration_has_it() {
    let mut cluster = Cluster::new();
    cluster.net.kill(":3");
    cluster.copy(":3", ":13");
    cluster.start(":13");
    assert!(matches!(cluster.rejection(":13"), HelloReason::NotAtAddress(_)));
    let warns = |(_, notice): &&(String, Notice)| matches!(notice, Notice::OtherAddress { .. });
    let warned = cluster.net.notices.iter().filter(warns).map(|(address, _)| address);
    assert_eq!(Vec::from_iter(warned), [":13"]);

    cluster.update_third();
    assert!(serves(&mut cluster.net, ":13"));
    assert!(matches!(&cluster.net.stored[":13"], NodeState::Member(me) if me.address == ":13"));
}

#[test]
fn an_old_copy_at_a_former_address_is_rejected() {
    for has_quorum in [true, false] {
        let mut cluster = Cluster::new();
        cluster.net.kill(":3");
        cluster.copy(":3", ":13");
        cluster.update_third();
        if !has_quorum {
            // Only its own log tells the restarted member that the update is committed. The runtime
            // records that as soon as the log is idle.
            let (log, _) = cluster.net.logs.get_mut(":2").expect("a log");
            log.writer.attest().expect("a disk");
            cluster.net.kill(":1");
            cluster.start(":2");
        }
        cluster.start(":3");
        assert!(matches!(cluster.rejection(":3"), HelloReason::NotAtAddress(_)));
        cluster.start(":13");
        assert!(serves(&mut cluster.net, ":13"));
    }
}

#[test]
fn a_lagging_member_elects_a_leader_that_has_moved() {
    let mut cluster = Cluster::new();
    cluster.net.kill(":2");
    // Without member 2, the update needs member 3, which therefore has both addresses for a while.
    cluster.net.aliases.insert(":13".into(), ":3".into());
    cluster.update_third();
    cluster.net.aliases.clear();
    cluster.net.kill(":1");
    cluster.net.kill(":3");
    cluster.copy(":3", ":13");
    cluster.start(":13");
    cluster.start(":2");
    assert_eq!(cluster.net.leader(":2"), Some(NodeId(3)));
    assert!(serves(&mut cluster.net, ":2"));
}

#[test]
fn a_lagging_member_follows_a_leader_that_it_does_not_know() {
    let mut cluster = Cluster::new();
    cluster.net.kill(":2");
    cluster.net.start(settings(":4", &[]), 4);
    change(&mut cluster.net, ":1", MemberChange::Add(":4".into()));
    cluster.transfer_to(":4");
    cluster.start(":2");
    assert!(serves(&mut cluster.net, ":2"));
    assert!(cluster.net.leader(":2") > Some(NodeId(3)));
}
