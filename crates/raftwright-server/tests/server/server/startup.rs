//! Tests the tables of `docs/internals/membership.md`: how a server starts, and which of two related
//! clusters serves.

use raftwright_core::{Index, NodeId, Time};
use raftwright_log::{Lineage, MemberIdentity, NodeState};
use raftwright_protocol::hello::{
    ExpectedIdentity, Hello, HelloReason, PeerIdentity, Protocols, Role, Service,
};
use raftwright_protocol::wire::Frame;
use raftwright_server::server::ClusterState::{Existing, New};
use raftwright_server::server::startup::{Answers, Decision, Wait, decide};
use raftwright_server::server::{Action, End, Settings};

use super::init::{A, B};
use super::net::{NO_KEY, T, decoded, member, settings, step, take};
use super::{GUEST, identity};

/// The ID of the cluster whose data was restored.
const OLD: u128 = 5;

fn restored(since_ms: Option<u64>) -> Lineage {
    Lineage { predecessors: vec![OLD], since_ms, ..Lineage::default() }
}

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
    let of =
        |list: &[&str], lineage| NodeState::Member(MemberIdentity { lineage, ..identity(list) });
    let superseded = Lineage { superseded_by: Some(9), ..Lineage::default() };
    let early = Answers::default();
    let silence = Answers { has_listened: true, is_init_requested: true, ..early.clone() };
    let dialed = Answers { dialed_by: Some(B.into()), ..silence.clone() };
    let serving = Answers { serving_predecessor: Some(OLD), ..silence.clone() };
    for (directory, answers, expected) in [
        (NodeState::Removed(identity(&[A]), Index(9)), &silence, Decision::Wait(Wait::Addition)),
        (of(&[A], superseded), &silence, Decision::Wait(Wait::Superseded(9))),
        (of(&[A], restored(None)), &serving, Decision::Yield(OLD)),
        (of(&[A], restored(None)), &dialed, Decision::Wait(Wait::DialedBy(B.into()))),
        (of(&[A], restored(None)), &early, Decision::Wait(Wait::Listening)),
        (of(&[A], restored(None)), &silence, Decision::EnterService),
        (of(&[A], restored(Some(1))), &early, Decision::Run),
        (of(&[A, B], restored(None)), &early, Decision::Run),
        (of(&[A], Lineage::default()), &dialed, Decision::Run),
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

/// The effect of a meeting between a restored member and a member of another cluster.
#[derive(Debug, PartialEq, Eq)]
enum Effect {
    RestoredStops,
    DialerStops,
    DialerPostpones,
    DialerContinues,
}

/// Lets `from` dial `name`, and reach the member at [`A`] whose cluster has served since `since_ms`.
fn meet(since_ms: Option<u64>, from: PeerIdentity, name: &str) -> Effect {
    let me = MemberIdentity { lineage: restored(since_ms), ..identity(&[A, B]) };
    let mut server = member(&settings(A, &[]), me, Time(0));
    let from =
        PeerIdentity { id: Some(NodeId(2)), incarnation: 12, epoch: 1, address: B.into(), ..from };
    let to = ExpectedIdentity {
        id: Some(NodeId(1)),
        incarnation: Some(11),
        address: name.into(),
        start: None,
    };
    let hello = Hello { protocol: Protocols::OURS, role: Role::Peer, from, to };
    server.handle_inbound_connection(Time(0), GUEST, NO_KEY);
    server.handle_frames(Time(0), GUEST, vec![Frame::Hello(hello)], 0);
    step(&mut server, Time(0));
    let answer = take(&mut server).into_iter().find_map(|action| match action {
        Action::Push { frame, .. } => Some(decoded(frame)),
        _ => None,
    });
    let Some(Frame::Rejected(rejected)) = answer else { panic!("{answer:?}") };
    match (rejected.reason, server.take_end()) {
        (HelloReason::Superseded { is_final: true, .. }, None) => Effect::DialerStops,
        (HelloReason::Superseded { is_final: false, .. }, None) => Effect::DialerPostpones,
        (HelloReason::WrongNode { .. } | HelloReason::WrongCluster, None) => {
            Effect::DialerContinues
        }
        (HelloReason::WrongNode { .. } | HelloReason::WrongCluster, Some(End::Superseded(_))) => {
            Effect::RestoredStops
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_predecessor_supersedes_a_restored_cluster_only_if_it_served_continuously() {
    let served = |from: u64, until: u64, has_quorum| {
        Some(Service { from_ms: from * T, until_ms: until * T, has_quorum })
    };
    let since = Some(50 * T);
    for (since_ms, service, name, expected) in [
        (since, served(10, 90, true), A, Effect::RestoredStops),
        // The predecessor is in the middle of an election.
        (since, served(10, 49, true), A, Effect::RestoredStops),
        (since, served(10, 90, false), A, Effect::DialerPostpones),
        (since, None, A, Effect::DialerStops),
        (since, served(60, 90, true), A, Effect::DialerStops),
        // It came back just afterward, and its clocks are behind.
        (since, served(49, 90, true), A, Effect::DialerStops),
        // Its machines were paused.
        (since, served(10, 20, true), A, Effect::DialerStops),
        (since, None, "stale:1", Effect::DialerPostpones),
        (since, served(10, 90, true), "stale:1", Effect::DialerPostpones),
        (None, served(10, 90, true), A, Effect::DialerContinues),
        (None, served(10, 90, false), A, Effect::DialerPostpones),
        (None, None, A, Effect::DialerPostpones),
    ] {
        let from = PeerIdentity { cluster: Some(OLD), service, ..PeerIdentity::default() };
        assert_eq!(meet(since_ms, from, name), expected, "{since_ms:?} {service:?} {name}");
    }
}

#[test]
fn among_sibling_clusters_only_an_earlier_restore_is_superseded() {
    for (lineage, expected) in [
        (restored(Some(10)), Effect::DialerStops),
        (restored(Some(90)), Effect::DialerContinues),
        (restored(None), Effect::DialerContinues),
        // A successor whose clock is behind.
        (Lineage { predecessors: vec![77, OLD], ..restored(Some(10)) }, Effect::DialerContinues),
        (Lineage { predecessors: vec![4], ..restored(Some(10)) }, Effect::DialerContinues),
        (Lineage::default(), Effect::DialerContinues),
    ] {
        let from = PeerIdentity { cluster: Some(6), lineage, ..PeerIdentity::default() };
        assert_eq!(meet(Some(50), from.clone(), A), expected, "{from:?}");
    }
}
