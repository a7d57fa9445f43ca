//! Tests clusters of several servers in one thread: bootstrap, member removal, and snapshot
//! transfer.

use bytes::Bytes;
use raftwright_core::{LogId, NodeId, RequestId};
use raftwright_log::{MemberIdentity, NodeState, SnapshotInfo};
use raftwright_protocol::wire::SnapshotAnswer;
use raftwright_protocol::{MemberChange, MemberName, Request};
use raftwright_replica::replica::Origin;
use raftwright_replica::server::{LOCAL, Server};
use raftwright_replica::storage::snapshots::{SnapshotDone, SnapshotJob};

use super::LIST;
use super::net::{Net, T, settings};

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
    member.replica_mut().handle_compacted(now, id);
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
