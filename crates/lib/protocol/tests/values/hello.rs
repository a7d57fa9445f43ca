//! Tests the handshake: which connections a server accepts, and why it rejects the others.

use std::collections::BTreeMap;

use raftwright_core::{Index, Member, Membership, NodeId};
use raftwright_log::PeerBoot;
use raftwright_protocol::credential::{
    Credential, has_key, incarnation_of_key, incarnation_without_key,
};
use raftwright_protocol::format::FORMAT_NEWEST;
use raftwright_protocol::hello::{
    ExpectedIdentity, HandshakeState, Hello, PeerIdentity, Protocols, Role, Welcome, check_hello,
    check_welcome,
};
use raftwright_protocol::keyring::Keyring;
use raftwright_protocol::rejected::HelloReason;
use raftwright_protocol::{MembershipState, UserId};

const CLUSTER: u128 = 0xc1;

/// The state from which the accepting server decides on a hello. Each test adjusts it.
struct Server {
    keyring: Keyring,
    own: PeerIdentity,
    membership_state: MembershipState,
    membership: Option<Membership>,
    committed: Option<(Index, Membership)>,
    peers: BTreeMap<NodeId, PeerBoot>,
    formats: Protocols,
    starts: Vec<raftwright_log::Boot>,
}

fn party(id: u64) -> PeerIdentity {
    PeerIdentity {
        former_id: None,
        cluster: Some(CLUSTER),
        id: Some(NodeId(id)),
        incarnation: 100 + u128::from(id),
        epoch: 3,
        nonce: 10 + id,
        address: format!(":999{id}"),
        state_machine: "counter".into(),
        ..PeerIdentity::default()
    }
}

fn new_party(id: u64) -> PeerIdentity {
    PeerIdentity { cluster: None, id: None, epoch: 0, ..party(id) }
}

fn membership(ids: &[u64]) -> Membership {
    let member =
        |id: u64| Member { address: format!(":999{id}"), incarnation: 100 + u128::from(id) };
    let mut membership =
        Membership::bootstrap(ids.iter().map(|id| (NodeId(*id), member(*id))).collect());
    membership.initial_members = 3;
    membership
}

/// Returns member 2 of a three-member cluster.
fn server() -> Server {
    let initial_members = membership(&[1, 2, 3]);
    Server {
        own: party(2),
        membership_state: MembershipState::Member,
        membership: Some(initial_members.clone()),
        committed: Some((Index(0), initial_members)),
        peers: BTreeMap::new(),
        formats: Protocols::OURS,
        starts: Vec::new(),
        keyring: Keyring::default(),
    }
}

fn new_server() -> Server {
    Server {
        own: new_party(2),
        membership_state: MembershipState::New,
        membership: None,
        committed: None,
        peers: BTreeMap::new(),
        formats: Protocols::OURS,
        starts: Vec::new(),
        keyring: Keyring::default(),
    }
}

fn hello(role: Role, from: PeerIdentity) -> Hello {
    let to = ExpectedIdentity { address: ":9992".into(), ..ExpectedIdentity::default() };
    Hello { protocol: Protocols::OURS, role, from, to }
}

impl Server {
    fn knowledge(&self) -> HandshakeState<'_> {
        HandshakeState {
            keyring: &self.keyring,
            own: &self.own,
            membership_state: self.membership_state,
            membership: self.membership.as_ref(),
            committed: self.committed.as_ref().map(|(at, membership)| (*at, membership)),
            peers: &self.peers,
            starts: &self.starts,
            formats: self.formats,
        }
    }

    fn judge(&self, hello: &Hello) -> Result<(), HelloReason> {
        check_hello(&self.knowledge(), Credential::default(), hello)
            .map(|_| ())
            .map_err(|rejected| rejected.reason)
    }

    fn text(&self, hello: &Hello) -> String {
        check_hello(&self.knowledge(), Credential::default(), hello)
            .expect_err("a refusal")
            .to_string()
    }
}

#[test]
fn a_member_is_accepted() {
    let welcome =
        check_hello(&server().knowledge(), Credential::default(), &hello(Role::Peer, party(1)))
            .expect("welcome");
    let expected = Welcome {
        protocol: FORMAT_NEWEST,
        from: party(2),
        membership_state: MembershipState::Member,
        has_start: None,
    };
    assert_eq!(welcome, expected);
}

#[test]
fn the_newest_common_protocol_version_is_used() {
    let range = |min, max| Protocols { min, max };
    assert_eq!(range(1, 3).newest_common(range(2, 5)), Some(3));
    assert_eq!(range(1, 3).newest_common(range(3, 3)), Some(3));
    assert_eq!(range(1, 3).newest_common(range(4, 5)), None);
    let theirs = range(FORMAT_NEWEST + 1, FORMAT_NEWEST + 2);
    let unknown_peer = Hello { protocol: theirs, ..hello(Role::Peer, party(1)) };
    let ours = Protocols::OURS;
    assert_eq!(server().judge(&unknown_peer), Err(HelloReason::Unsupported { ours, theirs }));
    assert_eq!(
        server().text(&unknown_peer),
        ":9992 (n2) rejected :9991 (n1): it supports protocol version 6 to 7, but :9992 (n2) \
         supports 4 to 5"
    );
}

#[test]
fn a_hello_that_offers_no_version_is_rejected() {
    for role in [Role::Peer, Role::Client, Role::InitialMember, Role::Admission, Role::Snapshot] {
        let empty = Hello { protocol: Protocols { min: 0, max: 0 }, ..hello(role, party(1)) };
        let text = server().text(&empty);
        assert!(text.contains("it supports protocol version 0"), "{role:?}: {text}");
    }
}

#[test]
fn an_upgraded_cluster_rejects_members_with_an_older_version() {
    let next = FORMAT_NEWEST + 1;
    let upgraded = Server { formats: Protocols { min: next, max: next }, ..server() };
    let older = Protocols::OURS;
    let hello = |role| Hello { protocol: older, ..hello(role, party(1)) };
    for role in [Role::Peer, Role::Snapshot, Role::Admission] {
        let rejected = HelloReason::Unsupported { ours: upgraded.formats, theirs: older };
        assert_eq!(upgraded.judge(&hello(role)), Err(rejected), "{role:?}");
        assert_eq!(server().judge(&hello(role)), Ok(()), "{role:?}");
    }
    // Clients and initial members may use an older version.
    assert_eq!(upgraded.judge(&hello(Role::Client)), Ok(()));
    assert_eq!(upgraded.judge(&hello(Role::InitialMember)), Ok(()));
}

#[test]
fn an_older_release_is_a_peer_only_after_a_finished_upgrade_to_the_previous_one() {
    let since = |min| Protocols { min, max: FORMAT_NEWEST };
    let judge = |ours, role, protocol| {
        Server { formats: since(ours), ..server() }
            .judge(&Hello { protocol, ..hello(role, party(1)) })
    };
    for role in [Role::Peer, Role::Snapshot] {
        for theirs in [Protocols { min: 3, max: 3 }, Protocols { min: 3, max: 4 }] {
            let verdict = judge(3, role, theirs);
            let Err(HelloReason::Invalid(why)) = verdict else { panic!("{verdict:?}") };
            assert!(why.contains("finish-upgrade") && why.contains("restart all members"), "{why}");
        }
        assert_eq!(judge(3, role, since(3).versions_for_role(role)), Ok(()), "this release");
        assert_eq!(judge(4, role, Protocols { min: 3, max: 4 }), Ok(()), "a member that lags");
        let verdict = judge(4, role, Protocols { min: 3, max: 3 });
        assert!(matches!(&verdict, Err(HelloReason::Invalid(why)) if why.contains("restart it")));
    }
    assert_eq!(judge(4, Role::Client, Protocols { min: 3, max: 3 }), Ok(()), "an old client");
    for role in [Role::Client, Role::Admission] {
        assert_eq!(judge(3, role, Protocols { min: 3, max: 4 }), Ok(()), "{role:?}");
    }
}

#[test]
fn servers_of_other_clusters_are_rejected() {
    for role in [Role::Peer, Role::Client, Role::InitialMember, Role::Admission] {
        let other = PeerIdentity { cluster: Some(0xc2), ..party(1) };
        assert_eq!(server().judge(&hello(role, other)), Err(HelloReason::WrongCluster));
    }
    let nowhere = PeerIdentity { cluster: None, ..party(1) };
    assert_eq!(server().judge(&hello(Role::Peer, nowhere)), Err(HelloReason::WrongCluster));
    assert_eq!(server().judge(&hello(Role::Client, PeerIdentity::default())), Ok(()));
}

#[test]
fn a_server_rejects_a_hello_for_another_server() {
    for to in [
        ExpectedIdentity { id: Some(NodeId(3)), ..ExpectedIdentity::default() },
        ExpectedIdentity { incarnation: Some(9), ..ExpectedIdentity::default() },
    ] {
        let lost = Hello { to: to.clone(), ..hello(Role::Peer, party(1)) };
        assert_eq!(server().judge(&lost), Err(HelloReason::WrongNode { believed: to }));
    }
    let address =
        ExpectedIdentity { address: "by.another.name:9992".into(), ..ExpectedIdentity::default() };
    let found = Hello { to: address, ..hello(Role::Peer, party(1)) };
    assert_eq!(server().judge(&found), Ok(()), "several addresses may refer to the same server");
}

#[test]
fn a_connection_to_self_is_distinguished_from_one_to_a_copy() {
    assert_eq!(server().judge(&hello(Role::Peer, party(2))), Err(HelloReason::Itself));
    let copy = PeerIdentity { nonce: 99, ..party(2) };
    let duplicate = HelloReason::Invalid("they run on copies of one data directory".into());
    assert_eq!(server().judge(&hello(Role::Peer, copy)), Err(duplicate));
    let reference_model = PeerIdentity { incarnation: 7, ..party(2) };
    let mismatch = HelloReason::IncarnationMismatch { known: 102 };
    assert_eq!(server().judge(&hello(Role::Peer, reference_model)), Err(mismatch));
}

#[test]
fn a_new_server_accepts_only_initial_members_clients_and_admissions() {
    let server = new_server();
    assert_eq!(server.judge(&hello(Role::Peer, party(1))), Err(HelloReason::New));
    assert_eq!(server.judge(&hello(Role::InitialMember, new_party(1))), Ok(()));
    assert_eq!(server.judge(&hello(Role::Admission, party(1))), Ok(()));
    assert_eq!(server.judge(&hello(Role::Client, PeerIdentity::default())), Ok(()));
}

#[test]
fn a_member_accepts_late_initial_members() {
    assert_eq!(server().judge(&hello(Role::InitialMember, new_party(1))), Ok(()));
}

#[test]
fn a_removed_server_accepts_only_clients_and_admissions() {
    let at = Index(7);
    let server = Server { membership_state: MembershipState::Removed { at }, ..server() };
    let rejected = Err(HelloReason::AcceptorRemoved { at });
    assert_eq!(server.judge(&hello(Role::Peer, party(1))), rejected);
    assert_eq!(server.judge(&hello(Role::InitialMember, new_party(1))), rejected);
    assert_eq!(server.judge(&hello(Role::Admission, party(1))), Ok(()));
    assert_eq!(server.judge(&hello(Role::Client, PeerIdentity::default())), Ok(()));
}

#[test]
fn a_member_is_removed_if_a_newer_committed_final_configuration_lacks_it() {
    let mut server = server();
    let gone = hello(Role::Peer, party(3));
    server.membership = Some(membership(&[1, 2]));
    assert_eq!(server.judge(&gone), Ok(()), "the configuration is not committed");
    let mut joint = membership(&[1, 2]);
    joint.old_voters = Some([NodeId(1)].into());
    server.committed = Some((Index(7), joint));
    assert_eq!(server.judge(&gone), Ok(()), "the configuration is not final");
    server.committed = Some((Index(7), membership(&[1, 2])));
    assert_eq!(server.judge(&gone), Err(HelloReason::Removed { at: Index(7) }));
    assert_eq!(
        server.text(&gone),
        ":9992 (n2) rejected :9993 (n3): it was removed from the cluster at index 7"
    );
}

#[test]
fn an_unknown_id_is_accepted() {
    // The cluster began with 3 members, so ID 11 was assigned at index 8. A lagging member does not
    // know this ID yet.
    let mut server = server();
    let candidate = hello(Role::Peer, party(11));
    assert_eq!(server.judge(&candidate), Ok(()));
    server.committed = Some((Index(7), membership(&[1, 2, 3])));
    assert_eq!(server.judge(&candidate), Ok(()), "the configuration is older than the id");
    server.committed = Some((Index(8), membership(&[1, 2, 3])));
    assert_eq!(server.judge(&candidate), Err(HelloReason::Removed { at: Index(8) }));
}

#[test]
fn an_id_belongs_to_one_data_directory() {
    let wiped = PeerIdentity { incarnation: 7, ..party(1) };
    let mismatch = HelloReason::IncarnationMismatch { known: 101 };
    assert_eq!(server().judge(&hello(Role::Peer, wiped)), Err(mismatch));
}

/// Returns a list of startups with the given boot epochs, each with a different nonce.
fn starts(numbers: std::ops::RangeInclusive<u64>) -> Vec<raftwright_log::Boot> {
    numbers.map(|epoch| raftwright_log::Boot { epoch, nonce: 900 + epoch }).collect()
}

#[test]
fn a_peer_that_has_forgotten_a_known_startup_is_rejected_as_rolled_back() {
    let (mut dialler, mut acceptor) = (server(), server());
    let [seen, other] = [903, 7].map(|nonce| raftwright_log::Boot { epoch: 3, nonce });
    dialler
        .peers
        .insert(NodeId(1), PeerBoot { id: NodeId(1), incarnation: 101, epoch: 3, nonce: 903 });
    let to =
        ExpectedIdentity { id: Some(NodeId(1)), start: Some(seen), ..ExpectedIdentity::default() };
    let rejection = ":9992 (n2) rejected :9991 (n1): its data directory was rolled back to a copy \
                     made before startup 3";
    for (epoch, nonce, earlier, is_accepted) in [
        (3, 903, starts(1..=2), true),
        (4, 904, starts(1..=3), true),
        (1000, 1, starts(1..=999), true),
        // An older copy, however often it is started.
        (2, 6, starts(1..=1), false),
        (3, 7, starts(1..=2), false),
        (4, 8, vec![other], false),
        (1000, 1, [vec![other], starts(4..=999)].concat(), false),
        // The acceptor has lost all or part of the record of its startups.
        (1000, 1, Vec::new(), true),
        (1000, 1, starts(5..=999), true),
    ] {
        acceptor.own = PeerIdentity { epoch, nonce, ..party(1) };
        acceptor.starts = earlier;
        for role in [Role::Peer, Role::Snapshot, Role::Admission] {
            let hello = Hello { to: to.clone(), ..hello(role, party(2)) };
            let welcome =
                check_hello(&acceptor.knowledge(), Credential::default(), &hello).expect("welcome");
            let checked = check_welcome(&dialler.knowledge(), &hello, &welcome);
            let expected = if is_accepted { Ok(()) } else { Err(rejection.to_owned()) };
            assert_eq!(checked.map_err(|it| it.to_string()), expected, "{role:?} at {epoch}");
        }
    }
}

#[test]
fn contradictory_identities_are_rejected() {
    for from in [PeerIdentity { id: None, ..party(1) }, PeerIdentity { epoch: 0, ..party(1) }] {
        let verdict = server().judge(&hello(Role::Peer, from));
        assert!(matches!(verdict, Err(HelloReason::Invalid(_))), "{verdict:?}");
    }
}

#[test]
fn the_dialling_server_checks_the_welcome() {
    let server = server();
    let address = ":9991".into();
    let to = ExpectedIdentity { id: Some(NodeId(1)), incarnation: Some(101), address, start: None };
    let hello = Hello { to: to.clone(), ..hello(Role::Peer, party(2)) };
    let answer = |from| {
        let welcome = Welcome {
            protocol: FORMAT_NEWEST,
            from,
            membership_state: MembershipState::Member,
            has_start: None,
        };
        check_welcome(&server.knowledge(), &hello, &welcome).map_err(|rejected| rejected.reason)
    };
    assert_eq!(answer(party(1)), Ok(()));
    assert_eq!(answer(party(3)), Err(HelloReason::WrongNode { believed: to }));
    let other = PeerIdentity { cluster: None, ..party(1) };
    assert_eq!(answer(other), Err(HelloReason::WrongCluster));
    let welcome = Welcome {
        protocol: 9,
        from: party(1),
        membership_state: MembershipState::Member,
        has_start: None,
    };
    let rejected =
        check_welcome(&server.knowledge(), &hello, &welcome).expect_err("another protocol version");
    assert!(matches!(rejected.reason, HelloReason::Unsupported { .. }));
}

#[test]
fn a_removal_notice_from_another_cluster_is_ignored() {
    let mut server = server();
    server.committed = Some((Index(7), membership(&[1, 2])));
    let rejected =
        check_hello(&server.knowledge(), Credential::default(), &hello(Role::Peer, party(3)))
            .expect_err("removed");
    assert_eq!(rejected.removal_index_of(&party(3)), Some(Index(7)));
    assert_eq!(
        rejected.removal_index_of(&party(4)),
        None,
        "a member that is added again has a new id"
    );
    let elsewhere = PeerIdentity { cluster: Some(0xc2), ..party(3) };
    assert_eq!(rejected.removal_index_of(&elsewhere), None);
}

#[test]
fn a_server_must_have_the_key_of_the_directory_that_it_names() {
    let [own, theirs, other] = [1, 2, 3].map(|byte| incarnation_of_key(&[byte; 32]));
    let mut server = server();
    server.own.incarnation = own;
    let peer = PeerIdentity { incarnation: theirs, ..party(5) };
    let judge = |role, key, from: &PeerIdentity| {
        let hello = hello(role, from.clone());
        let checked =
            check_hello(&server.knowledge(), Credential { key, ..Credential::default() }, &hello);
        checked.map(|_| ()).map_err(|rejected| rejected.reason)
    };
    for role in [Role::Peer, Role::Snapshot, Role::InitialMember, Role::Admission] {
        assert_eq!(judge(role, Some(theirs), &peer), Ok(()), "{role:?}");
        for key in [None, Some(other), Some(own)] {
            assert_eq!(judge(role, key, &peer), Err(HelloReason::NoKey), "{role:?}");
        }
    }
    assert_eq!(judge(Role::Client, Some(other), &PeerIdentity::default()), Ok(()));
    assert_eq!(judge(Role::Peer, None, &party(1)), Ok(()), "its directory has no key");
}

#[test]
fn servers_and_clients_of_another_state_machine_are_rejected() {
    for role in [Role::Peer, Role::Client, Role::InitialMember, Role::Admission, Role::Snapshot] {
        let other = PeerIdentity { state_machine: "queue".into(), ..party(1) };
        assert_eq!(server().judge(&hello(role, other)), Err(HelloReason::OtherStateMachine));
    }
    assert!(server().judge(&hello(Role::Client, PeerIdentity::default())).is_ok());
}

#[test]
fn only_the_owner_of_the_key_may_have_its_incarnation() {
    let (own, other) = (incarnation_of_key(&[7; 32]), incarnation_of_key(&[8; 32]));
    assert!(has_key(own) && own != other);
    assert!(Credential::of_key(own).allows(own));
    assert!(!Credential::of_key(other).allows(own));
    assert!(!Credential::default().allows(own));
    assert!(Credential::default().allows(5), "no key belongs to it");
    let plain = incarnation_without_key(u128::MAX);
    assert!(Credential::default().allows(plain));
    let user = Credential { user: UserId::of_number(7), ..Credential::default() };
    assert!(!user.allows(5), "a user with few rights cannot be a server");
}
