//! Tests membership changes in a replica: its requests to the Raft core, its identity requests to
//! new servers, and its responses to clients.

use raftwright_core::{NodeId, RequestId};
use raftwright_protocol::{
    Answer, Changed, MemberChange, MemberName, Outcome, Reason, Rejection, Request,
};
use raftwright_replica::replica::{Limits, Origin};

use super::fixture::{Fixture, N1, N2, N3, call, link, space};

/// The ID of a member that is added by the second entry. An ID is the number of initial members
/// plus the entry's index.
const N5: NodeId = NodeId(5);

fn by_id(id: NodeId) -> MemberName {
    MemberName::Id(id)
}

fn by_address(address: &str) -> MemberName {
    MemberName::Address(address.into())
}

fn replace(old: MemberName, new: &str) -> MemberChange {
    MemberChange::Replace { old, new: new.into() }
}

fn update(member: MemberName, address: &str) -> MemberChange {
    MemberChange::Update { member, address: address.into() }
}

impl Fixture {
    fn change(&mut self, name: u128, change: MemberChange) -> Origin {
        self.ask(Request::Change { request: RequestId(name), change })
    }

    /// Returns the number and the address of the replica's identity request, if it made one.
    fn meets(&self) -> Option<(u64, String)> {
        self.find(|ready| ready.identity_requests.first().cloned())
    }

    /// Responds to the pending identity request with the given incarnation (data directory ID).
    fn meet(&mut self, address: &str, incarnation: u128) {
        let (request, asked) = self.meets().expect("a request to identify a server");
        assert_eq!(asked, address);
        self.step(vec![call(move |replica, now| {
            replica.continue_change(now, request, Ok(incarnation));
        })]);
    }

    /// Lets the `confirming` members acknowledge all entries until the change completes, and
    /// returns its response.
    fn ends(&mut self, origin: Origin, confirming: &[NodeId]) -> Answer {
        for _ in 0..8 {
            self.persisted();
            if let Some(answer) = self.answer(origin) {
                return answer;
            }
            for peer in confirming {
                let last = self.replica.raft().last_log_id().index.0;
                self.matched(*peer, last);
                if let Some(answer) = self.answer(origin) {
                    return answer;
                }
            }
        }
        panic!("the change does not end: {:?}", self.replica.raft().membership());
    }

    fn rejected(&self, origin: Origin, reason: Reason) {
        assert_eq!(self.rejection(origin), Rejection::not_applied(reason));
    }
}

#[test]
fn a_voter_becomes_a_learner_and_a_voter_again() {
    let mut fixture = Fixture::leading();
    let origin = fixture.change(1, MemberChange::Demote(by_id(N3)));
    let address = || String::from(":9993");
    let demoted = Changed::Demoted { id: N3, address: address() };
    assert_eq!(fixture.ends(origin, &[N2]), Answer::Changed(demoted));
    let membership = fixture.replica.raft().membership().clone();
    assert!(membership.members.contains_key(&N3) && !membership.voters.contains(&N3));

    let again = fixture.change(2, MemberChange::Demote(by_address(":9993")));
    let already = Changed::AlreadyLearner { id: N3, address: address() };
    assert_eq!(fixture.answer(again), Some(Answer::Changed(already)));
    let replaced = fixture.change(3, replace(by_id(N3), ":9994"));
    fixture.meet(":9994", 4);
    fixture.rejected(replaced, Reason::NotVoter { address: "n3".into() });

    // n3 is connected, so the replica already has its identity.
    let origin = fixture.change(4, MemberChange::Add(address()));
    assert_eq!(fixture.meets(), None);
    let added = Changed::Added { id: N3, address: address() };
    assert_eq!(fixture.ends(origin, &[N2, N3]), Answer::Changed(added));
}

#[test]
fn a_wiped_member_is_replaced_at_its_address() {
    let mut fixture = Fixture::leading();
    let origin = fixture.change(1, replace(by_address(":9993"), ":9993"));
    fixture.meet(":9993", 33);
    fixture.step(vec![link(N5, true)]);
    // A second request for the same change waits for the same result, and causes no identity
    // request.
    let other = fixture.change(2, replace(by_id(N3), ":9993"));
    assert_eq!((fixture.meets(), fixture.answer(other)), (None, None));
    // The address still refers to the member that is being replaced.
    let removal = fixture.change(3, MemberChange::Remove(by_address(":9993")));
    fixture.rejected(removal, Reason::ChangeInProgress);

    let replaced = Answer::Changed(Changed::Replaced {
        id: N5,
        address: ":9993".into(),
        old: N3,
        old_address: ":9993".into(),
    });
    assert_eq!(fixture.ends(origin, &[N2, N5]), replaced);
    assert_eq!(fixture.answer(other), Some(replaced.clone()));
    let membership = fixture.replica.raft().membership();
    assert_eq!(membership.voters, [N1, N2, N5].into());
    assert!(!membership.members.contains_key(&N3));
    // A retry gets the original response.
    let repeated = fixture.change(1, replace(by_address(":9993"), ":9993"));
    assert_eq!((fixture.meets(), fixture.answer(repeated)), (None, Some(replaced)));
}

#[test]
fn only_a_learner_or_a_new_server_replaces_a_member() {
    let mut fixture = Fixture::leading();
    let origin = fixture.change(1, replace(by_id(N3), ":9992"));
    fixture.rejected(origin, Reason::AddressTaken { address: ":9992".into() });
    let origin = fixture.change(2, replace(by_id(N5), ":9994"));
    fixture.rejected(origin, Reason::NotMember { address: "n5".into() });
    let origin = fixture.change(3, replace(by_id(N3), "elsewhere:9994"));
    fixture.rejected(origin, Reason::HostlessCluster { address: "elsewhere:9994".into() });

    fixture.matched(N3, 1);
    let origin = fixture.change(4, MemberChange::Demote(by_id(N2)));
    fixture.ends(origin, &[N2, N3]);
    let origin = fixture.change(5, replace(by_id(N3), ":9992"));
    let answer = fixture.ends(origin, &[N2, N3]);
    assert!(matches!(answer, Answer::Changed(Changed::Replaced { id: N2, old: N3, .. })));
}

#[test]
fn a_member_can_only_move_to_a_free_address() {
    let mut fixture = Fixture::leading();
    let origin = fixture.change(1, update(by_id(N3), ":9992"));
    fixture.rejected(origin, Reason::AddressTaken { address: ":9992".into() });
    for address in ["9995", "elsewhere:9995"] {
        let origin = fixture.change(2, update(by_id(N3), address));
        assert_eq!(fixture.rejection(origin).outcome, Outcome::NotApplied);
    }
    let origin = fixture.change(3, update(by_address(":9993"), ":9995"));
    let updated = Changed::Updated { id: N3, address: ":9995".into() };
    assert_eq!(fixture.ends(origin, &[N2]), Answer::Changed(updated));
    assert_eq!(fixture.replica.address_of(N3), Some(":9995"));
    let again = fixture.change(4, update(by_id(N3), ":9995"));
    let already = Changed::AlreadyMember { id: N3, address: ":9995".into() };
    assert_eq!(fixture.answer(again), Some(Answer::Changed(already)));
}

#[test]
fn a_new_server_at_the_address_of_a_silent_member_is_identified_first() {
    let mut fixture = Fixture::leading();
    fixture.step(vec![link(N3, false)]);
    let new = fixture.change(1, MemberChange::Add(":9993".into()));
    fixture.meet(":9993", 33);
    fixture.rejected(new, Reason::AddressTaken { address: ":9993".into() });

    let same = fixture.change(2, MemberChange::Add(":9993".into()));
    let (request, _) = fixture.meets().expect("the server is identified again");
    let gone = Reason::Unreachable { address: ":9993".into(), error: "nobody".into() };
    fixture.step(vec![call(move |replica, now| replica.continue_change(now, request, Err(gone)))]);
    let already = Changed::AlreadyMember { id: N3, address: ":9993".into() };
    assert_eq!(fixture.answer(same), Some(Answer::Changed(already)));
}

#[test]
fn the_last_voter_cannot_be_removed() {
    let mut fixture = Fixture::leading();
    for (name, id, confirming) in [(1, N3, [N2]), (2, N2, [N2])] {
        let origin = fixture.change(name, MemberChange::Demote(by_id(id)));
        fixture.ends(origin, &confirming);
    }
    for change in [MemberChange::Demote(by_id(N1)), MemberChange::Remove(by_id(N1))] {
        let origin = fixture.change(3, change);
        fixture.rejected(origin, Reason::LastMember);
    }
}

#[test]
fn a_removal_needs_a_quorum_with_disk_space() {
    // `little` is enough for a membership change, but not for commands.
    let (little, enough) = (Limits::default().reserved_log_bytes, 1 << 30);
    for (own, n2, n3, removed, down) in [
        (enough, enough, 0, N2, vec![":9993"]),
        (enough, enough, little, N2, vec![":9993"]),
        (enough, enough, little, N1, vec![":9993"]),
        (little, enough, enough, N2, vec![":9991"]),
        (little, little, 0, N2, vec![":9993"]),
        (enough, 0, 0, N3, vec![":9992", ":9993"]),
        (enough, enough, 0, N3, vec![]),
        (enough, little, little, N3, vec![]),
        (little, little, little, N3, vec![]),
    ] {
        let mut fixture = Fixture::leading();
        fixture.session();
        // A new leader would ask the client to retry.
        fixture.now += 10_000;
        fixture.peers_have(n2, n3);
        fixture.step(vec![space(own)]);
        let origin = fixture.change(1, MemberChange::Remove(by_id(removed)));
        assert_eq!(fixture.replica.raft().membership().is_joint(), down.is_empty());
        if !down.is_empty() {
            let down = down.into_iter().map(String::from).collect();
            fixture.rejected(origin, Reason::NoNewQuorum { down });
        }
    }
}
