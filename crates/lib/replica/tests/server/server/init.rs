//! Tests the protections against split brain. Covers servers with an empty data directory, the
//! `Init` request that creates a cluster, and two clusters that share an address.

use raftwright_core::{NodeId, RequestId};
use raftwright_protocol::credential::incarnation_of_key;
use raftwright_protocol::{
    Answer, InitObstacle, MemberChange, MemberName, NodeStatus, Reason, Rejection, Request, UserId,
};
use raftwright_replica::notice::{Notice, Remedy};
use raftwright_replica::replica::Origin;
use raftwright_replica::server::{ClusterState, LOCAL, Settings};

use super::net::{Net, T, settings, step};

/// Addresses that other machines can reach.
pub(super) const A: &str = "a:1";
pub(super) const B: &str = "b:1";
pub(super) const C: &str = "c:1";

/// A time that exceeds both how long a new server listens for an existing cluster, and how long a
/// cluster's claim on an address stays valid.
pub(super) const LONG: u64 = 8 * T;

/// Sends a request as `user`, and returns the response.
fn ask_as(net: &mut Net, address: &str, user: UserId, request: Request) -> Answer {
    net.answers.clear();
    let server = net.servers.get_mut(address).expect("a running server");
    server.handle_request(
        Origin { connection: LOCAL, request: 1, user, ..Origin::default() },
        request,
    );
    step(server, net.now);
    let limit = net.now + LONG;
    while net.answers.is_empty() && net.now < limit {
        net.run(10);
    }
    net.answers.pop().expect("an answer")
}

pub(super) fn ask(net: &mut Net, address: &str, request: Request) -> Answer {
    ask_as(net, address, UserId::ROOT, request)
}

fn status(net: &mut Net, address: &str) -> NodeStatus {
    match ask(net, address, Request::STATUS) {
        Answer::Report(report) => report.status,
        other => panic!("{other:?}"),
    }
}

fn rejected(obstacle: InitObstacle) -> Answer {
    Rejection::not_applied(Reason::CannotInit(obstacle)).into()
}

pub(super) fn change(net: &mut Net, address: &str, change: MemberChange) {
    let request = Request::Change { request: RequestId(net.now.0.into()), change };
    let answer = ask(net, address, request);
    assert!(matches!(answer, Answer::Changed(_)), "{answer:?}");
    net.run(2 * T);
}

/// Returns a cluster that was created at `A`, and has grown to three members.
pub(super) fn grown() -> Net {
    let mut net = Net::default();
    net.start(settings(A, &[A]), 1);
    assert!(matches!(ask(&mut net, A, Request::Init), Answer::Initialized { .. }));
    net.run(T);
    for (incarnation, address) in (2..).zip([B, C]) {
        net.start(settings(address, &[]), incarnation);
        change(&mut net, A, MemberChange::Add(address.into()));
    }
    net
}

#[test]
fn members_remember_the_member_data_of_a_peer_that_is_down() {
    let mut net = Net::default();
    for (incarnation, address) in (1..).zip([A, B, C]) {
        let member_data = [("at".into(), address.into())].into();
        net.start(Settings { member_data, ..settings(address, &[A, B, C]) }, incarnation);
    }
    net.run(LONG);
    [A, B].into_iter().for_each(|other| net.part(C, other));
    net.servers.remove(C);
    net.run(LONG);
    for address in [A, B] {
        let members = status(&mut net, address).members;
        assert!(members.len() == 3 && members.iter().all(|it| it.data["at"] == it.address));
    }
}

/// Restarts a server with an empty data directory and the given list of initial members.
fn lose_data(net: &mut Net, address: &str, list: &[&str]) {
    [A, B, C].into_iter().for_each(|other| net.part(address, other));
    net.stored.remove(address);
    net.notices.clear();
    net.start(settings(address, list), 9);
}

/// Returns the membership changes that a server has recommended to the operator, in order.
fn remedies(net: &Net, server: &str) -> Vec<Remedy> {
    let remedy = |(address, notice): &(String, Notice)| match notice {
        Notice::ChangeNeeded { remedy, .. } | Notice::AwaitsAddition(remedy)
            if address == server =>
        {
            Some(remedy.clone())
        }
        _ => None,
    };
    net.notices.iter().filter_map(remedy).collect()
}

#[test]
fn only_a_server_on_loopback_creates_a_cluster_alone() {
    let cases = [
        (":1", None, true),
        ("localhost:1", Some("127.0.0.1:2"), true),
        (A, None, false),
        ("192.0.2.1:1", None, false),
        (":1", Some("0.0.0.0:1"), false),
        // The server binds to loopback, but may be reachable through a tunnel or a proxy.
        (A, Some("127.0.0.1:1"), false),
    ];
    for (address, bind, creates) in cases {
        let (mut net, bind) = (Net::default(), bind.map(|bind| bind.parse().expect("an address")));
        net.start(Settings { bind, ..settings(address, &[address]) }, 1);
        net.run(LONG);
        assert_eq!(net.stored.contains_key(address), creates, "{address}");
        assert_eq!(status(&mut net, address).awaits_init, !creates, "{address}");
    }
}

#[test]
fn a_cluster_is_created_once_and_only_by_root() {
    let mut net = Net::default();
    net.start(settings(A, &[A]), 1);
    let not_ready = Rejection::not_applied(Reason::NotReady).into();
    assert_eq!(ask(&mut net, A, Request::Register { one_shot: true }), not_ready);
    let denied = ask_as(&mut net, A, UserId::of_number(7), Request::Init);
    assert!(matches!(denied, Answer::Rejected(Rejection { reason: Reason::Denied { .. }, .. })));
    let created = ask(&mut net, A, Request::Init);
    assert_eq!(created, Answer::Initialized { cluster: net.stored[A].cluster().expect("stored") });
    net.run(T);
    assert_eq!(net.leader(A), Some(NodeId(1)));
    assert_eq!(ask(&mut net, A, Request::Init), rejected(InitObstacle::HasCluster));
}

#[test]
fn a_server_that_joins_creates_no_cluster() {
    for list in [&[][..], &[B], &[A, B]] {
        let mut net = Net::default();
        net.start(settings(A, list), 1);
        assert_eq!(ask(&mut net, A, Request::Init), rejected(InitObstacle::Joining), "{list:?}");
    }
}

/// The `Init` request arrives before the other members have connected to the server.
#[test]
fn a_wiped_bootstrap_server_does_not_create_a_second_cluster() {
    let mut net = grown();
    lose_data(&mut net, A, &[A]);
    let answer = ask(&mut net, A, Request::Init);
    let claimed = [B, C].map(|by| rejected(InitObstacle::Claimed { by: by.into() }));
    assert!(claimed.contains(&answer), "{answer:?}");
    net.run(LONG);
    assert!(!net.stored.contains_key(A));
    let remedy = Remedy::replace("n1", A, B);
    assert_eq!(remedies(&net, A).last(), Some(&remedy));
    change(&mut net, B, MemberChange::Replace { old: MemberName::Id(NodeId(1)), new: A.into() });
    assert_eq!(net.stored[A].cluster(), net.stored[B].cluster());
}

#[test]
fn init_is_rejected_while_a_member_with_another_secret_is_dialling() {
    let mut net = Net::default();
    net.start(settings(A, &[A]), 1);
    let (now, by) = (net.now, String::from("192.0.2.2"));
    net.servers.get_mut(A).expect("a server").handle_denied_member(now, 0xc1, by.clone());
    assert_eq!(ask(&mut net, A, Request::Init), rejected(InitObstacle::Claimed { by }));
    net.run(LONG);
    assert!(matches!(ask(&mut net, A, Request::Init), Answer::Initialized { .. }));
}

#[test]
fn two_clusters_with_one_address_report_each_other() {
    let mut net = grown();
    lose_data(&mut net, A, &[A]);
    let away = [B, C].map(|address| net.servers.remove_entry(address).expect("a server"));
    assert!(matches!(ask(&mut net, A, Request::Init), Answer::Initialized { .. }));
    net.servers.extend(away);
    net.run(LONG);
    for (server, other) in [(A, B), (B, A), (C, A)] {
        let status = status(&mut net, server);
        assert_eq!(status.conflicting_clusters(), 1, "{server}");
        assert_eq!(status.claims[0].address, A);
        assert_eq!(Some(status.claims[0].cluster), net.stored[other].cluster());
    }
    net.servers.remove(A);
    net.run(LONG);
    assert_eq!(status(&mut net, B).claims, []);
}

#[test]
fn the_hint_for_an_empty_server_follows_the_current_membership() {
    let mut net = grown();
    // `C` is not an initial member, but was added later.
    lose_data(&mut net, C, &[A, B]);
    net.run(LONG);
    assert!(remedies(&net, C).iter().all(|remedy| remedy.replaces.as_deref() == Some(C)));
    change(&mut net, A, MemberChange::Remove(MemberName::Address(C.into())));
    net.run(LONG);
    assert!(remedies(&net, C).last().expect("advice").replaces.is_none());
}

/// Starts a server with an empty data directory and a key, configured to create a single-member
/// cluster.
fn start_new(net: &mut Net, address: &str) {
    [A, B, C].into_iter().for_each(|other| net.part(address, other));
    net.stored.remove(address);
    let cluster_state = Some(ClusterState::New);
    let settings = Settings { cluster_state, ..settings(address, &[address]) };
    net.start(settings, incarnation_of_key(&[9; 32]));
}

pub(super) fn serves(net: &mut Net, address: &str) -> bool {
    matches!(ask(net, address, Request::Register { one_shot: true }), Answer::Registered { .. })
}

#[test]
fn with_cluster_state_new_a_reachable_server_waits_three_timeouts_before_bootstrap() {
    let mut net = Net::default();
    start_new(&mut net, A);
    start_new(&mut net, ":1");
    net.run(3 * T - 10);
    assert!(net.stored.contains_key(":1") && !net.stored.contains_key(A));
    net.run(2 * T);
    assert!(serves(&mut net, A));
}

#[test]
fn with_cluster_state_new_a_server_does_not_bootstrap_while_a_former_peer_dials() {
    let mut net = grown();
    start_new(&mut net, A);
    net.run(2 * LONG);
    assert!(!net.stored.contains_key(A));
    assert!(
        net.notices
            .iter()
            .any(|(_, notice)| notice.to_string().contains("will not create a cluster"))
    );
    net.servers.retain(|address, _| address == A);
    net.run(2 * LONG);
    assert!(serves(&mut net, A), "the wait has outlasted its cause");
}

#[test]
fn an_unrelated_cluster_never_stops_a_server() {
    let mut net = grown();
    start_new(&mut net, A);
    let away = [B, C].map(|address| net.servers.remove_entry(address).expect("a server"));
    net.run(LONG);
    let now = net.now;
    net.servers.get_mut(A).expect("a server").handle_denied_member(now, 0xc1, "192.0.2.2".into());
    assert!(serves(&mut net, A));
    net.servers.extend(away);
    net.run(LONG);
    assert!(serves(&mut net, A) && serves(&mut net, B));
    let claims = status(&mut net, A).claims;
    assert!(!claims.is_empty() && claims.iter().all(|claim| !claim.is_related), "{claims:?}");
}

#[test]
fn with_the_state_existing_servers_create_no_cluster() {
    for list in [&[":1"][..], &[A, B], &[A, B, C]] {
        let mut net = Net::default();
        for (incarnation, address) in (1..).zip(list) {
            let cluster_state = Some(ClusterState::Existing);
            net.start(Settings { cluster_state, ..settings(address, list) }, incarnation);
        }
        net.run(LONG);
        assert!(net.stored.is_empty(), "{list:?}");
        assert_eq!(ask(&mut net, list[0], Request::Init), rejected(InitObstacle::Joining));
    }
}

#[test]
fn an_initial_member_may_use_cluster_state_existing_unless_it_has_lost_its_data() {
    use ClusterState::{Existing, New};
    let with =
        |state, address| Settings { cluster_state: Some(state), ..settings(address, &[A, B, C]) };
    for states in [[New, New, Existing], [New, Existing, Existing], [Existing, Existing, New]] {
        let mut net = Net::default();
        for ((incarnation, address), state) in (1..).zip([A, B, C]).zip(states) {
            net.start(with(state, address), incarnation);
            net.run(LONG);
        }
        assert!([A, B, C].iter().all(|address| serves(&mut net, address)), "{states:?}");

        net.stored.clear();
        for (incarnation, address, state) in [(4, B, New), (5, C, Existing)] {
            net.kill(address);
            net.start(with(state, address), incarnation);
        }
        net.run(LONG);
        assert!(net.stored.is_empty(), "{states:?}");
    }
}
