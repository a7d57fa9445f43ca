//! Tests for outbound connections: redialing, canceling dials, and checking the remote server's
//! key.

use super::*;
use raftwright_protocol::MembershipState;
use raftwright_protocol::credential::incarnation_of_key;

const PEER: u64 = 2;
const CONNECTION: ConnectionId = ConnectionId(1);

fn welcome(incarnation: u128, membership_state: MembershipState) -> Frame {
    let from = PeerIdentity { incarnation, ..PeerIdentity::default() };
    let protocol = Protocols::OURS.max;
    Frame::Welcome(Welcome { protocol, from, membership_state, has_start: None })
}

/// Returns a dialer whose connection to [`PEER`] was established at time zero.
fn connected() -> Dials {
    let mut dials = Dials::new(PeerIdentity::default(), Protocols::OURS, 1000, 7);
    let mut out = Vec::new();
    let now = Time(0);
    dials.keep_connected(now, PEER, Role::Peer, ExpectedIdentity::default(), &mut out);
    assert_eq!(
        dials.handle_dial_result(now, DialId(1), Ok((CONNECTION, Credential::default())), &mut out),
        None
    );
    let outcome =
        dials.handle_frame(now, CONNECTION, welcome(0, MembershipState::Member), &mut out);
    assert!(matches!(outcome, Some(DialOutcome::Welcomed { number: PEER, .. })));
    assert!(!dials.is_in_handshake(CONNECTION));
    dials
}

/// Returns `true` if the peer is redialed without backoff after losing a connection that was open
/// for `lasted` milliseconds.
fn dials_at_once(lasted: u64, redial: Redial) -> bool {
    let mut dials = connected();
    let mut out = Vec::new();
    dials.handle_lost_connection(Time(lasted), PEER, redial, &mut out);
    let dialled = matches!(out[..], [Action::Dial { dial: DialId(2), .. }]);
    assert_eq!(dialled, !out.is_empty());
    dialled
}

#[test]
fn a_long_lived_connection_is_redialled_without_backoff() {
    assert!(dials_at_once(BACKOFF_MAX, Redial::Immediately));
    assert!(!dials_at_once(BACKOFF_MAX - 1, Redial::Immediately));
    assert!(!dials_at_once(BACKOFF_MAX, Redial::AfterBackoff));
}

#[test]
fn removing_a_peer_cancels_its_dial_and_closes_its_connection() {
    let mut dials = Dials::new(PeerIdentity::default(), Protocols::OURS, 1000, 7);
    let mut out = Vec::new();
    let now = Time(0);
    dials.keep_connected(now, 2, Role::Peer, ExpectedIdentity::default(), &mut out);
    dials.keep_connected(now, 3, Role::Peer, ExpectedIdentity::default(), &mut out);
    dials.handle_dial_result(now, DialId(2), Ok((CONNECTION, Credential::default())), &mut out);
    out.clear();
    dials.retain_peers(|_| false, &mut out);
    let hangs_up = matches!(out[..], [Action::CancelDial(DialId(1)), Action::Close(CONNECTION)]);
    assert!(hangs_up, "{out:?}");
    assert_eq!(dials.next_deadline(), None);
}

#[test]
fn a_server_without_the_key_of_its_incarnation_is_not_identified() {
    let own = PeerIdentity::default();
    let incarnation = incarnation_of_key(&[7; 32]);
    for (key, accepted) in [(Some(incarnation), true), (Some(5), false), (None, false)] {
        let mut dials = Dials::new(own.clone(), Protocols::OURS, 1000, 7);
        let mut out = Vec::new();
        let now = Time(0);
        dials.dial(now, DialPurpose::Identify { request: 1, address: ":1".into() }, &mut out);
        let credential = Credential { key, ..Credential::default() };
        dials.handle_dial_result(now, DialId(1), Ok((CONNECTION, credential)), &mut out);
        let frame = welcome(incarnation, MembershipState::New);
        let outcome = dials.handle_frame(now, CONNECTION, frame, &mut out);
        let Some(DialOutcome::Identified { answer, .. }) = outcome else { panic!("{outcome:?}") };
        assert_eq!(answer.is_ok(), accepted, "{key:?}");
    }
}
