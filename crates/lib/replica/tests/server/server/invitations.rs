//! Tests servers that are invited, that is, added to the cluster before they start.

use raftwright_core::{Membership, NodeId, RequestId};
use raftwright_log::NodeState;
use raftwright_protocol::{Answer, Changed, MemberChange, MemberName, Reason, Rejection, Request};
use raftwright_replica::server::{ClusterState, Settings};

use super::init::{A, B, C, LONG, ask, change, grown};
use super::net::{Net, settings};

const D: &str = "d:1";

fn try_change(net: &mut Net, change: MemberChange) -> Answer {
    net.run(100);
    ask(net, B, Request::Change { request: RequestId(net.now.0.into()), change })
}

fn invite(net: &mut Net, is_learner: bool) -> NodeId {
    match try_change(net, MemberChange::Invite { address: D.into(), is_learner }) {
        Answer::Changed(Changed::Demoted { id, .. }) => id,
        other => panic!("{other:?}"),
    }
}

fn start_existing(net: &mut Net, incarnation: u128) {
    let cluster_state = Some(ClusterState::Existing);
    net.start(Settings { cluster_state, ..settings(D, &[A, B, C, D]) }, incarnation);
}

fn members(net: &Net) -> &Membership {
    net.servers[A].member().expect("a member").replica().raft().membership()
}

#[test]
fn an_invited_server_joins_with_the_id_of_its_invitation() {
    let mut net = grown();
    start_existing(&mut net, 4);
    net.run(LONG);
    assert!(!net.stored.contains_key(D), "it is not invited yet");
    let id = invite(&mut net, false);
    net.run(LONG);
    assert!(matches!(&net.stored[D], NodeState::Member(me) if me.id == id));
    assert!(members(&net).is_voter(id));
}

#[test]
fn an_invited_voter_that_catches_up_late_is_promoted_once() {
    let mut net = grown();
    let id = invite(&mut net, false);
    net.lost = Vec::from_iter([A, B, C].map(|from| (from.into(), D.into())));
    start_existing(&mut net, 4);
    net.run(30_000 + LONG);
    assert!(members(&net).stays_learner(id), "the promotion has timed out");
    net.lost.clear();
    net.run(LONG);
    assert!(members(&net).is_voter(id));

    change(&mut net, B, MemberChange::Demote(MemberName::Id(id)));
    net.run(LONG);
    assert!(members(&net).stays_learner(id));
}

#[test]
fn a_learner_has_no_vote_at_any_time_before_its_promotion() {
    let mut net = grown();
    let id = invite(&mut net, true);
    start_existing(&mut net, 4);
    for _ in 0..LONG / 10 {
        net.run(10);
        assert!(members(&net).stays_learner(id) && members(&net).voters.len() == 3);
    }
    let changes = members(&net).outcomes.len();
    assert_eq!(changes, 4, "two voters were added, and the learner took two changes");
    assert_eq!(net.leader(D), net.leader(A));
    change(&mut net, B, MemberChange::Add(D.into()));
    assert!(members(&net).is_voter(id));
}

#[test]
fn an_invitation_is_for_one_data_directory() {
    let mut net = grown();
    let id = invite(&mut net, true);
    start_existing(&mut net, 4);
    net.run(LONG);
    [A, B, C].into_iter().for_each(|other| net.part(D, other));
    net.stored.remove(D);
    start_existing(&mut net, 5);
    net.run(LONG);
    assert!(!net.stored.contains_key(D));
    assert_eq!(members(&net).members[&id].incarnation, 4);
}

#[test]
fn an_invitation_cannot_be_claimed_from_another_address() {
    let mut net = grown();
    let id = invite(&mut net, false);
    start_existing(&mut net, 9);
    let impostor = net.servers.remove(D).expect("a server");
    net.servers.insert("elsewhere:1".into(), impostor);
    net.run(LONG);
    assert!(members(&net).members[&id].is_invited());

    start_existing(&mut net, 4);
    net.run(LONG);
    assert_eq!(members(&net).members[&id].incarnation, 4);
    assert!(members(&net).is_voter(id) && !net.stored.contains_key("elsewhere:1"));
}

#[test]
fn members_do_not_dial_an_invited_address_until_they_are_asked_to() {
    let mut net = grown();
    net.start(settings(D, &[]), 4);
    let id = invite(&mut net, true);
    net.said.clear();
    net.run(LONG);
    assert!(!net.said.iter().any(|kind| kind.eq_ignore_ascii_case("hello")));
    change(&mut net, B, MemberChange::Add(D.into()));
    assert!(members(&net).is_voter(id));
}

#[test]
fn a_server_that_has_not_started_gets_no_vote_and_can_be_removed() {
    let mut net = grown();
    let id = invite(&mut net, false);
    let again = try_change(&mut net, MemberChange::Invite { address: D.into(), is_learner: true });
    assert!(matches!(
        again,
        Answer::Rejected(Rejection { reason: Reason::AddressTaken { .. }, .. })
    ));
    let replace = MemberChange::Replace { old: MemberName::Address(C.into()), new: D.into() };
    for change in [MemberChange::Add(D.into()), replace] {
        let answer = try_change(&mut net, change);
        assert!(matches!(
            answer,
            Answer::Rejected(Rejection { reason: Reason::Unreachable { .. }, .. })
        ));
    }
    change(&mut net, B, MemberChange::Remove(MemberName::Id(id)));
    start_existing(&mut net, 4);
    net.run(LONG);
    assert!(!net.stored.contains_key(D));
}

#[test]
fn a_running_server_is_added_as_a_learner_once() {
    let mut net = grown();
    net.start(settings(D, &[]), 4);
    let added = try_change(&mut net, MemberChange::AddLearner(D.into()));
    let Answer::Changed(Changed::Demoted { id, .. }) = added else { panic!("{added:?}") };
    for _ in 0..LONG / 10 {
        net.run(10);
        assert!(members(&net).stays_learner(id) && members(&net).voters.len() == 3);
    }
    assert_eq!(net.leader(D), net.leader(A));
    // Start a server with the same incarnation (data directory ID) at another address, as if it had
    // never joined.
    net.start(settings("e:1", &[]), 4);
    for address in [D, "e:1"] {
        let again = try_change(&mut net, MemberChange::AddLearner(address.into()));
        let Answer::Rejected(Rejection { reason, .. }) = again else { panic!("{again:?}") };
        assert_eq!(reason, Reason::AddressTaken { address: D.into() });
    }
    change(&mut net, B, MemberChange::Add(D.into()));
    assert!(members(&net).is_voter(id));
}
