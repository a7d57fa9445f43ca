//! Tests of addresses on which the server cannot listen.

use std::net::{Ipv4Addr, TcpListener};

use raftwright::Address;
use raftwright_service::http::{AccessError, AccessOptions, BindError, bind};

#[test]
fn a_taken_port_is_named() {
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let port = taken.local_addr().expect("bound").port();
    let error = bind(Address::local(port), AccessOptions::default()).expect_err("taken");
    assert!(matches!(error, BindError::Listen(..)));
    assert!(error.to_string().contains(&format!(":{port}")), "{error}");
}

#[test]
fn beyond_this_machine_only_when_asked_for() {
    let address: Address = "0.0.0.0:19990".parse().expect("an address");
    let error = bind(address, AccessOptions::default()).expect_err("refused");
    assert!(matches!(error, BindError::Access(AccessError::Exposed(_))));
}
