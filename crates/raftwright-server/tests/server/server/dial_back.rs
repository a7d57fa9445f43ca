//! Tests who may use a dial-back connection, which a member opens at the request of a peer.

use raftwright_core::{NodeId, Time};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::{PeerIdentity, Role, Welcome};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{MembershipState, UserId};
use raftwright_server::server::binding::ConnectionId;
use raftwright_server::server::{DialId, Server};

use super::net::{NO_KEY, member, settings, take};
use super::{GUEST, LIST, closes, dials, hello, identity, welcome};

const NOW: Time = Time(0);

fn peer(id: u64) -> PeerIdentity {
    let (cluster, incarnation) = (Some(77), id.into());
    PeerIdentity { id: Some(NodeId(id)), cluster, incarnation, epoch: 1, ..PeerIdentity::default() }
}

/// Returns member n1, and the ID of its pending connection attempt to n2.
fn dialling() -> (Server, DialId) {
    let mut server = member(&settings(":1", &LIST), identity(&LIST), NOW);
    let dial = dials(&take(&mut server))[0];
    (server, dial)
}

#[test]
fn only_the_peer_that_asked_gets_in_through_a_connection_for_it() {
    for (role, id, is_admitted) in [
        (Role::Peer, 2, true),
        (Role::Peer, 3, false),
        (Role::Peer, 99, false),
        (Role::Client, 2, false),
    ] {
        let (mut server, dial) = dialling();
        let link = ConnectionId(7);
        server.handle_dial_result(NOW, dial, Ok((link, NO_KEY)));
        let Frame::Welcome(welcome) = welcome(2) else { unreachable!() };
        let welcome =
            Welcome { from: peer(2), membership_state: MembershipState::Member, ..welcome };
        server.handle_frames(
            NOW,
            link,
            vec![Frame::Welcome(welcome), Frame::DialBack, Frame::DialBack],
            0,
        );
        let [back] = dials(&take(&mut server))[..] else { panic!("one dial at a time") };
        server.handle_dial_result(NOW, back, Ok((GUEST, NO_KEY)));
        server.handle_frames(NOW, GUEST, vec![hello(role, peer(id))], 0);
        assert_eq!(!closes(&take(&mut server), GUEST), is_admitted, "{role:?} {id}");
    }
}

#[test]
fn only_a_member_can_offer_a_connection() {
    let user = Credential { user: UserId::ANONYMOUS, ..NO_KEY };
    for (credential, id, is_taken) in [(NO_KEY, 2, true), (NO_KEY, 99, false), (user, 2, false)] {
        let (mut server, _) = dialling();
        server.handle_inbound_connection(NOW, GUEST, credential);
        server.handle_frames(NOW, GUEST, vec![Frame::DialledBack { from: NodeId(id) }], 0);
        assert_eq!(!closes(&take(&mut server), GUEST), is_taken, "{credential:?} {id}");
    }
}
