//! Tests membership changes during the repair of a corrupt member.

use std::sync::Arc;

use raftwright_core::{Membership, NodeId, RequestId};
use raftwright_log::{DataDir, LockHolder, NewIdentity, NodeState, RealDisk};
use raftwright_protocol::{Answer, MemberChange, MemberName, Reason, Rejection, Request};
use raftwright_replica::server::{Joining, Server};
use raftwright_replica::storage::repair::Corruption;

use super::init::{A, B, C, LONG, ask, change, grown};
use super::net::{Net, T, settings};

const D: &str = "d:1";

/// Returns a cluster in which the repair of `C` never finishes, and the old and new IDs of `C`.
fn stalled_repair() -> (Net, NodeId, NodeId) {
    let mut net = grown();
    net.kill(C);
    let Some(NodeState::Member(me)) = net.stored.remove(C) else { panic!("no member") };
    let old = me.id;

    let directory = tempfile::tempdir().expect("a directory");
    let disk = Arc::new(RealDisk::open(directory.path()).expect("a disk"));
    let holder = LockHolder { pid: 1, address: C.into() };
    let new = NewIdentity { incarnation: me.incarnation, private_key: None, state_machine: None };
    let dir = DataDir::open_with(disk, holder, new).expect("a data directory");
    let corruption = Corruption::assess(&dir, me, "a flipped bit").expect("a repairable member");
    let waiting = Joining::corrupt(settings(C, &[]), corruption, 7, net.now);
    net.servers.insert(C.into(), Server::Joining(Box::new(waiting)));
    let limit = net.now + LONG;
    while members(&net).readmitted_as(old).is_none() && net.now < limit {
        net.run(10);
    }
    net.kill(C);
    net.run(T);

    let new = members(&net).readmitted_as(old).expect("a repair");
    (net, old, new)
}

fn members(net: &Net) -> &Membership {
    net.servers[A].member().expect("a member").replica().raft().membership()
}

fn addresses(net: &Net) -> Vec<&str> {
    members(net).members.values().map(|member| &*member.address).collect()
}

fn rejection_of(net: &mut Net, change: MemberChange) -> Reason {
    let answer = ask(net, A, Request::Change { request: RequestId(net.now.0.into()), change });
    net.run(T);
    match answer {
        Answer::Rejected(Rejection { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_new_id_of_a_repair_cannot_be_removed_alone() {
    let (mut net, old, new) = stalled_repair();
    let reason = rejection_of(&mut net, MemberChange::Remove(MemberName::Id(new)));
    assert!(matches!(reason, Reason::Invalid(why) if why.ends_with(&format!("remove {old}"))));
    assert_eq!(addresses(&net), [A, B, C, C]);
}

#[test]
fn removing_a_member_ends_its_repair() {
    let (mut net, old, _) = stalled_repair();
    let remove = MemberChange::Remove(MemberName::Id(old));
    assert_eq!(rejection_of(&mut net, remove.clone()), Reason::ChangeInProgress);
    change(&mut net, A, remove);
    assert_eq!(addresses(&net), [A, B]);
}

#[test]
fn replacing_a_member_ends_its_repair() {
    for address in [C, D] {
        let (mut net, old, _) = stalled_repair();
        net.start(settings(address, &[]), 4);
        let replace = MemberChange::Replace { old: MemberName::Id(old), new: address.into() };
        assert_eq!(rejection_of(&mut net, replace.clone()), Reason::ChangeInProgress);
        change(&mut net, A, replace);
        assert_eq!(addresses(&net), [A, B, address]);
        assert_eq!(members(&net).voters.len(), 3);
    }
}
