//! Tests of the requests on the control connection of `raft dev`.

use raftwright_cli::exit::Exit;
use raftwright_lab::{ControlRequest, ServerName};
use raftwright_protocol::Address;

#[test]
fn malformed_requests_are_rejected() {
    assert!(ControlRequest::parse(r#"{"ask":"kill","server":"n2"}"#).is_ok());
    let nested = "[".repeat(4000);
    for line in ["", "{}", "null", r#"{"ask":"dance"}"#, r#"{"ask":"kill","server":2}"#, &nested] {
        assert!(ControlRequest::parse(line).is_err(), "{line}");
    }
}

#[test]
fn servers_are_named_in_three_ways() {
    assert_eq!(ServerName::parse("leader"), Ok(ServerName::Leader));
    assert_eq!(ServerName::parse("n12"), Ok(ServerName::Id(12)));
    assert_eq!(ServerName::parse("9991"), Ok(ServerName::Address(Address::local(9991))));
    assert_eq!(ServerName::parse(":9991"), ServerName::parse("9991"));
    for text in ["", "n", "beer", ":99999"] {
        assert_eq!(ServerName::parse(text).expect_err("refused").exit, Exit::Usage, "{text}");
    }
    for text in ["leader", "n12", ":9991"] {
        assert_eq!(ServerName::parse(text).expect("parsed").to_string(), text);
    }
}
