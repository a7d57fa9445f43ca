//! Tests a server's decisions without sockets: connection attempts and backoff, joining a cluster,
//! removal, and disk space.

mod backup;
mod clusters;
mod init;
mod invitations;
mod member_data;
pub mod net;
mod peers;
mod repair;
mod restore;
mod startup;
mod turns;
mod verification;

use std::io::ErrorKind;

use raftwright_core::{Index, NodeId, Time};
use raftwright_log::{InitialMember, MemberIdentity, NodeState, PeerBoot, Space};
use raftwright_protocol::hello::{
    ExpectedIdentity, Hello, HelloReason, HelloRejected, PeerIdentity, Protocols, Role, Welcome,
};
use raftwright_protocol::wire::{Admit, Frame};
use raftwright_protocol::{Answer, MembershipState, Outcome, Reason, Request};
use raftwright_replica::replica::Origin;
use raftwright_replica::server::{
    Action, ConnectionId, DialId, Dismissal, End, Joining, LOCAL, Next, NoConnection, NoHooks,
    Server, WriteStatus,
};

use net::{
    NO_KEY, ROOM, T, decoded, joining, member, member_that_knows, no_segment, settings, take,
};

const GUEST: ConnectionId = ConnectionId(1);

/// The addresses of the members of a cluster.
const LIST: [&str; 3] = [":1", ":2", ":3"];

fn dials(actions: &[Action]) -> Vec<DialId> {
    let dial = |action: &Action| match action {
        Action::Dial { dial, .. } => Some(*dial),
        _ => None,
    };
    actions.iter().filter_map(dial).collect()
}

/// Returns an initial member of a two-member cluster, and its first attempt to connect to the other
/// member.
fn initial_member() -> (Server, DialId) {
    let mut server = joining(&settings(":1", &[":1", ":2"]), 1, Time(0));
    let first = dials(&take(&mut server));
    let [first] = first[..] else { panic!("{first:?}") };
    (server, first)
}

/// Advances the time until the server's next connection attempt.
fn next_dial(server: &mut Server, now: &mut Time) -> DialId {
    for _ in 0..100 {
        *now = (*now).max(server.next_deadline().expect("a deadline"));
        server.step(*now, &mut NoHooks);
        if let [dial] = dials(&take(server))[..] {
            return dial;
        }
    }
    panic!("no further dial");
}

fn hello(role: Role, from: PeerIdentity) -> Frame {
    let to = ExpectedIdentity::default();
    Frame::Hello(Hello { protocol: Protocols::OURS, role, from, to })
}

fn welcome(incarnation: u128) -> Frame {
    let from = PeerIdentity { incarnation, address: ":2".into(), ..PeerIdentity::default() };
    Frame::Welcome(Welcome {
        protocol: Protocols::OURS.max,
        from,
        membership_state: MembershipState::New,
        has_start: None,
    })
}

/// Connects the second member to `server`, and answers the dial that verifies its address, if any.
fn connect_second_member(server: &mut Server, now: Time, connection: ConnectionId) {
    let members = &server.member().expect("a member").replica().raft().membership().members;
    let id = members.keys().nth(1).copied();
    let Frame::Welcome(mut answer) = welcome(2) else { panic!("a welcome") };
    answer.from = PeerIdentity { cluster: Some(77), id, epoch: 1, ..answer.from };
    connect_peer(server, now, connection, answer);
}

fn connect_peer(server: &mut Server, now: Time, connection: ConnectionId, answer: Welcome) {
    server.handle_inbound_connection(now, connection, NO_KEY);
    server.handle_frames(now, connection, vec![hello(Role::Peer, answer.from.clone())], 0);
    if let [dial] = dials(&take(server))[..] {
        let dialed = ConnectionId(1000);
        server.handle_dial_result(now, dial, Ok((dialed, NO_KEY)));
        server.handle_frames(now, dialed, vec![Frame::Welcome(answer)], 0);
    }
}

fn closes(actions: &[Action], id: ConnectionId) -> bool {
    actions.iter().any(|action| matches!(action, Action::Close(closed) if *closed == id))
}

fn resumes(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Resume(GUEST)))
}

#[test]
fn pauses_between_dials_grow_up_to_a_bound() {
    let (mut server, mut dial) = initial_member();
    let mut now = Time(0);
    let mut pauses = Vec::new();
    for _ in 0..8 {
        server.handle_dial_result(now, dial, Err(NoConnection::Refused));
        let before = now;
        dial = next_dial(&mut server, &mut now);
        pauses.push(now - before);
    }
    for (pause, middle) in pauses.iter().zip([50, 100, 200, 400, 800, 1000, 1000, 1000]) {
        let bounds = middle * 3 / 4..middle * 5 / 4;
        assert!(bounds.contains(pause), "{pause} is not in {bounds:?}: {pauses:?}");
    }
}

#[test]
fn members_that_fail_together_do_not_dial_in_step() {
    let pause = |seed| {
        let state = NodeState::New { incarnation: 1 };
        let joining = Joining::new(settings(":1", &[":1", ":2"]), &state, seed, Time(0));
        let mut server = Server::Joining(Box::new(joining));
        let dial = dials(&take(&mut server))[0];
        server.handle_dial_result(Time(0), dial, Err(NoConnection::Refused));
        server.next_deadline()
    };
    assert_ne!(pause(1), pause(2));
}

#[test]
fn a_dial_without_a_welcome_is_given_up() {
    let (mut server, dial) = initial_member();
    let mut now = Time(0);
    let actions = loop {
        now = server.next_deadline().expect("the deadline of the dial").max(now);
        server.step(now, &mut NoHooks);
        let actions = take(&mut server);
        if actions.iter().any(|action| matches!(action, Action::CancelDial(of) if *of == dial)) {
            break actions;
        }
        assert!(now < Time(30_000), "{actions:?}");
    };
    assert_eq!(now, Time(30_000));
    assert!(format!("{actions:?}").contains("cannot reach"), "{actions:?}");
    assert_eq!(dials(&actions), []);
    // The abandoned attempt succeeds after all, but the connection is no longer needed.
    server.handle_dial_result(now + 1, dial, Ok((GUEST, NO_KEY)));
    assert!(closes(&take(&mut server), GUEST));
    let dial = next_dial(&mut server, &mut now);
    server.handle_dial_result(now, dial, Ok((ConnectionId(2), NO_KEY)));
    server.step(now + 2 * T, &mut NoHooks);
    assert!(closes(&take(&mut server), ConnectionId(2)));
}

#[test]
fn a_connection_without_a_hello_is_closed() {
    let (mut server, _) = initial_member();
    let client = ConnectionId(2);
    server.handle_inbound_connection(Time(0), GUEST, NO_KEY);
    server.handle_inbound_connection(Time(0), client, NO_KEY);
    server.handle_frames(Time(1), client, vec![hello(Role::Client, PeerIdentity::default())], 0);
    take(&mut server);
    server.step(Time(5 * T - 1), &mut NoHooks);
    assert!(!closes(&take(&mut server), GUEST));
    server.step(Time(6 * T), &mut NoHooks);
    let actions = take(&mut server);
    assert!(closes(&actions, GUEST), "{actions:?}");
    assert!(!closes(&actions, client), "{actions:?}");
}

#[test]
fn requests_are_not_read_from_a_client_that_reads_no_answers() {
    let (mut server, _) = initial_member();
    server.handle_inbound_connection(Time(0), GUEST, NO_KEY);
    server.handle_frames(Time(0), GUEST, vec![hello(Role::Client, PeerIdentity::default())], 0);
    assert!(resumes(&take(&mut server)));
    server.handle_write_status(Time(0), GUEST, WriteStatus { waiting: 256 * 1024, sent: None });
    let ask = Frame::Request { id: 1, request: Request::Members };
    server.handle_frames(Time(1), GUEST, vec![ask], 0);
    assert!(!resumes(&take(&mut server)));
    server.handle_write_status(Time(2), GUEST, WriteStatus { waiting: 256 * 1024 - 1, sent: None });
    assert!(resumes(&take(&mut server)));
}

#[test]
fn a_cluster_of_one_member_is_stored_before_it_starts() {
    let mut server = joining(&settings(":1", &[":1"]), 1, Time(0));
    let actions = take(&mut server);
    let [Action::Store(NodeState::Member(me))] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!((me.id, me.incarnation), (NodeId(1), 1));
    assert_eq!(server.take_end(), Some(End::Member));
}

#[test]
fn a_server_that_sees_a_different_member_list_warns_and_keeps_waiting() {
    let (mut server, dial) = initial_member();
    server.handle_dial_result(Time(0), dial, Ok((GUEST, NO_KEY)));
    server.handle_frames(Time(0), GUEST, vec![welcome(2)], 0);
    take(&mut server);
    let theirs = settings(":2", &[":2", ":1", ":3"]);
    let mut other = joining(&theirs, 2, Time(0));
    other.handle_inbound_connection(Time(0), GUEST, NO_KEY);
    let from = PeerIdentity { incarnation: 1, address: ":1".into(), ..PeerIdentity::default() };
    other.handle_frames(Time(0), GUEST, vec![hello(Role::InitialMember, from)], 0);
    for action in take(&mut other) {
        if let Action::Push { frame, .. } = action
            && let Frame::Bootstrap(report) = decoded(frame)
        {
            server.handle_frames(Time(1), GUEST, vec![Frame::Bootstrap(report)], 0);
        }
    }
    server.step(Time(10 * T), &mut NoHooks);
    let actions = format!("{:?}", take(&mut server));
    assert!(actions.contains("the lists of initial members differ"), "{actions}");
    assert_eq!(server.take_end(), None);
}

/// Returns the identity of member 1 in a cluster with the given addresses.
fn identity(addresses: &[&str]) -> MemberIdentity {
    let initial_member = |(place, address): (usize, &&str)| InitialMember {
        address: (*address).to_owned(),
        incarnation: place as u128 + 1,
    };
    MemberIdentity {
        incarnation: 1,
        cluster: 77,
        id: NodeId(1),
        address: addresses[0].into(),
        initial_members: addresses.iter().enumerate().map(initial_member).collect(),
        lineage: Default::default(),
    }
}

/// Returns a server that was removed at index 9, with a connection from a leader that will add it
/// again.
fn readmitted() -> Server {
    let state = NodeState::Removed(identity(&[":1", ":2"]), Index(9));
    let mut joining = Joining::new(settings(":1", &[]), &state, 7, Time(0));
    joining.handle_inbound_connection(Time(0), GUEST, NO_KEY);
    let from = PeerIdentity { cluster: Some(77), incarnation: 2, ..PeerIdentity::default() };
    joining.handle_frames(Time(0), GUEST, vec![hello(Role::Admission, from)]);
    Server::Joining(Box::new(joining))
}

fn admit(at: u64) -> Frame {
    let initial_members = Vec::new();
    let (cluster, id, incarnation, address) = (77, NodeId(2 + at), 1, ":1".to_owned());
    Frame::Admit(Admit {
        cluster,
        id,
        incarnation,
        address,
        initial_members,
        at: Index(at),
        lineage: Default::default(),
    })
}

#[test]
fn a_removed_server_ignores_an_older_admission() {
    let mut server = readmitted();
    server.handle_frames(Time(1), GUEST, vec![admit(8)], 0);
    take(&mut server);
    assert_eq!(server.take_end(), None);
    // Index 9 is accepted, because a single configuration can both remove the former ID and add the
    // new one.
    server.handle_frames(Time(2), GUEST, vec![admit(9)], 0);
    assert_eq!(server.take_end(), None, "the change of identity is not stored yet");
    let stores = |action: &Action| matches!(action, Action::Store(_));
    assert!(take(&mut server).iter().any(stores));
    assert_eq!(server.take_end(), Some(End::Member));
}

/// All other members may restart while one member is down. They must still reject a copy of that
/// member's data directory.
#[test]
fn the_last_start_of_an_absent_member_is_remembered() {
    let away = PeerBoot { id: NodeId(3), incarnation: 3, epoch: 5, nonce: 9 };
    let mut server = member_that_knows(&settings(":1", &[]), identity(&LIST), Time(0), vec![away]);
    take(&mut server);
    connect_second_member(&mut server, Time(0), GUEST);
    let table = |action: Action| match action {
        Action::Write { write, .. } => write.peers,
        _ => None,
    };
    let table = take(&mut server).into_iter().filter_map(table).next_back().expect("a table");
    assert!(table.contains(&away), "{table:?}");
}

/// Returns a rejection from member `id`. The reason says that either member 1 or member `id` itself
/// was removed.
fn rejection(id: u64, reason: HelloReason) -> Frame {
    let party = |id: u64| PeerIdentity {
        cluster: Some(77),
        id: Some(NodeId(id)),
        incarnation: id.into(),
        address: format!(":{id}"),
        ..PeerIdentity::default()
    };
    let rejected = HelloRejected { reason, rejecter: party(id), rejected: party(1) };
    Frame::Rejected(Box::new(rejected))
}

/// Lets member 1 of a five-member cluster connect to its peers, which respond with the given
/// rejections. Returns why the server stops, if it does.
fn removed_by(answers: &[(u64, HelloReason)]) -> Option<End> {
    let list = [":1", ":2", ":3", ":4", ":5"];
    let mut server = member(&settings(":1", &[]), identity(&list), Time(0));
    let dials = dials(&take(&mut server));
    for (id, reason) in answers {
        let connection = ConnectionId(10 + id);
        server.handle_dial_result(Time(0), dials[*id as usize - 2], Ok((connection, NO_KEY)));
        server.handle_frames(Time(0), connection, vec![rejection(*id, reason.clone())], 0);
    }
    server.step(Time(0), &mut NoHooks);
    take(&mut server);
    server.take_end()
}

#[test]
fn one_peer_is_enough_to_report_a_removal() {
    let removed = HelloReason::Removed { at: Index(9) };
    assert_eq!(removed_by(&[(2, removed)]), Some(End::Removed(Index(9))));
    // Members that were removed themselves cannot know.
    let left = HelloReason::AcceptorRemoved { at: Index(1) };
    assert_eq!(removed_by(&[(2, left.clone()), (3, left.clone()), (5, left)]), None);
}

#[test]
fn a_removal_that_an_unknown_server_reports_is_obeyed_but_not_recorded() {
    let mut server = member(&settings(":1", &[]), identity(&LIST), Time(0));
    let dial = dials(&take(&mut server))[0];
    server.handle_dial_result(Time(0), dial, Ok((GUEST, NO_KEY)));
    server.handle_frames(
        Time(0),
        GUEST,
        vec![rejection(8, HelloReason::Removed { at: Index(9) })],
        0,
    );
    server.step(Time(0), &mut NoHooks);
    take(&mut server);
    assert_eq!(server.take_end(), Some(End::Dismissed(Dismissal::Removed { at: Index(9) })));
}

#[test]
fn a_sole_voter_is_dismissed_only_by_an_unknown_member_that_has_the_log() {
    for (recorded_at, yields) in [(Index(0), false), (Index(8), true)] {
        let mut server = member(&settings(":1", &[]), identity(&[":1"]), Time(0));
        let Frame::Welcome(mut answer) = welcome(2) else { panic!("a welcome") };
        let (cluster, id) = (Some(77), Some(NodeId(9)));
        answer.from = PeerIdentity { cluster, id, epoch: 1, recorded_at, ..answer.from };
        connect_peer(&mut server, Time(0), GUEST, answer);
        take(&mut server);
        let end = server.take_end();
        assert_eq!(
            matches!(end, Some(End::Dismissed(Dismissal::Outgrown { .. }))),
            yields,
            "{end:?}"
        );
    }
}

#[test]
fn incoming_connections_cannot_remove_a_member() {
    let mut server = member(&settings(":1", &[]), identity(&LIST), Time(0));
    for (id, role) in [(2, Role::Admission), (3, Role::InitialMember)] {
        let guest = ConnectionId(20 + id);
        server.handle_inbound_connection(Time(0), guest, NO_KEY);
        let from = PeerIdentity { incarnation: 99, ..PeerIdentity::default() };
        let removed = rejection(id, HelloReason::Removed { at: Index(1 << 40) });
        server.handle_frames(Time(0), guest, vec![hello(role, from), removed], 0);
    }
    server.step(Time(0), &mut NoHooks);
    take(&mut server);
    assert_eq!(server.take_end(), None);
}

#[test]
fn a_server_is_added_only_to_the_cluster_that_it_was_started_with() {
    for (cluster, is_added) in [(77, true), (78, false)] {
        let mut waiting = joining(&settings(":9", &[":1", ":2"]), 1, Time(0));
        let dial = dials(&take(&mut waiting))[0];
        waiting.handle_dial_result(Time(0), dial, Ok((ConnectionId(5), NO_KEY)));
        let from = PeerIdentity { cluster: Some(77), incarnation: 2, ..PeerIdentity::default() };
        let Frame::Welcome(welcome) = welcome(2) else { panic!("a welcome") };
        let welcome = Welcome { from, ..welcome };
        waiting.handle_frames(Time(0), ConnectionId(5), vec![Frame::Welcome(welcome)], 0);
        waiting.handle_inbound_connection(Time(0), GUEST, NO_KEY);
        let Frame::Admit(admission) = admit(9) else { panic!("an admission") };
        let admission = Frame::Admit(Admit { cluster, ..admission });
        let leader =
            PeerIdentity { cluster: Some(cluster), incarnation: 3, ..PeerIdentity::default() };
        waiting.handle_frames(Time(0), GUEST, vec![hello(Role::Admission, leader), admission], 0);
        take(&mut waiting);
        assert_eq!(waiting.take_end(), is_added.then_some(End::Member));
    }
}

#[test]
fn a_failed_segment_counts_as_a_full_disk_only_without_space() {
    let settings = settings(":1", &[]);
    let mut server = member(&settings, identity(&[":1"]), Time(0));
    take(&mut server);
    let disk = 1 << 40;
    let own = server.member_mut().expect("a member");
    own.handle_free_space(Time(0), Space::Bytes(disk));
    let wanted = raftwright_replica::server::LogSpace { segment_wanted: true, ..ROOM };
    let all = ROOM.spare_bytes + disk;
    for (result, room, free) in [
        (Err(no_segment(ErrorKind::Other)), wanted, all),
        (Err(no_segment(ErrorKind::StorageFull)), wanted, ROOM.spare_bytes),
        (Ok(()), ROOM, all),
        // The log has recycled old segments in the meantime, so it no longer needs a new one.
        (Err(no_segment(ErrorKind::StorageFull)), ROOM, all),
    ] {
        own.handle_segment_made(Time(1), result, room);
        assert_eq!(own.replica().free_log_bytes(), free);
    }
}

#[test]
fn a_segment_that_could_not_be_made_is_tried_again_from_time_to_time() {
    let settings = settings(":1", &[]);
    let mut server = member(&settings, identity(&[":1"]), Time(0));
    let wanted = raftwright_replica::server::LogSpace { segment_wanted: true, ..ROOM };
    let own = server.member_mut().expect("a member");
    own.handle_segment_made(Time(0), Err(no_segment(ErrorKind::Other)), wanted);
    take(&mut server);
    let makes = |server: &mut Server| {
        take(server).iter().filter(|action| matches!(action, Action::MakeSegment)).count()
    };
    server.step(Time(999), &mut NoHooks);
    assert_eq!(makes(&mut server), 0);
    server.step(Time(1000), &mut NoHooks);
    assert_eq!(makes(&mut server), 1);
}

#[test]
fn in_process_requests_are_answered() {
    let settings = settings(":1", &[":1", ":2"]);
    let mut server = member(&settings, identity(&[":1", ":2"]), Time(0));
    take(&mut server);
    let origin = Origin { connection: LOCAL, request: 5, ..Origin::default() };
    server.handle_request(origin, Request::Members);
    server.handle_request(Origin { request: 6, ..origin }, Request::STATUS);
    assert!(server.has_work());
    server.step(Time(0), &mut NoHooks);
    let actions = take(&mut server);
    let rejected = actions.iter().find_map(|action| match action {
        Action::Answer { request: 5, reply } => Some(&reply.answer),
        _ => None,
    });
    let Some(Answer::Rejected(rejection)) = rejected else { panic!("{actions:?}") };
    assert_eq!((rejection.outcome, &rejection.reason), (Outcome::NotApplied, &Reason::NoLeader));
    let reported =
        |action: &Action| matches!(action, Action::Report { origin, .. } if origin.request == 6);
    assert!(actions.iter().any(reported), "{actions:?}");
}

#[test]
fn a_member_without_requests_in_progress_stops_at_once() {
    let settings = settings(":1", &[":1", ":2"]);
    let mut server = member(&settings, identity(&[":1", ":2"]), Time(0));
    server.step(Time(0), &mut NoHooks);
    assert_eq!(server.take_end(), None);
    server.stop(Time(1));
    server.step(Time(1), &mut NoHooks);
    take(&mut server);
    assert_eq!(server.take_end(), Some(End::Stopped));
}

/// A server may be added to or removed from a cluster while it is shutting down. It stores the
/// change for its next startup, and then exits.
#[test]
fn a_stopping_server_stores_its_admission_or_removal_and_exits() {
    let mut admitted = readmitted();
    admitted.stop(Time(1));
    admitted.handle_frames(Time(1), GUEST, vec![admit(10)], 0);
    assert!(take(&mut admitted).iter().any(|action| matches!(action, Action::Store(_))));
    assert_eq!(admitted.take_end(), Some(End::Stopped));

    let mut removed = member(&settings(":1", &[":1", ":2"]), identity(&[":1", ":2"]), Time(0));
    removed.stop(Time(1));
    let next = removed.into_next(End::Removed(Index(9)));
    let Next::Stop(Some(state)) = next else { panic!("{next:?}") };
    assert_eq!(*state, NodeState::Removed(identity(&[":1", ":2"]), Index(9)));
}
