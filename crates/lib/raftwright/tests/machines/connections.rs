//! Tests how a node handles its connections, using real sockets.

use std::time::{Duration, Instant};

use raftwright::{FailureClass, PeerTrust, block_on};
use raftwright_core::{Index, LogId, Message, NodeId, RequestVote, Term, VoteResponse};
use raftwright_log::{Kind, NodeState, encode_entry};
use raftwright_protocol::hello::{PeerIdentity, Role};
use raftwright_protocol::rejected::HelloReason;
use raftwright_protocol::wire::{FitnessReport, Frame, PeerContent, PeerMessage};
use raftwright_protocol::{MembershipState, Request};

use crate::support::{Place, Wire, welcome};

#[test]
fn of_two_processes_with_one_identity_only_the_one_at_the_address_is_accepted() {
    let running = Place::new(0).start_trusting(PeerTrust::Everybody, Duration::from_secs(2));
    let place = &running.place;
    let mut original = place.dial_as(place.other(1), place.other(1));
    assert!(matches!(original.hear(), Some(Frame::Welcome(_))));

    let mut clone = place.dial_as(place.other(2), place.other(1));
    let Some(Frame::Rejected(rejected)) = clone.hear() else {
        panic!("the clone was not rejected")
    };
    assert!(matches!(rejected.reason, HelloReason::NotAtAddress(_)), "{rejected}");
    clone.hear_the_end();
    original.say(&Frame::Ping { nonce: 3 });
    original.hear_until(|frame| matches!(frame, Frame::Pong { nonce: 3, .. }).then_some(()));
}

#[test]
fn a_peer_that_closes_connections_is_dialled_with_growing_pauses() {
    // A node that trusts everybody skips the proof of the cluster secret, so its first frame is the
    // hello.
    let running = Place::new(2).start_trusting(PeerTrust::Everybody, Duration::from_secs(2));
    let place = &running.place;
    let begun = Instant::now();
    for _ in 0..6 {
        let (stream, _) = place.other.accept().expect("a dial");
        let mut wire = Wire::new(stream);
        assert!(matches!(wire.hear(), Some(Frame::Hello(_))));
        wire.say(&welcome(place.other(1)));
    }
    // The backoff delays are 50, 100, 200, 400 and 800 ms. Jitter shortens each by up to 25%.
    assert!(begun.elapsed() > Duration::from_secs(1), "{:?}", begun.elapsed());
}

#[test]
fn connections_without_a_handshake_are_closed() {
    let running = Place::new(4).start(Duration::from_millis(200));
    let place = &running.place;
    let mut silent = place.dial();
    let mut initial_member = place.dial();
    let from = PeerIdentity { incarnation: 7, address: ":7".into(), ..PeerIdentity::default() };
    initial_member.say(&place.hello(Role::InitialMember, from));
    assert!(matches!(initial_member.hear(), Some(Frame::Welcome(_))));
    assert!(matches!(initial_member.hear(), Some(Frame::Bootstrap(_))));
    initial_member.hear_the_end();
    silent.hear_the_end();
    // After the handshake, a client may stay idle indefinitely.
    let mut client = place.dial_as_client();
    let mut unknown_peer = place.dial();
    unknown_peer.hear_the_end();
    client.say(&Frame::Ping { nonce: 3 });
    assert_eq!(client.hear(), Some(Frame::Pong { nonce: 3, date_ms: 0 }));
}

#[test]
fn a_member_continues_when_its_table_of_starts_is_full() {
    let running = Place::new(6).start_trusting(PeerTrust::Everybody, Duration::from_secs(2));
    let place = &running.place;
    for id in 1000..1120 {
        // The node accepts peers with unknown IDs, because it may need their votes.
        let from =
            PeerIdentity { id: Some(NodeId(id)), incarnation: u128::from(id), ..place.other(1) };
        let mut wire = place.dial_as(from.clone(), from);
        assert!(matches!(wire.hear(), Some(Frame::Welcome(_))), "{id}");
    }
    // Check that the node can still write to its log. A vote is sent only after it is durable.
    let mut wire = place.dial_as(place.other(1), place.other(1));
    assert!(matches!(wire.hear(), Some(Frame::Welcome(_))));
    let last_log_id = LogId::new(7, 7);
    let vote = Message::RequestVote(RequestVote { term: Term(8), last_log_id, transfer: true });
    let content = PeerContent::Whole(vote);
    wire.say(&Frame::Message(PeerMessage {
        fitness: FitnessReport::default(),
        content,
        digest: None,
    }));
    let answer = wire.hear_until(|frame| match frame {
        Frame::Message(PeerMessage { content: PeerContent::Whole(answer), .. }) => {
            Some(answer.clone())
        }
        _ => None,
    });
    let granted = VoteResponse { term: Term(8), rejection: None };
    assert_eq!(answer, Message::RequestVoteResponse(granted));
}

#[test]
fn a_removed_server_ignores_an_admission_from_before_its_removal() {
    let place = Place::new(8);
    place.set_state(|identity| NodeState::Removed(identity, Index(50)));
    let running = place.start(Duration::from_millis(500));
    let place = &running.place;
    let dial = || {
        let mut wire = place.dial();
        wire.say(&place.hello(Role::Admission, place.other(1)));
        assert!(matches!(wire.hear(), Some(Frame::Welcome(_))));
        wire
    };
    // A stale leader lost its connection when the member was removed, and does not know about the
    // removal.
    let mut stale = dial();
    stale.say(&place.admit(40, ":1"));
    stale.say(&Frame::Ping { nonce: 1 });
    assert_eq!(stale.hear(), Some(Frame::Pong { nonce: 1, date_ms: 0 }));
    let status = running.node.status().wait().expect("a status");
    assert_eq!(status.membership_state, MembershipState::Removed { at: Index(50) });
    // The server is added again, under another address of the same machine.
    let mut leader = dial();
    leader.say(&place.admit(60, "another.name:1"));
    leader.hear_the_end();
    let status = running.node.status().wait().expect("a status");
    assert_eq!((status.membership_state, status.id), (MembershipState::Member, Some(NodeId(62))));
    assert_eq!(block_on(running.node.shutdown()), Ok(()));
}

#[test]
fn errors_of_unknown_connections_are_reported_once() {
    let running = Place::new(12).start(Duration::from_millis(500));
    let place = &running.place;
    for _ in 0..3 {
        let mut unknown_peer = place.dial();
        unknown_peer.say(&Frame::Request { id: 1, request: Request::Members });
        unknown_peer.hear_the_end();
    }
    block_on(running.node.shutdown()).expect("a clean end");
    let told: Vec<String> =
        running.notices.iter().filter(|line| line.contains("after a protocol error")).collect();
    assert_eq!(
        told,
        ["disconnected an unidentified caller after a protocol error: unexpected Request frame"]
    );
}

/// A member stores a term before it stores any entry of that term. If the stored term is missing,
/// the member has also lost its vote, so the log is corrupt.
#[test]
fn entries_of_an_unknown_term_are_reported_as_corruption() {
    let place = Place::new(14);
    place.write_log(&[encode_entry(Index(1), Term(3), Kind::NOOP, &[])]);
    let running = place.start(Duration::from_millis(500));
    let failure = block_on(running.node.ended()).expect_err("a damaged log");
    assert_eq!(failure.class, FailureClass::Corrupt, "{failure}");
    assert!(failure.what.contains("entries from term 3"), "{failure}");
}
