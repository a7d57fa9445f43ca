//! Tests parsing and formatting of addresses and address lists.

use raftwright_protocol::{Address, AddressList};

fn address(text: &str) -> Address {
    text.parse().expect("an address")
}

fn error(text: &str) -> String {
    text.parse::<Address>().expect_err("an invalid address").to_string()
}

fn list_error(text: &str) -> String {
    text.parse::<AddressList>().expect_err("an invalid list").to_string()
}

#[test]
fn addresses_are_shown_as_given() {
    for (given, shown) in [
        ("9990", ":9990"),
        (":9990", ":9990"),
        (" host:9990 ", "host:9990"),
        ("10.0.0.1:1", "10.0.0.1:1"),
        ("node_1.example.org:65535", "node_1.example.org:65535"),
        ("[::1]:9990", "[::1]:9990"),
    ] {
        assert_eq!(address(given).to_string(), shown);
        assert_eq!(address(shown), address(given));
    }
}

#[test]
fn loopback_addresses_are_recognised_by_their_text() {
    for text in ["9990", "localhost:1", "LocalHost:1", "127.0.0.9:1", "[::1]:1"] {
        assert!(address(text).is_loopback(), "{text}");
    }
    for text in ["host:1", "10.0.0.1:1", "0.0.0.0:1", "[::]:1"] {
        assert!(!address(text).is_loopback(), "{text}");
    }
    assert!(address("9990").is_hostless() && !address("localhost:9990").is_hostless());
}

#[test]
fn errors_contain_the_cause_and_the_remedy() {
    assert_eq!(error(""), "the address is empty; use a port such as 9990, or host:9990");
    assert_eq!(
        error("host"),
        "'host' is not a valid address: the port is missing; try 'host:9990'"
    );
    assert_eq!(
        error("host:0"),
        "'host:0' is not a valid address: the port '0' is not a number from 1 to 65535; use 9990, \
         :9990, host:9990 or [::1]:9990"
    );
    assert_eq!(
        error("::1:9990"),
        "'::1:9990' is ambiguous; put the IPv6 address in brackets, \
         as in [::1]:9990"
    );
    assert_eq!(
        error("a b:1"),
        "'a b:1' is not a valid address: 'a b' is neither a host name nor an IP address; use \
         host:9990 or [::1]:9990"
    );
    for text in [":9990 :9991", "9990 9991", "[::1]:9990 [::1]:9991"] {
        assert!(error(text).contains("separate them with commas"), "{text}");
    }
    for text in [":9993,:9994", "a:1, b:2"] {
        assert!(error(text).ends_with("specify only one address here"), "{text}");
    }
    for text in ["65536", ":+1", "host:", "[::1]", "[::1]1", "[::g]:1", "[::1", "a..b:1"] {
        assert!(text.parse::<Address>().is_err(), "{text}");
    }
}

#[test]
fn a_list_ignores_spaces_and_keeps_the_order() {
    let list: AddressList = " :9991, 9990 ,:9992".parse().expect("a list");
    assert_eq!(list.to_string(), ":9991,:9990,:9992");
    assert_eq!(list.as_slice().len(), 3);
}

#[test]
fn invalid_member_lists_are_rejected() {
    assert_eq!(
        list_error(" "),
        "the address list is empty; list the members of the cluster, as in ':9990,:9991'"
    );
    assert_eq!(
        list_error(":9990,localhost:9990"),
        "':9990' and 'localhost:9990' are the same address; list each member once, with its own \
         address"
    );
    assert_eq!(
        list_error("a:9990,:9991"),
        "':9991' has no host, so the remote member 'a:9990' could not reach it; specify a host for \
         every member in the list, or for none"
    );
    assert!(":1,,:2".parse::<AddressList>().is_err());
    assert!(":1,localhost:2,127.0.0.1:3".parse::<AddressList>().is_ok());
    assert!("127.0.0.1:1,127.0.0.2:1".parse::<AddressList>().is_ok());
}

#[test]
fn an_address_may_have_alternatives() {
    let both = address("b:2+a:1+b:2");
    assert_eq!(both.to_string(), "a:1+b:2");
    assert_eq!(both.urls(true), ["https://a:1", "https://b:2"]);
    assert!(both.is_same_address(&address("B:2+c:3")) && !both.is_same_address(&address("a:2")));
    assert!(!address("127.0.0.1:1+a:1").is_loopback());
    for text in ["a:1+", "a:1+:2", "a:1+b"] {
        assert!(text.parse::<Address>().is_err(), "{text}");
    }
    assert!("a:1+b:2,b:2".parse::<AddressList>().is_err());
}

#[test]
fn the_forms_of_etcds_peer_urls_are_understood() {
    for (given, shown) in [
        ("HTTP://Node_1:1/", "http://Node_1:1"),
        ("https://a.example.:1", "https://a.example.:1"),
        ("http://[fe80::1%25eth0]:1", "http://[fe80::1%25eth0]:1"),
    ] {
        let (parsed, is_https) = Address::parse_url(given).expect("a URL");
        assert_eq!(parsed.urls(is_https), [shown]);
        assert_eq!(address(&parsed.to_string()), parsed);
    }
}
