//! Tests clusters of several servers in one thread: bootstrap, address changes, member removal, and
//! snapshot transfer.

use bytes::Bytes;
use raftwright_core::{LogId, NodeId, RequestId};
use raftwright_log::{MemberIdentity, NodeState, SnapshotInfo};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{MemberChange, MemberName, Request};
use raftwright_server::notice::Notice;
use raftwright_server::replica::Origin;
use raftwright_server::server::{LOCAL, Server, Settings};
use raftwright_server::storage::snapshots::{SnapshotDone, SnapshotJob};

use super::init::{self};
use super::net::{Net, T, member, settings};
use super::{LIST, identity};

/// Returns the member addresses in the given server's configuration.
fn addresses(net: &Net, server: &str) -> Vec<String> {
    let member = net.servers[server].member().expect("a member");
    let members = &member.replica().raft().membership().members;
    members.values().map(|member| member.address.clone()).collect()
}

/// Returns the identity of member `id` of the three initial members.
fn identity_of(id: u64) -> MemberIdentity {
    let address = format!(":{id}");
    MemberIdentity { incarnation: id.into(), id: NodeId(id), address, ..identity(&LIST) }
}

/// Starts a server at `address` with the data directory of member `id`, and with `list` as its list
/// of initial members.
fn start_at(net: &mut Net, id: u64, address: &str, list: &[&str]) {
    net.servers.insert(address.into(), member(&settings(address, list), identity_of(id), net.now));
}

/// Starts the three members at the given addresses. Each also uses these addresses as its list of
/// initial members.
fn start_all_at(list: [&str; 3]) -> Net {
    let mut net = Net::default();
    for (id, address) in (1..).zip(list) {
        start_at(&mut net, id, address, &list);
    }
    net
}

#[test]
fn members_find_each_other_at_the_new_addresses_in_their_lists() {
    for moved in
        [[":11", ":12", ":13"], [":1", ":12", ":13"], [":1", ":2", ":13"], [":2", ":3", ":4"]]
    {
        let mut net = start_all_at(moved);
        net.run(12 * T);
        for server in moved {
            assert_eq!(addresses(&net, server), moved);
        }
    }
}

#[test]
fn a_member_that_starts_late_is_found_by_those_that_moved_with_it() {
    let moved = [":11", ":12", ":13"];
    let mut net = start_all_at(moved);
    net.servers.remove(":13");
    net.run(12 * T);
    assert_eq!(addresses(&net, ":11"), [":11", ":12", ":3"]);
    start_at(&mut net, 3, ":13", &moved);
    net.run(6 * T);
    assert_eq!(addresses(&net, ":13"), moved);
}

#[test]
fn copies_that_list_each_other_wait_while_an_original_of_them_runs() {
    for stopped in [None, Some(":2"), Some(":3")] {
        let mut net = start_all_at(LIST);
        if let Some(stopped) = stopped {
            net.servers.remove(stopped);
        }
        let copies = [":1", ":12", ":13"];
        start_at(&mut net, 2, ":12", &copies);
        start_at(&mut net, 3, ":13", &copies);
        net.run(20 * T);
        assert!(net.leader(":1").is_some(), "{stopped:?}");
        assert_eq!((net.leader(":12"), net.leader(":13")), (None, None), "{stopped:?}");
        assert_eq!(addresses(&net, ":1"), LIST);
    }
}

#[test]
fn copies_wait_while_any_member_answers_at_its_old_address() {
    let mut net = Net::default();
    start_at(&mut net, 1, ":1", &LIST);
    let copies = [":11", ":12", ":13"];
    start_at(&mut net, 2, ":12", &copies);
    start_at(&mut net, 3, ":13", &copies);
    net.run(20 * T);
    assert_eq!((net.leader(":12"), net.leader(":13")), (None, None));
}

#[test]
fn copies_that_have_seen_their_originals_go_on_waiting_when_these_stop() {
    // The third copy never sees its own original, which is down. If it starts late, it sees none of
    // the originals.
    for is_third_late in [false, true] {
        let mut net = start_all_at(LIST);
        net.servers.remove(":3");
        let copies = [":11", ":12", ":13"];
        start_at(&mut net, 1, ":11", &copies);
        start_at(&mut net, 2, ":12", &copies);
        if !is_third_late {
            start_at(&mut net, 3, ":13", &copies);
        }
        net.run(4 * T);
        for original in LIST {
            net.servers.remove(original);
        }
        if is_third_late {
            start_at(&mut net, 3, ":13", &copies);
        }
        net.run(20 * T);
        assert_eq!(copies.map(|copy| net.leader(copy)), [None, None, None], "{is_third_late}");
    }
}

#[test]
fn members_move_although_another_cluster_has_their_old_addresses() {
    let moved = [":11", ":12", ":13"];
    let mut net = start_all_at(moved);
    for (id, address) in (1..).zip(LIST) {
        let other =
            MemberIdentity { cluster: 77, incarnation: (70 + id).into(), ..identity_of(id) };
        net.servers.insert(address.into(), member(&settings(address, &LIST), other, net.now));
    }
    net.run(12 * T);
    assert_eq!(addresses(&net, ":11"), moved);
}

/// The list with which the cluster was created has not been edited, so it is no evidence that an
/// operator wants to move the member back.
#[test]
fn the_list_that_created_the_cluster_confirms_no_copy_at_a_former_address() {
    let mut net = start_all_at(LIST);
    net.servers.remove(":3");
    net.run(4 * T);
    let update = MemberChange::Update { member: MemberName::Id(NodeId(3)), address: ":13".into() };
    init::change(&mut net, ":1", update);
    net.run(2 * T);
    net.servers.remove(":1");
    let initial_members = identity(&[":1", ":2", ":13"]).initial_members;
    let copy = MemberIdentity { address: ":13".into(), initial_members, ..identity_of(3) };
    net.servers.insert(":3".into(), member(&settings(":3", &LIST), copy, net.now));
    net.run(20 * T);
    assert_eq!(addresses(&net, ":2"), [":1", ":2", ":13"]);
    assert_eq!(net.leader(":2"), None);
}

#[test]
fn a_finished_move_is_stored_in_the_identity() {
    let moved = [":11", ":12", ":13"];
    let mut net = start_all_at(moved);
    net.run(12 * T);
    for address in moved {
        let Some(NodeState::Member(me)) = net.stored.get(address) else { panic!("{address}") };
        assert_eq!(me.address, address);
    }
}

#[test]
fn a_member_at_a_new_address_waits_until_the_configuration_has_it() {
    for is_address_unconfirmed in [false, true] {
        let mut net = Net::default();
        // Members 1 and 2 may also be waiting for confirmation of their addresses. Their hellos
        // confirm each other's address, but not the address of member 3.
        for (id, address) in [(1, ":1"), (2, ":2")] {
            let settings = Settings { is_address_unconfirmed, ..settings(address, &LIST) };
            net.servers.insert(address.into(), member(&settings, identity_of(id), net.now));
        }
        // Member 3's own list is not a confirmation, because the server could be a copy whose
        // original is down.
        start_at(&mut net, 3, ":13", &[":1", ":2", ":13"]);
        net.run(12 * T);
        assert!(net.leader(":1").is_some() && net.leader(":13").is_none());
        let waits = |(_, notice): &&(String, Notice)| matches!(notice, Notice::OtherAddress { .. });
        let waiting: Vec<_> =
            net.notices.iter().filter(waits).map(|(address, _)| address).collect();
        assert_eq!(waiting, [":13"]);

        let member = MemberName::Id(NodeId(3));
        init::change(&mut net, ":1", MemberChange::Update { member, address: ":13".into() });
        net.run(2 * T);
        assert_eq!(net.leader(":13"), net.leader(":1"));
    }
}

/// Returns a three-member cluster that has elected a leader.
fn bootstrapped() -> Net {
    let mut net = Net::default();
    for (place, address) in LIST.iter().enumerate() {
        net.start(settings(address, &LIST), place as u128 + 1);
    }
    net.run(2 * T);
    net
}

#[test]
fn initial_members_form_one_cluster_and_a_late_one_adopts_it() {
    let (list, mut net) = (LIST, bootstrapped());
    let members: Vec<&MemberIdentity> = net
        .stored
        .values()
        .map(|state| match state {
            NodeState::Member(me) => me,
            other => panic!("{other:?}"),
        })
        .collect();
    let [first, second, third] = members[..] else { panic!("{members:?}") };
    assert_eq!([first.id, second.id, third.id], [1, 2, 3].map(NodeId));
    assert!(first.cluster == second.cluster && second.cluster == third.cluster);
    assert!(
        first.initial_members == second.initial_members
            && second.initial_members == third.initial_members
    );
    let leader = net.leader(":1").expect("a leader");
    // One server crashes before its membership is durable, so it restarts as an initial member that
    // has not bootstrapped yet.
    let late = list.iter().zip(1..).find(|(_, id)| NodeId(*id) != leader).expect("another");
    let before = net.stored.remove(*late.0);
    net.said.clear();
    net.start(settings(late.0, &list), u128::from(late.1));
    net.run(2 * T);
    assert_eq!(net.stored.get(*late.0), before.as_ref());
    // The leader sends no `Admit` frame, because no entry added this member.
    assert!(!net.said.iter().any(|kind| kind == "admit"), "{:?}", net.said);
}

/// Returns the addresses of the leader and of one follower.
fn sides(net: &Net) -> (&'static str, &'static str) {
    let leads = |(_, id): &(&&str, u64)| Some(NodeId(*id)) == net.leader(":1");
    let (leaders, others): (Vec<_>, Vec<_>) = LIST.iter().zip(1..).partition(leads);
    (*leaders[0].0, *others[0].0)
}

/// Requests a membership change.
fn change(net: &mut Net, server: &str, number: u64, change: MemberChange) {
    let request = Request::Change { request: RequestId(number.into()), change };
    let origin = Origin { connection: LOCAL, request: number, ..Origin::default() };
    net.servers.get_mut(server).expect("a running server").handle_request(origin, request);
}

/// Makes the leader remove a follower that receives no Raft messages, although its connections stay
/// open. If `is_mute` is true, the messages that the follower sends are lost too.
fn remove_unheard(is_mute: bool) -> (Net, [&'static str; 2]) {
    let mut net = bootstrapped();
    let (leader, leaver) = sides(&net);
    for other in LIST.iter().filter(|other| **other != leaver) {
        net.lost.push(((*other).to_owned(), leaver.to_owned()));
        if is_mute {
            net.lost.push((leaver.to_owned(), (*other).to_owned()));
        }
    }
    change(&mut net, leader, 5, MemberChange::Remove(MemberName::Address(leaver.into())));
    (net, [leader, leaver])
}

/// Checks that the removed follower learns of its removal within `timeouts` election timeouts.
fn removed_unheard(is_mute: bool, timeouts: u64) {
    let (mut net, [_, leaver]) = remove_unheard(is_mute);
    net.run((timeouts - 2) * T);
    assert!(!is_mute || net.removed.is_empty(), "the leader still sends entries to it");
    net.run(2 * T);
    assert_eq!(net.removed.first().map(String::as_str), Some(leaver));
    assert!(net.removed.iter().all(|removed| removed == leaver), "{:?}", net.removed);
}

#[test]
fn a_removed_member_learns_it_when_it_starts_an_election() {
    removed_unheard(false, 3);
}

#[test]
fn a_removed_member_learns_it_when_it_receives_no_more_entries() {
    removed_unheard(true, 11);
}

/// Returns a cluster, the addresses of its leader and of a peer that lacks compacted entries, and
/// the last compacted entry.
fn lacking() -> (Net, [&'static str; 2], LogId) {
    let mut net = bootstrapped();
    let (leader, peer) = sides(&net);
    net.lost.push((leader.to_owned(), peer.to_owned()));
    register(&mut net, leader);
    net.run(T / 10);
    let now = net.now;
    let member =
        net.servers.get_mut(leader).and_then(Server::member_mut).expect("a member that is leader");
    let id = member.replica().raft().last_log_id();
    member.handle_compacted(now, id);
    net.lost.clear();
    net.run(T);
    (net, [leader, peer], id)
}

/// Registers a client session, which appends an entry.
fn register(net: &mut Net, server: &str) {
    let origin = Origin { connection: LOCAL, request: 5, ..Origin::default() };
    let request = Request::Register { one_shot: false };
    net.servers.get_mut(server).expect("a running server").handle_request(origin, request);
}

fn snapshot_done(net: &mut Net, address: &str, done: SnapshotDone) {
    let member = net.servers.get_mut(address).and_then(Server::member_mut);
    member.expect("a member").handle_snapshot_done(net.now, done);
    net.run(T / 10);
}

/// A leader normally steps down if it makes no progress for some time. Verifying and loading a
/// large snapshot may take longer than that. The leader must not step down in this case, because
/// the next leader would have to send the snapshot again.
#[test]
fn a_leader_stays_leader_while_a_peer_loads_its_snapshot() {
    stays_while_worked_on(false);
    stays_while_worked_on(true);
}

/// Checks that the leader stays while the receiver of its snapshot is busy indefinitely, either
/// before the first chunk or after the last one.
fn stays_while_worked_on(with_a_piece: bool) {
    let (mut net, [leader, peer], id) = lacking();
    let other =
        LIST.iter().find(|other| ![leader, peer].contains(other)).expect("the third member");
    net.part(leader, other);
    net.part(peer, other);
    net.servers.remove(*other);
    let opens = |job: &SnapshotJob| match job {
        SnapshotJob::Open { peer, transfer } => Some((*peer, *transfer)),
        _ => None,
    };
    let (to, transfer) = net.jobs.iter().find_map(opens).expect("the peer needs a snapshot");
    let info = Some(SnapshotInfo { id, file_bytes: 9, bytes: 9, checksum: 0 });
    snapshot_done(&mut net, leader, SnapshotDone::Opened { peer: to, transfer, info });
    if with_a_piece {
        snapshot_done(&mut net, peer, SnapshotDone::Wanted(1, Ok(Some(0))));
        let bytes = Bytes::from_static(b"pieces ..");
        snapshot_done(&mut net, leader, SnapshotDone::Read { peer: to, offset: 0, bytes });
        assert!(matches!(net.jobs.last(), Some(SnapshotJob::Add { .. })), "{:?}", net.jobs);
    }
    register(&mut net, leader);
    let before = net.leader(peer);
    net.run(20 * T);
    assert_eq!(net.leader(leader), before);
    assert_eq!(net.jobs.iter().filter_map(opens).count(), 1, "the snapshot is sent only once");
}

/// The leader still has its state in memory, so it writes a new snapshot if the one on disk is
/// unusable.
#[test]
fn a_leader_replaces_an_unusable_snapshot() {
    for harm in ["damaged", "cannot be read", "cannot be opened"] {
        let (mut net, [leader, peer], id) = lacking();
        let info = SnapshotInfo { id, file_bytes: 9, bytes: 9, checksum: 0 };
        let origin = Origin { connection: LOCAL, request: 6, ..Origin::default() };
        net.servers
            .get_mut(leader)
            .expect("a running server")
            .handle_request(origin, Request::Snapshot);
        net.run(T / 10);
        snapshot_done(&mut net, leader, SnapshotDone::Written(Ok(info)));
        let [SnapshotJob::Open { peer: to, transfer }, SnapshotJob::Write(_)] = net.jobs[..] else {
            panic!("{:?}", net.jobs)
        };
        let found = (harm != "cannot be opened").then_some(info);
        snapshot_done(&mut net, leader, SnapshotDone::Opened { peer: to, transfer, info: found });
        if harm == "damaged" {
            let useless = SnapshotAnswer::Useless("a bit turned".into());
            snapshot_done(&mut net, peer, SnapshotDone::Wanted(1, Err(useless)));
        } else if harm == "cannot be read" {
            snapshot_done(&mut net, peer, SnapshotDone::Wanted(1, Ok(Some(0))));
            let nothing = SnapshotDone::Read { peer: to, offset: 0, bytes: Bytes::new() };
            snapshot_done(&mut net, leader, nothing);
        }
        let after = net.jobs.iter().skip_while(|job| !matches!(job, SnapshotJob::Shut(_)));
        let writes = after.filter(|job| matches!(job, SnapshotJob::Write(_)));
        assert_eq!(writes.count(), 1, "{harm}: {:?}", net.jobs);
    }
}

/// The connection to the peer may break and be reestablished while the snapshot thread is busy. A
/// snapshot that was opened for the old connection must not be sent on the new one.
#[test]
fn a_snapshot_is_sent_only_on_the_current_connection() {
    let (mut net, [leader, peer], id) = lacking();
    net.part(leader, peer);
    net.run(2 * T);
    let opened = |job: &SnapshotJob| match job {
        SnapshotJob::Open { peer, transfer } => Some((*peer, *transfer)),
        _ => None,
    };
    let transfers: Vec<(NodeId, u64)> = net.jobs.iter().filter_map(opened).collect();
    assert_eq!(transfers.len(), 2, "{transfers:?}");
    for (peer, transfer) in transfers {
        let info = Some(SnapshotInfo { id, file_bytes: transfer, bytes: transfer, checksum: 0 });
        let member = net.servers.get_mut(leader).and_then(Server::member_mut);
        member
            .expect("a member that is leader")
            .handle_snapshot_done(net.now, SnapshotDone::Opened { peer, transfer, info });
    }
    net.run(T);
    let begun = |job: &SnapshotJob| match job {
        SnapshotJob::Begin { info, .. } => Some(info.bytes),
        _ => None,
    };
    assert_eq!(net.jobs.iter().filter_map(begun).collect::<Vec<_>>(), [2]);
}
