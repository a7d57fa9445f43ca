//! Tests of addresses on which the server cannot listen.

use std::net::{Ipv4Addr, TcpListener};

use raftwright::Address;
use raftwright_server::http::{AccessError, AccessOptions, BindError, bind};

#[test]
fn the_error_names_a_port_in_use() {
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    let port = taken.local_addr().expect("bound").port();
    let error = bind(Address::local(port), AccessOptions::default()).expect_err("taken");
    assert!(matches!(error, BindError::Listen(..)));
    assert!(error.to_string().contains(&format!(":{port}")), "{error}");
}

#[test]
fn a_non_loopback_address_needs_an_explicit_option() {
    let address: Address = "0.0.0.0:19990".parse().expect("an address");
    let error = bind(address, AccessOptions::default()).expect_err("refused");
    assert!(matches!(error, BindError::Access(AccessError::Exposed(_))));
}
