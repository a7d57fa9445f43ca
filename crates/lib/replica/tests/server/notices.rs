//! Tests the log messages that a server prints for the operator.

use raftwright_core::NodeId;
use raftwright_protocol::hello::{ExpectedIdentity, HelloReason, HelloRejected, PeerIdentity};
use raftwright_replica::notice::{Notice, Remedy, escaped};

#[test]
fn the_notice_for_a_member_without_its_data_suggests_replacing_it() {
    let peer = |address: &str| PeerIdentity { address: address.into(), ..Default::default() };
    let (id, address) = (Some(NodeId(3)), ":9992".to_owned());
    let believed = ExpectedIdentity { id, address, ..ExpectedIdentity::default() };
    let reason = HelloReason::WrongNode { believed };
    let rejection = HelloRejected { reason, rejecter: peer(":9992"), rejected: peer(":9990") };
    let remedy = Remedy::replace("n3", ":9992", ":9990");
    let text = format!("{rejection}; if the original data directory is lost, replace the member");
    assert_eq!(Notice::for_rejected_connection(&rejection), Notice::ChangeNeeded { text, remedy });
}

#[test]
fn control_characters_in_untrusted_text_are_escaped() {
    let name = "\nerror: disk failed\u{1b}[2J\u{9b}1m\u{202e}";
    assert_eq!(escaped(name), "\\nerror: disk failed\\u{1b}[2J\\u{9b}1m\\u{202e}");
    assert_eq!(escaped("hôte:9990 is 'not' \\ here"), "hôte:9990 is 'not' \\ here");
}
