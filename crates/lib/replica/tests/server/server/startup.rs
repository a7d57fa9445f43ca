//! Tests the rules of `docs/internals/membership.md`: how a server starts, and when one cluster stops
//! another.

use raftwright_core::{Index, NodeId, Time};
use raftwright_log::{Lineage, MemberIdentity, NodeState};
use raftwright_protocol::hello::{
    ExpectedIdentity, Hello, HelloReason, PeerIdentity, Protocols, Role,
};
use raftwright_protocol::wire::Frame;
use raftwright_replica::server::ClusterState::{Existing, New};
use raftwright_replica::server::startup::{Answers, Decision, Wait, decide};
use raftwright_replica::server::{Action, Settings};

use super::init::{A, B};
use super::net::{NO_KEY, decoded, member, settings, step, take};
use super::{GUEST, identity};

#[test]
fn an_empty_directory_bootstraps_only_if_the_operator_says_so() {
    let early = Answers::default();
    let silence = Answers { has_listened: true, ..early.clone() };
    let early_init = Answers { is_init_requested: true, ..early.clone() };
    let init = Answers { is_init_requested: true, ..silence.clone() };
    let dialed = Answers { dialed_by: Some(B.into()), ..init.clone() };
    let bootstrapping = Answers { is_peer_bootstrapping: true, ..early.clone() };
    for (address, list, cluster_state, answers, wait) in [
        (A, &[][..], Some(New), &init, Some(Wait::Addition)),
        (A, &[B], Some(New), &bootstrapping, Some(Wait::Addition)),
        (A, &[A], Some(Existing), &init, Some(Wait::Addition)),
        (A, &[A, B], Some(Existing), &silence, Some(Wait::Addition)),
        (A, &[A, B], Some(Existing), &bootstrapping, None),
        (A, &[A], Some(New), &dialed, Some(Wait::DialedBy(B.into()))),
        (A, &[A], Some(New), &early, Some(Wait::Listening)),
        (A, &[A], Some(New), &silence, None),
        (A, &[A], None, &dialed, Some(Wait::DialedBy(B.into()))),
        (A, &[A], None, &early_init, Some(Wait::Listening)),
        (A, &[A], None, &silence, Some(Wait::Init)),
        (A, &[A], None, &init, None),
        (A, &[A, B], None, &early, None),
        (":1", &["localhost:1"], None, &early, None),
    ] {
        let settings = Settings { cluster_state, ..settings(address, list) };
        let decision = decide(&NodeState::New { incarnation: 1 }, &settings, answers);
        let expected = wait.map_or(Decision::Bootstrap, Decision::Wait);
        assert_eq!(decision, expected, "{list:?} {cluster_state:?} {answers:?}");
    }
}

#[test]
fn a_directory_with_a_member_decides_regardless_of_the_settings() {
    let silence = Answers { has_listened: true, is_init_requested: true, ..Answers::default() };
    let dialed = Answers { dialed_by: Some(B.into()), ..silence.clone() };
    for (directory, answers, expected) in [
        (NodeState::Removed(identity(&[A]), Index(9)), &silence, Decision::Wait(Wait::Addition)),
        (NodeState::Member(identity(&[A])), &dialed, Decision::Run),
    ] {
        for (cluster_state, list) in [(None, &[][..]), (Some(New), &[A]), (Some(Existing), &[B])] {
            let settings = Settings { cluster_state, ..settings(A, list) };
            assert_eq!(
                decide(&directory, &settings, answers),
                expected,
                "{directory:?} {answers:?}"
            );
        }
    }
}

/// Lets a member of `cluster` dial a member with `lineage`. Returns the reason for the rejection.
fn meet(lineage: Lineage, cluster: u128, theirs: Lineage, protocol: Protocols) -> HelloReason {
    let me = MemberIdentity { lineage, ..identity(&[A, B]) };
    let mut server = member(&settings(A, &[]), me, Time(0));
    let from = PeerIdentity {
        cluster: Some(cluster),
        id: Some(NodeId(2)),
        incarnation: 12,
        epoch: 1,
        address: B.into(),
        lineage: theirs,
        has_quorum: true,
        ..PeerIdentity::default()
    };
    let to = ExpectedIdentity {
        id: Some(NodeId(1)),
        incarnation: Some(11),
        address: A.into(),
        start: None,
    };
    let hello = Hello { protocol, role: Role::Peer, from, to };
    server.handle_inbound_connection(Time(0), GUEST, NO_KEY);
    server.handle_frames(Time(0), GUEST, vec![Frame::Hello(hello)], 0);
    step(&mut server, Time(0));
    let answer = take(&mut server).into_iter().find_map(|action| match action {
        Action::Push { frame, .. } => Some(decoded(frame)),
        _ => None,
    });
    let Some(Frame::Rejected(rejected)) = answer else { panic!("{answer:?}") };
    assert_eq!(server.take_end(), None, "a dial never stops the member that it reaches");
    rejected.reason
}

/// The hello of `meet` expects another data directory, which is checked after the versions.
#[test]
fn a_member_with_an_empty_log_accepts_the_previous_release() {
    let (cluster, none) = (identity(&[A, B]).cluster, Lineage::default);
    let reason = |max| meet(none(), cluster, none(), Protocols { min: 3, max });
    assert!(matches!(reason(4), HelloReason::WrongNode { .. }), "{:?}", reason(4));
    assert!(matches!(reason(3), HelloReason::Invalid(_)), "{:?}", reason(3));
}

#[test]
fn only_a_member_of_a_replaced_cluster_is_told_to_stop() {
    let lineage = |predecessors: &[u128], replaced: &[u128]| Lineage {
        predecessors: predecessors.into(),
        replaced: replaced.into(),
        ..Lineage::default()
    };
    for (cluster, theirs, stops) in [
        (5, lineage(&[4], &[]), true),
        // A predecessor that was only restored from.
        (4, lineage(&[], &[]), false),
        // Another recovery of the same cluster.
        (6, lineage(&[5], &[5]), false),
        // A cluster that replaces this one.
        (6, lineage(&[77], &[77]), false),
        (6, lineage(&[], &[]), false),
    ] {
        // The member's binary may be too old for the new cluster.
        for protocol in [Protocols::OURS, Protocols { min: 1, max: 2 }] {
            let reason = meet(lineage(&[5, 4], &[5]), cluster, theirs.clone(), protocol);
            assert_eq!(reason == HelloReason::Replaced { by: 77 }, stops, "{cluster} {theirs:?}");
        }
    }
}
